//! Writes NetworkPolicies that allow observed connections. Pods are selected by their labels, and only other ends by address.

mod yaml;

use std::collections::{BTreeMap, BTreeSet};

use tartan_api::explain::Side;
use tartan_api::flows::{Party, PartyKind};
use tartan_model::{Cidr, Family, ProtocolNumber};

use crate::Edge;
use crate::workload::NAME_LABELS;

type Labels = BTreeMap<String, String>;

/// Labels that distinguish several installations or parts of one application.
const QUALIFYING_LABELS: [&str; 4] =
    ["com.docker.compose.project", "app.kubernetes.io/instance", "app.kubernetes.io/component", "component"];

/// What is known of the cluster apart from its traffic.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    /// The pods that exist now, with their workloads and all their labels.
    pub pods: Vec<Party>,
    /// The address ranges of all pods.
    pub pools: Vec<Cidr>,
}

/// The other end that a rule allows.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Peer {
    Pods { namespace: String, selector: Labels },
    Range { cidr: Cidr, except: Vec<Cidr> },
}

/// A rule for one workload or other party.
#[derive(Debug, Clone, Default)]
struct Rule {
    peers: BTreeSet<Peer>,
    /// Protocol numbers and ports.
    ports: BTreeSet<(u8, u16)>,
}

/// The policy of one workload.
#[derive(Debug, Clone)]
pub struct Policy {
    namespace: String,
    name: String,
    selector: Labels,
    /// The rules of each restricted direction, by the name of their peer.
    rules: BTreeMap<Side, BTreeMap<String, Rule>>,
}

impl Policy {
    /// Returns the policy as a YAML document.
    pub fn to_yaml(&self) -> String {
        yaml::document(self)
    }
}

/// Builds policies, and collects warnings about what they cannot express.
#[derive(Debug)]
pub struct Suggester<'a> {
    cluster: &'a Cluster,
    /// The selector of each workload, by namespace and name.
    selectors: BTreeMap<(String, String), Labels>,
    warnings: BTreeSet<String>,
}

impl<'a> Suggester<'a> {
    /// Creates a suggester for a cluster.
    pub fn new(cluster: &'a Cluster) -> Suggester<'a> {
        Suggester { cluster, selectors: BTreeMap::new(), warnings: BTreeSet::new() }
    }

    /// Returns the warnings.
    pub fn warnings(self) -> BTreeSet<String> {
        self.warnings
    }

    /// Returns a policy for each selected workload with traffic. It allows these edges and denies everything else.
    pub fn restrict(&mut self, edges: &[&Edge], is_selected: impl Fn(&Party) -> bool) -> Vec<Policy> {
        let mut policies: BTreeMap<(&Option<String>, &Option<String>), Option<Policy>> = BTreeMap::new();
        for (edge, side) in edges.iter().flat_map(|edge| Side::ALL.map(|side| (*edge, side))) {
            let (subject, _) = ends(edge, side);
            if subject.kind != PartyKind::Pod || !is_selected(subject) {
                continue;
            }
            let policy = policies.entry((&subject.namespace, &subject.workload));
            let name = || format!("{}-observed", display_name(subject));
            if let Some(policy) = policy.or_insert_with(|| self.empty_policy(subject, &name(), &Side::ALL)) {
                self.add_rule(policy, edge, side);
            }
        }
        policies.into_values().flatten().collect()
    }

    /// Returns the smallest policy that allows an edge at one of its ends, if a NetworkPolicy can.
    pub fn allow(&mut self, edge: &Edge, side: Side) -> Option<Policy> {
        let (subject, peer) = ends(edge, side);
        let word = if side == Side::Ingress { "from" } else { "to" };
        let name =
            format!("{}-{word}-{}-{}", display_name(subject), display_name(peer), edge.latest.server.port());
        let mut policy = self.empty_policy(subject, &name, &[side])?;
        self.add_rule(&mut policy, edge, side);
        policy.rules.values().any(|rules| !rules.is_empty()).then_some(policy)
    }

    fn empty_policy(&mut self, subject: &Party, name: &str, sides: &[Side]) -> Option<Policy> {
        let (namespace, selector) = (subject.namespace.clone()?, self.selector(subject));
        if selector.is_empty() {
            self.warnings.insert(format!(
                "{} gets no policy for the time in which it had no labels",
                full_name(subject)
            ));
            return None;
        }
        let rules = sides.iter().map(|side| (*side, BTreeMap::new())).collect();
        Some(Policy { namespace, name: object_name(name), selector, rules })
    }

    fn add_rule(&mut self, policy: &mut Policy, edge: &Edge, side: Side) {
        let (subject, peer) = ends(edge, side);
        let protocol = ProtocolNumber(edge.latest.protocol);
        // A node always reaches its own pods.
        if side == Side::Ingress && peer.kind == PartyKind::Node && !edge.crosses_nodes {
            return;
        }
        if !protocol.has_ports() || edge.latest.server.port() == 0 {
            let (from, to) = (full_name(&edge.source), full_name(&edge.destination));
            let (port, what) = if protocol.has_ports() { (" port 0", "port") } else { ("", "protocol") };
            self.warnings.insert(format!(
                "{protocol}{port} from {from} to {to} is left out: a NetworkPolicy cannot name that {what}"
            ));
            return;
        }
        let peers = self.peers(edge, peer, subject);
        if !peers.is_empty() {
            let rule = policy.rules.entry(side).or_default().entry(rule_name(peer, edge)).or_default();
            rule.peers.extend(peers);
            rule.ports.insert((protocol.0, edge.latest.server.port()));
        }
    }

    fn peers(&mut self, edge: &Edge, peer: &Party, subject: &Party) -> Vec<Peer> {
        let (name, subject) = (full_name(peer), full_name(subject));
        match (peer.kind, &peer.namespace) {
            (PartyKind::Pod, Some(namespace)) => {
                let selector = self.selector(peer);
                if selector.is_empty() {
                    self.warnings.insert(format!(
                        "{name} has no labels, so rules for it allow all pods of {namespace}"
                    ));
                }
                vec![Peer::Pods { namespace: namespace.clone(), selector }]
            }
            (PartyKind::Pod | PartyKind::UnknownPod, _) => {
                self.warnings
                    .insert(format!("{subject} had connections with {name}, which no rule is written for"));
                Vec::new()
            }
            _ if edge.has_more_addresses => {
                self.warnings.insert(format!(
                    "{subject} had connections with many external addresses, so all are allowed"
                ));
                let families: BTreeSet<Family> =
                    edge.addresses.iter().map(|address| Family::of(*address)).collect();
                let pools =
                    |family| self.cluster.pools.iter().copied().filter(move |pool| pool.family() == family);
                let range =
                    |family| Peer::Range { cidr: Cidr::everything(family), except: pools(family).collect() };
                families.into_iter().map(range).collect()
            }
            _ => edge
                .addresses
                .iter()
                .map(|it| Peer::Range { cidr: Cidr::host(*it), except: Vec::new() })
                .collect(),
        }
    }

    /// Returns the labels that name a workload, or all its labels if those would also select another workload.
    fn selector(&mut self, party: &Party) -> Labels {
        let key = (party.namespace.clone().unwrap_or_default(), party.workload.clone().unwrap_or_default());
        if let Some(known) = self.selectors.get(&key) {
            return known.clone();
        }
        let neighbors = || self.cluster.pods.iter().filter(|pod| pod.namespace == party.namespace);
        let has = |pod: &Party, key: &String, value: &String| pod.labels.get(key) == Some(value);
        let other_match = |selector: &Labels| {
            neighbors().find(|pod| {
                pod.workload != party.workload && selector.iter().all(|(key, value)| has(pod, key, value))
            })
        };
        let mut all = party.labels.clone();
        all.retain(|key, value| {
            neighbors().filter(|pod| pod.workload == party.workload).all(|pod| has(pod, key, value))
        });
        let name = NAME_LABELS.into_iter().find(|key| all.contains_key(*key));
        let mut short = all.clone();
        short.retain(|key, _| Some(key.as_str()) == name || QUALIFYING_LABELS.contains(&key.as_str()));
        let selector = if name.is_some() && other_match(&short).is_none() { short } else { all };
        if let Some(other) = other_match(&selector).filter(|_| !selector.is_empty()) {
            let (name, other) = (full_name(party), full_name(other));
            self.warnings.insert(format!(
                "the labels of {name} also select {other}; add a label that distinguishes them"
            ));
        }
        self.selectors.insert(key, selector.clone());
        selector
    }
}

/// Returns the end that a policy for one direction selects, and the other end.
fn ends(edge: &Edge, side: Side) -> (&Party, &Party) {
    match side {
        Side::Ingress => (&edge.destination, &edge.source),
        Side::Egress => (&edge.source, &edge.destination),
    }
}

/// External ends get a rule for each port, because each port has its own addresses.
fn rule_name(peer: &Party, edge: &Edge) -> String {
    match peer.kind {
        PartyKind::Outside => {
            format!("outside, {} port {}", ProtocolNumber(edge.latest.protocol), edge.latest.server.port())
        }
        _ => full_name(peer),
    }
}

fn display_name(party: &Party) -> &str {
    party.workload.as_deref().or(party.node.as_deref()).unwrap_or("outside")
}

/// Returns the name of a workload, a node or another party, for messages.
pub fn full_name(party: &Party) -> String {
    match (party.kind, &party.namespace, &party.node) {
        (PartyKind::Pod, Some(namespace), _) => format!("{namespace}/{}", display_name(party)),
        (PartyKind::Node, _, Some(node)) => format!("node {node}"),
        (PartyKind::Outside, ..) => "outside".into(),
        (_, _, Some(node)) => format!("an unknown pod on {node}"),
        (_, _, None) => "an unknown pod".into(),
    }
}

/// Makes a valid object name. A workload's name may come from a label, which allows more characters.
fn object_name(text: &str) -> String {
    let valid = text.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' });
    valid.take(253).collect::<String>().trim_matches('-').into()
}

#[cfg(test)]
mod tests;
