//! Routing rules (ip-rule(8)), which choose another routing table for marked packets.

use std::fmt;
use std::net::IpAddr;

use serde::Serialize;
use tartan_model::{Family, ForeignRule, RuleReach};

use crate::RouteTable;
use crate::replies::MARK_MASK;
use crate::reserved::ROUTING;
use crate::reserved::mark::EGRESS;

/// The priority (ip-rule(8)) at which Tartan's routing rules start. IPv4 and IPv6 each have their own value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct RulePriority(pub u32);

impl RulePriority {
    pub const USUAL: RulePriority = RulePriority(*ROUTING.start());

    /// Returns the priority that puts Tartan's rules before other programs' rules that could take their packets. No fixed number
    /// does that, because a rule that is added without a priority, as wg-quick's are, gets the one before all others
    /// (net/core/fib_rules.c, `fib_default_rule_pref`). Tartan's rules never enclose another program's, which packets would skip.
    pub fn before(rules: &[ForeignRule], family: Family) -> RulePriority {
        let rules = || rules.iter().filter(|rule| rule.family == family && rule.priority <= *ROUTING.end());
        let is_free = |first: &u32| rules().all(|rule| !(*first..=first + 2).contains(&rule.priority));
        let rivals = rules().filter(|rule| rule.reach != RuleReach::None || ROUTING.contains(&rule.priority));
        let room_before = |rule: &ForeignRule| {
            (1..rule.priority.min(*ROUTING.start()).saturating_sub(2)).rev().find(is_free)
        };
        rivals.filter_map(room_before).min().map_or(RulePriority::USUAL, RulePriority)
    }

    /// Returns the farthest-reaching rule that has left no room for Tartan's rules before it.
    pub fn overridden_by(self, rules: &[ForeignRule], family: Family) -> Option<&ForeignRule> {
        let earlier = rules.iter().filter(|rule| rule.family == family && rule.priority < self.0);
        earlier.filter(|rule| rule.reach != RuleReach::None).max_by_key(|rule| rule.reach)
    }

    pub const fn last(self) -> u32 {
        if self.0 == *ROUTING.start() { *ROUTING.end() } else { self.0 + 2 }
    }

    /// The inverse of [`RulePriority::last`].
    pub const fn with_last(last: u32) -> RulePriority {
        if last == *ROUTING.end() { RulePriority::USUAL } else { RulePriority(last.saturating_sub(2)) }
    }
}

/// A routing rule with Tartan's protocol number. All of its values identify it, so it is replaced rather than changed.
///
/// The kernel evaluates rules one by one for every packet. Packets without the mark [`EGRESS`] therefore skip the rules
/// of all pods. The variants are in creation order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RoutingRule {
    /// Does nothing. It is the target of [`RoutingRule::SkipUnmarked`].
    End(Family, RulePriority),
    /// Continues at [`RoutingRule::End`] if the packet is not marked.
    SkipUnmarked(Family, RulePriority),
    /// Looks up the marked packets from `source` in `table`.
    Lookup { source: IpAddr, table: RouteTable, first: RulePriority },
    /// Looks up the [replies](crate::replies) with this mark in `table`.
    Reply { family: Family, mark: u32, table: RouteTable, first: RulePriority },
}

impl RoutingRule {
    pub const fn family(self) -> Family {
        match self {
            RoutingRule::End(family, _)
            | RoutingRule::SkipUnmarked(family, _)
            | RoutingRule::Reply { family, .. } => family,
            RoutingRule::Lookup { source, .. } => Family::of(source),
        }
    }

    pub const fn priority(self) -> u32 {
        match self {
            RoutingRule::SkipUnmarked(_, first) => first.0,
            RoutingRule::Lookup { first, .. } => first.0 + 1,
            RoutingRule::End(_, first) | RoutingRule::Reply { first, .. } => first.last(),
        }
    }
}

/// Formats the rule in the syntax of `ip rule`, after its address family.
impl fmt::Display for RoutingRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} rule priority {} ", self.family(), self.priority())?;
        match *self {
            RoutingRule::End(..) => write!(f, "nop"),
            RoutingRule::SkipUnmarked(_, first) => write!(f, "fwmark 0/{EGRESS:#x} goto {}", first.last()),
            RoutingRule::Lookup { source, table, .. } => {
                write!(f, "from {source} fwmark {EGRESS:#x}/{EGRESS:#x} lookup {}", table.id())
            }
            RoutingRule::Reply { mark, table, .. } => {
                write!(f, "fwmark {mark:#x}/{MARK_MASK:#x} lookup {}", table.id())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_precede_their_rivals_and_enclose_no_others() {
        let before = |rules: &[(u32, RuleReach)]| {
            let rule = |&(priority, reach)| ForeignRule { family: Family::Ipv4, priority, reach };
            let rules: Vec<ForeignRule> = rules.iter().map(rule).collect();
            let first = RulePriority::before(&rules, Family::Ipv4);
            (first.0, first.overridden_by(&rules, Family::Ipv4).map(|rule| rule.priority))
        };
        assert_eq!(before(&[(100, RuleReach::None), (32_766, RuleReach::All)]), (8400, None));
        assert_eq!(before(&[(8398, RuleReach::Some), (8399, RuleReach::All)]), (8395, None));
        assert_eq!(before(&[(98, RuleReach::None), (100, RuleReach::Some)]), (95, None));
        assert_eq!(before(&[(8498, RuleReach::None)]), (8397, None));
        assert_eq!(before(&[(3, RuleReach::Some), (100, RuleReach::All)]), (97, Some(3)));
    }
}
