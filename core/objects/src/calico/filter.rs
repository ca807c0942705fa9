//! BGPFilter: rules that accept, reject or modify the routes that nodes import from and export to BGP peers.

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, Family};

use super::check::Checked;
use super::{AsNumber, CommunityValue, Resource};
use crate::meta::nullable;
use crate::written::unless_empty;

/// Maximum number of operations in a rule, and of AS numbers in `prependASPath`.
const MAX_OPERATIONS: usize = 10;
/// Maximum value of `setPriority`. BGP carries a priority as the local preference 2147483647 minus the priority.
const MAX_PRIORITY: u32 = 2_147_483_646;

pub type BgpFilter = Resource<BgpFilterKind, BgpFilterSpec>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BgpFilterKind {
    #[serde(rename = "BGPFilter")]
    BgpFilter,
}

/// Filter rules for each direction and address family. The first matching rule decides, and a route that matches no
/// rule is accepted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct BgpFilterSpec {
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub export_v4: Vec<FilterRule>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub import_v4: Vec<FilterRule>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub export_v6: Vec<FilterRule>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub import_v6: Vec<FilterRule>,
}

/// A filter rule. A route matches if it meets all conditions that are set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FilterRule {
    /// The range that a route's prefix is compared with.
    #[serde(default, deserialize_with = "unless_empty", skip_serializing_if = "Option::is_none")]
    pub cidr: Option<Cidr>,
    /// How the route's prefix is compared with `cidr`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub match_operator: Option<MatchOperator>,
    /// Bounds on the route's prefix length.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix_length: Option<PrefixLength>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<RouteSource>,
    /// Restricts the rule to iBGP or eBGP peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_type: Option<PeerType>,
    /// A community that the route must carry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub communities: Option<CommunityMatch>,
    /// The AS numbers that the route's AS path must start with.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub as_path_prefix: Vec<AsNumber>,
    pub action: FilterAction,
    /// Changes to apply to accepted routes.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub operations: Vec<FilterOperation>,
    #[serde(default, deserialize_with = "unless_empty", skip_serializing)]
    interface: Option<String>,
    #[serde(default, skip_serializing)]
    priority: Option<u32>,
}

/// How a prefix is compared with a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MatchOperator {
    Equal,
    NotEqual,
    /// The prefix lies within the range.
    In,
    /// The prefix does not lie within the range.
    NotIn,
}

/// Inclusive bounds on a prefix length, in bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PrefixLength {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min: Option<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max: Option<u8>,
}

/// The origin of the routes that a rule matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RouteSource {
    /// Routes that the node has learned from BGP peers.
    RemotePeers,
}

/// Whether a peer is in the node's AS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerType {
    #[serde(rename = "eBGP")]
    External,
    #[serde(rename = "iBGP")]
    Internal,
}

/// The communities that a route must carry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommunityMatch {
    /// Must contain exactly one community.
    pub values: Vec<CommunityValue>,
}

/// The action for a route that matches a filter rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FilterAction {
    /// The route is imported or exported.
    Accept,
    Reject,
}

/// A change to an accepted route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum FilterOperation {
    AddCommunity {
        value: CommunityValue,
    },
    /// Prepends AS numbers to the route's AS path.
    #[serde(rename = "prependASPath")]
    PrependAsPath {
        /// The AS numbers, in the order in which they appear in the path.
        prefix: Vec<AsNumber>,
    },
    /// Sets the route's priority. The lowest value is preferred.
    SetPriority {
        value: u32,
    },
}

impl BgpFilterSpec {
    /// Returns the import rules, each with its address family.
    pub fn import(&self) -> impl Iterator<Item = (Family, &FilterRule)> {
        of_both(&self.import_v4, &self.import_v6)
    }

    /// Returns the export rules, each with its address family.
    pub fn export(&self) -> impl Iterator<Item = (Family, &FilterRule)> {
        of_both(&self.export_v4, &self.export_v6)
    }
}

fn of_both<'a>(v4: &'a [FilterRule], v6: &'a [FilterRule]) -> impl Iterator<Item = (Family, &'a FilterRule)> {
    let of = |family, rules: &'a [FilterRule]| rules.iter().map(move |rule| (family, rule));
    of(Family::Ipv4, v4).chain(of(Family::Ipv6, v6))
}

impl FilterRule {
    fn mistake(&self, family: Family) -> Option<String> {
        let is_empty = |lengths: &PrefixLength| {
            let (min, max) = (lengths.min.unwrap_or(0), lengths.max.unwrap_or(family.bits()));
            min > max || max > family.bits()
        };
        let is_exact = matches!(self.match_operator, Some(MatchOperator::Equal | MatchOperator::NotEqual));
        let reason = if self.cidr.is_some() != self.match_operator.is_some() {
            "cidr and matchOperator go together: set both or neither"
        } else if self.cidr.is_some_and(|cidr| cidr.family() != family) {
            "cidr has the wrong address family for this list of rules"
        } else if self.prefix_length.is_some() && self.cidr.is_none() {
            "prefixLength needs a cidr, such as 0.0.0.0/0 or ::/0 with matchOperator In"
        } else if self.prefix_length.is_some() && is_exact {
            "prefixLength needs the matchOperator In or NotIn"
        } else if self.prefix_length.as_ref().is_some_and(is_empty) {
            "prefixLength is empty: min must not exceed max, and max must not exceed 32 (IPv6: 128)"
        } else if self.communities.as_ref().is_some_and(|communities| communities.values.len() != 1) {
            "communities.values must have one community; write a rule for each"
        } else if self.interface.is_some() {
            "interface is not supported: nodes do not announce interface routes; remove this rule if it rejects them"
        } else if self.priority.is_some() {
            "priority is not supported as a condition; match a community instead"
        } else if self.action == FilterAction::Reject && !self.operations.is_empty() {
            "operations need the action Accept"
        } else if self.operations.len() > MAX_OPERATIONS {
            "a rule has at most 10 operations"
        } else {
            return self.operations.iter().find_map(FilterOperation::mistake);
        };
        Some(reason.into())
    }
}

impl FilterOperation {
    fn mistake(&self) -> Option<String> {
        match self {
            FilterOperation::PrependAsPath { prefix } if !(1..=MAX_OPERATIONS).contains(&prefix.len()) => {
                Some("prependASPath.prefix must have 1 to 10 AS numbers".into())
            }
            FilterOperation::SetPriority { value } if !(1..=MAX_PRIORITY).contains(value) => {
                Some(format!("setPriority.value must be from 1 to {MAX_PRIORITY}"))
            }
            _ => None,
        }
    }
}

impl Checked for BgpFilter {
    fn mistake(&self) -> Option<(&'static str, String)> {
        let lists = [
            ("exportV4", Family::Ipv4, &self.spec.export_v4),
            ("importV4", Family::Ipv4, &self.spec.import_v4),
            ("exportV6", Family::Ipv6, &self.spec.export_v6),
            ("importV6", Family::Ipv6, &self.spec.import_v6),
        ];
        lists.into_iter().find_map(|(key, family, rules)| {
            let mistake = |(at, rule): (usize, &FilterRule)| {
                Some((key, format!("{key}[{at}]: {}", rule.mistake(family)?)))
            };
            rules.iter().enumerate().find_map(mistake)
        })
    }
}
