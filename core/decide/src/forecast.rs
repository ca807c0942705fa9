//! The effect of policies on connections: what other objects would change, which rules do nothing, who may talk to whom.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_api::verb::{End, EndingConnection, GraphEdge, LintRow, VerdictChange};
use tartan_dataplane::Connection;
use tartan_model::{Cidr, Direction, Family, ProtocolNumber, Verdict};
use tartan_policy::analysis::{
    Party, differences_beside_open_ports, edges, groups_left_out, lint, unmatched, words,
};
use tartan_policy::explain::{Flow, Step};
use tartan_policy::form::PolicyId;

use crate::World;
use crate::places::PlaceMap;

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
        let is_open = |node: &str, direction, family| before.open_ports(node, direction, family);
        let will_be_open = |node: &str, direction, family| after.open_ports(node, direction, family);
        let is_alike = before.places() == after.places();
        let (found, words) = before.survey(|was| {
            after.survey(|will_be| {
                let found = differences_beside_open_ports(was, will_be, [&is_open, &will_be_open], is_alike);
                (found, words(&[was, will_be]))
            })
        });
        let called = |policy: &PolicyId, rule| after.rule_name(policy, rule);
        Forecast {
            verdicts: found.changes.iter().map(|change| change.row(&called, &words)).collect(),
            connections: before.ending_connections(after, connections),
            left_out: found.left_out,
        }
    }
}

impl World {
    /// Returns those of this node's living connections that would end if the cluster were another: 10,000 at most.
    pub fn ending_connections(&self, after: &World, connections: &[Connection]) -> Vec<EndingConnection> {
        let (places, new_places) = (self.places(), after.places());
        after.survey(|survey| {
            let by_address = by_address(survey.parties);
            let row = |connection: &Connection| {
                let by = after.denying(&new_places, connection)?;
                // A connection that is refused now is about to end anyway.
                if self.denying(&places, connection).is_some() {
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
                    rule: Some(after.rule_name(&by.policy, by.rule)),
                })
            };
            connections.iter().filter_map(row).take(MOST_CONNECTIONS).collect()
        })
    }

    /// Returns rules that do not do what they seem to.
    pub fn lint_policies(&self) -> Vec<LintRow> {
        let called = |policy: &PolicyId, rule| self.rule_name(policy, rule);
        self.survey(lint).iter().map(|finding| finding.row(&called)).collect()
    }

    /// Returns the selectors that match nothing, in the policies with these names (`NAME` or `NAMESPACE/NAME`).
    pub fn unmatched_selectors(&self, names: &BTreeSet<String>) -> Vec<LintRow> {
        let called = |policy: &PolicyId, rule| self.rule_name(policy, rule);
        let is_named = |PolicyId { name, namespace, .. }: &PolicyId| match namespace {
            Some(namespace) => names.contains(&format!("{namespace}/{name}")),
            None => names.contains(name.as_str()),
        };
        self.survey(|survey| unmatched(survey, &is_named))
            .iter()
            .map(|finding| finding.row(&called))
            .collect()
    }

    /// Returns the address by which policies evaluate this one: a bridged pod's link-local address stands for its assigned one.
    pub fn assigned_address(&self, address: IpAddr) -> IpAddr {
        self.policy_state.aliases.assigned(address)
    }

    /// Whether packets to an address go to many receivers: it is a multicast address, or the broadcast address of pods.
    pub fn is_group_address(&self, address: IpAddr) -> bool {
        let IpAddr::V4(ipv4) = address else { return address.is_multicast() };
        let segments = self.networks().filter(|network| network.is_segment());
        ipv4.is_multicast()
            || ipv4.is_broadcast()
            || segments.flat_map(|it| it.ranges()).any(|it| it.last() == address)
    }

    /// Returns how many groups [`World::allowed_connections`] leaves out.
    pub fn groups_left_out(&self) -> u64 {
        self.survey(groups_left_out)
    }

    /// Returns who may talk to whom.
    pub fn allowed_connections(&self) -> Vec<GraphEdge> {
        let (edges, words) = self.survey(|survey| (edges(survey), words(&[survey])));
        edges.iter().map(|edge| edge.row(&words)).collect()
    }

    /// The rule that denies a connection, if one does.
    fn denying(&self, places: &PlaceMap, connection: &Connection) -> Option<Step> {
        let Connection { protocol, client, server } = *connection;
        let (port, client_port) = (server.port(), client.port());
        let flow = Flow { client: client.ip(), server: server.ip(), protocol, port, client_port };
        let flow = self.policy_state.aliases.evaluated(flow);
        let (told, _) = self.explain_policies(places, &flow);
        if told.verdict == Verdict::Deny {
            return told.decisive;
        }
        self.stopped_by(places, &flow, &flow).and_then(|(_, told)| told.decisive)
    }

    /// The ports of a node that stay open for everybody whatever policies say: protocol, first and last port.
    fn open_ports(&self, node: &str, direction: Direction, family: Family) -> Vec<(u8, u16, u16)> {
        let Ok(node) = node.parse() else { return Vec::new() };
        let open = self.open_connections(&node).into_iter();
        let open = open.filter(|open| open.direction == direction && open.peers == Cidr::everything(family));
        open.map(|open| (open.protocol, open.port.unwrap_or(0), open.port.unwrap_or(u16::MAX))).collect()
    }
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
