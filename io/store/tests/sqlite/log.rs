//! Tests in which a separate connection checkpoints the write-ahead log.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::place::Place;
use tartan_store::Store;
use tartan_testkit::store_suite::{Ended, put};

fn log_size(place: &Place) -> u64 {
    let mut log = place.file.clone().into_os_string();
    log.push("-wal");
    std::fs::metadata(Path::new(&log)).map_or(0, |log| log.len())
}

#[test]
fn log_grows_until_another_connection_checkpoints() {
    let place = Place::new();
    let (writer, mover) = (place.open(), place.open());
    writer.disable_auto_checkpoint().unwrap();
    let value = "x".repeat(10_000);
    for n in 0..800 {
        put(&writer, &format!("k{n}"), &value);
    }
    // An ordinary connection would have checkpointed at 1000 pages of 4 KiB.
    assert!(log_size(&place) > 6 << 20, "{}", log_size(&place));
    mover.checkpoint().unwrap();
    assert_eq!(log_size(&place), 0);
    put(&writer, "last", "1");
    assert_eq!(mover.list("").unwrap().entries.len(), 801);
    drop((writer, mover));
    assert_eq!(place.open().list("").unwrap().entries.len(), 801);
}

#[test]
fn checkpoints_do_not_fail_or_lose_concurrent_writes() {
    let place = Place::new();
    let (writer, mover) = (place.open(), place.open());
    writer.disable_auto_checkpoint().unwrap();
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                mover.checkpoint().unwrap();
            }
        });
        let _ended = Ended(&done);
        for n in 0..500 {
            let key = format!("k{n}");
            put(&writer, &key, &n.to_string());
            assert_eq!(writer.get(&key).unwrap().map(|entry| entry.value), Some(n.to_string().into_bytes()));
        }
    });
    assert_eq!(place.open().list("").unwrap().entries.len(), 500);
}
