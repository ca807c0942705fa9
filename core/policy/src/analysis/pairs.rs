//! Collects the results for pairs of client and server groups, and merges equal results into as few output rows as
//! possible.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::budget::{NAME_STEPS, TooLarge};
use super::groups::{Groups, Subgroup, SubgroupPair};
use super::sides::Scope;

type Clients = BTreeSet<Subgroup>;

/// Maps a result's number and a server subgroup to the clients that get this result.
#[derive(Default)]
pub(super) struct Pairs(BTreeMap<(usize, Subgroup), Clients>);

/// A result that applies to connections from every client in `from` to every server in `to`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Row<W> {
    pub(super) to: Vec<String>,
    pub(super) from: Vec<String>,
    pub(super) result: W,
}

impl Pairs {
    /// Records the results of these pairs.
    pub(super) fn add(&mut self, pairs: Vec<SubgroupPair>, scope: &Scope<'_>) -> Result<(), TooLarge> {
        for SubgroupPair { from, to, result } in pairs {
            let size = scope.groups.size(&from);
            if self.0.entry((result, to)).or_default().insert(from) {
                scope.budget.spend(size * NAME_STEPS)?;
            }
        }
        Ok(())
    }

    /// Returns rows in which servers with the same result and the same clients are merged.
    pub(super) fn merged_rows<W>(
        self,
        groups: &Groups<'_>,
        resolve: impl Fn(usize) -> Option<W>,
    ) -> Vec<Row<W>> {
        let mut alike: BTreeMap<(usize, Clients), Vec<(Subgroup, Clients)>> = BTreeMap::new();
        for ((result, to), from) in self.0 {
            // A single party's connections to itself are not analyzed, so it can be added to its own clients. That lets
            // more rows merge.
            let itself = groups.is_single(&to).then(|| to.clone());
            let clients = from.iter().cloned().chain(itself).collect();
            alike.entry((result, clients)).or_default().push((to, from));
        }
        let rows = alike.into_iter().filter_map(|((number, clients), servers)| {
            let from = match servers.as_slice() {
                [(_, from)] => from,
                _ => &clients,
            };
            let (from, to) = (groups.names(from), groups.names(servers.iter().map(|(to, _)| to)));
            Some(Row { to, from, result: resolve(number)? })
        });
        rows.collect()
    }

    /// Returns separate rows for each server subgroup. Client subgroups also get a row each, unless there are more than
    /// `max_clients` of them.
    pub(super) fn separate_rows<W>(
        self,
        groups: &Groups<'_>,
        max_clients: usize,
        resolve: impl Fn(usize) -> Option<W>,
    ) -> Vec<Row<W>> {
        let mut rows = Vec::new();
        for ((number, to), from) in self.0 {
            let to = groups.names([&to]);
            let from: Vec<Vec<String>> = match from.len() {
                count if count > max_clients => vec![groups.names(&from)],
                _ => from.iter().map(|part| groups.names([part])).collect(),
            };
            let row = |from| Some(Row { to: to.clone(), from, result: resolve(number)? });
            rows.extend(from.into_iter().filter_map(row));
        }
        rows
    }
}

/// Merges IPv4 and IPv6 rows that have the same result for the same pods and nodes.
pub(super) fn merge_families<W: Ord + Clone>([ipv4, ipv6]: [Vec<Row<W>>; 2]) -> Vec<Row<W>> {
    let named = |names: &[String]| -> Vec<String> {
        names.iter().filter(|name| name.parse::<IpAddr>().is_err()).cloned().collect()
    };
    let key = |row: &Row<W>| {
        let key = (row.result.clone(), named(&row.from), named(&row.to));
        Some(key).filter(|(_, from, to)| !from.is_empty() && !to.is_empty())
    };
    let mut rows = ipv4;
    let mut known: BTreeMap<(W, Vec<String>, Vec<String>), usize> = BTreeMap::new();
    for (number, row) in rows.iter().enumerate() {
        known.extend(key(row).map(|key| (key, number)));
    }
    for row in ipv6 {
        let same = key(&row).and_then(|key| known.remove(&key)).and_then(|number| rows.get_mut(number));
        let Some(same) = same else {
            rows.push(row);
            continue;
        };
        for (all, more) in [(&mut same.from, row.from), (&mut same.to, row.to)] {
            all.extend(more);
            all.sort_unstable();
            all.dedup();
        }
    }
    rows.sort_unstable();
    rows
}
