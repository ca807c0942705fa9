//! Import and export filters, which accept, reject or modify the routes exchanged with a peer. The rules are those of Calico's
//! BGPFilter.

use std::ops::RangeInclusive;

use tartan_model::Cidr;

use crate::Asn;
use crate::attribute::Attributes;

pub use crate::attribute::AnyCommunity;

/// The LOCAL_PREF that corresponds to priority 0, as in Calico.
const HIGHEST_PREFERENCE: u32 = 2_147_483_647;

/// An ordered list of rules. The first rule that matches a route decides. If none matches, the peer's next filter is evaluated.
/// A route that matches no filter is accepted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter {
    /// The rules, in order of evaluation.
    pub rules: Vec<Rule>,
}

/// A filter rule: match conditions, which must all hold, and an action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// Compares the prefix to a range. Routes of the other family never match, so that `In` 0.0.0.0/0 selects all IPv4
    /// routes.
    pub cidr: Option<(CidrOperator, Cidr)>,
    /// Restricts the length of the prefix. `NotEqual` and `NotIn` negate this, too.
    pub lengths: Option<RangeInclusive<u8>>,
    /// Selects only routes that peers have announced.
    pub learned_only: bool,
    /// Selects only routes from or to a peer of this kind (iBGP or eBGP).
    pub peer: Option<PeerKind>,
    /// Selects only routes with this community.
    pub community: Option<AnyCommunity>,
    /// Selects only routes whose AS path begins with these ASes. The speaker's own AS is not in the path yet.
    pub as_path_prefix: Vec<Asn>,
    /// Whether to accept or reject the matching routes.
    pub action: Action,
    /// Changes to apply to accepted routes, in this order.
    pub operations: Vec<Operation>,
}

/// A filter's decision about a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The route is accepted.
    Accept,
    /// The route is rejected.
    Reject,
    /// The route is rejected because it is in a Service IP range, which every node handles locally.
    RejectService,
    /// The route is rejected as a route leak: the peer was not allowed to announce it.
    RejectLeak,
}

/// A comparison of a prefix to a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CidrOperator {
    /// The prefix equals the range.
    Equal,
    /// The prefix differs from the range.
    NotEqual,
    /// The prefix equals the range or is inside it.
    In,
    /// The prefix is not inside the range.
    NotIn,
}

/// Whether a peer is in the same AS as the local speaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerKind {
    /// The peer is in the same AS (iBGP).
    Internal,
    /// The peer is in another AS (eBGP).
    External,
}

/// A change to a route's attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Adds a community.
    AddCommunity(AnyCommunity),
    /// Prepends these ASes to the AS path, keeping their order. For an external peer, the speaker's own AS is then prepended
    /// before them, because routers reject paths that begin with another AS (RFC 4271, section 6.3).
    PrependAsPath(Vec<Asn>),
    /// Sets the priority. The lowest priority is preferred. Internal peers receive it as a LOCAL_PREF of 2147483647 minus the
    /// priority. Routes without a priority have LOCAL_PREF 100, so they are least preferred.
    SetPriority(u32),
}

/// The properties of a route that filter rules can match.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Route<'a> {
    pub(crate) prefix: &'a Cidr,
    pub(crate) attributes: &'a Attributes,
    pub(crate) is_learned: bool,
    pub(crate) peer: PeerKind,
}

/// Evaluates the filters for a route. Returns the action, and the operations to apply if the route is accepted.
pub(crate) fn decide<'a>(filters: &'a [Filter], route: &Route<'_>) -> (Action, &'a [Operation]) {
    match filters.iter().flat_map(|filter| &filter.rules).find(|rule| rule.matches(route)) {
        Some(rule) if rule.action == Action::Accept => (rule.action, rule.operations.as_slice()),
        Some(rule) => (rule.action, &[]),
        None => (Action::Accept, &[]),
    }
}

impl Rule {
    /// Creates a rule that matches every route.
    pub fn new(action: Action) -> Rule {
        Rule {
            cidr: None,
            lengths: None,
            learned_only: false,
            peer: None,
            community: None,
            as_path_prefix: Vec::new(),
            action,
            operations: Vec::new(),
        }
    }

    fn matches(&self, route: &Route<'_>) -> bool {
        let Route { prefix, attributes, is_learned, peer } = *route;
        self.matches_prefix(prefix)
            && (is_learned || !self.learned_only)
            && self.peer.is_none_or(|kind| kind == peer)
            && self.community.is_none_or(|community| attributes.has(community))
            && attributes.asns().take(self.as_path_prefix.len()).eq(self.as_path_prefix.iter().copied())
    }

    fn matches_prefix(&self, prefix: &Cidr) -> bool {
        let has_length = self.lengths.as_ref().is_none_or(|lengths| lengths.contains(&prefix.length()));
        let Some((operator, range)) = &self.cidr else { return has_length };
        let (is_same, is_inside) = (has_length && prefix == range, has_length && range.covers(prefix));
        let is_selected = match operator {
            CidrOperator::Equal => is_same,
            CidrOperator::NotEqual => !is_same,
            CidrOperator::In => is_inside,
            CidrOperator::NotIn => !is_inside,
        };
        is_selected && prefix.family() == range.family()
    }
}

impl PeerKind {
    pub(crate) fn of(is_internal: bool) -> PeerKind {
        if is_internal { PeerKind::Internal } else { PeerKind::External }
    }
}

impl Operation {
    pub(crate) fn apply(&self, attributes: &mut Attributes) {
        match self {
            Operation::AddCommunity(community) => attributes.add(*community),
            Operation::PrependAsPath(asns) => asns.iter().rev().for_each(|asn| attributes.prepend(*asn)),
            Operation::SetPriority(priority) => {
                attributes.local_pref = Some(HIGHEST_PREFERENCE.saturating_sub(*priority));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attribute::{Community, LargeCommunity, Segment};

    const PREFIXES: [&str; 4] = ["10.1.0.0/16", "10.1.2.0/24", "10.2.0.0/16", "fd01::/64"];
    const COMMUNITY: AnyCommunity = AnyCommunity::Plain(Community(7));
    const LARGE: AnyCommunity = AnyCommunity::Large(LargeCommunity([1, 2, 3]));

    /// Returns the attributes of a route with the AS path 65001, 65002.
    fn attributes() -> Attributes {
        let as_path = vec![Segment::Sequence(vec![65001, 65002])];
        let own = Attributes::own("192.0.2.1".parse().unwrap());
        Attributes { as_path, communities: vec![Community(7)], ..own }
    }

    /// Returns true if the rule matches a prefix that was learned from an external peer.
    fn matches(rule: &Rule, prefix: &str) -> bool {
        let (prefix, attributes) = (prefix.parse().unwrap(), attributes());
        let (is_learned, peer) = (true, PeerKind::External);
        rule.matches(&Route { prefix: &prefix, attributes: &attributes, is_learned, peer })
    }

    #[test]
    fn a_rule_compares_prefixes_to_its_range() {
        let matched = |operator, lengths| {
            let cidr = Some((operator, "10.1.0.0/16".parse().unwrap()));
            let rule = Rule { cidr, lengths, ..Rule::new(Action::Accept) };
            PREFIXES.map(|prefix| matches(&rule, prefix))
        };
        assert_eq!(matched(CidrOperator::Equal, None), [true, false, false, false]);
        assert_eq!(matched(CidrOperator::NotEqual, None), [false, true, true, false]);
        assert_eq!(matched(CidrOperator::In, None), [true, true, false, false]);
        assert_eq!(matched(CidrOperator::NotIn, None), [false, false, true, false]);
        assert_eq!(matched(CidrOperator::In, Some(20..=24)), [false, true, false, false]);
        assert_eq!(matched(CidrOperator::NotIn, Some(20..=24)), [true, false, true, false]);
    }

    #[test]
    fn all_conditions_of_a_rule_must_hold() {
        let all = Rule {
            lengths: Some(16..=24),
            learned_only: true,
            peer: Some(PeerKind::External),
            community: Some(COMMUNITY),
            as_path_prefix: vec![65001],
            ..Rule::new(Action::Accept)
        };
        assert_eq!(PREFIXES.map(|prefix| matches(&all, prefix)), [true, true, true, false]);
        for other in [
            Rule { peer: Some(PeerKind::Internal), ..all.clone() },
            Rule { community: Some(LARGE), ..all.clone() },
            Rule { as_path_prefix: vec![65002], ..all.clone() },
            Rule { as_path_prefix: vec![65001, 65002, 65003], ..all.clone() },
        ] {
            assert!(!matches(&other, PREFIXES[0]), "{other:?}");
        }
    }

    #[test]
    fn the_first_match_in_any_filter_decides() {
        let rule = |range: &str, action| Rule {
            cidr: Some((CidrOperator::In, range.parse().unwrap())),
            ..Rule::new(action)
        };
        let filters = [
            Filter { rules: vec![rule("10.1.2.0/24", Action::Accept), rule("10.1.0.0/16", Action::Reject)] },
            Filter { rules: vec![rule("10.0.0.0/8", Action::Accept), rule("fd01::/64", Action::Reject)] },
        ];
        let attributes = attributes();
        let passes = |prefix: &str| {
            let prefix = prefix.parse().unwrap();
            let (is_learned, peer) = (false, PeerKind::Internal);
            let route = Route { prefix: &prefix, attributes: &attributes, is_learned, peer };
            decide(&filters, &route).0 == Action::Accept
        };
        assert_eq!(PREFIXES.map(passes), [false, true, true, false]);
        assert!(passes("fd02::/64"), "no rule matches");
    }

    #[test]
    fn operations_change_attributes() {
        let mut changed = attributes();
        let prepend = Operation::PrependAsPath(vec![64512, 64513]);
        let add = [COMMUNITY, LARGE].map(Operation::AddCommunity);
        for operation in [&prepend, &add[0], &add[1], &Operation::SetPriority(1000)] {
            operation.apply(&mut changed);
        }
        assert_eq!(changed.asns().collect::<Vec<_>>(), [64512, 64513, 65001, 65002]);
        assert_eq!(changed.communities, [Community(7)], "an existing community is not added twice");
        assert_eq!(changed.large_communities, [LargeCommunity([1, 2, 3])]);
        assert_eq!(changed.local_pref, Some(2_147_482_647));
    }
}
