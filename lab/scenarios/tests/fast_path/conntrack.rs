//! Conntrack stays right for connections of which it sees only a few packets.

use std::io::{ErrorKind, Read};
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Duration;

use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::wait_until;

use crate::host::Host;
use crate::pair::{Pair, TIMEOUT, next_port, receive, socket, stream};
use crate::testbed::{CANAL, TARGET_PORT, Testbed, service};

/// A little longer than the lease of a cache entry.
const LEASE: Duration = Duration::from_millis(1050);

/// Returns the words of the conntrack entry with this port.
fn entry(node: &Host, port: u16) -> Vec<String> {
    let table = node.run("cat /proc/net/nf_conntrack");
    let line = table.lines().find(|line| line.contains(&format!("port={port} "))).expect("a conntrack entry");
    line.split_whitespace().map(str::to_owned).collect()
}

fn timeout_seconds(node: &Host, port: u16) -> u32 {
    entry(node, port)[4].parse().unwrap()
}

/// Without `nf_conntrack_tcp_be_liberal`, the first packet after the lease is outside conntrack's window, and is dropped.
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
    pair.warm_up();
    sleep(LEASE);
    // Conntrack sees this data, but the cache takes the acknowledgements of the rest.
    stream(&pair.client, &pair.server, 1);
    for node in bed.nodes() {
        assert!(timeout_seconds(node, port) > 400_000, "{:?}", entry(node, port));
    }
    // The cache follows the node's own timeout, which kube-proxy changes.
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

/// After 2 GiB, the reset's sequence number seems to precede those that conntrack has seen.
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
        pair.exchange(3, 100);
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
