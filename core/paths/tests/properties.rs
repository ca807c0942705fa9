//! Property tests and example-based tests of path selection.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

use std::collections::BTreeMap;
use std::net::IpAddr;

use proptest::prelude::*;
use tartan_model::{
    Family, InterfaceAddress, Mtu, NatAddress, Node, NodeId, Path, PathFault, SleeveEnd, Vni,
};
use tartan_paths::{
    Carrier, PathSelection, Payload, Reason, SelectedPath, Underlay, path_mtu, pod_mtu, vxlan_device,
};

const TUNNEL: [Path; 1] = [Path::Vxlan];
const ROUTE: [Path; 1] = [Path::Direct];
const BOTH: [Path; 2] = [Path::Direct, Path::Vxlan];
const ALL: [Path; 3] = [Path::Direct, Path::Vxlan, Path::Sleeve];
const PLAIN: Payload = Payload { is_sealed: false, is_frame: false };
const SEALED: Payload = Payload { is_sealed: true, is_frame: false };

fn node(name: &str, mtu: u32, addresses: &[&str]) -> Node {
    Node {
        id: NodeId::from_bytes([7; 16]),
        name: name.parse().unwrap(),
        addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
        interfaces: tartan_model::Interfaces::default(),
        public_addresses: Vec::new(),
        nat: Vec::new(),
        mtu: mtu.try_into().unwrap(),
        labels: BTreeMap::new().into(),
        sleeve: Some(SleeveEnd { port: SleeveEnd::PORT, key: None }),
        unreachable: None,
        knows: 0,
        health: None,
        loans: None,
        wireguard: None,
    }
}

/// Selects a path based only on what the two nodes publish, without any measured faults.
fn choose(own: &Node, peer: &Node, paths: &[Path], pods: Family) -> PathSelection {
    tartan_paths::choose(own, peer, paths, pods, |_| None)
}

fn behind(public: &[&str], node: Node) -> Node {
    Node { public_addresses: public.iter().map(|text| text.parse().unwrap()).collect(), ..node }
}

fn underlay(own: &Node, peer: &Node) -> Option<(Family, IpAddr, IpAddr)> {
    let reached = choose(own, peer, &TUNNEL, Family::Ipv4).selected?;
    Some((reached.underlay.family, reached.underlay.local, reached.underlay.remote))
}

fn reason(own: &Node, peer: &Node, paths: &[Path], pods: Family) -> String {
    let PathSelection { selected: reached, rejected: blocked, .. } = choose(own, peer, paths, pods);
    assert_eq!((reached, blocked.len()), (None, 1));
    format!("{}: {}", blocked[0].path, blocked[0].reason)
}

fn direct(own: &Node, peer: &Node, pods: Family) -> Option<IpAddr> {
    choose(own, peer, &ROUTE, pods).selected.map(|reached| reached.underlay.remote)
}

/// Generates a node on one of two subnets per family. IPv4 addresses have one of two prefix lengths.
fn any_node() -> impl Strategy<Value = Node> {
    let v4 = (1u8..4, 0u8..2, prop_oneof![Just(24u8), Just(16)]);
    let v4 = prop::option::of(v4.prop_map(|(last, net, length)| {
        InterfaceAddress::new(IpAddr::from([10, 9, net, last]), length).unwrap()
    }));
    let v6 = prop::option::of((1u16..4, 0u16..2).prop_map(|(last, net)| {
        InterfaceAddress::new(IpAddr::from([0x2001, 0xdb8, 0, net, 0, 0, 0, last]), 64).unwrap()
    }));
    let public = prop::option::of((1u8..3).prop_map(|last| IpAddr::from([203, 0, 113, last])));
    (v4, v6, public, 576u32..=65535, any::<bool>()).prop_map(|(v4, v6, public, mtu, swapped)| {
        let mut addresses: Vec<_> = [v4, v6].into_iter().flatten().collect();
        if swapped {
            addresses.reverse();
        }
        Node { addresses, public_addresses: public.into_iter().collect(), ..node("n1", mtu, &[]) }
    })
}

fn family() -> impl Strategy<Value = Family> {
    prop_oneof![Just(Family::Ipv4), Just(Family::Ipv6)]
}

fn any_paths() -> impl Strategy<Value = Vec<Path>> {
    prop_oneof![
        Just(TUNNEL.to_vec()),
        Just(ROUTE.to_vec()),
        Just(BOTH.to_vec()),
        Just(vec![Path::Vxlan, Path::Direct]),
        Just(ALL.to_vec())
    ]
}

proptest! {
    /// Both nodes select the same path, and each sends to the address that the other node has on that path.
    #[test]
    fn reach_is_symmetric(a in any_node(), b in any_node(), paths in any_paths(), pods in family()) {
        let (there, back) = (choose(&a, &b, &paths, pods).selected, choose(&b, &a, &paths, pods).selected);
        prop_assert_eq!(there.map(|r| (r.path, r.underlay.family)), back.map(|r| (r.path, r.underlay.family)));
        if let (Some(there), Some(back)) = (there, back) {
            let known = |node: &Node, path, family| match path {
                Path::Direct => node.address(family),
                _ if a.public_address(family) == b.public_address(family) => node.address(family),
Path::Vxlan | Path::WireGuard | Path::Sleeve | Path::Relay => node.outer_address(family),
            };
            let Underlay { family, local, remote } = there.underlay;
            prop_assert_eq!(Some(remote), known(&b, there.path, family));
            prop_assert_eq!(Some(back.underlay.remote), known(&a, there.path, family));
            prop_assert_eq!(Some(local), a.address(family));
        }
    }

    #[test]
    fn the_first_path_that_works_is_taken_and_the_better_ones_have_reasons(
        a in any_node(), b in any_node(), paths in any_paths(), pods in family(),
    ) {
        let PathSelection { selected, rejected, .. } = choose(&a, &b, &paths, pods);
        let refused: Vec<Path> = rejected.iter().map(|rejected| rejected.path).collect();
        let taken = selected.map(|selected| selected.path);
        prop_assert_eq!(refused.into_iter().chain(taken).collect::<Vec<_>>(), &paths[..rejected.len() + usize::from(taken.is_some())]);
        prop_assert!(taken.is_some() || rejected.len() == paths.len());
    }

    #[test]
    fn a_tunnel_takes_the_first_family_with_two_addresses(a in any_node(), b in any_node()) {
        let is_one_router = |family| a.public_address(family) == b.public_address(family);
        let outer = |node: &Node, family| if is_one_router(family) { node.address(family) } else { node.outer_address(family) };
        let differ = |family: &Family| matches!((outer(&a, *family), outer(&b, *family)), (Some(x), Some(y)) if x != y);
        let expected = Family::ALL.into_iter().find(differ);
        prop_assert_eq!(underlay(&a, &b).map(|found| found.0), expected);
    }

    /// On the `direct` path, each node is in the other's subnet, so both requests and replies arrive without a tunnel.
    #[test]
    fn a_direct_peer_is_in_the_network_of_both(a in any_node(), b in any_node(), pods in family()) {
        if let Some(reached) = choose(&a, &b, &ROUTE, pods).selected {
            let family = reached.underlay.family;
            let (here, there) = (a.interface_address(family).unwrap(), b.interface_address(family).unwrap());
            prop_assert_eq!(reached.underlay.remote, there.address());
            prop_assert!(here.network().contains(there.address()) && there.network().contains(here.address()));
            prop_assert_eq!(a.public_address(family), b.public_address(family));
            prop_assert!(family == pods || pods == Family::Ipv4);
        }
    }

    #[test]
    fn pod_mtu_fits_every_selected_path(
        a in any_node(), b in any_node(), paths in any_paths(), pods in family(),
        fixed in prop::option::of(576u32..=65535), is_sealed in any::<bool>(), is_frame in any::<bool>(),
    ) {
        let payload = Payload { is_sealed, is_frame };
        let fixed = fixed.map(|bytes| Mtu::try_from(bytes).unwrap());
        let mtu = pod_mtu(&a, &paths, payload, fixed);
        prop_assert!(fixed.is_none_or(|fixed| mtu <= fixed));
        if let Some(reached) = choose(&a, &b, &paths, pods).selected {
            let alike = Node { mtu: a.mtu, ..b.clone() };
            prop_assert!(mtu <= path_mtu(&a, &alike, &reached, payload));
            prop_assert_eq!(path_mtu(&a, &b, &reached, payload), path_mtu(&b, &a, &reached, payload));
        }
    }

    #[test]
    fn vxlan_devices_have_one_name_for_each_network_and_family(vni in 1u32..1 << 24) {
        let names = Family::ALL.map(|family| vxlan_device(Vni::try_from(vni).unwrap(), family).to_string());
        prop_assert_eq!(names, [format!("tartan.{vni}"), format!("tart6.{vni}")]);
    }
}

#[test]
fn tunnels_prefer_ipv4() {
    let n1 = node("n1", 1500, &["2001:db8::1/64", "192.0.2.1/24"]);
    let n2 = node("n2", 1500, &["2001:db8::2/64", "192.0.2.2/24"]);
    assert_eq!(underlay(&n1, &n2).unwrap().0, Family::Ipv4);
}

#[test]
fn no_common_family_error_lists_the_families_of_both_nodes() {
    let n1 = node("n1", 1500, &["192.0.2.1/24"]);
    let n2 = node("n2", 1500, &["2001:db8::2/64"]);
    let reason = |own, peer| reason(own, peer, &TUNNEL, Family::Ipv4);
    assert_eq!(reason(&n1, &n2), "vxlan: no common address family: this node has ipv4, n2 has ipv6");
    assert_eq!(
        reason(&n2, &node("n3", 1500, &[])),
        "vxlan: no common address family: this node has ipv6, n3 has no address"
    );
}

#[test]
fn a_duplicate_address_rules_out_only_its_own_family() {
    let n1 = node("n1", 1500, &["10.0.2.15/24"]);
    let n2 = node("n2", 1500, &["10.0.2.15/24"]);
    assert_eq!(
        reason(&n1, &n2, &TUNNEL, Family::Ipv4),
        "vxlan: n2 advertises this node's own address 10.0.2.15; give each node a unique address, or choose another \
         interface with the setting `interface`"
    );
    let n3 = node("n3", 1500, &["10.0.2.15/24", "2001:db8::3/64"]);
    let n4 = node("n4", 1500, &["10.0.2.15/24", "2001:db8::4/64"]);
    assert_eq!(underlay(&n3, &n4).unwrap().0, Family::Ipv6);
}

#[test]
fn pod_mtu_allows_for_the_largest_underlay_overhead() {
    let v4 = node("n1", 1500, &["192.0.2.1/24"]);
    let dual = node("n2", 1500, &["192.0.2.2/24", "2001:db8::1/64"]);
    let jumbo = node("n3", 9000, &["192.0.2.3/24"]);
    let mtu = |bytes: u32| Mtu::try_from(bytes).unwrap();
    assert_eq!(pod_mtu(&v4, &TUNNEL, PLAIN, None), mtu(1450));
    assert_eq!(pod_mtu(&dual, &TUNNEL, PLAIN, None), mtu(1430));
    assert_eq!(pod_mtu(&v4, &TUNNEL, PLAIN, Some(mtu(1400))), mtu(1400));
    assert_eq!(pod_mtu(&v4, &TUNNEL, PLAIN, Some(mtu(1500))), mtu(1450));
    assert_eq!(pod_mtu(&dual, &BOTH, PLAIN, None), mtu(1430));
    assert_eq!(pod_mtu(&dual, &ROUTE, PLAIN, None), mtu(1500));
    let by = |own: &Node, peer: &Node, paths: &[Path]| {
        path_mtu(own, peer, &choose(own, peer, paths, Family::Ipv4).selected.unwrap(), PLAIN)
    };
    assert_eq!(by(&jumbo, &dual, &TUNNEL), mtu(1450));
    assert_eq!(by(&jumbo, &dual, &BOTH), mtu(1500));
    let six = [node("n4", 9000, &["2001:db8::4/64"]), node("n5", 9000, &["2001:db8::5/64"])];
    assert_eq!(by(&six[0], &six[1], &TUNNEL), mtu(8930));
}

#[test]
fn direct_path_requires_a_shared_subnet() {
    let n1 = node("n1", 1500, &["172.30.0.1/16"]);
    let near = node("n2", 1500, &["172.30.0.2/16"]);
    let far = node("n3", 1500, &["172.29.0.3/16"]);
    let odd = node("n4", 1500, &["172.30.9.4/24"]);
    assert_eq!(direct(&n1, &near, Family::Ipv4), near.address(Family::Ipv4));
    assert_eq!(
        reason(&n1, &far, &ROUTE, Family::Ipv4),
        "direct: n3 is not on this node's subnet: its address 172.29.0.3 is not in 172.30.0.0/16"
    );
    assert_eq!(
        reason(&n1, &odd, &ROUTE, Family::Ipv4),
        "direct: n4 does not consider this node to be on its subnet: 172.30.0.1 is not in 172.30.9.0/24; give both \
         addresses the same prefix length"
    );
    let way = choose(&n1, &far, &BOTH, Family::Ipv4);
    assert_eq!((way.selected.unwrap().path, way.rejected.len()), (Path::Vxlan, 1));
}

#[test]
fn ipv4_takes_a_next_hop_of_either_family_and_ipv6_its_own() {
    let v4 = [node("n1", 1500, &["192.0.2.1/24"]), node("n2", 1500, &["192.0.2.2/24"])];
    let v6 = [node("n1", 1500, &["2001:db8::1/64"]), node("n2", 1500, &["2001:db8::2/64"])];
    let dual = node("n3", 1500, &["2001:db8::3/64", "192.0.2.3/24"]);
    assert_eq!(direct(&v6[0], &v6[1], Family::Ipv4), v6[1].address(Family::Ipv6));
    assert_eq!(direct(&v6[0], &v6[1], Family::Ipv6), v6[1].address(Family::Ipv6));
    assert_eq!(direct(&v4[0], &dual, Family::Ipv4), dual.address(Family::Ipv4));
    assert_eq!(direct(&dual, &v6[0], Family::Ipv4), v6[0].address(Family::Ipv6));
    assert_eq!(
        reason(&v4[0], &v4[1], &ROUTE, Family::Ipv6),
        "direct: ipv6 packets need a next hop in an address family that both nodes have: this node has ipv4, n2 has ipv4"
    );
}

#[test]
fn a_peer_behind_nat_is_reached_at_its_public_address() {
    let n1 = node("n1", 1500, &["172.30.0.1/16"]);
    let n2 = behind(&["203.0.113.2"], node("n2", 1500, &["172.30.0.2/16"]));
    let n3 = behind(&["203.0.113.2"], node("n3", 1500, &["172.30.0.3/16"]));
    let ip = |text: &str| -> IpAddr { text.parse().unwrap() };
    assert_eq!(underlay(&n1, &n2), Some((Family::Ipv4, ip("172.30.0.1"), ip("203.0.113.2"))));
    assert_eq!(underlay(&n2, &n1), Some((Family::Ipv4, ip("172.30.0.2"), ip("172.30.0.1"))));
    let nat =
        "n2 has the public address 203.0.113.2 through NAT, so the two nodes may not share a layer 2 network";
    assert_eq!(reason(&n1, &n2, &ROUTE, Family::Ipv4), format!("direct: {nat}"));
    assert_eq!(reason(&n2, &n1, &ROUTE, Family::Ipv4), format!("direct: {nat}"));
    // Nodes behind the same NAT router use their private addresses.
    assert_eq!(underlay(&n2, &n3), Some((Family::Ipv4, ip("172.30.0.2"), ip("172.30.0.3"))));
    assert_eq!(direct(&n2, &n3, Family::Ipv4), n3.address(Family::Ipv4));
}

#[test]
fn observed_nat_rules_out_vxlan_only_between_its_two_sides() {
    // The tuple holds a node's own address, its NAT router's address, and whether the other node has seen it without NAT.
    let make = |(own, router, is_seen): (&str, &str, bool)| {
        let node = node("n1", 1500, &[own]);
        let neighbors = is_seen.then_some(node.id).into_iter().collect();
        let nat = router.parse().ok().map(|address| NatAddress { address, is_forwarded: false, neighbors });
        Node { nat: nat.into_iter().collect(), ..node }
    };
    let home = ("192.168.1.2/24", "203.0.113.1", false);
    for (what, one, other, has_vxlan, remote) in [
        ("a public node", ("198.51.100.1/24", "", false), home, false, "203.0.113.1"),
        ("one home", ("192.168.1.3/24", "203.0.113.1", false), home, true, "192.168.1.2"),
        ("a neighbor that was not observed", ("192.168.1.3/24", "", false), home, true, "192.168.1.2"),
        ("the router itself", ("203.0.113.1/24", "", false), home, true, "192.168.1.2"),
        ("two homes with one subnet", ("192.168.1.3/24", "203.0.113.2", false), home, false, "203.0.113.1"),
        ("two homes with one address", ("192.168.1.2/24", "203.0.113.2", false), home, false, "203.0.113.1"),
        (
            "one cloud",
            ("10.0.1.2/24", "203.0.113.2", true),
            ("10.0.2.2/24", "203.0.113.1", true),
            true,
            "10.0.2.2",
        ),
    ] {
        let (one, other) = (make(one), make(other));
        assert_eq!(tartan_paths::tunnel_ends(&one, &other).unwrap().remote.to_string(), remote, "{what}");
        for (from, to) in [(&one, &other), (&other, &one)] {
            assert_eq!(choose(from, to, &TUNNEL, Family::Ipv4).selected.is_some(), has_vxlan, "{what}");
        }
    }
}

#[test]
fn empty_path_list_selects_nothing() {
    let n1 = node("n1", 1500, &["192.0.2.1/24"]);
    let nothing = PathSelection { selected: None, retried: Vec::new(), rejected: Vec::new() };
    assert_eq!(choose(&n1, &n1, &[], Family::Ipv4), nothing);
}

/// The expected MTUs come from the kernel's own IPsec calculation (ip-xfrm(8), observed on Linux 6.1) and from the sleeve's
/// frame format.
#[test]
fn encryption_reduces_the_mtu() {
    let mtu = |bytes: u32| Mtu::try_from(bytes).unwrap();
    let v4 = node("n1", 1500, &["192.0.2.1/24"]);
    let v6 = node("n1", 1500, &["2001:db8::1/64"]);
    assert_eq!([&v4, &v6].map(|node| pod_mtu(node, &TUNNEL, SEALED, None)), [mtu(1416), mtu(1396)]);
    let sleeve = |node, payload| pod_mtu(node, &[Path::Sleeve], payload, None);
    assert_eq!([sleeve(&v4, PLAIN), sleeve(&v4, SEALED)], [mtu(1450), mtu(1434)]);
    assert_eq!([sleeve(&v6, PLAIN), sleeve(&v6, SEALED)], [mtu(1430), mtu(1414)]);
    // Carrying an Ethernet header reduces the sleeve's MTU, but not that of VXLAN, which always has this header.
    let frame = Payload { is_frame: true, ..SEALED };
    assert_eq!([sleeve(&v4, frame), pod_mtu(&v4, &TUNNEL, frame, None)], [mtu(1420), mtu(1416)]);
}

#[test]
fn a_faulty_path_falls_back_to_the_next_and_is_retried() {
    let nodes = [node("n1", 1500, &["172.30.0.1/16"]), node("n2", 1500, &["172.30.0.2/16"])];
    let choose = |faulty: &[Path]| {
        let fault = |path: &SelectedPath| {
            let (peer, carrier) = ("n2".parse().unwrap(), Carrier::Udp(8472));
            faulty.contains(&path.path).then_some(Reason::Fault { peer, fault: PathFault::NoAnswer, carrier })
        };
        let found = tartan_paths::choose(&nodes[0], &nodes[1], &ALL, Family::Ipv4, fault);
        let retried: Vec<Path> = found.retried.iter().map(|path| path.path).collect();
        (found.selected.unwrap().path, retried, found.rejected.len())
    };
    assert_eq!(choose(&[Path::Vxlan]), (Path::Direct, vec![], 0));
    assert_eq!(choose(&[Path::Direct]), (Path::Vxlan, vec![Path::Direct], 1));
    assert_eq!(choose(&BOTH), (Path::Sleeve, BOTH.to_vec(), 2));
    assert_eq!(choose(&ALL), (Path::Direct, vec![Path::Vxlan, Path::Sleeve], 0), "the node may be down");
}

#[test]
fn a_node_without_a_sleeve_is_reached_over_vxlan() {
    let n1 = node("n1", 1500, &["172.30.0.1/16"]);
    let old = Node { sleeve: None, ..node("n2", 1500, &["172.29.0.2/16"]) };
    assert_eq!(choose(&n1, &old, &ALL, Family::Ipv4).selected.unwrap().path, Path::Vxlan);
    let words = "sleeve: n2 is not running the userspace tunnel (sleeve); upgrade it, or check on that node: tartan status";
    assert_eq!(reason(&n1, &old, &[Path::Sleeve], Family::Ipv4), words);
}
