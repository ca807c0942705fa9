//! Computes the connectivity graph: which clients may connect to which servers, and on which ports.

use hashbrown::HashMap;
use tartan_api::verb::{GraphEdge, GraphFocus};
use tartan_model::{Family, Verdict};

use super::evaluator::protocols;
use super::groups::{Groups, SubgroupPair};
use super::interner::Interner;
use super::pairs::{Pairs, Row, merge_families};
use super::sides::{ResultPool, SideResults, Sides};
use super::spans::add_range;
use super::{Edge, EvaluatedEnds, Survey, name_sample_addresses};
use crate::engine::Key;
use crate::explain::DEFAULT_CLIENT_PORT;

/// If more client groups than this have the same access to a server, they are merged into one edge.
const MAX_SEPARATE_CLIENTS: usize = 20;

/// A protocol, its allowed port ranges, the HTTP requests allowed on those ports (empty if not restricted), and whether all
/// of them are allowed by default.
type Allowed = (u8, Vec<(u16, u16)>, Vec<String>, bool);

/// Returns the allowed connections in their API form. With a focus, returns only those from or to its pods.
pub fn graph<K: Key>(survey: &Survey<'_, K>, focus: Option<&GraphFocus>) -> Vec<GraphEdge> {
    let mut edges = edges(survey);
    if let Some(focus) = focus {
        edges = edges.into_iter().flat_map(|edge| narrowed(edge, focus)).collect();
    }
    let address_names = name_sample_addresses(&[survey]);
    edges.iter().map(|edge| edge.row(&address_names)).collect()
}

/// Splits an edge into the connections from the focus, and those from others to the focus.
fn narrowed(edge: Edge, focus: &GraphFocus) -> impl Iterator<Item = Edge> + use<> {
    let is_in_focus = |name: &String| match (focus, name.split_once('/')) {
        (GraphFocus::Namespace(wanted), Some((namespace, _))) => namespace == wanted.as_str(),
        (GraphFocus::Pod(pod), Some(parts)) => parts == (pod.namespace.as_str(), pod.name.as_str()),
        (_, None) => false,
    };
    let (clients, others) = edge.from.iter().cloned().partition(is_in_focus);
    let servers = edge.to.iter().filter(|name| is_in_focus(name)).cloned().collect();
    let parts = [Edge { from: clients, ..edge.clone() }, Edge { from: others, to: servers, ..edge }];
    parts.into_iter().filter(|part| !part.from.is_empty() && !part.to.is_empty())
}

/// Returns the connections that the policies allow.
///
/// A node can always reach its own pods, but such an edge is shown only if policy lets the node reach equivalent pods
/// on other nodes. This keeps pods with the same policies in one group. Ports that are always open are omitted.
pub fn edges<K: Key>(of: &Survey<'_, K>) -> Vec<Edge> {
    let rows = merge_families(Family::ALL.map(|family| rows_for_family(of, family)));
    let edge = |Row { to, from, result: (protocol, ports, calls, by_default) }| Edge {
        from,
        to,
        protocol,
        ports,
        requests: calls,
        by_default,
    };
    rows.into_iter().map(edge).collect()
}

fn rows_for_family<K: Key>(survey: &Survey<'_, K>, family: Family) -> Vec<Row<Allowed>> {
    let surveys = [survey];
    let groups = Groups::of(&surveys, family);
    let protocols = protocols(&surveys, family);
    let mut pool = ResultPool::default();
    let sides =
        Sides::of((survey, 0), &groups, &protocols, &|_, _| Vec::new(), &[], DEFAULT_CLIENT_PORT, &mut pool);
    let mut cache: HashMap<SideResults, Vec<usize>> = HashMap::new();
    let mut allowed: Interner<Allowed> = Interner::default();
    let mut pairs = Pairs::default();
    for (client, server) in groups.pairs() {
        let evaluate = |ends: &[EvaluatedEnds<usize>]| {
            let ends = match ends {
                [EvaluatedEnds::Client] => EvaluatedEnds::Client,
                [EvaluatedEnds::Both(seen_as)] => EvaluatedEnds::Both(*seen_as),
                _ => EvaluatedEnds::Both(client),
            };
            let results = sides.between(client, server, ends);
            let ports = || allowed_ports(&pool, results).into_iter().map(|it| allowed.intern(it)).collect();
            cache.entry(results).or_insert_with(ports).clone()
        };
        for SubgroupPair { from, to, result } in groups.subgroup_pairs(client, server, &surveys, evaluate) {
            pairs.add(result, from, to);
        }
    }
    pairs.separate_rows(&groups, MAX_SEPARATE_CLIENTS, |number| allowed.get(number).cloned())
}

fn allowed_ports(pool: &ResultPool, results: SideResults) -> Vec<Allowed> {
    let mut all: Vec<Allowed> = Vec::new();
    for span in pool.verdicts(results).iter().filter(|span| span.value.verdict == Verdict::Allow) {
        let ports = (span.first, span.last);
        let calls = pool.calls.get(span.value.calls).cloned().unwrap_or_default();
        let by_default = span.value.by.is_none();
        match all.iter_mut().find(|(protocol, _, of, _)| *protocol == span.protocol && *of == calls) {
            Some((_, all, _, all_by_default)) => {
                add_range(all, ports);
                *all_by_default &= by_default;
            }
            None => all.push((span.protocol, vec![ports], calls, by_default)),
        }
    }
    all
}
