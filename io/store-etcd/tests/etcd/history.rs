//! Tests that a wiped or restored store is reported as a new history, and that a mere outage is not.

use std::fs;

use crate::server::Cluster;
use tartan_store::{History, Store, StoreError};
use tartan_testkit::store_suite::WAIT_TIMEOUT;
use tartan_testkit::store_suite::put;
use tartan_testkit::wait_until;

fn history(store: &dyn Store) -> History {
    let mut found = None;
    wait_until("listing succeeds", WAIT_TIMEOUT, || {
        found = store.list("").ok();
        found.is_some()
    });
    found.unwrap().history
}

#[test]
fn restart_and_other_clients_keep_the_history() {
    let mut cluster = Cluster::start(1);
    let (store, other) = (cluster.open(), cluster.open());
    put(&store, "a", "1");
    let before = history(&store);
    put(&other, "b", "1");
    cluster.stop(0);
    assert!(matches!(store.list(""), Err(StoreError::Unavailable { .. })));
    cluster.start_all();
    assert_eq!(history(&store), before);
    assert_eq!(history(&cluster.open()).store, before.store);
}

/// A cluster that is recreated with the same flags has the same cluster ID, so only the marker reveals the wipe.
#[test]
fn wipe_changes_the_store_id_and_ends_watches() {
    let mut cluster = Cluster::start(1);
    let store = cluster.open();
    for count in 0..20 {
        put(&store, "a", &count.to_string());
    }
    let before = history(&store);
    let mut watch = store.watch("", store.list("").unwrap().revision).unwrap();
    assert_eq!(watch.changes().unwrap(), []);
    cluster.wipe();
    cluster.start_all();
    // Another agent connects first, and pushes the revision past the old one.
    let other = cluster.open();
    wait_until("etcd serves", WAIT_TIMEOUT, || other.list("").is_ok());
    for count in 0..40 {
        put(&other, "b", &count.to_string());
    }
    wait_until("the watch ends", WAIT_TIMEOUT, || matches!(watch.changes(), Err(StoreError::Compacted)));
    let after = history(&store);
    assert_ne!(after.store, before.store);
    assert_eq!(history(&store), after, "the new history is stable");
}

#[test]
fn snapshot_restore_keeps_the_store_id_and_changes_the_epoch() {
    let mut cluster = Cluster::start(1);
    let store = cluster.open();
    put(&store, "a", "1");
    let before = history(&store);
    let snapshot = cluster.folder.path().join("snapshot");
    cluster.ctl(&["snapshot", "save", snapshot.to_str().unwrap()]);
    put(&store, "a", "2");
    let mut watch = store.watch("", store.list("").unwrap().revision).unwrap();
    cluster.stop(0);
    fs::remove_dir_all(cluster.data(0)).unwrap();
    cluster.restore(&snapshot);
    cluster.start_all();
    wait_until("the watch ends", WAIT_TIMEOUT, || matches!(watch.changes(), Err(StoreError::Compacted)));
    let after = history(&store);
    assert_eq!(after.store, before.store);
    assert_ne!(after.epoch, before.epoch);
    assert_eq!(store.get("a").unwrap().unwrap().value, b"1");
}

#[test]
fn deleting_the_whole_prefix_is_reported_as_a_wipe() {
    let cluster = Cluster::start(1);
    let store = cluster.open();
    put(&store, "a", "1");
    let before = history(&store);
    let mut watch = store.watch("", store.list("").unwrap().revision).unwrap();
    assert_eq!(watch.changes().unwrap(), []);
    cluster.ctl(&["del", "/tartan/", "--prefix"]);
    wait_until("the watch ends", WAIT_TIMEOUT, || match watch.changes() {
        Err(StoreError::Compacted) => true,
        Ok(changes) => {
            assert_eq!(changes, []);
            false
        }
        other => panic!("{other:?}"),
    });
    assert_ne!(history(&store).store, before.store);
}

#[test]
fn newer_or_corrupt_marker_prevents_writes() {
    for (text, told) in
        [(r#"{"format":2,"id":"x"}"#, "has format 2, this release supports 1"), ("x", "in etcd is invalid")]
    {
        let cluster = Cluster::start(1);
        cluster.ctl(&["put", "/tartan/store", text]);
        let store = cluster.open();
        let error = store.list("").unwrap_err();
        let source = std::error::Error::source(&error).unwrap().to_string();
        assert!(source.contains(told), "{source}");
        assert!(store.take_lease("n1", "id", std::time::Duration::from_secs(9), true).is_err());
        assert_eq!(cluster.ctl(&["get", "", "--prefix", "--keys-only"]).trim(), "/tartan/store");
    }
}
