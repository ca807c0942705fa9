//! Stories of paths: which way a peer is reached, and what of it stands in the kernel.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_api::explain::{Explain, Explanation, Party};
use tartan_api::verb::{PeerRow, RouteRow};
use tartan_decide::{Probed, Scope, Seal, Update, Ways, World, query};
use tartan_model::{
    AttachmentKey, Cidr, Cipher, Family, Mtu, NetworkName, NoUplink, Node, NodeId, Path, PathFault,
    ProtocolNumber, PublicKey, SleeveEnd, Uplink,
};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::network::Network;
use tartan_objects::object::{Object, parse};
use tartan_paths::PathState;

fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 16])
}

fn node(n: u8, addresses: &[&str]) -> Node {
    Node {
        id: id(n),
        name: format!("n{n}").parse().unwrap(),
        addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
        public_addresses: Vec::new(),
        mtu: 1500.try_into().unwrap(),
        labels: BTreeMap::new(),
        sleeve: None,
        unreachable: None,
        knows: 0,
    }
}

fn network(spec: &str) -> Network {
    let text = format!(
        "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: default}}, spec: {{{spec}}}}}"
    );
    let Object::ClusterNetwork(object) = parse("test", &text).unwrap().remove(0) else { panic!() };
    object.resolve().unwrap()
}

/// n1 in a network, with a block of its own and one for each peer: 10.244.N.0/24 and fd00:10:244:N::/64.
fn world(own: &[&str], spec: &str, peers: &[Node]) -> World {
    let mut world = World::new(id(1), "n1".parse().unwrap());
    let own = node(1, own);
    let uplink = Uplink {
        name: "eth0".parse().unwrap(),
        mtu: own.mtu,
        addresses: own.addresses.clone(),
        public_addresses: Vec::new(),
        accepts_routers: false,
        by_default_route: true,
        is_strict: false,
        preferred: None,
    };
    let network = network(spec);
    let mut facts =
        vec![Update::Uplink(Ok(uplink)), Update::Network(network.name.clone(), Some(network.clone()))];
    for peer in peers.iter().chain([&own]) {
        let n = peer.id.bytes()[0];
        facts.push(Update::Node(peer.id, Some(peer.clone())));
        for block in [format!("10.244.{n}.0/24"), format!("fd00:10:244:{n}::/64")] {
            let block: Cidr = block.parse().unwrap();
            if network.has_family(block.family()) {
                facts.push(Update::Block(network.name.clone(), block, Some(peer.id)));
            }
        }
    }
    facts.push(Update::InSync);
    facts.into_iter().for_each(|fact| drop(world.apply(fact).unwrap()));
    world
}

const DUAL: &str = "pools: [{cidr: 10.244.0.0/16}, {cidr: \"fd00:10:244::/56\"}]";

/// The wanted rows of these tables, as text.
fn rows(world: &World, tables: &[&str]) -> Vec<String> {
    let (rows, _) = query::desired_state(world);
    let texts = rows.iter().map(ToString::to_string);
    texts.filter(|text| tables.iter().any(|table| text.starts_with(table))).collect()
}

fn routes_to_peers(world: &World) -> Vec<String> {
    rows(world, &["route 10", "route fd"]).into_iter().filter(|text| text.contains(" via ")).collect()
}

fn peer_row(world: &World, name: &str) -> PeerRow {
    let rows = query::report_peers(world, |_| None, |_| Probed::default());
    rows.into_iter().find(|row| row.node.to_string() == name).unwrap()
}

fn peer(world: &World, name: &str) -> (Option<String>, Vec<String>) {
    let row = peer_row(world, name);
    let blocked = row.blocked.iter().map(|blocked| format!("{}: {}", blocked.path, blocked.reason));
    (row.path.map(|path| path.to_string()), blocked.collect())
}

#[test]
fn host_gateway_has_no_tunnel_at_all() {
    let spec = format!("{DUAL}, paths: [direct], attachment: routed");
    let peers = [node(2, &["172.30.0.2/16", "fd00:30::2/64"])];
    let world = world(&["172.30.0.1/16", "fd00:30::1/64"], &spec, &peers);
    assert_eq!(
        routes_to_peers(&world),
        [
            "route 10.244.2.0/24 via 172.30.0.2 dev eth0 onlink src 10.244.1.0",
            "route fd00:10:244:2::/64 via fd00:30::2 dev eth0 onlink src fd00:10:244:1::",
        ]
    );
    assert_eq!(rows(&world, &["fdb", "neighbor", "element inet vnis", "element inet tunnels"]), [""; 0]);
    assert_eq!(rows(&world, &["sysctl net.ipv4.conf.eth0"]), ["sysctl net.ipv4.conf.eth0.forwarding = 1"]);
    assert_eq!(peer(&world, "n2"), (Some("direct".into()), vec![]));
}

#[test]
fn where_there_is_no_tunnel_the_loopback_interface_has_the_own_addresses() {
    let own = |world: &World| rows(world, &["link", "address"]);
    let spec = format!("{DUAL}, paths: [direct], attachment");
    let addresses = |link: &str| {
        ["10.244.1.0/32", "fd00:10:244:1::/128"].map(|address| format!("address {address} dev {link}"))
    };
    let mut routed = world(&["172.30.0.1/16"], &format!("{spec}: routed"), &[]);
    let links = own(&routed);
    assert_eq!(links.len(), 3, "a kernel without marks needs a link: {links:?}");
    assert!(links[0].starts_with("link tartan0 bridge") && links[0].contains("mtu 1500"), "{links:?}");
    assert_eq!(&links[1..], addresses("tartan0"));
    routed.apply(Update::MarksAddresses).unwrap();
    assert_eq!(own(&routed), addresses("lo"));
    let opened = |world: &World| rows(world, &["sysctl net.ipv6.conf.lo."]);
    assert_eq!(opened(&routed), ["sysctl net.ipv6.conf.lo.disable_ipv6 = 0"]);
    // Pods on the bridge find the node's addresses there.
    let mut bridged = world(&["172.30.0.1/16"], &format!("{spec}: bridge"), &[]);
    bridged.apply(Update::MarksAddresses).unwrap();
    assert_eq!(own(&bridged).iter().filter(|row| row.contains("dev lo")).count(), 0, "{:?}", own(&bridged));
    assert_eq!(opened(&bridged), [""; 0]);
}

#[test]
fn a_peer_behind_a_router_takes_the_tunnel() {
    let spec = "paths: [direct, vxlan]";
    let peers = [node(2, &["172.30.0.2/16"]), node(3, &["172.29.0.3/16"])];
    let world = world(&["172.30.0.1/16"], spec, &peers);
    assert_eq!(
        routes_to_peers(&world),
        [
            "route 10.244.2.0/24 via 172.30.0.2 dev eth0 onlink src 10.244.1.0 mtu 1450",
            "route 10.244.3.0/24 via 10.244.3.0 dev tartan.1 onlink src 10.244.1.0",
        ]
    );
    assert_eq!(rows(&world, &["fdb"]).len(), 1);
    assert_eq!(
        peer(&world, "n3"),
        (
            Some("vxlan".into()),
            vec![
                "direct: n3 is not on this node's link: its address 172.29.0.3 is not in 172.30.0.0/16"
                    .into()
            ]
        )
    );
}

#[test]
fn each_family_of_pods_has_a_path_of_its_own() {
    let spec = format!("{DUAL}, paths: [direct, vxlan]");
    let world = world(&["172.30.0.1/16"], &spec, &[node(2, &["172.30.0.2/16"])]);
    let routes = routes_to_peers(&world);
    assert!(routes[0].contains("10.244.2.0/24 via 172.30.0.2 dev eth0"), "{routes:?}");
    assert!(
        routes[1].contains("fd00:10:244:2::/64 via fe80:") && routes[1].contains("tartan.1"),
        "{routes:?}"
    );
    let (path, blocked) = peer(&world, "n2");
    assert_eq!((path.as_deref(), blocked.len()), (Some("vxlan"), 1), "the worse of the two");
    assert!(blocked[0].starts_with("direct: ipv6 packets need a next hop"), "{blocked:?}");
}

#[test]
fn where_less_fits_than_a_link_takes_routes_say_so() {
    let small = Node { mtu: 1400.try_into().unwrap(), ..node(2, &["172.30.0.2/16"]) };
    let usual = " onlink src 10.244.1.0";
    for (spec, [to_small, to_usual]) in [
        ("paths: [vxlan]", [" mtu 1350", usual]),
        ("paths: [direct]", [" mtu 1400", usual]),
        // Pods have less than the uplink, as some of what they send takes the tunnel.
        ("paths: [direct, vxlan]", [" mtu 1400", " mtu 1450"]),
        ("paths: [direct], mtu: 1300", [" mtu 1300", " mtu 1300"]),
        ("paths: [vxlan], mtu: 1300", [usual, usual]),
    ] {
        let world = world(&["172.30.0.1/16"], spec, &[small.clone(), node(3, &["172.30.0.3/16"])]);
        let routes = routes_to_peers(&world);
        assert!(routes[0].ends_with(to_small) && routes[1].ends_with(to_usual), "{routes:?}");
    }
}

#[test]
fn two_nodes_with_one_public_address_are_not_told_apart() {
    let behind =
        |n: u8, own: &str| Node { public_addresses: vec!["203.0.113.9".parse().unwrap()], ..node(n, &[own]) };
    let mut world = world(&["172.30.0.1/16"], "", &[behind(2, "10.1.0.2/24"), behind(3, "10.1.0.3/24")]);
    let reason = "vxlan: n2 and n3 both have the public address 203.0.113.9, and only one of them can be meant by it; give each a public address of its own";
    assert_eq!(peer(&world, "n2"), (None, vec![reason.into()]));
    assert_eq!(peer(&world, "n3").0, None);
    // Once the other is gone this one is meant.
    let learned = world.apply(Update::Node(id(3), None)).unwrap();
    assert!(learned.dirty.contains(&Scope::Peer(id(2))));
    assert_eq!(peer(&world, "n2"), (Some("vxlan".into()), vec![]));
    assert!(rows(&world, &["fdb"])[0].contains("dst 203.0.113.9"));
    let nodes = rows(&world, &["element inet nodes_ipv4"]);
    assert_eq!(nodes.len(), 3, "its own address and that of its NAT: {nodes:?}");
}

#[test]
fn a_missing_uplink_is_named() {
    let mut world = world(&["172.30.0.1/16"], "", &[]);
    world.apply(Update::Uplink(Err(NoUplink::Absent("nope".parse().unwrap())))).unwrap();
    let (_, notes) = query::desired_state(&world);
    assert_eq!(
        notes,
        ["no uplink: there is no interface nope; bring it up or name another one: interface = …"]
    );
}

#[test]
fn a_family_whose_pool_went_is_carried_as_long_as_this_node_has_a_block_of_it() {
    let peers = [node(2, &["172.30.0.2/16", "fd00:30::2/64"])];
    let stands = |world: &World| rows(world, &["sysctl", "link", "address", "route", "neighbor", "fdb"]);
    for path in ["vxlan", "direct"] {
        for (left, gone, block) in [
            ("10.244.0.0/16", "fd00:10:244", "fd00:10:244:1::/64"),
            ("fd00:10:244::/56", "10.244.", "10.244.1.0/24"),
        ] {
            let others = format!("paths: [{path}], attachment: routed");
            let own = ["172.30.0.1/16", "fd00:30::1/64"];
            let mut world = world(&own, &format!("{DUAL}, {others}"), &peers);
            let before = (stands(&world), query::pod_mtu(&world, world.networks.iter().next().unwrap()));
            assert!(before.0.iter().any(|row| row.starts_with("route") && row.contains(gone)), "{before:?}");
            let network = network(&format!("pools: [{{cidr: \"{left}\"}}], {others}"));
            world.apply(Update::Network(network.name.clone(), Some(network.clone()))).unwrap();
            assert_eq!((stands(&world), query::pod_mtu(&world, &network)), before, "{path}: {gone}");
            world.apply(Update::Block(network.name.clone(), block.parse().unwrap(), None)).unwrap();
            let after = stands(&world);
            assert!(!after.iter().any(|row| row.contains(gone)), "{after:?}");
            assert!(after.iter().any(|row| row.starts_with("route")), "{after:?}");
        }
    }
}

const END: SleeveEnd = SleeveEnd { port: SleeveEnd::PORT, key: Some(PublicKey::from_bytes([7; 32])) };

/// n1 and n2 on one link, both with a sleeve.
fn with_sleeve(spec: &str) -> World {
    let peer = Node { sleeve: Some(END), ..node(2, &["172.30.0.2/16"]) };
    let mut world = world(&["172.30.0.1/16"], spec, &[peer]);
    world.apply(Update::Sleeve(Some(END))).unwrap();
    world
}

fn set_fault(world: &mut World, path: Path, fault: Option<PathFault>) {
    let effects = world.apply(Update::PathState(id(2), path, PathState { fault, mtu: None })).unwrap();
    assert!(effects.dirty.contains(&Scope::Peer(id(2))));
}

#[test]
fn packets_take_the_sleeve_while_vxlan_loses_them() {
    let mut world = with_sleeve("paths: [vxlan, sleeve]");
    let by_vxlan = "route 10.244.2.0/24 via 10.244.2.0 dev tartan.1 onlink src 10.244.1.0";
    let routes = |world: &World| rows(world, &["route 10.244.2."]);
    assert_eq!(routes(&world), [by_vxlan]);
    set_fault(&mut world, Path::Vxlan, Some(PathFault::NoAnswer));
    assert!(query::sleeve_setup(&world).unwrap().peers[&id(2)].is_fallback);
    let by_sleeve = "route 10.244.2.0/24 dev tartan-sl src 10.244.1.0";
    assert_eq!(routes(&world), [by_sleeve, &format!("{by_vxlan} metric 8411")]);
    assert_eq!(rows(&world, &["fdb"]).len(), 1, "VXLAN is ready for probes, and for the way back");
    let why = "vxlan: n2 does not answer through it; let UDP to port 8472 pass between the nodes";
    assert_eq!(peer(&world, "n2"), (Some("sleeve".into()), vec![why.into()]));
    let device = rows(&world, &["link tartan-sl"]);
    assert!(device.len() == 1 && device[0].contains(" tun ") && device[0].contains("mtu 1450"), "{device:?}");
    // With no way that works the first one stays: the node may be down.
    set_fault(&mut world, Path::Sleeve, Some(PathFault::NoAnswer));
    assert_eq!(routes(&world), [by_vxlan]);
    set_fault(&mut world, Path::Vxlan, None);
    assert_eq!((routes(&world), peer(&world, "n2").1), (vec![by_vxlan.to_owned()], vec![]));
}

/// The kernel's loose filter drops them on devices without an address.
#[test]
fn packets_may_come_in_by_each_tunnel() {
    let world = with_sleeve("paths: [vxlan, sleeve]");
    for device in ["tartan-sl", "tartan.1"] {
        let filter = format!("sysctl net.ipv4.conf.{device}.rp_filter");
        assert_eq!(rows(&world, &[&filter]), [format!("{filter} = 2")]);
        let address = format!("address 169.254.1.1/32 dev {device}");
        assert_eq!(rows(&world, &[&address]), [address]);
    }
}

#[test]
fn each_path_that_is_tried_has_a_route_of_its_own() {
    let mut world = with_sleeve("paths: [direct, vxlan, sleeve]");
    set_fault(&mut world, Path::Direct, Some(PathFault::NoAnswer));
    set_fault(&mut world, Path::Vxlan, Some(PathFault::LargePacketsLost));
    let routes = rows(&world, &["route 10.244.2."]);
    assert_eq!(routes.len(), 3, "{routes:?}");
    assert!(routes[1].contains("dev eth0") && routes[2].contains("dev tartan.1"), "{routes:?}");
    let targets: Vec<_> = {
        let peer = world.peers.get(&id(2)).unwrap();
        let targets = query::probe_targets(&world, peer, &world.decide(&Scope::Peer(id(2)))).into_iter();
        targets.map(|target| (target.path, target.device.map(|device| device.to_string()))).collect()
    };
    let by = |device: &str| Some(device.to_owned());
    assert_eq!(targets, [(Path::Sleeve, None), (Path::Direct, by("eth0")), (Path::Vxlan, by("tartan.1"))]);
}

/// People lower it because a link between the nodes carries no more.
#[test]
fn probes_are_no_larger_than_the_packets_of_pods() {
    let world = with_sleeve("paths: [vxlan], mtu: 1250");
    let targets =
        query::probe_targets(&world, world.peers.get(&id(2)).unwrap(), &world.decide(&Scope::Peer(id(2))));
    assert_eq!(targets.iter().map(|target| u32::from(target.full)).collect::<Vec<_>>(), [1250]);
}

#[test]
fn what_a_path_was_found_to_carry_is_said_on_its_routes() {
    let mut world = with_sleeve("paths: [sleeve]");
    assert_eq!(peer_row(&world, "n2").mtu.map(u32::from), Some(1450));
    let state = PathState { fault: None, mtu: Mtu::try_from(1300).ok() };
    world.apply(Update::PathState(id(2), Path::Sleeve, state)).unwrap();
    assert_eq!(
        rows(&world, &["route 10.244.2."]),
        ["route 10.244.2.0/24 dev tartan-sl src 10.244.1.0 mtu 1300"]
    );
    assert_eq!(peer_row(&world, "n2").mtu.map(u32::from), Some(1300));
    assert_eq!(rows(&world, &["fdb", "link tartan.1", "element inet vnis"]), [""; 0], "there is no VXLAN");
}

#[test]
fn encrypted_packets_take_vxlan_where_kernels_encrypt_it_and_else_the_sleeve() {
    let mut world = with_sleeve("paths: [direct, vxlan], encryption: required");
    let row = |world: &World| {
        let PeerRow { path, sealed, cipher, blocked, .. } = peer_row(world, "n2");
        (path.unwrap(), sealed, cipher, blocked.into_iter().map(|it| it.code).collect::<Vec<_>>())
    };
    let direct = || "PathNotEncrypted".to_owned();
    let no_keys = vec![direct(), "NoKeys".into()];
    assert_eq!(row(&world), (Path::Vxlan, false, None, no_keys), "plain packets are dropped there");
    let why = Some("wrong password".to_owned());
    world.apply(Update::Seal(id(2), Some(Seal { no_keys: why, ..Seal::default() }))).unwrap();
    assert_eq!(query::missing_keys(&world, &id(2)).unwrap().to_string(), "no keys with n2: wrong password");
    let cipher = Some(Cipher::Aes256Gcm);
    let sealed = Seal { sleeve: cipher, vxlan: cipher, ..Seal::default() };
    world.apply(Update::Seal(id(2), Some(sealed.clone()))).unwrap();
    assert_eq!(row(&world), (Path::Vxlan, true, cipher, vec![direct()]));
    assert_eq!(query::missing_keys(&world, &id(2)), None);
    // ESP is no UDP, and many firewalls do not let it pass.
    set_fault(&mut world, Path::Vxlan, Some(PathFault::NoAnswer));
    assert_eq!(row(&world), (Path::Sleeve, true, cipher, vec![direct(), "PathNotAnswering".into()]));
    let why = "vxlan: n2 does not answer through it; let IP protocol 50 (ESP) pass between the nodes";
    assert_eq!(peer(&world, "n2").1[1], why);
    set_fault(&mut world, Path::Vxlan, None);
    let no_ipsec = Some("n2 has no ESP".to_owned());
    world.apply(Update::Seal(id(2), Some(Seal { vxlan: None, no_ipsec, ..sealed }))).unwrap();
    assert_eq!(row(&world), (Path::Sleeve, true, cipher, vec![direct(), "NoIpsec".into()]));
    assert_eq!(query::pod_mtu(&world, world.networks.iter().next().unwrap()).map(u32::from), Some(1416));
}

#[test]
fn packets_are_plain_until_there_are_keys_if_encryption_is_only_preferred() {
    let mut world = with_sleeve("paths: [direct], encryption: preferred");
    assert_eq!(peer(&world, "n2").0, Some("direct".into()));
    let seal = Seal { sleeve: Some(Cipher::Aes256Gcm), ..Seal::default() };
    world.apply(Update::Seal(id(2), Some(seal))).unwrap();
    assert_eq!(peer(&world, "n2").0, Some("sleeve".into()));
}

/// A peer that hears of it later refuses plain packets until then.
#[test]
fn packets_stay_encrypted_until_both_nodes_have_given_their_keys_up() {
    for (paths, best) in
        [("direct, vxlan", Path::Direct), ("vxlan", Path::Vxlan), ("vxlan, sleeve", Path::Vxlan)]
    {
        let mut world = with_sleeve(&format!("paths: [{paths}], encryption: required"));
        let no_ipsec = Some("n2 has no ESP".to_owned());
        let seal = Seal { sleeve: Some(Cipher::Aes256Gcm), no_ipsec, ..Seal::default() };
        world.apply(Update::Seal(id(2), Some(seal))).unwrap();
        let plain = network(&format!("paths: [{paths}]"));
        world.apply(Update::Network(plain.name.clone(), Some(plain))).unwrap();
        let way = |world: &World| {
            let PeerRow { path, sealed, mtu, .. } = peer_row(world, "n2");
            (path, sealed, mtu.map(u32::from))
        };
        assert_eq!(way(&world), (Some(Path::Sleeve), true, Some(1434)), "{paths}");
        assert_eq!(rows(&world, &["element inet encrypted_vnis"]), [""; 0], "this node refuses nothing");
        let setup = query::sleeve_setup(&world).expect("keys are in use");
        assert!(setup.peers[&id(2)].is_on_vxlan, "the peer waits for this node's kernel");

        world.apply(Update::Seal(id(2), None)).unwrap();
        let (path, sealed, _) = way(&world);
        assert_eq!((path, sealed), (Some(best), false), "{paths}");
    }
}

/// A route that goes with its device would leave them to the default route.
#[test]
fn without_a_way_packets_that_must_be_encrypted_are_dropped() {
    let blackholes = |spec: &str| rows(&with_sleeve(spec), &["route blackhole"]);
    assert_eq!(blackholes("encryption: preferred"), ["route blackhole 10.244.1.0/24 metric 8400"]);
    let all = ["10.244.0.0/16", "10.244.1.0/24", "10.244.2.0/24"];
    assert_eq!(
        blackholes("encryption: required"),
        all.map(|range| format!("route blackhole {range} metric 8400"))
    );
    let refusing = |spec: &str| rows(&with_sleeve(spec), &["element inet encrypted_vnis"]).len();
    assert_eq!([refusing("encryption: preferred"), refusing("encryption: required")], [0, 1]);
}

#[test]
fn a_peer_that_cannot_encrypt_is_reached_as_before_unless_encryption_is_required() {
    let old = node(2, &["172.30.0.2/16"]);
    let path = |encryption: &str| {
        let spec = format!("paths: [direct, vxlan], encryption: {encryption}");
        let mut world = world(&["172.30.0.1/16"], &spec, std::slice::from_ref(&old));
        world.apply(Update::Sleeve(Some(END))).unwrap();
        peer(&world, "n2").0
    };
    assert_eq!([path("preferred"), path("required")], [Some("direct".into()), Some("vxlan".into())]);
}

#[test]
fn the_sleeve_knows_where_peers_are_and_what_they_have() {
    let setup = |world: &World| serde_json::to_value(query::sleeve_setup(world)).unwrap();
    let key = "07".repeat(32);
    let of_peer = |address: &str, is_behind_nat: bool, ipsec_from: Option<&str>| {
        serde_json::json!({"address": address, "is_behind_nat": is_behind_nat, "key": key,
            "blocks": ["10.244.2.0/24"], "ipsec_from": ipsec_from, "is_on_vxlan": ipsec_from.is_some(),
            "is_fallback": false, "macs": [], "gets_floods": false, "may_relay": false, "unreachable": null})
    };
    let mut world = with_sleeve("paths: [vxlan, sleeve]");
    assert_eq!(setup(&world)["peers"][id(2).to_string()], of_peer("172.30.0.2:8473", false, None));
    assert_eq!((&setup(&world)["encryption"], &setup(&world)["mtu"]), (&"off".into(), &1500.into()));
    assert_eq!(setup(&with_sleeve("paths: [vxlan]")), serde_json::Value::Null);

    let encrypted = "paths: [vxlan], encryption: preferred";
    let by_ipsec = of_peer("172.30.0.2:8473", false, Some("172.30.0.1"));
    assert_eq!(setup(&with_sleeve(encrypted))["peers"][id(2).to_string()], by_ipsec);

    let public_addresses = vec!["203.0.113.2".parse().unwrap()];
    let behind_nat = Node { sleeve: Some(END), public_addresses, ..node(2, &["172.30.0.2/16"]) };
    world = with_sleeve(encrypted);
    world.apply(Update::Node(id(2), Some(behind_nat))).unwrap();
    assert_eq!(setup(&world)["peers"][id(2).to_string()], of_peer("203.0.113.2:8473", true, None));
}

/// A node that has learned at most one route, sees the same wrong with each path, and may lack the session with a router.
#[derive(Clone, Copy, Default)]
struct FixedWays {
    learned: Option<&'static str>,
    error: Option<&'static str>,
    router: Option<&'static str>,
}

impl Ways for FixedWays {
    fn learned_route(&self, to: IpAddr) -> Option<RouteRow> {
        let dst: Cidr = self.learned?.parse().unwrap();
        dst.contains(to).then(|| RouteRow {
            dst,
            via: None,
            dev: None,
            purpose: "learned".into(),
            installed: true,
            next_hops: Vec::new(),
            sources: Vec::new(),
        })
    }

    fn path_error(&self, _: &NodeId, _: &NetworkName, _: Family) -> Option<String> {
        self.error.map(Into::into)
    }

    fn missing_router(&self) -> Option<IpAddr> {
        self.router.map(|router| router.parse().unwrap())
    }
}

#[test]
fn an_explanation_says_how_packets_go_and_where_they_are_lost() {
    let explain = |world: &World, [from, to]: [&str; 2], ways: FixedWays| -> Explanation {
        let party = |text: &str| Party::Address(text.parse().unwrap());
        let (source, destination, protocol) = (party(from), party(to), ProtocolNumber(6));
        let (port, family, source_port, icmp, http) = (80, None, None, None, None);
        let asked = Explain { source, destination, port, protocol, family, source_port, icmp, http };
        query::explain(world, &asked, &ways).unwrap()
    };
    let (own, peers) = (["172.30.0.1/16"], [node(2, &["172.30.0.2/16"])]);
    let mut calico = world(&own, "preset: calico, pools: [{cidr: 10.244.0.0/16, blockSize: 24}]", &peers);
    let to_pod = ["10.244.1.5", "10.244.2.5"];
    let published = PublishedEndpoint {
        pod: "default/p2".parse().unwrap(),
        network: "default".parse().unwrap(),
        addresses: vec!["10.244.2.5".parse().unwrap()],
        labels: Arc::default(),
        ports: Arc::default(),
        service_account: None,
        names: Vec::new(),
        mac: None,
        since_ms: 0,
    };
    let key = AttachmentKey { container: "p2".parse().unwrap(), interface: "eth0".parse().unwrap() };
    calico.apply(Update::Endpoint(id(2), key, Some(published))).unwrap();
    let learned = FixedWays { learned: Some("10.244.2.0/24"), ..FixedWays::default() };
    let fine = explain(&calico, to_pod, learned);
    assert_eq!((fine.path, fine.mtu, fine.problem), (Some(Path::Direct), Some(1500), None));
    assert_eq!(fine.route.unwrap().dst.to_string(), "10.244.2.0/24");

    let dead = explain(&calico, to_pod, FixedWays { error: Some("no answer"), ..learned });
    assert_eq!(dead.problem.as_deref(), Some("node n2: no answer"));
    let unknown = explain(&calico, to_pod, FixedWays::default()).problem.unwrap();
    assert!(unknown.starts_with("no learned route leads to block 10.244.2.0/24 of node n2"), "{unknown}");
    let no_mesh = "{apiVersion: projectcalico.org/v3, kind: BGPConfiguration, metadata: {name: default}, \
                   spec: {nodeToNodeMeshEnabled: false}}";
    calico.apply(Update::from_object(parse("test", no_mesh).unwrap().remove(0)).unwrap()).unwrap();
    let apart = explain(&calico, to_pod, FixedWays::default()).problem.unwrap();
    assert!(apart.starts_with("no BGP session with n2: the mesh between nodes is off"), "{apart}");

    let ways =
        FixedWays { learned: Some("198.51.100.0/24"), error: Some("no answer"), router: Some("172.30.0.4") };
    let outside = explain(&calico, ["10.244.1.5", "198.51.100.7"], ways);
    assert_eq!((outside.path, outside.mtu, outside.problem), (None, Some(1500), None));
    assert!(outside.route.is_some() && outside.hint.is_none());
    let unknown = explain(&calico, ["10.244.1.5", "198.18.3.1"], ways);
    assert!(unknown.hint.unwrap().contains("the BGP session with 172.30.0.4 is down"));
    // Of another node, of this one, and of none.
    for address in ["10.244.2.6", "10.244.1.6", "10.244.7.1"] {
        let unused = explain(&calico, ["10.244.1.5", address], ways).problem;
        assert_eq!(unused, Some(format!("no pod has {address}, which is in a pool of network default")));
    }
    let elsewhere = explain(&calico, ["10.244.2.5", "10.244.1.5"], learned);
    assert_eq!((elsewhere.mtu, elsewhere.route, elsewhere.problem), (None, None, None));
    let silent = FixedWays { error: Some("no answer"), ..learned };
    let unanswered = explain(&calico, ["10.244.2.5", "10.244.1.5"], silent);
    assert_eq!(unanswered.problem.as_deref(), Some("node n2: no answer"));

    let flannel = world(&own, "pools: [{cidr: 10.244.0.0/16}]", &peers);
    let by_tunnel = explain(&flannel, to_pod, FixedWays::default());
    assert_eq!((by_tunnel.path, by_tunnel.route, by_tunnel.problem), (Some(Path::Vxlan), None, None));
}
