//! Converts routing rules between rows and rtnetlink messages.

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};
use tartan_dataplane::replies::MARK_MASK;
use tartan_dataplane::reserved::mark::EGRESS;
use tartan_dataplane::{RouteTable, RoutingRule, RulePriority};
use tartan_model::Family;

use crate::marks::PROTOCOL;
use crate::write::{CREATE, PlannedRequest, plan, plan_removal};
use crate::{KernelError, Rtnl, message};

/// The attributes that the kernel reports for a rule that does not set them (net/core/fib_rules.c, `fib_nl_fill_rule`).
const UNSET: [RuleAttribute; 2] = [RuleAttribute::Table(0), RuleAttribute::SuppressPrefixLen(u32::MAX)];

pub(crate) fn create(rule: RoutingRule) -> Vec<PlannedRequest> {
    vec![plan(Message::NewRule(encode(rule)), CREATE)]
}

pub(crate) fn remove(rule: RoutingRule) -> Vec<PlannedRequest> {
    vec![plan_removal(Message::DelRule(encode(rule)))]
}

/// Returns all programs' IPv4 and IPv6 rules. A family has none if the kernel has only one routing table for it.
pub(crate) fn dump(rtnl: &mut Rtnl) -> Result<Vec<(Family, RuleMessage)>, KernelError> {
    let dump = match rtnl.dump(&Message::GetRule(RuleMessage::default())) {
        Err(KernelError::Refused { source, .. }) if source.errno == libc::EOPNOTSUPP => return Ok(Vec::new()),
        other => other?,
    };
    let mut rules = Vec::new();
    for message in dump.messages() {
        if let Ok(Message::NewRule(rule)) = message.parse()
            && let Some(family) = family_of(&rule)
        {
            rules.push((family, rule));
        }
    }
    Ok(rules)
}

/// Returns the kernel's configuration option that a family needs for routing rules and further routing tables.
pub(crate) const fn kernel_option(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "CONFIG_IP_MULTIPLE_TABLES",
        Family::Ipv6 => "CONFIG_IPV6_MULTIPLE_TABLES",
    }
}

/// Converts a rule to a row. Returns `None` if the rule is not marked as Tartan's, or if Tartan could not have created it.
pub(crate) fn decode(message: &RuleMessage) -> Option<RoutingRule> {
    let family = family_of(message)?;
    let (mut priority, mut mark, mut source, mut table) = (0, 0, None, None);
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Priority(value) => priority = *value,
            RuleAttribute::FwMark(value) => mark = *value,
            RuleAttribute::Source(address) => source = Some(*address),
            RuleAttribute::Table(id) => table = RouteTable::new(*id),
            _ => {}
        }
    }
    let rule = match (message.header.action, source) {
        (RuleAction::Nop, _) => RoutingRule::End(family, RulePriority::with_last(priority)),
        (RuleAction::Goto, _) => RoutingRule::SkipUnmarked(family, RulePriority(priority.min(u32::MAX - 2))),
        (RuleAction::ToTable, Some(source)) => {
            RoutingRule::Lookup { source, table: table?, first: RulePriority(priority.checked_sub(1)?) }
        }
        (RuleAction::ToTable, None) => {
            RoutingRule::Reply { family, mark, table: table?, first: RulePriority::with_last(priority) }
        }
        _ => return None,
    };
    if is_same(message, &encode(rule)) { Some(rule) } else { None }
}

pub(crate) fn is_ours(message: &RuleMessage) -> bool {
    message.attributes.contains(&RuleAttribute::Protocol(PROTOCOL.into()))
}

/// Returns true if a rule that the kernel reports has the selectors and the target of `expected`, and no others.
fn is_same(found: &RuleMessage, expected: &RuleMessage) -> bool {
    let is_expected = |attribute| expected.attributes.contains(attribute) || UNSET.contains(attribute);
    found.header.src_len == expected.header.src_len
        && found.header.tos == 0
        && !found.header.flags.contains(RuleFlags::Invert)
        && found.attributes.iter().all(is_expected)
        && expected.attributes.iter().all(|attribute| found.attributes.contains(attribute))
}

fn family_of(rule: &RuleMessage) -> Option<Family> {
    Family::ALL.into_iter().find(|family| message::family(*family) == rule.header.family)
}

fn encode(rule: RoutingRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = message::family(rule.family());
    message.attributes.push(RuleAttribute::Priority(rule.priority()));
    message.attributes.push(RuleAttribute::Protocol(PROTOCOL.into()));
    match rule {
        RoutingRule::End(..) => message.header.action = RuleAction::Nop,
        RoutingRule::SkipUnmarked(_, first) => {
            message.header.action = RuleAction::Goto;
            message.attributes.push(RuleAttribute::FwMask(EGRESS));
            message.attributes.push(RuleAttribute::Goto(first.last()));
        }
        RoutingRule::Reply { mark, table, .. } => {
            message.header.action = RuleAction::ToTable;
            message.attributes.push(RuleAttribute::FwMark(mark));
            message.attributes.push(RuleAttribute::FwMask(MARK_MASK));
            message.attributes.push(RuleAttribute::Table(table.id()));
        }
        RoutingRule::Lookup { source, table, .. } => {
            message.header.action = RuleAction::ToTable;
            message.header.src_len = rule.family().bits();
            message.attributes.push(RuleAttribute::Source(source));
            message.attributes.push(RuleAttribute::FwMark(EGRESS));
            message.attributes.push(RuleAttribute::FwMask(EGRESS));
            message.attributes.push(RuleAttribute::Table(table.id()));
        }
    }
    message
}
