//! The filters of `tartan flows` and of the web page. Agents apply them to records, and the CLI applies them to merged flows
//! and edges.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_api::explain::Verdict;
use tartan_api::flows::{Condition, FlowQuery, LabelRequirement, Outcome, Party, PartyKind};
use tartan_model::{Cidr, DomainName, ProtocolNumber};

use crate::{Edge, Flow};

pub const DNS_PORT: u16 = 53;

/// The properties of a connection or an edge that filters can match.
pub(crate) struct Traffic<'a> {
    pub(crate) parties: [&'a Party; 2],
    pub(crate) labels: [&'a BTreeMap<String, String>; 2],
    pub(crate) addresses: &'a [IpAddr],
    pub(crate) protocol: u8,
    /// The port that the client connected to, and the server's port after NAT.
    pub(crate) ports: [u16; 2],
    pub(crate) is_denied: bool,
    pub(crate) has_failed: bool,
    /// True if both ends are on one node.
    pub(crate) is_local: bool,
}

impl Traffic<'_> {
    pub(crate) fn matches(&self, query: &FlowQuery) -> bool {
        let is_named = |party: &&Party| {
            let is = |wanted: &Option<String>, actual: &Option<String>| wanted.is_none() || wanted == actual;
            is(&query.namespace, &party.namespace) && is(&query.pod, &party.pod)
        };
        (self.is_denied || !query.denied)
            && (self.has_failed || !query.failed)
            && (self.is_denied || self.has_failed || !self.is_routine(query))
            && query.port.is_none_or(|port| self.has_port(port))
            && self.parties.iter().any(is_named)
            && query.text.as_ref().is_none_or(|text| self.has_text(text))
            && query.required.iter().all(|condition| self.meets(condition))
            && !query.excluded.iter().any(|condition| self.meets(condition))
    }

    /// Returns true if the query hides this kind of traffic unless it is denied or fails.
    fn is_routine(&self, query: &FlowQuery) -> bool {
        let [client, _] = self.parties;
        query.without_dns && self.has_port(DNS_PORT)
            || query.without_node_probes && client.kind == PartyKind::Node && self.is_local
            || query.without_clients.iter().any(|name| is_called(client, &client.workload, name))
    }

    fn has_port(&self, port: u16) -> bool {
        ProtocolNumber(self.protocol).has_ports() && self.ports.contains(&port)
    }

    fn has_text(&self, text: &str) -> bool {
        let in_name = |Party { namespace, pod, workload, node, name, .. }: &&Party| match namespace {
            Some(namespace) => {
                [pod, workload].into_iter().flatten().any(|name| format!("{namespace}/{name}").contains(text))
            }
            None => {
                node.as_deref().or(name.as_ref().map(DomainName::as_str)).is_some_and(|it| it.contains(text))
            }
        };
        self.parties.iter().any(in_name) || self.addresses.iter().any(|it| it.to_string().contains(text))
    }

    fn meets(&self, condition: &Condition) -> bool {
        match condition {
            Condition::Text(text) => self.has_text(text),
            Condition::Workload(name) => self.parties.iter().any(|it| is_called(it, &it.workload, name)),
            Condition::Name(name) => self.parties.iter().any(|party| match party.kind {
                PartyKind::Pod => {
                    party.namespace.as_ref() == Some(name)
                        || [&party.workload, &party.pod].iter().any(|own| is_called(party, own, name))
                }
                PartyKind::Node => party.node.as_ref() == Some(name),
                PartyKind::Outside => {
                    name == "outside" || party.name.as_ref().is_some_and(|it| it.as_str() == name)
                }
                PartyKind::UnknownPod => false,
            }),
            Condition::Address(range) => self.addresses.iter().any(|address| range.contains(*address)),
            Condition::Labels(all) => self.parties.iter().zip(self.labels).any(|(party, labels)| {
                let holds = |LabelRequirement { key, value, is_negated }: &LabelRequirement| {
                    labels.get(key).is_some_and(|own| value.as_ref().is_none_or(|it| it == own))
                        != *is_negated
                };
                party.kind == PartyKind::Pod && all.iter().all(holds)
            }),
            Condition::Protocol(protocol) => {
                ProtocolNumber(self.protocol).word() == ProtocolNumber(*protocol).word()
            }
        }
    }
}

/// Returns true if `wanted` equals the name `own`, either alone or as `NAMESPACE/NAME` with the party's namespace.
fn is_called(party: &Party, own: &Option<String>, wanted: &str) -> bool {
    match wanted.split_once('/') {
        Some((namespace, name)) => {
            party.namespace.as_deref() == Some(namespace) && own.as_deref() == Some(name)
        }
        None => own.as_deref() == Some(wanted),
    }
}

impl Flow<'_> {
    /// Returns true if the flow meets the conditions of the query that may depend on records from both nodes.
    pub fn matches(&self, query: &FlowQuery) -> bool {
        let parties = [self.source.party, self.destination.party];
        let traffic = Traffic {
            parties,
            labels: parties.map(|party| &party.labels),
            addresses: &[self.source.address.ip(), self.target.ip(), self.destination.address.ip()],
            protocol: self.protocol,
            ports: [self.target.port(), self.destination.address.port()],
            is_denied: self.decision.verdict == Verdict::Deny,
            has_failed: self.outcome.is_some_and(Outcome::is_failure),
            is_local: self.source.party.node == self.destination.party.node,
        };
        (traffic.has_failed || !query.failed)
            && (traffic.is_denied || traffic.has_failed || !traffic.is_routine(query))
            && query.required.iter().all(|condition| traffic.meets(condition))
            && !query.excluded.iter().any(|condition| traffic.meets(condition))
    }

    /// Returns true if this connection is one of those that the edge summarizes.
    pub fn belongs_to(&self, edge: &Edge) -> bool {
        let is_same = |end: &Party, party: &Party| {
            (end.kind, &end.namespace, &end.workload, &end.name, end.is_lookup_expired)
                == (party.kind, &party.namespace, &party.workload, &party.name, party.is_lookup_expired)
                && (party.node.is_none() || end.node == party.node)
        };
        (self.protocol, self.destination.address.port()) == (edge.latest.protocol, edge.latest.server.port())
            && self.decision.verdict == edge.verdict
            && is_same(self.source.party, &edge.source)
            && is_same(self.destination.party, &edge.destination)
    }
}

impl Edge {
    /// Returns true if the query's conditions select the edge. An edge has no pod names, and only the pod addresses of its
    /// latest connection.
    pub fn matches(&self, query: &FlowQuery) -> bool {
        let parties = [&self.source, &self.destination];
        let latest = [self.latest.client, self.latest.server.ip()];
        let traffic = Traffic {
            parties,
            labels: parties.map(|party| &party.labels),
            addresses: &self.addresses.iter().copied().chain(latest).collect::<Vec<_>>(),
            protocol: self.latest.protocol,
            ports: [self.latest.server.port(); 2],
            is_denied: self.verdict == Verdict::Deny,
            has_failed: self.failures.latest.is_some(),
            is_local: !self.crosses_nodes,
        };
        traffic.matches(query)
    }
}

/// Parses an address or a CIDR.
///
/// # Errors
/// Returns a message that describes the expected format if the text is invalid.
pub fn parse_range(text: &str) -> Result<Cidr, String> {
    let range = text.parse().map(Cidr::host).or_else(|_| text.parse::<Cidr>());
    range.map_err(|_| "expected an address or a range, such as 10.244.1.7 or 10.244.0.0/24".into())
}

/// Parses a selector such as `app=web,tier!=cache,canary,!legacy`.
///
/// # Errors
/// Returns a message that describes the expected format if the text is invalid.
pub fn parse_selector(text: &str) -> Result<Condition, String> {
    let requirement = |part: &str| {
        let part = part.trim();
        let (key, value, is_negated) = match (part.split_once("!="), part.split_once('=')) {
            (Some((key, value)), _) => (key, Some(value), true),
            (None, Some((key, value))) => (key, Some(value.strip_prefix('=').unwrap_or(value)), false),
            (None, None) => (part.strip_prefix('!').unwrap_or(part), None, part.starts_with('!')),
        };
        let is_word = |word: &str| word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
        let is_valid = !key.is_empty() && is_word(key) && value.is_none_or(is_word);
        is_valid.then(|| LabelRequirement { key: key.into(), value: value.map(Into::into), is_negated })
    };
    let all: Option<Vec<LabelRequirement>> = text.split(',').map(requirement).collect();
    all.map(Condition::Labels)
        .ok_or_else(|| "expected KEY=VALUE, KEY!=VALUE, KEY or !KEY, separated by commas".into())
}

/// Parses a search word as an address range, a label selector or a protocol. Any other word is passed to `otherwise`.
pub fn parse_word(word: &str, otherwise: fn(String) -> Condition) -> Condition {
    let protocol =
        ["tcp", "udp", "sctp", "icmp"].contains(&word).then(|| word.parse::<ProtocolNumber>().ok());
    let selector = || word.contains('=').then(|| parse_selector(word).ok()).flatten();
    (parse_range(word).ok().map(Condition::Address))
        .or_else(selector)
        .or(protocol.flatten().map(|protocol| Condition::Protocol(protocol.0)))
        .unwrap_or_else(|| otherwise(word.into()))
}

/// Adds the words of a search to a query. A word that starts with `-` or `!` excludes matching traffic.
pub fn add_search(query: &mut FlowQuery, search: &str) {
    for word in search.split_whitespace() {
        match word.strip_prefix(['-', '!']) {
            Some(word) => query.excluded.push(parse_word(word, Condition::Name)),
            None => query.required.push(parse_word(word, Condition::Text)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{SECOND, connection, description, everything};
    use crate::{FlowStore, merge_records, merge_sums};

    #[test]
    fn a_search_selects_the_same_records_flows_and_edges() {
        let mut store = FlowStore::new("n1".into(), 0);
        store.finish(connection(40_000, 80, SECOND), |_| Some(description("web", "db")));
        store.finish(connection(40_001, 81, SECOND), |_| Some(description("prometheus", "db-backup")));
        let all = [store.snapshot(everything(), Vec::new(), 5 * SECOND).report()];
        for (search, expected) in [
            ("db", vec![80, 81]),
            ("-db", vec![81]),
            ("!shop/prometheus", vec![80]),
            ("-shop", vec![]),
            ("app=web", vec![80]),
            ("-app=web tcp", vec![81]),
            ("app!=db,app!=web", vec![81]),
            ("udp", vec![]),
            ("10.0.2.0/24", vec![80, 81]),
            ("10.0.3.0/24", vec![]),
        ] {
            let mut query = everything();
            add_search(&mut query, search);
            let records = store.snapshot(query.clone(), Vec::new(), 5 * SECOND).report().records;
            let (flows, edges) = (merge_records(&all), merge_sums(&all));
            let ports: [Vec<u16>; 3] = [
                records.iter().map(|record| record.original.server.port()).collect(),
                flows.iter().filter(|it| it.matches(&query)).map(|it| it.target.port()).collect(),
                edges.iter().filter(|it| it.matches(&query)).map(|it| it.latest.server.port()).collect(),
            ];
            for mut ports in ports {
                ports.sort_unstable();
                assert_eq!(ports, expected, "{search}");
            }
        }
        assert!(parse_selector("app in (a,b)").is_err());
    }
}
