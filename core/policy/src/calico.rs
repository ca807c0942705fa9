//! Translates Calico's policies and profiles to the internal form. Selectors are rewritten in the same way as in
//! `libcalico-go` (`lib/backend/syncersv1/updateprocessors`).

use std::collections::BTreeSet;
use std::sync::Arc;

use tartan_model::{Cidr, Direction, Family, Name, ObjectName, Order, ProtocolNumber};
use tartan_objects::calico::{
    CalicoPolicySpec, CalicoRule, EntityRule, IcmpMatch, ObjectSelector, ProfileSpec, RuleAction,
    ServiceAccountMatch,
};
use tartan_objects::http::RequestMatch;
use tartan_objects::policy::{Direction as Type, Ports as WrittenPorts};

use crate::Selector;
use crate::form::{PeerMatch, Policy, PolicyId, PortSet, Ports, Rule, Stage, Tier, Traffic};
use crate::kubernetes::{ports, within};
use crate::labels::{ACCOUNT, ACCOUNT_PREFIX, NAMESPACE, NAMESPACE_PREFIX};
use crate::ports::{ICMP, WITH_PORTS};
use crate::request::decode_path_patterns;
use crate::services::Services;

/// Translates a policy to the internal form. Set `has_certificates` in a service mesh, where a certificate can also
/// identify a client.
pub(crate) fn policy(
    id: PolicyId,
    spec: &CalicoPolicySpec,
    tier: Tier,
    services: &Services,
    has_certificates: bool,
) -> Policy {
    let namespace = id.namespace.as_ref();
    let of_accounts = parsed(spec.service_account_selector.as_ref()).map(on_accounts);
    let of_namespaces = parsed(spec.namespace_selector.as_ref()).map(on_namespaces);
    let own = own_selector(spec);
    let types = spec.directions();
    let selectors = [own, of_accounts, of_namespaces].into_iter().flatten();
    let selector = selectors.fold(Selector::All, Selector::and);
    let rules = |kind, direction: Direction, rules: &[CalicoRule]| {
        let has_certificates = has_certificates && direction == Direction::Ingress;
        let rules = || self::rules(rules, direction, namespace, services, has_certificates);
        types.contains(&kind).then(rules)
    };
    Policy {
        tier,
        order: spec.order,
        stored_name: None,
        targets: Vec::new(),
        selector: match namespace {
            Some(namespace) => within(namespace, selector),
            None => selector,
        },
        stages: stages(spec),
        ingress: rules(Type::Ingress, Direction::Ingress, &spec.ingress),
        egress: rules(Type::Egress, Direction::Egress, &spec.egress),
        id,
    }
}

/// Returns a policy's `selector`. Beside a selector for namespaces or service accounts, Calico restricts `all()` to the
/// endpoints that have one, so that a negation there selects no host endpoint.
fn own_selector(spec: &CalicoPolicySpec) -> Option<Selector> {
    let selector = parsed(spec.selector.as_ref())?;
    if spec.namespace_selector.is_some() {
        Some(replace_all(selector, NAMESPACE))
    } else if spec.service_account_selector.is_some() {
        Some(replace_all(selector, ACCOUNT))
    } else {
        Some(selector.clone())
    }
}

/// Replaces each `all()` in a selector with `has(label)`.
fn replace_all(selector: &Selector, label: &str) -> Selector {
    let each = |parts: &[Selector]| parts.iter().map(|part| replace_all(part, label)).collect();
    match selector {
        Selector::All => Selector::Has(label.into()),
        Selector::Not(inner) => Selector::Not(Box::new(replace_all(inner, label))),
        Selector::And(parts) => Selector::And(each(parts)),
        Selector::Or(parts) => Selector::Or(each(parts)),
        other => other.clone(),
    }
}

/// Translates a profile's rules. They apply to the endpoints that list the profile, not to a selector.
pub(crate) fn profile(id: PolicyId, spec: &ProfileSpec, services: &Services) -> Policy {
    Policy {
        id,
        tier: Tier::missing(""),
        order: Order::LAST,
        stored_name: None,
        targets: Vec::new(),
        selector: Selector::Global,
        stages: BTreeSet::from([Stage::Local]),
        ingress: Some(rules(&spec.ingress, Direction::Ingress, None, services, false)),
        egress: Some(rules(&spec.egress, Direction::Egress, None, services, false)),
    }
}

/// Returns the Services that these rules refer to.
pub(crate) fn services_of<'a>(
    rules: impl IntoIterator<Item = &'a CalicoRule>,
    namespace: Option<&Name>,
) -> BTreeSet<ObjectName> {
    let ends = rules.into_iter().flat_map(|rule| [&rule.source, &rule.destination]);
    ends.filter_map(|end| service_of(end, namespace)).collect()
}

fn stages(spec: &CalicoPolicySpec) -> BTreeSet<Stage> {
    if spec.do_not_track {
        BTreeSet::from([Stage::Untracked])
    } else if spec.pre_dnat {
        BTreeSet::from([Stage::BeforeDnat])
    } else if spec.apply_on_forward {
        BTreeSet::from([Stage::Local, Stage::Forwarded])
    } else {
        BTreeSet::from([Stage::Local])
    }
}

fn rules(
    written: &[CalicoRule],
    direction: Direction,
    namespace: Option<&Name>,
    services: &Services,
    has_certificates: bool,
) -> Vec<Rule> {
    let rules = written.iter().enumerate().flat_map(|(number, written)| {
        let mut rules = rule(number, written, direction, namespace, services);
        if has_certificates {
            let by_certificate = rules.first().and_then(|rule| by_certificate(rule, &written.source));
            rules.extend(by_certificate);
        }
        rules
    });
    rules.collect()
}

/// Returns a variant of the rule that matches the service account in the client's certificate. Returns None unless the
/// rule matches on service accounts and has no pod selector or Service.
fn by_certificate(rule: &Rule, client: &EntityRule) -> Option<Rule> {
    let has_other_conditions =
        client.selector.is_some() || client.not_selector.is_some() || client.services.is_some();
    client.service_accounts.as_ref().filter(|_| !has_other_conditions)?;
    let remote = rule.peers.as_ref()?.first()?;
    Some(rule.by_certificate(remote, remote.selector.clone()?))
}

/// Translates one rule. An egress rule that refers to a Service becomes one rule per Service port.
fn rule(
    number: usize,
    written: &CalicoRule,
    direction: Direction,
    namespace: Option<&Name>,
    services: &Services,
) -> Vec<Rule> {
    let (own, peer) = match direction {
        Direction::Ingress => (&written.destination, &written.source),
        Direction::Egress => (&written.source, &written.destination),
    };
    let families = families(written);
    let rule = Rule {
        family: families.first().copied().filter(|_| families.len() == 1),
        not_protocol: written.not_protocol.map(|ProtocolNumber(number)| number),
        traffic: traffic(written),
        own: remote(own, namespace, written.action),
        peers: remote(peer, namespace, written.action).map(|remote| vec![remote]),
        request: written.http.as_ref().map(|http| Arc::new(decode_path_patterns(RequestMatch::from(http)))),
        ..Rule::new(number, written.action.into())
    };
    let rule = if rule.request.is_some() { rule.restricted_to_tcp() } else { rule };
    let with_peers = |remotes| Rule { peers: Some(remotes), ..rule.clone() };
    if families.is_empty() || written.allows_empty_domains() || written.names_service_without_namespace() {
        return vec![with_peers(Vec::new())];
    }
    let Some(service) = service_of(peer, namespace) else { return vec![rule] };
    if direction == Direction::Ingress {
        return vec![with_peers(services.members(&service))];
    }
    let has_protocol =
        |traffic: &Traffic| written.protocol.is_none_or(|ProtocolNumber(number)| number == traffic.protocol);
    let servers = services.servers(&service).into_iter().filter(|(traffic, _)| has_protocol(traffic));
    let of_port = |(traffic, server)| {
        let traffic = Traffic { client: port_set(&written.source), ..traffic };
        Rule { traffic: Some(vec![traffic]), ..with_peers(vec![server]) }
    };
    let all: Vec<Rule> = servers.map(of_port).collect();
    if all.is_empty() { vec![with_peers(Vec::new())] } else { all }
}

/// Returns the address families that a rule can match. As in Calico, a CIDR list without any entry of a family disables
/// the rule for that family. This also holds for `notNets`.
fn families(rule: &CalicoRule) -> Vec<Family> {
    let (source, destination) = (&rule.source, &rule.destination);
    let lists = [&source.nets, &source.not_nets, &destination.nets, &destination.not_nets];
    let has =
        |family: Family, nets: &[Cidr]| nets.is_empty() || nets.iter().any(|net| net.family() == family);
    let can_match = |family: &Family| {
        rule.ip_version.is_none_or(|only| only == *family) && lists.iter().all(|nets| has(*family, nets))
    };
    Family::ALL.into_iter().filter(can_match).collect()
}

/// Translates a rule's protocol, port and ICMP conditions. A rule without a protocol can only have named ports, and
/// these match in any protocol that has ports.
fn traffic(rule: &CalicoRule) -> Option<Vec<Traffic>> {
    let client = port_set(&rule.source);
    let server = port_set(&rule.destination);
    let of = |protocol| Traffic { protocol, server: server.clone(), client: client.clone() };
    match rule.protocol {
        Some(ProtocolNumber(protocol)) if ICMP.contains(&protocol) => {
            let any_of = rule.icmp.as_ref().map(|icmp| vec![icmp_ports(icmp)]);
            let none_of = rule.not_icmp.iter().filter(|icmp| icmp.kind.is_some()).map(icmp_ports).collect();
            Some(vec![Traffic { server: PortSet { any_of, none_of }, ..of(protocol) }])
        }
        Some(ProtocolNumber(protocol)) => Some(vec![of(protocol)]),
        None if client == PortSet::default() && server == PortSet::default() => None,
        None => Some(WITH_PORTS.map(of).into()),
    }
}

fn port_set(end: &EntityRule) -> PortSet {
    let all = |written: &[WrittenPorts]| written.iter().map(ports).collect::<Vec<Ports>>();
    PortSet { any_of: (!end.ports.is_empty()).then(|| all(&end.ports)), none_of: all(&end.not_ports) }
}

/// Encodes an ICMP type and code as a port range.
fn icmp_ports(icmp: &IcmpMatch) -> Ports {
    match (icmp.kind, icmp.code) {
        (None, _) => Ports::ALL,
        (Some(kind), None) => Ports::Range(u16::from_be_bytes([kind, 0]), u16::from_be_bytes([kind, 255])),
        (Some(kind), Some(code)) => {
            let message = u16::from_be_bytes([kind, code]);
            Ports::Range(message, message)
        }
    }
}

/// Translates the conditions on one end of a connection. Returns None if they match any address. In a namespaced
/// policy, any label condition limits the match to the policy's namespace, unless there is a namespace selector.
fn remote(end: &EntityRule, namespace: Option<&Name>, action: RuleAction) -> Option<PeerMatch> {
    let accounts = end.service_accounts.as_ref().and_then(|it| accounts(it, action));
    let mut not_selector = parsed(end.not_selector.as_ref()).cloned();
    let selector_parts = accounts.into_iter().chain(parsed(end.selector.as_ref()).cloned());
    let selector_parts = selector_parts.reduce(Selector::and);
    let of_namespaces = match (parsed(end.namespace_selector.as_ref()), namespace) {
        (Some(namespaces), _) => Some(on_namespaces(namespaces)),
        (None, Some(own)) if selector_parts.is_some() || not_selector.is_some() => {
            Some(within(own, Selector::All))
        }
        (None, _) => None,
    };
    let mut selector = of_namespaces.into_iter().chain(selector_parts).reduce(Selector::and);
    // Felix applies both selectors to the same object, so another object with the same address excludes nothing
    // (calico, `combineMatchesIfPossible`).
    if let Some(excluded) = not_selector.take_if(|_| selector.is_some()) {
        selector = selector.map(|selector| selector.and(Selector::Not(Box::new(excluded))));
    }
    let remote = PeerMatch {
        selector,
        not_selector,
        nets: (!end.nets.is_empty()).then(|| end.nets.clone()),
        not_nets: end.not_nets.clone(),
        ..PeerMatch::default()
    };
    if !end.names().is_empty() {
        // The analysis takes its sample addresses from `not_nets`.
        let by_name = crate::names::peer(end.names(), &remote.ranges());
        return Some(PeerMatch { not_nets: remote.not_nets, ..by_name });
    }
    (remote != PeerMatch::default()).then_some(remote)
}

/// In Felix, the selector `all()` also matches network sets and host endpoints. A rule that allows matches only pods here.
fn accounts(account_match: &ServiceAccountMatch, action: RuleAction) -> Option<Selector> {
    let selector = parsed(account_match.selector.as_ref());
    if account_match.names.is_empty() && selector == Some(&Selector::All) && action != RuleAction::Allow {
        return Some(Selector::All);
    }
    let names = account_match.names.iter().map(ToString::to_string).collect();
    let named = (!account_match.names.is_empty()).then(|| Selector::In(ACCOUNT.into(), names));
    selector.map(on_accounts).into_iter().chain(named).reduce(Selector::and)
}

/// Returns the Service that a source or destination refers to. Its namespace defaults to the policy's.
fn service_of(end: &EntityRule, namespace: Option<&Name>) -> Option<ObjectName> {
    let ObjectName { namespace: of, name } = end.services.clone()?;
    Some(ObjectName { namespace: of.or_else(|| namespace.cloned()), name })
}

fn on_namespaces(selector: &Selector) -> Selector {
    selector.on_owner(NAMESPACE_PREFIX, NAMESPACE)
}

fn on_accounts(selector: &Selector) -> Selector {
    selector.on_owner(ACCOUNT_PREFIX, ACCOUNT)
}

fn parsed(selector: Option<&ObjectSelector>) -> Option<&Selector> {
    selector.map(ObjectSelector::selector)
}
