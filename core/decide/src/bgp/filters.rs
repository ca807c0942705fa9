//! BGPFilters as the speaker takes them.

use tartan_bgp::filter::{Action, CidrOperator, Filter, Operation, PeerKind, Rule};
use tartan_bgp::{AnyCommunity, Community, LargeCommunity};
use tartan_model::{Cidr, Family};
use tartan_objects::calico::{
    AsNumber, BgpFilterSpec, CommunityValue, FilterAction, FilterOperation, FilterRule, MatchOperator,
    PeerType, RouteSource,
};

/// The filters of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Filters {
    /// For routes from the peer.
    pub(super) import: Filter,
    /// For routes to it.
    pub(super) export: Filter,
}

impl Filters {
    /// What stands for a filter that is missing: no route passes by mistake.
    pub(super) fn closed() -> Filters {
        let closed = Filter { rules: vec![Rule::new(Action::Reject)] };
        Filters { import: closed.clone(), export: closed }
    }
}

impl From<&BgpFilterSpec> for Filters {
    fn from(spec: &BgpFilterSpec) -> Filters {
        let filter = |rules: Vec<(Family, &FilterRule)>| Filter {
            rules: rules.into_iter().map(|(family, written)| rule(family, written)).collect(),
        };
        Filters { import: filter(spec.import().collect()), export: filter(spec.export().collect()) }
    }
}

/// A community as the speaker knows it.
pub(super) fn community(value: CommunityValue) -> AnyCommunity {
    match value {
        CommunityValue::Plain(a, b) => AnyCommunity::Plain(Community((u32::from(a) << 16) | u32::from(b))),
        CommunityValue::Large(a, b, c) => AnyCommunity::Large(LargeCommunity([a, b, c])),
    }
}

fn rule(family: Family, written: &FilterRule) -> Rule {
    let (operator, range) = match written.match_operator.zip(written.cidr) {
        Some((MatchOperator::Equal, range)) => (CidrOperator::Equal, range),
        Some((MatchOperator::NotEqual, range)) => (CidrOperator::NotEqual, range),
        Some((MatchOperator::In, range)) => (CidrOperator::In, range),
        Some((MatchOperator::NotIn, range)) => (CidrOperator::NotIn, range),
        // The speaker has one filter for both families.
        None => (CidrOperator::In, Cidr::everything(family)),
    };
    Rule {
        cidr: Some((operator, range)),
        lengths: written
            .prefix_length
            .map(|length| length.min.unwrap_or(range.length())..=length.max.unwrap_or(family.bits())),
        learned_only: written.source == Some(RouteSource::RemotePeers),
        peer: written.peer_type.map(|kind| match kind {
            PeerType::Internal => PeerKind::Internal,
            PeerType::External => PeerKind::External,
        }),
        community: written.communities.as_ref().and_then(|all| all.values.first().copied()).map(community),
        as_path_prefix: written.as_path_prefix.iter().copied().map(AsNumber::get).collect(),
        action: match written.action {
            FilterAction::Accept => Action::Accept,
            FilterAction::Reject => Action::Reject,
        },
        operations: written.operations.iter().map(operation).collect(),
    }
}

fn operation(written: &FilterOperation) -> Operation {
    match written {
        FilterOperation::AddCommunity { value } => Operation::AddCommunity(community(*value)),
        FilterOperation::PrependAsPath { prefix } => {
            Operation::PrependAsPath(prefix.iter().copied().map(AsNumber::get).collect())
        }
        FilterOperation::SetPriority { value } => Operation::SetPriority(*value),
    }
}

#[cfg(test)]
mod tests {
    use tartan_objects::object::{Object, parse};

    use super::*;

    fn filters(spec: &str) -> Filters {
        let text = format!(
            "{{apiVersion: projectcalico.org/v3, kind: BGPFilter, metadata: {{name: f}}, spec: {{{spec}}}}}"
        );
        let Object::BgpFilter(filter) = parse("test", &text).unwrap().remove(0) else { panic!() };
        Filters::from(&filter.spec)
    }

    #[test]
    fn a_rule_says_the_same_to_the_speaker() {
        let filters = filters(
            "exportV4: [{action: Accept, cidr: 10.0.0.0/8, matchOperator: In, prefixLength: {max: 26}, \
             source: RemotePeers, peerType: iBGP, communities: {values: [\"1:2\"]}, asPathPrefix: [65001], \
             operations: [{addCommunity: {value: \"1:2:3\"}}, {prependASPath: {prefix: [64512]}}, \
             {setPriority: {value: 7}}]}]",
        );
        let expected = Rule {
            cidr: Some((CidrOperator::In, "10.0.0.0/8".parse().unwrap())),
            lengths: Some(8..=26),
            learned_only: true,
            peer: Some(PeerKind::Internal),
            community: Some(AnyCommunity::Plain(Community(65538))),
            as_path_prefix: vec![65001],
            operations: vec![
                Operation::AddCommunity(AnyCommunity::Large(LargeCommunity([1, 2, 3]))),
                Operation::PrependAsPath(vec![64512]),
                Operation::SetPriority(7),
            ],
            ..Rule::new(Action::Accept)
        };
        assert_eq!(filters, Filters { import: Filter::default(), export: Filter { rules: vec![expected] } });
    }

    #[test]
    fn a_rule_without_a_range_is_about_its_family() {
        let filters = filters("importV4: [{action: Reject}], importV6: [{action: Accept}]");
        let rule = |range: &str, action| {
            let cidr = Some((CidrOperator::In, range.parse().unwrap()));
            Rule { cidr, ..Rule::new(action) }
        };
        let rules = vec![rule("0.0.0.0/0", Action::Reject), rule("::/0", Action::Accept)];
        assert_eq!(filters, Filters { import: Filter { rules }, export: Filter::default() });
    }
}
