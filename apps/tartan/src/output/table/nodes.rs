//! Formats responses from several nodes, for `kubectl tartan`.

use std::collections::BTreeMap;

use tartan_api::verb::{Status, Uninstalled};

use super::{Layout, Rows, listed_section, yes};

/// Renders one status row per node. `missing` holds the nodes that did not respond, with the reason.
pub(crate) fn statuses(nodes: &[(String, Status)], missing: &BTreeMap<String, String>) -> String {
    let row = |(node, status): &(String, Status)| {
        let (peers, reasons) = (status.peers, [status.reasons.as_slice(), &status.warnings].concat());
        vec![
            node.clone(),
            yes(status.healthy),
            format!("{} of {} up", peers.up, peers.total),
            status.endpoints.to_string(),
            status.version.clone(),
            if reasons.is_empty() { "-".into() } else { reasons.join("; ") },
            status.state.to_string(),
        ]
    };
    let without_answer = |(node, reason): (&String, &String)| {
        vec![node.clone(), yes(false), "-".into(), "-".into(), "-".into(), reason.clone(), "unknown".into()]
    };
    let mut rows: Vec<Vec<String>> =
        nodes.iter().map(row).chain(missing.iter().map(without_answer)).collect();
    rows.sort();
    let layout = Layout {
        header: &["NODE", "HEALTHY", "PEERS", "PODS", "AGENT", "REASONS AND WARNINGS", "STATE"],
        brief: &["NODE", "STATE", "PEERS", "PODS", "AGENT"],
        notes: &["REASONS AND WARNINGS"],
    };
    layout.render(rows.into_iter())
}

/// Renders the rows of all nodes in one table. The first column names the node that returned the row.
pub(crate) fn by_node<T: Rows>(nodes: &[(String, Vec<T>)]) -> String {
    let header: Vec<&str> = ["ON NODE"].iter().chain(T::HEADER).copied().collect();
    let row = |(node, row): (&String, &T)| [vec![node.clone()], row.cells()].concat();
    let rows = nodes.iter().flat_map(|(node, rows)| rows.iter().map(move |row| (node, row)));
    let rows: Vec<Vec<String>> = rows.map(row).collect();
    let brief: Vec<&str> =
        T::BRIEF.first().map(|_| &"ON NODE").into_iter().chain(T::BRIEF).copied().collect();
    let layout = Layout { header: &header, brief: &brief, notes: T::NOTES };
    if rows.is_empty() { format!("no {}\n", T::PLURAL) } else { layout.render(rows.into_iter()) }
}

/// Formats one section per node, headed by the node's name.
pub(crate) fn parts<T>(nodes: &[(String, T)], text: impl Fn(&T) -> String) -> String {
    nodes.iter().map(|(node, answer)| format!("node {node}:\n{}\n", text(answer))).collect()
}

/// Lists the nodes that Tartan will be removed from, with the pods that lose their network.
pub(crate) fn cluster_uninstall_plan(nodes: &BTreeMap<String, Vec<String>>) -> String {
    let mut text = String::from("Tartan will be removed from these nodes, one at a time:\n");
    for (node, pods) in nodes {
        text += &format!("  {node}\n");
        text += &listed_section("pods lose their network", pods);
    }
    if nodes.values().any(|pods| !pods.is_empty()) {
        text += "These pods stay in Terminating until their node has another network plugin: drain the nodes \
         first (kubectl drain)\n";
    }
    text
}

/// Describes the result of a cluster-wide uninstall: the failures, or else the number of nodes and what to do with the affected
/// pods.
pub(crate) fn cluster_uninstalled(
    nodes: &BTreeMap<String, Uninstalled>,
    pods: &BTreeMap<String, Vec<String>>,
) -> String {
    let failed: String = nodes
        .iter()
        .filter(|(_, outcome)| !outcome.failed.is_empty())
        .map(|(node, outcome)| format!("{node}\n{}", listed_section("failed", &outcome.failed)))
        .collect();
    if failed.is_empty() {
        let plural = if nodes.len() == 1 { "" } else { "s" };
        let done = format!("Tartan is removed from {} node{plural}\n", nodes.len());
        return match pods.values().map(Vec::len).sum::<usize>() {
            0 => done,
            1 => format!(
                "{done}1 pod was affected; if it is still running, it has no network: delete it once its node \
                 has a network plugin again\n"
            ),
            count => format!(
                "{done}{count} pods were affected; those still running have no network: delete them once their \
                 nodes have a network plugin again\n"
            ),
        };
    }
    failed + "the uninstall is incomplete; fix the failures, then run this command again\n"
}
