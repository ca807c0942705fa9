//! Host endpoints: which links are judged, what stays open, and what people are told.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tartan_api::explain::{Explain, Explanation, Verdict};
use tartan_api::verb::RouteRow;
use tartan_dataplane::Row;
use tartan_dataplane::policy::{Direction, FailsafeRule, PolicyRow, Stage};
use tartan_decide::{Choice, Scope, Update, Ways, World, lower, query};
use tartan_model::{Family, IfName, NetworkName, NodeId, ProtocolNumber};
use tartan_objects::object::{Object, parse};

use crate::facts::{THIS, block, id, name, networks, node, uplink, world};

fn object(kind: &str, name: &str, spec: &str) -> Update {
    let text = format!(
        "{{apiVersion: projectcalico.org/v3, kind: {kind}, metadata: {{name: {name}, labels: {{is: {name}}}}}, \
         spec: {{{spec}}}}}"
    );
    let Object::Policy(object) = parse("test", &text).unwrap().remove(0) else { panic!("{text}") };
    Update::PolicyObject(object.kind(), object.name(), Some(Arc::new(object)))
}

/// This node and another, and a network without policies.
fn cluster(objects: impl IntoIterator<Item = Update>) -> World {
    let mut world = world();
    let facts = [
        Update::Uplink(Ok(uplink(&[4], 1500))),
        Update::Node(id(2), Some(node(2, &[4]))),
        Update::Network(name(0), Some(networks(0, 0, "preset: flannel"))),
        Update::Block(name(0), block(0, 4, 1), Some(id(THIS))),
        Update::Block(name(0), block(0, 4, 2), Some(id(2))),
        Update::InSync,
    ];
    learn(&mut world, facts.into_iter().chain(objects));
    world
}

fn learn(world: &mut World, facts: impl IntoIterator<Item = Update>) {
    facts.into_iter().for_each(|fact| drop(world.apply(fact).unwrap()));
    world.finish_batch();
}

fn rows(world: &World) -> Vec<PolicyRow> {
    let decided = world.scopes().into_iter().filter_map(|scope| world.decide(&scope).choice);
    let rows = decided.flat_map(|choice: Choice| lower(&choice, None));
    rows.filter_map(|row| if let Row::Policy(row) = row { Some(row) } else { None }).collect()
}

/// The links that are judged at a stage, by the host endpoint whose policies do.
fn judged(world: &World, stage: Stage) -> BTreeSet<(Option<IfName>, String)> {
    let of_stage = rows(world).into_iter().filter_map(|row| match row {
        PolicyRow::HostBinding(row) if row.stage == stage => Some((row.interface, row.about)),
        _ => None,
    });
    of_stage.collect()
}

fn opens(world: &World) -> Vec<String> {
    let open = |row| if let PolicyRow::Failsafe(open) = row { Some(open) } else { None };
    rows(world).into_iter().filter_map(open).map(|open: FailsafeRule| open.to_string()).collect()
}

fn codes(world: &World) -> Vec<&'static str> {
    world.decide(&Scope::Node).conditions.iter().map(|condition| condition.code()).collect()
}

fn link(name: &str) -> Option<IfName> {
    Some(name.parse().unwrap())
}

#[test]
fn each_link_has_the_first_endpoint_that_is_about_it() {
    let mut world = cluster([
        object("HostEndpoint", "every", "node: n1, interfaceName: '*'"),
        object("HostEndpoint", "uplink", "node: n1, expectedIPs: [172.30.0.1]"),
        object("HostEndpoint", "wan", "node: n1, interfaceName: eth0"),
        object("HostEndpoint", "elsewhere", "node: n2, interfaceName: eth1"),
    ]);
    let every = (None, "HostEndpoint every".to_owned());
    let uplink = (link("eth0"), "HostEndpoint uplink".to_owned());
    assert_eq!(judged(&world, Stage::Local), BTreeSet::from([every.clone(), uplink.clone()]));
    assert_eq!(judged(&world, Stage::Forwarded), BTreeSet::new());
    // Only one of both is judged where packets are forwarded: the other link has to let them pass by itself.
    let spec = "selector: is == 'every', applyOnForward: true, ingress: [{action: Allow, protocol: TCP}]";
    learn(&mut world, [object("GlobalNetworkPolicy", "forward", spec)]);
    assert_eq!(judged(&world, Stage::Forwarded), BTreeSet::from([every, uplink]));
    // All that rows lead to is there.
    let rows = rows(&world);
    let leads_to = rows.iter().filter_map(|row| match row {
        PolicyRow::HostBinding(row) => Some(row.identities().collect::<Vec<_>>()),
        _ => None,
    });
    let identity = |row: &PolicyRow| if let PolicyRow::Identity(row) = row { Some(row.id) } else { None };
    let identities: BTreeSet<_> = rows.iter().filter_map(identity).collect();
    assert!(leads_to.flatten().all(|id| identities.contains(&id)));
}

#[test]
fn every_node_is_an_endpoint_where_calico_would_make_it_one() {
    let spec = "controllers: {node: {hostEndpoint: {autoCreate: Enabled}}}";
    let mut world = cluster([object("KubeControllersConfiguration", "default", spec)]);
    let own = BTreeSet::from([(None, "HostEndpoint n1-auto-hep".to_owned())]);
    assert_eq!(judged(&world, Stage::Local), own);
    learn(&mut world, [object("HostEndpoint", "n1-auto-hep", "node: n2, interfaceName: eth0")]);
    assert_eq!(judged(&world, Stage::Local), BTreeSet::new(), "the written one has its name");
}

#[test]
fn older_nodes_are_named_where_they_lack_protections() {
    let mut world = cluster([Update::Node(id(3), Some(node(3, &[4])))]);
    let network = world.networks.iter().next().unwrap().clone();
    for (encryption, is_named) in [("required", true), ("off", false)] {
        let encryption = serde_json::from_value(encryption.into()).unwrap();
        let changed = tartan_objects::network::Network { encryption, policy: false, ..network.clone() };
        learn(&mut world, [Update::Network(network.name.clone(), Some(changed))]);
        assert_eq!(codes(&world).contains(&"NodesLackProtections"), is_named, "{encryption:?}");
    }
}

#[test]
fn what_holds_the_cluster_together_stays_open() {
    let mut world = cluster([object("HostEndpoint", "every", "node: n1, interfaceName: '*'")]);
    let has = |world: &World, text: &str| opens(world).contains(&format!("policy open {text}"));
    assert!(!has(&world, "from 0.0.0.0/0 protocol 6 port 8474"), "only a mesh gossips");
    learn(&mut world, [Update::GossipsAt(tartan_model::Port::new(8474).unwrap())]);
    for text in [
        "from 0.0.0.0/0 protocol 6 port 22",
        "to ::/0 protocol 17 port 53",
        // Agents, the sleeve, VXLAN, probes.
        "from 0.0.0.0/0 protocol 6 port 8474",
        "to 0.0.0.0/0 protocol 17 port 8473",
        "from 0.0.0.0/0 protocol 17 port 8472",
        "from 10.10.0.0/16 protocol 1",
    ] {
        assert!(has(&world, text), "{text}: {:#?}", opens(&world));
    }
    let few = "failsafeInboundHostPorts: [], \
               failsafeOutboundHostPorts: [{protocol: UDP, port: 53, net: 10.0.0.0/8}]";
    let servers = ["192.0.2.1:2379", "192.0.2.53:53"].map(|server| server.parse::<SocketAddr>().unwrap());
    learn(
        &mut world,
        [
            object("FelixConfiguration", "node.n1", few),
            object("FelixConfiguration", "default", "failsafeInboundHostPorts: [{port: 2222}]"),
            Update::StoreServers(BTreeSet::from(servers)),
        ],
    );
    assert!(!has(&world, "from 0.0.0.0/0 protocol 6 port 22"));
    assert!(has(&world, "to 10.0.0.0/8 protocol 17 port 53"));
    assert!(!has(&world, "from 0.0.0.0/0 protocol 6 port 2222"), "the node has a list of its own");
    assert!(has(&world, "to 192.0.2.1/32 protocol 6 port 2379"));
    assert!(!has(&world, "to 192.0.2.1/32 protocol 17 port 2379"));
    // Resolvers find the servers.
    assert!(has(&world, "to 192.0.2.53/32 protocol 17 port 53"));
    assert!(has(&world, "to 192.0.2.53/32 protocol 6 port 53"));
    assert!(!has(&world, "from 0.0.0.0/0 protocol 6 port 2379"));
    assert!(has(&world, "from 0.0.0.0/0 protocol 6 port 8474"));
    // The store is on this node.
    let own: SocketAddr = "172.30.0.1:2379".parse().unwrap();
    learn(&mut world, [Update::StoreServers(BTreeSet::from([own]))]);
    assert!(has(&world, "from 0.0.0.0/0 protocol 6 port 2379"));
}

#[test]
fn people_are_told_what_does_not_do_what_they_wrote() {
    let mut world = cluster([
        object("HostEndpoint", "lost", "node: n1, expectedIPs: [198.51.100.1]"),
        object("HostEndpoint", "shut", "node: n1, interfaceName: eth0, profiles: [missing]"),
        object("GlobalNetworkPolicy", "late", "tier: nowhere, ingress: [{action: Allow}]"),
        object("GlobalNetworkPolicy", "web", "ingress: [{action: Allow, http: {methods: [GET]}}]"),
        Update::Node(id(3), Some(node(3, &[4]))),
    ]);
    let told = [
        "TierMissing",
        "HttpRulesWithoutEffect",
        "ProfileMissing",
        "HostInterfaceUnknown",
        // n3 runs an older release.
        "NodesLackKinds",
    ];
    let codes_now = codes(&world);
    assert!(told.iter().all(|code| codes_now.contains(code)), "{codes_now:?}");
    let conditions = world.decide(&Scope::Node).conditions;
    assert!(conditions.iter().filter(|it| told.contains(&it.code())).all(|it| !it.is_unfinished()));
    learn(
        &mut world,
        [
            object("Tier", "nowhere", "order: 5"),
            object("Profile", "missing", "egress: [{action: Allow}]"),
            object("HostEndpoint", "lost", "node: n1, interfaceName: eth1"),
            object("GlobalNetworkPolicy", "web", "ingress: [{action: Allow}]"),
            Update::Node(id(3), None),
        ],
    );
    let codes_now = codes(&world);
    assert!(!told.iter().any(|code| codes_now.contains(code)), "{codes_now:?}");
}

struct NoWays;

impl Ways for NoWays {
    fn learned_route(&self, _: IpAddr) -> Option<RouteRow> {
        None
    }
    fn path_error(&self, _: &NodeId, _: &NetworkName, _: Family) -> Option<String> {
        None
    }
    fn missing_router(&self) -> Option<IpAddr> {
        None
    }
}

/// What becomes of a connection, by the protocol's number and the port.
fn explain(world: &World, from: &str, to: &str, (protocol, port): (u8, u16)) -> Explanation {
    let asked = Explain {
        source: from.parse().unwrap(),
        destination: to.parse().unwrap(),
        port,
        protocol: ProtocolNumber(protocol),
        family: None,
        source_port: None,
        icmp: None,
        http: None,
    };
    query::explain(world, &asked, &NoWays).unwrap()
}

#[test]
fn an_explanation_knows_what_stays_open() {
    let world = cluster([object("HostEndpoint", "other", "node: n2, interfaceName: '*'")]);
    let ssh = explain(&world, "node:n1", "node:n2", (6, 22));
    assert_eq!(ssh.verdict, Verdict::Allow);
    assert!(ssh.reason.contains("failsafe"), "{}", ssh.reason);
    let web = explain(&world, "node:n1", "node:n2", (6, 80));
    assert_eq!((web.verdict, web.direction), (Verdict::Deny, Some(Direction::Ingress)));
}

/// Connections of pods leave their node with its address, so the other node's rules do not meet the pod's.
#[test]
fn a_node_judges_pods_elsewhere_by_the_address_of_their_node() {
    let mut world = cluster([object("HostEndpoint", "every", "node: n1, interfaceName: '*'")]);
    let pod = "10.10.2.3";
    for (rules, expected) in [
        ("{action: Deny, source: {nets: [10.10.0.0/16]}}, {action: Allow}", Verdict::Allow),
        ("{action: Allow, source: {nets: [10.10.0.0/16]}}", Verdict::Deny),
        ("{action: Deny, source: {nets: [172.30.0.2/32]}}, {action: Allow}", Verdict::Deny),
        ("{action: Allow, source: {nets: [172.30.0.2/32]}}", Verdict::Allow),
    ] {
        learn(&mut world, [object("GlobalNetworkPolicy", "p", &format!("ingress: [{rules}]"))]);
        let told = explain(&world, pod, "node:n1", (6, 80));
        assert_eq!(told.verdict, expected, "{rules}: {}", told.reason);
        assert!(told.reason.contains("172.30.0.2"), "{}", told.reason);
    }
    // Only probes between the nodes' own addresses among pods stay open.
    learn(&mut world, [object("GlobalNetworkPolicy", "p", "ingress: [{action: Allow, protocol: TCP}]")]);
    assert_eq!(explain(&world, pod, "node:n1", (1, 0)).verdict, Verdict::Deny);
    assert_eq!(explain(&world, "10.10.2.0", "10.10.1.0", (1, 0)).verdict, Verdict::Allow);
    // A network may leave pods their address.
    let mut network = networks(0, 0, "preset: flannel");
    network.masquerade = false;
    let spec = "ingress: [{action: Allow, source: {nets: [10.10.0.0/16]}}]";
    learn(&mut world, [Update::Network(name(0), Some(network)), object("GlobalNetworkPolicy", "p", spec)]);
    assert_eq!(explain(&world, pod, "node:n1", (6, 80)).verdict, Verdict::Allow);
}

/// Beside a host endpoint for all links, which is open, another one shuts a single link.
#[test]
fn questions_go_by_links_as_packets_do() {
    let every = |node: &str| {
        let spec = format!("node: {node}, interfaceName: '*', profiles: [projectcalico-default-allow]");
        object("HostEndpoint", "all", &spec)
    };
    let verdict = |world: &World, to: &str| explain(world, "192.0.2.7", to, (6, 80)).verdict;
    for node in ["n1", "n2"] {
        let to = format!("node:{node}");
        for (links, expected) in [
            ("interfaceName: eth0", Verdict::Deny),
            ("interfaceName: eth1", Verdict::Allow),
            ("interfaceName: eth1, expectedIPs: [198.51.100.1]", Verdict::Allow),
        ] {
            let single = || object("HostEndpoint", "single", &format!("node: {node}, {links}"));
            assert_eq!(verdict(&cluster([every(node), single()]), &to), expected, "{node}: {links}");
            assert_eq!(verdict(&cluster([single()]), &to), expected, "{node}: {links}, alone");
        }
        let other = format!("node: {node}, interfaceName: eth1, expectedIPs: [198.51.100.1]");
        let world = cluster([every(node), object("HostEndpoint", "single", &other)]);
        assert_eq!(verdict(&world, "198.51.100.1"), Verdict::Deny, "{node}");
        assert_eq!(explain(&world, &to, "198.51.100.1", (6, 80)).verdict, Verdict::Allow, "it is the node's");
        // Failsafe ports are open on all links.
        assert_eq!(explain(&world, "192.0.2.7", "198.51.100.1", (6, 22)).verdict, Verdict::Allow, "{node}");
    }
    // Another node calls pods through its tunnel, whose link is one of all.
    let world = cluster([every("n2"), object("HostEndpoint", "single", "node: n2, interfaceName: eth0")]);
    assert_eq!(explain(&world, "node:n2", "10.10.1.3", (6, 80)).verdict, Verdict::Allow);
    assert_eq!(explain(&world, "node:n2", "node:n1", (6, 80)).verdict, Verdict::Deny);
}

/// Only policies with `applyOnForward` and their like are asked about it.
#[test]
fn an_explanation_knows_what_nodes_pass_on() {
    let link = |interface: &str| {
        let spec = format!("node: n1, interfaceName: {interface}, profiles: [projectcalico-default-allow]");
        object("HostEndpoint", "link", &spec)
    };
    let policy = |spec: &str| object("GlobalNetworkPolicy", "p", &format!("selector: is == 'link', {spec}"));
    let (pod, remote_pod, friend, stranger) = ("10.10.1.3", "10.10.2.3", "192.0.2.7", "192.0.2.8");
    let verdict = |world: &World, from: &str, to: &str| explain(world, from, to, (6, 80)).verdict;
    let rules = "ingress: [{action: Allow, source: {nets: [192.0.2.7/32]}}]";
    let mut world = cluster([link("eth0"), policy(rules)]);
    assert_eq!(verdict(&world, stranger, "node:n1"), Verdict::Deny);
    assert_eq!(verdict(&world, stranger, pod), Verdict::Allow);
    learn(&mut world, [policy(&format!("applyOnForward: true, {rules}"))]);
    assert_eq!(verdict(&world, friend, pod), Verdict::Allow);
    let told = explain(&world, stranger, pod, (6, 80));
    assert_eq!((told.verdict, told.direction), (Verdict::Deny, Some(Direction::Ingress)));
    assert!(told.reason.ends_with("does not pass it on"), "{}", told.reason);
    // Pods of other nodes come by the tunnel, whose link is one of all.
    assert_eq!(verdict(&world, remote_pod, pod), Verdict::Allow);
    learn(&mut world, [link("'*'")]);
    assert_eq!(verdict(&world, remote_pod, pod), Verdict::Deny);
    let rules = "ingress: [{action: Deny, source: {nets: [192.0.2.8/32]}}, {action: Allow}]";
    for keys in ["applyOnForward: true", "applyOnForward: true, preDNAT: true"] {
        learn(&mut world, [policy(&format!("{keys}, {rules}"))]);
        let found = [friend, stranger].map(|client| verdict(&world, client, pod));
        assert_eq!(found, [Verdict::Allow, Verdict::Deny], "{keys}");
    }
    // What pods send, and the answers to it.
    for spec in [
        "applyOnForward: true, egress: [{action: Allow, destination: {nets: [192.0.2.7/32]}}]",
        "applyOnForward: true, doNotTrack: true, ingress: [{action: Deny, source: {nets: [192.0.2.8/32]}}]",
    ] {
        learn(&mut world, [policy(spec)]);
        let found = [friend, stranger].map(|server| verdict(&world, pod, server));
        assert_eq!(found, [Verdict::Allow, Verdict::Deny], "{spec}");
    }
}

/// An object may name addresses of one family, or no link.
#[test]
fn a_host_endpoint_judges_both_families_of_its_link() {
    for (name, address) in [("n1", "172.30.0.1"), ("n2", "172.30.0.2")] {
        for link in ["", "interfaceName: eth0, "] {
            let spec = format!("node: {name}, {link}expectedIPs: [{address}]");
            let world = cluster([
                Update::Uplink(Ok(uplink(&[4, 6], 1500))),
                Update::Node(id(2), Some(node(2, &[4, 6]))),
                object("HostEndpoint", "single", &spec),
            ]);
            for client in ["192.0.2.7", "2001:db8::7"] {
                let told = explain(&world, client, &format!("node:{name}"), (6, 80));
                assert_eq!(told.verdict, Verdict::Deny, "{spec}: {client}: {}", told.reason);
            }
        }
    }
}
