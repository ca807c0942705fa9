//! Generates random rules and selectors for Calico policies.

use tartan_model::{Cidr, ProtocolNumber};
use tartan_objects::calico::{
    CalicoRule, EntityRule, HttpMatch, IcmpMatch, ObjectSelector, RuleAction, ServiceAccountMatch,
};
use tartan_objects::policy::{Direction, Ports};

use super::objects::SERVICES;
use super::spec::cidr;
use super::{ACCOUNTS, Dice, FAMILIES, ICMP_MESSAGES, LABELS, NAMESPACES, PORT_NAMES, PORTS, VALUES};

const ICMP: [ProtocolNumber; 2] = [ProtocolNumber(1), ProtocolNumber(58)];
const TCP: ProtocolNumber = ProtocolNumber(6);

/// Generates a rule with few conditions, so that it matches often enough.
pub(super) fn calico_rule(dice: &mut Dice, direction: Direction, is_global: bool) -> CalicoRule {
    let action = dice.pick(&[
        RuleAction::Allow,
        RuleAction::Allow,
        RuleAction::Allow,
        RuleAction::Deny,
        RuleAction::Deny,
        RuleAction::Pass,
        RuleAction::Log,
    ]);
    let is_ingress = direction == Direction::Ingress;
    let mut rule = CalicoRule::for_all(action);
    if dice.is_one_in(8) {
        let service = services(dice, is_global);
        return match direction {
            Direction::Ingress => CalicoRule { source: service, ..rule },
            Direction::Egress => CalicoRule { destination: service, ..rule },
        };
    }
    let protocol = dice.pick(&[None, None, None, Some(6), Some(6), Some(17), Some(1), Some(58)]);
    rule.protocol = protocol.map(ProtocolNumber);
    for _ in 0..dice.roll(4) {
        match dice.roll(8) {
            0 => other_condition(dice, &mut rule),
            1 | 2 => ports(dice, protocol, &mut rule.destination),
            3 => ports(dice, protocol, &mut rule.source),
            roll if (roll == 4) == is_ingress => condition(dice, &mut rule.destination),
            _ => condition(dice, &mut rule.source),
        }
    }
    if rule.rejection_reason().is_some() {
        rule.ip_version = None;
        for end in [&mut rule.source, &mut rule.destination] {
            end.nets.clear();
            end.not_nets.clear();
        }
    }
    let may_match_http = action == RuleAction::Allow && rule.protocol.is_none_or(|protocol| protocol == TCP);
    if may_match_http && is_ingress && dice.is_one_in(12) {
        rule.http = Some(HttpMatch { methods: vec!["GET".to_owned()], paths: Vec::new() });
    }
    rule
}

/// Generates a reference to a Service. In a global policy the reference must include the namespace.
fn services(dice: &mut Dice, is_global: bool) -> EntityRule {
    let (namespace, name) = (dice.pick(&NAMESPACES), dice.pick(&SERVICES));
    let is_named = is_global || dice.roll(2) == 1;
    let service = if is_named { format!("{namespace}/{name}") } else { name.to_owned() };
    EntityRule { services: Some(service.parse().unwrap()), ..EntityRule::default() }
}

/// Adds a condition on the connection as a whole: an ICMP message, an IP version or an excluded protocol.
fn other_condition(dice: &mut Dice, rule: &mut CalicoRule) {
    if rule.protocol.is_some_and(|protocol| ICMP.contains(&protocol)) {
        let (kind, code) = dice.pick(&ICMP_MESSAGES);
        let message = IcmpMatch { kind: Some(kind), code: dice.pick(&[None, Some(code)]) };
        if dice.is_one_in(3) {
            rule.not_icmp = Some(message);
        } else {
            rule.icmp = Some(message);
        }
    } else if dice.roll(2) == 1 {
        rule.ip_version = Some(dice.pick(&FAMILIES));
    } else {
        rule.not_protocol = Some(ProtocolNumber(dice.pick(&[6, 17, 1])));
    }
}

/// Adds a condition on the addresses, labels or service account of one end.
fn condition(dice: &mut Dice, of: &mut EntityRule) {
    match dice.roll(9) {
        0 | 1 => of.nets.extend((0..=dice.roll(3)).map(|_| range(dice))),
        2 => of.not_nets.push(range(dice)),
        3..=5 => of.selector = Some(selector(dice)),
        6 => of.not_selector = Some(selector(dice)),
        7 if dice.is_one_in(4) => of.namespace_selector = Some("global()".parse().unwrap()),
        7 => of.namespace_selector = Some(namespace_selector(dice)),
        _ => {
            let names = dice.some(2, |dice| dice.pick(&ACCOUNTS).parse().unwrap());
            let selector = if dice.is_one_in(4) { "all()".parse().unwrap() } else { account_selector(dice) };
            let selector = (names.is_empty() || dice.roll(2) == 1).then_some(selector);
            of.service_accounts = Some(ServiceAccountMatch { names, selector });
        }
    }
}

/// Adds a port condition. A rule without a protocol can only use named ports, and a protocol without ports gets no
/// condition.
fn ports(dice: &mut Dice, protocol: Option<u8>, of: &mut EntityRule) {
    let (name, number) = (Ports::Named(dice.pick(&PORT_NAMES).to_owned()), dice.pick(&PORTS));
    let ports = match dice.roll(5) {
        4 => name.clone(),
        3 => Ports::Range(1, number),
        2 => Ports::Range(number, u16::MAX),
        _ => Ports::Range(number, number),
    };
    match protocol.map(ProtocolNumber) {
        None => of.ports.push(name),
        Some(protocol) if !protocol.has_ports() => {}
        Some(_) if dice.is_one_in(4) => of.not_ports.push(ports),
        Some(_) => of.ports.push(ports),
    }
}

fn range(dice: &mut Dice) -> Cidr {
    let family = dice.pick(&FAMILIES);
    if dice.is_one_in(8) { Cidr::everything(family) } else { cidr(dice, family) }
}

/// Generates a selector for endpoints and network sets.
pub(super) fn selector(dice: &mut Dice) -> ObjectSelector {
    let keys = [&LABELS[..], &["projectcalico.org/namespace", "projectcalico.org/orchestrator"]].concat();
    let (one, other) = (label_condition(dice, &keys), label_condition(dice, &keys));
    let text = match dice.roll(8) {
        7 => "all()".to_owned(),
        6 => format!("{one} && {other}"),
        5 => format!("{one} || {other}"),
        4 => format!("!({one} && {other})"),
        _ => one,
    };
    text.parse().unwrap()
}

pub(super) fn namespace_selector(dice: &mut Dice) -> ObjectSelector {
    let keys = [&LABELS[..], &["projectcalico.org/name"]].concat();
    let text = if dice.is_one_in(6) { "all()".to_owned() } else { label_condition(dice, &keys) };
    text.parse().unwrap()
}

pub(super) fn account_selector(dice: &mut Dice) -> ObjectSelector {
    label_condition(dice, &LABELS).parse().unwrap()
}

/// Generates a selector expression that tests one label.
fn label_condition(dice: &mut Dice, keys: &[&str]) -> String {
    let (key, value) = (dice.pick(keys), dice.pick(&VALUES));
    match dice.roll(9) {
        8 => format!("has({key})"),
        7 => format!("!has({key})"),
        6 => format!("{key} != '{value}'"),
        5 => format!("{key} in {{'{value}', 'x'}}"),
        4 => format!("{key} not in {{'{value}', 'x'}}"),
        3 => format!("{key} starts with '{value}'"),
        _ => format!("{key} == '{value}'"),
    }
}
