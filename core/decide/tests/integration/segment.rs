//! Tests for segments. A segment is a network whose pods share one Ethernet segment across all nodes, so a pod can move
//! to another node and keep its IP and MAC addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::{Key, Parts, Row, Ruleset};
use tartan_decide::query::add_result;
use tartan_decide::{
    AddressRequest, Attach, Choice, Loan, ProbeSummary, Refused, Reservation, Scope, SleevePeer, Update,
    World, query,
};
use tartan_model::{
    AttachmentKey, Bandwidth, Cidr, Mac, NetnsLocation, Node, NodeId, Path, PathFault, PublicKey, SleeveEnd,
    Uplink,
};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::network::Network;
use tartan_objects::object::{Object, parse};
use tartan_paths::PathState;

const SLEEVE: SleeveEnd = SleeveEnd { port: SleeveEnd::PORT, key: Some(PublicKey::from_bytes([7; 32])) };
const WEB: Mac = Mac::from_bytes([2, 0, 0, 0, 0, 5]);

fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 16])
}

fn node(n: u8) -> Node {
    Node {
        id: id(n),
        name: format!("n{n}").parse().unwrap(),
        addresses: vec![format!("172.30.0.{n}/16").parse().unwrap()],
        interfaces: tartan_model::Interfaces::default(),
        public_addresses: Vec::new(),
        nat: Vec::new(),
        mtu: 1500.try_into().unwrap(),
        labels: BTreeMap::new().into(),
        sleeve: Some(SLEEVE),
        unreachable: Some(Vec::new()),
        knows: 0,
        health: None,
        loans: None,
        wireguard: None,
    }
}

fn network(name: &str, spec: &str) -> Network {
    let text = format!(
        "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: {name}}}, spec: {{{spec}}}}}"
    );
    let Object::ClusterNetwork(object) = parse("test", &text).unwrap().remove(0) else { panic!() };
    object.resolve().unwrap()
}

/// Returns the World of n1 in a cluster of `nodes` nodes. Each node N owns the block 10.32.N.0/24.
fn world(nodes: u8, spec: &str) -> World {
    let mut world = world_before_sync(nodes, spec);
    world.apply(Update::InSync).unwrap();
    world
}

fn world_before_sync(nodes: u8, spec: &str) -> World {
    let mut world = World::new(id(1), "n1".parse().unwrap());
    let uplink = Uplink {
        name: "eth0".parse().unwrap(),
        mtu: 1500.try_into().unwrap(),
        addresses: node(1).addresses,
        public_addresses: Vec::new(),
        by_default_route: true,
        is_strict: false,
        preferred: None,
    };
    let network = network("default", &format!("preset: weave, encryption: preferred{spec}"));
    let mut updates = vec![
        Update::Uplink(Ok(uplink)),
        Update::Sleeve(Some(SLEEVE)),
        Update::LendsAddresses,
        Update::Network(network.name.clone(), Some(network.clone())),
    ];
    for n in 1..=nodes {
        updates.push(Update::Node(id(n), Some(node(n))));
        let block = format!("10.32.{n}.0/24").parse().unwrap();
        updates.push(Update::Block(network.name.clone(), block, Some(id(n))));
    }
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    world
}

fn key(pod: &str) -> AttachmentKey {
    AttachmentKey { container: pod.parse().unwrap(), interface: "eth0".parse().unwrap() }
}

/// Publishes a pod on node `n` with its IP address, MAC address and attach time. Returns the dirty scopes.
fn publish(world: &mut World, n: u8, pod: &str, entry: (&str, Mac, u64)) -> BTreeSet<Scope> {
    let (address, mac, since_ms) = entry;
    let published = PublishedEndpoint {
        pod: format!("default/{pod}").parse().unwrap(),
        network: "default".parse().unwrap(),
        addresses: [address.parse().unwrap()].into(),
        labels: Arc::default(),
        ports: Arc::default(),
        service_account: None,
        unhealthy: false,
        foreign_network: false,
        role: None,
        names: Vec::new(),
        mac: Some(mac),
        since_ms,
    };
    world.apply(Update::Endpoint(id(n), key(pod), Some(published))).unwrap().dirty
}

fn attach(world: &mut World, pod: &str, ips: &[&str]) -> Result<(), Refused> {
    let attach = Attach {
        key: key(pod),
        pod: format!("default/{pod}").parse().unwrap(),
        network: "default".parse().unwrap(),
        list: None,
        ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
        default_routes: BTreeSet::new(),
        netns: NetnsLocation { path: "/run/netns/x".into(), device: 4, inode: 7 },
        labels: BTreeMap::new(),
        link: "tt000000000001".parse().unwrap(),
        mac: WEB,
        since_ms: 1000,
        uid: None,
        host_ports: Vec::new(),
        bandwidth: Bandwidth::default(),
        container: None,
    };
    world.apply(Update::Attach(attach)).map(drop)
}

/// Returns the desired rows, as text, that start with one of the prefixes.
fn rows(world: &World, prefixes: &[&str]) -> Vec<String> {
    let (rows, _) = query::desired_state(world);
    let texts = rows.iter().map(ToString::to_string);
    texts.filter(|text| prefixes.iter().any(|table| text.starts_with(table))).collect()
}

fn set_fault(world: &mut World, n: u8, path: Path) {
    let state = PathState { fault: Some(PathFault::NoAnswer), mtu: None };
    world.apply(Update::PathState(id(n), path, state)).unwrap();
}

/// Returns the selected path to n2.
fn path(world: &World) -> Option<Path> {
    let rows = query::report_peers(world, |_| None, |_| ProbeSummary::default());
    rows.into_iter().find(|row| row.node.as_str() == "n2").unwrap().path
}

fn sleeve_peer(world: &World) -> SleevePeer {
    query::sleeve_setup(world).unwrap().peers.remove(&id(2)).unwrap()
}

#[test]
fn remote_pods_are_reached_through_bridge_ports() {
    let mut world = world(2, "");
    publish(&mut world, 2, "web", ("10.32.2.5", WEB, 1));
    assert_eq!(
        rows(&world, &["link tartan.", "link tartan0", "link tartan-l2"]),
        [
            "link tartan-l2 tun mac 02:01:01:01:01:01 mtu 1416 master tartan0 segment up",
            "link tartan.1 vxlan id 1 local 172.30.0.1 port 8472 mac 02:01:01:01:01:01 mtu 1416 master tartan0 segment up",
            "link tartan0 bridge mac 02:74:61:72:74:01 mtu 1416 nf_call segment up",
        ]
    );
    assert_eq!(
        rows(&world, &["address"]),
        [
            "address 169.254.1.1/32 dev tartan-sl",
            "address 10.32.0.1/32 dev tartan0",
            "address 10.32.1.0/32 dev tartan0",
        ]
    );
    assert_eq!(
        rows(&world, &["fdb", "portmac", "flood", "neighbor"]),
        [
            "fdb 02:00:00:00:00:05 dst 172.30.0.2 dev tartan.1",
            "fdb 02:02:02:02:02:02 dst 172.30.0.2 dev tartan.1",
            "portmac 02:00:00:00:00:05 port tartan.1 dev tartan0",
            "portmac 02:02:02:02:02:02 port tartan.1 dev tartan0",
            "flood dst 172.30.0.2 dev tartan.1",
            "neighbor 10.32.2.0 lladdr 02:02:02:02:02:02 dev tartan0",
            "neighbor 10.32.2.5 lladdr 02:00:00:00:00:05 dev tartan0",
        ]
    );
    assert_eq!(
        rows(&world, &["route"]),
        [
            "route 10.32.0.0/12 dev tartan0 src 10.32.1.0 metric 8400",
            "route 10.32.1.0/24 dev tartan0 src 10.32.1.0 metric 8400",
            "route 10.32.2.0/24 dev tartan0 src 10.32.1.0",
        ]
    );
    let stations: Vec<_> =
        query::stations(&world).map(|it| (it.mac, it.pod.map(ToString::to_string))).collect();
    let of_node = |n: u8| (Mac::of_node(&id(n)), None::<String>);
    assert_eq!(stations, [of_node(2), of_node(1), (WEB, Some("default/web".to_owned()))]);
}

#[test]
fn pod_subnet_covers_whole_segment() {
    let mut world = world(1, ", pools: [{cidr: 10.32.0.0/12}, {cidr: \"fd00:32::/48\"}]");
    let block = "fd00:32:0:1::/64".parse().unwrap();
    world.apply(Update::Block("default".parse().unwrap(), block, Some(id(1)))).unwrap();
    attach(&mut world, "web", &["10.32.1.7", "fd00:32:0:1::7"]).unwrap();
    let Some(Choice::Endpoint(choice)) = world.decide(&Scope::Endpoint(key("web"))).choice else { panic!() };
    let reported = add_result(&choice);
    let ips: Vec<_> = reported.ips.iter().map(|ip| format!("{} {}", ip.address, ip.gateway)).collect();
    assert_eq!(ips, ["10.32.1.7/12 10.32.0.1", "fd00:32:0:1::7/48 fe80::1"]);
    assert_eq!(choice.gateway_mac, Mac::GATEWAY);
}

#[test]
fn frames_fall_back_from_vxlan_to_sleeve_to_relay() {
    let mut world = world(2, "");
    publish(&mut world, 2, "web", ("10.32.2.5", WEB, 1));
    let known = sleeve_peer(&world);
    assert_eq!(known.macs, [WEB, Mac::of_node(&id(2))]);
    assert!(known.may_relay && !known.gets_floods);
    set_fault(&mut world, 2, Path::Vxlan);
    assert!(sleeve_peer(&world).gets_floods && query::sleeve_setup(&world).unwrap().has_segment);
    assert_eq!(
        rows(&world, &["fdb", "portmac", "flood", "route 10.32.2."]),
        [
            "fdb 02:02:02:02:02:02 dst 172.30.0.2 dev tartan.1",
            "portmac 02:00:00:00:00:05 port tartan-l2 dev tartan0",
            "portmac 02:02:02:02:02:02 port tartan-l2 dev tartan0",
            "route 10.32.2.0/24 dev tartan0 src 10.32.1.0",
            "route 10.32.2.0/24 via 10.32.2.0 dev tartan.1 onlink src 10.32.1.0 metric 8411",
        ]
    );
    [Path::Sleeve, Path::Relay].into_iter().for_each(|path| set_fault(&mut world, 2, path));
    assert_eq!(world.peers.unreachable(), [id(2)]);
    assert_eq!(path(&world), Some(Path::Vxlan), "the preferred path is used if all fail");
    let effects = world.apply(Update::Node(id(3), Some(node(3)))).unwrap();
    assert!(effects.dirty.contains(&Scope::Peer(id(2))));
    // The tunnel has found a relay path. Such a path can have two relays, so n3 does not need to reach n2 directly.
    world.apply(Update::PathState(id(2), Path::Relay, PathState::default())).unwrap();
    for unreachable in [Some(Vec::new()), Some(vec![id(2)])] {
        world.apply(Update::Node(id(3), Some(Node { unreachable, ..node(3) }))).unwrap();
        assert_eq!(path(&world), Some(Path::Relay));
    }
    assert!(sleeve_peer(&world).gets_floods);
}

#[test]
fn node_publishes_its_unreachable_peers() {
    let mut world = world(3, "");
    set_fault(&mut world, 3, Path::Sleeve);
    let published = |world: &World| world.decide(&Scope::Node).publish.unwrap().unreachable;
    assert_eq!(published(&world), Some(Vec::new()));
    let effects = world.apply(Update::Unreachable(world.peers.unreachable())).unwrap();
    assert!(effects.dirty.contains(&Scope::Node));
    assert_eq!(published(&world), Some(vec![id(3)]));
    world.apply(Update::Sleeve(None)).unwrap();
    assert_eq!(published(&world), None);
}

#[test]
fn most_recent_attach_determines_pod_location() {
    let mut world = world(3, "");
    let at = |world: &World| rows(world, &["fdb 02:00:00:00:00:05", "neighbor 10.32.2.5"]);
    publish(&mut world, 2, "web", ("10.32.2.5", WEB, 5));
    let behind = |n: u8| {
        [
            format!("fdb 02:00:00:00:00:05 dst 172.30.0.{n} dev tartan.1"),
            "neighbor 10.32.2.5 lladdr 02:00:00:00:00:05 dev tartan0".into(),
        ]
    };
    assert_eq!(at(&world), behind(2));
    publish(&mut world, 3, "web", ("10.32.2.5", WEB, 4));
    assert_eq!(at(&world), behind(2), "n3's entry is older");
    let dirty = publish(&mut world, 3, "web", ("10.32.2.5", WEB, 6));
    assert!([2, 3].iter().all(|n| dirty.contains(&Scope::Peer(id(*n)))), "{dirty:?}");
    assert_eq!(at(&world), behind(3));
    let remote: Vec<NodeId> =
        world.workloads.remote_endpoints(&world.networks, &world.ipam).map(|remote| remote.node).collect();
    assert_eq!(remote, [id(3)], "policies locate the pod on n3, although n2 owns the block");
    // This node's clock may be slow, so a new local pod gets a later timestamp than any conflicting remote entry.
    attach(&mut world, "other", &["10.32.1.9"]).unwrap();
    let since_ms = world.workloads.endpoint(&key("other")).unwrap().endpoint.since_ms;
    assert_eq!(since_ms, 1000);
    world.apply(Update::InterfaceDown(key("other"))).unwrap();
    publish(&mut world, 3, "other", ("10.32.1.9", WEB, 5000));
    attach(&mut world, "other", &["10.32.1.9"]).unwrap();
    assert_eq!(world.workloads.endpoint(&key("other")).unwrap().endpoint.since_ms, 5001);
}

#[test]
fn remote_pod_cannot_take_local_address_and_conflict_is_reported() {
    let mut world = world(2, "");
    attach(&mut world, "web", &["10.32.1.7"]).unwrap();
    let dirty = publish(&mut world, 2, "db", ("10.32.1.7", Mac::from_bytes([2, 0, 0, 0, 0, 6]), 9000));
    assert!(dirty.contains(&Scope::Endpoint(key("web"))));
    let at = "neighbor 10.32.1.7 lladdr 02:00:00:00:00:05 dev tartan0";
    assert_eq!(rows(&world, &["neighbor 10.32.1.7"]), [at]);
    let conditions = world.decide(&Scope::Endpoint(key("web"))).conditions;
    let conditions: Vec<_> = conditions.iter().map(|it| (it.code().as_str(), it.to_string())).collect();
    let text = "10.32.1.7 is used by default/web on n1 and default/db on n2; delete one of the pods";
    assert_eq!(conditions, [("AddressInUseTwice", text.to_owned())]);
    // A published endpoint cannot take over the gateway's IP or MAC address either.
    publish(&mut world, 2, "gateway", ("10.32.0.1", Mac::GATEWAY, 9000));
    assert_eq!(rows(&world, &["neighbor 10.32.0.1", "portmac 02:74"]), [""; 0]);
}

/// Only an entry with a MAC address is in the segment. Others make no scope dirty, so no decision may depend on them.
#[test]
fn entry_without_a_mac_address_is_no_duplicate() {
    let mut world = world(2, "");
    attach(&mut world, "web", &["10.32.1.7"]).unwrap();
    publish(&mut world, 2, "web", ("10.32.1.7", WEB, 9000));
    let moved = world.workloads.published_at(&id(2), &key("web")).unwrap().clone();
    let other = PublishedEndpoint { pod: "default/db".parse().unwrap(), mac: None, ..moved };
    world.apply(Update::Endpoint(id(2), key("db"), Some(other))).unwrap();
    assert_eq!(world.decide(&Scope::Endpoint(key("web"))).conditions, []);
}

fn request(address: &str) -> AddressRequest {
    AddressRequest {
        pod: "default/web".parse().unwrap(),
        uid: None,
        network: "default".parse().unwrap(),
        ips: vec![address.parse().unwrap()],
        only_ips: false,
    }
}

fn loan(address: &str) -> Loan {
    Loan { network: "default".parse().unwrap(), address: address.parse().unwrap() }
}

#[test]
fn moved_pod_borrows_its_address_from_block_owner() {
    let mut world = world(2, "");
    let (wanted, loan) = (request("10.32.2.5"), loan("10.32.2.5"));
    let loans = |world: &World| world.decide(&Scope::Network("default".parse().unwrap())).loans;
    let refused = query::admits_pod(&world, &wanted).unwrap_err();
    assert!(refused.is_temporary());
    assert_eq!(
        refused.to_string(),
        "10.32.2.5 is in a block of node n2, and cannot be borrowed: it is in use there, or that node is unreachable"
    );
    assert_eq!(attach(&mut world, "web", &["10.32.2.5"]), Err(refused));
    assert!(loans(&world).is_empty());
    world.apply(Update::Waiting([wanted.clone()].into())).unwrap();
    assert_eq!(loans(&world), std::slice::from_ref(&loan));
    assert!(world.decide(&Scope::Network("default".parse().unwrap())).claims.is_empty());
    world.apply(Update::Borrowed(loan.clone())).unwrap();
    assert_eq!((loans(&world), query::admits_pod(&world, &wanted)), (vec![], Ok(())));
    attach(&mut world, "web", &["10.32.2.5"]).unwrap();
    let addresses: Vec<IpAddr> =
        world.workloads.endpoints().flat_map(|it| it.endpoint.addresses.clone()).collect();
    assert_eq!(addresses, [loan.address]);
    // A loan is valid for one attach, and only while a pod is waiting for the address.
    world.apply(Update::InterfaceDown(key("web"))).unwrap();
    assert_eq!(loans(&world), std::slice::from_ref(&loan));
    world.apply(Update::Borrowed(loan.clone())).unwrap();
    world.apply(Update::Waiting(BTreeSet::new())).unwrap();
    assert!(matches!(query::admits_pod(&world, &wanted), Err(Refused::NotLent { .. })));
}

#[test]
fn docker_can_reserve_borrowed_address() {
    let mut world = world(2, "");
    let loan = loan("10.32.2.5");
    let wanted = Reservation { pool: "10.32.0.0/12".parse().unwrap(), address: Some(loan.address) };
    assert!(matches!(world.reserve(&wanted), Err(Refused::NotLent { .. })));
    world.apply(Update::Reserving([wanted.clone()].into())).unwrap();
    assert_eq!(world.decide(&Scope::Network("default".parse().unwrap())).loans, std::slice::from_ref(&loan));
    world.apply(Update::Borrowed(loan)).unwrap();
    let (_, address, _) = world.reserve(&wanted).unwrap();
    assert_eq!(address.to_string(), "10.32.2.5/12", "the container reaches the whole segment");
}

#[test]
fn only_free_local_addresses_are_lent() {
    let mut world = world(2, "");
    attach(&mut world, "web", &["10.32.1.7"]).unwrap();
    let is_lent = |world: &mut World, address: &str| {
        world.apply(Update::Lend(loan(address))).unwrap();
        world.ipam.is_lent(&loan(address))
    };
    let answers = ["10.32.1.7", "10.32.1.8", "10.32.1.0", "10.32.2.8"].map(|it| is_lent(&mut world, it));
    assert_eq!(answers, [false, true, false, false], "in use, free, the node's own, another node's");
    assert!(matches!(attach(&mut world, "db", &["10.32.1.8"]), Err(Refused::NotFree(_))));
    let refused = query::admits_pod(&world, &request("10.32.1.8")).unwrap_err();
    assert!(refused.is_temporary(), "the pod may be moving back to this node: {refused}");
    world.apply(Update::LoanEnded(loan("10.32.1.8"))).unwrap();
    assert_eq!(query::admits_pod(&world, &request("10.32.1.8")), Ok(()));
    attach(&mut world, "db", &["10.32.1.8"]).unwrap();
}

/// Masquerading makes the remote pod's replies return through the node at which the connection entered.
#[test]
fn external_traffic_to_remote_pods_is_masqueraded() {
    let mut world = world(2, "");
    let egress = |world: &World| {
        let Some(Choice::Node(choice)) = world.decide(&Scope::Node).choice else { panic!() };
        choice.egress.unwrap()
    };
    let out = egress(&world);
    world.apply(Update::Lend(loan("10.32.1.8"))).unwrap();
    assert_eq!(egress(&world), out, "the rules must not grow with the number of moved pods");
    world.apply(Update::Waiting([request("10.32.2.6")].into())).unwrap();
    world.apply(Update::Borrowed(loan("10.32.2.6"))).unwrap();
    for (pod, address) in [("web", "10.32.1.7"), ("guest", "10.32.2.6")] {
        attach(&mut world, pod, &[address]).unwrap();
    }
    let local = rows(&world, &["element inet local_"]);
    let is_masqueraded = |from: &str, to: &str| {
        let is_local = local.contains(&format!("element inet local_ipv4 {to}"));
        let (from, to): (IpAddr, IpAddr) = (from.parse().unwrap(), to.parse().unwrap());
        let has = |pairs: &[(Cidr, Cidr)]| pairs.iter().any(|(a, b)| a.contains(from) && b.contains(to));
        has(&out.masquerade) && !has(&out.no_masquerade) && !is_local
    };
    assert!(is_masqueraded("192.0.2.9", "10.32.2.5") && is_masqueraded("192.0.2.9", "10.32.1.8"));
    for pod in ["10.32.1.7", "10.32.2.6"] {
        assert!(
            !is_masqueraded("192.0.2.9", pod),
            "a local pod sees the client's address, even if its own is borrowed"
        );
    }
    assert!(!is_masqueraded("10.32.1.7", "10.32.2.5"));
    assert!(is_masqueraded("10.32.1.7", "192.0.2.9"), "outbound traffic is masqueraded as usual");
}

#[test]
fn open_vswitch_gets_same_destinations_as_kernel_vxlan() {
    let mut world = world(3, ", paths: [vxlan, sleeve], vxlan: {driver: openvswitch}");
    publish(&mut world, 2, "web", ("10.32.2.5", WEB, 1));
    publish(&mut world, 3, "db", ("10.32.3.5", Mac::from_bytes([2, 0, 0, 0, 0, 6]), 1));
    set_fault(&mut world, 3, Path::Vxlan);
    assert_eq!(rows(&world, &["fdb", "flood"]), [""; 0]);
    let port = "link tartan.1 veth mac 02:01:01:01:01:01 mtu 1416 master tartan0 segment up";
    assert_eq!(rows(&world, &["link tartan.1"]), [port]);
    let setup = query::datapath(&world).unwrap();
    let [n2, n3]: [IpAddr; 2] = ["172.30.0.2", "172.30.0.3"].map(|it| it.parse().unwrap());
    let stations = [(WEB, n2), (Mac::of_node(&id(2)), n2), (Mac::of_node(&id(3)), n3)];
    assert_eq!(setup.remote_macs, BTreeMap::from(stations));
    assert_eq!((setup.flood_targets, setup.link.as_str()), (BTreeSet::from([n2]), "tartan.1"));
    assert_eq!(query::datapath(&self::world(2, "")), None);
}

#[test]
fn conflicting_segment_settings_are_rejected() {
    let world = world(1, "");
    let conflict = |spec: &str| {
        let other = network("other", &format!("pools: [{{cidr: 10.90.0.0/16}}], {spec}"));
        query::conflicts(&world, &[other], &[]).map(|(_, conflict)| conflict.to_string())
    };
    let second = "network default already spans all nodes at layer 2, and only one network can; set attachment: routed";
    assert_eq!(conflict("preset: weave, vxlan: {vni: 2}").as_deref(), Some(second));
    assert_eq!(conflict("preset: weave, vxlan: {vni: 2}, attachment: routed"), None);
    let driver = conflict("preset: weave, vxlan: {vni: 2, driver: openvswitch}").unwrap();
    assert!(
        driver.starts_with("UDP port 8472 is already used by network default, which has a different"),
        "{driver}"
    );
    let direct = conflict("preset: weave, vxlan: {vni: 2}, paths: [direct]").unwrap();
    assert!(direct.starts_with("path direct carries no Ethernet frames"), "{direct}");
}

#[test]
fn a_segment_gets_the_bridge_table_before_the_initial_sync() {
    let mut world = world_before_sync(2, "");
    for is_in_sync in [false, true] {
        let rows = tartan_decide::lower(&world.decide(&Scope::Node).choice.unwrap(), None);
        let Some(Row::Ruleset(wanted)) = rows.iter().find(|row| row.key() == Key::Ruleset) else {
            panic!("{rows:?}")
        };
        assert_eq!(wanted.parts.is_some(), is_in_sync);
        let without_table = Ruleset::of(Parts { no_bridged_pods: true, ..Parts::default() });
        let parts = wanted.parts.or(wanted.added_to(&without_table).parts).unwrap();
        assert!(parts.needs(TableFamily::Bridge, false), "{wanted:?}");
        world.apply(Update::InSync).unwrap();
    }
}

/// Returns the fixed addresses in this node's entry, or `None` if the entry leaves those of the previous agent in place.
fn published_fixed(world: &mut World) -> Option<Vec<IpAddr>> {
    drop(world.finish_batch());
    let node = world.decide(&Scope::Node).publish.unwrap();
    Some(node.loans?.fixed)
}

#[test]
fn a_fixed_address_is_given_up_when_a_peer_takes_it_or_its_network_is_deleted() {
    for is_taken in [true, false] {
        let fixed: Vec<IpAddr> = vec!["10.32.2.53".parse().unwrap()];
        let loans = tartan_model::AddressLoans { fixed: fixed.clone(), ..Default::default() };
        let mut world = world_before_sync(3, "");
        world.apply(Update::Node(id(1), Some(Node { loans: Some(Box::new(loans)), ..node(1) }))).unwrap();
        world.apply(Update::InSync).unwrap();
        assert_eq!(published_fixed(&mut world), Some(fixed));
        if is_taken {
            publish(&mut world, 3, "dns", ("10.32.2.53", WEB, 2000));
        } else {
            world.apply(Update::Network("default".parse().unwrap(), None)).unwrap();
        }
        assert_eq!(published_fixed(&mut world), Some(Vec::new()), "{is_taken}");
    }
}
