//! Tests that every pod reaches every other pod through the overlay.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

use std::net::UdpSocket;
use std::thread::sleep;
use std::time::{Duration, Instant};

use tartan_scenarios::{Capture, Lab, holds_within, inside, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Asserts that every agent is healthy, sees all its peers, and has no pending changes.
fn assert_at_rest(lab: &Lab, nodes: usize) {
    for n in 1..=nodes {
        let node = format!("n{n}");
        // Peers are probed once a second.
        holds_within(WAIT_TIMEOUT, || {
            let status = lab.status(&node);
            status["healthy"] == true && status["peers"]["up"] == nodes - 1
        });
        let status = lab.ask(&node, &["status"]);
        assert_eq!(status["healthy"], true, "{status}");
        assert_eq!(status["peers"]["up"], nodes - 1, "{status}");
        let plan = lab.ask(&node, &["plan"]);
        assert_eq!(plan["steps"].as_array().map(Vec::len), Some(0), "{plan}");
    }
}

fn full_lab(family: &str, attachment: &str) {
    let attachment = format!("attachment={attachment}");
    let args =
        ["--preset", "flannel", "--nodes", "3", "--pods", "2", "--family", family, "--set", &attachment];
    let lab = Lab::up("t-overlay", &args);
    let families: &[&str] = if family == "dual" { &["ipv4", "ipv6"] } else { &[family] };
    for family in families {
        lab.assert_full(6, &["--family", family]);
        lab.assert_full(6, &["--family", family, "--protocol", "udp", "--port", "81"]);
        lab.assert_full(6, &["--family", family, "--protocol", "icmp"]);
    }
    assert_at_rest(&lab, 3);
}

#[test]
fn ipv4_bridged_pods_all_reach_each_other() {
    full_lab("ipv4", "bridge");
}

#[test]
fn ipv4_routed_pods_all_reach_each_other() {
    full_lab("ipv4", "routed");
}

#[test]
fn ipv6_bridged_pods_all_reach_each_other() {
    full_lab("ipv6", "bridge");
}

#[test]
fn ipv6_routed_pods_all_reach_each_other() {
    full_lab("ipv6", "routed");
}

#[test]
fn dual_bridged_pods_all_reach_each_other() {
    full_lab("dual", "bridge");
}

#[test]
fn dual_routed_pods_all_reach_each_other() {
    full_lab("dual", "routed");
}

#[test]
fn pods_of_either_family_cross_an_underlay_of_the_other() {
    for (pods, underlay, device, mtu) in [
        ("ipv4", "ipv6", "tart6.1", 1430),
        ("ipv6", "ipv4", "tartan.1", 1450),
        ("dual", "ipv6", "tart6.1", 1430),
    ] {
        let lab =
            Lab::up("t-overlay", &["--nodes", "2", "--pods", "1", "--family", pods, "--underlay", underlay]);
        lab.assert_full(2, &[]);
        assert_at_rest(&lab, 2);
        let link = lab.on_node("n1", &["ip", "-o", "link", "show", device]);
        assert!(link.contains(&format!("mtu {mtu}")), "{link}");
        let inside = lab.in_pod("p1", &["ip", "-o", "link", "show", "eth0"]);
        assert!(inside.contains(&format!("mtu {mtu}")), "{inside}");
    }
}

/// The underlay carries only VXLAN between the nodes, never an unencapsulated pod packet.
#[test]
fn the_wire_carries_vxlan_only() {
    let lab = Lab::up("t-overlay", &["--nodes", "2", "--pods", "1"]);
    let capture = Capture::start(&lab.netns_name("n2"), &["ip"]);
    lab.assert_full(2, &[]);
    // Once the capture has this ping's reply, it also has all earlier packets.
    let [from, to] = ["default/p1", "default/p2"].map(|pod| lab.addresses(pod)[0].to_string());
    lab.in_pod("p1", &["ping", "-n", "-q", "-c1", "-W5", &to]);
    let last = format!("{to} > {from}: ICMP echo reply");
    wait_until("the last packet is seen", WAIT_TIMEOUT, || capture.text().contains(&last));
    let text = capture.text();
    // tcpdump prints an encapsulated packet on a separate line without a timestamp.
    let outer: Vec<&str> =
        text.lines().filter(|line| line.starts_with(|c: char| c.is_ascii_digit())).collect();
    let from_nodes = outer.iter().filter(|line| line.contains(" IP 172.30.")).count();
    assert!(from_nodes >= 4 && text.contains("10.244."), "no VXLAN seen:\n{text}");
    assert!(!outer.iter().any(|line| line.contains(" IP 10.244.")), "an unencapsulated packet:\n{text}");
}

#[test]
fn the_pods_mtu_follows_the_underlay() {
    let lab = Lab::up("t-overlay", &["--nodes", "2", "--pods", "1", "--family", "dual"]);
    lab.on_node("n1", &["ip", "link", "set", "eth0", "mtu", "1400"]);
    let deadline = Instant::now() + Duration::from_secs(5);
    loop {
        let links = [
            lab.on_node("n1", &["ip", "-o", "link", "show", "tartan.1"]),
            lab.in_pod("p1", &["ip", "-o", "link", "show", "eth0"]),
        ];
        if links.iter().all(|link| link.contains("mtu 1350")) {
            break;
        }
        assert!(Instant::now() < deadline, "{links:?}");
        sleep(Duration::from_millis(50));
    }
    lab.assert_full(2, &[]);
    assert_eq!(lab.ask("n1", &["status"])["networks"][0]["mtu"], 1350);
}

/// If another process has the VXLAN port, the kernel creates the device but refuses to set it up. The agent removes the device
/// after each attempt.
#[test]
fn vxlan_port_in_use_is_reported_and_retried() {
    let lab = Lab::up("t-overlay", &["--nodes", "2", "--pods", "1"]);
    let node = lab.netns("n1");
    lab.lab(&["fault", "add", "kill", "n1"]).ok();
    lab.on_node("n1", &["ip", "link", "del", "tartan.1"]);
    let theirs = inside(&node, || UdpSocket::bind("0.0.0.0:8472")).expect("the port");
    lab.lab(&["fault", "rm", "kill", "n1"]).ok();
    let told = || lab.verb("n1", &["status", "-o", "json"]);
    wait_until("the status reports the link", WAIT_TIMEOUT, || told().stdout.contains("link tartan.1"));
    // Link indexes in a namespace are sequential, so they reveal how many links the agent created. This closure creates a veth
    // pair and returns the higher of its two indexes.
    let next_index = || {
        lab.on_node("n1", &["ip", "link", "add", "index0", "type", "veth", "peer", "name", "index1"]);
        let link = lab.on_node("n1", &["ip", "-o", "link", "show", "index0"]);
        lab.on_node("n1", &["ip", "link", "del", "index0"]);
        link.split(':').next().and_then(|index| index.parse::<u32>().ok()).expect("an index")
    };
    let before = next_index();
    sleep(Duration::from_secs(3));
    let tries = next_index() - before - 2;
    assert!((1..=6).contains(&tries), "tried {tries} times in 3 s: {:?}", told());
    assert_eq!(told().code, 1);
    drop(theirs);
    wait_until("the link is created", WAIT_TIMEOUT, || told().code == 0);
    lab.assert_full(2, &[]);
    assert_at_rest(&lab, 2);
}
