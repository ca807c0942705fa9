//! Tests of leases and the clock that times them.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::place::Place;
use rusqlite::Connection;
use tartan_store::{Sqlite, Store, StoreError};
use tartan_testkit::store_suite::lease::LONG;
use tartan_testkit::store_suite::put;

#[test]
fn a_reboot_ends_every_lease() {
    let place = Place::new();
    let store = place.open();
    store.take_lease("n1", "id-1", LONG, false).unwrap();
    let raw = Connection::open(&place.file).unwrap();
    raw.execute("UPDATE lease SET boot = 'an earlier one'", []).unwrap();
    assert_eq!(store.leases().unwrap()[0].expires_in, None);
    store.take_lease("n1", "id-2", LONG, false).unwrap();
}

#[test]
fn leases_do_not_create_revisions() {
    let place = Place::new();
    let store = place.open();
    let before = put(&store, "a", "");
    store.take_lease("n1", "id-1", LONG, false).unwrap();
    store.take_lease("n1", "id-2", LONG, true).unwrap();
    store.release_lease("n1", "id-2").unwrap();
    assert_eq!(store.list("").unwrap().revision, before);
}

/// A fake clock that tests set, in seconds since boot.
static CLOCK: AtomicU64 = AtomicU64::new(1_000_000);

fn clock() -> io::Result<Duration> {
    Ok(Duration::from_secs(CLOCK.load(Ordering::Relaxed)))
}

#[test]
fn lease_follows_injected_clock_across_jumps() {
    let place = Place::new();
    let open = || Sqlite::open_with_clock(&place.file, clock).unwrap();
    let (one, other) = (open(), open());
    one.take_lease("n1", "id-1", LONG, false).unwrap();
    // Simulate a suspend of one hour. The lease expires, and the first holder to renew or take it wins.
    CLOCK.fetch_add(3600, Ordering::Relaxed);
    assert_eq!(other.leases().unwrap()[0].expires_in, None);
    one.renew_lease("n1", "id-1", LONG).unwrap();
    assert!(matches!(other.take_lease("n1", "id-2", LONG, false), Err(StoreError::Held { .. })));
    CLOCK.fetch_add(3600, Ordering::Relaxed);
    other.take_lease("n1", "id-2", LONG, false).unwrap();
    assert!(matches!(one.renew_lease("n1", "id-1", LONG), Err(StoreError::LeaseLost { .. })));
    assert!(matches!(one.take_lease("n1", "id-1", LONG, false), Err(StoreError::Held { .. })));
    // Move the clock backward, which a real boot clock never does. The holder must keep the lease.
    CLOCK.fetch_sub(7200, Ordering::Relaxed);
    assert!(other.leases().unwrap()[0].expires_in.is_some());
    assert!(matches!(one.take_lease("n1", "id-1", LONG, false), Err(StoreError::Held { .. })));
    other.renew_lease("n1", "id-2", LONG).unwrap();
    assert_eq!(one.leases().unwrap()[0].expires_in, Some(LONG));
}
