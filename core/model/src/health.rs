//! The health summary that each node publishes.

use std::fmt;
use std::net::IpAddr;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};

use crate::{Cidr, NodeId};

/// The overall health of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthState {
    /// Pods can be added, and their traffic flows.
    Healthy,
    /// The node works, but a peer is down, traffic takes a fallback path, or packets are lost.
    Degraded,
    /// Pods cannot be added, or are cut off.
    Unhealthy,
    /// The node's agent is down, or the store is unreachable.
    #[default]
    Unknown,
}

impl HealthState {
    /// Returns the state of a node that has these conditions.
    pub fn of<'a>(conditions: impl IntoIterator<Item = &'a NodeCondition>) -> HealthState {
        match conditions.into_iter().map(|condition| condition.is_unhealthy).max() {
            None => HealthState::Healthy,
            Some(false) => HealthState::Degraded,
            Some(true) => HealthState::Unhealthy,
        }
    }
}

/// The health report that a node publishes for the other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HealthSummary {
    /// The conditions that make the node unhealthy or degraded, worst first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<NodeCondition>,
    /// True if the node has a password file, so that it could encrypt.
    pub has_password: bool,
    /// True if Tartan implements Services on this Kubernetes node, and kube-proxy does not run there.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_only_proxy: bool,
    /// True if the kernel module `br_netfilter` is not loaded, without which policies cannot be enforced for bridged pods.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_bridge_filter: bool,
    /// True if `conditions` omits those that only degrade the node, because the store keeps them separately.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub omits_degradations: bool,
}

/// A problem of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeCondition {
    /// A stable code, as in `tartan status -o json`.
    pub code: String,
    /// The message when the condition was first published.
    pub message: String,
    /// The number of affected items.
    pub count: u64,
    /// True if the condition makes the node unhealthy. Otherwise it makes the node degraded.
    pub is_unhealthy: bool,
    /// The traffic that is known to be dropped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cuts: Option<CutTraffic>,
}

/// The part of a node's pod traffic that a condition drops. The default is all of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CutTraffic {
    /// Traffic between pods of the same node is not affected.
    pub is_remote_only: bool,
    /// Only traffic with this node is affected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<NodeId>,
    /// Only traffic from or to these ranges is affected. Empty means any address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<Cidr>,
    /// True if the condition was detected by probes. In that case, a peer's own probe results are more recent than this report.
    pub is_probed: bool,
}

impl HealthSummary {
    /// Maximum number of conditions in a summary.
    pub const MAX_CONDITIONS: usize = 8;
    /// Maximum number of characters in a message.
    pub const MAX_MESSAGE: usize = 400;

    /// Returns the state that follows from the conditions.
    pub fn state(&self) -> HealthState {
        HealthState::of(&self.conditions)
    }

    /// Truncates the list of conditions and their texts to the maximum lengths.
    #[must_use]
    pub fn truncated(mut self) -> HealthSummary {
        self.conditions.truncate(Self::MAX_CONDITIONS);
        for text in self.conditions.iter_mut().flat_map(|it| [&mut it.code, &mut it.message]) {
            if let Some((end, _)) = text.char_indices().nth(Self::MAX_MESSAGE) {
                text.replace_range(end.., "...");
            }
        }
        self
    }

    /// Deserializes a published summary. Returns `None` if this release cannot parse it, so that the rest of the node's record
    /// stays usable.
    pub(crate) fn read<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Box<HealthSummary>>, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Written {
            Summary(HealthSummary),
            Other(IgnoredAny),
        }
        Ok(match Written::deserialize(from)? {
            Written::Summary(summary) => Some(Box::new(summary.truncated())),
            Written::Other(_) => None,
        })
    }
}

impl CutTraffic {
    /// Returns a value that selects all traffic with other nodes.
    pub fn remote() -> CutTraffic {
        CutTraffic { is_remote_only: true, ..CutTraffic::default() }
    }

    /// Returns a value that selects the traffic with one other node.
    pub fn with_peer(peer: NodeId) -> CutTraffic {
        CutTraffic { peer: Some(peer), ..CutTraffic::remote() }
    }

    /// Returns true if a connection between these addresses is affected. `peer` is the node of the other end, or `None` if
    /// both ends are on the same node.
    pub fn includes(&self, ends: [IpAddr; 2], peer: Option<NodeId>) -> bool {
        let has_end = |range: &Cidr| ends.iter().any(|end| range.contains(*end));
        (peer.is_some() || !self.is_remote_only)
            && self.peer.is_none_or(|only| Some(only) == peer)
            && (self.ranges.is_empty() || self.ranges.iter().any(has_end))
    }
}

impl fmt::Display for HealthState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            HealthState::Healthy => "healthy",
            HealthState::Degraded => "degraded",
            HealthState::Unhealthy => "unhealthy",
            HealthState::Unknown => "unknown",
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Node;

    fn health_of(health: &serde_json::Value) -> Option<Box<HealthSummary>> {
        let id = NodeId::from_bytes([1; 16]);
        let node = json!({"id": id, "name": "n1", "addresses": [], "mtu": 1500, "health": health});
        serde_json::from_value::<Node>(node).unwrap().health
    }

    #[test]
    fn a_summary_that_cannot_be_read_leaves_the_node_usable() {
        assert_eq!(health_of(&json!({"conditions": 7})), None);
        assert_eq!(health_of(&json!({"newKey": 7})).unwrap().state(), HealthState::Healthy);
    }

    #[test]
    fn a_summary_of_another_node_is_cut_to_the_limits() {
        let condition = json!({"code": "X", "message": "\u{e9}".repeat(5000), "isUnhealthy": true});
        let summary = health_of(&json!({"conditions": vec![condition; 100]})).unwrap();
        assert_eq!((summary.state(), summary.conditions.len()), (HealthState::Unhealthy, 8));
        assert_eq!(summary.conditions[0].message.chars().count(), 403);
    }
}
