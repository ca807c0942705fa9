//! Tests watches when etcd compacts its history.

use std::thread;
use std::time::Duration;

use crate::server::Cluster;
use tartan_store::{Durability, Expect, Store, StoreError};
use tartan_testkit::store_suite::WAIT_TIMEOUT;
use tartan_testkit::store_suite::put;
use tartan_testkit::store_suite::watch::{keys, quiet_watch};
use tartan_testkit::wait_until;

/// Simulates an etcd that is shared with Kubernetes or flannel, where other clients write often and compact.
#[test]
fn watch_resumes_after_foreign_changes_were_compacted() {
    let flags = ["--experimental-watch-progress-notify-interval", "100ms"].map(String::from);
    let mut cluster = Cluster::new(1, &flags, false);
    cluster.start_all();
    let store = cluster.open();
    wait_until("etcd serves", WAIT_TIMEOUT, || store.list("").is_ok());
    let mut watch = quiet_watch(&store);
    for count in 0..5 {
        cluster.ctl(&["put", "/other", &count.to_string()]);
    }
    let newest = store.list("").unwrap().revision;
    // Wait for a progress notification, which advances the watch past the other client's writes.
    thread::sleep(Duration::from_secs(2));
    cluster.ctl(&["compaction", &newest.to_string()]);
    cluster.stop(0);
    cluster.start_all();
    wait_until("the write succeeds", WAIT_TIMEOUT, || {
        store.put("k", b"", Expect::Any, Durability::Crash).is_ok()
    });
    wait_until("the watch delivers the change", WAIT_TIMEOUT, || match watch.changes() {
        Err(StoreError::Compacted) => panic!("the watch demands a full relist"),
        changes => changes.is_ok_and(|changes| keys(&changes) == ["k"]),
    });
}

/// A watch that starts before a compacted revision reports `Compacted`, so that the caller lists again.
#[test]
fn watch_from_a_compacted_revision_must_relist() {
    let cluster = Cluster::start(1);
    let store = cluster.open();
    let first = put(&store, "k", "0");
    for count in 1..5 {
        put(&store, "k", &count.to_string());
    }
    let newest = store.list("").unwrap().revision;
    let mut live = quiet_watch(&store);
    cluster.ctl(&["compaction", &newest.to_string()]);
    let mut behind = store.watch("", first).unwrap();
    wait_until("the watch reports the compaction", WAIT_TIMEOUT, || {
        matches!(behind.changes(), Err(StoreError::Compacted))
    });
    assert!(matches!(behind.changes(), Err(StoreError::Compacted)), "the error persists");
    // A watch that was already up to date continues.
    put(&store, "k", "5");
    wait_until("the watch delivers the change", WAIT_TIMEOUT, || keys(&live.changes().unwrap()) == ["k"]);
    // A watch from the revision of a new listing works.
    let listing = store.list("").unwrap();
    assert!(store.watch("", listing.revision).unwrap().changes().is_ok());
}
