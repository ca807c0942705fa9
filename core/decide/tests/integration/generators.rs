//! Shared test fixtures, and proptest strategies that generate random updates.
//!
//! The strategies use only a few nodes, networks, blocks and pods, so that updates often affect the same object.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use proptest::prelude::*;
use tartan_decide::{
    AddressRequest, Attach, Choice, Description, EgressRules, Loan, PeerEncryption, Reservation, Scope,
    Update, World,
};
use tartan_model::{
    AttachmentKey, Bandwidth, Cidr, Cipher, Container, Encryption, Family, HostPort, InterfaceAddress, Mac,
    Mtu, NatAddress, NetnsLocation, NetworkName, NoUplink, Node, NodeId, Path, PathFault, Port, Protocol,
    PublicKey, RateLimit, RouterLink, Runtime, SleeveEnd, Uplink, WireGuardEnd,
};
use tartan_objects::calico::AddressAnnotations;
use tartan_objects::core_v1::{NamespaceObject, PodObject};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::istio::PROXY_LABEL;
use tartan_objects::istio::routes::{MeshRoute, RouteKey, RouteKind, RouteRules};
use tartan_objects::label::Labels;
use tartan_objects::network::{ClusterNetwork, Network, VxlanDriver};
use tartan_objects::object::{Object, ObjectKey, ObjectKind, parse};
use tartan_objects::service::Backend;
use tartan_paths::PathState;

use crate::service_generators::{service_updates, without_impossible};

/// The number of the local node, `n1`.
pub(crate) const THIS: u8 = 1;

pub(crate) fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 16])
}

pub(crate) fn world() -> World {
    World::new(id(THIS), "n1".parse().unwrap())
}

pub(crate) fn address(n: u8, family: u8) -> InterfaceAddress {
    let text = if family == 4 { format!("172.30.0.{n}/16") } else { format!("fd00:30::{n}/64") };
    text.parse().unwrap()
}

pub(crate) fn node(n: u8, families: &[u8]) -> Node {
    Node {
        id: id(n),
        name: format!("n{n}").parse().unwrap(),
        addresses: families.iter().map(|family| address(n, *family)).collect(),
        interfaces: tartan_model::Interfaces::default(),
        public_addresses: Vec::new(),
        nat: Vec::new(),
        mtu: Mtu::try_from(1500).unwrap(),
        labels: BTreeMap::new().into(),
        sleeve: Some(sleeve(n.is_multiple_of(2))),
        unreachable: n.is_multiple_of(2).then(|| if n == 4 { vec![id(2)] } else { Vec::new() }),
        knows: u32::from(n.is_multiple_of(2)),
        health: None,
        loans: None,
        wireguard: if n > 2 { Some(wireguard(n, n == 4)) } else { None },
    }
}

pub(crate) fn wireguard(n: u8, has_ipsec: bool) -> WireGuardEnd {
    WireGuardEnd { port: WireGuardEnd::PORT, key: PublicKey::from_bytes([n; 32]), has_ipsec }
}

/// Returns a node's settings for the sleeve (the agent's userspace UDP tunnel), with or without an encryption key.
fn sleeve(has_key: bool) -> SleeveEnd {
    SleeveEnd { port: SleeveEnd::PORT, key: has_key.then_some(PublicKey::from_bytes([7; 32])) }
}

/// Generates updates that affect the paths to other nodes: probe results, encryption state and tunnel settings.
fn path_updates() -> impl Strategy<Value = Update> {
    let path = prop_oneof![
        Just(Path::Direct),
        Just(Path::Vxlan),
        Just(Path::Sleeve),
        Just(Path::Relay),
        Just(Path::WireGuard)
    ];
    let fault = prop_oneof![Just(PathFault::NoAnswer), Just(PathFault::LargePacketsLost)];
    let state = (prop::option::of(fault), prop::option::of(Just(Mtu::IPV6_MIN)));
    let state = (2u8..5, path, state)
        .prop_map(|(n, path, (fault, mtu))| Update::PathState(id(n), path, PathState { fault, mtu }));
    let seal = (2u8..5, 0u8..4).prop_map(|(n, kind)| {
        let (sleeve, vxlan) = (Some(Cipher::Aes256Gcm), Some(Cipher::Aes256Gcm));
        let seal = match kind {
            0 => None,
            1 => Some(PeerEncryption { no_keys: Some("wrong password".into()), ..PeerEncryption::default() }),
            2 => {
                Some(PeerEncryption { sleeve, no_ipsec: Some("no ESP".into()), ..PeerEncryption::default() })
            }
            _ => Some(PeerEncryption { sleeve, vxlan, ..PeerEncryption::default() }),
        };
        Update::PeerEncryption(id(n), seal)
    });
    let own = prop::option::of(any::<bool>()).prop_map(|end| Update::Sleeve(end.map(sleeve)));
    let unreachable = prop::collection::vec((2u8..5).prop_map(id), 0..2).prop_map(Update::Unreachable);
    let device = prop::option::of(any::<bool>())
        .prop_map(|ipsec| Update::WireGuard(ipsec.map(|it| wireguard(THIS, it))));
    prop_oneof![3 => state, 2 => device, 2 => seal, 2 => own, 1 => unreachable]
}

pub(crate) fn uplink(families: &[u8], mtu: u32) -> Uplink {
    Uplink {
        name: "eth0".parse().unwrap(),
        mtu: Mtu::try_from(mtu).unwrap(),
        addresses: families.iter().map(|family| address(THIS, *family)).collect(),
        public_addresses: Vec::new(),
        by_default_route: true,
        is_strict: false,
        preferred: None,
    }
}

/// Varies a node's location: 0 moves it to another subnet, 1 puts it behind a NAT that other nodes share, and any other
/// value leaves it unchanged.
pub(crate) fn with_location(node: Node, location: u8) -> Node {
    match location {
        0 => Node {
            addresses: node.addresses.iter().map(|address| in_other_subnet(*address)).collect(),
            ..node
        },
        1 => Node { public_addresses: vec!["203.0.113.1".parse().unwrap()], ..node },
        _ => node,
    }
}

pub(crate) fn in_other_subnet(address: InterfaceAddress) -> InterfaceAddress {
    let text = address.to_string();
    text.replace("172.30.0.", "172.29.0.").replace("fd00:30::", "fd00:29::").parse().unwrap()
}

pub(crate) fn network(name: &str, pools: &str, vni: u32, attachment: &str) -> Network {
    let text = format!(
        "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: {name}}}, \
         spec: {{pools: [{pools}], vxlan: {{vni: {vni}}}, {attachment}}}}}"
    );
    let Object::ClusterNetwork(object) = parse("test", &text).unwrap().remove(0) else { panic!() };
    ClusterNetwork::resolve(&object).unwrap()
}

pub(crate) fn block(network: usize, family: u8, n: u8) -> Cidr {
    match family {
        4 => format!("10.{}.{n}.0/29", 10 + network),
        _ => format!("fd00:{}:0:{n}::/64", 10 + network),
    }
    .parse()
    .unwrap()
}

pub(crate) fn name(network: usize) -> NetworkName {
    ["blue", "red"][network].parse().unwrap()
}

pub(crate) fn key(n: u8) -> AttachmentKey {
    AttachmentKey { container: format!("c{n}").parse().unwrap(), interface: "eth0".parse().unwrap() }
}

/// Returns a mapping from TCP port `8000 + n` on the node to port 80. Two pods may request the same host port.
pub(crate) fn host_port(n: u8) -> HostPort {
    let port = |number| Port::new(number).unwrap();
    HostPort { protocol: Protocol::Tcp, port: port(8000 + u16::from(n)), address: None, to: port(80) }
}

/// Returns a request to attach pod `n`. `link` numbers the host-side interface and also selects the optional settings.
pub(crate) fn attach(n: u8, network: usize, link: u32) -> Update {
    Update::Attach(Attach {
        key: key(n),
        pod: format!("default/p{n}").parse().unwrap(),
        network: name(network),
        list: None,
        ips: if link.is_multiple_of(4) {
            vec![block(network, 4, 3).nth(2 + u128::from(n)).unwrap()]
        } else {
            Vec::new()
        },
        default_routes: if link % 8 < 2 { BTreeSet::from([Family::Ipv4]) } else { BTreeSet::new() },
        netns: match container(link).map(|container| container.runtime) {
            Some(Runtime::Docker) => NetnsLocation::unmade("/run/netns/x".into()),
            _ => NetnsLocation { path: "/run/netns/x".into(), device: 4, inode: 1 + u64::from(n) },
        },
        labels: link.is_multiple_of(2).then(|| (PROXY_LABEL.into(), "envoy".into())).into_iter().collect(),
        link: format!("tt{link:012x}").parse().unwrap(),
        mac: mac(n),
        since_ms: u64::from(link % 4),
        uid: None,
        host_ports: if link.is_multiple_of(3) { vec![host_port(n % 2)] } else { Vec::new() },
        bandwidth: Bandwidth {
            ingress: link.is_multiple_of(5).then_some(RateLimit { rate: 1_000_000, burst: None }),
            egress: None,
        },
        container: container(link),
    })
}

/// Returns Docker or podman container details for some values of `link`. Most values give `None`, which is a CNI pod.
fn container(link: u32) -> Option<Container> {
    let runtime = match link % 7 {
        0 => Runtime::Docker,
        1 => Runtime::Podman,
        _ => return None,
    };
    Some(Container {
        names: vec!["db".parse().unwrap()],
        awaits_labels: link.is_multiple_of(2),
        is_unhealthy: link.is_multiple_of(3),
        ..Container::new(runtime)
    })
}

/// Generates the details that Docker and podman report about a container after it was added.
fn container_updates() -> impl Strategy<Value = Update> {
    (0u8..6, 0u8..3).prop_map(|(n, kind)| {
        if kind == 0 {
            let place = NetnsLocation { path: "/run/netns/x".into(), device: 4, inode: 99 };
            return Update::MovedIntoContainer(key(n), place, "eth1".parse().unwrap());
        }
        let description = Description {
            other_networks: tartan_model::OtherNetworks::Foreign,
            pod: format!("default/p{kind}").parse().unwrap(),
            labels: [("app".into(), format!("a{kind}"))].into(),
            names: Vec::new(),
        };
        Update::Described(key(n), description)
    })
}

/// Returns the MAC address of pod `n`, which is the same on every node.
fn mac(n: u8) -> Mac {
    Mac::local([0, 0, 0, 0, 0, n])
}

/// Generates updates for lending addresses between nodes. Pods may request the same addresses.
fn loan_updates() -> impl Strategy<Value = Update> {
    (0u8..4, 0usize..2, 0u8..4, 2u128..4).prop_map(|(kind, at, n, position)| {
        let loan = Loan { network: name(at), address: block(at, 4, n).nth(position).unwrap() };
        match kind {
            0 => Update::LendsAddresses,
            1 => Update::Lend(loan),
            2 => Update::LoanEnded(loan),
            _ => Update::Borrowed(loan),
        }
    })
}

/// Returns the address request of a waiting pod. If `requested_block` is set, the pod wants a specific address in it.
pub(crate) fn request(n: u8, network: usize, requested_block: Option<u8>) -> AddressRequest {
    AddressRequest {
        pod: format!("default/p{n}").parse().unwrap(),
        uid: None,
        network: name(network),
        ips: requested_block.and_then(|n| block(network, 4, n).nth(2)).into_iter().collect(),
        only_ips: false,
    }
}

/// Returns network number `at` (blue or red). `pools` selects one of six pool layouts.
pub(crate) fn sample_network(at: usize, pools: u8, attachment: &str) -> Network {
    let v4 = format!("{{cidr: 10.{}.0.0/16, blockSize: 29}}", 10 + at);
    let v6 = format!("{{cidr: \"fd00:{}::/48\", blockSize: 64}}", 10 + at);
    let pools = match pools {
        0 => v4,
        1 => v6,
        2 => format!("{v4}, {v6}"),
        // Always uses blue's range, so the two networks can conflict.
        3 => "{cidr: 10.10.0.0/16, blockSize: 29}".into(),
        // Limits the range of blocks, and reserves blocks both outside the limits (for n1) and inside (for n1 and n2).
        4 => format!(
            "{{cidr: 10.{0}.0.0/16, blockSize: 29, firstBlock: 10.{0}.2.0/29, lastBlock: 10.{0}.3.0/29, reservations: \
             [{{node: n1, block: 10.{0}.1.0/29}}, {{node: n2, block: 10.{0}.2.0/29}}, {{node: n1, block: 10.{0}.2.8/29}}]}}",
            10 + at
        ),
        // Overlaps the nodes' underlay subnet.
        _ => "{cidr: 172.16.0.0/12, blockSize: 24}".into(),
    };
    let mut network = network(["blue", "red"][at], &pools, 1 + at as u32, attachment);
    network.masquerade = attachment.contains("routed") || at == 0;
    if network.is_segment() && network.encryption == Encryption::Off {
        network.vxlan.driver = VxlanDriver::Openvswitch;
    }
    if at == 0 {
        network.masquerade_exempt =
            ["192.168.0.0/16", "10.0.0.0/8", "fd00::/8"].map(|range| range.parse().unwrap()).into();
    }
    network
}

/// Returns the node's egress rules, or `None` if they are not decided yet.
pub(crate) fn egress_rules(world: &World) -> Option<EgressRules> {
    match world.decide(&Scope::Node).choice {
        Some(Choice::Node(node)) => node.egress,
        _ => None,
    }
}

/// Returns true if a (source range, destination range) pair matches the two addresses.
pub(crate) fn matches_any_pair(pairs: &[(Cidr, Cidr)], from: IpAddr, to: IpAddr) -> bool {
    pairs.iter().any(|(a, b)| a.contains(from) && b.contains(to))
}

pub(crate) fn are_disjoint(pairs: &[(Cidr, Cidr)]) -> bool {
    let overlap =
        |one: &(Cidr, Cidr), other: &(Cidr, Cidr)| one.0.overlaps(&other.0) && one.1.overlaps(&other.1);
    pairs.iter().enumerate().all(|(at, one)| !pairs[at + 1..].iter().any(|other| overlap(one, other)))
}

pub(crate) fn network_settings() -> impl Strategy<Value = &'static str> {
    prop_oneof![
        Just("attachment: routed"),
        Just("attachment: bridge"),
        Just("attachment: routed, paths: [direct]"),
        Just("attachment: bridge, paths: [direct, vxlan]"),
        Just("attachment: bridge, paths: [vxlan, sleeve]"),
        Just("attachment: routed, paths: [direct, vxlan, sleeve], encryption: preferred"),
        Just("attachment: routed, paths: [sleeve], encryption: required"),
        Just("attachment: routed, paths: [wireguard, vxlan], authentication: nodeKeys, encryption: required"),
        Just("preset: canal"),
        Just("preset: canal, services: true"),
        Just("preset: weave, encryption: preferred, services: true"),
        Just("preset: canal, serviceMesh: true"),
        Just("preset: calico"),
        Just("preset: weave, encryption: preferred"),
        Just("preset: weave, paths: [vxlan, relay], encryption: required"),
        Just("preset: weave, paths: [vxlan], encryption: off"),
    ]
}

pub(crate) fn families() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![Just(vec![4]), Just(vec![6]), Just(vec![4, 6])]
}

pub(crate) fn labels(text: &str) -> Labels {
    serde_json::from_value(serde_json::json!({"app": text})).unwrap()
}

pub(crate) fn namespace(text: &str) -> NamespaceObject {
    NamespaceObject { labels: labels(text), addresses: None }
}

/// Generates updates that create, change or delete user-defined objects.
pub(crate) fn object_updates() -> impl Strategy<Value = Update> {
    let policy = |n: u8| {
        let text = format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: p}}, \
             spec: {{podSelector: {{matchLabels: {{app: a{n}}}}}}}}}"
        );
        let Object::NetworkPolicy(policy) = parse("test", &text).unwrap().remove(0) else { panic!() };
        Arc::new(policy)
    };
    let peer = |n: u8| {
        let text = format!(
            "{{apiVersion: projectcalico.org/v3, kind: BGPPeer, metadata: {{name: p}}, \
             spec: {{peerSelector: all(), filters: [f{n}]}}}}"
        );
        Arc::new(parse("test", &text).unwrap().remove(0))
    };
    let pool = |n: u8| {
        // These ranges are also the pools of blue and red, so pods may already have addresses in them.
        let spec = [
            "cidr: 10.10.0.0/16, blockSize: 29, natOutgoing: true, vxlanMode: CrossSubnet",
            "cidr: 10.11.0.0/16, blockSize: 29, disabled: true, vxlanMode: Always",
        ][usize::from(n)];
        Arc::new(calico("IPPool", "p", spec))
    };
    let restricted_pool = |n: u8| {
        let spec = ["namespaceSelector: app == 'a1'", "assignmentMode: Manual"][usize::from(n)];
        let spec = format!("cidr: 10.11.0.0/16, blockSize: 29, {spec}");
        Arc::new(calico("IPPool", "q", &spec))
    };
    let reservation = |n: u8| {
        let spec = format!("reservedCIDRs: [10.10.{n}.0/28, 10.1{n}.3.4]");
        Arc::new(calico("IPReservation", "p", &spec))
    };
    let rules = |n: u8| {
        let spec = ["ipCooldownSeconds: 60", "maxBlocksPerHost: 1, ipCooldownSeconds: 60"][usize::from(n)];
        Arc::new(calico("IPAMConfiguration", "default", spec))
    };
    let labels = |n: u8| labels(&format!("a{n}"));
    let namespace = |n: u8| namespace(&format!("a{n}"));
    (0u8..9, prop::option::of(0u8..2)).prop_map(move |(kind, variant)| match kind {
        0 => Update::Policy("default/p".parse().unwrap(), variant.map(policy)),
        1 => Update::Namespace("default".parse().unwrap(), variant.map(namespace)),
        2 => Update::ServiceAccount("default/s".parse().unwrap(), variant.map(labels)),
        3 => Update::Object(ObjectKey::new(ObjectKind::BgpPeer, "p").unwrap(), variant.map(peer)),
        4 => Update::Object(ObjectKey::new(ObjectKind::IpPool, "p").unwrap(), variant.map(pool)),
        5 => {
            Update::Object(ObjectKey::new(ObjectKind::IpReservation, "p").unwrap(), variant.map(reservation))
        }
        6 => Update::Object(
            ObjectKey::new(ObjectKind::IpamConfiguration, "default").unwrap(),
            variant.map(rules),
        ),
        7 => Update::Object(ObjectKey::new(ObjectKind::IpPool, "q").unwrap(), variant.map(restricted_pool)),
        _ => {
            let annotations = || {
                let ipv4_pools = Some(vec!["q".to_owned()]);
                Box::new(AddressAnnotations { ipv4_pools, ..AddressAnnotations::default() })
            };
            let pod = |n: u8| PodObject {
                labels: Arc::new(labels(n)),
                addresses: (n == 1).then(annotations),
                ..PodObject::default()
            };
            Update::Pod("default/p1".parse().unwrap(), variant.map(pod))
        }
    })
}

/// Parses a Calico object and gives it the label `is: <name>`.
pub(crate) fn calico(kind: &str, name: &str, spec: &str) -> Object {
    let text = format!(
        "{{apiVersion: projectcalico.org/v3, kind: {kind}, metadata: {{name: {name}, labels: {{is: {name}}}}}, \
         spec: {{{spec}}}}}"
    );
    parse("test", &text).unwrap().remove(0)
}

/// Calico policy objects as (kind, name, two alternative specs). Each object gets the label `is: <name>`.
const POLICY_OBJECTS: [(&str, &str, [&str; 2]); 11] = [
    ("GlobalNetworkSet", "s", ["nets: [10.10.0.0/16, 198.51.100.7]", "nets: [198.51.100.0/24]"]),
    ("Tier", "t", ["order: 7, defaultAction: Pass", "order: 2000000"]),
    (
        "GlobalNetworkPolicy",
        "p",
        [
            "tier: t, ingress: [{action: Allow, source: {selector: is == 's'}}]",
            "tier: t, types: [Ingress, Egress], ingress: [{action: Log}, {action: Deny, source: {selector: is == 's'}}], \
             egress: [{action: Pass, protocol: TCP, source: {ports: [4444]}}]",
        ],
    ),
    (
        "GlobalNetworkPolicy",
        "q",
        [
            "selector: is == 'h', applyOnForward: true, ingress: [{action: Allow, source: {selector: is == 's'}}]",
            "selector: is == 'h', applyOnForward: true, preDNAT: true, ingress: [{action: Deny, protocol: TCP}]",
        ],
    ),
    (
        "GlobalNetworkPolicy",
        "r",
        [
            "selector: has(is), applyOnForward: true, doNotTrack: true, ingress: [{action: Allow}]",
            "selector: is == 'i', ingress: [{action: Allow, http: {methods: [GET]}}]",
        ],
    ),
    (
        "GlobalNetworkPolicy",
        "e",
        [
            "egress: [{action: Allow, destination: {domains: ['*.example.com']}}]",
            "egress: [{action: Allow, destination: {services: {name: s0, namespace: default}}}]",
        ],
    ),
    (
        "GlobalNetworkPolicy",
        "c",
        [
            "ingress: [{action: Allow, protocol: TCP, http: {methods: [GET]}}]",
            "ingress: [{action: Allow, source: {serviceAccounts: {names: [s]}}}]",
        ],
    ),
    ("HostEndpoint", "h", ["node: n1, interfaceName: '*'", "node: n1, expectedIPs: [172.30.0.1]"]),
    ("HostEndpoint", "i", ["node: n1, interfaceName: eth0, profiles: [x]", "node: n2, interfaceName: eth0"]),
    (
        "KubeControllersConfiguration",
        "default",
        ["controllers: {node: {hostEndpoint: {autoCreate: Enabled}}}", "controllers: {}"],
    ),
    ("FelixConfiguration", "node.n1", ["failsafeInboundHostPorts: []", "failsafeOutboundHostPorts: []"]),
];

/// Generates updates that create, change or delete one of the `POLICY_OBJECTS`.
pub(crate) fn policy_object_updates() -> impl Strategy<Value = Update> {
    (0..POLICY_OBJECTS.len(), prop::option::of(0usize..2)).prop_map(|(at, variant)| {
        let (kind, name, specs) = POLICY_OBJECTS[at];
        let Object::Policy(object) = calico(kind, name, specs[variant.unwrap_or_default()]) else { panic!() };
        Update::PolicyObject(object.kind(), object.name(), variant.map(|_| Arc::new(object)))
    })
}

pub(crate) fn published_endpoint(n: u8, at: usize, address: u8) -> PublishedEndpoint {
    PublishedEndpoint {
        pod: format!("default/p{n}").parse().unwrap(),
        network: name(at),
        addresses: [block(at, 4, address % 4).nth(2).unwrap()].into(),
        labels: Arc::new(labels("x")),
        ports: Arc::default(),
        service_account: None,
        unhealthy: false,
        foreign_network: false,
        role: None,
        names: Vec::new(),
        mac: None,
        since_ms: 0,
    }
}

/// Generates the endpoints that nodes publish for their pods, including some with addresses that the node does not own.
pub(crate) fn endpoint_updates() -> impl Strategy<Value = Update> {
    let since = prop::option::of(0u64..4);
    (1u8..5, 0u8..6, prop::option::of((0usize..2, 0u8..4, since))).prop_map(|(node, n, entry)| {
        let endpoint = |(at, address, since): (usize, u8, Option<u64>)| PublishedEndpoint {
            mac: since.map(|_| mac(n)),
            since_ms: since.unwrap_or(0),
            ..published_endpoint(n, at, address)
        };
        Update::Endpoint(id(node), key(n), entry.map(endpoint))
    })
}

/// Generates changes of this node's surroundings and of its blocks.
fn node_updates() -> impl Strategy<Value = Update> {
    let choices = |(at, n, is_set): (usize, u8, bool)| {
        let count = usize::from(is_set);
        let address = IpAddr::from([203, 0, 113, n]);
        let labels = BTreeMap::from([("topology.kubernetes.io/zone".to_owned(), format!("z{n}"))]);
        let link =
            RouterLink { name: "eth1".parse().unwrap(), addresses: vec!["172.28.0.1/16".parse().unwrap()] };
        let block = block(at, 4, n);
        prop::sample::select(vec![
            Update::GossipsAt(Port::new(8000 + u16::from(n)).unwrap()),
            Update::Resolvers(vec![address; count]),
            Update::ClusterResolvers(vec![address; count]),
            Update::OwnLabels(labels.clone()),
            Update::Nat(vec![NatAddress { address, is_forwarded: at == 0, neighbors: Vec::new() }; count]),
            Update::RouterLinks(vec![link; count]),
            Update::PodCidrs(vec![block; count]),
            Update::UnmigratedNode("old".parse().unwrap(), is_set.then_some(labels)),
            Update::CalicoBlock("b".into(), is_set.then(|| (block, "old".parse().ok()))),
            Update::RunningPod("default/p1".parse().unwrap(), vec![block.nth(3).unwrap(); count]),
            Update::ServiceBackends(
                "default/s0".parse().unwrap(),
                is_set.then(|| vec![Backend { address, protocol: 6, port: Some(80) }]),
            ),
            Update::MeshRoute(
                RouteKey {
                    namespace: "default".parse().unwrap(),
                    kind: RouteKind::HttpRoute,
                    name: "r".parse().unwrap(),
                },
                is_set.then(|| Arc::new(MeshRoute::Rules(RouteRules::default()))),
            ),
            Update::StoresLoans(7),
            Update::Returning(name(at), block),
            Update::Returned(name(at), block),
            Update::NotReturned(name(at), block),
            Update::LeftCluster,
        ])
    };
    (0usize..2, 0u8..4, any::<bool>()).prop_flat_map(choices)
}

pub(crate) fn any_update() -> impl Strategy<Value = Update> {
    prop_oneof![
        1 => Just(Update::Uplink(Err(NoUplink::DefaultRoute))),
        3 => (families(), prop_oneof![Just(1500u32), Just(9000)]).prop_map(|(f, m)| Update::Uplink(Ok(uplink(&f, m)))),
        3 => (2u8..5, families(), 0u8..5).prop_map(|(n, f, location)| Update::Node(id(n), Some(with_location(node(n, &f), location)))),
        1 => (2u8..5).prop_map(|n| Update::Node(id(n), None)),
        4 => (0usize..2, 0u8..6, network_settings())
            .prop_map(|(at, pools, settings)| Update::Network(name(at), Some(sample_network(at, pools, settings)))),
        1 => (0usize..2).prop_map(|at| Update::Network(name(at), None)),
        6 => (0usize..2, prop_oneof![Just(4u8), Just(6)], 0u8..4, 1u8..5)
            .prop_map(|(at, f, n, owner)| Update::Block(name(at), block(at, f, n), Some(id(owner)))),
        // Two networks hold the same block, which can happen in the store after a race.
        2 => (0u8..4, 1u8..3).prop_map(|(n, owner)| Update::Block(name(1), block(0, 4, n), Some(id(owner)))),
        1 => (0usize..2, prop_oneof![Just(4u8), Just(6)], 0u8..4)
            .prop_map(|(at, f, n)| Update::Block(name(at), block(at, f, n), None)),
        1 => (0usize..2).prop_map(|at| Update::ClaimLost(name(at))),
        1 => (0usize..2, prop_oneof![Just(4u8), Just(6)], 0u8..4)
            .prop_map(|(at, f, n)| Update::RestoredBlock(name(at), block(at, f, n))),
        2 => object_updates(),
        4 => policy_object_updates(),
        1 => Just(Update::StoreIsOpen),
        1 => (1u8..3).prop_map(|n| Update::StoreServers([SocketAddr::new([192, 0, 2, n].into(), 2379)].into())),
        2 => prop::collection::vec((1u8..3, 0usize..2, prop::option::of(0u8..4)), 0..3).prop_map(|waiting| {
            Update::Waiting(waiting.into_iter().map(|(n, at, requested_block)| request(n, at, requested_block)).collect())
        }),
        2 => prop::collection::btree_set((0usize..2, prop::option::of(2u128..7)), 0..2).prop_map(|wanted| {
            let reservation = |(at, position): (usize, Option<u128>)| Reservation {
                pool: format!("10.{}.0.0/16", 10 + at).parse().unwrap(),
                address: position.and_then(|position| block(at, 4, 2).nth(position)),
            };
            Update::Reserving(wanted.into_iter().map(reservation).collect())
        }),
        3 => endpoint_updates(),
        6 => service_updates(),
        5 => node_updates(),
        3 => path_updates(),
        1 => (2u8..5, prop::collection::btree_map(0u8..6, 0u8..4, 0..4)).prop_map(|(node, all)| {
            let endpoint = |(n, address): (u8, u8)| (key(n), published_endpoint(n, 0, address));
            Update::Endpoints(id(node), all.into_iter().map(endpoint).collect())
        }),
        1 => Just(Update::InSync),
        1 => Just(Update::MarksAddresses),
        1 => Just(Update::ServesNames),
        3 => container_updates(),
        2 => loan_updates(),
        6 => (0u8..6, 0usize..2, any::<u32>()).prop_map(|(n, at, link)| attach(n, at, link)),
        2 => (0u8..6).prop_map(|n| Update::Added(key(n))),
        2 => (0u8..6).prop_map(|n| Update::Detach(key(n))),
        2 => (0u8..6, prop::option::of(any::<bool>())).prop_map(|(n, is_held)| Update::Authorizer(key(n), is_held)),
        2 => (0u8..6).prop_map(|n| Update::InterfaceDown(key(n))),
        1 => (0usize..2, 0u8..4, 2u128..7).prop_map(|(at, n, position)| {
            let block = block(at, 4, n);
            Update::CooldownEnded((name(at), block, block.nth(position).unwrap()))
        }),
    ]
}

/// Generates a sequence with fewer than `limit` random updates. Most sequences begin with additional setup updates that
/// allow pods to be attached.
pub(crate) fn update_sequence(limit: usize) -> impl Strategy<Value = Vec<Update>> {
    let start = {
        let pools = prop_oneof![4 => 0u8..3, 1 => Just(4)];
        (families(), pools, network_settings()).prop_map(|(f, pools, settings)| {
            let blocks = [4, 6].map(|family| Update::Block(name(0), block(0, family, 3), Some(id(THIS))));
            let mut updates = vec![
                Update::Uplink(Ok(uplink(&f, 1500))),
                Update::Network(name(0), Some(sample_network(0, pools, settings))),
                Update::InSync,
            ];
            updates.extend(blocks);
            updates
        })
    };
    let start = prop_oneof![1 => Just(Vec::new()), 3 => start];
    // Keep `ReportsOwnPods` rare: it causes most of the generated pods to be refused, because they have no Pod object.
    let reports_own_pods = prop::bool::weighted(0.1);
    (start, reports_own_pods, prop::collection::vec(any_update(), 1..limit)).prop_map(
        |(mut start, reports, rest)| {
            start.extend(reports.then_some(Update::ReportsOwnPods));
            start.extend(rest);
            without_impossible(start)
        },
    )
}
