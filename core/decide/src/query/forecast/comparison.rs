//! Evaluates single connections before and after a change, and merges the changed verdicts into rows.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tartan_model::Verdict;
use tartan_policy::analysis::{Change, DecidingRule};
use tartan_policy::explain::Explanation;
use tartan_policy::form::Action;

use crate::World;
use crate::query::topology::{self, TopologySnapshot};

/// Maximum number of connections in one part of a comparison.
const MAX_CONNECTIONS: usize = 100_000;

pub(super) type Names = Rc<[String]>;

/// A protocol, and the first and last port of a range.
pub(super) type PortRange = (u8, u16, u16);

/// The first and last port of each range.
type Ports = BTreeSet<(u16, u16)>;

/// A protocol, the new verdict, and its rule.
type Effect = (u8, Verdict, Option<DecidingRule>);

/// Arrays have the version before the change first.
pub(super) struct Comparison<'a> {
    pub(super) worlds: [&'a World; 2],
    pub(super) topologies: [TopologySnapshot; 2],
    evaluated: Cell<usize>,
    /// The changed ports of each group of clients and servers.
    found: BTreeMap<(Effect, [Names; 2]), Ports>,
}

impl Comparison<'_> {
    pub(super) fn new(worlds: [&World; 2]) -> Comparison<'_> {
        Comparison {
            worlds,
            topologies: worlds.map(topology::snapshot),
            evaluated: Cell::new(0),
            found: BTreeMap::new(),
        }
    }

    pub(super) fn is_same_topology(&self) -> bool {
        let [before, after] = &self.topologies;
        before == after
    }

    /// Evaluates one connection in both versions. Returns `None` once the limit is reached.
    pub(super) fn both<T>(&self, evaluate: impl Fn(&World, &TopologySnapshot) -> T) -> Option<[T; 2]> {
        let ([before, after], [old, new]) = (self.worlds, &self.topologies);
        self.evaluated.set(self.evaluated.get() + 1);
        (self.evaluated.get() <= MAX_CONNECTIONS).then(|| [evaluate(before, old), evaluate(after, new)])
    }

    /// Resets the limit, and describes what was not compared if it was reached.
    pub(super) fn finish_part(&mut self, part: &str) -> Option<String> {
        (self.evaluated.take() > MAX_CONNECTIONS)
            .then(|| format!("{part}, beyond the first {MAX_CONNECTIONS} kinds"))
    }

    /// Records that connections get another verdict.
    pub(super) fn add(&mut self, ends: [&Names; 2], (protocol, first, last): PortRange, after: &Explanation) {
        let step = after.decisive.clone().filter(|step| step.action != Some(Action::Pass));
        let rule =
            step.map(|step| DecidingRule { direction: step.direction, policy: step.policy, rule: step.rule });
        self.found
            .entry(((protocol, after.verdict, rule), ends.map(Rc::clone)))
            .or_default()
            .insert((first, last));
    }

    pub(super) fn into_changes(self) -> Vec<Change> {
        let mut by_clients: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for ((effect, [from, to]), ranges) in self.found {
            by_clients.entry((effect, merged(ranges), from)).or_default().extend(to.iter().cloned());
        }
        let mut by_servers: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
        for ((effect, ports, from), to) in by_clients {
            by_servers.entry((to, effect, ports)).or_default().extend(from.iter().cloned());
        }
        let mut changes = Vec::new();
        for ((to, (protocol, after, decided_by), ports), from) in by_servers {
            changes.push(Change {
                from: Vec::from_iter(from),
                to: Vec::from_iter(to),
                protocol,
                ports,
                client_port: None,
                before: if after == Verdict::Allow { Verdict::Deny } else { Verdict::Allow },
                after,
                requests_before: Vec::new(),
                requests_after: Vec::new(),
                decided_by,
            });
        }
        changes
    }
}

fn merged(ranges: Ports) -> Vec<(u16, u16)> {
    let mut all: Vec<(u16, u16)> = Vec::new();
    for (first, last) in ranges {
        match all.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
            _ => all.push((first, last)),
        }
    }
    all
}
