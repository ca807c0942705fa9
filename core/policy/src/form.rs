//! The internal form: what every kind of policy becomes before it is compiled.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::Serialize;
use tartan_model::{Cidr, Family, Name, ObjectName, Order};
pub use tartan_model::{Direction, Judgement, Stage, Verdict};
use tartan_objects::calico::RuleAction;
use tartan_objects::call::CallMatch;
use tartan_objects::label::Labels;
use tartan_objects::object::PolicyObjectKind;

use crate::Selector;
use crate::labels::{BACKENDS, POOLS};
use crate::ranges::AddressRanges;

/// TCP's number (IANA, Protocol Numbers).
pub(crate) const TCP: u8 = 6;

/// What an object of policy is called. Of policies with one order that with the lesser id is judged first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyId {
    /// Its name.
    pub name: Name,
    /// Its namespace; None for those of the whole cluster.
    pub namespace: Option<Name>,
    /// Its kind.
    pub kind: Kind,
}

/// The kinds of objects that have rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// `networking.k8s.io/v1` NetworkPolicy.
    NetworkPolicy,
    /// One of Calico's, a ClusterNetworkPolicy, or an AuthorizationPolicy.
    Object(PolicyObjectKind),
    /// A Gateway that is a waypoint. Pods that use it take tunnels from nobody else, if rules about them ask about calls.
    Waypoint,
}

impl PolicyId {
    /// The id of an object.
    pub fn of(kind: PolicyObjectKind, name: &ObjectName) -> PolicyId {
        let ObjectName { namespace, name } = name.clone();
        PolicyId { name, namespace, kind: Kind::Object(kind) }
    }
}

impl fmt::Display for PolicyId {
    /// Names the kind, unless it is Kubernetes' own.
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

/// Policies that are judged together. Tiers are judged by order, then by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tier {
    /// The lower, the earlier.
    pub order: Order,
    /// Its name.
    pub name: String,
    /// What becomes of an endpoint's connection that policies of this tier are about and no rule of theirs.
    pub end: End,
}

/// What becomes of what no rule of a tier is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum End {
    /// It may not be.
    Deny,
    /// The next tier judges.
    Pass,
}

impl Tier {
    /// The name of the tier of Kubernetes' own policies, and of those that name none.
    pub const DEFAULT: &'static str = "default";
    /// The name of the tier of cluster policies that stand before it.
    pub const ADMIN: &'static str = "kube-admin";
    /// The name of the tier of cluster policies that stand behind it.
    pub const BASELINE: &'static str = "kube-baseline";
    /// The name of the tier of Istio's policies that allow: each pod that one is about needs one of them. As no object has a
    /// blank in its name, nobody can write this tier or those below.
    pub const ISTIO_ALLOW: &'static str = "istio allow";
    /// The name of the tier of Istio's policies that deny.
    pub const ISTIO_DENY: &'static str = "istio deny";
    /// Both of these.
    pub(crate) const OF_ISTIO: [&'static str; 2] = [Tier::ISTIO_ALLOW, Tier::ISTIO_DENY];
    /// The name of the tier that stands before all others.
    pub const WAYPOINT: &'static str = "istio waypoint";

    /// The tier of this name as long as no object says otherwise; None if there is none without an object.
    pub fn built_in(name: &str) -> Option<Tier> {
        let (order, end) = match name {
            Tier::WAYPOINT => (f64::NEG_INFINITY, End::Pass),
            Tier::ISTIO_ALLOW => (f64::MIN, End::Deny),
            Tier::ISTIO_DENY => (f64::MIN, End::Pass),
            Tier::ADMIN => (1_000.0, End::Pass),
            Tier::DEFAULT => (1_000_000.0, End::Deny),
            Tier::BASELINE => (10_000_000.0, End::Pass),
            _ => return None,
        };
        Some(Tier { order: Order::from(order), name: name.into(), end })
    }

    /// The tier of policies whose tier does not exist: they are judged last.
    pub fn missing(name: &str) -> Tier {
        Tier { order: Order::LAST, name: name.into(), end: End::Deny }
    }
}

/// A policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// What it is called.
    pub id: PolicyId,
    /// The policies it is judged with.
    pub tier: Tier,
    /// When among those: the lower, the earlier, then by what it is called.
    pub order: Order,
    /// The endpoints that it is about.
    pub selector: Selector,
    /// Where it judges. Pods are only judged at [`Stage::Local`].
    pub stages: BTreeSet<Stage>,
    /// What it says of connections to them; None if nothing.
    pub ingress: Option<Vec<Rule>>,
    /// What it says of connections that they open; None if nothing.
    pub egress: Option<Vec<Rule>>,
}

impl Policy {
    /// The rules of a direction; None if it says nothing of it.
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }

    /// The rules of both directions.
    pub(crate) fn all_rules(&self) -> impl Iterator<Item = &Rule> {
        self.ingress.iter().chain(&self.egress).flatten()
    }
}

/// A rule. It is about connections for which all that it says holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// Its place among the rules of its direction as they are written, from 0. Several may stand for one.
    pub number: usize,
    /// What becomes of the connection.
    pub action: Action,
    /// Only connections of this family.
    pub family: Option<Family>,
    /// Not those of this protocol.
    pub not_protocol: Option<u8>,
    /// Only these; None is all, of every protocol.
    pub traffic: Option<Vec<Traffic>>,
    /// What the endpoint itself has to be at the address that it is called by, or calls with.
    pub own: Option<Remote>,
    /// Other ends, of which one has to fit; None is everybody.
    pub remotes: Option<Vec<Remote>>,
    /// Only these calls, which a proxy has to see.
    pub call: Option<Arc<CallMatch>>,
    /// Only clients with a certificate of a service account with such labels, which a proxy has to see as well.
    pub certificate: Option<Selector>,
}

impl Rule {
    /// A rule about every connection.
    pub fn new(number: usize, action: Action) -> Rule {
        Rule {
            number,
            action,
            family: None,
            not_protocol: None,
            traffic: None,
            own: None,
            remotes: None,
            call: None,
            certificate: None,
        }
    }

    /// Whether it asks for something that only a proxy can see.
    pub fn asks_call(&self) -> bool {
        self.call.is_some() || self.certificate.is_some()
    }

    /// Whether it counts where no call is known: a proxy will refuse the rest if one is asked. Else nobody would.
    pub(crate) fn counts(&self, is_asked: bool) -> bool {
        match (&self.call, &self.certificate) {
            (None, None) => true,
            _ if is_asked => self.action != Action::Deny,
            (Some(_), None) => self.action == Action::Deny,
            (_, Some(_)) => false,
        }
    }

    /// The same about clients whose certificate names an account with such labels, of these only clients whose address does not
    /// tell who they are: those outside of the pods' pools, and nodes.
    pub(crate) fn by_certificate(&self, client: &Remote, names: Selector) -> Rule {
        let client = Remote {
            selector: None,
            not_selector: Some(Selector::Is(BACKENDS.into(), POOLS.into())),
            pods_only: false,
            ..client.clone()
        };
        Rule { certificate: Some(names), remotes: Some(vec![client]), ..self.clone() }.about_tcp()
    }

    /// What it asks of connections if it is about the answers to them: their ports are the other way round.
    pub(crate) fn of_answers(&self) -> Rule {
        let turned = |Traffic { protocol, server, client }: &Traffic| Traffic {
            protocol: *protocol,
            server: client.clone(),
            client: server.clone(),
        };
        let traffic = self.traffic.as_ref().map(|traffic| traffic.iter().map(turned).collect());
        Rule { traffic, ..self.clone() }
    }

    /// The same about TCP only, the one protocol that proxies see calls of.
    pub(crate) fn about_tcp(mut self) -> Rule {
        let all = Traffic { protocol: TCP, server: PortSet::default(), client: PortSet::default() };
        self.traffic.get_or_insert_with(|| vec![all]).retain(|traffic| traffic.protocol == TCP);
        self
    }
}

/// What a rule does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The connection may be.
    Allow,
    /// It may not.
    Deny,
    /// It is told of, and the next rule judges.
    Log,
    /// The next tier judges.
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

/// Connections of a protocol by their ports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Traffic {
    /// The protocol above IP (IANA).
    pub protocol: u8,
    /// The server's port. That of ICMP is the message's type, times 256, and its code.
    pub server: PortSet,
    /// The client's port.
    pub client: PortSet,
}

/// Ports of an end.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortSet {
    /// One of these; None is any.
    pub any_of: Option<Vec<Ports>>,
    /// None of these.
    pub none_of: Vec<Ports>,
}

/// Which ports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ports {
    /// From one to another, both meant.
    Range(u16, u16),
    /// That which the end calls so.
    Named(String),
}

impl Ports {
    /// Every port.
    pub const ALL: Ports = Ports::Range(0, u16::MAX);
}

/// What an end has to be. The default is everybody.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Remote {
    /// Something with these labels has its address.
    pub selector: Option<Selector>,
    /// Nothing with these labels has it.
    pub not_selector: Option<Selector>,
    /// Its address is in one of these ranges; None is anywhere.
    pub nets: Option<Vec<Cidr>>,
    /// Its address is in none of these.
    pub not_nets: Vec<Cidr>,
    /// Only pods have labels and names of ports for it: network sets and host endpoints are passed over.
    pub pods_only: bool,
}

impl Remote {
    /// The addresses that its ranges leave.
    pub(crate) fn ranges(&self) -> AddressRanges {
        let all = self.nets.as_ref().map(|nets| AddressRanges::of(nets.iter().copied()));
        let all = all.unwrap_or_else(AddressRanges::everything);
        all.without(&AddressRanges::of(self.not_nets.iter().copied()))
    }
}

/// An endpoint as policies see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Its namespace; None for a host endpoint.
    pub namespace: Option<Name>,
    /// Its name in there.
    pub name: Name,
    /// Its labels.
    pub labels: Arc<Labels>,
    /// Its service account.
    pub account: Option<Name>,
    /// Its addresses: of a pod one a family at most.
    pub addresses: Vec<IpAddr>,
    /// Names of its ports.
    pub ports: Arc<[NamedPort]>,
    /// Whether it is to be judged here.
    pub local: bool,
    /// The profiles of a host endpoint, in the order in which they are judged; None for a pod.
    pub profiles: Option<Vec<Name>>,
    /// Whether its proxy asks this agent about what it receives, or that of its node.
    pub has_proxy: bool,
}

impl Endpoint {
    /// Whether it is a host endpoint.
    pub fn is_host(&self) -> bool {
        self.profiles.is_some()
    }

    /// Its name, behind its namespace and a slash if it lives in one.
    pub(crate) fn full_name(&self) -> String {
        match &self.namespace {
            Some(namespace) => format!("{namespace}/{}", self.name),
            None => self.name.to_string(),
        }
    }
}

/// A name for a port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamedPort {
    /// The name.
    pub name: String,
    /// The protocol above IP (IANA).
    pub protocol: u8,
    /// The port.
    pub port: u16,
}
