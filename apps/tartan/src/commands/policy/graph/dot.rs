//! Writes the graph in DOT, the language of Graphviz.

use super::{Graph, Kind};

/// Renders the graph as DOT: a box for each group, a frame for each namespace, and an arrow from each client to each server
/// that it may reach.
pub(crate) fn dot(graph: &Graph<'_>) -> String {
    let mut text = String::from("digraph policies {\n  graph [rankdir=LR, fontname=sans, labeljust=l];\n");
    text += "  node [shape=box, fontname=sans, fontsize=12];\n  edge [fontname=sans, fontsize=10];\n";
    let groups: Vec<_> = graph.groups.iter().enumerate().collect();
    for section in groups.chunk_by(|(_, one), (_, next)| one.section == next.section) {
        let Some((number, first)) = section.first() else { continue };
        text += &format!("  subgraph cluster_{number} {{\n    label={};\n", quoted(first.section.title()));
        for (number, group) in section {
            let (label, members) = (quoted(&group.label()), quoted(&group.members()));
            text += &format!("    g{number} [label={label}, tooltip={members}];\n");
        }
        text += "  }\n";
    }
    for ((from, to), access) in graph.shown() {
        let (label, color) = (quoted(&access.lines().join("\n")), access.kind().colors().1);
        text += &format!("  g{from} -> g{to} [label={label}, color=\"{color}\"];\n");
    }
    let entry = |kind: Kind| format!("<font color=\"{}\">→ {}</font>", kind.colors().1, kind.meaning());
    let kinds = Kind::ALL.into_iter().filter(|kind| graph.shown().any(|(_, access)| access.kind() == *kind));
    let mut legend: Vec<String> = kinds.map(entry).collect();
    legend.extend((!graph.shows_default).then(|| "connections allowed by default are hidden".into()));
    text + &format!("  label=< {} >;\n}}\n", legend.join("    "))
}

/// Quotes and escapes a string for DOT, where `\n` is a line break.
fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}
