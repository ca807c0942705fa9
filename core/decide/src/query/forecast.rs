//! Analyzes the effect of policies: what a proposed change would do, which rules are ineffective, and which connections
//! are allowed.

mod classes;
mod comparison;
mod exposure;
mod forwarded;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_api::verb::{End, EndingConnection, GraphEdge, GraphFocus, LintRow, VerdictChange};
use tartan_dataplane::Connection;
use tartan_model::{Cidr, Direction, Family, ProtocolNumber};
use tartan_policy::analysis::{
    Change, Party, TooLarge, differences_with_open_ports, graph, lint, name_sample_addresses, unmatched,
};
use tartan_policy::explain::{Flow, Step};
use tartan_policy::form::PolicyId;

use crate::World;
use crate::lookups::{self, Age};
use crate::policy::failsafe;
use crate::query::evaluation::{Attempt, observed};
use crate::query::topology::TopologySnapshot;
use crate::query::{policies, survey, topology};
use comparison::Comparison;

const MAX_LISTED_CONNECTIONS: usize = 10_000;

/// The predicted effect of a change to the cluster's objects on connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Forecast {
    /// The connections whose verdict would change.
    pub verdicts: Vec<VerdictChange>,
    /// The established connections that would be cut.
    pub connections: Vec<EndingConnection>,
    /// The number of groups of equivalent pods and addresses that were not compared, because the analysis limit was
    /// exceeded.
    pub skipped_groups: u64,
    /// Further effects that the change may have, and that were not compared.
    pub not_compared: Vec<String>,
    pub warnings: Vec<String>,
}

impl Forecast {
    /// Compares the current World with the World after a proposed change.
    pub fn new(before: &World, after: &World, connections: &[Connection]) -> Forecast {
        let open_before = |node: &str, direction, family| open_ports(before, node, direction, family);
        let open_after = |node: &str, direction, family| open_ports(after, node, direction, family);
        let mut comparison = Comparison::new([before, after]);
        let is_same_topology = comparison.is_same_topology();
        let (differences, mut address_names, mut parties) = survey::survey(before, |old| {
            survey::survey(after, |new| {
                let differences =
                    differences_with_open_ports(old, new, [&open_before, &open_after], is_same_topology);
                (differences, name_sample_addresses(&[old, new]), classes::parties([old, new]))
            })
        });
        let (warnings, mut not_compared) = (differences.warnings(), differences.not_compared());
        not_compared.extend(services::unpredicted([before, after]));
        not_compared.extend(forwarded::other_source_ports([before, after]));
        forwarded::compare(&mut comparison, &parties);
        not_compared.extend(comparison.finish_part("connections that nodes forward"));
        let mut ranges = services::source_ranges([before, after]);
        ranges.extend(exposure::changed_clients(&comparison));
        classes::add_samples(&ranges, &mut parties, &mut address_names);
        services::compare(&mut comparison, &parties);
        not_compared.extend(comparison.finish_part("connections through Services"));
        exposure::compare(&mut comparison, &parties);
        not_compared.extend(comparison.finish_part("connections from other machines"));

        let mut changes = differences.changes;
        changes.extend(comparison.into_changes());
        Change::drop_other_protocols(&mut changes);
        if changes.is_empty() {
            not_compared.extend(forwarded::translated_ports([before, after]));
        }
        let rule_name = |policy: &PolicyId, rule| policies::rule_name(after, policy, rule);
        Forecast {
            verdicts: changes.iter().map(|change| change.row(&rule_name, &address_names)).collect(),
            connections: ending_connections(before, after, connections),
            skipped_groups: differences.left_out,
            not_compared,
            warnings,
        }
    }
}

/// Returns up to 10,000 of this node's established connections that would be cut if `world` changed to `after`.
pub fn ending_connections(world: &World, after: &World, connections: &[Connection]) -> Vec<EndingConnection> {
    let (topology, new_topology) = (topology::snapshot(world), topology::snapshot(after));
    survey::survey(after, |survey| {
        let by_address = by_address(survey.parties);
        let row = |connection: &Connection| {
            let step = denying_step(after, &new_topology, connection)?;
            // A connection that is already denied will be cut regardless of the change.
            if denying_step(world, &topology, connection).is_some() {
                return None;
            }
            let protocol = ProtocolNumber(connection.protocol);
            let port = |port: u16| protocol.has_ports().then_some(port);
            Some(EndingConnection {
                direction: step.direction,
                from: end(&by_address, connection.client.ip()),
                to: end(&by_address, connection.server.ip()),
                protocol: protocol.word(),
                client_port: port(connection.client.port()),
                port: port(connection.server.port()),
                rule: Some(policies::rule_name(after, &step.policy, step.rule)),
            })
        };
        connections.iter().filter_map(row).take(MAX_LISTED_CONNECTIONS).collect()
    })
}

/// Returns findings about rules that probably do not have their intended effect.
pub fn lint_policies(world: &World) -> Vec<LintRow> {
    let rule_name = |policy: &PolicyId, rule| policies::rule_name(world, policy, rule);
    survey::survey(world, lint).iter().map(|finding| finding.row(&rule_name)).collect()
}

/// Returns the selectors that match nothing, in the policies with these names (`NAME` or `NAMESPACE/NAME`).
pub fn unmatched_selectors(world: &World, names: &BTreeSet<String>) -> Vec<LintRow> {
    let rule_name = |policy: &PolicyId, rule| policies::rule_name(world, policy, rule);
    let is_named = |PolicyId { name, namespace, .. }: &PolicyId| match namespace {
        Some(namespace) => names.contains(&format!("{namespace}/{name}")),
        None => names.contains(name.as_str()),
    };
    survey::survey(world, |survey| unmatched(survey, &is_named))
        .iter()
        .map(|finding| finding.row(&rule_name))
        .collect()
}

/// Returns true if the address is a multicast address, the limited broadcast address, or a segment's broadcast address.
pub fn is_group_address(world: &World, address: IpAddr) -> bool {
    let IpAddr::V4(ipv4) = address else { return address.is_multicast() };
    let segments = world.networks.iter().filter(|network| network.is_segment());
    ipv4.is_multicast()
        || ipv4.is_broadcast()
        || segments.flat_map(|it| it.ranges()).any(|it| it.last() == address)
}

/// Returns the graph of allowed connections.
///
/// # Errors
/// Fails if there are too many to list.
pub fn allowed_connections(world: &World, focus: Option<&GraphFocus>) -> Result<Vec<GraphEdge>, TooLarge> {
    survey::survey(world, |survey| graph(survey, focus))
}

/// Returns the rule or tier default that denies a connection, or `None` if the connection is allowed.
fn denying_step(world: &World, topology: &TopologySnapshot, connection: &Connection) -> Option<Step> {
    let Connection { protocol, client, server } = *connection;
    let (port, client_port) = (server.port(), client.port());
    let flow = Flow { client: client.ip(), server: server.ip(), protocol, port, client_port };
    let flow = world.policy.aliases().evaluated(flow);
    let names = lookups::names(world, &flow, Age::Established);
    let (outcome, _) = observed::evaluate(world, topology, Attempt::seen(flow, &names), None);
    if outcome.is_denied() { outcome.policies.decisive } else { None }
}

/// Returns a node's failsafe ports that are open to all addresses, as (protocol, first port, last port).
fn open_ports(world: &World, node: &str, direction: Direction, family: Family) -> Vec<(u8, u16, u16)> {
    let Ok(node) = node.parse() else { return Vec::new() };
    let rules = failsafe::node_rules(&world.policy, world.policy_inputs(), &node).into_iter();
    let rules = rules.filter(|rule| rule.direction == direction && rule.peers == Cidr::everything(family));
    rules.map(|rule| (rule.protocol, rule.port.unwrap_or(0), rule.port.unwrap_or(u16::MAX))).collect()
}

/// Indexes the pods and nodes by address. Sample addresses are omitted.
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
