//! Tests of watches across store instances: notifications, and compaction of the revision log.

use std::os::unix::net::UnixDatagram;
use std::thread;
use std::time::Instant;

use crate::place::{Place, names};
use nix::sched::{CloneFlags, unshare};
use tartan_store::{Change, Expect, LOG_KEEP, Revision, Store, StoreError};
use tartan_testkit::store_suite::watch::{keys, quiet_watch};
use tartan_testkit::store_suite::{WAIT_TIMEOUT, put, woken};

#[test]
fn unread_changes_are_collapsed() {
    let place = Place::new();
    let (writer, reader) = (place.open(), place.open());
    let mut watch = quiet_watch(&reader);
    for key in ["a", "b", "a", "c"] {
        put(&writer, key, "");
    }
    let c = writer.delete("c", Expect::Any).unwrap().unwrap();
    let changes = watch.changes().unwrap();
    assert_eq!(keys(&changes), ["b", "a", "c"]);
    assert_eq!(changes[2], Change::Delete { key: "c".into(), revision: c });
}

#[test]
fn stuck_watchers_do_not_block_notifications_to_others() {
    let place = Place::new();
    let (writer, reader) = (place.open(), place.open());
    let _stuck: Vec<_> = (0..30).map(|_| reader.watch("", Revision(0)).unwrap()).collect();
    let mut watch = quiet_watch(&reader);
    for count in 0..600 {
        put(&writer, "a", "");
        assert!(woken(&*watch, WAIT_TIMEOUT), "write {count}");
        assert_eq!(watch.changes().unwrap().len(), 1);
    }
}

#[test]
fn sockets_of_dead_and_dropped_watches_are_removed() {
    let place = Place::new();
    let store = place.open();
    let watch = quiet_watch(&store);
    drop(UnixDatagram::bind(place.watcher_directory().join("1.1")).unwrap());
    assert_eq!(names(&place.watcher_directory()).len(), 2);
    put(&store, "a", "");
    assert_eq!(names(&place.watcher_directory()).len(), 1);
    assert!(woken(&*watch, WAIT_TIMEOUT));
    drop(watch);
    assert!(names(&place.watcher_directory()).is_empty());
    put(&store, "a", "");
}

#[test]
fn watch_works_with_a_long_path() {
    let mut place = Place::new();
    place.file = place.folder.path().join("deep/".repeat(60)).join("tartan.db");
    let store = place.open();
    let watch = quiet_watch(&store);
    put(&store, "a", "");
    assert!(woken(&*watch, WAIT_TIMEOUT));
}

#[test]
fn write_through_symlink_wakes_watcher() {
    let mut place = Place::new();
    let reader = place.open();
    let watch = quiet_watch(&reader);
    let link = place.folder.path().join("link.db");
    std::os::unix::fs::symlink(&place.file, &link).unwrap();
    place.file = link;
    put(&place.open(), "a", "");
    assert!(woken(&*watch, WAIT_TIMEOUT));
}

#[test]
fn a_writer_in_another_network_namespace_wakes_us() {
    if tartan_testkit::lacks_namespaces() {
        return;
    }
    let place = Place::new();
    let reader = place.open();
    let watch = quiet_watch(&reader);
    thread::scope(|scope| {
        scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            put(&place.open(), "a", "");
        });
    });
    assert!(woken(&*watch, WAIT_TIMEOUT));
}

#[test]
fn watch_behind_the_log_fails_as_compacted() {
    let place = Place::new();
    let store = place.open();
    let mut behind = store.watch("", Revision(0)).unwrap();
    put(&store, "first", "");
    let mut just_there = store.watch("", Revision(1)).unwrap();
    let begin = Instant::now();
    for count in 0..LOG_KEEP {
        put(&store, "k", &count.to_string());
    }
    eprintln!("{LOG_KEEP} writes in {:?}", begin.elapsed());
    assert!(matches!(behind.changes(), Err(StoreError::Compacted)));
    assert!(matches!(behind.changes(), Err(StoreError::Compacted)), "the error must persist");
    assert_eq!(keys(&just_there.changes().unwrap()), ["k"]);

    let listing = store.list("").unwrap();
    assert_eq!(listing.entries.len(), 2, "compaction must not remove entries");
    assert_eq!(listing.revision, Revision(LOG_KEEP + 1));
}
