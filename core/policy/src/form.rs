//! The internal representation of policies and endpoints. Kubernetes, Calico and Istio policies are all translated into
//! these types before they are compiled.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use serde::Serialize;
use tartan_model::{Cidr, Family, Name, NameMatch, ObjectName, Order};
pub use tartan_model::{Direction, Stage, StageVerdict, Verdict};
use tartan_objects::calico::RuleAction;
use tartan_objects::http::RequestMatch;
use tartan_objects::label::Labels;
use tartan_objects::object::PolicyObjectKind;

use crate::Selector;
use crate::labels::{BACKENDS, POOLS};
pub use crate::mesh::authorization::Target;
use crate::ranges::AddressRanges;

/// IP protocol number of TCP (IANA, Protocol Numbers).
pub(crate) const TCP: u8 = 6;

/// Identifies a policy object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyId {
    pub name: Name,
    /// `None` for cluster-scoped objects.
    pub namespace: Option<Name>,
    pub kind: Kind,
}

/// The kinds of objects that can contain rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// `networking.k8s.io/v1` NetworkPolicy.
    NetworkPolicy,
    /// A Calico object, a ClusterNetworkPolicy, or an Istio AuthorizationPolicy.
    Object(PolicyObjectKind),
    /// A Gateway that is an Istio waypoint proxy. A generated policy of this kind admits it to the pods that use it.
    Waypoint,
}

impl PolicyId {
    /// Returns the ID of the object with this kind and name.
    pub fn of(kind: PolicyObjectKind, name: &ObjectName) -> PolicyId {
        let ObjectName { namespace, name } = name.clone();
        PolicyId { name, namespace, kind: Kind::Object(kind) }
    }
}

impl fmt::Display for PolicyId {
    /// Writes `Kind namespace/name`. The kind is omitted for a Kubernetes NetworkPolicy.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Kind::NetworkPolicy => {}
            Kind::Object(kind) => write!(f, "{} ", kind.kind())?,
            Kind::Waypoint => f.write_str("Gateway ")?,
        }
        match &self.namespace {
            Some(namespace) => write!(f, "{namespace}/{}", self.name),
            None => write!(f, "{}", self.name),
        }
    }
}

/// A group of policies that are evaluated together, as in Calico. Tiers are evaluated by order, then by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tier {
    /// Tiers with a lower order are evaluated first.
    pub order: Order,
    pub name: String,
    /// The default action. Applies if policies of this tier select the endpoint, but none of their rules decides the
    /// connection.
    pub default_action: TierDefault,
}

/// A tier's default action, taken when none of its rules matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TierDefault {
    /// Deny the connection.
    Deny,
    /// Continue with the next tier.
    Pass,
}

impl Tier {
    /// The tier of Kubernetes NetworkPolicies, and of policies that do not specify a tier.
    pub const DEFAULT: &'static str = "default";
    /// The tier of ClusterNetworkPolicies that are evaluated before the default tier.
    pub const ADMIN: &'static str = "kube-admin";
    /// The tier of ClusterNetworkPolicies that are evaluated after the default tier.
    pub const BASELINE: &'static str = "kube-baseline";
    /// The tier of Istio's ALLOW policies. If any of them selects a pod, connections to the pod must match at least
    /// one.
    ///
    /// Object names cannot contain spaces, so users cannot define this tier or the other `istio ...` tiers.
    pub const ISTIO_ALLOW: &'static str = "istio allow";
    /// The tier of Istio's DENY policies.
    pub const ISTIO_DENY: &'static str = "istio deny";
    /// The two tiers that hold Istio's AuthorizationPolicies.
    pub(crate) const ISTIO_TIERS: [&'static str; 2] = [Tier::ISTIO_ALLOW, Tier::ISTIO_DENY];
    /// The tier that admits a pod's waypoint. It is evaluated before the network policies.
    pub const WAYPOINT: &'static str = "istio waypoint";

    /// Returns the built-in tier of this name, if there is one. A Tier object with the same name overrides it.
    pub fn built_in(name: &str) -> Option<Tier> {
        let (order, end) = match name {
            Tier::WAYPOINT => (f64::NEG_INFINITY, TierDefault::Pass),
            Tier::ISTIO_ALLOW => (f64::MIN, TierDefault::Deny),
            Tier::ISTIO_DENY => (f64::MIN, TierDefault::Pass),
            Tier::ADMIN => (1_000.0, TierDefault::Pass),
            Tier::DEFAULT => (1_000_000.0, TierDefault::Deny),
            Tier::BASELINE => (10_000_000.0, TierDefault::Pass),
            _ => return None,
        };
        Some(Tier { order: Order::from(order), name: name.into(), default_action: end })
    }

    /// Returns a placeholder for a tier that policies refer to but that does not exist. It is evaluated last.
    pub fn missing(name: &str) -> Tier {
        Tier { order: Order::LAST, name: name.into(), default_action: TierDefault::Deny }
    }
}

/// A policy of any kind, translated into the internal representation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    pub id: PolicyId,
    pub tier: Tier,
    /// Position within the tier. Policies with a lower order are evaluated first. See [`Policy::cmp_position`].
    pub order: Order,
    /// The policy's name in Calico's CRDs, if that can differ from the name in `id`.
    pub stored_name: Option<Name>,
    /// Selects the endpoints that the policy applies to.
    pub selector: Selector,
    /// The `targetRefs` of an AuthorizationPolicy.
    pub targets: Vec<Target>,
    /// The stages of packet processing at which the policy applies. Pods are evaluated only at [`Stage::Local`].
    pub stages: BTreeSet<Stage>,
    /// Rules for connections to the selected endpoints. `None` if the policy does not apply to ingress.
    pub ingress: Option<Vec<Rule>>,
    /// Rules for connections from the selected endpoints. `None` if the policy does not apply to egress.
    pub egress: Option<Vec<Rule>>,
}

impl Policy {
    /// Returns true for an AuthorizationPolicy, which Istio's proxies enforce even if they do not ask the agent.
    pub(crate) fn is_istios(&self) -> bool {
        Tier::ISTIO_TIERS.contains(&self.tier.name.as_str())
    }

    /// Returns true if a host endpoint evaluates the policy for connections that its node forwards.
    pub fn applies_to_forwarding(&self) -> bool {
        self.stages.iter().any(|stage| *stage != Stage::Local)
    }

    /// Compares two policies by their position in the evaluation order.
    pub fn cmp_position(&self, other: &Policy) -> Ordering {
        let by_order = (&self.tier, self.order).cmp(&(&other.tier, other.order));
        by_order.then_with(|| self.tie_breaker().cmp(other.tie_breaker()))
    }

    /// Returns the text `NAME/NAMESPACE/KIND`, by which Felix sorts policies of equal order (calico, `PolKVLess`).
    /// Because `-` and `.` sort before `/`, `web-deny` comes before `web`.
    fn tie_breaker(&self) -> impl Iterator<Item = u8> {
        let name = self.stored_name.as_ref().unwrap_or(&self.id.name);
        let namespace = self.id.namespace.as_ref().map_or("", Name::as_str);
        // A staged policy is previewed at the position that it will have once it is enforced.
        let kind = match self.id.kind {
            Kind::NetworkPolicy => "KubernetesNetworkPolicy",
            Kind::Object(PolicyObjectKind::ClusterNetworkPolicy) => "KubernetesClusterNetworkPolicy",
            Kind::Object(kind) => kind.kind().trim_start_matches("Staged"),
            Kind::Waypoint => "Gateway",
        };
        [name.as_str(), "/", namespace, "/", kind].into_iter().flat_map(str::bytes)
    }

    /// Returns the rules for a direction, or `None` if the policy does not apply to that direction.
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }

    /// Returns the ingress rules followed by the egress rules.
    pub(crate) fn all_rules(&self) -> impl Iterator<Item = &Rule> {
        self.ingress.iter().chain(&self.egress).flatten()
    }

    /// Returns the conditions of all rules on either end of a connection.
    pub fn all_matches(&self) -> impl Iterator<Item = &PeerMatch> {
        self.all_rules().flat_map(|rule| rule.peers.iter().flatten().chain(&rule.own))
    }

    /// Returns true if a rule names an address range.
    pub(crate) fn has_ranges(&self) -> bool {
        self.all_matches().any(|it| it.nets.is_some() || !it.not_nets.is_empty())
    }
}

/// A policy rule. It matches a connection if all of its conditions hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// Zero-based index of the rule in the source object's ingress or egress list. One source rule can expand into
    /// several rules with the same number.
    pub number: usize,
    /// The action to take if the rule matches.
    pub action: Action,
    /// If set, the rule matches only this address family.
    pub family: Option<Family>,
    /// If set, the rule does not match this IP protocol.
    pub not_protocol: Option<u8>,
    /// Protocols and ports, of which one must match. `None` matches all protocols and ports.
    pub traffic: Option<Vec<Traffic>>,
    /// Condition on the selected endpoint's own end of the connection: the destination for ingress, the source for
    /// egress.
    pub own: Option<PeerMatch>,
    /// Conditions on the peer (the other end of the connection), of which one must match. `None` matches any peer.
    pub peers: Option<Vec<PeerMatch>>,
    /// Condition on the HTTP request. Only a proxy can check it.
    pub request: Option<Arc<RequestMatch>>,
    /// Selector for the service account that the client's certificate names. Only a proxy can check it.
    pub certificate: Option<Selector>,
}

impl Rule {
    /// Returns a rule that matches every connection.
    pub fn new(number: usize, action: Action) -> Rule {
        Rule {
            number,
            action,
            family: None,
            not_protocol: None,
            traffic: None,
            own: None,
            peers: None,
            request: None,
            certificate: None,
        }
    }

    /// Returns true if the rule matches on the HTTP request or the client certificate, which only a proxy can see.
    pub fn needs_proxy(&self) -> bool {
        self.request.is_some() || self.certificate.is_some()
    }

    /// Returns the rule's conditions on the name by which the client has looked up the server.
    pub fn names(&self) -> impl Iterator<Item = &Arc<NameMatch>> {
        self.peers.iter().flatten().filter_map(|peer| peer.names.as_ref())
    }

    /// Returns true if the rule takes part in the verdict for a connection, where the request and certificate are
    /// unknown.
    ///
    /// With a proxy (`is_proxied`), deny rules that need the proxy are left to it, and the other rules are assumed to
    /// match. Without a proxy, no later check happens: deny rules on HTTP requests block the whole connection, and all
    /// other rules that need a proxy are ignored.
    pub(crate) fn applies_to_connection(&self, is_proxied: bool) -> bool {
        match (&self.request, &self.certificate) {
            (None, None) => true,
            _ if is_proxied => self.action != Action::Deny,
            (Some(_), None) => self.action == Action::Deny,
            (_, Some(_)) => false,
        }
    }

    /// Returns a copy of the rule that recognizes clients by certificate: the certificate's service account must match
    /// `accounts`.
    ///
    /// The copy applies only to clients whose address does not identify a pod: addresses outside the pod IP pools, and
    /// nodes.
    pub(crate) fn by_certificate(&self, client: &PeerMatch, accounts: Selector) -> Rule {
        let client = PeerMatch {
            selector: None,
            not_selector: Some(Selector::Is(BACKENDS.into(), POOLS.into())),
            pods_only: false,
            ..client.clone()
        };
        Rule { certificate: Some(accounts), peers: Some(vec![client]), ..self.clone() }.restricted_to_tcp()
    }

    /// Returns the rule with its server and client ports swapped. This turns a rule that matches reply packets into a
    /// condition on the original connection.
    pub(crate) fn with_swapped_ports(&self) -> Rule {
        let swapped = |Traffic { protocol, server, client }: &Traffic| Traffic {
            protocol: *protocol,
            server: client.clone(),
            client: server.clone(),
        };
        let traffic = self.traffic.as_ref().map(|traffic| traffic.iter().map(swapped).collect());
        Rule { traffic, ..self.clone() }
    }

    /// Restricts the rule to TCP, the only protocol in which proxies see requests.
    pub(crate) fn restricted_to_tcp(mut self) -> Rule {
        let all = Traffic { protocol: TCP, server: PortSet::default(), client: PortSet::default() };
        self.traffic.get_or_insert_with(|| vec![all]).retain(|traffic| traffic.protocol == TCP);
        self
    }
}

/// The action of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Allow the connection.
    Allow,
    /// Deny the connection.
    Deny,
    /// Log the connection and continue with the next rule.
    Log,
    /// Skip the rest of this tier and continue with the next tier.
    Pass,
}

impl From<RuleAction> for Action {
    fn from(action: RuleAction) -> Action {
        match action {
            RuleAction::Allow => Action::Allow,
            RuleAction::Deny => Action::Deny,
            RuleAction::Log => Action::Log,
            RuleAction::Pass => Action::Pass,
        }
    }
}

/// Matches connections by protocol and ports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Traffic {
    /// IP protocol number (IANA).
    pub protocol: u8,
    /// Server ports. For ICMP, the "port" is `type * 256 + code`.
    pub server: PortSet,
    /// Client ports.
    pub client: PortSet,
}

/// Matches the port at one end of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortSet {
    /// The port must match one of these. `None` matches any port.
    pub any_of: Option<Vec<Ports>>,
    /// The port must not match any of these.
    pub none_of: Vec<Ports>,
}

/// A port range or a named port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ports {
    /// An inclusive range of port numbers.
    Range(u16, u16),
    /// A port name, resolved through the named ports of the endpoint at that end of the connection.
    Named(String),
}

impl Ports {
    pub const ALL: Ports = Ports::Range(0, u16::MAX);
}

/// Match conditions for one end of a connection. All conditions must hold. The default matches any address.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerMatch {
    /// The address must belong to an endpoint or network set that this selector matches.
    pub selector: Option<Selector>,
    /// The address must not belong to any endpoint or network set that this selector matches.
    pub not_selector: Option<Selector>,
    /// The address must be in one of these CIDRs. `None` matches any address.
    pub nets: Option<Vec<Cidr>>,
    /// The address must not be in any of these CIDRs.
    pub not_nets: Vec<Cidr>,
    /// If true, selectors and named ports match only pods, and ignore network sets and host endpoints.
    pub pods_only: bool,
    /// Servers that match regardless of the other conditions, because the client has looked them up by these names.
    pub names: Option<Arc<NameMatch>>,
}

/// Kernel objects are named by this hash, so a condition without names has the same one as in earlier releases.
impl Hash for PeerMatch {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let PeerMatch { selector, not_selector, nets, not_nets, pods_only, names } = self;
        (selector, not_selector, nets, not_nets, pods_only).hash(state);
        names.iter().for_each(|names| names.hash(state));
    }
}

impl PeerMatch {
    /// Returns the addresses in `nets` minus those in `not_nets`. Selectors are ignored.
    pub(crate) fn ranges(&self) -> AddressRanges {
        let all = self.nets.as_ref().map(|nets| AddressRanges::of(nets.iter().copied()));
        let all = all.unwrap_or_else(AddressRanges::everything);
        all.without(&AddressRanges::of(self.not_nets.iter().copied()))
    }
}

/// A pod or a host endpoint (a node's network interface, as in Calico), with the attributes that policies can match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// `None` for a host endpoint.
    pub namespace: Option<Name>,
    pub name: Name,
    pub labels: Arc<Labels>,
    /// The pod's service account.
    pub account: Option<Name>,
    /// A pod has at most one address per family.
    pub addresses: Arc<[IpAddr]>,
    /// The named ports that the endpoint declares.
    pub ports: Arc<[NamedPort]>,
    /// True if the endpoint is on this node.
    pub local: bool,
    /// A host endpoint's Calico profiles, in evaluation order. `None` for a pod.
    pub profiles: Option<Vec<Name>>,
    /// True if the pod has a proxy that checks incoming requests with the agent on the pod's node.
    pub has_proxy: bool,
}

impl Endpoint {
    /// Returns true for a host endpoint and false for a pod.
    pub fn is_host(&self) -> bool {
        self.profiles.is_some()
    }

    /// Returns `namespace/name`, or only the name if the endpoint has no namespace.
    pub(crate) fn full_name(&self) -> String {
        match &self.namespace {
            Some(namespace) => format!("{namespace}/{}", self.name),
            None => self.name.to_string(),
        }
    }
}

/// A port that an endpoint declares under a name, such as a container port named `http`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamedPort {
    pub name: String,
    /// IP protocol number (IANA).
    pub protocol: u8,
    pub port: u16,
}
