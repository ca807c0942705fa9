//! Tests that traffic leaving the cluster is masqueraded to the node's address, and that traffic between pods is not.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use tartan_model::{Cidr, Family};
use tartan_scenarios::{Lab, Place, policies, run_command};

use crate::harness::{REPLY_TIMEOUT, ask, netns, node, outside, pods, tcp_source, udp_source};

/// Checks the source address of connections from pod to outside, pod to pod, node to pod and outside to pod. This corresponds
/// to the acceptance test A20 (masquerade).
fn check_source_addresses(family: Family, attachment: &str) {
    let attachment = format!("attachment={attachment}");
    let of = family.to_string();
    let lab = Lab::up("t-out", &["--nodes", "2", "--pods", "2", "--family", &of, "--set", &attachment]);
    let (pods, out) = (pods(&lab, family), lab.netns("outside"));
    let before = tracked(&lab);
    let nodes: Vec<Place> = ["n1", "n2"].map(|name| Place::node(&lab, name)).into();
    let place = |name: &str| &nodes[usize::from(name == "n2")];
    for (pod, on, address) in &pods {
        let from = netns(&lab, pod);
        let met = tcp_source(&from, 0, &out, outside(family)).expect("to reach the outside");
        assert_eq!(met.ip(), place(on).address, "{pod} outside");
        let met = udp_source(&from, &out, outside(family), REPLY_TIMEOUT);
        assert_eq!(met, Some(place(on).address), "{pod} outside by UDP");
        for (other, _, to) in &pods {
            assert_eq!(ask(&from, *to, REPLY_TIMEOUT), Some((other.clone(), *address)), "{pod} to {other}");
        }
        for node in &nodes {
            let met = tcp_source(&from, 0, &node.netns, node.address).map(|met| met.ip());
            // The pod's own node sees the pod's address. Traffic to another node is masqueraded.
            let own = node.address == place(on).address;
            assert_eq!(met, Some(if own { *address } else { place(on).address }), "{pod} to a node");
        }
        // A pod sees the source address that the node's routes select, without NAT.
        for (name, place) in ["n1", "n2"].iter().zip(&nodes) {
            let expected = source_by_routes(&lab, name, *address);
            assert_eq!(
                ask(&place.netns, *address, REPLY_TIMEOUT),
                Some((pod.clone(), expected)),
                "{name} to {pod}"
            );
        }
    }
    routes_to_pods(&lab, &nodes);
    assert_eq!(ask(&out, pods[0].2, Duration::from_millis(500)), None, "no port is published");
    let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].take();
    network["spec"]["masqueradeExempt"] = json!([Cidr::host(outside(family))]);
    policies::apply(&lab, &network.to_string());
    for (pod, _, address) in &pods {
        assert_eq!(
            ask(&out, *address, REPLY_TIMEOUT),
            Some((pod.clone(), outside(family))),
            "outside to {pod}"
        );
    }
    // Conntrack tracks the pods' connections, but not the outer VXLAN packets.
    let after = tracked(&lab);
    let of_tunnel = |line: &&String| line.contains("dport=8472");
    assert!(after.iter().any(|line| line.ends_with("dport=80")), "{after:?}");
    // Ignore VXLAN entries that were created before the node knew its peer.
    assert!(after.iter().filter(of_tunnel).all(|line| before.contains(line)), "{after:?}");
}

/// Returns the source address and the ports of each conntrack entry on `n1`.
fn tracked(lab: &Lab) -> BTreeSet<String> {
    let known = std::fs::read_to_string(format!("/proc/{}/net/nf_conntrack", lab.agent("n1")));
    let known = known.expect("the kernel provides nf_conntrack in /proc");
    let ends = |line: &str| {
        line.split_whitespace()
            .filter(|word| word.contains("src=") || word.contains("port="))
            .take(3)
            .collect::<Vec<_>>()
            .join(" ")
    };
    known.lines().map(ends).collect()
}

fn source_by_routes(lab: &Lab, name: &str, to: IpAddr) -> IpAddr {
    let route = node(lab, name, &format!("ip route get {to}"));
    let words: Vec<&str> = route.split_whitespace().collect();
    let at = words.iter().position(|word| *word == "src").unwrap_or_else(|| panic!("{route}"));
    words[at + 1].parse().expect("an address")
}

/// Adds routes to the lab's router, so that it forwards each pod block to its node.
fn routes_to_pods(lab: &Lab, nodes: &[Place]) {
    let rows = lab.ask("n1", &["ipam"]);
    for row in rows.as_array().expect("a list") {
        let text = |key: &str| row[key].as_str().expect("text").to_owned();
        let via = &nodes[usize::from(text("node") == "n2")].address;
        let wire = format!("tartan-{}_wire", lab.name());
        let words = ["-n", &wire, "route", "add", &text("block"), "via", &via.to_string()];
        run_command(Command::new("ip").args(words)).ok();
    }
}

#[test]
fn ipv4_bridged_pods_leave_with_their_nodes_address() {
    check_source_addresses(Family::Ipv4, "bridge");
}

#[test]
fn ipv4_routed_pods_leave_with_their_nodes_address() {
    check_source_addresses(Family::Ipv4, "routed");
}

#[test]
fn ipv6_bridged_pods_leave_with_their_nodes_address() {
    check_source_addresses(Family::Ipv6, "bridge");
}

#[test]
fn ipv6_routed_pods_leave_with_their_nodes_address() {
    check_source_addresses(Family::Ipv6, "routed");
}

/// Connections from consecutive source ports must be masqueraded to unpredictable ports.
#[test]
fn ports_are_fully_random() {
    let lab = Lab::up("t-out", &["--nodes", "1", "--pods", "1"]);
    let (from, out) = (lab.netns("default_p1"), lab.netns("outside"));
    let met =
        |port| tcp_source(&from, port, &out, outside(Family::Ipv4)).expect("to reach the outside").port();
    let ports: Vec<u16> = (40_000..40_024).map(met).collect();
    assert!(ports.iter().all(|port| *port >= 32_768), "{ports:?}");
    assert!(ports.iter().zip(40_000..).filter(|(port, own)| *port == own).count() < 2, "{ports:?}");
    let steps: BTreeSet<i32> = ports.windows(2).map(|pair| i32::from(pair[1]) - i32::from(pair[0])).collect();
    assert!(steps.len() > 20, "{ports:?}");
    let ruleset = node(&lab, "n1", "nft list chain inet tartan leave");
    assert_eq!(ruleset.matches("fully-random").count(), 6, "{ruleset}");
}

#[test]
fn without_masquerade_and_where_it_is_exempt_pods_keep_their_address() {
    let lab = Lab::up("t-out", &["--nodes", "1", "--pods", "1"]);
    let (from, out) = (lab.netns("default_p1"), lab.netns("outside"));
    let own = lab.addresses("default/p1")[0];
    let own_node = Place::node(&lab, "n1").address;
    let met = || udp_source(&from, &out, outside(Family::Ipv4), REPLY_TIMEOUT);
    let pool = "pools: [{cidr: 10.244.0.0/16}]";
    assert_eq!(met(), Some(own_node));
    for (spec, expected) in [
        ("masqueradeExempt: [192.0.2.0/24]", own),
        ("masqueradeExempt: [192.0.2.2/32, 192.0.0.0/16]", own),
        ("masqueradeExempt: [192.0.3.0/24]", own_node),
        ("masquerade: false", own),
        ("masquerade: true", own_node),
        ("masquerade: false", own),
    ] {
        lab.apply("default", &format!("{{{pool}, {spec}}}")).ok();
        assert_eq!(met(), Some(expected), "{spec}");
    }
    // No rule is left that would enable connection tracking.
    let ruleset = node(&lab, "n1", "nft list ruleset");
    assert!(!ruleset.contains("type nat") && !ruleset.contains("way_out"), "{ruleset}");
    let plan = lab.ask("n1", &["plan"]);
    assert_eq!(plan["steps"].as_array().map(Vec::len), Some(0), "{plan}");
}

/// Rules that are flushed while the agent is stopped are restored before it reports ready. A flush while it runs has no lasting
/// effect.
#[test]
fn what_is_flushed_while_the_agent_is_stopped_is_back_before_it_is_ready() {
    let lab = Lab::up("t-out", &["--nodes", "1", "--pods", "1"]);
    let (from, out) = (lab.netns("default_p1"), lab.netns("outside"));
    let own_node = Place::node(&lab, "n1").address;
    let met = || udp_source(&from, &out, outside(Family::Ipv4), REPLY_TIMEOUT);
    // The running agent owns its tables, so the flush does not remove them.
    let before = node(&lab, "n1", "nft list table inet tartan");
    let _ = lab.lab(&["node", "exec", "n1", "--", "nft", "flush", "ruleset"]);
    assert_eq!(met(), Some(own_node));
    assert_eq!(node(&lab, "n1", "nft list table inet tartan"), before);
    lab.lab(&["fault", "add", "stop", "n1"]).ok();
    assert_eq!(met(), Some(own_node), "without the agent");
    node(&lab, "n1", "nft flush ruleset");
    assert_ne!(met(), Some(own_node), "without rules");
    lab.lab(&["fault", "clear"]).ok();
    lab.wait_until_healthy(&["n1"]);
    assert_eq!(met(), Some(own_node));
    assert_eq!(node(&lab, "n1", "nft list table inet tartan"), before);
}
