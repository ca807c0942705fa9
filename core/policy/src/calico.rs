//! Calico's policies and profiles in the internal form, with the selectors that `libcalico-go` makes of theirs
//! (`lib/backend/syncersv1/updateprocessors`).

use std::collections::BTreeSet;
use std::sync::Arc;

use tartan_model::{Cidr, Direction, Family, Name, ObjectName, Order, ProtocolNumber};
use tartan_objects::calico::{
    CalicoPolicySpec, CalicoRule, EntityRule, IcmpMatch, ObjectSelector, ProfileSpec, ServiceAccountMatch,
};
use tartan_objects::call::CallMatch;
use tartan_objects::policy::{Direction as Type, Ports as WrittenPorts};

use crate::Selector;
use crate::call::without_escapes;
use crate::form::{Policy, PolicyId, PortSet, Ports, Remote, Rule, Stage, Tier, Traffic};
use crate::kubernetes::{ports, within};
use crate::labels::{ACCOUNT, ACCOUNT_PREFIX, NAMESPACE, NAMESPACE_PREFIX};
use crate::ports::{ICMP, WITH_PORTS};
use crate::services::Services;

/// What a policy says. In a service mesh clients may also be known by certificates.
pub(crate) fn policy(
    id: PolicyId,
    spec: &CalicoPolicySpec,
    tier: Tier,
    services: &Services,
    has_certificates: bool,
) -> Policy {
    let namespace = id.namespace.as_ref();
    let of_accounts = written(spec.service_account_selector.as_ref()).map(on_accounts);
    let of_namespaces = written(spec.namespace_selector.as_ref()).map(on_namespaces);
    let own = written(spec.selector.as_ref()).cloned();
    let selectors = [own, of_accounts, of_namespaces].into_iter().flatten();
    let selector = selectors.fold(Selector::All, Selector::and);
    let rules = |kind, direction: Direction, rules: &[CalicoRule]| {
        let has_certificates = has_certificates && direction == Direction::Ingress;
        let rules = || self::rules(rules, direction, namespace, services, has_certificates);
        spec.types.contains(&kind).then(rules)
    };
    Policy {
        tier,
        order: spec.order,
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

/// The rules of a profile. They are about those endpoints that name it.
pub(crate) fn profile(id: PolicyId, spec: &ProfileSpec, services: &Services) -> Policy {
    Policy {
        id,
        tier: Tier::missing(""),
        order: Order::LAST,
        selector: Selector::Global,
        stages: BTreeSet::from([Stage::Local]),
        ingress: Some(rules(&spec.ingress, Direction::Ingress, None, services, false)),
        egress: Some(rules(&spec.egress, Direction::Egress, None, services, false)),
    }
}

/// The Services that rules name.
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

/// The same rule about clients whose certificates name their service accounts, if it asks for these and for no other labels.
fn by_certificate(rule: &Rule, client: &EntityRule) -> Option<Rule> {
    let asks_more = client.selector.is_some() || client.not_selector.is_some() || client.services.is_some();
    client.service_accounts.as_ref().filter(|_| !asks_more)?;
    let remote = rule.remotes.as_ref()?.first()?;
    Some(rule.by_certificate(remote, remote.selector.clone()?))
}

/// A rule becomes one for each port of the Service that it names.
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
        own: remote(own, namespace),
        remotes: remote(peer, namespace).map(|remote| vec![remote]),
        call: written.http.as_ref().map(|http| Arc::new(without_escapes(CallMatch::from(http)))),
        ..Rule::new(number, written.action.into())
    };
    let rule = if rule.call.is_some() { rule.about_tcp() } else { rule };
    let about = |remotes| Rule { remotes: Some(remotes), ..rule.clone() };
    if families.is_empty() {
        return vec![about(Vec::new())];
    }
    let Some(service) = service_of(peer, namespace) else { return vec![rule] };
    if direction == Direction::Ingress {
        return vec![about(services.members(&service))];
    }
    let is_asked =
        |traffic: &Traffic| written.protocol.is_none_or(|ProtocolNumber(number)| number == traffic.protocol);
    let servers = services.servers(&service).into_iter().filter(|(traffic, _)| is_asked(traffic));
    let of_port = |(traffic, server)| {
        let traffic = Traffic { client: port_set(&written.source), ..traffic };
        Rule { traffic: Some(vec![traffic]), ..about(vec![server]) }
    };
    let all: Vec<Rule> = servers.map(of_port).collect();
    if all.is_empty() { vec![about(Vec::new())] } else { all }
}

/// The families that a rule is about. As in Calico, a list of ranges of the other family only leaves nothing of it, also if
/// it says where an end is not.
fn families(rule: &CalicoRule) -> Vec<Family> {
    let (source, destination) = (&rule.source, &rule.destination);
    let lists = [&source.nets, &source.not_nets, &destination.nets, &destination.not_nets];
    let has =
        |family: Family, nets: &[Cidr]| nets.is_empty() || nets.iter().any(|net| net.family() == family);
    let is_about = |family: &Family| {
        rule.ip_version.is_none_or(|only| only == *family) && lists.iter().all(|nets| has(*family, nets))
    };
    Family::ALL.into_iter().filter(is_about).collect()
}

/// Without a protocol, ports have names only: they are those of any protocol.
fn traffic(rule: &CalicoRule) -> Option<Vec<Traffic>> {
    let client = port_set(&rule.source);
    let server = port_set(&rule.destination);
    let of = |protocol| Traffic { protocol, server: server.clone(), client: client.clone() };
    match rule.protocol {
        Some(ProtocolNumber(protocol)) if ICMP.contains(&protocol) => {
            let any_of = rule.icmp.as_ref().map(|icmp| vec![messages(icmp)]);
            let none_of = rule.not_icmp.iter().filter(|icmp| icmp.kind.is_some()).map(messages).collect();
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

/// Types and codes as ports.
fn messages(icmp: &IcmpMatch) -> Ports {
    match (icmp.kind, icmp.code) {
        (None, _) => Ports::ALL,
        (Some(kind), None) => Ports::Range(u16::from_be_bytes([kind, 0]), u16::from_be_bytes([kind, 255])),
        (Some(kind), Some(code)) => {
            let message = u16::from_be_bytes([kind, code]);
            Ports::Range(message, message)
        }
    }
}

/// What an end has to be; None is everybody. In a policy of a namespace it is in there as soon as anything is said of its
/// labels.
fn remote(end: &EntityRule, namespace: Option<&Name>) -> Option<Remote> {
    let accounts = end.service_accounts.as_ref().and_then(accounts);
    let not_selector = written(end.not_selector.as_ref()).cloned();
    let said = accounts.into_iter().chain(written(end.selector.as_ref()).cloned());
    let said = said.reduce(Selector::and);
    let of_namespaces = match (written(end.namespace_selector.as_ref()), namespace) {
        (Some(namespaces), _) => Some(on_namespaces(namespaces)),
        (None, Some(own)) if said.is_some() || not_selector.is_some() => Some(within(own, Selector::All)),
        (None, _) => None,
    };
    let remote = Remote {
        selector: of_namespaces.into_iter().chain(said).reduce(Selector::and),
        not_selector,
        nets: (!end.nets.is_empty()).then(|| end.nets.clone()),
        not_nets: end.not_nets.clone(),
        pods_only: false,
    };
    (remote != Remote::default()).then_some(remote)
}

fn accounts(asked: &ServiceAccountMatch) -> Option<Selector> {
    let names = asked.names.iter().map(ToString::to_string).collect();
    let named = (!asked.names.is_empty()).then(|| Selector::In(ACCOUNT.into(), names));
    written(asked.selector.as_ref()).map(on_accounts).into_iter().chain(named).reduce(Selector::and)
}

/// The Service that an end is behind; without a namespace it is in that of the policy.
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

fn written(selector: Option<&ObjectSelector>) -> Option<&Selector> {
    selector.map(ObjectSelector::selector)
}
