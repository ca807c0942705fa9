//! Tests how the agent reports other programs' firewall rules that drop forwarded packets. The report must include a working
//! fix, and must disappear once the packets pass.

use std::net::IpAddr;
use std::time::Duration;

use tartan_model::Family;
use tartan_scenarios::{Lab, wait_until};

use crate::harness::{NO_REPLY_WAIT, REPLY_TIMEOUT, ask, netns, node, pods};

fn reasons(lab: &Lab) -> Vec<String> {
    // `tartan status` exits with code 1 while it lists reasons for being unhealthy.
    let status = lab.status("n1");
    let reasons = status["reasons"].as_array().expect("a list").clone();
    assert_eq!(status["healthy"], reasons.is_empty());
    reasons.iter().map(|reason| reason.as_str().expect("text").to_owned()).collect()
}

/// Runs the commands that a status reason recommends.
fn run_recommended_fix(lab: &Lab, reason: &str) {
    let (_, advice) = reason.rsplit_once("to allow it, run: ").expect("advice");
    advice.split("; ").for_each(|command| drop(node(lab, "n1", command)));
}

/// Commands that create a forward chain: one with policy `drop`, and one with policy `accept` to which the test adds a final
/// reject rule.
const BY_NFT: [&[&str]; 2] = [
    &[
        "nft",
        "add",
        "chain",
        "inet",
        "theirs",
        "forward",
        "{ type filter hook forward priority 0; policy drop; }",
    ],
    &[
        "nft",
        "add",
        "chain",
        "inet",
        "theirs",
        "forward",
        "{ type filter hook forward priority 0; policy accept; }",
    ],
];

fn explain_blames_firewall(lab: &Lab, pod: &str, to: IpAddr) -> bool {
    let explained = lab.verb("n1", &["explain", pod, &format!("{to}:80")]);
    explained.code == 1
        && explained.stdout.contains("node n1: ")
        && explained.stdout.contains("to allow it, run")
}

#[test]
fn explain_finds_a_firewall_before_anything_else_was_asked() {
    let lab = Lab::up("t-foreign", &["--nodes", "2", "--pods", "1"]);
    let pods = pods(&lab, Family::Ipv4);
    let of = |on: &str| pods.iter().find(|(_, node, _)| node == on).expect("a pod");
    node(&lab, "n1", "iptables-nft -P FORWARD DROP");
    // The agent reads the rules of other programs at most every 10 s.
    wait_until("explain points to it", Duration::from_secs(10) + REPLY_TIMEOUT, || {
        explain_blames_firewall(&lab, &of("n1").0, of("n2").2)
    });
}

fn assert_drop_is_reported_and_fixable(lab: &Lab, chain: &str) {
    let pods = pods(lab, Family::Ipv4);
    let of = |on: &str| pods.iter().find(|(_, node, _)| node == on).expect("a pod");
    let (from, to) = (netns(lab, &of("n1").0), of("n2").2);
    assert_eq!(ask(&from, to, NO_REPLY_WAIT), None, "{chain} drops");
    let told = reasons(lab);
    assert!(told.len() == 1 && told[0].contains(chain) && told[0].contains("10.244.0.0/16"), "{told:?}");
    assert_eq!(lab.verb("n1", &["status"]).stdout.matches("to allow it, run").count(), 1);
    let blames_firewall = || explain_blames_firewall(lab, &of("n1").0, to);
    assert!(blames_firewall());
    run_recommended_fix(lab, &told[0]);
    assert!(!blames_firewall(), "after the recommended fix");
    assert_eq!(reasons(lab), Vec::<String>::new());
    assert!(ask(&from, to, REPLY_TIMEOUT).is_some(), "after the recommended fix");
}

#[test]
fn dropping_chains_are_reported_with_a_fix_until_they_accept_pod_traffic() {
    let lab = Lab::up("t-foreign", &["--nodes", "2", "--pods", "1"]);
    let n1 = |words: &str| node(&lab, "n1", words);
    assert_eq!(reasons(&lab), Vec::<String>::new());
    // Set the policy that Docker sets.
    n1("iptables-nft -P FORWARD DROP");
    assert_drop_is_reported_and_fixable(&lab, "chain FORWARD of table ip filter");
    n1("iptables-nft -F FORWARD");
    assert_eq!(reasons(&lab).len(), 1, "the chain must be reported again");
    // If the chain DOCKER-USER exists, the agent adds its own accept rule, but does not override a user's drop rule.
    n1("iptables-nft -N DOCKER-USER");
    n1("iptables-nft -A FORWARD -j DOCKER-USER");
    wait_until("the agent's rule is there", REPLY_TIMEOUT, || reasons(&lab).is_empty());
    n1("iptables-nft -I DOCKER-USER -s 10.244.0.0/16 -j DROP");
    assert!(reasons(&lab)[0].contains("chain DOCKER-USER of table ip filter"));
    n1("iptables-nft -F DOCKER-USER");
    wait_until("the agent's rule is back", REPLY_TIMEOUT, || reasons(&lab).is_empty());
    n1("iptables-nft -P FORWARD ACCEPT");
    // Drop packets with the chain's policy, and then with a final rule, as firewalld does.
    for (number, chain) in BY_NFT.into_iter().enumerate() {
        n1("nft add table inet theirs");
        lab.on_node("n1", chain);
        n1("nft add rule inet theirs forward ct state established,related accept");
        n1("nft add rule inet theirs forward ip saddr 192.0.2.0/24 accept");
        if number == 1 {
            n1("nft add rule inet theirs forward tcp dport 9999 drop");
            n1("nft add rule inet theirs forward reject with icmpx type admin-prohibited");
        }
        assert_drop_is_reported_and_fixable(&lab, "chain forward of table inet theirs");
        n1("nft delete table inet theirs");
        assert_eq!(reasons(&lab), Vec::<String>::new());
    }
    // A chain is not reported if it accepts Tartan's interfaces, or uses a set that may contain pod addresses.
    for accept in ["iifname \"tartan*\" accept", "ip saddr { 10.244.0.0/17, 10.244.128.0/17 } accept"] {
        n1("nft add table inet theirs");
        lab.on_node("n1", BY_NFT[0]);
        let rule: Vec<&str> =
            ["nft", "add", "rule", "inet", "theirs", "forward"].into_iter().chain([accept]).collect();
        lab.on_node("n1", &rule);
        assert_eq!(reasons(&lab), Vec::<String>::new(), "{accept}");
        n1("nft delete table inet theirs");
    }
    // Drop only traffic that leaves the cluster.
    n1("nft add table inet theirs");
    lab.on_node("n1", BY_NFT[0]);
    n1("nft add rule inet theirs forward ip daddr 10.244.0.0/16 accept");
    let told = reasons(&lab);
    assert!(told.len() == 1 && told[0].contains("to external hosts"), "{told:?}");
    n1("nft delete table inet theirs");
    n1("nft add table inet firewalld");
    let zone = "{ type filter hook forward priority 10; policy drop; }";
    lab.on_node("n1", &["nft", "add", "chain", "inet", "firewalld", "filter_FORWARD", zone]);
    assert!(reasons(&lab)[0].contains("firewall-cmd --permanent --zone=trusted --add-source=10.244.0.0/16"));
    n1("nft delete table inet firewalld");
    wait_until("healthy", REPLY_TIMEOUT, || reasons(&lab).is_empty());
}
