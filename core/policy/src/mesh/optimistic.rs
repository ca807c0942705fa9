//! Lets the kernel accept every connection on which a proxy could allow a request.

use std::borrow::Cow;

use crate::form::{Action, Direction, Policy, Rule, Tier, TierDefault};

/// Extends a list of policies so that it allows a connection if any request on that connection could be allowed.
///
/// For allow and deny rules that need a proxy, it is enough to assume the more permissive outcome. A `Pass` rule has
/// none: if it matches, the next tier may allow, and if not, a later rule of its own tier may allow. Such a tier is
/// therefore followed by a copy of itself that can allow but never denies.
pub(crate) fn with_optimistic_tiers<'a>(
    policies: &[Cow<'a, Policy>],
    direction: Direction,
) -> Vec<Cow<'a, Policy>> {
    let is_conditional_pass = |rule: &&Rule| rule.action == Action::Pass && rule.needs_proxy();
    let mut all = Vec::new();
    for tier in policies.chunk_by(|one, next| one.tier == next.tier) {
        all.extend_from_slice(tier);
        let rules = tier.iter().filter_map(|policy| policy.rules(direction)).flatten();
        if rules.skip_while(|rule| !is_conditional_pass(rule)).any(|rule| rule.action == Action::Allow) {
            all.extend(tier.iter().map(|policy| Cow::Owned(without_denial(policy, direction))));
        }
    }
    all
}

/// Returns the copy of a policy that [`with_optimistic_tiers`] inserts after the policy's tier. `Log` rules are
/// dropped, as are `Pass` and `Deny` rules that need a proxy. The remaining `Deny` rules become `Pass`.
fn without_denial(policy: &Policy, direction: Direction) -> Policy {
    let again = |rule: &Rule| match rule.action {
        Action::Log => None,
        Action::Pass | Action::Deny if rule.needs_proxy() => None,
        Action::Deny => Some(Rule { action: Action::Pass, ..rule.clone() }),
        Action::Pass | Action::Allow => Some(rule.clone()),
    };
    let rules = Some(policy.rules(direction).unwrap_or_default().iter().filter_map(again).collect());
    let (ingress, egress) = match direction {
        Direction::Ingress => (rules, None),
        Direction::Egress => (None, rules),
    };
    let tier = Tier {
        name: format!("{} again", policy.tier.name),
        default_action: TierDefault::Pass,
        ..policy.tier.clone()
    };
    Policy { tier, ingress, egress, ..policy.clone() }
}
