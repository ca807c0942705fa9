//! The effect of policies on connections: what other objects would change, which rules do nothing, who may talk to whom.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_api::verb::{End, EndingConnection, GraphEdge, LintRow, VerdictChange};
use tartan_dataplane::Connection;
use tartan_model::{Cidr, Direction, Family, ProtocolNumber, Verdict};
use tartan_policy::analysis::{
    Party, differences_with_open_ports, edges, groups_left_out, lint, name_sample_addresses, unmatched,
};
use tartan_policy::explain::{Flow, Step};
use tartan_policy::form::PolicyId;

use crate::World;
use crate::policy::failsafe;
use crate::query::places::PlaceMap;
use crate::query::{explain, forwarding, places, survey};

/// The most connections that are listed.
const MOST_CONNECTIONS: usize = 10_000;

/// What becomes of connections if the cluster changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Forecast {
    /// Connections that would get another verdict.
    pub verdicts: Vec<VerdictChange>,
    /// Living connections that would end.
    pub connections: Vec<EndingConnection>,
    /// How many groups of pods and addresses were not compared, as there are too many.
    pub left_out: u64,
}

impl Forecast {
    /// Compares the cluster as it is with what it would be.
    pub fn new(before: &World, after: &World, connections: &[Connection]) -> Forecast {
        let is_open = |node: &str, direction, family| open_ports(before, node, direction, family);
        let will_be_open = |node: &str, direction, family| open_ports(after, node, direction, family);
        let is_alike = places::place_map(before) == places::place_map(after);
        let (found, words) = survey::survey(before, |was| {
            survey::survey(after, |will_be| {
                let found = differences_with_open_ports(was, will_be, [&is_open, &will_be_open], is_alike);
                (found, name_sample_addresses(&[was, will_be]))
            })
        });
        let called = |policy: &PolicyId, rule| explain::rule_name(after, policy, rule);
        Forecast {
            verdicts: found.changes.iter().map(|change| change.row(&called, &words)).collect(),
            connections: ending_connections(before, after, connections),
            left_out: found.left_out,
        }
    }
}

/// Returns those of this node's living connections that would end if the cluster were another: 10,000 at most.
pub fn ending_connections(world: &World, after: &World, connections: &[Connection]) -> Vec<EndingConnection> {
    let (places, new_places) = (places::place_map(world), places::place_map(after));
    survey::survey(after, |survey| {
        let by_address = by_address(survey.parties);
        let row = |connection: &Connection| {
            let by = denying(after, &new_places, connection)?;
            // A connection that is refused now is about to end anyway.
            if denying(world, &places, connection).is_some() {
                return None;
            }
            let protocol = ProtocolNumber(connection.protocol);
            let port = |port: u16| protocol.has_ports().then_some(port);
            Some(EndingConnection {
                direction: by.direction,
                from: end(&by_address, connection.client.ip()),
                to: end(&by_address, connection.server.ip()),
                protocol: protocol.word(),
                client_port: port(connection.client.port()),
                port: port(connection.server.port()),
                rule: Some(explain::rule_name(after, &by.policy, by.rule)),
            })
        };
        connections.iter().filter_map(row).take(MOST_CONNECTIONS).collect()
    })
}

/// Returns rules that do not do what they seem to.
pub fn lint_policies(world: &World) -> Vec<LintRow> {
    let called = |policy: &PolicyId, rule| explain::rule_name(world, policy, rule);
    survey::survey(world, lint).iter().map(|finding| finding.row(&called)).collect()
}

/// Returns the selectors that match nothing, in the policies with these names (`NAME` or `NAMESPACE/NAME`).
pub fn unmatched_selectors(world: &World, names: &BTreeSet<String>) -> Vec<LintRow> {
    let called = |policy: &PolicyId, rule| explain::rule_name(world, policy, rule);
    let is_named = |PolicyId { name, namespace, .. }: &PolicyId| match namespace {
        Some(namespace) => names.contains(&format!("{namespace}/{name}")),
        None => names.contains(name.as_str()),
    };
    survey::survey(world, |survey| unmatched(survey, &is_named))
        .iter()
        .map(|finding| finding.row(&called))
        .collect()
}

/// Whether packets to an address go to many receivers: it is a multicast address, or the broadcast address of pods.
pub fn is_group_address(world: &World, address: IpAddr) -> bool {
    let IpAddr::V4(ipv4) = address else { return address.is_multicast() };
    let segments = world.networks.iter().filter(|network| network.is_segment());
    ipv4.is_multicast()
        || ipv4.is_broadcast()
        || segments.flat_map(|it| it.ranges()).any(|it| it.last() == address)
}

/// Returns how many groups [`World::allowed_connections`] leaves out.
pub fn skipped_groups(world: &World) -> u64 {
    survey::survey(world, groups_left_out)
}

/// Returns who may talk to whom.
pub fn allowed_connections(world: &World) -> Vec<GraphEdge> {
    let (edges, words) = survey::survey(world, |survey| (edges(survey), name_sample_addresses(&[survey])));
    edges.iter().map(|edge| edge.row(&words)).collect()
}

/// The rule that denies a connection, if one does.
fn denying(world: &World, places: &PlaceMap, connection: &Connection) -> Option<Step> {
    let Connection { protocol, client, server } = *connection;
    let (port, client_port) = (server.port(), client.port());
    let flow = Flow { client: client.ip(), server: server.ip(), protocol, port, client_port };
    let flow = world.policy.aliases().evaluated(flow);
    let (told, _) = explain::explain_policies(world, places, &flow);
    if told.verdict == Verdict::Deny {
        return told.decisive;
    }
    forwarding::stopped_by(world, places, &flow, &flow).and_then(|(_, told)| told.decisive)
}

/// The ports of a node that stay open for everybody whatever policies say: protocol, first and last port.
fn open_ports(world: &World, node: &str, direction: Direction, family: Family) -> Vec<(u8, u16, u16)> {
    let Ok(node) = node.parse() else { return Vec::new() };
    let open = failsafe::rules_of(&world.policy, world.policy_inputs(), &node).into_iter();
    let open = open.filter(|open| open.direction == direction && open.peers == Cidr::everything(family));
    open.map(|open| (open.protocol, open.port.unwrap_or(0), open.port.unwrap_or(u16::MAX))).collect()
}

/// Pods and nodes by their addresses.
fn by_address(parties: &[Party]) -> BTreeMap<IpAddr, &Party> {
    let is_known = |party: &&Party| party.node.is_some() || party.name.parse::<IpAddr>().is_err();
    let named = parties.iter().filter(is_known);
    named.flat_map(|party| party.addresses.iter().map(move |address| (*address, party))).collect()
}

fn end(by_address: &BTreeMap<IpAddr, &Party>, address: IpAddr) -> End {
    let party = by_address.get(&address);
    End {
        pod: party.and_then(|party| party.name.parse().ok()),
        node: party.and_then(|party| party.node.as_ref()?.parse().ok()),
        address,
    }
}
