//! Tests named leases on top of etcd's leases, and that no etcd lease is leaked.

use std::thread;
use std::time::Duration;

use crate::server::Cluster;
use tartan_store::Store;
use tartan_testkit::store_suite::lease::LONG;

/// Returns the number of leases that exist in etcd.
fn etcd_leases(cluster: &Cluster) -> usize {
    cluster.ctl(&["lease", "list"]).lines().count() - 1
}

#[test]
fn name_uses_one_etcd_lease_and_none_after_release() {
    let cluster = Cluster::start(1);
    let (one, other) = (cluster.open(), cluster.open());
    for _ in 0..3 {
        one.take_lease("node/n1", "id-1", LONG, false).unwrap();
    }
    // A new client with the same holder ID, like a restarted agent, reuses the existing lease.
    cluster.open().take_lease("node/n1", "id-1", LONG, false).unwrap();
    assert_eq!(etcd_leases(&cluster), 1);
    other.take_lease("node/n1", "id-2", LONG, false).unwrap_err();
    assert_eq!(etcd_leases(&cluster), 1);
    other.take_lease("node/n1", "id-2", LONG, true).unwrap();
    assert_eq!(etcd_leases(&cluster), 1);
    other.release_lease("node/n1", "id-2").unwrap();
    assert_eq!(etcd_leases(&cluster), 0);
    thread::scope(|scope| {
        for id in 0..8 {
            let store = cluster.open();
            // Only one of the competing clients gets the lease.
            scope.spawn(move || store.take_lease("node/n1", &format!("id-{id}"), LONG, false).ok());
        }
    });
    assert_eq!(etcd_leases(&cluster), 1);
}

#[test]
fn revoked_lease_is_reacquired_on_renewal() {
    let cluster = Cluster::start(1);
    let store = cluster.open();
    store.take_lease("n1", "id-1", LONG, false).unwrap();
    let listed = cluster.ctl(&["lease", "list"]);
    cluster.ctl(&["lease", "revoke", listed.lines().last().unwrap().trim()]);
    assert_eq!(store.leases().unwrap()[0].expires_in, None);
    store.renew_lease("n1", "id-1", LONG).unwrap();
    assert_eq!(store.leases().unwrap()[0].expires_in, Some(LONG));
}

#[test]
fn lease_reports_the_ttl_that_etcd_granted() {
    // etcd grants at least one and a half election timeouts.
    let flags = ["--election-timeout", "2000"].map(String::from);
    let mut cluster = Cluster::new(1, &flags, false);
    cluster.start_all();
    let store = cluster.open();
    // etcd serves no requests until it has elected itself leader.
    while store.list("").is_err() {}
    store.take_lease("n1", "id-1", Duration::from_secs(1), false).unwrap();
    assert_eq!(store.leases().unwrap()[0].expires_in, Some(Duration::from_secs(3)));
}
