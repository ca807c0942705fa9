//! Rules of Calico's policies and profiles.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tartan_model::{Cidr, DomainPattern, Family, Name, ObjectName, ProtocolNumber};
use tartan_selector::Selector;

use super::ObjectSelector;
use super::check::Mistake;
use super::form::{ip_version, nets, ports, protocol};
use crate::meta::nullable;
use crate::policy::{Direction, MAX_RULES, Ports};
use crate::written::unless_empty;

/// The IP protocol number of TCP (IANA, Protocol Numbers).
const TCP: u8 = 6;
/// The IP protocol numbers of ICMP and ICMPv6.
const ICMP: [u8; 2] = [1, 58];

/// The action for connections that match a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RuleAction {
    Allow,
    Deny,
    /// Logs the connection, and continues with the next rule.
    Log,
    /// Skips the rest of this tier, and continues with the next tier.
    Pass,
}

/// A rule of a Calico policy or profile. A connection matches if it meets all conditions that are set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CalicoRule {
    pub action: RuleAction,
    /// The address family that the connection must use.
    #[serde(default, with = "ip_version", skip_serializing_if = "Option::is_none")]
    pub ip_version: Option<Family>,
    /// The protocol that must match. If unset, `ports` may only contain names, which match ports of any protocol.
    #[serde(default, with = "protocol", skip_serializing_if = "Option::is_none")]
    pub protocol: Option<ProtocolNumber>,
    /// A protocol that must not match.
    #[serde(default, with = "protocol", skip_serializing_if = "Option::is_none")]
    pub not_protocol: Option<ProtocolNumber>,
    /// The ICMP or ICMPv6 type and code that must match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub icmp: Option<IcmpMatch>,
    /// An ICMP or ICMPv6 type and code that must not match.
    #[serde(default, rename = "notICMP", skip_serializing_if = "Option::is_none")]
    pub not_icmp: Option<IcmpMatch>,
    /// Conditions on the client.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "EntityRule::is_empty")]
    pub source: EntityRule,
    /// Conditions on the server.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "EntityRule::is_empty")]
    pub destination: EntityRule,
    /// Conditions on HTTP requests. If no proxy checks the requests with the agent, the rule matches no connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpMatch>,
    /// Annotations, which have no effect on traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<RuleMetadata>,
}

/// Match conditions for one end of a connection. Within a list, one matching entry is enough.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct EntityRule {
    /// The address must be in one of these ranges.
    #[serde(deserialize_with = "nets", skip_serializing_if = "Vec::is_empty")]
    pub nets: Vec<Cidr>,
    /// The address must not be in any of these ranges.
    #[serde(deserialize_with = "nets", skip_serializing_if = "Vec::is_empty")]
    pub not_nets: Vec<Cidr>,
    /// The address must belong to an endpoint or network set whose labels match.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub selector: Option<ObjectSelector>,
    /// The address must not belong to an endpoint or network set whose labels match. Unknown addresses meet this
    /// condition.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub not_selector: Option<ObjectSelector>,
    /// The labels of the endpoint's namespace must match. `global()` selects objects that have no namespace.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub namespace_selector: Option<ObjectSelector>,
    /// The endpoint must be a backend of this Service. The Service's namespace defaults to the policy's.
    #[serde(with = "service", skip_serializing_if = "Option::is_none")]
    pub services: Option<ObjectName>,
    /// The client must have looked up the address by one of these names. `null` is an empty list: see
    /// [`CalicoRule::allows_empty_domains`].
    #[serde(deserialize_with = "written_list", skip_serializing_if = "Option::is_none")]
    pub domains: Option<Vec<DomainPattern>>,
    /// The port must be one of these.
    #[serde(with = "ports", skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Ports>,
    /// The port must not be any of these.
    #[serde(with = "ports", skip_serializing_if = "Vec::is_empty")]
    pub not_ports: Vec<Ports>,
    /// The endpoint must be a pod that runs as one of these service accounts, or a client whose certificate names one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_accounts: Option<ServiceAccountMatch>,
}

/// Selects service accounts by name and labels. Both conditions must match.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServiceAccountMatch {
    /// The allowed names. An empty list matches any name.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<Name>,
    /// A selector on the service account's labels.
    #[serde(deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub selector: Option<ObjectSelector>,
}

/// Match conditions for ICMP or ICMPv6 messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct IcmpMatch {
    /// The ICMP type. `None` matches all types.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<u8>,
    /// The ICMP code, which requires a type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<u8>,
}

/// Match conditions for HTTP requests. Both lists must match, and an empty list matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HttpMatch {
    /// HTTP methods, such as `GET`. `*` matches any method.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub methods: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<HttpPath>,
}

/// A match condition for the path of an HTTP request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HttpPath {
    Exact(String),
    /// Matches this path and all paths below it.
    Prefix(String),
}

impl HttpPath {
    /// Returns true if no request can have this path, because it is malformed.
    fn is_impossible(&self) -> bool {
        let (HttpPath::Exact(path) | HttpPath::Prefix(path)) = self;
        !path.starts_with('/') || path.contains(|c: char| c.is_whitespace() || matches!(c, '?' | '#'))
    }
}

/// The annotations of a rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RuleMetadata {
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

    /// Returns true if the rule matches servers by DNS name.
    pub fn has_domains(&self) -> bool {
        !self.destination.names().is_empty()
    }

    /// Returns true if the rule allows traffic, and an empty `domains` is all that selects its servers. Such a rule matches
    /// nothing. In all other rules, an empty `domains` is ignored.
    pub fn allows_empty_domains(&self) -> bool {
        let is_emptied = |end: &EntityRule| end.domains == Some(Vec::new()) && !end.names_more_than_domains();
        self.action == RuleAction::Allow && is_emptied(&self.destination)
    }

    /// Returns true if the rule matches nothing, as in Felix, because its Service has no namespace. A Deny is exempt: it
    /// matches the Service in the policy's namespace.
    pub fn names_service_without_namespace(&self) -> bool {
        let mut services = [&self.source, &self.destination].into_iter().flat_map(|end| &end.services);
        self.action != RuleAction::Deny && services.any(|service| service.namespace.is_none())
    }

    /// Returns the reason why a file must not have this rule, although Tartan can evaluate it.
    pub fn rejection_reason(&self) -> Option<&'static str> {
        let mut nets = [&self.source, &self.destination]
            .into_iter()
            .flat_map(|end| end.nets.iter().chain(&end.not_nets));
        if self.allows_empty_domains() {
            Some("domains is empty, so the rule allows nothing; add a name, or remove the rule")
        } else if self.names_service_without_namespace() {
            Some("services has no namespace, so the rule matches nothing; add the namespace")
        } else if self.has_no_family() {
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

    /// Returns the reason why the rule's keys are an invalid combination for this direction, if any.
    pub(crate) fn mistake(&self, direction: Direction) -> Option<&'static str> {
        let protocol = self.protocol.map(|ProtocolNumber(number)| number);
        let ends = [&self.source, &self.destination];
        let is_icmp = protocol.is_some_and(|number| ICMP.contains(&number));
        let may_match_http = self.action == RuleAction::Allow && protocol.is_none_or(|number| number == TCP);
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
        } else if self.http.is_some() && !(may_match_http && direction == Direction::Ingress) {
            Some("http needs an ingress rule with the action Allow, and no protocol but TCP")
        } else if self.http.iter().flat_map(|http| &http.paths).any(HttpPath::is_impossible) {
            Some("HTTP paths must begin with / and contain no space, ? or #")
        } else if !self.source.names().is_empty()
            || self.has_domains() && (direction, self.action) != (Direction::Egress, RuleAction::Allow)
        {
            Some("domains is allowed only in the destination of egress rules with the action Allow")
        } else if self.has_domains() && peer.names_more_than_domains() {
            Some("domains can be combined only with ports, notPorts and notNets; write a separate rule")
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

/// Returns the first validation error in these rules.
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

/// Returns an error for the first rule that appears to match traffic which it can never match.
pub(super) fn misleading_rule(ingress: &[CalicoRule], egress: &[CalicoRule]) -> Mistake {
    [("ingress", ingress), ("egress", egress)].into_iter().find_map(|(key, rules)| {
        let (at, reason) =
            rules.iter().enumerate().find_map(|(at, rule)| Some((at, rule.rejection_reason()?)))?;
        Some((key, format!("{key}[{at}]: {reason}")))
    })
}

impl IcmpMatch {
    fn lacks_type(&self) -> bool {
        self.code.is_some() && self.kind.is_none()
    }
}

fn written_list<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<DomainPattern>>, D::Error> {
    nullable(from).map(Some)
}

/// Deserializes rules. Drops each empty `domains` that has no effect.
pub(super) fn rules<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<CalicoRule>, D::Error> {
    let mut rules: Vec<CalicoRule> = nullable(from)?;
    for rule in &mut rules {
        rule.source.domains.take_if(|names| names.is_empty());
        if !rule.allows_empty_domains() {
            rule.destination.domains.take_if(|names| names.is_empty());
        }
    }
    Ok(rules)
}

impl EntityRule {
    pub fn names(&self) -> &[DomainPattern] {
        self.domains.as_deref().unwrap_or_default()
    }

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

    /// Returns true if keys are set that cannot be combined with `services` in a rule of this direction.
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

    /// Returns true if keys are set that cannot be combined with `domains`.
    fn names_more_than_domains(&self) -> bool {
        let (domains, ports, not_ports, not_nets) = Default::default();
        !EntityRule { domains, ports, not_ports, not_nets, ..self.clone() }.is_empty()
    }

    fn wrong_global(&self) -> Option<&'static str> {
        let has_global =
            |selector: &Option<ObjectSelector>| selector.as_ref().is_some_and(ObjectSelector::uses_global);
        let namespaces = self.namespace_selector.as_ref().map(ObjectSelector::selector);
        if has_global(&self.selector) || has_global(&self.not_selector) {
            Some("global() is allowed only in namespaceSelector")
        } else if has_global(&self.namespace_selector) && namespaces != Some(&Selector::Global) {
            Some("global() cannot be combined with other conditions")
        } else {
            None
        }
    }
}

/// A serde module for a reference to a Service: its name, and optionally its namespace.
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
