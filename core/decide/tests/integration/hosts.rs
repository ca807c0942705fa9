//! Tests for host endpoints, which apply policies to a node's own links: link selection, failsafe rules and warnings.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use tartan_api::explain::{Explain, Explanation, Verdict};
use tartan_dataplane::Row;
use tartan_dataplane::policy::{Direction, FailsafeRule, PolicyRow, Stage};
use tartan_decide::{Choice, Scope, Update, World, lower, query};
use tartan_model::{IfName, Interface, ProtocolNumber, Severity};
use tartan_objects::object::{Object, parse};

use crate::generators::{THIS, block, id, name, node, sample_network, uplink, world};
use crate::stub_routes::StubRoutes;

fn object(kind: &str, name: &str, spec: &str) -> Update {
    let text = format!(
        "{{apiVersion: projectcalico.org/v3, kind: {kind}, metadata: {{name: {name}, labels: {{is: {name}}}}}, \
         spec: {{{spec}}}}}"
    );
    let Object::Policy(object) = parse("test", &text).unwrap().remove(0) else { panic!("{text}") };
    Update::PolicyObject(object.kind(), object.name(), Some(Arc::new(object)))
}

/// Returns a cluster of two nodes with the given objects. Its network has pod policies disabled.
fn cluster(objects: impl IntoIterator<Item = Update>) -> World {
    let mut world = world();
    let updates = [
        Update::Uplink(Ok(uplink(&[4], 1500))),
        Update::Node(id(2), Some(node(2, &[4]))),
        Update::Network(name(0), Some(sample_network(0, 0, "preset: flannel"))),
        Update::Block(name(0), block(0, 4, 1), Some(id(THIS))),
        Update::Block(name(0), block(0, 4, 2), Some(id(2))),
        Update::InSync,
    ];
    apply_batch(&mut world, updates.into_iter().chain(objects));
    world
}

fn apply_batch(world: &mut World, updates: impl IntoIterator<Item = Update>) {
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    world.finish_batch();
}

fn rows(world: &World) -> Vec<PolicyRow> {
    let decided = world.scopes().into_iter().filter_map(|scope| world.decide(&scope).choice);
    let rows = decided.flat_map(|choice: Choice| lower(&choice, None));
    rows.filter_map(|row| if let Row::Policy(row) = row { Some(row) } else { None }).collect()
}

/// Returns the links that have policies at a stage, each with its host endpoint. `None` stands for all other links.
fn bindings(world: &World, stage: Stage) -> BTreeSet<(Option<IfName>, String)> {
    let of_stage = rows(world).into_iter().filter_map(|row| match row {
        PolicyRow::HostBinding(row) if row.stage == stage => Some((row.interface, row.about)),
        _ => None,
    });
    of_stage.collect()
}

fn failsafe_rules(world: &World) -> Vec<String> {
    let failsafe = |row| if let PolicyRow::Failsafe(failsafe) = row { Some(failsafe) } else { None };
    rows(world).into_iter().filter_map(failsafe).map(|failsafe: FailsafeRule| failsafe.to_string()).collect()
}

fn codes(world: &World) -> Vec<&'static str> {
    world.decide(&Scope::Node).conditions.iter().map(|condition| condition.code().as_str()).collect()
}

fn link(name: &str) -> Option<IfName> {
    Some(name.parse().unwrap())
}

#[test]
fn each_link_uses_first_matching_host_endpoint() {
    let mut world = cluster([
        object("HostEndpoint", "every", "node: n1, interfaceName: '*'"),
        object("HostEndpoint", "uplink", "node: n1, expectedIPs: [172.30.0.1]"),
        object("HostEndpoint", "wan", "node: n1, interfaceName: eth0"),
        object("HostEndpoint", "elsewhere", "node: n2, interfaceName: eth1"),
    ]);
    let every = (None, "HostEndpoint every".to_owned());
    let uplink = (link("eth0"), "HostEndpoint uplink".to_owned());
    assert_eq!(bindings(&world, Stage::Local), BTreeSet::from([every.clone(), uplink.clone()]));
    assert_eq!(bindings(&world, Stage::Forwarded), BTreeSet::new());
    // The policy selects only the wildcard endpoint. eth0 still needs its own binding, or the wildcard would apply to
    // it.
    let spec = "selector: is == 'every', applyOnForward: true, ingress: [{action: Allow, protocol: TCP}]";
    apply_batch(&mut world, [object("GlobalNetworkPolicy", "forward", spec)]);
    assert_eq!(bindings(&world, Stage::Forwarded), BTreeSet::from([every, uplink]));
    // Every identity that a binding refers to must exist.
    let rows = rows(&world);
    let referenced = rows.iter().filter_map(|row| match row {
        PolicyRow::HostBinding(row) => Some(row.identities().collect::<Vec<_>>()),
        _ => None,
    });
    let identity = |row: &PolicyRow| if let PolicyRow::Identity(row) = row { Some(row.id) } else { None };
    let identities: BTreeSet<_> = rows.iter().filter_map(identity).collect();
    assert!(referenced.flatten().all(|id| identities.contains(&id)));
}

#[test]
fn auto_create_gives_node_a_host_endpoint() {
    let spec = "controllers: {node: {hostEndpoint: {autoCreate: Enabled}}}";
    let mut world = cluster([object("KubeControllersConfiguration", "default", spec)]);
    let own = BTreeSet::from([(None, "HostEndpoint n1-auto-hep".to_owned())]);
    assert_eq!(bindings(&world, Stage::Local), own);
    apply_batch(&mut world, [object("HostEndpoint", "n1-auto-hep", "node: n2, interfaceName: eth0")]);
    assert_eq!(
        bindings(&world, Stage::Local),
        BTreeSet::new(),
        "an explicit endpoint with this name overrides it"
    );
}

#[test]
fn icmp_is_open_only_between_the_addresses_of_probes() {
    let mut world = cluster([object("HostEndpoint", "every", "node: n1, interfaceName: '*'")]);
    let network = world.networks.iter().next().unwrap().name.clone();
    let block = "10.10.77.0/24".parse().unwrap();
    let icmp = |world: &World| -> Vec<String> {
        failsafe_rules(world).into_iter().filter(|rule| rule.ends_with("protocol 1")).collect()
    };
    let before = icmp(&world);
    apply_batch(&mut world, [Update::Node(id(3), Some(node(3, &[4])))]);
    apply_batch(&mut world, [Update::Block(network.clone(), block, Some(id(3)))]);
    let mut added = icmp(&world);
    assert!(added.iter().all(|rule| rule.contains("/32")), "{added:#?}");
    added.retain(|rule| !before.contains(rule));
    assert_eq!(
        added,
        ["policy open from 10.10.77.0/32 protocol 1", "policy open to 10.10.77.0/32 protocol 1"]
    );
    apply_batch(&mut world, [Update::Block(network, block, None)]);
    assert_eq!(icmp(&world), before);
}

#[test]
fn failsafe_rules_keep_cluster_traffic_open() {
    let mut world = cluster([object("HostEndpoint", "every", "node: n1, interfaceName: '*'")]);
    let has = |world: &World, text: &str| failsafe_rules(world).contains(&format!("policy open {text}"));
    assert!(!has(&world, "from 0.0.0.0/0 protocol 6 port 8474"), "only a mesh cluster uses the gossip port");
    apply_batch(&mut world, [Update::GossipsAt(tartan_model::Port::new(8474).unwrap())]);
    for text in [
        "from 0.0.0.0/0 protocol 6 port 22",
        "to ::/0 protocol 17 port 53",
        // Gossip between agents, the sleeve (the agent's UDP tunnel), and VXLAN.
        "from 0.0.0.0/0 protocol 6 port 8474",
        "to 0.0.0.0/0 protocol 17 port 8473",
        "from 0.0.0.0/0 protocol 17 port 8472",
    ] {
        assert!(has(&world, text), "{text}: {:#?}", failsafe_rules(&world));
    }
    let few = "failsafeInboundHostPorts: [], \
               failsafeOutboundHostPorts: [{protocol: UDP, port: 53, net: 10.0.0.0/8}]";
    let servers = ["192.0.2.1:2379", "192.0.2.53:53"].map(|server| server.parse::<SocketAddr>().unwrap());
    apply_batch(
        &mut world,
        [
            object("FelixConfiguration", "node.n1", few),
            object("FelixConfiguration", "default", "failsafeInboundHostPorts: [{port: 2222}]"),
            Update::StoreServers(BTreeSet::from(servers)),
        ],
    );
    assert!(!has(&world, "from 0.0.0.0/0 protocol 6 port 22"));
    assert!(has(&world, "to 10.0.0.0/8 protocol 17 port 53"));
    assert!(!has(&world, "from 0.0.0.0/0 protocol 6 port 2222"), "the node's own list overrides the default");
    assert!(has(&world, "to 192.0.2.1/32 protocol 6 port 2379"));
    assert!(!has(&world, "to 192.0.2.1/32 protocol 17 port 2379"));
    // DNS must stay open so that the store's servers can be resolved.
    assert!(has(&world, "to 192.0.2.53/32 protocol 17 port 53"));
    assert!(has(&world, "to 192.0.2.53/32 protocol 6 port 53"));
    assert!(!has(&world, "from 0.0.0.0/0 protocol 6 port 2379"));
    assert!(has(&world, "from 0.0.0.0/0 protocol 6 port 8474"));
    // If the store runs on this node, its port is also open for ingress.
    let own: SocketAddr = "172.30.0.1:2379".parse().unwrap();
    apply_batch(&mut world, [Update::StoreServers(BTreeSet::from([own]))]);
    assert!(has(&world, "from 0.0.0.0/0 protocol 6 port 2379"));
}

#[test]
fn conditions_report_ineffective_objects() {
    let mut world = cluster([
        object("HostEndpoint", "lost", "node: n1, expectedIPs: [198.51.100.1]"),
        object("HostEndpoint", "shut", "node: n1, interfaceName: eth0, profiles: [missing]"),
        object("GlobalNetworkPolicy", "late", "tier: nowhere, ingress: [{action: Allow}]"),
        object("GlobalNetworkPolicy", "web", "ingress: [{action: Allow, http: {methods: [GET]}}]"),
        Update::Node(id(3), Some(node(3, &[4]))),
    ]);
    let expected = ["TierMissing", "HttpRulesWithoutEffect", "ProfileMissing", "HostInterfaceUnknown"];
    let codes_now = codes(&world);
    assert!(expected.iter().all(|code| codes_now.contains(code)), "{codes_now:?}");
    let conditions = world.decide(&Scope::Node).conditions;
    assert!(
        conditions
            .iter()
            .filter(|it| expected.contains(&it.code().as_str()))
            .all(|it| it.severity() != Severity::NotReady)
    );
    apply_batch(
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
    assert!(!expected.iter().any(|code| codes_now.contains(code)), "{codes_now:?}");
}

/// Explains the verdict for a connection with the given IP protocol number and destination port.
fn explain(world: &World, from: &str, to: &str, (protocol, port): (u8, u16)) -> Explanation {
    let input = Explain {
        source: from.parse().unwrap(),
        destination: to.parse().unwrap(),
        port,
        protocol: ProtocolNumber(protocol),
        family: None,
        source_port: None,
        icmp: None,
        http: None,
    };
    query::explain(world, &input, &StubRoutes::default()).unwrap()
}

#[test]
fn explain_takes_failsafe_rules_into_account() {
    let world = cluster([object("HostEndpoint", "other", "node: n2, interfaceName: '*'")]);
    let ssh = explain(&world, "node:n1", "node:n2", (6, 22));
    assert_eq!(ssh.verdict, Verdict::Allow);
    assert!(ssh.reason.contains("failsafe"), "{}", ssh.reason);
    let web = explain(&world, "node:n1", "node:n2", (6, 80));
    assert_eq!((web.verdict, web.direction), (Verdict::Deny, Some(Direction::Ingress)));
}

/// A pod's connections to another node are masqueraded, so that node's rules never see the pod's address.
#[test]
fn host_policy_sees_remote_pod_as_its_node() {
    let mut world = cluster([object("HostEndpoint", "every", "node: n1, interfaceName: '*'")]);
    let pod = "10.10.2.3";
    for (rules, expected) in [
        ("{action: Deny, source: {nets: [10.10.0.0/16]}}, {action: Allow}", Verdict::Allow),
        ("{action: Allow, source: {nets: [10.10.0.0/16]}}", Verdict::Deny),
        ("{action: Deny, source: {nets: [172.30.0.2/32]}}, {action: Allow}", Verdict::Deny),
        ("{action: Allow, source: {nets: [172.30.0.2/32]}}", Verdict::Allow),
    ] {
        apply_batch(&mut world, [object("GlobalNetworkPolicy", "p", &format!("ingress: [{rules}]"))]);
        let explanation = explain(&world, pod, "node:n1", (6, 80));
        assert_eq!(explanation.verdict, expected, "{rules}: {}", explanation.reason);
        assert!(explanation.reason.contains("172.30.0.2"), "{}", explanation.reason);
    }
    // The ICMP failsafe rule only covers probes between the nodes' own addresses in the pod network.
    apply_batch(
        &mut world,
        [object("GlobalNetworkPolicy", "p", "ingress: [{action: Allow, protocol: TCP}]")],
    );
    assert_eq!(explain(&world, pod, "node:n1", (1, 0)).verdict, Verdict::Deny);
    assert_eq!(explain(&world, "10.10.2.0", "10.10.1.0", (1, 0)).verdict, Verdict::Allow);
    // With masquerading disabled, the rules see the pod's address.
    let mut network = sample_network(0, 0, "preset: flannel");
    network.masquerade = false;
    let spec = "ingress: [{action: Allow, source: {nets: [10.10.0.0/16]}}]";
    apply_batch(
        &mut world,
        [Update::Network(name(0), Some(network)), object("GlobalNetworkPolicy", "p", spec)],
    );
    assert_eq!(explain(&world, pod, "node:n1", (6, 80)).verdict, Verdict::Allow);
}

/// A wildcard host endpoint allows all traffic, and a second host endpoint denies traffic on a single link.
#[test]
fn explain_uses_host_endpoint_of_link_that_packets_take() {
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
        assert_eq!(
            explain(&world, &to, "198.51.100.1", (6, 80)).verdict,
            Verdict::Allow,
            "the node connects to its own address"
        );
        // Failsafe ports are open on all links.
        assert_eq!(explain(&world, "192.0.2.7", "198.51.100.1", (6, 22)).verdict, Verdict::Allow, "{node}");
    }
    // n2 reaches remote pods through its tunnel device, where the wildcard endpoint applies.
    let world = cluster([every("n2"), object("HostEndpoint", "single", "node: n2, interfaceName: eth0")]);
    assert_eq!(explain(&world, "node:n2", "10.10.1.3", (6, 80)).verdict, Verdict::Allow);
    assert_eq!(explain(&world, "node:n2", "node:n1", (6, 80)).verdict, Verdict::Deny);
}

/// Only policies with `applyOnForward` apply to forwarded traffic. That includes pre-DNAT and untracked policies.
#[test]
fn explain_evaluates_host_policies_for_forwarded_traffic() {
    let link = |interface: &str| {
        let spec = format!("node: n1, interfaceName: {interface}, profiles: [projectcalico-default-allow]");
        object("HostEndpoint", "link", &spec)
    };
    let policy = |spec: &str| object("GlobalNetworkPolicy", "p", &format!("selector: is == 'link', {spec}"));
    let (pod, remote_pod, allowed, denied) = ("10.10.1.3", "10.10.2.3", "192.0.2.7", "192.0.2.8");
    let verdict = |world: &World, from: &str, to: &str| explain(world, from, to, (6, 80)).verdict;
    let rules = "ingress: [{action: Allow, source: {nets: [192.0.2.7/32]}}]";
    assert_eq!(verdict(&cluster([]), allowed, pod), Verdict::Deny, "the port is not published");
    let mut routed = sample_network(0, 0, "preset: flannel");
    routed.masquerade = false;
    let mut world = cluster([Update::Network(name(0), Some(routed)), link("eth0"), policy(rules)]);
    assert_eq!(verdict(&world, denied, "node:n1"), Verdict::Deny);
    assert_eq!(verdict(&world, denied, pod), Verdict::Allow);
    apply_batch(&mut world, [policy(&format!("applyOnForward: true, {rules}"))]);
    assert_eq!(verdict(&world, allowed, pod), Verdict::Allow);
    let explanation = explain(&world, denied, pod, (6, 80));
    assert_eq!((explanation.verdict, explanation.direction), (Verdict::Deny, Some(Direction::Ingress)));
    assert!(explanation.reason.ends_with("does not forward it"), "{}", explanation.reason);
    // Traffic from remote pods arrives on the tunnel device, which only a wildcard endpoint covers.
    assert_eq!(verdict(&world, remote_pod, pod), Verdict::Allow);
    apply_batch(&mut world, [link("'*'")]);
    assert_eq!(verdict(&world, remote_pod, pod), Verdict::Deny);
    let rules = "ingress: [{action: Deny, source: {nets: [192.0.2.8/32]}}, {action: Allow}]";
    for keys in ["applyOnForward: true", "applyOnForward: true, preDNAT: true"] {
        apply_batch(&mut world, [policy(&format!("{keys}, {rules}"))]);
        let found = [allowed, denied].map(|client| verdict(&world, client, pod));
        assert_eq!(found, [Verdict::Allow, Verdict::Deny], "{keys}");
    }
    // Check connections that a pod opens: first the outgoing packets, then the replies.
    for spec in [
        "applyOnForward: true, egress: [{action: Allow, destination: {nets: [192.0.2.7/32]}}]",
        "applyOnForward: true, doNotTrack: true, ingress: [{action: Deny, source: {nets: [192.0.2.8/32]}}]",
    ] {
        apply_batch(&mut world, [policy(spec)]);
        let found = [allowed, denied].map(|server| verdict(&world, pod, server));
        assert_eq!(found, [Verdict::Allow, Verdict::Deny], "{spec}");
    }
}

/// This holds even if the HostEndpoint lists only IPv4 addresses, with or without an interface name.
#[test]
fn host_endpoint_applies_to_both_address_families() {
    for (name, address) in [("n1", "172.30.0.1"), ("n2", "172.30.0.2")] {
        for link in ["", "interfaceName: eth0, "] {
            let spec = format!("node: {name}, {link}expectedIPs: [{address}]");
            let world = cluster([
                Update::Uplink(Ok(uplink(&[4, 6], 1500))),
                Update::Node(id(2), Some(node(2, &[4, 6]))),
                object("HostEndpoint", "single", &spec),
            ]);
            for client in ["192.0.2.7", "2001:db8::7"] {
                let explanation = explain(&world, client, &format!("node:{name}"), (6, 80));
                assert_eq!(explanation.verdict, Verdict::Deny, "{spec}: {client}: {}", explanation.reason);
            }
        }
    }
}

#[test]
fn a_store_without_credentials_is_guarded_on_all_addresses_of_its_node() {
    let guards = |updates: Vec<Update>| {
        let servers = Update::StoreServers(["172.30.0.2:2379".parse().unwrap()].into());
        let dual =
            [Update::Uplink(Ok(uplink(&[4, 6], 1500))), Update::Node(id(2), Some(node(2, &[4, 6]))), servers];
        let world = cluster(dual.into_iter().chain(updates));
        let decided = world.scopes().into_iter().filter_map(|scope| world.decide(&scope).choice);
        let rows = decided.flat_map(|choice| lower(&choice, None));
        rows.filter(|row| matches!(row, Row::Element(it) if tartan_dataplane::exposure::STORE.has(it)))
            .count()
    };
    assert_eq!(guards(Vec::new()), 0);
    assert_eq!(guards(vec![Update::StoreIsOpen]), 4, "two ports on two addresses");
}

#[test]
fn explain_uses_each_nodes_own_interface_names() {
    let mut peer = node(2, &[4, 6]);
    let second = ["198.51.100.2/24", "2001:db8:5::2/64"].map(|address| address.parse().unwrap());
    let links = [("ens3", peer.addresses.clone()), ("eth0", second.into())];
    peer.interfaces.links = links.map(|(name, own)| Interface::new(name.parse().unwrap(), true, own)).into();
    let [first, second] =
        [&peer.addresses[..], &second].map(|own| Vec::from_iter(own.iter().map(|it| it.address())));
    for (link, denied, allowed) in [("ens3", &first, &second), ("eth0", &second, &first)] {
        let host = object("HostEndpoint", "single", &format!("node: n2, interfaceName: {link}"));
        let world = cluster([Update::Node(id(2), Some(peer.clone())), host]);
        for (servers, expected) in [(denied, Verdict::Deny), (allowed, Verdict::Allow)] {
            for (client, server) in ["192.0.2.7", "2001:db8:9::7"].into_iter().zip(servers) {
                let explained = explain(&world, client, &server.to_string(), (6, 80));
                assert_eq!(explained.verdict, expected, "{link}: {server}");
            }
        }
    }
}

#[test]
fn a_node_with_two_source_addresses_is_analyzed_with_both() {
    for (family, pools, far_address) in [(4, 0, "203.0.113.3/24"), (6, 1, "2001:db8:7::3/64")] {
        let mut network = sample_network(0, pools, "preset: canal, paths: [direct, vxlan]");
        network.node_source_address = tartan_objects::network::NodeSourceAddress::Uplink;
        let mut world = world();
        let mut pod = crate::generators::published_endpoint(1, 0, 2);
        pod.addresses = [block(0, family, 2).nth(2).unwrap()].into();
        let updates = [
            Update::Uplink(Ok(uplink(&[family], 1500))),
            Update::Node(id(2), Some(node(2, &[family]))),
            Update::Network(name(0), Some(network)),
            Update::Block(name(0), block(0, family, 1), Some(id(THIS))),
            Update::Block(name(0), block(0, family, 2), Some(id(2))),
            Update::InSync,
            Update::Endpoint(id(2), crate::generators::key(1), Some(pod)),
            object("GlobalNetworkPolicy", "tcp", "ingress: [{action: Allow, protocol: TCP}]"),
        ];
        apply_batch(&mut world, updates);
        let has_second = |world: &World| {
            format!("{:?}", query::allowed_connections(world, None).unwrap()).contains("node:n1 (")
        };
        assert!(!has_second(&world), "IPv{family}");
        let far = tartan_model::Node { addresses: vec![far_address.parse().unwrap()], ..node(3, &[family]) };
        apply_batch(
            &mut world,
            [Update::Node(id(3), Some(far)), Update::Block(name(0), block(0, family, 3), Some(id(3)))],
        );
        assert!(has_second(&world), "IPv{family}");
    }
}
