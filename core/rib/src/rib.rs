//! The routing table: the candidate routes for each prefix, and the best route among them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use tartan_dataplane::{NextHop, NextHops};
use tartan_model::Cidr;

use crate::{Bounds, Candidate, Refusal, Source, Update};

/// Maximum number of next hops of a route. If there are more, the first ones in order of interface and address are used, so
/// that the choice is stable.
pub const MAX_NEXT_HOPS: usize = 64;

/// The routing table.
#[derive(Debug, Clone, Default)]
pub struct Rib {
    sources: BTreeMap<Source, Session>,
    candidates: BTreeMap<Cidr, BTreeMap<Source, Candidate>>,
    best: BTreeMap<Cidr, BestRoute>,
    /// Prefixes whose candidates changed since the best routes were last chosen.
    touched: BTreeSet<Cidr>,
}

/// The route to a prefix, merged from its best candidates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BestRoute {
    /// The next hops of all candidates that are equally good.
    pub next_hops: NextHops,
    /// The sources that announced the best candidates.
    pub sources: Vec<Source>,
}

#[derive(Debug, Clone)]
struct Session {
    bounds: Bounds,
    /// The number of candidates that the source currently has in the table.
    announced: usize,
    is_shut_out: bool,
}

impl Rib {
    /// Applies an update from a source.
    ///
    /// # Errors
    /// Fails if an announcement is rejected. The source's previous candidate for the prefix is then removed.
    pub fn apply(&mut self, update: Update) -> Result<(), Refusal> {
        match update {
            Update::Open(source, bounds) => return self.open(source, bounds),
            Update::Announce(source, prefix, candidate) => return self.announce(source, prefix, candidate),
            Update::Withdraw(source, prefix) => self.withdraw(source, prefix),
            Update::Close(source) => {
                self.retain(source, |_, _| false);
                self.sources.remove(&source);
            }
        }
        Ok(())
    }

    /// Recomputes the best routes of the prefixes whose candidates have changed. Returns the prefixes whose route was added,
    /// changed or removed since the previous call.
    pub fn take_changes(&mut self) -> Vec<Cidr> {
        let touched = mem::take(&mut self.touched).into_iter();
        touched.filter(|prefix| self.choose(prefix)).collect()
    }

    /// Returns the route to a prefix, as of the last [`Rib::take_changes`].
    pub fn route(&self, prefix: &Cidr) -> Option<&BestRoute> {
        self.best.get(prefix)
    }

    /// Returns all routes, as of the last [`Rib::take_changes`].
    pub fn routes(&self) -> impl Iterator<Item = (&Cidr, &BestRoute)> {
        self.best.iter()
    }

    fn open(&mut self, source: Source, bounds: Bounds) -> Result<(), Refusal> {
        self.retain(source, |prefix, candidate| bounds.check(source, *prefix, candidate).is_ok());
        let announced = self.sources.get(&source).map_or(0, |session| session.announced);
        self.sources.insert(source, Session { bounds, announced, is_shut_out: false });
        self.check_limit(source)
    }

    fn announce(&mut self, source: Source, prefix: Cidr, candidate: Candidate) -> Result<(), Refusal> {
        let session = self.sources.get_mut(&source).ok_or(Refusal::NotOpen(source))?;
        if session.is_shut_out {
            return Err(Refusal::ShutOut(source));
        }
        if let Err(refusal) = session.bounds.check(source, prefix, &candidate) {
            self.withdraw(source, prefix);
            return Err(refusal);
        }
        let old = self.candidates.entry(prefix).or_default().insert(source, candidate);
        session.announced += usize::from(old.is_none());
        self.touched.insert(prefix);
        self.check_limit(source)
    }

    fn check_limit(&mut self, source: Source) -> Result<(), Refusal> {
        match self.sources.get_mut(&source) {
            Some(session) if session.announced > session.bounds.max_prefixes => {
                session.is_shut_out = true;
                let max = session.bounds.max_prefixes;
                self.retain(source, |_, _| false);
                Err(Refusal::LimitExceeded { from: source, max })
            }
            _ => Ok(()),
        }
    }

    fn withdraw(&mut self, source: Source, prefix: Cidr) {
        let Some(candidates) = self.candidates.get_mut(&prefix) else { return };
        if candidates.remove(&source).is_none() {
            return;
        }
        if candidates.is_empty() {
            self.candidates.remove(&prefix);
        }
        self.touched.insert(prefix);
        if let Some(session) = self.sources.get_mut(&source) {
            session.announced -= 1;
        }
    }

    /// Withdraws the candidates of a source that `keep` does not accept.
    fn retain(&mut self, source: Source, keep: impl Fn(&Cidr, &Candidate) -> bool) {
        let is_dropped = |(prefix, candidates): &(&Cidr, &BTreeMap<Source, Candidate>)| {
            candidates.get(&source).is_some_and(|candidate| !keep(prefix, candidate))
        };
        let dropped: Vec<Cidr> =
            self.candidates.iter().filter(is_dropped).map(|(prefix, _)| *prefix).collect();
        dropped.into_iter().for_each(|prefix| self.withdraw(source, prefix));
    }

    /// Chooses the best route to a prefix. Returns true if its next hops have changed.
    fn choose(&mut self, prefix: &Cidr) -> bool {
        let route = self.candidates.get(prefix).and_then(best_of);
        let next_hops = |route: &BestRoute| route.next_hops.clone();
        let new = route.as_ref().map(next_hops);
        let old = match route {
            Some(route) => self.best.insert(*prefix, route),
            None => self.best.remove(prefix),
        };
        old.as_ref().map(next_hops) != new
    }
}

fn best_of(candidates: &BTreeMap<Source, Candidate>) -> Option<BestRoute> {
    let best = candidates.values().map(|candidate| candidate.preference).min()?;
    let equal = || candidates.iter().filter(|(_, candidate)| candidate.preference == best);
    let next_hops = NextHops::new(equal().flat_map(|(_, candidate)| candidate.next_hops.iter().cloned()))?;
    let first: Vec<NextHop> = next_hops.iter().take(MAX_NEXT_HOPS).cloned().collect();
    Some(BestRoute {
        next_hops: NextHops::new(first)?,
        sources: equal().map(|(source, _)| *source).collect(),
    })
}
