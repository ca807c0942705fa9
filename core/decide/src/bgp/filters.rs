//! Converts Calico's BGPFilter objects into the BGP speaker's route filters.

use tartan_bgp::filter::{Action, CidrOperator, Filter, Operation, PeerKind, Rule};
use tartan_bgp::{AnyCommunity, Community, LargeCommunity};
use tartan_model::{Cidr, Family};
use tartan_objects::calico::{
    AsNumber, BgpFilterSpec, CommunityValue, FilterAction, FilterOperation, FilterRule, MatchOperator,
    PeerType, RouteSource,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Filters {
    /// Applies to routes received from the peer.
    pub(super) import: Filter,
    /// Applies to routes sent to the peer.
    pub(super) export: Filter,
}

impl Filters {
    /// Returns filters that reject every route. They replace a missing BGPFilter, so that no route passes by mistake.
    pub(super) fn reject_all() -> Filters {
        let reject = Filter { rules: vec![Rule::new(Action::Reject)] };
        Filters { import: reject.clone(), export: reject }
    }
}

impl From<&BgpFilterSpec> for Filters {
    fn from(spec: &BgpFilterSpec) -> Filters {
        let filter = |rules: Vec<(Family, &FilterRule)>| Filter {
            rules: rules.into_iter().map(|(family, rule_spec)| rule(family, rule_spec)).collect(),
        };
        Filters { import: filter(spec.import().collect()), export: filter(spec.export().collect()) }
    }
}

/// Converts a community to the speaker's type.
pub(super) fn community(value: CommunityValue) -> AnyCommunity {
    match value {
        CommunityValue::Plain(a, b) => AnyCommunity::Plain(Community((u32::from(a) << 16) | u32::from(b))),
        CommunityValue::Large(a, b, c) => AnyCommunity::Large(LargeCommunity([a, b, c])),
    }
}

fn rule(family: Family, spec: &FilterRule) -> Rule {
    let (operator, range) = match spec.match_operator.zip(spec.cidr) {
        Some((MatchOperator::Equal, range)) => (CidrOperator::Equal, range),
        Some((MatchOperator::NotEqual, range)) => (CidrOperator::NotEqual, range),
        Some((MatchOperator::In, range)) => (CidrOperator::In, range),
        Some((MatchOperator::NotIn, range)) => (CidrOperator::NotIn, range),
        // The speaker uses one filter for both families, so a rule without a CIDR must be limited to its own family.
        None => (CidrOperator::In, Cidr::everything(family)),
    };
    Rule {
        cidr: Some((operator, range)),
        lengths: spec
            .prefix_length
            .map(|length| length.min.unwrap_or(range.length())..=length.max.unwrap_or(family.bits())),
        learned_only: spec.source == Some(RouteSource::RemotePeers),
        peer: spec.peer_type.map(|kind| match kind {
            PeerType::Internal => PeerKind::Internal,
            PeerType::External => PeerKind::External,
        }),
        community: spec.communities.as_ref().and_then(|all| all.values.first().copied()).map(community),
        as_path_prefix: spec.as_path_prefix.iter().copied().map(AsNumber::get).collect(),
        action: match spec.action {
            FilterAction::Accept => Action::Accept,
            FilterAction::Reject => Action::Reject,
        },
        operations: spec.operations.iter().map(operation).collect(),
    }
}

fn operation(spec: &FilterOperation) -> Operation {
    match spec {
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
    fn every_rule_field_is_converted() {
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
    fn rule_without_cidr_matches_its_whole_family() {
        let filters = filters("importV4: [{action: Reject}], importV6: [{action: Accept}]");
        let rule = |range: &str, action| {
            let cidr = Some((CidrOperator::In, range.parse().unwrap()));
            Rule { cidr, ..Rule::new(action) }
        };
        let rules = vec![rule("0.0.0.0/0", Action::Reject), rule("::/0", Action::Accept)];
        assert_eq!(filters, Filters { import: Filter { rules }, export: Filter::default() });
    }
}
