//! Tests routes and routing rules of other programs that take precedence over Tartan's.

use tartan_scenarios::{Lab, wait_until};

use crate::{WAIT_TIMEOUT, sh, told};

#[test]
fn foreign_routes_on_tartans_links_are_removed() {
    let lab = Lab::up("t-hosts", &["--nodes", "2", "--pods", "1"]);
    // Simulate dhcpcd: it gives a wireless uplink a high metric, and then treats the tunnel device as a better, wired link.
    let manager = "ip address add 172.30.0.1/16 dev tartan.1 noprefixroute 2>/dev/null || true
        ip route add 172.30.0.0/16 dev tartan.1 src 172.30.0.1 metric 4";
    let wireless =
        "ip address del 172.30.0.1/16 dev eth0; ip address add 172.30.0.1/16 dev eth0 noprefixroute
        ip route add 172.30.0.0/16 dev eth0 src 172.30.0.1 metric 3003
        ip route add default via 172.30.255.254 metric 3003";
    sh(&lab, "n1", wireless);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    for _ in 0..3 {
        sh(&lab, "n1", manager);
        let is_gone = || !sh(&lab, "n1", "ip route show dev tartan.1").contains("172.30.0.0/16");
        wait_until("the route is gone", WAIT_TIMEOUT, is_gone);
    }
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    lab.wait_until_healthy(&["n1"]);
    // The plan is empty, so the agent is not stuck in a repair loop.
    assert_eq!(
        lab.ask("n1", &["plan"])["steps"].as_array().map_or(0, Vec::len),
        0,
        "{}",
        lab.ask("n1", &["plan"])
    );
}

#[test]
fn routes_and_rules_that_win_elsewhere_are_named() {
    let lab = Lab::up("t-hosts", &["--nodes", "2", "--pods", "1"]);
    assert_eq!(told(&lab, "n1", "OtherRouteWins"), "");
    let vpn = "ip link add wg0 type veth peer name wg1; ip link set wg0 up; ip link set wg1 up";
    let half = lab.blocks("n2", "n2")[0].replace("/24", "/25");
    sh(&lab, "n1", &format!("{vpn}; ip route add {half} dev wg0"));
    let told_of = |word: &str| {
        let named = || told(&lab, "n1", "OtherRouteWins");
        wait_until(&format!("{word} is named"), WAIT_TIMEOUT, || named().contains(word));
        let message = named();
        assert!(message.contains("wg0") && message.contains("n2"), "{message}");
    };
    told_of(&half);
    let rule = "ip route add 10.0.0.0/8 dev wg0 table 77; ip rule add lookup 77 priority 50";
    sh(&lab, "n1", &format!("ip route del {half} dev wg0; {rule}"));
    told_of("rule");
    // The agent blames the rule for lost probes, not a firewall.
    wait_until("the rule explains the loss", WAIT_TIMEOUT, || {
        lab.verb("n1", &["explain", "default/p1", &format!("{}:80", half.replace("0/25", "2"))])
            .stdout
            .contains("route or rule")
    });
    assert!(told(&lab, "n1", "PeerNotAnswering").contains("route or rule"));
    let message = told(&lab, "n1", "OtherRouteWins");
    let advice = message.rsplit(": ").next().expect("a command").trim();
    assert_eq!(advice, "ip rule add to 10.244.0.0/16 lookup main priority 49");
    sh(&lab, "n1", advice);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some());
    wait_until("the condition is cleared", WAIT_TIMEOUT, || told(&lab, "n1", "OtherRouteWins").is_empty());
}

/// Tailscale adds these rules on a host that uses an exit node.
#[test]
fn a_rule_that_diverts_a_single_nodes_pods_is_named() {
    let lab = Lab::up("t-hosts", &["--nodes", "1", "--pods", "1", "--family", "dual"]);
    sh(&lab, "n1", "ip link add wg0 type veth peer name wg1; ip link set wg0 up; ip link set wg1 up");
    let named = || told(&lab, "n1", "OtherRouteWins");
    for (ip, pod) in ["ip -4", "ip -6"].into_iter().zip(lab.addresses("default/p1")) {
        sh(
            &lab,
            "n1",
            &format!("{ip} route add default dev wg0 table 52; {ip} rule add priority 5270 lookup 52"),
        );
        wait_until("the rule is named", WAIT_TIMEOUT, || named().contains("rule 5270"));
        sh(&lab, "n1", named().rsplit(": ").next().expect("a command"));
        wait_until("the condition is cleared", WAIT_TIMEOUT, || named().is_empty());
        assert!(!sh(&lab, "n1", &format!("{ip} route get {pod}")).contains("wg0"));
    }
}

#[test]
fn peers_blames_a_rule_as_long_as_it_is_there() {
    let lab = Lab::up("t-hosts", &["--nodes", "2", "--pods", "1"]);
    let vpn = "ip link add wg0 type veth peer name wg1; ip link set wg0 up; ip link set wg1 up";
    sh(
        &lab,
        "n1",
        &format!("{vpn}; ip route add 10.0.0.0/8 dev wg0 table 77; ip rule add lookup 77 priority 0"),
    );
    let blames_rule = || lab.ask("n1", &["peers"]).to_string().contains("route or rule");
    wait_until("the rule explains the loss", WAIT_TIMEOUT, blames_rule);
    // The foreign rule has priority 0, so no rule can be added before it.
    assert!(told(&lab, "n1", "OtherRouteWins").contains("give that rule a higher priority number"));
    sh(&lab, "n1", "ip rule del lookup 77 priority 0");
    assert!(!blames_rule());
}
