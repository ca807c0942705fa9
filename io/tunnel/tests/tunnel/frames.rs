//! Tests that the tunnel carries Ethernet frames, so that both nodes are on one segment.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use tartan_model::{Cipher, Family};

use crate::lan::{Lan, Node, Setup, transfer_to};

/// Connects a node to the Ethernet segment, and returns its IPv4 and IPv6 addresses on that segment.
fn join_segment(node: &Node, number: u8) -> [IpAddr; 2] {
    node.tunnel().use_segment(true);
    let end = Instant::now() + Duration::from_secs(5);
    while let Err(error) = node.try_ip(&format!("address add 10.8.0.{number}/24 dev tartan-l2")) {
        assert!(Instant::now() < end, "{error}");
        thread::sleep(Duration::from_millis(5));
    }
    node.ip(&format!("address add fd08::{number}/64 dev tartan-l2 nodad"));
    [format!("10.8.0.{number}"), format!("fd08::{number}")].map(|address| address.parse().unwrap())
}

#[test]
fn two_nodes_are_on_one_segment() {
    for cipher in [None, Some(Cipher::Aes256Gcm)] {
        let mut lan = Lan::new(Family::Ipv4, &Setup { cipher, ..Setup::default() });
        let [one, two] = &mut lan.nodes;
        let addresses = [join_segment(one, 1), join_segment(two, 2)];
        // This tests broadcast and multicast (ARP and neighbor discovery), and GSO packets (the TCP streams).
        for (from, to) in addresses[0].into_iter().zip(addresses[1]) {
            transfer_to([one, two], to, 4 << 20, |_| ());
            transfer_to([two, one], from, 4 << 20, |_| ());
        }
        // A restarted agent reuses the device with its addresses.
        drop(one.tunnel.take());
        one.start(&Setup::default());
        one.set_peer(cipher);
        one.tunnel().use_segment(true);
        transfer_to([one, two], addresses[1][0], 1 << 20, |_| ());
        // Once the segment is disabled, a deleted device must not be recreated. `drops()` waits until the thread has handled
        // earlier commands.
        one.tunnel().use_segment(false);
        one.tunnel().drops();
        one.ip("link delete tartan-l2");
        one.tunnel().drops();
        assert!(one.try_ip("link show tartan-l2").is_err());
    }
}
