//! From steps to transactions: in place, or the whole table anew.

use std::collections::{BTreeMap, BTreeSet};

use tartan_dataplane::policy::{
    AddressSet, AddressSetId, Direction, HostJudged, Identity, IdentityId, Judge, Judgement, PeerSet,
    PeerSetId, PolicyKey, PolicyRow, Stage,
};
use tartan_dataplane::{Key, Notice, Row, Step};

use super::super::socket::Batch;
use super::draft::{Draft, For};
use super::elements::{addresses, host_judged, judged, member, now, open, own, ports, ranges, station};
use super::hosts::{self, Place};
use super::peers::{self, PortMap};
use super::read::Found;
use super::shape::{self, Chain, Set};

/// How a transaction is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Way {
    /// The flags of the table.
    pub(super) flags: u32,
    /// Whether the table is made anew, with the rows that it has.
    pub(super) anew: bool,
    /// Whether each element has a message of its own, so that it is known which one is refused.
    pub(super) each: bool,
}

/// What is to be done: the row to be, and the one that is there.
#[derive(Debug, Clone, Copy)]
pub(super) struct Todo<'a> {
    pub(super) put: Option<&'a PolicyRow>,
    pub(super) was: Option<&'a PolicyRow>,
}

impl<'a> Todo<'a> {
    pub(super) fn of(step: &'a Step) -> Option<Todo<'a>> {
        let (put, was) = match step {
            Step::Create { row: Row::Policy(row) } => (Some(row), None),
            Step::Change { from: Row::Policy(from), to: Row::Policy(to) } => (Some(to), Some(from)),
            Step::Remove { row: Row::Policy(row) } => (None, Some(row)),
            _ => return None,
        };
        Some(Todo { put, was })
    }

    /// The table as it is there, if it is to be written.
    fn judge_before(&self) -> Option<&'a Judge> {
        match self.was {
            Some(PolicyRow::Judge(judge)) => Some(judge),
            _ => None,
        }
    }

    /// The table, if it is to be written.
    pub(super) fn judge(&self) -> Option<&'a Judge> {
        match self.put {
            Some(PolicyRow::Judge(judge)) => Some(judge),
            _ => None,
        }
    }

    /// Whether it is about a set of ranges. Those follow when the rest of a transaction is in force already
    /// (`nft_set_commit_update`).
    pub(super) fn is_about_ranges(&self) -> bool {
        self.put.into_iter().chain(self.was).any(|row| match row {
            PolicyRow::AddressSet(_) | PolicyRow::HostJudged(_) | PolicyRow::Open(_) => true,
            PolicyRow::Identity(row) => !row.ports.is_empty(),
            PolicyRow::PeerSet(row) => !row.ranges.is_empty(),
            PolicyRow::Judge(_)
            | PolicyRow::Judged(_)
            | PolicyRow::Own(_)
            | PolicyRow::Station(_)
            | PolicyRow::PeerSetEntry(_) => false,
        })
    }

    pub(super) fn is_removal(&self) -> bool {
        self.put.is_none()
    }

    pub(super) fn removes_table(&self) -> bool {
        matches!((self.put, self.was), (None, Some(PolicyRow::Judge(_))))
    }

    /// What there is once it is done.
    pub(super) fn told(&self) -> Notice {
        match (self.put, self.was) {
            (Some(PolicyRow::Judge(judge)), _) => {
                let judge = Judge { intact: true, ..judge.clone() };
                Notice::Is(Row::Policy(PolicyRow::Judge(judge)))
            }
            (Some(row), _) => Notice::Is(Row::Policy(row.clone())),
            (None, was) => Notice::Gone(Key::Policy(was.map_or(PolicyKey::Judge, PolicyRow::key))),
        }
    }
}

/// The steps as they are, but that of the table first: everything else needs it. What the table does not need any more goes last, as
/// steps may still take something out of it.
pub(super) fn in_place(todo: &[Todo<'_>], way: Way, skipped: &BTreeSet<usize>) -> (Batch, Vec<For>) {
    let mut writing = Writing { draft: Draft::new(way.each) };
    let steps = || todo.iter().enumerate().filter(|(number, _)| !skipped.contains(number));
    for (number, todo) in steps() {
        if let Some(judge) = todo.judge() {
            writing.judge(For::Step(number), judge, way.flags, todo.judge_before());
        }
    }
    for (number, todo) in steps() {
        match (todo.put, todo.was) {
            (Some(row), was) => writing.put(For::Step(number), row, was),
            (None, Some(row)) => writing.remove(For::Step(number), row),
            (None, None) => {}
        }
    }
    for (number, todo) in steps() {
        if let Some((judge, was)) = todo.judge().zip(todo.judge_before()) {
            writing.retire(For::Step(number), judge, was);
        }
    }
    writing.draft.finish()
}

/// The table with the rows that were found in it, and what the steps make of them.
pub(super) fn anew(todo: &[Todo<'_>], way: Way, found: Option<Found>) -> (Batch, Vec<For>) {
    let mut draft = Draft::new(way.each);
    if found.is_some() {
        draft.delete_table();
    }
    let found = found.map(|found| found.rows).unwrap_or_default();
    let mut rows: BTreeMap<PolicyKey, PolicyRow> = found.into_iter().map(|row| (row.key(), row)).collect();
    let mut reasons = BTreeMap::new();
    for (number, todo) in todo.iter().enumerate() {
        match (todo.put, todo.was) {
            (Some(row), _) => {
                rows.insert(row.key(), row.clone());
                reasons.insert(row.key(), number);
            }
            (None, Some(row)) => {
                rows.remove(&row.key());
            }
            (None, None) => {}
        }
    }
    complete(&mut rows);
    let mut writing = Writing { draft };
    for (key, row) in &rows {
        let reason = reasons.get(key).map_or(For::Kept, |number| For::Step(*number));
        match row {
            PolicyRow::Judge(judge) => writing.judge(reason, judge, way.flags, None),
            row => writing.put(reason, row, None),
        }
    }
    writing.draft.finish()
}

/// What some row leads to and was not found denies all, until it is told what it should be: nothing is opened meanwhile. What was
/// found at a stage that is gone goes with it.
fn complete(rows: &mut BTreeMap<PolicyKey, PolicyRow>) {
    let stages = match rows.get(&PolicyKey::Judge) {
        Some(PolicyRow::Judge(judge)) => judge.stages.clone(),
        _ => BTreeSet::new(),
    };
    rows.retain(|key, _| match key {
        PolicyKey::HostJudged(stage, ..) => stages.contains(stage),
        PolicyKey::Open(..) => !stages.is_empty(),
        _ => true,
    });
    let wanted = rows.values().flat_map(identities_of);
    let missing = wanted.filter(|(id, ..)| !rows.contains_key(&PolicyKey::Identity(*id)));
    let missing: Vec<PolicyRow> = missing
        .map(|(id, stage, direction)| {
            let (about, otherwise) = (String::new(), PeerSetId(id.0));
            let ports = Vec::new();
            PolicyRow::Identity(Identity { id, direction, stage, ports, otherwise, about, is_remote: false })
        })
        .collect();
    rows.extend(missing.into_iter().map(|row| (row.key(), row)));
    let mut closed = Vec::new();
    for row in rows.values() {
        match row {
            PolicyRow::Identity(row) => {
                let wanted = row.ports.iter().map(|class| class.peers).chain([row.otherwise]);
                let missing = wanted.filter(|id| !rows.contains_key(&PolicyKey::PeerSet(*id)));
                let by_packet = peers::is_by_packet(row.stage);
                closed.extend(missing.map(|id| nobody(id, row.direction, by_packet)));
            }
            PolicyRow::PeerSet(row) => {
                let has = |id: AddressSetId| rows.contains_key(&PolicyKey::AddressSet(id));
                let is_whole = row.address_sets().all(has);
                closed.extend((!is_whole).then(|| nobody(row.id, row.direction, row.by_packet)));
            }
            _ => {}
        }
    }
    rows.extend(closed.into_iter().map(|row| (row.key(), row)));
    let remotes: BTreeSet<PolicyKey> =
        rows.keys().filter(|key| matches!(key, PolicyKey::PeerSet(_))).copied().collect();
    rows.retain(|key, _| match key {
        PolicyKey::PeerSetEntry(id, _) => remotes.contains(&PolicyKey::PeerSet(*id)),
        _ => true,
    });
}

/// Remotes that nobody is.
fn nobody(id: PeerSetId, direction: Direction, by_packet: bool) -> PolicyRow {
    let (ranges, tiers, otherwise) = (Vec::new(), Vec::new(), Judgement::Deny);
    PolicyRow::PeerSet(PeerSet { id, direction, by_packet, is_logged: false, ranges, otherwise, tiers })
}

/// The identities that a row leads to, with their stage and direction.
fn identities_of(row: &PolicyRow) -> Vec<(IdentityId, Stage, Direction)> {
    match row {
        PolicyRow::Judged(row) => vec![(row.identity, Stage::Local, row.direction)],
        PolicyRow::HostJudged(row) => row.identities().map(|id| (id, row.stage, row.direction)).collect(),
        _ => Vec::new(),
    }
}

struct Writing {
    draft: Draft,
}

impl Writing {
    /// Where all else is as it was written, only the epoch is. It is in a set and in one rule.
    fn judge(&mut self, reason: For, judge: &Judge, flags: u32, was: Option<&Judge>) {
        let draft = &mut self.draft;
        if was.is_some_and(|was| was.intact && was.stages == judge.stages) {
            draft.begin(reason);
            let chain = shape::judged(judge.epoch);
            draft.empty_chain(&chain.name);
            draft.fill_chain(&chain);
            draft.empty_set(shape::NOW);
            draft.element(reason, true, now(judge.epoch));
            return;
        }
        draft.begin(For::Table);
        draft.table(flags);
        draft.begin(reason);
        let of_places = Place::of(&judge.stages).map(Place::links);
        let sets = shape::sets().into_iter().chain(of_places).chain(hosts::open_sets(&judge.stages));
        sets.for_each(|set| draft.set(&set));
        // The chain of all other links may have rules of its own already.
        let has = |place: &Place| was.is_some_and(|was| was.stages.contains(&place.stage));
        let unjudged = Place::of(&judge.stages).filter(|place| !has(place)).map(Place::unjudged);
        let mut chains = shape::chains(judge.epoch, &judge.stages);
        chains.extend(unjudged);
        draft.chains(&chains);
        draft.empty_set(shape::NOW);
        draft.element(reason, true, now(judge.epoch));
    }

    /// Takes out what only stages needed that are gone.
    fn retire(&mut self, reason: For, judge: &Judge, was: &Judge) {
        let of_all = |judge: &Judge| {
            let places = Place::of(&judge.stages);
            let chains = shape::chains(judge.epoch, &judge.stages).into_iter();
            let chains = chains.chain(places.map(Place::unjudged)).map(|chain| chain.name);
            let sets = Place::of(&judge.stages).map(Place::links).chain(hosts::open_sets(&judge.stages));
            (chains.collect::<BTreeSet<String>>(), sets.map(|set| set.name).collect::<BTreeSet<String>>())
        };
        if was.stages.is_subset(&judge.stages) {
            return;
        }
        let ((chains, sets), (needed_chains, needed_sets)) = (of_all(was), of_all(judge));
        let chains: Vec<&String> = chains.difference(&needed_chains).collect();
        self.draft.begin(reason);
        // They lead to each other.
        chains.iter().for_each(|chain| self.draft.empty_chain(chain));
        sets.difference(&needed_sets).for_each(|set| self.draft.delete_set(set));
        chains.iter().for_each(|chain| self.draft.delete_chain(chain));
    }

    fn put(&mut self, reason: For, row: &PolicyRow, was: Option<&PolicyRow>) {
        match row {
            // The table comes before all else.
            PolicyRow::Judge(_) => {}
            PolicyRow::AddressSet(row) => self.put_addresses(reason, row, was),
            PolicyRow::PeerSet(row) => self.put_remotes(reason, row, was),
            PolicyRow::Identity(row) => self.put_identity(reason, row, was),
            PolicyRow::HostJudged(row) => self.put_link(reason, row),
            _ => {
                if let Some(was) = was {
                    self.elements(reason, false, was);
                }
                self.elements(reason, true, row);
            }
        }
    }

    /// What stays is not written again: sets may be large.
    fn put_addresses(&mut self, reason: For, row: &AddressSet, was: Option<&PolicyRow>) {
        let was = match was {
            Some(PolicyRow::AddressSet(was)) => Some(was),
            _ => None,
        };
        if was.is_none() {
            self.draft.begin(reason);
            for set in &peers::address_sets(row.id) {
                self.draft.set(set);
                self.draft.empty_set(&set.name);
            }
        }
        let gone = was.map(|was| addresses(was, Some(row))).unwrap_or_default();
        gone.into_iter().for_each(|element| self.draft.element(reason, false, element));
        let new = addresses(row, was);
        new.into_iter().for_each(|element| self.draft.element(reason, true, element));
    }

    /// Members stay.
    fn put_remotes(&mut self, reason: For, row: &PeerSet, was: Option<&PolicyRow>) {
        let others = peers::remotes(row);
        let before = match was {
            Some(PolicyRow::PeerSet(was)) => Some(peers::remotes(was)),
            _ => None,
        };
        self.draft.begin(reason);
        others.sets().for_each(|set| self.draft.set(set));
        others.ranges.iter().for_each(|set| self.draft.empty_set(&set.name));
        self.draft.chains(&others.chains);
        if let Some(before) = before {
            let is_gone = |chain: &&Chain| !others.chains.iter().any(|other| other.name == chain.name);
            before.chains.iter().filter(is_gone).for_each(|chain| self.draft.delete_chain(&chain.name));
            let is_gone = |set: &&Set| !others.sets().any(|other| other == *set);
            before.sets().filter(is_gone).for_each(|set| self.draft.delete_set(&set.name));
        }
        ranges(row).into_iter().for_each(|element| self.draft.element(reason, true, element));
    }

    fn put_identity(&mut self, reason: For, row: &Identity, was: Option<&PolicyRow>) {
        let maps = PortMap::of(row);
        let chain = peers::identity(row, &maps);
        let was = match was {
            Some(PolicyRow::Identity(was)) => Some(was),
            _ => None,
        };
        let name_before = was.map(|was| peers::identity_chain(was.stage, was.direction, was.id));
        self.draft.begin(reason);
        name_before.filter(|name| *name != chain.name).iter().for_each(|name| self.draft.delete_chain(name));
        for map in &maps {
            let set = map.set(row.id);
            self.draft.set(&set);
            self.draft.empty_set(&set.name);
        }
        self.draft.chains(std::slice::from_ref(&chain));
        let gone = was.map(PortMap::of).unwrap_or_default().into_iter().filter(|map| !maps.contains(map));
        gone.for_each(|map| self.draft.delete_set(&map.name(row.id)));
        ports(row).into_iter().for_each(|element| self.draft.element(reason, true, element));
    }

    /// Its addresses are few.
    fn put_link(&mut self, reason: For, row: &HostJudged) {
        let (maps, chain) = hosts::link(row);
        self.draft.begin(reason);
        for map in &maps {
            self.draft.set(map);
            self.draft.empty_set(&map.name);
        }
        self.draft.chains(std::slice::from_ref(&chain));
        host_judged(row).into_iter().for_each(|element| self.draft.element(reason, true, element));
    }

    fn remove(&mut self, reason: For, row: &PolicyRow) {
        match row {
            PolicyRow::Judge(_) => {}
            PolicyRow::AddressSet(row) => {
                self.draft.begin(reason);
                peers::address_sets(row.id).iter().for_each(|set| self.draft.delete_set(&set.name));
            }
            PolicyRow::PeerSet(row) => {
                let others = peers::remotes(row);
                self.draft.begin(reason);
                // Each leads on to the next.
                others.chains.iter().for_each(|chain| self.draft.delete_chain(&chain.name));
                others.sets().for_each(|set| self.draft.delete_set(&set.name));
            }
            PolicyRow::Identity(row) => {
                self.draft.begin(reason);
                self.draft.delete_chain(&peers::identity_chain(row.stage, row.direction, row.id));
                PortMap::of(row).iter().for_each(|map| self.draft.delete_set(&map.name(row.id)));
            }
            PolicyRow::HostJudged(row) => self.remove_link(reason, row),
            _ => self.elements(reason, false, row),
        }
    }

    /// The chain of all other links stays.
    fn remove_link(&mut self, reason: For, row: &HostJudged) {
        let (maps, chain) = hosts::link(row);
        let leads_there = HostJudged { own: Vec::new(), ..row.clone() };
        host_judged(&leads_there).into_iter().for_each(|element| self.draft.element(reason, false, element));
        self.draft.begin(reason);
        if row.interface.is_some() {
            self.draft.delete_chain(&chain.name);
        } else {
            let place = Place { stage: row.stage, direction: row.direction };
            self.draft.chains(&[place.unjudged()]);
        }
        maps.iter().for_each(|map| self.draft.delete_set(&map.name));
    }

    fn elements(&mut self, reason: For, puts: bool, row: &PolicyRow) {
        match row {
            // Remotes that are not there have no set either, so the kernel refuses.
            PolicyRow::PeerSetEntry(row) => self.draft.element(reason, puts, member(row)),
            PolicyRow::Judged(row) => self.draft.element(reason, puts, judged(row)),
            PolicyRow::Own(row) => {
                own(row).into_iter().for_each(|element| self.draft.element(reason, puts, element));
            }
            PolicyRow::Station(mac) => self.draft.element(reason, puts, station(*mac)),
            PolicyRow::Open(row) => self.draft.element(reason, puts, open(row)),
            PolicyRow::Judge(_)
            | PolicyRow::AddressSet(_)
            | PolicyRow::PeerSet(_)
            | PolicyRow::Identity(_)
            | PolicyRow::HostJudged(_) => {}
        }
    }
}
