//! Anti-entropy: two nodes whose hashes differ find the differing items, and send each other the missing ones.
//!
//! A new node receives the full state. So does a node that was offline for longer than deletions are remembered. It adopts the
//! other nodes' state before it gossips anything, and keeps only those of its objects that they may never have seen.

use std::collections::BTreeSet;

use crate::env::Sender;
use crate::life::Peer;
use crate::mesh::Mesh;
use crate::rumor::Spread;
use crate::wire::{Changes, Message};
use crate::{Moment, Output};

/// How long to wait for gossip to arrive before starting a comparison. The next constant is the minimum interval between
/// comparisons.
const DELAY: Moment = Moment::from_millis(300);
const MIN_COMPARE_INTERVAL: Moment = Moment::from_secs(1);
/// Maximum number of record bytes in one message. The next constant limits the number of items that are requested or pushed at
/// once.
const MAX_CONTENTS: usize = 1 << 20;
const MAX_ITEMS: usize = 4096;
/// After a node has been offline this long, its state could restore deleted objects, because deletions are no longer
/// remembered.
const WEEK_MS: u64 = 7 * 24 * 3600 * 1000;
/// How long a node that was offline searches for an up-to-date member. If all members were offline, those whose agent kept
/// running give up first, and restarted ones then synchronize from them.
const SYNC_SEARCH_TIMEOUT: Moment = Moment::from_secs(30);
const SYNC_SEARCH_TIMEOUT_AFTER_START: Moment = Moment::from_secs(60);
/// How long a returning member may take to synchronize with the others.
const CATCH_UP_TIME: Moment = Moment::from_secs(120);

/// The state of this node's synchronization with other members.
#[derive(Debug, Default)]
pub(crate) struct Comparisons {
    /// True once this node has received the full state.
    is_synced: bool,
    absence: Option<Absence>,
    /// True if this node has received a message from another node since the agent started.
    has_met: bool,
    due: Option<(Moment, Peer)>,
    last: Option<Moment>,
    /// The last time that a member returned or was seen for the first time.
    last_arrival: Option<Moment>,
}

/// The state of a node that was offline for too long to know which records were deleted.
#[derive(Debug)]
struct Absence {
    /// The time at which the node stops searching for an up-to-date member.
    until: Moment,
    /// The buckets whose contents the node has already adopted from other members.
    taken: BTreeSet<u8>,
}

impl Comparisons {
    /// Returns true if this node's state is up to date, so that it may share the state with other nodes.
    pub(crate) fn is_current(&self) -> bool {
        self.is_synced && self.absence.is_none()
    }

    /// Returns true if this node is up to date, and every live member has had enough time to synchronize.
    pub(crate) fn is_steady(&self, now: Moment) -> bool {
        self.is_current() && self.last_arrival.is_none_or(|arrival| arrival + CATCH_UP_TIME <= now)
    }

    /// Records that a member has appeared or returned, and schedules a comparison with it.
    pub(crate) fn greet(&mut self, peer: Peer, now: Moment) {
        self.last_arrival = Some(now);
        self.plan(peer, now);
    }

    /// Schedules a comparison with a member after a short delay, unless a comparison is already scheduled.
    pub(crate) fn plan(&mut self, peer: Peer, now: Moment) {
        let earliest = self.last.map_or(now, |last| last + MIN_COMPARE_INTERVAL);
        self.due.get_or_insert((earliest.max(now + DELAY), peer));
    }

    /// Schedules a comparison with a member as early as the rate limit allows, replacing any scheduled one.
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
    /// Records that this node has the full state, and reports that to the agent the first time.
    pub(crate) fn note_synced(&mut self) {
        if !self.comparisons.is_synced {
            self.comparisons.is_synced = true;
            self.ring.mark_synchronized(&mut self.env);
            self.env.report(Output::Synced);
        }
        self.env.rumors.is_quiet = !self.comparisons.is_current();
    }

    /// Records contact with another node. After a week without contact, this node treats its own state as outdated.
    pub(crate) fn note_presence(&mut self) {
        let now = self.env.now;
        let was_away = now.wall_ms.saturating_sub(self.heard.ms) >= WEEK_MS;
        let has_others = self.ring.table.lives().keys().any(|peer| *peer != self.me);
        self.heard.ms = now.wall_ms;
        if was_away && has_others && self.comparisons.absence.is_none() {
            let search =
                if self.comparisons.has_met { SYNC_SEARCH_TIMEOUT } else { SYNC_SEARCH_TIMEOUT_AFTER_START };
            let until = now.moment + search;
            self.comparisons.absence = Some(Absence { until, taken: BTreeSet::new() });
            self.env.rumors.is_quiet = true;
        }
        self.comparisons.has_met = true;
    }

    /// Starts the scheduled comparison if it is due.
    pub(crate) fn advance_comparison(&mut self) {
        let now = self.env.now.moment;
        if self.comparisons.absence.take_if(|absence| absence.until <= now).is_some() {
            // No up-to-date member was found, so assume that all members were offline and keep the local state.
            self.note_synced();
        }
        let is_new = !self.comparisons.is_current();
        if is_new && self.comparisons.due.is_none() {
            self.schedule_full_sync();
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
            // That member may not be up to date either, so schedule another attempt.
            self.schedule_full_sync();
        }
    }

    /// Schedules a comparison with a random member, to obtain the full state.
    fn schedule_full_sync(&mut self) {
        let members = self.ring.table.lives().iter().filter(|(_, life)| life.run.is_member);
        let others = members.map(|(peer, _)| *peer).filter(|peer| *peer != self.me);
        let member = self.env.random.choose(1, others).pop().filter(|_| self.ring.is_registered());
        if let Some(member) = member {
            self.comparisons.hurry(member, self.env.now.moment);
        }
    }

    /// Handles another node's bucket digests. Replies with the item hashes of the differing buckets, or with their contents if
    /// that node is new.
    pub(crate) fn handle_compare(&mut self, from: Sender, salt: u64, digests: &[u8], is_new: bool) {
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

    /// Handles another node's item hashes for the differing buckets. Requests the items that this node lacks, and pushes those
    /// that the sender lacks.
    pub(crate) fn handle_items(&mut self, from: Sender, buckets: &[u8], items: Vec<u64>) {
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

    /// Handles another node's request for the items that it lacks.
    pub(crate) fn handle_want(&mut self, from: Sender, items: Vec<u64>) {
        let items: BTreeSet<u64> = items.into_iter().take(MAX_ITEMS).collect();
        if self.comparisons.is_current() {
            self.push(from, &items);
        }
    }

    /// Sends the given items to another node, as many as fit into one message. Later comparisons transfer the rest.
    fn push(&mut self, to: Sender, items: &BTreeSet<u64>) {
        let facts = self.ring.table.facts_where(|_, item| items.contains(&item));
        let records = self.records.whole_changes(items, MAX_CONTENTS, self.env.now.wall_ms);
        self.env.reply(to, Message::Push(Changes { facts, records }));
    }

    /// Returns the hashes of all items in the given buckets.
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

    /// Merges another node's full contents of the given buckets. If this node is new or was offline, it treats them as
    /// authoritative.
    pub(crate) fn handle_contents(&mut self, from: Peer, buckets: &[u8], changes: Changes, is_all: bool) {
        let keys: BTreeSet<String> = changes.records.iter().map(|record| record.key.clone()).collect();
        self.take_changes(changes);
        if self.comparisons.is_current() {
            return;
        }
        if let Some(absence) = &mut self.comparisons.absence {
            let mut taken: BTreeSet<u8> = buckets.iter().copied().collect();
            if is_all {
                // The sender has no items in the remaining buckets.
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

    /// Merges ring facts and records received from another node.
    pub(crate) fn take_changes(&mut self, Changes { facts, records }: Changes) {
        self.ring.merge(facts, Spread::Now, &mut self.env);
        for record in records {
            self.records.merge(record, self.own.node, &self.ring.table, &mut self.env);
        }
    }
}
