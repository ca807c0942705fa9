//! Tests for forecasts, which predict the verdicts that a policy change alters and the established connections it cuts.

use std::sync::Arc;

use tartan_api::verb::{EndingConnection, PartyGroup};
use tartan_dataplane::Connection;
use tartan_decide::{Forecast, Update, World, query};
use tartan_model::RouterLink;
use tartan_objects::object::{Object, parse};

use crate::generators::{THIS, attach, block, id, name, node, sample_network, uplink, world};

/// All TCP ports except Calico's default inbound failsafe ports, which stay open regardless of policy.
const CLOSED: [&str; 7] = ["1-21", "23-178", "180-2378", "2381-5472", "5474-6442", "6444-6665", "6668-65535"];

fn object(kind: &str, spec: &str) -> Update {
    let text = format!(
        "{{apiVersion: projectcalico.org/v3, kind: {kind}, metadata: {{name: x, labels: {{is: host}}}}, spec: {{{spec}}}}}"
    );
    let Object::Policy(object) = parse("test", &text).unwrap().remove(0) else { panic!("{text}") };
    Update::PolicyObject(object.kind(), object.name(), Some(Arc::new(object)))
}

fn apply_batch(world: &mut World, updates: impl IntoIterator<Item = Update>) {
    updates.into_iter().for_each(|update| drop(world.apply(update).unwrap()));
    world.finish_batch();
}

/// Returns a cluster of two nodes. The local node has a host endpoint that allows all traffic.
fn open_node() -> World {
    let mut world = world();
    let open = "node: n1, interfaceName: '*', profiles: [projectcalico-default-allow]";
    let updates = [
        Update::Uplink(Ok(uplink(&[4], 1500))),
        Update::Node(id(2), Some(node(2, &[4]))),
        Update::InSync,
        object("HostEndpoint", open),
    ];
    apply_batch(&mut world, updates);
    world
}

/// Returns connections from an external client to this node.
fn connections() -> [Connection; 2] {
    [22, 8080].map(|port| Connection {
        protocol: 6,
        client: "192.0.2.7:50000".parse().unwrap(),
        server: format!("172.30.0.1:{port}").parse().unwrap(),
    })
}

fn describe_cut(connections: &[EndingConnection]) -> Vec<String> {
    let end = |it: &EndingConnection| {
        let (node, rule) = (it.to.node.as_ref().unwrap(), it.rule.as_ref().unwrap());
        format!("{node}:{} by {}", it.port.unwrap(), rule.kind)
    };
    connections.iter().map(end).collect()
}

#[test]
fn failsafe_ports_are_not_reported_as_closing() {
    let (before, mut after) = (open_node(), open_node());
    apply_batch(&mut after, [object("GlobalNetworkPolicy", "selector: is == 'host', types: [Ingress]")]);
    let forecast = Forecast::new(&before, &after, &connections());
    assert_eq!(describe_cut(&forecast.connections), ["n1:8080 by GlobalNetworkPolicy"]);
    let closed = forecast.verdicts.iter().filter(|change| change.protocol == "tcp");
    let closed: Vec<&Vec<String>> = closed.map(|change| &change.ports).collect();
    assert!(!closed.is_empty() && closed.iter().all(|ports| **ports == CLOSED), "{closed:?}");
    assert_eq!(Forecast::new(&before, &before, &connections()), Forecast::default());
}

#[test]
fn failsafe_ports_stay_open_on_every_link() {
    let link = "node: n1, interfaceName: eth1, expectedIPs: [198.51.100.1], \
                profiles: [projectcalico-default-allow]";
    let mut before = open_node();
    apply_batch(&mut before, [object("HostEndpoint", link)]);
    let mut after = before.clone();
    apply_batch(&mut after, [object("GlobalNetworkPolicy", "selector: is == 'host', types: [Ingress]")]);
    let forecast = Forecast::new(&before, &after, &[]);
    let closed: Vec<_> = forecast.verdicts.iter().filter(|change| change.protocol == "tcp").collect();
    assert!(!closed.is_empty(), "{forecast:?}");
    for change in closed {
        assert!(change.to.names == ["198.51.100.1"] && change.ports == CLOSED, "{change:?}");
    }
}

#[test]
fn staged_policies_do_not_cut_connections() {
    let mut world = open_node();
    assert!(!query::has_staged_policies(&world) && query::with_staged(&world).is_none());
    apply_batch(
        &mut world,
        [object("StagedGlobalNetworkPolicy", "selector: is == 'host', types: [Ingress]")],
    );
    assert!(query::has_staged_policies(&world));
    assert_eq!(Forecast::new(&open_node(), &world, &connections()), Forecast::default());
    let staged = query::with_staged(&world).unwrap();
    let ending = query::ending_connections(&world, &staged, &connections());
    assert_eq!(describe_cut(&ending), ["n1:8080 by StagedGlobalNetworkPolicy"]);
}

#[test]
fn apply_on_forward_policy_cuts_forwarded_connections() {
    let mut before = open_node();
    let updates = [
        Update::Network(name(0), Some(sample_network(0, 0, "preset: canal"))),
        Update::Block(name(0), block(0, 4, 1), Some(id(THIS))),
        attach(1, 0, 5),
    ];
    apply_batch(&mut before, updates);
    let pod = before.workloads.endpoints().next().unwrap().endpoint.addresses[0];
    let established =
        Connection { protocol: 6, client: "192.0.2.7:50000".parse().unwrap(), server: (pod, 8080).into() };
    for (key, cut_count) in [("applyOnForward: false", 0), ("applyOnForward: true", 1)] {
        let mut after = before.clone();
        apply_batch(
            &mut after,
            [object("GlobalNetworkPolicy", &format!("selector: is == 'host', {key}, types: [Ingress]"))],
        );
        assert_eq!(query::ending_connections(&before, &after, &[established]).len(), cut_count, "{key}");
    }
}

#[test]
fn an_edited_network_set_is_not_compared_for_translated_ports() {
    let policy = "selector: is == 'host', applyOnForward: true, preDNAT: true, \
                  ingress: [{action: Deny, source: {selector: has(is)}, destination: {nets: [203.0.113.9]}}, {action: Allow}]";
    let mut before = open_node();
    apply_batch(
        &mut before,
        [object("GlobalNetworkPolicy", policy), object("GlobalNetworkSet", "nets: [192.0.2.0/25]")],
    );
    for (range, is_left_out) in [("192.0.2.0/24", true), ("192.0.2.0/25", false)] {
        let mut after = before.clone();
        apply_batch(&mut after, [object("GlobalNetworkSet", &format!("nets: [{range}]"))]);
        let not_compared = Forecast::new(&before, &after, &[]).not_compared;
        assert_eq!(not_compared.concat().contains("preDNAT"), is_left_out, "{range}: {not_compared:?}");
    }
}

/// The receiving node sees this node's address as the source, not the pod's address.
#[test]
fn pod_connections_to_other_nodes_are_evaluated_after_masquerading() {
    for (link, address, party) in [
        ("interfaceName: '*'", "172.30.0.2", "node:n2"),
        ("interfaceName: eth1, expectedIPs: [198.51.100.2]", "198.51.100.2", "198.51.100.2"),
    ] {
        assert_evaluated_after_masquerading(link, address, party);
    }
}

/// `link` is the interface part of n2's HostEndpoint spec, `address` is that interface's address, and `party` is the
/// name that the forecast uses for it.
fn assert_evaluated_after_masquerading(link: &str, address: &str, party: &str) {
    let mut before = world();
    let updates = [
        Update::Uplink(Ok(uplink(&[4], 1500))),
        Update::Node(id(2), Some(node(2, &[4]))),
        Update::Network(name(0), Some(sample_network(0, 0, "preset: canal"))),
        Update::Block(name(0), block(0, 4, 1), Some(id(THIS))),
        Update::InSync,
        attach(1, 0, 5),
        object("HostEndpoint", &format!("node: n2, {link}, profiles: [projectcalico-default-allow]")),
    ];
    apply_batch(&mut before, updates);
    let pod = before.workloads.endpoints().next().unwrap().endpoint.addresses[0];
    let server = format!("{address}:8080").parse().unwrap();
    let established = Connection { protocol: 6, client: (pod, 50_000).into(), server };
    for (denied, is_cut) in [("10.10.0.0/16", false), ("172.30.0.1/32", true)] {
        let rules = format!("{{action: Deny, source: {{nets: [{denied}]}}}}, {{action: Allow}}");
        let mut after = before.clone();
        apply_batch(
            &mut after,
            [object("GlobalNetworkPolicy", &format!("selector: is == 'host', ingress: [{rules}]"))],
        );
        let forecast = Forecast::new(&before, &after, &[established]);
        let ending = forecast.connections.iter().map(|it| it.to.node.as_ref().unwrap().as_str());
        assert_eq!(ending.collect::<Vec<_>>(), ["n2"][..usize::from(is_cut)], "{denied}: {forecast:?}");
        let has = |group: &PartyGroup, name: &str| group.names.iter().any(|known| known == name);
        let is_reported = forecast.verdicts.iter().any(|change| {
            has(&change.from, "default/p1") && has(&change.to, party) && change.protocol == "tcp"
        });
        assert_eq!(is_reported, is_cut, "{party}, {denied}: {forecast:?}");
    }
}

/// The network has `egressToNode: allow`, so egress policies do not apply to traffic to the pod's own node.
#[test]
fn pod_connections_to_any_address_of_own_node_are_not_cut() {
    let link =
        RouterLink { name: "eth1".parse().unwrap(), addresses: vec!["198.51.100.1/24".parse().unwrap()] };
    let mut before = world();
    let updates = [
        Update::Uplink(Ok(uplink(&[4], 1500))),
        Update::RouterLinks(vec![link]),
        Update::Network(name(0), Some(sample_network(0, 0, "preset: canal, egressToNode: allow"))),
        Update::Block(name(0), block(0, 4, 1), Some(id(THIS))),
        Update::InSync,
        attach(1, 0, 5),
    ];
    apply_batch(&mut before, updates);
    let pod = before.workloads.endpoints().next().unwrap().endpoint.addresses[0];
    let established = ["198.51.100.1:8080", "198.51.100.2:8080"].map(|server| Connection {
        protocol: 6,
        client: (pod, 50_000).into(),
        server: server.parse().unwrap(),
    });
    let mut after = before.clone();
    apply_batch(&mut after, [object("GlobalNetworkPolicy", "types: [Egress]")]);
    let ending = query::ending_connections(&before, &after, &established);
    let servers: Vec<String> = ending.iter().map(|it| it.to.address.to_string()).collect();
    assert_eq!(servers, ["198.51.100.2"]);
}

#[test]
fn a_rule_for_one_source_port_is_listed() {
    let policy = |rules: &str| {
        object(
            "GlobalNetworkPolicy",
            &format!("selector: is == 'host', types: [Ingress], ingress: [{rules}]"),
        )
    };
    let (mut before, mut after) = (open_node(), open_node());
    apply_batch(&mut before, [policy("")]);
    apply_batch(&mut after, [policy("{action: Allow, protocol: TCP, source: {ports: [53]}}")]);
    let rows = Forecast::new(&before, &after, &[]).verdicts;
    assert!(
        !rows.is_empty() && rows.iter().all(|row| row.source_port == Some(53) && row.ports == CLOSED),
        "{rows:?}"
    );
}
