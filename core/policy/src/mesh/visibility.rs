//! Decides which rules of a pod can be applied to a waypoint that does not ask, in place of the pods beyond it.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::ports::{covers_all_ports, covers_tcp};
use crate::Selector;
use crate::form::{Action, Direction, PeerMatch, Policy, PolicyId, Rule, TierDefault};
use crate::labels::{NAMESPACE, NAMESPACE_PREFIX};
use crate::ranges::AddressRanges;

pub(super) struct Visibility<'a> {
    direction: Direction,
    /// True for the waypoints that are in the same namespace as the servers beyond them.
    is_local: bool,
    pools: &'a AddressRanges,
    /// The ingress rules that the waypoint enforces, but that the pod cannot rely on.
    shortcuts: BTreeSet<(&'a PolicyId, usize)>,
}

impl<'a> Visibility<'a> {
    pub(super) fn new(
        policies: &'a [Cow<'a, Policy>],
        direction: Direction,
        is_local: bool,
        pools: &'a AddressRanges,
    ) -> Visibility<'a> {
        let shortcuts =
            if direction == Direction::Ingress { shortcuts(policies, pools) } else { BTreeSet::new() };
        Visibility { direction, is_local, pools, shortcuts }
    }

    /// Returns true if it is safe to compare all conditions of a rule with the waypoint.
    pub(super) fn has_rule(&self, policy: &Policy, rule: &Rule) -> bool {
        rule.peers.iter().flatten().all(|peer| self.has_peer(policy, rule, peer))
    }

    /// Returns true if it is safe to compare this condition of a rule with the waypoint.
    pub(super) fn has_peer(&self, policy: &Policy, rule: &Rule, peer: &PeerMatch) -> bool {
        if tells_pods_apart(self.pools, peer) {
            return false;
        }
        let mut selectors = peer.selector.iter().chain(&peer.not_selector).peekable();
        if selectors.peek().is_none() {
            return true;
        }
        if !self.is_local {
            return false;
        }
        match self.direction {
            Direction::Ingress => {
                waypoint_enforces(policy, rule) && !self.shortcuts.contains(&(&policy.id, rule.number))
            }
            Direction::Egress => selectors.all(is_for_namespaces),
        }
    }
}

/// Returns true if an ingress rule applies to a namespace's waypoint just as it does to the pods beyond it.
pub(super) fn waypoint_enforces(policy: &Policy, rule: &Rule) -> bool {
    is_for_namespaces(&policy.selector) && covers_all_ports(rule) && rule.own.is_none()
}

/// Returns the ingress rules by which a waypoint could skip a denial that its clients have not met at the waypoint. An example
/// is the first rule in "allow the own namespace; deny port 8080; allow all".
fn shortcuts<'a>(policies: &'a [Cow<'a, Policy>], pools: &AddressRanges) -> BTreeSet<(&'a PolicyId, usize)> {
    let mut found = BTreeSet::new();
    // The loop goes from the last rule to the first. The flags record what the rules after the current one can do to a client.
    let mut waypoint_may_admit = true;
    let mut later_tier_denies = false;
    for (position, tier) in policies.chunk_by(|one, next| one.tier == next.tier).rev().enumerate() {
        let is_closed = tier.iter().any(|policy| policy.tier.default_action == TierDefault::Deny);
        if is_closed && tier.iter().any(|policy| is_for_namespaces(&policy.selector)) {
            waypoint_may_admit = false;
        }
        let mut tier_denies = is_closed && waypoint_may_admit;
        let mut may_leave_tier = !is_closed;
        let (mut tier_allows, mut waypoint_allows) = (false, false);
        for (policy, rule) in ingress_rules(tier).rev() {
            if !covers_tcp(rule) || !may_match_pods(pools, rule) {
                continue;
            }
            match (rule.action, waypoint_enforces(policy, rule)) {
                (Action::Deny, false) => tier_denies |= waypoint_may_admit,
                (Action::Deny, true) if matches_everything(rule) => {
                    waypoint_may_admit = false;
                    may_leave_tier = false;
                }
                // The client may go on to tiers that it has not met at the waypoint, so no rule can be relied on.
                (Action::Pass, false) if waypoint_allows && position > 0 => {
                    return ingress_rules(policies).map(|(policy, rule)| (&policy.id, rule.number)).collect();
                }
                (Action::Allow, true) => {
                    if tier_denies || may_leave_tier && later_tier_denies {
                        found.insert((&policy.id, rule.number));
                    }
                    (waypoint_may_admit, waypoint_allows) = (true, true);
                }
                (Action::Pass, true) => {
                    // The client may pass to a denial, while a later rule of this tier allows the waypoint.
                    if tier_denies || tier_allows && later_tier_denies {
                        found.insert((&policy.id, rule.number));
                    }
                    (waypoint_may_admit, may_leave_tier) = (true, true);
                }
                _ => {}
            }
            tier_allows |= rule.action == Action::Allow;
        }
        later_tier_denies |= tier_denies;
    }
    found
}

fn ingress_rules<'a>(
    policies: &'a [Cow<'a, Policy>],
) -> impl DoubleEndedIterator<Item = (&'a Policy, &'a Rule)> {
    policies.iter().flat_map(|policy| policy.ingress.iter().flatten().map(move |rule| (&**policy, rule)))
}

fn matches_everything(rule: &Rule) -> bool {
    rule.peers.is_none() && rule.family.is_none() && !rule.needs_proxy()
}

pub(super) fn may_match_pods(pools: &AddressRanges, rule: &Rule) -> bool {
    let has_pods = |peer: &PeerMatch| pools.is_empty() || !within(pools, peer).is_empty();
    rule.peers.as_ref().is_none_or(|peers| peers.iter().any(has_pods))
}

/// Returns the pods' addresses that the ranges of a condition admit.
fn within(pools: &AddressRanges, peer: &PeerMatch) -> AddressRanges {
    let listed = peer.nets.as_ref().map(|nets| AddressRanges::of(nets.iter().copied()).intersection(pools));
    listed.as_ref().unwrap_or(pools).without(&AddressRanges::of(peer.not_nets.iter().copied()))
}

/// Returns true if the ranges of a condition admit some, but not all, of the pods' addresses in a family.
fn tells_pods_apart(pools: &AddressRanges, peer: &PeerMatch) -> bool {
    let admitted = within(pools, peer);
    let others = pools.without(&admitted);
    admitted.iter().any(|(one, _)| others.iter().any(|(other, _)| one.is_ipv4() == other.is_ipv4()))
}

/// Returns true if a selector treats all pods of a namespace alike.
pub(super) fn is_for_namespaces(selector: &Selector) -> bool {
    selector.labels().into_iter().all(|label| label == NAMESPACE || label.starts_with(NAMESPACE_PREFIX))
}
