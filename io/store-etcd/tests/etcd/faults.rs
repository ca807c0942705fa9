//! Tests with etcd servers that die, hang, or lose their leader.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::server::Cluster;
use nix::sys::signal::Signal;
use tartan_store::{Change, Durability, Expect, Store, StoreError, Watch};
use tartan_store_etcd::{Etcd, EtcdFiles};
use tartan_testkit::store_suite::WAIT_TIMEOUT;
use tartan_testkit::store_suite::{put, woken};
use tartan_testkit::wait_until;

/// Upper bound for the duration of a call: its deadline plus a margin for a busy machine.
const MAX_CALL_DURATION: Duration = Duration::from_secs(10);

fn saw(watch: &mut dyn Watch, key: &str) -> bool {
    watch.changes().is_ok_and(|changes| changes.iter().any(|change| change.key() == key))
}

#[test]
fn calls_fail_within_the_deadline_when_etcd_is_down() {
    let mut cluster = Cluster::start(1);
    let store = cluster.open();
    put(&store, "a", "1");
    for hang in [true, false] {
        if hang {
            cluster.signal(0, Signal::SIGSTOP);
        } else {
            cluster.stop(0);
        }
        let begin = Instant::now();
        let error = store.get("a").unwrap_err();
        let source = std::error::Error::source(&error).unwrap().to_string();
        let told = if hang { "does not answer within" } else { ": connection refused" };
        assert!(source.contains(told), "{source}");
        assert!(begin.elapsed() < MAX_CALL_DURATION, "{:?}", begin.elapsed());
        assert!(store.leases().is_err());
        if hang {
            cluster.signal(0, Signal::SIGCONT);
            wait_until("etcd serves again", WAIT_TIMEOUT, || store.get("a").is_ok());
        }
    }
}

/// Returns a listener that lets clients connect but never responds, and its port.
fn silent_listener() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

#[test]
fn connecting_respects_the_call_deadline() {
    let servers: Vec<(TcpListener, u16)> = (0..8).map(|_| silent_listener()).collect();
    let hosts: Vec<String> = servers.iter().map(|(_, port)| format!("127.0.0.1:{port}")).collect();
    let url = format!("etcd://{}", hosts.join(","));
    let store = Etcd::open(url.parse().unwrap(), &EtcdFiles::default()).unwrap();
    let begin = Instant::now();
    // The call's deadline is 3 s. If each of the 8 servers were given 2 s, the call would exceed the bound.
    store.leases().unwrap_err();
    assert!(begin.elapsed() < MAX_CALL_DURATION, "{:?}", begin.elapsed());
}

/// Starts a proxy to the port `server` that limits responses to 16 KiB per 64 ms. Returns the proxy's port.
fn slow_proxy(server: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let pump = |mut from: TcpStream, mut to: TcpStream, pause: Duration| {
        let mut buffer = vec![0; 16 << 10];
        while let Ok(read @ 1..) = from.read(&mut buffer)
            && to.write_all(&buffer[..read]).is_ok()
        {
            thread::sleep(pause);
        }
        let _ = to.shutdown(Shutdown::Both);
    };
    thread::spawn(move || {
        for client in listener.incoming() {
            let (client, server) = (client.unwrap(), TcpStream::connect(("127.0.0.1", server)).unwrap());
            let (up, down) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            thread::spawn(move || pump(up, down, Duration::ZERO));
            thread::spawn(move || pump(server, client, Duration::from_millis(64)));
        }
    });
    port
}

#[test]
fn listing_succeeds_when_a_page_exceeds_the_attempt_timeout() {
    let cluster = Cluster::start(1);
    let value = "x".repeat(8 << 10);
    let writer = cluster.open();
    for number in 0..100 {
        put(&writer, &format!("k/{number:03}"), &value);
    }
    let url = format!("etcd://127.0.0.1:{}", slow_proxy(cluster.members[0].port));
    let store = Etcd::open(url.parse().unwrap(), &EtcdFiles::default()).unwrap();
    let begin = Instant::now();
    assert_eq!(store.list("k/").unwrap().entries.len(), 100);
    assert!(
        begin.elapsed() > Duration::from_secs(3),
        "the proxy did not slow the listing down: {:?}",
        begin.elapsed()
    );
}

#[test]
fn oversized_value_is_refused_with_its_key() {
    let mut cluster = Cluster::new(1, &["--max-request-bytes", "65536"].map(String::from), false);
    cluster.start_all();
    let store = cluster.open();
    wait_until("etcd serves", WAIT_TIMEOUT, || store.list("").is_ok());
    let error = store.put("a", &[b'x'; 128 << 10], Expect::Any, Durability::Crash).unwrap_err();
    assert!(matches!(&error, StoreError::Refused { key, .. } if key == "a"), "{error:?}");
    let source = std::error::Error::source(&error).unwrap().to_string();
    assert!(source.contains("--max-request-bytes"), "{source}");
    put(&store, "a", "1");
}

#[test]
fn watch_resumes_after_restart_without_missing_changes() {
    let mut cluster = Cluster::start(1);
    let (writer, reader) = (cluster.open(), cluster.open());
    let mut watch = reader.watch("", reader.list("").unwrap().revision).unwrap();
    assert_eq!(watch.changes().unwrap(), []);
    cluster.stop(0);
    assert!(woken(&*watch, MAX_CALL_DURATION), "the broken stream wakes the watch");
    assert!(matches!(watch.changes(), Err(StoreError::Unavailable { .. })));
    assert!(
        matches!(watch.changes(), Err(StoreError::Unavailable { .. })),
        "the error persists while the stream is broken"
    );
    cluster.start_all();
    // The write may happen before or after the watch reconnects. It must be delivered in both cases.
    wait_until("the write succeeds", WAIT_TIMEOUT, || {
        writer.put("a", b"1", Expect::Any, Durability::Crash).is_ok()
    });
    wait_until("the watch delivers the change", WAIT_TIMEOUT, || saw(&mut *watch, "a"));
    put(&writer, "b", "1");
    wait_until("the watch delivers the change", WAIT_TIMEOUT, || saw(&mut *watch, "b"));
}

#[test]
fn watch_fails_over_from_a_frozen_member() {
    let cluster = Cluster::start(3);
    let (writer, reader) = (cluster.open(), cluster.open());
    wait_until("the write succeeds", WAIT_TIMEOUT, || {
        writer.put("a", b"1", Expect::Any, Durability::Crash).is_ok()
    });
    // Both clients use the first endpoint, which is about to be frozen.
    let mut watch = reader.watch("", reader.list("").unwrap().revision).unwrap();
    cluster.signal(0, Signal::SIGSTOP);
    wait_until("the write succeeds", WAIT_TIMEOUT, || {
        writer.put("b", b"1", Expect::Any, Durability::Crash).is_ok()
    });
    let begin = Instant::now();
    wait_until("the watch delivers the change", WAIT_TIMEOUT, || saw(&mut *watch, "b"));
    eprintln!("seen after {:?}", begin.elapsed());
    cluster.signal(0, Signal::SIGCONT);
}

#[test]
fn rolling_member_restarts_keep_service_and_leases() {
    let mut cluster = Cluster::start(3);
    let store = cluster.open();
    let mut watch = store.watch("", store.list("").unwrap().revision).unwrap();
    store.take_lease("n1", "id-1", Duration::from_secs(15), false).unwrap();
    for number in 0..3 {
        cluster.stop(number);
        let key = format!("k{number}");
        wait_until("the write succeeds", WAIT_TIMEOUT, || {
            store.put(&key, b"", Expect::Any, Durability::Crash).is_ok()
        });
        wait_until("the watch delivers the change", WAIT_TIMEOUT, || saw(&mut *watch, &key));
        wait_until("the lease is renewed", WAIT_TIMEOUT, || {
            store.renew_lease("n1", "id-1", Duration::from_secs(15)).is_ok()
        });
        cluster.start_one(number);
        wait_until("the member is back", WAIT_TIMEOUT, || {
            let endpoint = format!("http://127.0.0.1:{}", cluster.members[number].port);
            std::process::Command::new("etcdctl")
                .env("ETCDCTL_API", "3")
                .args(["--endpoints", &endpoint, "get", &format!("/tartan/entry/{key}")])
                .output()
                .is_ok_and(|output| output.status.success() && !output.stdout.is_empty())
        });
    }
    assert_eq!(store.list("k").unwrap().entries.len(), 3);
}

/// A member without a quorum must report an error instead of serving stale data.
#[test]
fn member_without_quorum_is_unavailable() {
    let mut cluster = Cluster::start(3);
    let store = cluster.open();
    let mut watch = store.watch("", store.list("").unwrap().revision).unwrap();
    assert!(watch.changes().is_ok());
    cluster.stop(1);
    cluster.stop(2);
    wait_until("the watch reports the outage", WAIT_TIMEOUT, || {
        matches!(watch.changes(), Err(StoreError::Unavailable { .. }))
    });
    assert!(store.get("a").is_err(), "stale data must not be returned");
    cluster.start_one(1);
    wait_until("two of three serve", WAIT_TIMEOUT, || {
        store.put("a", b"1", Expect::Any, Durability::Crash).is_ok()
    });
    wait_until("the watch delivers the change", WAIT_TIMEOUT, || saw(&mut *watch, "a"));
}

#[test]
fn retried_write_does_not_conflict_with_itself() {
    let cluster = Cluster::start(1);
    let store = cluster.open();
    let written = AtomicUsize::new(0);
    // Freezing the server makes some responses time out. The retried write must not be reported as a conflict with its own
    // first attempt.
    thread::scope(|scope| {
        let hang = scope.spawn(|| {
            for _ in 0..3 {
                let enough = written.load(Ordering::Relaxed) + 5;
                wait_until("five more writes succeed", WAIT_TIMEOUT, || {
                    written.load(Ordering::Relaxed) >= enough
                });
                cluster.signal(0, Signal::SIGSTOP);
                thread::sleep(Duration::from_millis(2500));
                cluster.signal(0, Signal::SIGCONT);
            }
        });
        let mut number = 0;
        while !hang.is_finished() {
            let key = format!("k/{number}");
            match store.put(&key, b"mine", Expect::Absent, Durability::Power) {
                Ok(_) => {
                    written.fetch_add(1, Ordering::Relaxed);
                }
                Err(StoreError::Unavailable { .. }) => {}
                Err(error) => panic!("{key}: {error:?}"),
            }
            let key = format!("gone/{number}");
            if store.put(&key, b"", Expect::Any, Durability::Crash).is_ok() {
                assert!(
                    !matches!(store.delete(&key, Expect::Any), Ok(None)),
                    "{key} existed before the delete"
                );
            }
            number += 1;
        }
        let changes = store.list("k/").unwrap().entries;
        assert!(changes.len() > 10, "{}", changes.len());
        let revisions: Vec<_> = changes.iter().map(|entry| Change::Put(entry.clone()).revision()).collect();
        assert!(!revisions.is_empty());
    });
}
