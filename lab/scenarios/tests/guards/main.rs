//! Tests that forged packets from pods and outside hosts are dropped and counted, and that the same packets arrive without the
//! guards.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod capture;
mod container;
mod forgeries;
mod frames;
mod testbed;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;

use frames::{arp, unknown};
use tartan_kernel::{PacketSocket, netns};
use tartan_scenarios::require_bpf_guards;
use testbed::{MAX_DELAY, REPEATS, TIMEOUT, Testbed};

fn assert_forgeries_denied(attachment: &str, underlay: &str) {
    let testbed = Testbed::new(attachment, underlay);
    let forgeries = testbed.forgeries();
    testbed.assert_guarded(&forgeries);
    let endpoints = testbed.lab.ask("n1", &["endpoints"]);
    let sender = endpoints.as_array().unwrap().iter().find(|row| row["pod"] == "default/p1").unwrap();
    assert!(sender["denied"]["ipv4"].as_u64() >= Some(REPEATS), "{endpoints}");
    if !require_bpf_guards() {
        return;
    }
    // Positive control: without the guards, the forged packets do arrive.
    testbed.lab.lab(&["fault", "add", "kill", "n1"]).ok();
    testbed.remove_guards();
    let arrived = testbed.send(&forgeries, TIMEOUT);
    assert!(arrived.values().all(|arrived| *arrived), "does not arrive without guards: {arrived:#?}");
    // The restarted agent restores the guards before it serves pods.
    testbed.lab.lab(&["fault", "clear"]).ok();
    // The pods learned forged neighbor entries while the guards were removed.
    for pod in ["p1", "p3"] {
        testbed.lab.in_pod(pod, &["ip", "neigh", "flush", "all"]);
    }
    testbed.assert_guarded(&forgeries);
    testbed.lab.assert_full(4, &[]);
    for (guards, has_programs) in [("nftables", false), ("bpf", true)] {
        testbed.lab.configure("n1", &format!("guards = {guards:?}"));
        testbed.lab.wait_until_healthy(&["n1"]);
        assert_eq!(testbed.pins().is_empty(), !has_programs, "{guards}");
        let links = testbed.pod_links();
        assert!(links.values().all(|is_guarded| *is_guarded == has_programs), "{guards}: {links:?}");
        let rules = testbed.lab.on_node("n1", &["nft", "list", "table", "inet", "tartan"]);
        assert_eq!(rules.contains("chain pods"), !has_programs, "{rules}");
        testbed.assert_guarded(&forgeries);
        testbed.lab.assert_full(4, &[]);
    }
}

#[test]
fn forgeries_of_bridged_pods_are_denied() {
    assert_forgeries_denied("bridge", "ipv4");
}

#[test]
fn forgeries_of_bridged_pods_are_denied_on_an_ipv6_underlay() {
    assert_forgeries_denied("bridge", "ipv6");
}

#[test]
fn forgeries_of_routed_pods_are_denied() {
    assert_forgeries_denied("routed", "ipv4");
}

#[test]
fn forgeries_of_routed_pods_are_denied_on_an_ipv6_underlay() {
    assert_forgeries_denied("routed", "ipv6");
}

/// Frames to the bridge group addresses bypass all filters. A bridge that learned MAC addresses from them would send other
/// pods' traffic to the forger.
#[test]
fn a_bridge_learns_nothing_from_frames_that_bypass_filters() {
    let testbed = Testbed::new("bridge", "ipv4");
    let group = [0x01, 0x80, 0xc2, 0, 0, 0x0e];
    let netns = netns::open(&testbed.lab.netns("default_p1")).expect("the sender's namespace");
    let frames = PacketSocket::open_in(netns.as_fd(), &"eth0".parse().unwrap()).expect("a packet socket");
    let forged = [2, 0, 0, 0, 0, 0x77];
    let learned = || testbed.lab.on_node("n1", &["bridge", "fdb", "show"]).contains("02:00:00:00:00:77");
    frames.send(&unknown(forged, group, &[0; 46])).expect("to send a frame");
    std::thread::sleep(MAX_DELAY);
    assert!(!learned());
    // Positive control: with link-local learning enabled, the bridge learns the forged address.
    let learn = ["ip", "link", "set", "tartan0", "type", "bridge", "no_linklocal_learn", "0"];
    testbed.lab.on_node("n1", &learn);
    frames.send(&unknown(forged, group, &[0; 46])).expect("to send a frame");
    std::thread::sleep(MAX_DELAY);
    assert!(learned());
}

#[test]
fn honest_packets_are_not_counted() {
    for attachment in ["bridge", "routed"] {
        let testbed = Testbed::new(attachment, "ipv4");
        for protocol in ["tcp", "udp", "icmp"] {
            testbed.lab.assert_full(4, &["--protocol", protocol]);
        }
        // Some hosts probe for their own address before they use it (RFC 5227, section 2.1).
        if let IpAddr::V4(own) = testbed.own[&false] {
            let netns = netns::open(&testbed.lab.netns("default_p1")).expect("the sender's namespace");
            let frames = PacketSocket::open_in(netns.as_fd(), &"eth0".parse().unwrap()).expect("a socket");
            let unspecified = Ipv4Addr::UNSPECIFIED;
            frames.send(&arp(testbed.sender, unspecified, own, &[])).expect("to send a frame");
        }
        std::thread::sleep(MAX_DELAY);
        assert_eq!(testbed.denied(), BTreeMap::new());
    }
}
