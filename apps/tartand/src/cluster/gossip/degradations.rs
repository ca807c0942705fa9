//! Reads the [`Degradations`] of a mesh's nodes from the reports that each node sends on request.

use std::collections::{BTreeMap, BTreeSet};

use tartan_gossip::Mesh;
use tartan_model::{Node, NodeId};
use tartan_store::EntryKey;

use crate::cluster::Degradations;

/// Selects the nodes that have a report, from `nodes` or from all members.
pub(super) fn reporting(mesh: &Mesh, nodes: Option<Vec<NodeId>>) -> BTreeSet<NodeId> {
    let has_report = |node: &NodeId| {
        let record = mesh.record(&EntryKey::Node(*node).to_string());
        let health = record.and_then(|value| serde_json::from_slice::<Node>(value).ok()?.health);
        health.is_some_and(|health| health.omits_degradations)
    };
    let nodes = nodes.unwrap_or_else(|| mesh.status().members.iter().map(|member| member.node).collect());
    nodes.into_iter().filter(has_report).collect()
}

/// Parses the reports, and omits the nodes that are not degraded.
pub(super) fn parse(reports: BTreeMap<NodeId, Option<Vec<u8>>>) -> Degradations {
    let conditions = |report: Option<Vec<u8>>| serde_json::from_slice(&report?).ok();
    let mut all: Degradations =
        reports.into_iter().map(|(node, report)| (node, conditions(report))).collect();
    all.retain(|_, conditions| !conditions.as_ref().is_some_and(Vec::is_empty));
    all
}
