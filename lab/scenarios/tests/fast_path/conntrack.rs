//! Tests that conntrack entries stay correct although the fast path hides most packets from conntrack.

use std::io::{ErrorKind, Read};
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;
use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::wait_until;

use crate::differential::stray::{self, Stray};
use crate::host::{Host, MAX_DELAY};
use crate::pair::{Pair, TIMEOUT, next_port, pattern, receive, socket, stream};
use crate::testbed::{CANAL, TARGET_PORT, Testbed, service};

/// A little longer than the lease of a cache entry.
const LEASE: Duration = Duration::from_millis(1050);

/// Returns the fields of the conntrack entry with this port, from /proc/net/nf_conntrack.
fn entry(node: &Host, port: u16) -> Vec<String> {
    let table = node.run("cat /proc/net/nf_conntrack");
    let line = table.lines().find(|line| line.contains(&format!("port={port} "))).expect("a conntrack entry");
    line.split_whitespace().map(str::to_owned).collect()
}

fn timeout_seconds(node: &Host, port: u16) -> u32 {
    entry(node, port)[4].parse().unwrap()
}

/// The agent must relax conntrack's TCP window check for a cached connection. Otherwise, the first packet after the cache lease
/// expires is outside the window and is dropped.
#[test]
fn a_long_stream_continues_through_the_kernel() {
    let bed = Testbed::new(CANAL);
    bed.add_service();
    let pair = Pair::through(&bed.a, service(Family::Ipv4), &bed.c, TARGET_PORT, Type::STREAM);
    stream(&pair.client, &pair.server, 50);
    sleep(LEASE);
    pair.warm_up();
    bed.set("off");
    stream(&pair.server, &pair.client, 10);
}

#[test]
fn idle_connections_are_kept_and_closed_ones_are_not() {
    let bed = Testbed::new(CANAL);
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::STREAM);
    let port = pair.server_address().port();
    bed.assert_cached(&pair, &bed.nodes());
    sleep(LEASE);
    // Conntrack sees the first data after the lease, but later acknowledgments go through the cache. The entry must keep its
    // long timeout.
    stream(&pair.client, &pair.server, 1);
    for node in bed.nodes() {
        assert!(timeout_seconds(node, port) > 400_000, "{:?}", entry(node, port));
    }
    // The cache uses the node's own timeout setting, which kube-proxy changes.
    bed.n1.run("echo 86400 >/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established");
    bed.status(&bed.n1);
    pair.warm_up();
    assert!((86_000..=86_400).contains(&timeout_seconds(&bed.n1, port)), "{:?}", entry(&bed.n1, port));
    drop(pair.client);
    assert!(receive(&pair.server).is_empty());
    drop(pair.server);
    for node in bed.nodes() {
        wait_until("conntrack has seen the end", TIMEOUT, || entry(node, port)[5] == "TIME_WAIT");
    }
}

/// After more than 2 GiB, the reset's sequence number appears to be older than the last one that conntrack saw.
#[test]
fn a_reset_arrives_after_a_long_stream() {
    let bed = Testbed::new(CANAL);
    bed.add_service();
    let pair = Pair::through(&bed.a, service(Family::Ipv4), &bed.c, TARGET_PORT, Type::STREAM);
    let port = pair.client_address().port();
    pair.warm_up();
    stream(&pair.server, &pair.client, 2200);
    pair.server.set_linger(Some(Duration::ZERO)).unwrap();
    drop(pair.server);
    assert_eq!((&pair.client).read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert!(timeout_seconds(&bed.n1, port) <= 10, "{:?}", entry(&bed.n1, port));
}

#[test]
fn a_reused_port_reaches_the_next_pod_of_a_service() {
    let (bed, family) = (Testbed::new(CANAL), Family::Ipv4);
    let [first, second] = [&bed.c, &bed.d].map(|pod| pod.address(family));
    let rule = format!("ip daddr 10.96.255.2 dnat to numgen inc mod 2 map {{ 0 : {first}, 1 : {second} }}");
    bed.n1.set_rules("ip", &format!("chain c {{ type nat hook prerouting priority -101; {rule}; }}"));
    let (port, source) = (next_port(), SocketAddr::new(bed.a.address(family), next_port()));
    let listeners = [&bed.c, &bed.d].map(|pod| {
        let listener = socket(pod, family, Type::STREAM);
        listener.bind(&SocketAddr::new(pod.address(family), port).into()).unwrap();
        listener.listen(1).unwrap();
        listener
    });
    for number in 0..40 {
        let client = socket(&bed.a, family, Type::STREAM);
        client.bind(&source.into()).unwrap();
        // The port is free once the last acknowledgement of the previous connection has arrived.
        let target = SocketAddr::from(([10, 96, 255, 2], port)).into();
        wait_until("the port is free", TIMEOUT, || client.connect(&target).is_ok());
        let pair = Pair { client, server: listeners[number % 2].accept().unwrap().0 };
        pair.warm_up();
        drop(pair.server);
        assert!(receive(&pair.client).is_empty());
    }
    assert!(bed.hits(&bed.n1) > 40);
}

#[test]
fn the_counters_of_conntrack_and_of_the_cache_add_up() {
    let bed = Testbed::new(CANAL);
    bed.n1.run("echo 1 >/proc/sys/net/netfilter/nf_conntrack_acct");
    let before = bed.status(&bed.n1);
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
    pair.exchange(500, 100);
    let (words, after) = (entry(&bed.n1, pair.server_address().port()), bed.status(&bed.n1));
    let tracked =
        |name| words.iter().filter_map(|word| word.strip_prefix(name)?.parse::<u64>().ok()).sum::<u64>();
    let grown = |name: &str| after[name].as_u64().unwrap() - before[name].as_u64().unwrap();
    // 1,000 datagrams of 100 bytes and one of 5, each with 28 bytes of headers.
    assert_eq!(tracked("bytes=") + grown("bytes"), 1000 * 128 + 33);
    assert_eq!((tracked("packets="), grown("hits") + grown("misses")), (grown("misses"), 1001));
}

/// Sends a reset from the server that is far outside the window.
fn send_stray_reset(pair: &Pair, server: &Host) {
    let (tap, message) = (server.tap("eth0"), pattern(stray::MARKER_SIZE, 0));
    pair.server.send(&message).unwrap();
    receive(&pair.client);
    pair.client.set_tcp_quickack(true).unwrap();
    sleep(MAX_DELAY);
    stray::send(&tap, &message, Stray::Reset, true);
    sleep(MAX_DELAY);
}

/// Asserts that a stray reset leaves a connection's entries open, and that a real one closes them.
#[track_caller]
fn assert_only_a_real_reset_closes(bed: &Testbed, pair: Pair) {
    let port = pair.client_address().port();
    send_stray_reset(&pair, &bed.c);
    for node in bed.nodes() {
        assert!(timeout_seconds(node, port) > 400_000, "{:?}", entry(node, port));
    }
    pair.server.set_linger(Some(Duration::ZERO)).unwrap();
    drop(pair.server);
    assert_eq!((&pair.client).read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    bed.nodes().iter().for_each(|node| assert_eq!(entry(node, port)[5], "CLOSE"));
}

fn cached_stream(bed: &Testbed, family: Family) -> Pair {
    let pair = Pair::open(&bed.a, &bed.c, family, Type::STREAM);
    bed.assert_cached(&pair, &bed.nodes());
    stream(&pair.server, &pair.client, 20);
    pair
}

pub(crate) fn assert_resets_are_told_apart(bed: &Testbed) {
    Family::ALL
        .into_iter()
        .for_each(|family| assert_only_a_real_reset_closes(bed, cached_stream(bed, family)));
}

#[test]
fn resets_are_told_apart_without_an_agent_and_after_its_restart() {
    let bed = Testbed::new(CANAL);
    // With a Service, the two directions of a connection have different ports.
    bed.add_service();
    let translated = Pair::through(&bed.a, service(Family::Ipv4), &bed.c, TARGET_PORT, Type::STREAM);
    bed.assert_cached(&translated, &bed.nodes());
    stream(&translated.server, &translated.client, 20);
    let [during, after] = Family::ALL.map(|family| cached_stream(&bed, family));
    bed.nodes().iter().for_each(|node| bed.lab.end_agent(&node.name, Signal::SIGKILL));
    assert_only_a_real_reset_closes(&bed, during);
    bed.nodes().iter().for_each(|node| bed.lab.start_healthy(&node.name));
    bed.wait_for_pod_links();
    assert_only_a_real_reset_closes(&bed, after);
    assert_only_a_real_reset_closes(&bed, translated);
    // The node's own connections never have their window check relaxed.
    let own = Pair::open(&bed.n1, &bed.c, Family::Ipv4, Type::STREAM);
    own.warm_up();
    assert_only_a_real_reset_closes(&bed, own);
}

#[test]
fn connections_keep_their_timeout_when_the_fast_path_stops() {
    let bed = Testbed::new(CANAL);
    let pair = cached_stream(&bed, Family::Ipv4);
    let port = pair.client_address().port();
    bed.set("off");
    pair.warm_up();
    pair.client.set_tcp_quickack(true).unwrap();
    for node in bed.nodes() {
        wait_until("the idle connection has its long timeout", TIMEOUT, || {
            timeout_seconds(node, port) > 400_000
        });
    }
    pair.client.set_linger(Some(Duration::ZERO)).unwrap();
    drop(pair.client);
    for node in bed.nodes() {
        wait_until("conntrack has seen the reset", TIMEOUT, || entry(node, port)[5] == "CLOSE");
    }
}
