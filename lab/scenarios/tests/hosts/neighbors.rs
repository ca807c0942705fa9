//! Tests that bridged pods are resolved immediately, and can resolve their gateway whatever the host's settings are.

use serde_json::json;
use tartan_scenarios::{Container, Lab};

use crate::sh;

/// Returns the address with host number `number` in a block such as 10.244.0.0/24.
fn address_in(block: &str, number: u8) -> String {
    let (first, _) = block.split_once('/').expect("a block");
    first.strip_suffix(".0").map_or_else(|| format!("{first}{number}"), |first| format!("{first}.{number}"))
}

#[test]
fn a_bridged_pod_with_a_reused_address_is_reachable_at_once() {
    let lab = Lab::up("t-hosts", &["--nodes", "2", "--pods", "1", "--family", "dual"]);
    let own = lab.blocks("n1", "n1");
    let ips: Vec<String> = own.iter().map(|block| address_in(block, 50)).collect();
    let ask = [("args", json!({"cni": {"ips": ips}}))];
    for number in 0..3 {
        let container = Container::make(&lab, "n1", number);
        container.call_with("ADD", &ask).ok();
        for address in ips.iter().map(String::as_str) {
            // The node, a pod on the same node and a pod on another node each send a single ping.
            sh(&lab, "n1", &format!("ping -n -q -c1 -W1 {address}"));
            lab.in_pod("p1", &["ping", "-n", "-q", "-c1", "-W1", address]);
            lab.in_pod("p2", &["ping", "-n", "-q", "-c1", "-W1", address]);
        }
        container.del();
    }
}

#[test]
fn a_bridged_pod_finds_its_gateway_despite_strict_arp_and_a_firewall() {
    let lab = Lab::up("t-hosts", &["--nodes", "2", "--pods", "1", "--family", "dual"]);
    // Enable strict ARP, and add a firewall that does not allow neighbor discovery.
    let settings = "echo 2 >/proc/sys/net/ipv4/conf/all/arp_ignore
        nft 'add table inet filter; add chain inet filter input { type filter hook input priority filter; policy drop; }
        add rule inet filter input ct state established,related accept
        add rule inet filter input ip protocol icmp accept; add rule inet filter input udp dport 8472 accept'";
    for node in ["n1", "n2"] {
        sh(&lab, node, settings);
    }
    for pod in ["p1", "p2"] {
        lab.in_pod(pod, &["ip", "neighbor", "flush", "all"]);
    }
    lab.assert_full(2, &["--family", "ipv4"]);
    lab.assert_full(2, &["--family", "ipv6"]);
}
