//! Rules of Calico's policies and profiles.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tartan_model::{Cidr, Family, Name, ObjectName, ProtocolNumber};
use tartan_selector::Selector;

use super::ObjectSelector;
use super::check::Mistake;
use super::form::{ip_version, nets, ports, protocol};
use crate::meta::nullable;
use crate::policy::{Direction, MAX_RULES, Ports};
use crate::written::unless_empty;

/// TCP's number (IANA, Protocol Numbers).
const TCP: u8 = 6;
/// The numbers of ICMP and ICMPv6.
const ICMP: [u8; 2] = [1, 58];

/// What a rule does with connections that it matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RuleAction {
    /// They may be.
    Allow,
    /// They may not.
    Deny,
    /// They are logged, and the next rule is asked.
    Log,
    /// The next tier decides.
    Pass,
}

/// A rule. It matches connections that fit everything that it names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CalicoRule {
    /// What it does with them.
    pub action: RuleAction,
    /// Only those of this family.
    #[serde(default, with = "ip_version", skip_serializing_if = "Option::is_none")]
    pub ip_version: Option<Family>,
    /// Only those of this protocol. Without one, `ports` has only names: of ports of any protocol.
    #[serde(default, with = "protocol", skip_serializing_if = "Option::is_none")]
    pub protocol: Option<ProtocolNumber>,
    /// Not those of this protocol.
    #[serde(default, with = "protocol", skip_serializing_if = "Option::is_none")]
    pub not_protocol: Option<ProtocolNumber>,
    /// Only these messages of ICMP or ICMPv6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub icmp: Option<IcmpMatch>,
    /// Not these messages.
    #[serde(default, rename = "notICMP", skip_serializing_if = "Option::is_none")]
    pub not_icmp: Option<IcmpMatch>,
    /// What the client is.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "EntityRule::is_empty")]
    pub source: EntityRule,
    /// What the server is.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "EntityRule::is_empty")]
    pub destination: EntityRule,
    /// Only these requests, which proxies see. Where none asks about them, the rule matches no connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpMatch>,
    /// Notes of people and programs, without effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<RuleMetadata>,
}

/// What one end of a connection has to be. Of each list one has to fit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct EntityRule {
    /// Its address is in one of these ranges.
    #[serde(deserialize_with = "nets", skip_serializing_if = "Vec::is_empty")]
    pub nets: Vec<Cidr>,
    /// Its address is in none of these.
    #[serde(deserialize_with = "nets", skip_serializing_if = "Vec::is_empty")]
    pub not_nets: Vec<Cidr>,
    /// It is an endpoint, or in a network set, with such labels.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub selector: Option<ObjectSelector>,
    /// It is nothing with such labels; an address of nobody fits.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub not_selector: Option<ObjectSelector>,
    /// Its namespace has such labels; `global()` stands for what lives in none.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub namespace_selector: Option<ObjectSelector>,
    /// It is behind this Service, which is in the policy's namespace unless it names one.
    #[serde(with = "service", skip_serializing_if = "Option::is_none")]
    pub services: Option<ObjectName>,
    /// Its port is one of these.
    #[serde(with = "ports", skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Ports>,
    /// Its port is none of these.
    #[serde(with = "ports", skip_serializing_if = "Vec::is_empty")]
    pub not_ports: Vec<Ports>,
    /// It is a pod that runs as one of these service accounts, or a client whose certificate names one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_accounts: Option<ServiceAccountMatch>,
}

/// Service accounts that fit all of this.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServiceAccountMatch {
    /// They have one of these names; any if there is none.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<Name>,
    /// They have such labels.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub selector: Option<ObjectSelector>,
}

/// Messages of ICMP or ICMPv6.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct IcmpMatch {
    /// Those of this type; all if there is none.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<u8>,
    /// Those of this type with this code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<u8>,
}

/// Requests of HTTP that fit both lists; an empty one fits all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HttpMatch {
    /// Methods, such as `GET`; `*` is any.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub methods: Vec<String>,
    /// Paths.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<HttpPath>,
}

/// Paths of requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HttpPath {
    /// This one.
    Exact(String),
    /// This one, and all below it.
    Prefix(String),
}

impl HttpPath {
    /// Whether no request can have it.
    fn is_impossible(&self) -> bool {
        let (HttpPath::Exact(path) | HttpPath::Prefix(path)) = self;
        !path.starts_with('/') || path.contains(|c: char| c.is_whitespace() || matches!(c, '?' | '#'))
    }
}

/// Notes about a rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RuleMetadata {
    /// By name.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

impl CalicoRule {
    /// Returns the rule that matches every connection.
    pub fn for_all(action: RuleAction) -> CalicoRule {
        CalicoRule {
            action,
            ip_version: None,
            protocol: None,
            not_protocol: None,
            icmp: None,
            not_icmp: None,
            source: EntityRule::default(),
            destination: EntityRule::default(),
            http: None,
            metadata: None,
        }
    }

    /// Returns why Calico would reject a rule that can be evaluated.
    pub fn hazard(&self) -> Option<&'static str> {
        let mut nets = [&self.source, &self.destination]
            .into_iter()
            .flat_map(|end| end.nets.iter().chain(&end.not_nets));
        if self.has_no_family() {
            Some(
                "the rule can match nothing, because its ipVersion, protocol, nets and notNets have no address family in common",
            )
        } else if self.ip_version.is_some_and(|version| nets.any(|net| net.family() != version)) {
            Some("a range has no effect, because it is not of the rule's ipVersion")
        } else {
            None
        }
    }

    /// Returns true if the rule's conditions on the address family contradict each other, so that it matches nothing.
    fn has_no_family(&self) -> bool {
        let allows = |family: Family| {
            let icmp_of_other = ProtocolNumber(if family == Family::Ipv4 { ICMP[1] } else { ICMP[0] });
            let has_addresses = |end: &EntityRule| {
                (end.nets.is_empty() || end.nets.iter().any(|net| net.family() == family))
                    && !end.not_nets.contains(&Cidr::everything(family))
            };
            self.ip_version.is_none_or(|version| version == family)
                && self.protocol != Some(icmp_of_other)
                && has_addresses(&self.source)
                && has_addresses(&self.destination)
        };
        !Family::ALL.into_iter().any(allows)
    }

    /// Returns what does not go together in a rule of this direction.
    pub(crate) fn mistake(&self, direction: Direction) -> Option<&'static str> {
        let protocol = self.protocol.map(|ProtocolNumber(number)| number);
        let ends = [&self.source, &self.destination];
        let is_icmp = protocol.is_some_and(|number| ICMP.contains(&number));
        let may_ask_http = self.action == RuleAction::Allow && protocol.is_none_or(|number| number == TCP);
        let (own, peer) = match direction {
            Direction::Ingress => (&self.destination, &self.source),
            Direction::Egress => (&self.source, &self.destination),
        };
        if ends.into_iter().any(|end| end.has_wrong_ports(self.protocol)) {
            Some("ports and notPorts need the protocol TCP, UDP or SCTP")
        } else if (self.icmp.is_some() || self.not_icmp.is_some()) && !is_icmp {
            Some("icmp and notICMP need the protocol ICMP or ICMPv6")
        } else if [self.icmp, self.not_icmp].iter().flatten().any(IcmpMatch::lacks_type) {
            Some("an ICMP code needs a type")
        } else if self.http.is_some() && !(may_ask_http && direction == Direction::Ingress) {
            Some("http needs an ingress rule with the action Allow, and no protocol but TCP")
        } else if self.http.iter().flat_map(|http| &http.paths).any(HttpPath::is_impossible) {
            Some("HTTP paths must begin with / and contain no space, ? or #")
        } else if own.services.is_some() {
            Some(
                "services is allowed only in the source of ingress rules and the destination of egress rules",
            )
        } else if peer.services.is_some() && peer.names_more_than_services(direction) {
            Some("services cannot be combined with other keys, except ports in ingress rules")
        } else {
            ends.into_iter().find_map(EntityRule::wrong_global)
        }
    }
}

/// Returns the first mistake in these rules.
pub(super) fn mistake_in_rules(ingress: &[CalicoRule], egress: &[CalicoRule]) -> Mistake {
    let lists = [("ingress", Direction::Ingress, ingress), ("egress", Direction::Egress, egress)];
    lists.into_iter().find_map(|(key, direction, rules)| {
        if rules.len() > MAX_RULES {
            return Some((
                key,
                format!("at most {MAX_RULES} rules per direction are allowed; split the policy"),
            ));
        }
        let mistake = |(at, rule): (usize, &CalicoRule)| {
            Some((key, format!("{key}[{at}]: {}", rule.mistake(direction)?)))
        };
        rules.iter().enumerate().find_map(mistake)
    })
}

/// Returns the first of these rules that can match no packet. Calico rejects it, because it seems to protect something.
pub(super) fn hazard_in_rules(ingress: &[CalicoRule], egress: &[CalicoRule]) -> Mistake {
    [("ingress", ingress), ("egress", egress)].into_iter().find_map(|(key, rules)| {
        let (at, reason) = rules.iter().enumerate().find_map(|(at, rule)| Some((at, rule.hazard()?)))?;
        Some((key, format!("{key}[{at}]: {reason}")))
    })
}

impl IcmpMatch {
    fn lacks_type(&self) -> bool {
        self.code.is_some() && self.kind.is_none()
    }
}

impl EntityRule {
    fn is_empty(&self) -> bool {
        *self == EntityRule::default()
    }

    fn has_wrong_ports(&self, protocol: Option<ProtocolNumber>) -> bool {
        let has_ports = !self.ports.is_empty() || !self.not_ports.is_empty();
        match protocol {
            Some(protocol) => has_ports && !protocol.has_ports(),
            None => {
                let is_name = |port: &Ports| matches!(port, Ports::Named(_));
                !self.not_ports.is_empty() || !self.ports.iter().all(is_name)
            }
        }
    }

    /// Whether it has keys that do not go with `services` in a rule of this direction.
    fn names_more_than_services(&self, direction: Direction) -> bool {
        let has_ports = !self.ports.is_empty() || !self.not_ports.is_empty();
        has_ports && direction == Direction::Egress
            || !self.nets.is_empty()
            || !self.not_nets.is_empty()
            || self.selector.is_some()
            || self.not_selector.is_some()
            || self.namespace_selector.is_some()
            || self.service_accounts.is_some()
    }

    fn wrong_global(&self) -> Option<&'static str> {
        let asks =
            |selector: &Option<ObjectSelector>| selector.as_ref().is_some_and(ObjectSelector::asks_global);
        let namespaces = self.namespace_selector.as_ref().map(ObjectSelector::selector);
        if asks(&self.selector) || asks(&self.not_selector) {
            Some("global() is allowed only in namespaceSelector")
        } else if asks(&self.namespace_selector) && namespaces != Some(&Selector::Global) {
            Some("global() cannot be combined with other conditions")
        } else {
            None
        }
    }
}

/// A Service by its name, and by its namespace if that is another one.
mod service {
    use super::{Deserialize, Deserializer, Name, ObjectName, Serialize, Serializer, unless_empty};

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Service {
        name: Name,
        #[serde(default, deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
        namespace: Option<Name>,
    }

    pub(crate) fn serialize<S: Serializer>(service: &Option<ObjectName>, to: S) -> Result<S::Ok, S::Error> {
        let service = service.clone().map(|ObjectName { namespace, name }| Service { name, namespace });
        service.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<ObjectName>, D::Error> {
        let service: Option<Service> = Option::deserialize(from)?;
        Ok(service.map(|Service { name, namespace }| ObjectName { namespace, name }))
    }
}
