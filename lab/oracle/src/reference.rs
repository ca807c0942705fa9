//! The reference policy evaluator: slow, but a direct transcription of the upstream documentation.
//!
//! Tests compare every other way of computing a verdict with this one. It is therefore written from the documentation
//! alone, keeps no state, and reads all objects again for each flow.
//!
//! - [`evaluate_kubernetes`] evaluates only Kubernetes NetworkPolicies (the "Network Policies" concept page;
//!   NetworkPolicySpec, NetworkPolicyPeer, NetworkPolicyPort and IPBlock in the API reference).
//! - [`verdict`] evaluates all policies in tier order (Calico, "Resource definitions"; the types of
//!   `policy.networking.k8s.io`). It decides whether a connection may be opened. Replies on an allowed connection are
//!   always allowed.
//! - [`request_verdict`] also evaluates a request on the connection, as the server's proxy sees it (Calico,
//!   "Application layer policy"; Istio, "Authorization Policy").
//!
//! Where the documentation leaves room for interpretation, the evaluator chooses as follows:
//! - Policies see the addresses of the packet that the pod sends or receives, after any Service address translation.
//! - An `ipBlock` matches by address alone, even if a pod has that address (as in Calico). Conversely, pod and
//!   namespace selectors never match an address that no pod has.
//! - A host-network pod is treated as its node. ("Network Policies" permits this for plugins that cannot distinguish
//!   the two.)
//! - Protocols without ports, including ICMP, are denied and allowed like any other, but only rules without ports match
//!   them.
//! - If a Calico rule has both a selector and a named port, the same endpoint must satisfy both. A pod with that port
//!   name does not inherit the labels of a network set that contains its address.
//! - Failsafe ports of nodes, which take precedence over all policies, are not modeled.
//! - A condition that cannot be checked fails closed: it is false in an allow rule and true in a deny rule. This
//!   applies if the pod has no proxy, if the connection is not HTTP, and to conditions that only Istio's own filter
//!   evaluates.
//! - Only Istio's proxy serves every port. With another, a rule without ports allows nothing by a request or a certificate,
//!   and a Pass rule of that kind denies.
//! - If servers may interpret a method, path or host in several ways, an allow rule must match every interpretation,
//!   and a deny rule needs to match only one.
//! - A certificate identifies only clients that their address does not identify: nodes, and addresses outside all pod
//!   pools. Any other client is taken to be the pod that has its address.
//! - DNS names match only in egress rules that allow, and never an address in a pod pool.
//! - Istio's policies apply only to TCP. Waypoints are not modeled, and neither is port 15008, on which pods in ambient
//!   mode receive the traffic for all their ports.

mod calico;
mod cluster_policy;
mod istio;
mod labelled;
mod names;
mod request;
mod tiers;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use tartan_model::{Cidr, Name, NodeName, ObjectName, PodName};
use tartan_objects::http::HttpRequest;
use tartan_objects::label::{LabelSelector, Operator, Requirement};
use tartan_objects::object::PolicyObject;
use tartan_objects::policy::{Direction, IpBlock, NetworkPolicy, Peer, PolicyPort, Ports, Protocol};
use tartan_selector::Labels;

pub use names::Lookup;
pub use tiers::{one_sided_verdict, request_verdict, verdict};

/// The label that the API server adds to every namespace (Kubernetes, "Automatic labelling" of namespaces).
pub const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// All cluster state that a verdict depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cluster {
    /// The labels of each Namespace object. [`NAMESPACE_NAME`] may be omitted: its value is always the namespace's
    /// name, even if this map has another value for it.
    pub namespaces: BTreeMap<Name, BTreeMap<String, String>>,
    /// The addresses of each node.
    pub nodes: BTreeMap<NodeName, Vec<IpAddr>>,
    /// The running pods. No two pods share an address.
    pub pods: Vec<Pod>,
    /// The Kubernetes NetworkPolicies, in any order. Names are unique within a namespace.
    pub policies: Vec<NetworkPolicy>,
    /// All other policy objects, in any order. Names are unique within a kind.
    pub objects: Vec<PolicyObject>,
    /// The labels of each ServiceAccount object.
    pub accounts: BTreeMap<ObjectName, BTreeMap<String, String>>,
    /// The ranges from which pods get their addresses.
    pub pools: Vec<Cidr>,
    /// True if rules may match on what proxies see, and Istio's policies are enforced.
    pub service_mesh: bool,
    /// The unexpired DNS lookups from trusted resolvers.
    pub lookups: Vec<Lookup>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    pub name: PodName,
    pub node: NodeName,
    pub labels: BTreeMap<String, String>,
    pub addresses: Vec<IpAddr>,
    /// The named ports of the pod's containers.
    pub ports: Vec<NamedPort>,
    /// The pod's service account, which is in the pod's namespace.
    pub account: Option<Name>,
    /// True if the pod has a proxy that checks each request with the agent.
    pub has_proxy: bool,
}

/// A container port that policies can refer to by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedPort {
    /// Several ports of a pod may have the same name. The name then matches all of them.
    pub name: String,
    pub protocol: Protocol,
    /// The port number, at least 1.
    pub number: u16,
}

/// The first packet of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Flow {
    /// The client's address.
    pub from: IpAddr,
    /// The server's address, in the same family as the client's.
    pub to: IpAddr,
    /// The protocol number (IANA, "Assigned Internet Protocol Numbers").
    pub protocol: u8,
    /// The destination port. For ICMP it is `type << 8 | code`, and for other protocols without ports it is 0.
    pub port: u16,
    /// The source port, or 0 if the protocol has no ports.
    pub client_port: u16,
}

/// The information that the server's proxy has about a request.
#[derive(Debug, Clone, Copy, Default)]
struct ProxyView<'a> {
    /// True if the proxy intercepts the connections to all ports of its pod.
    serves_all_ports: bool,
    /// The HTTP request. None if the connection is not HTTP, or if no proxy sees it.
    http: Option<&'a HttpRequest>,
    /// The service account in the client's certificate.
    account: Option<&'a ObjectName>,
}

/// The verdict of the Kubernetes NetworkPolicies for a flow, with the reason at each end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkPolicyVerdict {
    /// The result of the client pod's egress policies.
    pub egress: SideVerdict,
    /// The result of the server pod's ingress policies.
    pub ingress: SideVerdict,
}

/// The result of evaluating NetworkPolicies at one end of a flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SideVerdict {
    /// There is no pod at this end, or no policy isolates it in this direction.
    NotIsolated,
    /// The flow is allowed regardless of any policy.
    Exempt(Exemption),
    /// The flow is allowed by these rules. The list is sorted and not empty.
    Allowed(Vec<AllowingRule>),
    /// These policies isolate the pod, and none of them allows the flow. The list is sorted and not empty.
    Denied(Vec<PolicyName>),
}

/// The reason why a flow is allowed regardless of any policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Exemption {
    /// "A pod cannot block access to itself." The same holds for a node.
    Itself,
    /// "Traffic to and from the node where a Pod is running is always allowed, regardless of the IP address of the Pod or
    /// the node."
    OwnNode,
}

/// A rule that allows a flow.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AllowingRule {
    pub policy: PolicyName,
    /// Zero-based index of the rule within its direction.
    pub rule: usize,
}

/// The namespace and name of a policy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyName {
    pub namespace: Name,
    pub name: Name,
}

/// Evaluates a flow using only the cluster's Kubernetes NetworkPolicies.
pub fn evaluate_kubernetes(cluster: &Cluster, flow: &Flow) -> NetworkPolicyVerdict {
    NetworkPolicyVerdict {
        egress: side(cluster, flow, Direction::Egress),
        ingress: side(cluster, flow, Direction::Ingress),
    }
}

impl NetworkPolicyVerdict {
    /// "For a connection from a source pod to a destination pod to be allowed, both the egress policy on the source pod
    /// and the ingress policy on the destination pod need to allow the connection."
    pub fn allowed(&self) -> bool {
        self.egress.allows() && self.ingress.allows()
    }
}

impl SideVerdict {
    /// Returns true if this end allows the flow.
    pub fn allows(&self) -> bool {
        !matches!(self, SideVerdict::Denied(_))
    }
}

impl PolicyName {
    /// Returns a policy's namespace and name.
    pub fn of(policy: &NetworkPolicy) -> PolicyName {
        PolicyName { namespace: policy.metadata.namespace.clone(), name: policy.metadata.name.clone() }
    }
}

impl fmt::Display for PolicyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Returns a protocol's number (IANA, "Assigned Internet Protocol Numbers").
pub fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
        Protocol::Sctp => 132,
    }
}

fn side(cluster: &Cluster, flow: &Flow, direction: Direction) -> SideVerdict {
    let (own, other) = match direction {
        Direction::Egress => (flow.from, flow.to),
        Direction::Ingress => (flow.to, flow.from),
    };
    let Some(pod) = cluster.pod_at(own) else { return SideVerdict::NotIsolated };
    if let Some(exemption) = cluster.exemption_of(pod, other) {
        return SideVerdict::Exempt(exemption);
    }
    let isolating = cluster.isolating(pod, direction);
    if isolating.is_empty() {
        return SideVerdict::NotIsolated;
    }
    let matcher = RuleMatcher { cluster, flow, other };
    let allowing_rules: Vec<AllowingRule> =
        isolating.iter().flat_map(|policy| matcher.allowing_rules(policy, direction)).collect();
    if allowing_rules.is_empty() {
        SideVerdict::Denied(isolating.into_iter().map(PolicyName::of).collect())
    } else {
        SideVerdict::Allowed(allowing_rules)
    }
}

impl Cluster {
    /// Returns the pod with this address. Returns None if no pod has the address, or if it is also a node's address.
    pub fn pod_at(&self, address: IpAddr) -> Option<&Pod> {
        let is_node_address = self.nodes.values().flatten().any(|of_node| *of_node == address);
        self.pods.iter().find(|pod| pod.addresses.contains(&address)).filter(|_| !is_node_address)
    }

    /// Returns the reason why a flow is exempt from all kinds of policy, or None if it is not exempt.
    pub fn exemption(&self, flow: &Flow) -> Option<Exemption> {
        let of_pod = |own, other| self.exemption_of(self.pod_at(own)?, other);
        let is_within_node =
            |of_node: &Vec<IpAddr>| of_node.contains(&flow.from) && of_node.contains(&flow.to);
        let of_node = || self.nodes.values().any(is_within_node).then_some(Exemption::Itself);
        of_pod(flow.from, flow.to).or_else(|| of_pod(flow.to, flow.from)).or_else(of_node)
    }

    /// Returns true if a certificate may identify a client at this address: the address is a node's, or lies outside
    /// all pod pools.
    fn accepts_certificate_from(&self, client: IpAddr) -> bool {
        let is_node_address = self.nodes.values().flatten().any(|address| *address == client);
        is_node_address || !self.pools.iter().any(|pool| pool.contains(client))
    }

    fn exemption_of(&self, pod: &Pod, other: IpAddr) -> Option<Exemption> {
        let is_own_node = self.nodes.get(&pod.node).is_some_and(|addresses| addresses.contains(&other));
        if pod.addresses.contains(&other) {
            Some(Exemption::Itself)
        } else {
            is_own_node.then_some(Exemption::OwnNode)
        }
    }

    /// Returns the policies that isolate a pod, sorted by name. "A pod is isolated for egress if there is any
    /// NetworkPolicy that both selects the pod and has "Egress" in its policyTypes"; likewise for ingress.
    fn isolating(&self, pod: &Pod, direction: Direction) -> Vec<&NetworkPolicy> {
        let isolates = |policy: &&NetworkPolicy| {
            policy.metadata.namespace == pod.name.namespace
                && selects(&policy.spec.pod_selector, &pod.labels)
                && policy.spec.policy_types.contains(&direction)
        };
        let mut isolating: Vec<&NetworkPolicy> = self.policies.iter().filter(isolates).collect();
        isolating.sort_by_key(|policy| PolicyName::of(policy));
        isolating
    }

    /// Returns a namespace's labels. They always include the name label, even if there is no Namespace object.
    fn labels_of(&self, namespace: &Name) -> BTreeMap<String, String> {
        let mut labels = self.namespaces.get(namespace).cloned().unwrap_or_default();
        labels.insert(NAMESPACE_NAME.to_owned(), namespace.to_string());
        labels
    }
}

/// Matches a flow against the NetworkPolicy rules at one of its ends.
struct RuleMatcher<'a> {
    cluster: &'a Cluster,
    flow: &'a Flow,
    /// The peer's address.
    other: IpAddr,
}

impl RuleMatcher<'_> {
    fn allowing_rules(&self, policy: &NetworkPolicy, direction: Direction) -> Vec<AllowingRule> {
        let allows = |(_, rule): &(usize, Rule<'_>)| self.allows(rule, &policy.metadata.namespace);
        let allowing = rules(policy, direction).into_iter().enumerate().filter(allows);
        allowing.map(|(rule, _)| AllowingRule { policy: PolicyName::of(policy), rule }).collect()
    }

    /// "Each rule allows traffic which matches both the `from` and `ports` sections." A section that "is empty or
    /// missing" matches everything.
    fn allows(&self, rule: &Rule<'_>, namespace: &Name) -> bool {
        let is_peer = rule.peers.is_empty() || rule.peers.iter().any(|peer| self.is_peer(peer, namespace));
        let is_port = rule.ports.is_empty() || rule.ports.iter().any(|port| self.is_port(port));
        is_peer && is_port
    }

    fn is_peer(&self, peer: &Peer, namespace: &Name) -> bool {
        match peer {
            Peer::Block(block) => is_in(block, self.other),
            Peer::Pods { namespaces, pods } => {
                self.is_selected(namespaces.as_ref(), pods.as_ref(), namespace)
            }
        }
    }

    /// Returns true if the peer is a pod that both selectors match. A missing namespace selector means the policy's
    /// namespace, and a missing pod selector means all pods. Pod labels and namespace labels are matched separately, so
    /// a pod cannot use its own labels to pose as a member of another namespace.
    fn is_selected(
        &self,
        namespaces: Option<&LabelSelector>,
        pods: Option<&LabelSelector>,
        namespace: &Name,
    ) -> bool {
        let Some(pod) = self.cluster.pod_at(self.other) else { return false };
        let in_namespace = match namespaces {
            Some(selector) => selects(selector, &self.cluster.labels_of(&pod.name.namespace)),
            None => pod.name.namespace == *namespace,
        };
        in_namespace && pods.is_none_or(|selector| selects(selector, &pod.labels))
    }

    fn is_port(&self, port: &PolicyPort) -> bool {
        protocol_number(port.protocol) == self.flow.protocol
            && match &port.ports {
                Ports::All => true,
                Ports::Range(first, last) => (*first..=*last).contains(&self.flow.port),
                Ports::Named(name) => self.is_named(port.protocol, name),
            }
    }

    /// "A numerical or named port on a pod": the name is resolved on the destination pod, for both ingress and egress
    /// rules. Destinations other than pods have no named ports.
    fn is_named(&self, protocol: Protocol, name: &str) -> bool {
        let named = |port: &NamedPort| {
            port.name == name && port.protocol == protocol && port.number == self.flow.port
        };
        self.cluster.pod_at(self.flow.to).is_some_and(|pod| pod.ports.iter().any(named))
    }
}

/// A NetworkPolicy ingress or egress rule.
struct Rule<'a> {
    peers: &'a [Peer],
    ports: &'a [PolicyPort],
}

fn rules(policy: &NetworkPolicy, direction: Direction) -> Vec<Rule<'_>> {
    let spec = &policy.spec;
    match direction {
        Direction::Ingress => {
            spec.ingress.iter().map(|rule| Rule { peers: &rule.from.0, ports: &rule.ports.0 }).collect()
        }
        Direction::Egress => {
            spec.egress.iter().map(|rule| Rule { peers: &rule.to.0, ports: &rule.ports.0 }).collect()
        }
    }
}

/// Returns true if the `ipBlock` contains the address. A CIDR never contains an address of the other family.
fn is_in(block: &IpBlock, address: IpAddr) -> bool {
    block.cidr.contains(address) && !block.except.iter().any(|except| except.contains(address))
}

/// "The result of matchLabels and matchExpressions are ANDed. An empty label selector matches all objects."
fn selects(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
    let has = |key: &str, value: &str| labels.label(key) == Some(value);
    selector.match_labels.iter().all(|(key, value)| has(key.as_str(), value.as_str()))
        && selector.match_expressions.iter().all(|requirement| holds(requirement, labels))
}

fn holds(requirement: &Requirement, labels: &BTreeMap<String, String>) -> bool {
    let found = labels.label(requirement.key.as_str());
    let is_one = || found.is_some_and(|found| requirement.values.iter().any(|value| value.as_str() == found));
    match requirement.operator {
        Operator::In => is_one(),
        Operator::NotIn => !is_one(),
        Operator::Exists => found.is_some(),
        Operator::DoesNotExist => found.is_none(),
    }
}
