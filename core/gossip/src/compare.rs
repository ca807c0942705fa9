//! Comparing: two nodes whose hashes differ find out in what, and give each other what they lack.
//!
//! A newcomer gets everything at once. So does a node that was away for longer than deletions are remembered: it takes the
//! others' view before it tells anything, and keeps only the objects that they may never have seen.

use std::collections::BTreeSet;

use crate::env::Sender;
use crate::life::Peer;
use crate::mesh::Mesh;
use crate::records::Record;
use crate::rumor::Spread;
use crate::wire::{Changes, Message};
use crate::{Moment, Output};

/// How long news may take to arrive before nodes compare, and how often a node does that.
const DELAY: Moment = Moment::from_millis(300);
const PACE: Moment = Moment::from_secs(1);
/// How many bytes of records a node gets at a time, and how many things if it is not new.
const MAX_CONTENTS: usize = 1 << 20;
const MAX_ITEMS: usize = 4096;
/// How long objects that were deleted meanwhile could come back with a node.
const WEEK_MS: u64 = 7 * 24 * 3600 * 1000;
/// How long a node that was away looks for one that was not. If all were away, those that ran alone begin, and others follow.
const SEARCH: Moment = Moment::from_secs(30);
const SEARCH_AFTER_START: Moment = Moment::from_secs(60);
/// How long a member that has come back may take to exchange everything with the others.
const CATCHING_UP: Moment = Moment::from_secs(120);

/// What this node has compared.
#[derive(Debug, Default)]
pub(crate) struct Comparisons {
    /// It has heard everything once.
    is_synced: bool,
    absence: Option<Absence>,
    /// It has heard another node since the agent started.
    has_met: bool,
    due: Option<(Moment, Peer)>,
    last: Option<Moment>,
    /// When a member last came back, or was heard for the first time.
    last_arrival: Option<Moment>,
}

/// This node was away for too long to know what was deleted.
#[derive(Debug)]
struct Absence {
    /// Until then another one may know it.
    until: Moment,
    /// The buckets that it has taken from others.
    taken: BTreeSet<u8>,
}

impl Comparisons {
    /// Whether this node knows everything that it should, and may tell others.
    pub(crate) fn is_current(&self) -> bool {
        self.is_synced && self.absence.is_none()
    }

    /// Whether every member that lives has had the time to compare with the others.
    pub(crate) fn is_steady(&self, now: Moment) -> bool {
        self.is_current() && self.last_arrival.is_none_or(|arrival| arrival + CATCHING_UP <= now)
    }

    /// Compares soon with a member that has come back.
    pub(crate) fn greet(&mut self, peer: Peer, now: Moment) {
        self.last_arrival = Some(now);
        self.plan(peer, now);
    }

    /// Compares with a member soon.
    pub(crate) fn plan(&mut self, peer: Peer, now: Moment) {
        let earliest = self.last.map_or(now, |last| last + PACE);
        self.due.get_or_insert((earliest.max(now + DELAY), peer));
    }

    /// Compares with a member as soon as it may.
    pub(crate) fn hurry(&mut self, peer: Peer, now: Moment) {
        let earliest = self.last.map_or(now, |last| last + DELAY);
        self.due = Some((earliest.max(now), peer));
    }

    pub(crate) fn deadline(&self) -> Option<Moment> {
        let absence = self.absence.as_ref().map(|absence| absence.until);
        self.due.map(|(due, _)| due).into_iter().chain(absence).min()
    }
}

impl Mesh {
    /// This node knows everything that there is.
    pub(crate) fn note_synced(&mut self) {
        if !self.comparisons.is_synced {
            self.comparisons.is_synced = true;
            self.ring.take_stock(&mut self.env);
            self.env.report(Output::Synced);
        }
        self.env.rumors.is_quiet = !self.comparisons.is_current();
    }

    /// Another node is heard. If that is the first time in a week, others may know better what there is.
    pub(crate) fn note_presence(&mut self) {
        let now = self.env.now;
        let was_away = now.wall_ms.saturating_sub(self.heard.ms) >= WEEK_MS;
        let has_others = self.ring.table.lives().keys().any(|peer| *peer != self.me);
        self.heard.ms = now.wall_ms;
        if was_away && has_others && self.comparisons.absence.is_none() {
            let search = if self.comparisons.has_met { SEARCH } else { SEARCH_AFTER_START };
            let until = now.moment + search;
            self.comparisons.absence = Some(Absence { until, taken: BTreeSet::new() });
            self.env.rumors.is_quiet = true;
        }
        self.comparisons.has_met = true;
    }

    /// Compares with a member if that is due.
    pub(crate) fn advance_comparison(&mut self) {
        let now = self.env.now.moment;
        if self.comparisons.absence.take_if(|absence| absence.until <= now).is_some() {
            // All of them were away.
            self.note_synced();
        }
        let is_new = !self.comparisons.is_current();
        if is_new && self.comparisons.due.is_none() {
            self.look_for_everything();
        }
        let Some((_, peer)) = self.comparisons.due.take_if(|(due, _)| *due <= now) else { return };
        self.comparisons.last = Some(now);
        let hashes = self.records.hashes().with(self.ring.table.hashes());
        let hashes = match &self.comparisons.absence {
            Some(absence) => hashes.only(&absence.taken),
            None => hashes,
        };
        let salt = self.env.random.number();
        self.env.tell(vec![peer], Message::Compare { salt, digests: hashes.digests(salt), is_new });
        if is_new {
            // That one may not know everything either.
            self.look_for_everything();
        }
    }

    /// Compares with any member soon.
    fn look_for_everything(&mut self) {
        let members = self.ring.table.lives().iter().filter(|(_, life)| life.run.is_member);
        let others = members.map(|(peer, _)| *peer).filter(|peer| *peer != self.me);
        let member = self.env.random.choose(1, others).pop().filter(|_| self.ring.is_on_record());
        if let Some(member) = member {
            self.comparisons.hurry(member, self.env.now.moment);
        }
    }

    /// Another node tells what it knows.
    pub(crate) fn hear_compare(&mut self, from: Sender, salt: u64, digests: &[u8], is_new: bool) {
        if !self.comparisons.is_current() {
            return;
        }
        let hashes = self.records.hashes().with(self.ring.table.hashes());
        let Some(differing) = hashes.differing(salt, digests) else {
            self.env.drops.malformed += 1;
            return;
        };
        let answer = if is_new {
            let buckets = self.records.limit(&differing, MAX_CONTENTS);
            let changes = self.changes_where(|bucket, _| buckets.contains(&bucket));
            let is_all = buckets.len() == differing.len();
            Message::Contents { buckets: buckets.into_iter().collect(), changes, is_all }
        } else if differing.is_empty() {
            return;
        } else {
            let items = self.items_in(&differing).into_iter().collect();
            Message::Items { buckets: differing.into_iter().collect(), items }
        };
        self.env.reply(from, answer);
    }

    /// Another node says in what both differ.
    pub(crate) fn hear_items(&mut self, from: Sender, buckets: &[u8], items: Vec<u64>) {
        if !self.comparisons.is_current() {
            return;
        }
        let buckets: BTreeSet<u8> = buckets.iter().copied().collect();
        let (own, theirs) = (self.items_in(&buckets), items.into_iter().collect::<BTreeSet<u64>>());
        let wanted: Vec<u64> = theirs.difference(&own).copied().take(MAX_ITEMS).collect();
        let missing: BTreeSet<u64> = own.difference(&theirs).copied().take(MAX_ITEMS).collect();
        if !wanted.is_empty() {
            self.env.reply(from, Message::Want(wanted));
        }
        if !missing.is_empty() {
            self.push(from, &missing);
        }
    }

    /// Another node lacks something.
    pub(crate) fn hear_want(&mut self, from: Sender, items: Vec<u64>) {
        let items: BTreeSet<u64> = items.into_iter().take(MAX_ITEMS).collect();
        if self.comparisons.is_current() {
            self.push(from, &items);
        }
    }

    /// Gives another node what it lacks, as far as that fits a message. The rest comes with the next comparisons.
    fn push(&mut self, to: Sender, items: &BTreeSet<u64>) {
        let Changes { facts, records } = self.changes_where(|_, item| items.contains(&item));
        let mut total = 0;
        let fits = |record: &Record| {
            let is_first = total == 0;
            total += record.size();
            is_first || total <= MAX_CONTENTS
        };
        let records = records.into_iter().take_while(fits).collect();
        self.env.reply(to, Message::Push(Changes { facts, records }));
    }

    /// The hashes of everything in these buckets.
    fn items_in(&self, buckets: &BTreeSet<u8>) -> BTreeSet<u64> {
        let all = self.ring.table.items().chain(self.records.items());
        all.filter(|(bucket, _)| buckets.contains(bucket)).map(|(_, item)| item).collect()
    }

    fn changes_where(&self, is_wanted: impl Fn(u8, u64) -> bool) -> Changes {
        Changes {
            facts: self.ring.table.facts_where(&is_wanted),
            records: self.records.records_where(&is_wanted, self.env.now.wall_ms),
        }
    }

    /// Takes in everything that another node has in these buckets. If this node is new or was away, that is what there is.
    pub(crate) fn hear_contents(&mut self, from: Peer, buckets: &[u8], changes: Changes, is_all: bool) {
        let keys: BTreeSet<String> = changes.records.iter().map(|record| record.key.clone()).collect();
        self.take_changes(changes);
        if self.comparisons.is_current() {
            return;
        }
        if let Some(absence) = &mut self.comparisons.absence {
            let mut taken: BTreeSet<u8> = buckets.iter().copied().collect();
            if is_all {
                // It has nothing in the others.
                taken.extend((0..=u8::MAX).filter(|bucket| !absence.taken.contains(bucket)));
            }
            self.records.remove_unknown(&taken, &keys, self.own.node, self.shared.ms, &mut self.env);
            absence.taken.extend(taken);
        }
        if is_all {
            self.comparisons.absence = None;
            self.note_synced();
        } else {
            self.comparisons.due = Some((self.env.now.moment, from));
        }
    }

    /// Takes in news.
    pub(crate) fn take_changes(&mut self, Changes { facts, records }: Changes) {
        self.ring.merge(facts, Spread::Now, &mut self.env);
        for record in records {
            self.records.merge(record, self.own.node, &self.ring.table, &mut self.env);
        }
    }
}
