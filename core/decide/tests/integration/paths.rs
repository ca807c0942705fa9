//! Tests for path selection: how this node reaches each peer, and which kernel objects that requires.
//!
//! The paths are direct routing, VXLAN, WireGuard, and the sleeve (the agent's userspace UDP tunnel).

use std::collections::BTreeMap;
use std::sync::Arc;

use tartan_api::explain::{Explain, Explanation, Party};
use tartan_api::verb::PeerRow;
use tartan_decide::{PeerEncryption, ProbeSummary, Scope, Update, World, query};
use tartan_model::{
    AttachmentKey, Cidr, Cipher, Mtu, NoUplink, Node, NodeId, Path, PathFault, ProtocolNumber, PublicKey,
    SleeveEnd, Uplink,
};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::network::Network;
use tartan_objects::object::{Object, parse};
use tartan_paths::PathState;

use crate::generators::wireguard;
use crate::stub_routes::StubRoutes;

fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 16])
}

fn node(n: u8, addresses: &[&str]) -> Node {
    Node {
        id: id(n),
        name: format!("n{n}").parse().unwrap(),
        addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
        interfaces: tartan_model::Interfaces::default(),
        public_addresses: Vec::new(),
        nat: Vec::new(),
        mtu: 1500.try_into().unwrap(),
        labels: BTreeMap::new().into(),
        sleeve: None,
        unreachable: None,
        knows: 0,
        health: None,
        loans: None,
        wireguard: None,
    }
}

fn network(spec: &str) -> Network {
    let text = format!(
        "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: default}}, spec: {{{spec}}}}}"
    );
    let Object::ClusterNetwork(object) = parse("test", &text).unwrap().remove(0) else { panic!() };
    object.resolve().unwrap()
}

/// Returns the World of n1 with one network. Each node N owns the blocks 10.244.N.0/24 and fd00:10:244:N::/64, if the
/// network has that address family.
fn world(own: &[&str], spec: &str, peers: &[Node]) -> World {
    let mut world = World::new(id(1), "n1".parse().unwrap());
    let own = node(1, own);
    let uplink = Uplink {
        name: "eth0".parse().unwrap(),
        mtu: own.mtu,
        addresses: own.addresses.clone(),
        public_addresses: Vec::new(),
        by_default_route: true,
        is_strict: false,
        preferred: None,
    };
    let network = network(spec);
    let mut updates =
        vec![Update::Uplink(Ok(uplink)), Update::Network(network.name.clone(), Some(network.clone()))];
    for peer in peers.iter().chain([&own]) {
        let n = peer.id.bytes()[0];
        updates.push(Update::Node(peer.id, Some(peer.clone())));
        for block in [format!("10.244.{n}.0/24"), format!("fd00:10:244:{n}::/64")] {
            let block: Cidr = block.parse().unwrap();
            if network.has_family(block.family()) {
                updates.push(Update::Block(network.name.clone(), block, Some(peer.id)));
            }
        }
    }
    updates.push(Update::InSync);
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    world
}

const DUAL: &str = "pools: [{cidr: 10.244.0.0/16}, {cidr: \"fd00:10:244::/56\"}]";

/// Returns the desired rows, as text, that start with one of the prefixes.
fn rows(world: &World, prefixes: &[&str]) -> Vec<String> {
    let (rows, _) = query::desired_state(world);
    let texts = rows.iter().map(ToString::to_string);
    texts.filter(|text| prefixes.iter().any(|table| text.starts_with(table))).collect()
}

fn routes_to_peers(world: &World) -> Vec<String> {
    rows(world, &["route 10", "route fd"]).into_iter().filter(|text| text.contains(" via ")).collect()
}

fn peer_row(world: &World, name: &str) -> PeerRow {
    let rows = query::report_peers(world, |_| None, |_| ProbeSummary::default());
    rows.into_iter().find(|row| row.node.to_string() == name).unwrap()
}

fn peer(world: &World, name: &str) -> (Option<String>, Vec<String>) {
    let row = peer_row(world, name);
    let blocked = row.blocked.iter().map(|blocked| format!("{}: {}", blocked.path, blocked.reason));
    (row.path.map(|path| path.to_string()), blocked.collect())
}

#[test]
fn direct_path_needs_no_tunnel() {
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
fn node_addresses_are_on_loopback_if_there_is_no_tunnel() {
    let own = |world: &World| rows(world, &["link", "address"]);
    let spec = format!("{DUAL}, paths: [direct], attachment");
    let addresses = |link: &str| {
        ["10.244.1.0/32", "fd00:10:244:1::/128"].map(|address| format!("address {address} dev {link}"))
    };
    let mut routed = world(&["172.30.0.1/16"], &format!("{spec}: routed"), &[]);
    let links = own(&routed);
    assert_eq!(links.len(), 3, "a kernel that cannot mark addresses needs a Tartan link: {links:?}");
    assert!(links[0].starts_with("link tartan0 bridge") && links[0].contains("mtu 1500"), "{links:?}");
    assert_eq!(&links[1..], addresses("tartan0"));
    routed.apply(Update::MarksAddresses).unwrap();
    assert_eq!(own(&routed), addresses("lo"));
    let loopback_sysctls = |world: &World| rows(world, &["sysctl net.ipv6.conf.lo."]);
    assert_eq!(loopback_sysctls(&routed), ["sysctl net.ipv6.conf.lo.disable_ipv6 = 0"]);
    // With bridged pods, the node's addresses stay on the bridge, where the pods can reach them.
    let mut bridged = world(&["172.30.0.1/16"], &format!("{spec}: bridge"), &[]);
    bridged.apply(Update::MarksAddresses).unwrap();
    assert_eq!(own(&bridged).iter().filter(|row| row.contains("dev lo")).count(), 0, "{:?}", own(&bridged));
    assert_eq!(loopback_sysctls(&bridged), [""; 0]);
}

#[test]
fn peer_behind_router_uses_vxlan() {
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
                "direct: n3 is not on this node's subnet: its address 172.29.0.3 is not in 172.30.0.0/16"
                    .into()
            ]
        )
    );
}

#[test]
fn path_is_selected_per_address_family() {
    let spec = format!("{DUAL}, paths: [direct, vxlan]");
    let world = world(&["172.30.0.1/16"], &spec, &[node(2, &["172.30.0.2/16"])]);
    let routes = routes_to_peers(&world);
    assert!(routes[0].contains("10.244.2.0/24 via 172.30.0.2 dev eth0"), "{routes:?}");
    assert!(
        routes[1].contains("fd00:10:244:2::/64 via fe80:") && routes[1].contains("tartan.1"),
        "{routes:?}"
    );
    let (path, blocked) = peer(&world, "n2");
    assert_eq!((path.as_deref(), blocked.len()), (Some("vxlan"), 1), "the worse path is reported");
    assert!(blocked[0].starts_with("direct: ipv6 packets need a next hop"), "{blocked:?}");
}

#[test]
fn route_has_mtu_if_path_mtu_is_below_link_mtu() {
    let small = Node { mtu: 1400.try_into().unwrap(), ..node(2, &["172.30.0.2/16"]) };
    let usual = " onlink src 10.244.1.0";
    for (spec, [to_small, to_usual]) in [
        ("paths: [vxlan]", [" mtu 1350", usual]),
        ("paths: [direct]", [" mtu 1400", usual]),
        // The pod MTU is lower than the uplink's, because some pod traffic may use the tunnel.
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
fn peers_that_share_public_address_have_no_path() {
    let behind =
        |n: u8, own: &str| Node { public_addresses: vec!["203.0.113.9".parse().unwrap()], ..node(n, &[own]) };
    let mut world = world(&["172.30.0.1/16"], "", &[behind(2, "10.1.0.2/24"), behind(3, "10.1.0.3/24")]);
    let reason =
        "vxlan: n2 and n3 both have the public address 203.0.113.9; give each node a unique public address";
    assert_eq!(peer(&world, "n2"), (None, vec![reason.into()]));
    assert_eq!(peer(&world, "n3").0, None);
    // After n3 is removed, the public address identifies n2.
    let effects = world.apply(Update::Node(id(3), None)).unwrap();
    assert!(effects.dirty.contains(&Scope::Peer(id(2))));
    assert_eq!(peer(&world, "n2"), (Some("vxlan".into()), vec![]));
    assert!(rows(&world, &["fdb"])[0].contains("dst 203.0.113.9"));
    let nodes = rows(&world, &["element inet nodes_ipv4"]);
    assert_eq!(nodes.len(), 3, "n1's address, and n2's private and public addresses: {nodes:?}");
}

#[test]
fn missing_uplink_is_reported() {
    let mut world = world(&["172.30.0.1/16"], "", &[]);
    world.apply(Update::Uplink(Err(NoUplink::Absent("nope".parse().unwrap())))).unwrap();
    let (_, conditions) = query::desired_state(&world);
    assert_eq!(
        conditions,
        ["no uplink: there is no interface nope; bring it up or name another one: interface = …"]
    );
}

#[test]
fn family_stays_routed_after_pool_removal_while_node_owns_block() {
    let peers = [node(2, &["172.30.0.2/16", "fd00:30::2/64"])];
    let kernel_rows = |world: &World| rows(world, &["sysctl", "link", "address", "route", "neighbor", "fdb"]);
    for path in ["vxlan", "direct"] {
        for (left, gone, block) in [
            ("10.244.0.0/16", "fd00:10:244", "fd00:10:244:1::/64"),
            ("fd00:10:244::/56", "10.244.", "10.244.1.0/24"),
        ] {
            let others = format!("paths: [{path}], attachment: routed");
            let own = ["172.30.0.1/16", "fd00:30::1/64"];
            let mut world = world(&own, &format!("{DUAL}, {others}"), &peers);
            let before = (kernel_rows(&world), query::pod_mtu(&world, world.networks.iter().next().unwrap()));
            assert!(before.0.iter().any(|row| row.starts_with("route") && row.contains(gone)), "{before:?}");
            let network = network(&format!("pools: [{{cidr: \"{left}\"}}], {others}"));
            world.apply(Update::Network(network.name.clone(), Some(network.clone()))).unwrap();
            assert_eq!((kernel_rows(&world), query::pod_mtu(&world, &network)), before, "{path}: {gone}");
            world.apply(Update::Block(network.name.clone(), block.parse().unwrap(), None)).unwrap();
            let after = kernel_rows(&world);
            assert!(!after.iter().any(|row| row.contains(gone)), "{after:?}");
            assert!(after.iter().any(|row| row.starts_with("route")), "{after:?}");
        }
    }
}

const SLEEVE: SleeveEnd = SleeveEnd { port: SleeveEnd::PORT, key: Some(PublicKey::from_bytes([7; 32])) };

/// Returns the World of n1 with the peer n2 on the same link. Both nodes run the sleeve.
fn with_sleeve(spec: &str) -> World {
    let peer = Node { sleeve: Some(SLEEVE), ..node(2, &["172.30.0.2/16"]) };
    let mut world = world(&["172.30.0.1/16"], spec, &[peer]);
    world.apply(Update::Sleeve(Some(SLEEVE))).unwrap();
    world
}

fn set_fault(world: &mut World, path: Path, fault: Option<PathFault>) {
    let effects = world.apply(Update::PathState(id(2), path, PathState { fault, mtu: None })).unwrap();
    assert!(effects.dirty.contains(&Scope::Peer(id(2))));
}

#[test]
fn traffic_falls_back_to_sleeve_while_vxlan_fails() {
    let mut world = with_sleeve("paths: [vxlan, sleeve]");
    let by_vxlan = "route 10.244.2.0/24 via 10.244.2.0 dev tartan.1 onlink src 10.244.1.0";
    let routes = |world: &World| rows(world, &["route 10.244.2."]);
    assert_eq!(routes(&world), [by_vxlan]);
    set_fault(&mut world, Path::Vxlan, Some(PathFault::NoAnswer));
    assert!(query::sleeve_setup(&world).unwrap().peers[&id(2)].is_fallback);
    let by_sleeve = "route 10.244.2.0/24 dev tartan-sl src 10.244.1.0";
    assert_eq!(routes(&world), [by_sleeve, &format!("{by_vxlan} metric 8411")]);
    assert_eq!(rows(&world, &["fdb"]).len(), 1, "VXLAN stays configured for probes and recovery");
    let why =
        "vxlan: n2 does not answer through it; check the links, and allow UDP port 8472 between the nodes";
    assert_eq!(peer(&world, "n2"), (Some("sleeve".into()), vec![why.into()]));
    let device = rows(&world, &["link tartan-sl"]);
    assert!(device.len() == 1 && device[0].contains(" tun ") && device[0].contains("mtu 1450"), "{device:?}");
    // If all paths fail, the preferred path is used, because the peer may simply be down.
    set_fault(&mut world, Path::Sleeve, Some(PathFault::NoAnswer));
    assert_eq!(routes(&world), [by_vxlan]);
    set_fault(&mut world, Path::Vxlan, None);
    assert_eq!((routes(&world), peer(&world, "n2").1), (vec![by_vxlan.to_owned()], vec![]));
}

/// Even in loose mode, the kernel's reverse path filter drops packets that arrive on a device without an address.
#[test]
fn tunnel_devices_have_loose_rp_filter_and_address() {
    let world = with_sleeve("paths: [vxlan, sleeve]");
    for device in ["tartan-sl", "tartan.1"] {
        let filter = format!("sysctl net.ipv4.conf.{device}.rp_filter");
        assert_eq!(rows(&world, &[&filter]), [format!("{filter} = 2")]);
        let address = format!("address 169.254.1.1/32 dev {device}");
        assert_eq!(rows(&world, &[&address]), [address]);
    }
}

#[test]
fn each_probed_path_has_its_own_route() {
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

/// Users lower the MTU when a link between the nodes cannot carry larger packets, so larger probes would be lost.
#[test]
fn probes_do_not_exceed_pod_mtu() {
    let world = with_sleeve("paths: [vxlan], mtu: 1250");
    let targets =
        query::probe_targets(&world, world.peers.get(&id(2)).unwrap(), &world.decide(&Scope::Peer(id(2))));
    assert_eq!(targets.iter().map(|target| u32::from(target.full)).collect::<Vec<_>>(), [1250]);
}

#[test]
fn discovered_path_mtu_is_set_on_routes() {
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
fn encryption_uses_vxlan_with_ipsec_or_falls_back_to_sleeve() {
    let mut world = with_sleeve("paths: [direct, vxlan], encryption: required");
    let row = |world: &World| {
        let PeerRow { path, sealed, cipher, blocked, .. } = peer_row(world, "n2");
        (path.unwrap(), sealed, cipher, blocked.into_iter().map(|it| it.code).collect::<Vec<_>>())
    };
    let direct = || "PathNotEncrypted".to_owned();
    let no_keys = vec![direct(), "NoKeys".into()];
    assert_eq!(row(&world), (Path::Vxlan, false, None, no_keys), "unencrypted VXLAN packets are dropped");
    let why = Some("wrong password".to_owned());
    world
        .apply(Update::PeerEncryption(
            id(2),
            Some(PeerEncryption { no_keys: why, ..PeerEncryption::default() }),
        ))
        .unwrap();
    assert_eq!(
        query::missing_keys(&world, &id(2)).unwrap().to_string(),
        "no encryption keys for n2: wrong password"
    );
    let cipher = Some(Cipher::Aes256Gcm);
    let sealed = PeerEncryption { sleeve: cipher, vxlan: cipher, ..PeerEncryption::default() };
    world.apply(Update::PeerEncryption(id(2), Some(sealed.clone()))).unwrap();
    assert_eq!(row(&world), (Path::Vxlan, true, cipher, vec![direct()]));
    assert_eq!(query::missing_keys(&world, &id(2)), None);
    // ESP is a separate IP protocol, which many firewalls block even if they allow UDP.
    set_fault(&mut world, Path::Vxlan, Some(PathFault::NoAnswer));
    assert_eq!(row(&world), (Path::Sleeve, true, cipher, vec![direct(), "PathNotAnswering".into()]));
    let why = "vxlan: n2 does not answer through it; check the links, and allow IP protocol 50 (ESP) between the nodes";
    assert_eq!(peer(&world, "n2").1[1], why);
    set_fault(&mut world, Path::Vxlan, None);
    let no_ipsec = Some("n2 has no ESP".to_owned());
    world
        .apply(Update::PeerEncryption(id(2), Some(PeerEncryption { vxlan: None, no_ipsec, ..sealed })))
        .unwrap();
    assert_eq!(row(&world), (Path::Sleeve, true, cipher, vec![direct(), "NoIpsec".into()]));
    assert_eq!(query::pod_mtu(&world, world.networks.iter().next().unwrap()).map(u32::from), Some(1416));
}

#[test]
fn preferred_encryption_sends_plaintext_until_keys_exist() {
    let mut world = with_sleeve("paths: [direct], encryption: preferred");
    assert_eq!(peer(&world, "n2").0, Some("direct".into()));
    let seal = PeerEncryption { sleeve: Some(Cipher::Aes256Gcm), ..PeerEncryption::default() };
    world.apply(Update::PeerEncryption(id(2), Some(seal))).unwrap();
    assert_eq!(peer(&world, "n2").0, Some("sleeve".into()));
}

/// When encryption is turned off, a peer that has not seen the change yet still rejects unencrypted packets.
#[test]
fn traffic_stays_encrypted_until_both_nodes_drop_their_keys() {
    for (paths, best) in
        [("direct, vxlan", Path::Direct), ("vxlan", Path::Vxlan), ("vxlan, sleeve", Path::Vxlan)]
    {
        let mut world = with_sleeve(&format!("paths: [{paths}], encryption: required"));
        let no_ipsec = Some("n2 has no ESP".to_owned());
        let seal = PeerEncryption { sleeve: Some(Cipher::Aes256Gcm), no_ipsec, ..PeerEncryption::default() };
        world.apply(Update::PeerEncryption(id(2), Some(seal))).unwrap();
        let plain = network(&format!("paths: [{paths}]"));
        world.apply(Update::Network(plain.name.clone(), Some(plain))).unwrap();
        let selected_path = |world: &World| {
            let PeerRow { path, sealed, mtu, .. } = peer_row(world, "n2");
            (path, sealed, mtu.map(u32::from))
        };
        assert_eq!(selected_path(&world), (Some(Path::Sleeve), true, Some(1434)), "{paths}");
        assert_eq!(rows(&world, &["element inet encrypted_vnis"]), [""; 0], "this node accepts plaintext");
        let setup = query::sleeve_setup(&world).expect("keys are in use");
        assert!(setup.peers[&id(2)].is_on_vxlan, "the peer waits for this node's kernel");

        world.apply(Update::PeerEncryption(id(2), None)).unwrap();
        let (path, sealed, _) = selected_path(&world);
        assert_eq!((path, sealed), (Some(best), false), "{paths}");
    }
}

/// A route disappears with its device. Without a blackhole route, packets would then take the default route
/// unencrypted.
#[test]
fn required_encryption_adds_blackhole_routes() {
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
fn peer_without_encryption_keeps_its_path_unless_encryption_is_required() {
    let old = node(2, &["172.30.0.2/16"]);
    let path = |encryption: &str| {
        let spec = format!("paths: [direct, vxlan], encryption: {encryption}");
        let mut world = world(&["172.30.0.1/16"], &spec, std::slice::from_ref(&old));
        world.apply(Update::Sleeve(Some(SLEEVE))).unwrap();
        peer(&world, "n2").0
    };
    assert_eq!([path("preferred"), path("required")], [Some("direct".into()), Some("vxlan".into())]);
}

#[test]
fn sleeve_setup_lists_peer_addresses_keys_and_blocks() {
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
    let behind_nat = Node { sleeve: Some(SLEEVE), public_addresses, ..node(2, &["172.30.0.2/16"]) };
    world = with_sleeve(encrypted);
    world.apply(Update::Node(id(2), Some(behind_nat))).unwrap();
    assert_eq!(setup(&world)["peers"][id(2).to_string()], of_peer("203.0.113.2:8473", true, None));
}

#[test]
fn explain_reports_path_and_connectivity_problems() {
    let explain = |world: &World, [from, to]: [&str; 2], ways: StubRoutes| -> Explanation {
        let party = |text: &str| Party::Address(text.parse().unwrap());
        let (source, destination, protocol) = (party(from), party(to), ProtocolNumber(6));
        let (port, family, source_port, icmp, http) = (80, None, None, None, None);
        let input = Explain { source, destination, port, protocol, family, source_port, icmp, http };
        query::explain(world, &input, &ways).unwrap()
    };
    let (own, peers) = (["172.30.0.1/16"], [node(2, &["172.30.0.2/16"])]);
    let mut calico = world(&own, "preset: calico, pools: [{cidr: 10.244.0.0/16, blockSize: 24}]", &peers);
    let to_pod = ["10.244.1.5", "10.244.2.5"];
    let published = PublishedEndpoint {
        pod: "default/p2".parse().unwrap(),
        network: "default".parse().unwrap(),
        addresses: ["10.244.2.5".parse().unwrap()].into(),
        labels: Arc::default(),
        ports: Arc::default(),
        service_account: None,
        unhealthy: false,
        foreign_network: false,
        role: None,
        names: Vec::new(),
        mac: None,
        since_ms: 0,
    };
    let key = AttachmentKey { container: "p2".parse().unwrap(), interface: "eth0".parse().unwrap() };
    calico.apply(Update::Endpoint(id(2), key, Some(published))).unwrap();
    let learned = StubRoutes { learned: Some("10.244.2.0/24"), ..StubRoutes::default() };
    let fine = explain(&calico, to_pod, learned);
    assert_eq!((fine.path, fine.mtu, fine.problem), (Some(Path::Direct), Some(1500), None));
    assert_eq!(fine.route.unwrap().dst.to_string(), "10.244.2.0/24");

    let dead = explain(&calico, to_pod, StubRoutes { error: Some("no answer"), ..learned });
    assert_eq!(dead.problem.as_deref(), Some("node n2: no answer"));
    let unknown = explain(&calico, to_pod, StubRoutes::default()).problem.unwrap();
    assert!(unknown.starts_with("no BGP route to block 10.244.2.0/24 of node n2"), "{unknown}");
    let no_mesh = "{apiVersion: projectcalico.org/v3, kind: BGPConfiguration, metadata: {name: default}, \
                   spec: {nodeToNodeMeshEnabled: false}}";
    calico.apply(Update::from_object(parse("test", no_mesh).unwrap().remove(0)).unwrap()).unwrap();
    let apart = explain(&calico, to_pod, StubRoutes::default()).problem.unwrap();
    assert!(apart.starts_with("no BGP session with n2: the node-to-node mesh is disabled"), "{apart}");

    let ways =
        StubRoutes { learned: Some("198.51.100.0/24"), error: Some("no answer"), router: Some("172.30.0.4") };
    let outside = explain(&calico, ["10.244.1.5", "198.51.100.7"], ways);
    assert_eq!((outside.path, outside.mtu, outside.problem), (None, Some(1500), None));
    assert!(outside.route.is_some() && outside.hint.is_none());
    let unknown = explain(&calico, ["10.244.1.5", "198.18.3.1"], ways);
    assert!(unknown.hint.unwrap().contains("the BGP session with 172.30.0.4 is down"));
    // Unused addresses in a peer's block, in a local block, and outside any block.
    for address in ["10.244.2.6", "10.244.1.6", "10.244.7.1"] {
        let unused = explain(&calico, ["10.244.1.5", address], ways).problem;
        assert_eq!(unused, Some(format!("no pod has {address}, which is in a pool of network default")));
    }
    let elsewhere = explain(&calico, ["10.244.2.5", "10.244.1.5"], learned);
    assert_eq!((elsewhere.mtu, elsewhere.route, elsewhere.problem), (None, None, None));
    let silent = StubRoutes { error: Some("no answer"), ..learned };
    let unanswered = explain(&calico, ["10.244.2.5", "10.244.1.5"], silent);
    assert_eq!(unanswered.problem.as_deref(), Some("node n2: no answer"));

    let flannel = world(&own, "pools: [{cidr: 10.244.0.0/16}]", &peers);
    let by_tunnel = explain(&flannel, to_pod, StubRoutes::default());
    assert_eq!((by_tunnel.path, by_tunnel.route, by_tunnel.problem), (Some(Path::Vxlan), None, None));
}

/// Returns the World of n1 with the peer n2. Both have a WireGuard device and no IPsec, and must encrypt.
fn with_wireguard(paths: &str) -> World {
    let spec = format!("{DUAL}, paths: [{paths}], authentication: nodeKeys, encryption: required");
    let mut world = world(&["172.30.0.1/16"], &spec, &[wireguard_node(2)]);
    world.apply(Update::WireGuard(Some(wireguard(1, false)))).unwrap();
    world
}

fn wireguard_node(n: u8) -> Node {
    Node { wireguard: Some(wireguard(n, false)), ..node(n, &[&format!("172.30.0.{n}/16")]) }
}

#[test]
fn wireguard_carries_both_families_and_accepts_only_the_peers_addresses() {
    for paths in ["wireguard", "vxlan, wireguard"] {
        let world = with_wireguard(paths);
        assert_eq!(peer(&world, "n2").0.as_deref(), Some("wireguard"));
        assert!(peer_row(&world, "n2").sealed);
        let routes = rows(&world, &["route 10.244.2.0/24", "route fd00:10:244:2::/64"]);
        assert!(
            routes.len() == 2 && routes.iter().all(|route| route.contains("dev tartan-wg")),
            "{routes:?}"
        );
        let device = query::wireguard_peers(&world);
        let key = wireguard(2, false).key;
        assert_eq!(device.peers[&key].endpoint, Some("172.30.0.2:8477".parse().unwrap()));
        assert_eq!(device.peers[&key].keepalive, 0);
        let ranges = ["10.244.2.0/24", "172.30.0.2/32", "fd00:10:244:2::/64"];
        assert_eq!(device.allowed, ranges.map(|range| (range.parse().unwrap(), key)).into());
    }
}

#[test]
fn wireguard_drops_a_peer_that_is_removed_or_has_no_key_of_its_own() {
    for update in [
        Update::Node(id(2), None),
        Update::Node(id(2), Some(Node { wireguard: None, ..wireguard_node(2) })),
        Update::Node(id(3), Some(Node { wireguard: wireguard_node(2).wireguard, ..wireguard_node(3) })),
    ] {
        let mut world = with_wireguard("wireguard");
        assert!(world.apply(update).unwrap().dirty.contains(&Scope::Peer(id(2))));
        let device = query::wireguard_peers(&world);
        assert!(device.peers.is_empty() && device.allowed.is_empty(), "{device:?}");
        assert_eq!(rows(&world, &["route 10.244.2.0/24 dev", "route 10.244.2.0/24 via"]), [""; 0]);
    }
}

#[test]
fn wireguard_follows_a_peer_behind_nat_only_while_it_answers() {
    let mut world = with_wireguard("wireguard");
    let behind = Node {
        addresses: vec!["192.168.0.2/24".parse().unwrap()],
        public_addresses: vec!["203.0.113.9".parse().unwrap()],
        ..wireguard_node(2)
    };
    world.apply(Update::Node(id(2), Some(behind))).unwrap();
    let device = query::wireguard_peers(&world);
    let key = wireguard(2, false).key;
    assert_eq!(device.peers[&key].endpoint, Some("203.0.113.9:8477".parse().unwrap()));
    assert!(device.peers[&key].keepalive > 0 && device.roaming.contains(&key));
    set_fault(&mut world, Path::WireGuard, Some(PathFault::NoAnswer));
    assert!(query::wireguard_peers(&world).roaming.is_empty());
}
