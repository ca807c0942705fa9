//! What a change of policies does to connections.

use std::sync::Arc;

use tartan_api::verb::{EndingConnection, PartyGroup};
use tartan_dataplane::Connection;
use tartan_decide::{Forecast, Update, World, query};
use tartan_model::RouterLink;
use tartan_objects::object::{Object, parse};

use crate::facts::{THIS, attach, block, id, name, networks, node, uplink, world};

/// Calico's ports that stay open, and that of the agents, end these ranges of others.
const CLOSED: [&str; 7] = ["1-21", "23-178", "180-2378", "2381-5472", "5474-6442", "6444-6665", "6668-65535"];

fn object(kind: &str, spec: &str) -> Update {
    let text = format!(
        "{{apiVersion: projectcalico.org/v3, kind: {kind}, metadata: {{name: x, labels: {{is: host}}}}, spec: {{{spec}}}}}"
    );
    let Object::Policy(object) = parse("test", &text).unwrap().remove(0) else { panic!("{text}") };
    Update::PolicyObject(object.kind(), object.name(), Some(Arc::new(object)))
}

fn learn(world: &mut World, facts: impl IntoIterator<Item = Update>) {
    facts.into_iter().for_each(|fact| drop(world.apply(fact).unwrap()));
    world.finish_batch();
}

/// Two nodes, of which this one is a host endpoint without policies.
fn open_node() -> World {
    let mut world = world();
    let open = "node: n1, interfaceName: '*', profiles: [projectcalico-default-allow]";
    let facts = [
        Update::Uplink(Ok(uplink(&[4], 1500))),
        Update::Node(id(2), Some(node(2, &[4]))),
        Update::InSync,
        object("HostEndpoint", open),
    ];
    learn(&mut world, facts);
    world
}

/// Connections from the outside to this node.
fn connections() -> [Connection; 2] {
    [22, 8080].map(|port| Connection {
        protocol: 6,
        client: "192.0.2.7:50000".parse().unwrap(),
        server: format!("172.30.0.1:{port}").parse().unwrap(),
    })
}

fn ends(connections: &[EndingConnection]) -> Vec<String> {
    let end = |it: &EndingConnection| {
        let (node, rule) = (it.to.node.as_ref().unwrap(), it.rule.as_ref().unwrap());
        format!("{node}:{} by {}", it.port.unwrap(), rule.kind)
    };
    connections.iter().map(end).collect()
}

#[test]
fn what_is_always_open_is_not_said_to_close() {
    let (before, mut after) = (open_node(), open_node());
    learn(&mut after, [object("GlobalNetworkPolicy", "selector: is == 'host', types: [Ingress]")]);
    let forecast = Forecast::new(&before, &after, &connections());
    assert_eq!(ends(&forecast.connections), ["n1:8080 by GlobalNetworkPolicy"]);
    let closed = forecast.verdicts.iter().filter(|change| change.protocol == "tcp");
    let closed: Vec<&Vec<String>> = closed.map(|change| &change.ports).collect();
    assert!(!closed.is_empty() && closed.iter().all(|ports| **ports == CLOSED), "{closed:?}");
    assert_eq!(Forecast::new(&before, &before, &connections()), Forecast::default());
}

#[test]
fn what_is_always_open_is_so_on_every_link() {
    let link = "node: n1, interfaceName: eth1, expectedIPs: [198.51.100.1], \
                profiles: [projectcalico-default-allow]";
    let mut before = open_node();
    learn(&mut before, [object("HostEndpoint", link)]);
    let mut after = before.clone();
    learn(&mut after, [object("GlobalNetworkPolicy", "selector: is == 'host', types: [Ingress]")]);
    let forecast = Forecast::new(&before, &after, &[]);
    let closed: Vec<_> = forecast.verdicts.iter().filter(|change| change.protocol == "tcp").collect();
    assert!(!closed.is_empty(), "{forecast:?}");
    for change in closed {
        assert!(change.to.names == ["198.51.100.1"] && change.ports == CLOSED, "{change:?}");
    }
}

#[test]
fn staged_policies_end_nothing_yet() {
    let mut world = open_node();
    assert!(!query::has_staged_policies(&world) && query::with_staged(&world).is_none());
    learn(&mut world, [object("StagedGlobalNetworkPolicy", "selector: is == 'host', types: [Ingress]")]);
    assert!(query::has_staged_policies(&world));
    assert_eq!(Forecast::new(&open_node(), &world, &connections()), Forecast::default());
    let staged = query::with_staged(&world).unwrap();
    let ending = query::ending_connections(&world, &staged, &connections());
    assert_eq!(ends(&ending), ["n1:8080 by StagedGlobalNetworkPolicy"]);
}

#[test]
fn connections_end_that_a_node_does_not_pass_on_any_more() {
    let mut before = open_node();
    let facts = [
        Update::Network(name(0), Some(networks(0, 0, "preset: canal"))),
        Update::Block(name(0), block(0, 4, 1), Some(id(THIS))),
        attach(1, 0, 5),
    ];
    learn(&mut before, facts);
    let pod = before.workloads.endpoints().next().unwrap().endpoint.addresses[0];
    let living =
        Connection { protocol: 6, client: "192.0.2.7:50000".parse().unwrap(), server: (pod, 8080).into() };
    for (key, ends) in [("applyOnForward: false", 0), ("applyOnForward: true", 1)] {
        let mut after = before.clone();
        learn(
            &mut after,
            [object("GlobalNetworkPolicy", &format!("selector: is == 'host', {key}, types: [Ingress]"))],
        );
        assert_eq!(query::ending_connections(&before, &after, &[living]).len(), ends, "{key}");
    }
}

/// The node that receives sees the address of this one, and not that of the pod.
#[test]
fn connections_of_pods_to_other_nodes_are_judged_by_the_address_that_they_leave_with() {
    for (link, address, party) in [
        ("interfaceName: '*'", "172.30.0.2", "node:n2"),
        ("interfaceName: eth1, expectedIPs: [198.51.100.2]", "198.51.100.2", "198.51.100.2"),
    ] {
        pods_are_judged_by_the_address_that_they_leave_with(link, address, party);
    }
}

/// A link of another node, the address there, and how a plan names that.
fn pods_are_judged_by_the_address_that_they_leave_with(link: &str, address: &str, party: &str) {
    let mut before = world();
    let facts = [
        Update::Uplink(Ok(uplink(&[4], 1500))),
        Update::Node(id(2), Some(node(2, &[4]))),
        Update::Network(name(0), Some(networks(0, 0, "preset: canal"))),
        Update::Block(name(0), block(0, 4, 1), Some(id(THIS))),
        Update::InSync,
        attach(1, 0, 5),
        object("HostEndpoint", &format!("node: n2, {link}, profiles: [projectcalico-default-allow]")),
    ];
    learn(&mut before, facts);
    let pod = before.workloads.endpoints().next().unwrap().endpoint.addresses[0];
    let server = format!("{address}:8080").parse().unwrap();
    let living = Connection { protocol: 6, client: (pod, 50_000).into(), server };
    for (denied, ends) in [("10.10.0.0/16", false), ("172.30.0.1/32", true)] {
        let rules = format!("{{action: Deny, source: {{nets: [{denied}]}}}}, {{action: Allow}}");
        let mut after = before.clone();
        learn(
            &mut after,
            [object("GlobalNetworkPolicy", &format!("selector: is == 'host', ingress: [{rules}]"))],
        );
        let forecast = Forecast::new(&before, &after, &[living]);
        let ending = forecast.connections.iter().map(|it| it.to.node.as_ref().unwrap().as_str());
        assert_eq!(ending.collect::<Vec<_>>(), ["n2"][..usize::from(ends)], "{denied}: {forecast:?}");
        let has = |group: &PartyGroup, name: &str| group.names.iter().any(|known| known == name);
        let is_told = forecast.verdicts.iter().any(|change| {
            has(&change.from, "default/p1") && has(&change.to, party) && change.protocol == "tcp"
        });
        assert_eq!(is_told, ends, "{party}, {denied}: {forecast:?}");
    }
}

/// As its network does not say `egressToNode: policy`.
#[test]
fn a_pod_goes_on_to_call_its_own_node_by_every_link() {
    let link =
        RouterLink { name: "eth1".parse().unwrap(), addresses: vec!["198.51.100.1/24".parse().unwrap()] };
    let mut before = world();
    let facts = [
        Update::Uplink(Ok(uplink(&[4], 1500))),
        Update::RouterLinks(vec![link]),
        Update::Network(name(0), Some(networks(0, 0, "preset: canal"))),
        Update::Block(name(0), block(0, 4, 1), Some(id(THIS))),
        Update::InSync,
        attach(1, 0, 5),
    ];
    learn(&mut before, facts);
    let pod = before.workloads.endpoints().next().unwrap().endpoint.addresses[0];
    let living = ["198.51.100.1:8080", "198.51.100.2:8080"].map(|server| Connection {
        protocol: 6,
        client: (pod, 50_000).into(),
        server: server.parse().unwrap(),
    });
    let mut after = before.clone();
    learn(&mut after, [object("GlobalNetworkPolicy", "types: [Egress]")]);
    let ending = query::ending_connections(&before, &after, &living);
    let called: Vec<String> = ending.iter().map(|it| it.to.address.to_string()).collect();
    assert_eq!(called, ["198.51.100.2"]);
}
