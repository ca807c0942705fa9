//! Tests that pods reach each other and external hosts when Docker's iptables rules drop forwarded packets.

use std::time::Duration;

use tartan_model::Family;
use tartan_scenarios::Lab;

use crate::harness::{netns, node, outside, pods, tcp_source};

/// Time limit for the agents to detect Docker's chains and add their own rules.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The iptables commands that dockerd runs at startup and that affect pods.
const DOCKER_RULES: [&str; 4] =
    ["-P FORWARD DROP", "-N DOCKER-USER", "-A DOCKER-USER -j RETURN", "-I FORWARD -j DOCKER-USER"];

/// dockerd also makes bridged frames pass through iptables.
const SYSCTLS: &str = "sysctl -qw net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1";

#[test]
fn routed_pods_pass_dockers_drop() {
    pods_pass_dockers_drop("routed");
}

#[test]
fn bridged_pods_pass_dockers_drop() {
    pods_pass_dockers_drop("bridge");
}

fn pods_pass_dockers_drop(attachment: &str) {
    let set = format!("attachment={attachment}");
    let lab = Lab::up("t-docker", &["--nodes", "2", "--pods", "2", "--family", "dual", "--set", &set]);
    for on in ["n1", "n2"] {
        node(&lab, on, SYSCTLS);
        for program in ["iptables-nft", "ip6tables-nft"] {
            for words in DOCKER_RULES {
                node(&lab, on, &format!("{program} {words}"));
            }
        }
    }
    for words in [
        "table inet probe",
        "chain inet probe out { type filter hook postrouting priority 0 ; }",
        "rule inet probe out meta mark & 0x02000000 != 0 counter",
    ] {
        node(&lab, "n1", &format!("nft add {words}"));
    }
    assert!(lab.full_within(DETECTION_TIMEOUT).is_some(), "{}", node(&lab, "n1", "nft list ruleset"));
    let (pod, ..) = pods(&lab, Family::Ipv4).swap_remove(0);
    let met = tcp_source(&netns(&lab, &pod), 0, &lab.netns("outside"), outside(Family::Ipv4));
    assert!(met.is_some(), "{pod} does not reach the outside");
    lab.wait_until_healthy(&["n1", "n2"]);
    // The packet mark is internal to Tartan, so packets must not leave the node with it.
    let marked = node(&lab, "n1", "nft list chain inet probe out");
    assert!(marked.contains("packets 0 "), "packets leave with the mark: {marked}");
}
