//! The source address survives the failure of a node, and no packet leaves with another one.

use std::time::{Duration, Instant};

use serde_json::json;
use tartan_model::Family;
use tartan_scenarios::figures::promised;
use tartan_scenarios::gateways::{FLOATING, outside};
use tartan_scenarios::policies::apply;
use tartan_scenarios::streams::{Kind, Stream};
use tartan_scenarios::wait_until;

use super::testbed::{NODES, TIMEOUT, Testbed, addresses_of, watch};

const CANDIDATES: [&str; 2] = ["n1", "n2"];
const FAILOVER: Duration = Duration::from_secs(3);

/// Pulls the active node's cable. An empty `addresses` stands for the nodes' own.
fn fail_over(testbed: &Testbed, addresses: &[&str]) {
    let lab = &testbed.lab;
    let sources = |node: &str| addresses.try_into().unwrap_or(addresses_of(node));
    let [pay1, pay3, other] = testbed.pods();
    testbed.set_gateway(&CANDIDATES, addresses);
    let _watched = [watch(&pay1), watch(&pay3)];
    let active = testbed.active();
    let standby = if active == "n1" { "n2" } else { "n1" };
    testbed.wait_for_sources(&pay1, sources(&active));
    testbed.wait_for_sources(&pay3, sources(&active));
    testbed.wait_for_sources(&other, addresses_of("n3"));
    lab.wait_until_healthy(&NODES);
    let server = lab.netns("outside");
    let streams = Family::ALL.map(|family| Stream::start(Kind::Ask, &pay3, &server, outside(family), 7101));

    let start = Instant::now();
    testbed.set_cable(&active, false);
    testbed.wait_for_sources(&pay3, sources(standby));
    promised("new connections work after the gateway's cable is pulled", start.elapsed(), FAILOVER);
    if !addresses.is_empty() {
        wait_until("established connections continue", TIMEOUT, || streams.iter().all(Stream::lives));
    }

    testbed.set_cable(&active, true);
    testbed.wait_for_sources(&pay1, sources(standby));
    lab.wait_until_healthy(&NODES);
    assert_eq!(testbed.active(), standby, "the gateway must stay where it works");
    testbed.assert_only(&[sources("n1"), sources("n2")].concat(), "");
}

#[test]
fn a_floating_address_moves_with_canal() {
    fail_over(&Testbed::with_pods("--preset canal"), &FLOATING);
}

#[test]
fn a_floating_address_moves_with_weave() {
    fail_over(&Testbed::with_pods("--preset weave"), &FLOATING);
}

/// Also checks that no datagram is readable on the link of `n3`, which is never the gateway.
fn fail_over_encrypted(options: &str) {
    let testbed = Testbed::with_pods(&format!("{options} --set encryption=required"));
    let [_, pay3, _] = testbed.pods();
    testbed.set_gateway(&CANDIDATES, &FLOATING);
    testbed.assert_unreadable(&pay3, || fail_over(&testbed, &FLOATING));
}

#[test]
fn a_floating_address_moves_on_the_encrypted_sleeve() {
    fail_over_encrypted("--preset flannel --set paths=[sleeve] --set authentication=nodeKeys");
}

#[test]
fn a_floating_address_moves_in_an_encrypted_segment() {
    fail_over_encrypted("--preset weave");
}

#[test]
fn the_nodes_own_addresses_are_used_with_flannel() {
    fail_over(&Testbed::with_pods("--preset flannel"), &[]);
}

#[test]
fn an_address_moves_by_bgp_with_calico() {
    const ROUTER: &str = "router id 192.0.2.1; protocol device {}
        protocol bfd { interface \"*\" { interval 100 ms; }; }
        protocol kernel { ipv4 { export all; }; }
        protocol kernel { ipv6 { export all; }; }
        template bgp nodes { local as 65000; passive on; bfd on; error wait time 1, 2; }
        protocol bgp from nodes { neighbor range 172.30.0.0/16 as 64512; ipv4 { import all; export none; }; }
        protocol bgp from nodes { neighbor range fd00:30::/64 as 64512; ipv6 { import all; export none; }; }";
    let testbed = Testbed::with_pods("--preset calico");
    let lab = &testbed.lab;
    let [config, control] = ["bird.conf", "bird.ctl"].map(|name| lab.file("n1", name).display().to_string());
    std::fs::write(&config, ROUTER).unwrap();
    testbed.on_router(&["/usr/sbin/bird", "-c", &config, "-s", &control]);
    let routers = ["172.30.255.254", "fd00:30::ffff:ffff:ffff:fffe"];
    let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].clone();
    network["spec"]["bgp"] =
        json!({"peers": routers.map(|address| json!({"address": address, "asNumber": 65_000, "bfd": true}))});
    apply(lab, &network.to_string());
    lab.wait_until_healthy(&NODES);
    let addresses = ["203.0.113.7", "2001:db8:113::7"];
    fail_over(&testbed, &addresses);

    // The active node loses only its sessions with the router.
    let active = testbed.active();
    let [ipv4, ipv6] = addresses_of(&active);
    let drops = format!(
        "ip saddr {ipv4} meta l4proto {{ tcp, udp }} drop; ip6 saddr {ipv6} meta l4proto {{ tcp, udp }} drop"
    );
    testbed.on_router(&[
        "nft",
        &format!("table inet cut {{ chain c {{ type filter hook input priority 0; {drops}; }}; }}"),
    ]);
    wait_until("another node takes over", TIMEOUT, || testbed.active() != active);
    testbed.wait_for_sources(&testbed.pods()[1], addresses);
}
