//! Generates NetworkPolicies that allow observed connections. Pods are selected by label and external servers by DNS name. Only
//! the remaining peers are listed by address.

mod calico;
mod tunnels;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_api::container::{COMPOSE_PROJECT, NAME_SERVERS};
use tartan_api::explain::Side;
use tartan_api::flows::{Party, PartyKind};
use tartan_model::{Cidr, DomainName, Family, Names, ProtocolNumber};
use tartan_objects::label::POD_NAME_LABEL;

use crate::filter::DNS_PORT;
use crate::{Edge, stable_labels};
use tartan_api::workload::NAME_LABELS;

pub use tunnels::port_restrictions;

type Labels = BTreeMap<String, String>;

/// Labels that distinguish several installations or parts of one application.
const QUALIFYING_LABELS: [&str; 4] =
    [COMPOSE_PROJECT, "app.kubernetes.io/instance", "app.kubernetes.io/component", "component"];

/// The end of the name of each suggested Calico policy.
pub const CALICO_SUFFIX: &str = "-names";
/// Maximum length of a label's value.
const MAX_LABEL_VALUE: usize = 63;
const TCP: u8 = ProtocolNumber::TCP.0;
const UDP: u8 = ProtocolNumber::UDP.0;

/// A workload's namespace and name.
pub type WorkloadName = (String, String);

/// Information about the cluster that does not come from the flow log.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    /// The pods that exist now, with their workloads and all their labels.
    pub pods: Vec<Party>,
    /// The address ranges of all pods.
    pub pools: Vec<Cidr>,
    /// All addresses from which nodes connect to pods.
    pub node_addresses: BTreeSet<IpAddr>,
    /// The DNS servers whose answers count for rules by name.
    pub trusted_resolvers: BTreeSet<IpAddr>,
    /// The protocols and ports that each workload has published on its nodes.
    pub published: BTreeMap<WorkloadName, BTreeSet<(u8, u16)>>,
}

/// Choices that the user has made.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// True to allow only the observed clients of published ports.
    pub seen_clients_only: bool,
    /// True to allow a pod's whole namespace if no selector can identify the pod.
    pub whole_namespaces: bool,
}

/// The other end that a rule allows.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Peer {
    AllPods,
    Pods { namespace: String, selector: Labels },
    Range { cidr: Cidr, except: Vec<Cidr> },
}

/// A rule for one workload or other party. Without peers, it allows everyone.
#[derive(Debug, Clone, Default)]
struct Rule {
    peers: BTreeSet<Peer>,
    /// Protocol numbers and ports.
    ports: BTreeSet<(u8, u16)>,
}

/// The policy of one workload, or the default deny of a namespace.
#[derive(Debug, Clone)]
pub struct Policy {
    namespace: String,
    name: String,
    selector: Labels,
    /// The rules of each restricted direction, by the name of their peer.
    rules: BTreeMap<Side, BTreeMap<String, Rule>>,
    /// The servers that are allowed by DNS name, grouped by protocol and port.
    names: BTreeMap<(u8, u16), BTreeSet<DomainName>>,
}

impl Policy {
    /// Returns true if the policy has rules by DNS name.
    pub fn has_names(&self) -> bool {
        !self.names.is_empty()
    }

    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns the name of the Calico policy that is needed for rules by DNS name.
    pub fn calico_name(&self) -> String {
        format!("{}{CALICO_SUFFIX}", self.name)
    }

    /// Returns the policy as YAML documents. `api_version` is the API version to use for Calico objects.
    pub fn to_yaml(&self, api_version: &str) -> String {
        self.documents([api_version, "NetworkPolicy"], ["networking.k8s.io/v1", "NetworkPolicy"])
    }

    /// Returns the policy as a staged policy of this API version.
    pub fn to_staged_yaml(&self, api_version: &str) -> String {
        self.documents([api_version, "StagedNetworkPolicy"], [api_version, "StagedKubernetesNetworkPolicy"])
    }

    /// Formats the policy with these API versions and kinds.
    ///
    /// Rules by DNS name need a Calico policy, which then gets all egress rules. If two policies shared them, the first to reach a
    /// node would isolate the pod, and deny the other's traffic until that one arrives. The Calico policy comes first, because the
    /// Kubernetes policy may replace one that has the egress rules.
    fn documents(&self, calico_type: [&str; 2], kubernetes_type: [&str; 2]) -> String {
        let mut rest = self.clone();
        let egress = self.has_names().then(|| {
            calico::egress_document(self, &rest.rules.remove(&Side::Egress).unwrap_or_default(), calico_type)
        });
        let rest = (!rest.rules.is_empty()).then(|| yaml::document(&rest, kubernetes_type));
        Vec::from_iter(egress.into_iter().chain(rest)).join("---\n")
    }

    fn rule(&mut self, side: Side, name: String) -> &mut Rule {
        self.rules.entry(side).or_default().entry(name).or_default()
    }
}

/// Builds policies, and collects warnings about what they cannot express.
#[derive(Debug)]
pub struct Suggester<'a> {
    cluster: &'a Cluster,
    options: Options,
    /// The selector of each workload.
    selectors: BTreeMap<WorkloadName, Labels>,
    /// The ports of each workload that stay open to everyone.
    published: BTreeMap<WorkloadName, BTreeSet<(u8, u16)>>,
    warnings: BTreeSet<String>,
}

impl<'a> Suggester<'a> {
    pub fn new(cluster: &'a Cluster, options: Options) -> Suggester<'a> {
        let (selectors, published, warnings) = Default::default();
        Suggester { cluster, options, selectors, published, warnings }
    }

    pub fn warnings(self) -> BTreeSet<String> {
        self.warnings
    }

    /// Returns true if a rule can allow this party. It cannot for a removed container without labels, unless `whole_namespaces`
    /// is set.
    pub fn can_name(&mut self, party: &Party) -> bool {
        party.kind != PartyKind::Pod || self.options.whole_namespaces || !self.selector(party).is_empty()
    }

    /// Returns a policy for each selected workload that has traffic, and for each selected workload in `quiet` that publishes a
    /// port. The policies allow these edges and the published ports, and deny everything else.
    pub fn restrict(
        &mut self,
        edges: &[&Edge],
        quiet: &[&Party],
        is_selected: impl Fn(&Party) -> bool,
    ) -> Vec<Policy> {
        if !self.options.seen_clients_only {
            self.published.clone_from(&self.cluster.published);
            for edge in
                edges.iter().filter(|edge| edge.source.kind == PartyKind::Outside && edge.is_translated)
            {
                let ports = ProtocolNumber(edge.latest.protocol).has_ports().then(|| port_of(edge));
                self.published.entry(workload_of(&edge.destination)).or_default().extend(ports);
            }
        }
        let mut policies: BTreeMap<WorkloadName, Option<Policy>> = BTreeMap::new();
        for party in quiet.iter().filter(|party| is_selected(party)) {
            if self.published.contains_key(&workload_of(party)) {
                policies.insert(workload_of(party), self.policy_of_workload(party));
            }
        }
        for (edge, side) in edges.iter().flat_map(|edge| Side::ALL.map(|side| (*edge, side))) {
            let (subject, _) = ends(edge, side);
            if subject.kind == PartyKind::Pod
                && is_selected(subject)
                && let Some(policy) =
                    policies.entry(workload_of(subject)).or_insert_with(|| self.policy_of_workload(subject))
                && (side == Side::Egress || !tunnels::is_admitted_without_rule(edge))
            {
                self.add_rule(policy, edge, side);
            }
        }
        policies.into_values().flatten().collect()
    }

    /// Returns a policy that isolates all pods of a namespace. They may still use the DNS servers among these edges that are
    /// in the cluster or trusted, so that a new workload shows which connections it needs.
    pub fn default_deny(&mut self, namespace: &str, edges: &[&Edge]) -> Policy {
        let rules = Side::ALL.map(|side| (side, BTreeMap::new())).into();
        let mut policy = Policy {
            namespace: namespace.into(),
            name: "default-deny".into(),
            selector: Labels::new(),
            names: BTreeMap::new(),
            rules,
        };
        for edge in edges.iter().filter(|edge| is_dns(edge) && edge.is_answered) {
            if edge.destination.kind == PartyKind::Pod || is_node_resolver(edge) {
                self.add_rule(&mut policy, edge, Side::Egress);
                continue;
            }
            for address in edge.addresses.intersection(&self.cluster.trusted_resolvers) {
                let rule = policy.rule(Side::Egress, "trusted DNS servers".into());
                rule.peers.insert(Peer::Range { cidr: Cidr::host(*address), except: Vec::new() });
                rule.ports.extend([(TCP, DNS_PORT), (UDP, DNS_PORT)]);
            }
        }
        if policy.rules.values().all(BTreeMap::is_empty) {
            self.warnings.insert(
                "default-deny also denies DNS, because no lookup at a trusted resolver was observed".into(),
            );
        }
        policy
    }

    /// Returns the smallest policy that allows an edge at one of its ends, if a NetworkPolicy can.
    pub fn allow(&mut self, edge: &Edge, side: Side) -> Option<Policy> {
        let (subject, peer) = ends(edge, side);
        let word = if side == Side::Ingress { "from" } else { "to" };
        let (protocol, port) = port_of(edge);
        let suffix = if protocol == TCP { String::new() } else { format!("-{}", ProtocolNumber(protocol)) };
        // Workloads of two namespaces may have the same name.
        let foreign = peer.namespace.as_ref().filter(|_| peer.namespace != subject.namespace);
        let prefix = foreign.map(|namespace| format!("{namespace}-")).unwrap_or_default();
        let name = format!("{}-{word}-{prefix}{}-{port}{suffix}", display_name(subject), display_name(peer));
        let mut policy = self.empty_policy(subject, &name, &[side])?;
        self.add_rule(&mut policy, edge, side);
        (policy.has_names() || policy.rules.values().any(|rules| !rules.is_empty())).then_some(policy)
    }

    fn policy_of_workload(&mut self, subject: &Party) -> Option<Policy> {
        let mut policy =
            self.empty_policy(subject, &format!("{}-observed", display_name(subject)), &Side::ALL)?;
        if let Some(ports) = self.published.get(&workload_of(subject)).filter(|ports| !ports.is_empty()) {
            policy.rule(Side::Ingress, "published ports, open to everyone".into()).ports.extend(ports);
        }
        Some(policy)
    }

    fn empty_policy(&mut self, subject: &Party, name: &str, sides: &[Side]) -> Option<Policy> {
        let (namespace, selector) = (subject.namespace.clone()?, self.selector(subject));
        let rules = sides.iter().map(|side| (*side, BTreeMap::new())).collect();
        (!selector.is_empty()).then(|| Policy {
            namespace,
            name: object_name(name),
            selector,
            rules,
            names: BTreeMap::new(),
        })
    }

    fn add_rule(&mut self, policy: &mut Policy, edge: &Edge, side: Side) {
        let (subject, peer) = ends(edge, side);
        let (protocol, port) = (ProtocolNumber(edge.latest.protocol), port_of(edge));
        // A node always reaches its own pods.
        let is_from_own_node = peer.kind == PartyKind::Node && !edge.crosses_nodes;
        let is_published = self.published.get(&workload_of(subject)).is_some_and(|it| it.contains(&port));
        if side == Side::Ingress && (is_from_own_node || is_published) {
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
        // A DNS server is never allowed by name, because resolving the name would require that server.
        if let Some(name) = peer.name.as_ref().filter(|_| side == Side::Egress && !is_dns(edge)) {
            policy.names.entry(port).or_default().extend(peer.other_names.iter().chain([name]).cloned());
            self.warnings.extend(expired_lookup(subject, peer));
            return;
        }
        let (name, peers) = match (side, peer.kind) {
            (Side::Ingress, PartyKind::Pod) if is_dns(edge) => {
                ("DNS for all pods".into(), vec![Peer::AllPods])
            }
            (Side::Ingress, PartyKind::Node) => ("all nodes".into(), self.nodes(edge, subject)),
            _ => (rule_name(peer, edge), self.peers(edge, peer, subject)),
        };
        if !peers.is_empty() {
            let rule = policy.rule(side, name);
            rule.peers.extend(peers);
            // Clients repeat a query over TCP if the answer is large (RFC 7766).
            rule.ports.extend(if is_dns(edge) { vec![(TCP, DNS_PORT), (UDP, DNS_PORT)] } else { vec![port] });
        }
    }

    /// Returns the addresses of all nodes as peers. Any node may be the next client, and its source address depends on where
    /// the pod runs.
    fn nodes(&mut self, edge: &Edge, subject: &Party) -> Vec<Peer> {
        self.warnings.insert(format!(
            "{} accepts connections from nodes, which a rule can only list by address; update it when you add a node",
            full_name(subject)
        ));
        let all =
            self.cluster.node_addresses.iter().chain(&edge.addresses).map(|address| Cidr::host(*address));
        Cidr::aggregate(all).into_iter().map(|cidr| Peer::Range { cidr, except: Vec::new() }).collect()
    }

    fn peers(&mut self, edge: &Edge, peer: &Party, subject: &Party) -> Vec<Peer> {
        let (name, subject) = (full_name(peer), full_name(subject));
        match (peer.kind, &peer.namespace) {
            (PartyKind::Pod, Some(namespace)) => {
                let selector = self.selector(peer);
                if selector.is_empty() && !self.options.whole_namespaces {
                    return Vec::new();
                }
                if selector.is_empty() {
                    self.warnings
                        .insert(format!("rules for pods without labels allow all pods of {namespace}"));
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
            _ => {
                if edge.source.kind == PartyKind::Outside
                    && edge.entrances.iter().flatten().any(|it| it.is_passed_on)
                {
                    self.warnings.insert(format!(
                        "any client can still reach {subject} through a node that hides its address; set `externalTrafficPolicy: Local`"
                    ));
                }
                if !is_node_resolver(edge) {
                    self.warnings.insert(format!(
                        "the rule of {subject} for port {} names only the observed addresses ({}); it breaks if they change",
                        edge.latest.server.port(),
                        Names::first(3, edge.addresses.iter()),
                    ));
                }
                edge.addresses
                    .iter()
                    .map(|it| Peer::Range { cidr: Cidr::host(*it), except: Vec::new() })
                    .collect()
            }
        }
    }

    /// Returns the labels that identify a workload, or all its labels if those would also select another workload. A standalone
    /// pod without an identifying label is selected by its name. The result is empty if that pod no longer exists.
    fn selector(&mut self, party: &Party) -> Labels {
        let key = workload_of(party);
        if let Some(known) = self.selectors.get(&key) {
            return known.clone();
        }
        let neighbors = || self.cluster.pods.iter().filter(|pod| pod.namespace == party.namespace);
        let own = || neighbors().filter(|pod| pod.workload == party.workload);
        let has = |pod: &Party, key: &String, value: &String| pod.labels.get(key) == Some(value);
        let other_match = |selector: &Labels| {
            neighbors().find(|pod| {
                pod.workload != party.workload && selector.iter().all(|(key, value)| has(pod, key, value))
            })
        };
        let current = own().next().filter(|_| party.labels.is_empty());
        let mut all = current.map_or_else(|| party.labels.clone(), |pod| stable_labels(&pod.labels));
        all.retain(|key, value| own().all(|pod| has(pod, key, value)));
        let name = NAME_LABELS.into_iter().find(|key| all.contains_key(*key));
        let mut short = all.clone();
        short.retain(|key, _| Some(key.as_str()) == name || QUALIFYING_LABELS.contains(&key.as_str()));
        // Other labels do not identify a standalone container, because they may come from its image.
        let is_identified = name.is_some() || all.values().any(|value| *value == key.1);
        let is_single = own().next().is_some() && own().all(|pod| pod.pod == party.workload);
        let selector = if name.is_some() && other_match(&short).is_none() {
            short
        } else if is_single
            && key.1.len() <= MAX_LABEL_VALUE
            && (!is_identified || other_match(&all).is_some())
        {
            [(POD_NAME_LABEL.into(), key.1.clone())].into()
        } else {
            all
        };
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

/// Explains why no rule by name allows a connection, if the client's lookup of the server had expired.
pub fn expired_lookup(client: &Party, server: &Party) -> Option<String> {
    server.is_lookup_expired.then(|| {
        format!(
            "{} connected to {} after its DNS lookup had expired, which no rule by name allows; set lookupRenewal: true or \
             raise lookupGraceSeconds in the ClusterNetwork, and ignore earlier traffic with --since",
            full_name(client),
            full_name(server)
        )
    })
}

/// Returns the namespace and the name of a party's workload.
pub fn workload_of(party: &Party) -> WorkloadName {
    (party.namespace.clone().unwrap_or_default(), party.workload.clone().unwrap_or_default())
}

fn port_of(edge: &Edge) -> (u8, u16) {
    (edge.latest.protocol, edge.latest.server.port())
}

fn is_dns(edge: &Edge) -> bool {
    matches!(port_of(edge), (TCP | UDP, DNS_PORT))
}

/// Returns true for lookups at an address that every node has: that of Tartan's DNS server, or of a local cache.
fn is_node_resolver(edge: &Edge) -> bool {
    let is_on_node = |address: &IpAddr| {
        NAME_SERVERS.contains(address) || matches!(address, IpAddr::V4(address) if address.is_link_local())
    };
    is_dns(edge) && edge.destination.kind != PartyKind::Pod && edge.addresses.iter().all(is_on_node)
}

/// Returns the end that a policy for one direction selects, and the other end.
fn ends(edge: &Edge, side: Side) -> (&Party, &Party) {
    match side {
        Side::Ingress => (&edge.destination, &edge.source),
        Side::Egress => (&edge.source, &edge.destination),
    }
}

/// Returns the name of the rule for a peer. External peers get one rule per port, because each port has its own addresses.
fn rule_name(peer: &Party, edge: &Edge) -> String {
    match peer.kind {
        _ if is_node_resolver(edge) => "the DNS server of the node".into(),
        PartyKind::Outside => {
            format!("outside, {} port {}", ProtocolNumber(edge.latest.protocol), edge.latest.server.port())
        }
        _ => full_name(peer),
    }
}

fn display_name(party: &Party) -> &str {
    party
        .workload
        .as_deref()
        .or(party.node.as_deref())
        .or(party.name.as_ref().map(DomainName::as_str))
        .unwrap_or("outside")
}

/// Returns the name of a workload, a node or another party, for messages.
pub fn full_name(party: &Party) -> String {
    match (party.kind, &party.namespace, &party.node) {
        (PartyKind::Pod, Some(namespace), _) => format!("{namespace}/{}", display_name(party)),
        (PartyKind::Node, _, Some(node)) => format!("node {node}"),
        (PartyKind::Outside, ..) => display_name(party).into(),
        (_, _, Some(node)) => format!("an unknown pod on {node}"),
        (_, _, None) => "an unknown pod".into(),
    }
}

/// Makes a valid object name. A workload's name may come from a label, which allows more characters. A hash keeps the names of
/// `My_App` and `my-app` apart.
fn object_name(text: &str) -> String {
    const MAX_LENGTH: usize = 240;
    let valid = text.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' });
    let valid = valid.take(MAX_LENGTH).collect::<String>().trim_matches('-').to_owned();
    if valid == text { valid } else { format!("{valid}-{:06x}", crate::merge::digest(text) >> 40) }
}

#[cfg(test)]
mod tests;
