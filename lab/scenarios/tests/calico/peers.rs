//! Tests of BGP peers that are several hops away, or that advertise routes whose AS path contains the nodes' own AS.

use tartan_scenarios::{Lab, wait_until};

use crate::{WAIT_TIMEOUT, caller, put, shell, start_bird, up};

fn route(lab: &Lab, prefix: &str) -> String {
    lab.on_node("n1", &["ip", "route", "show", "proto", "116", prefix])
}

#[test]
fn a_distant_peer_is_reached_through_its_gateway() {
    let lab = up("--nodes 1 --pods 1");
    // The peer's gateway differs from the default gateway.
    shell(&lab, "wire", "ip address add 172.30.255.253/16 dev wire");
    put(
        &lab,
        "BGPPeer",
        "far",
        "{peerIP: 192.0.2.2, asNumber: 65000, reachableBy: 172.30.255.253, ttlSecurity: 2}",
    );
    assert!(
        route(&lab, "192.0.2.2").contains("via 172.30.255.253"),
        "{}",
        lab.on_node("n1", &["ip", "route"])
    );
    let sessions = lab.verb("n1", &["bgp", "config", "--for", "bird"]).ok().stdout;
    let own =
        "router id 192.0.2.2; protocol device {} protocol static { ipv4; route 198.51.100.0/24 blackhole; }";
    start_bird(&lab, "outside", &format!("{own}\n{sessions}"));
    wait_until("its route is used", WAIT_TIMEOUT, || {
        route(&lab, "198.51.100.0/24").contains("via 172.30.255.253")
    });
    shell(&lab, "outside", "ip address add 198.51.100.1/32 dev lo");
    shell(&lab, "wire", "ip route add 198.51.100.0/24 via 192.0.2.2");
    lab.in_pod("default/p1", &["ping", "-c1", "-W2", "198.51.100.1"]);
    lab.verb("n1", &["delete", "bgppeer", "far"]).ok();
    wait_until("both routes are gone", WAIT_TIMEOUT, || {
        route(&lab, "192.0.2.2").is_empty() && route(&lab, "198.51.100.0/24").is_empty()
    });
}

#[test]
fn a_longer_path_is_used_if_the_best_ones_next_hop_has_no_route() {
    let lab = up("--nodes 1 --pods 1");
    put(&lab, "BGPPeer", "far", "{peerIP: 192.0.2.2, asNumber: 65000, ttlSecurity: 2}");
    lab.on_node("n1", &["ip", "route", "add", "unreachable", "203.0.113.0/24"]);
    put(&lab, "BGPPeer", "near", "{peerIP: 172.30.255.254, asNumber: 65001}");
    let config = |id: &str, session: &str, export: &str| {
        format!(
            "router id {id}; protocol device {{}} protocol static {{ ipv4; route 198.51.100.0/24 blackhole; }}
             protocol bgp {{ {session}; neighbor 172.30.0.1 as 64512; error wait time 1, 2;
               ipv4 {{ import none; export filter {{ {export}; accept; }}; }}; }}"
        )
    };
    start_bird(
        &lab,
        "outside",
        &config("192.0.2.2", "local as 65000; multihop; ttl security on", "bgp_next_hop = 203.0.113.9"),
    );
    start_bird(&lab, "wire", &config("192.0.2.1", "local as 65001", "bgp_path.prepend(65001)"));
    wait_until("the shorter path is rejected, and the other is used", WAIT_TIMEOUT, || {
        lab.verb("n1", &["bgp", "routes"]).stdout.contains("no route to the next hop")
            && route(&lab, "198.51.100.0/24").contains("via 172.30.255.254")
    });
}

#[test]
fn routes_with_the_own_as_are_used_only_if_allowed() {
    let lab = up("--nodes 1 --pods 1");
    put(&lab, "BGPPeer", "gateway", "{peerIP: 172.30.255.254, asNumber: 65000}");
    let config = "router id 192.0.2.1; protocol device {} protocol kernel { ipv4 { export where source = RTS_BGP; }; }
        protocol static { ipv4; route 198.51.100.0/24 blackhole; }
        protocol bgp { local as 65000; neighbor 172.30.0.1 as 64512; error wait time 1, 2;
          ipv4 { import all; export filter { if source != RTS_STATIC then reject; bgp_path.prepend(64512); accept; }; }; }";
    start_bird(&lab, "wire", config);
    wait_until("the route is listed with its reason", WAIT_TIMEOUT, || {
        lab.verb("n1", &["bgp", "routes"]).stdout.contains("numAllowedLocalASNumbers")
    });
    assert_eq!(route(&lab, "198.51.100.0/24"), "");
    put(&lab, "BGPPeer", "gateway", "{peerIP: 172.30.255.254, asNumber: 65000, numAllowedLocalASNumbers: 1}");
    wait_until("the route is used", WAIT_TIMEOUT, || {
        route(&lab, "198.51.100.0/24").contains("via 172.30.255.254")
    });
    wait_until("the pod is reached", WAIT_TIMEOUT, || {
        caller(&lab, "outside", lab.addresses("default/p1")[0]).is_some()
    });
}
