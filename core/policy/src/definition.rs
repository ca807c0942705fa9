//! The definition of a peer set: the rules that map a peer to a verdict, as an immutable, normalized value. Port
//! classes with equal definitions share one peer set.

use std::collections::BTreeSet;
use std::sync::Arc;

use tartan_model::{Cidr, Family};

use crate::form::{Action, Direction, NamedPort, PeerMatch, TierDefault};
use crate::stable_id::IdWidth;

/// The rules that apply to an endpoint's peers in one direction and one port class, grouped by tier.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PeerSetDefinition {
    pub(crate) direction: Direction,
    /// True at the pre-DNAT and untracked stages. The peer's address is then taken from the packet header, and
    /// undecided connections continue to later stages.
    pub(crate) by_packet: bool,
    /// True if the peer set is evaluated only for pods on this node, so that pods on other nodes need no entries.
    pub(crate) local_peers_only: bool,
    pub(crate) tiers: Vec<TierDefinition>,
}

/// The rules of all policies in one tier.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct TierDefinition {
    pub(crate) end: TierDefault,
    /// True if a `Log` rule is reachable in this tier.
    pub(crate) is_logged: bool,
    pub(crate) rules: Vec<RuleDefinition>,
}

/// One rule, or several consecutive rules with the same action merged into one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct RuleDefinition {
    pub(crate) action: Action,
    /// `None` matches any peer.
    pub(crate) peers: Option<BTreeSet<Arc<PeerDefinition>>>,
}

/// A condition on the peer. In addition to matching `remote`, the peer must declare the named port `port`, if set, and
/// none of `not_ports`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PeerDefinition {
    pub(crate) remote: PeerMatch,
    pub(crate) port: Option<NamedPort>,
    pub(crate) not_ports: BTreeSet<NamedPort>,
}

impl PeerSetDefinition {
    /// Builds a definition, dropping tiers that are unreachable or have no effect.
    ///
    /// Logging is turned off if `local_peers_only` is set, because the server's node logs connections that come from
    /// other nodes.
    pub(crate) fn new(
        direction: Direction,
        by_packet: bool,
        local_peers_only: bool,
        tiers: Vec<TierDefinition>,
    ) -> PeerSetDefinition {
        let mut reached = Vec::new();
        for mut tier in tiers.into_iter().map(TierDefinition::trim_redundant_rules) {
            tier.is_logged &= !local_peers_only;
            let is_last = tier.decides_everything();
            if !tier.has_no_effect() {
                reached.push(tier);
            }
            if is_last {
                break;
            }
        }
        reached.shrink_to_fit();
        PeerSetDefinition { direction, by_packet, local_peers_only, tiers: reached }
    }

    /// Returns true if the peer set belongs to the ingress policies of pods on other nodes.
    pub(crate) fn is_remote_ingress(&self) -> bool {
        self.local_peers_only && self.direction == Direction::Ingress
    }

    /// Returns the width of the IDs of this peer set and of the identities that use it.
    pub(crate) fn id_width(&self) -> IdWidth {
        if self.is_remote_ingress() { IdWidth::Short } else { IdWidth::Full }
    }

    /// Returns true if a `Log` rule is reachable.
    pub(crate) fn is_logged(&self) -> bool {
        self.tiers.iter().any(|tier| tier.is_logged)
    }

    /// Returns all peer conditions in evaluation order, each with its tier's index and its action. `None` matches any
    /// peer.
    pub(crate) fn peers(&self) -> impl Iterator<Item = (usize, Action, Option<&Arc<PeerDefinition>>)> {
        self.tiers.iter().enumerate().flat_map(|(tier_index, tier)| {
            tier.rules.iter().flat_map(move |rule| {
                let any_peer = rule.peers.is_none().then_some(None);
                let some = rule.peers.iter().flatten().map(Some);
                any_peer.into_iter().chain(some).map(move |peer| (tier_index, rule.action, peer))
            })
        })
    }
}

impl TierDefinition {
    /// Returns a tier without rules.
    pub(crate) fn new(end: TierDefault) -> TierDefinition {
        TierDefinition { end, is_logged: false, rules: Vec::new() }
    }

    /// Appends a rule. Unreachable rules are dropped, so that equivalent definitions are more often equal and can share
    /// a peer set.
    pub(crate) fn add(&mut self, action: Action, peers: Option<BTreeSet<Arc<PeerDefinition>>>) {
        if self.rules.last().is_some_and(RuleDefinition::matches_any_peer)
            || peers.as_ref().is_some_and(BTreeSet::is_empty)
        {
            return;
        }
        if action == Action::Log {
            self.is_logged = true;
            return;
        }
        match self.rules.last_mut().filter(|last| last.action == action) {
            Some(last) => match (&mut last.peers, peers) {
                (Some(all), Some(more)) => all.extend(more),
                (all, _) => *all = None,
            },
            None => self.rules.push(RuleDefinition { action, peers }),
        }
    }

    /// Drops trailing rules whose action equals the tier's default action.
    fn trim_redundant_rules(mut self) -> TierDefinition {
        let same = match self.end {
            TierDefault::Deny => Action::Deny,
            TierDefault::Pass => Action::Pass,
        };
        while self.rules.last().is_some_and(|last| last.action == same) {
            self.rules.pop();
        }
        self.rules.shrink_to_fit();
        self
    }

    fn decides_everything(&self) -> bool {
        let is_closed =
            self.end == TierDefault::Deny || self.rules.last().is_some_and(RuleDefinition::matches_any_peer);
        is_closed && self.rules.iter().all(|rule| rule.action != Action::Pass)
    }

    fn has_no_effect(&self) -> bool {
        self.rules.is_empty() && self.end == TierDefault::Pass && !self.is_logged
    }
}

impl RuleDefinition {
    fn matches_any_peer(&self) -> bool {
        self.peers.is_none()
    }
}

impl PeerDefinition {
    /// Builds a peer condition, restricted to `family` if one is given. Returns `None` if no CIDR is left to match.
    pub(crate) fn new(
        remote: &PeerMatch,
        family: Option<Family>,
        port: Option<NamedPort>,
        not_ports: BTreeSet<NamedPort>,
    ) -> Option<PeerDefinition> {
        let mut remote = remote.clone();
        if let Some(family) = family {
            let nets = remote.nets.get_or_insert_with(|| vec![Cidr::everything(family)]);
            nets.retain(|net| net.family() == family);
            if let Some(names) = remote.names.as_mut().map(Arc::make_mut) {
                names.ranges =
                    names.ranges.iter().copied().filter(|(first, _)| Family::of(*first) == family).collect();
            }
        }
        // Servers outside the cluster have no named ports.
        remote.names.take_if(|_| port.is_some());
        let can_match = remote.names.is_some() || remote.nets.as_ref().is_none_or(|nets| !nets.is_empty());
        can_match.then_some(PeerDefinition { remote, port, not_ports })
    }

    /// Returns true if the condition matches any peer.
    pub(crate) fn matches_any_peer(&self) -> bool {
        let PeerMatch { selector, not_selector, nets, not_nets, pods_only: _, names: _ } = &self.remote;
        selector.is_none()
            && not_selector.is_none()
            && nets.is_none()
            && not_nets.is_empty()
            && self.port.is_none()
            && self.not_ports.is_empty()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use super::*;

    fn some(net: &str) -> Option<BTreeSet<Arc<PeerDefinition>>> {
        let remote = PeerMatch { nets: Some(vec![net.parse().unwrap()]), ..PeerMatch::default() };
        Some([Arc::new(PeerDefinition::new(&remote, None, None, BTreeSet::new()).unwrap())].into())
    }

    fn tier(end: TierDefault, rules: &[(Action, Option<BTreeSet<Arc<PeerDefinition>>>)]) -> TierDefinition {
        let mut tier = TierDefinition::new(end);
        rules.iter().for_each(|(action, peers)| tier.add(*action, peers.clone()));
        tier
    }

    #[test]
    fn unreachable_rules_and_tiers_are_dropped() {
        use Action::{Allow, Deny, Log, Pass};
        let (a, b) = (some("10.0.0.0/8"), some("fd00::/8"));
        let define = |tiers: &[TierDefinition]| {
            PeerSetDefinition::new(Direction::Ingress, false, false, tiers.to_vec())
        };
        let short = define(&[tier(TierDefault::Deny, &[(Allow, a.clone())])]);
        let long = [
            tier(TierDefault::Pass, &[(Pass, None)]),
            tier(TierDefault::Deny, &[(Allow, a.clone()), (Deny, Some(BTreeSet::new())), (Allow, None)]),
            tier(TierDefault::Deny, &[(Allow, None)]),
        ];
        assert_ne!(define(&long), short, "the last rule allows everything else");
        let [idle, _, last] = &long;
        let denies =
            tier(TierDefault::Deny, &[(Allow, a.clone()), (Deny, b.clone()), (Deny, None), (Log, None)]);
        assert_eq!(define(&[idle.clone(), denies, last.clone()]), short);
        let passes = define(&[tier(TierDefault::Deny, &[(Pass, a), (Allow, b)]), last.clone()]);
        assert_eq!(passes.tiers.len(), 2);
        assert!(!passes.is_logged() && define(&[tier(TierDefault::Pass, &[(Log, None)])]).is_logged());
    }
}
