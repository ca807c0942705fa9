//! Computes the connectivity graph: which clients may connect to which servers, and on which ports.

use hashbrown::HashMap;
use tartan_api::verb::{GraphEdge, GraphFocus};
use tartan_model::{Direction, Family, Verdict};

use super::budget::{Budget, PAIR_STEPS, TooLarge};
use super::evaluator::protocols;
use super::groups::{Groups, Kind};
use super::interner::Interner;
use super::pairs::{Pairs, Row, merge_families};
use super::sides::{Outcome, ResultPool, Scope, SideResults, Sides};
use super::spans::{Span, add_range, overlay};
use super::{Edge, EvaluatedEnds, Survey, name_sample_addresses, samples};
use crate::engine::Key;
use crate::explain::DEFAULT_CLIENT_PORT;

/// If more client groups than this have the same access to a server, they are merged into one edge.
const MAX_SEPARATE_CLIENTS: usize = 20;

/// A protocol, its allowed port ranges, the HTTP requests allowed on those ports (empty if not restricted), and whether all
/// of them are allowed by default.
type Allowed = (u8, Vec<(u16, u16)>, Vec<String>, bool);

/// Returns the allowed connections in their API form. With a focus, returns only those from or to its pods.
///
/// # Errors
/// Fails if there are too many to list.
pub fn graph<K: Key>(survey: &Survey<'_, K>, focus: Option<&GraphFocus>) -> Result<Vec<GraphEdge>, TooLarge> {
    let mut edges = edges(survey, focus)?;
    if let Some(focus) = focus {
        edges = edges.into_iter().flat_map(|edge| narrowed(edge, focus)).collect();
    }
    let address_names = name_sample_addresses(&[survey]);
    Ok(edges.iter().map(|edge| edge.row(&address_names)).collect())
}

fn is_in_focus(focus: &GraphFocus, name: &str) -> bool {
    match (focus, name.split_once('/')) {
        (GraphFocus::Namespace(wanted), Some((namespace, _))) => namespace == wanted.as_str(),
        (GraphFocus::Pod(pod), Some(parts)) => parts == (pod.namespace.as_str(), pod.name.as_str()),
        (_, None) => false,
    }
}

/// Splits an edge into the connections from the focus, and those from others to the focus.
fn narrowed(edge: Edge, focus: &GraphFocus) -> impl Iterator<Item = Edge> + use<> {
    let is_in_focus = |name: &String| is_in_focus(focus, name);
    let (clients, others) = edge.from.iter().cloned().partition(is_in_focus);
    let servers = edge.to.iter().filter(|name| is_in_focus(name)).cloned().collect();
    let parts = [Edge { from: clients, ..edge.clone() }, Edge { from: others, to: servers, ..edge }];
    parts.into_iter().filter(|part| !part.from.is_empty() && !part.to.is_empty())
}

/// Returns the connections that the policies allow. With a focus, omits the groups that have no connection with its pods.
///
/// A node can always reach its own pods, but such an edge is shown only if policy lets the node reach equivalent pods
/// on other nodes. This keeps pods with the same policies in one group. Ports that are always open are omitted.
///
/// # Errors
/// Fails if there are too many to list.
pub fn edges<K: Key>(of: &Survey<'_, K>, focus: Option<&GraphFocus>) -> Result<Vec<Edge>, TooLarge> {
    let [ipv4, ipv6] = Family::ALL;
    let rows = merge_families([rows_for_family(of, ipv4, focus)?, rows_for_family(of, ipv6, focus)?]);
    let edge = |Row { to, from, result: (protocol, ports, calls, by_default) }| Edge {
        from,
        to,
        protocol,
        ports,
        requests: calls,
        by_default,
    };
    Ok(rows.into_iter().map(edge).collect())
}

fn rows_for_family<K: Key>(
    survey: &Survey<'_, K>,
    family: Family,
    focus: Option<&GraphFocus>,
) -> Result<Vec<Row<Allowed>>, TooLarge> {
    let surveys = [survey];
    let (groups, protocols) = (Groups::of(&surveys, family), protocols(&surveys, family));
    let budget = Budget::default();
    let scope =
        Scope { groups: &groups, protocols: &protocols, client_port: DEFAULT_CLIENT_PORT, budget: &budget };
    let mut pool = ResultPool::new(&protocols);
    let mut sides = Sides::new((survey.rulebook, 0), &scope, &|_, _| Vec::new());
    let all = Vec::from_iter(0..groups.count());
    let mut focused = all.clone();
    focused.retain(|group| {
        focus.is_none_or(|focus| groups.names_of(*group).iter().any(|it| is_in_focus(focus, it)))
    });

    let mut cache: HashMap<SideResults, Vec<usize>> = HashMap::new();
    let mut allowed: Interner<Allowed> = Interner::default();
    let mut pairs = Pairs::default();
    for &server in &all {
        let mut clients = focused.clone();
        if focused.binary_search(&server).is_ok() {
            clients.clone_from(&all);
            // A node's ingress rules may see another address than the client's.
            if !groups.is_of_kind(server, Kind::Node) {
                let results = sides.results((server, Direction::Ingress), &mut pool)?;
                clients.retain(|client| results.get(*client).is_some_and(|result| !pool.denies_all(*result)));
            }
        }
        for client in clients {
            let found = groups.subgroup_pairs(client, server, &surveys, |ends| {
                budget.spend(PAIR_STEPS)?;
                let ends = match ends {
                    [EvaluatedEnds::Client] => EvaluatedEnds::Client,
                    [EvaluatedEnds::Both(seen_as)] => EvaluatedEnds::Both(*seen_as),
                    _ => EvaluatedEnds::Both(client),
                };
                let results = sides.between((client, server), ends, &mut pool)?;
                let ports = || {
                    allowed_ports(&pool, &pool.verdicts(results))
                        .into_iter()
                        .map(|it| allowed.intern(it))
                        .collect()
                };
                Ok(cache.entry(results).or_insert_with(ports).clone())
            })?;
            pairs.add(found, &scope)?;
        }
    }
    let mut rows = pairs.separate_rows(&groups, MAX_SEPARATE_CLIENTS, |number| allowed.get(number).cloned());
    rows.extend(rows_by_name(survey, family, &focused, &scope, &mut sides, &mut pool)?);
    Ok(rows)
}

/// Returns the connections to outside addresses that these clients may open only after they have looked up a name.
fn rows_by_name<K: Key>(
    survey: &Survey<'_, K>,
    family: Family,
    clients: &[usize],
    Scope { groups, .. }: &Scope<'_>,
    sides: &mut Sides<'_, K>,
    pool: &mut ResultPool,
) -> Result<Vec<Row<Allowed>>, TooLarge> {
    let mut rows = Vec::new();
    let outside = survey.rulebook.sample_addresses().into_iter().find(|it| Family::of(*it) == family);
    let outside = outside.map(|address| address.to_string()).unwrap_or_default();
    let mut addresses = groups.of_kind(Kind::Address).into_iter();
    let Some(server) = addresses.find(|group| groups.names_of(*group).contains(&outside)) else {
        return Ok(rows);
    };
    for sample in clients.iter().flat_map(|client| samples::names(&[survey], groups, *client)) {
        let by_address = sides.between((sample.client, server), EvaluatedEnds::Client, pool)?;
        let by_name = sides.by_name(&sample, server, pool)?;
        let only_by_name =
            overlay(&pool.verdicts(by_address), &pool.verdicts(by_name), |plain: Outcome, named| {
                if plain.verdict == Verdict::Allow {
                    Outcome { verdict: Verdict::Deny, ..plain }
                } else {
                    named
                }
            });
        for result in allowed_ports(pool, &only_by_name) {
            rows.push(Row { to: sample.patterns.clone(), from: groups.names_of(sample.client), result });
        }
    }
    Ok(rows)
}

fn allowed_ports(pool: &ResultPool, verdicts: &[Span<Outcome>]) -> Vec<Allowed> {
    let mut all: Vec<Allowed> = Vec::new();
    for span in verdicts.iter().filter(|span| span.value.verdict == Verdict::Allow) {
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
