//! Recounts, which recover block numbers that have no owner. A recount runs after a node was removed, or when no member can
//! spare a number.
//!
//! Every member durably declares which numbers it owns, and promises to reject transfers that were sent before the recount.
//! Unclaimed numbers go to the node that runs the recount. If a member does not answer, the recount waits, and all nodes keep
//! using the numbers that they own.

use std::collections::BTreeMap;

use super::message::{Place, RingMessage};
use super::numbers::Numbers;
use super::ownership::Lent;
use super::state::Ring;
use super::table::{Entry, Facts, Recount, extents};
use crate::env::{Env, Sender, Writes, pause};
use crate::life::{Life, Peer, Run};
use crate::rumor::Spread;
use crate::{Moment, NUMBERS};

/// Maximum random delay before a recount starts, so that nodes that need one at the same time do not keep superseding each
/// other's recounts.
const START_JITTER: Moment = Moment::from_secs(5);
/// How long a node waits after answering another node's recount before it may start its own.
const HOLDOFF_AFTER_ANSWER: Moment = Moment::from_secs(30);

/// This node's running recount, and the schedule of its next one.
#[derive(Debug, Default)]
pub(super) struct Recounts {
    count: Option<Count>,
    planned: Option<Moment>,
    /// The earliest time at which this node may start a recount.
    rest: Moment,
    /// The highest recount round that other nodes have reported.
    highest: u64,
    /// A block number in which a pod wants an address.
    wanted: Option<u16>,
}

/// A running recount that this node started.
#[derive(Debug)]
struct Count {
    question: u64,
    recount: Recount,
    /// The number of node removals when the recount started. After another removal the recount restarts, because the removed
    /// node's answer may be missing.
    removal_count: u64,
    /// The nodes that have answered, each with the run (incarnation) in which it answered.
    answered: BTreeMap<Peer, Run>,
    /// Borrowed addresses that other nodes' pods use, with the borrower. They may lie in blocks whose owner is not known yet.
    guests: BTreeMap<Place, Peer>,
    tries: u32,
    due: Moment,
    since: Moment,
}

impl Recounts {
    /// Schedules a recount after a short random delay.
    pub(super) fn plan(&mut self, env: &mut Env) {
        let soon = env.now.moment + env.random.time(START_JITTER);
        self.planned.get_or_insert(soon.max(self.rest));
    }

    /// Prevents this node from starting a recount before `time`.
    pub(super) fn rest_until(&mut self, time: Moment) {
        self.rest = self.rest.max(time);
        self.planned = self.planned.map(|planned| planned.max(self.rest));
    }

    /// Aborts the running recount.
    pub(super) fn abandon(&mut self) {
        self.count = None;
    }

    pub(super) fn deadline(&self) -> Option<Moment> {
        self.planned.into_iter().chain(self.count.as_ref().map(|count| count.due)).min()
    }
}

impl Ring {
    /// Starts a scheduled recount if it is due, and repeats the request to members that have not answered.
    pub(super) fn count(&mut self, env: &mut Env) {
        let now = env.now.moment;
        if !self.is_member() {
            self.recounts.planned = None;
            return;
        }
        if self.recounts.count.as_ref().is_some_and(|count| count.removal_count != self.table.removal_count())
        {
            self.recounts.abandon();
            self.recounts.plan(env);
        }
        if self.recounts.planned.is_some_and(|planned| planned <= now) {
            self.recounts.planned = None;
            let is_wanted = self.recounts.wanted.is_some_and(|number| self.has_lost(number));
            if self.recounts.count.is_none() && (is_wanted || self.need().is_some() || self.has_orphans()) {
                self.begin_count(env);
            }
        }
        let Some(mut count) = self.recounts.count.take() else { return };
        if count.due <= now {
            let Count { question, recount, .. } = count;
            let runs = self.table.runs();
            for (peer, _) in self.table.lives().iter().filter(|(peer, life)| !count.has(peer, life)) {
                env.ask(*peer, RingMessage::Count { question, recount, runs, facts: None }, count.tries);
            }
            count.due = now + pause(count.tries);
            count.tries += 1;
        }
        self.recounts.count = Some(count);
        // A membership update received by gossip may have made the last answer valid.
        self.end_count(env);
    }

    /// Schedules a recount if this node lost a block number in a reboot. No node can lend the block's addresses until then.
    pub(super) fn recover(&mut self, number: u16, env: &mut Env) {
        if self.has_lost(number) && self.recounts.count.is_none() {
            self.recounts.wanted = Some(number);
            self.recounts.planned.get_or_insert(env.now.moment.max(self.recounts.rest));
        }
    }

    fn has_lost(&self, number: u16) -> bool {
        self.table.entry(number).owner == self.me && !self.rights.mine.contains(number)
    }

    /// Returns true if a block number is assigned to a node that is no longer in the mesh.
    fn has_orphans(&self) -> bool {
        self.table.entries().any(|(_, entry)| self.table.life(&entry.owner).is_none())
    }

    fn begin_count(&mut self, env: &mut Env) {
        let rounds = self.table.entries().map(|(_, entry)| entry.recount.round);
        let highest = rounds.chain([self.rights.promised.round, self.recounts.highest]).max();
        let recount = Recount { round: highest.unwrap_or_default() + 1, by: self.me };
        self.stamp(recount, env);
        let now = env.now.moment;
        self.recounts.count = Some(Count {
            question: env.random.number(),
            recount,
            removal_count: self.table.removal_count(),
            answered: BTreeMap::from([(self.me, self.rights.run)]),
            guests: BTreeMap::new(),
            tries: 0,
            due: now,
            since: now,
        });
        env.write(Writes::Durable);
        self.end_count(env);
    }

    /// Finishes the recount once every member has answered. This node then takes all unclaimed block numbers.
    fn end_count(&mut self, env: &mut Env) {
        let has_all = |count: &mut Count| {
            count.removal_count == self.table.removal_count()
                && count.recount == self.rights.promised
                && self.table.lives().iter().all(|(peer, life)| count.has(peer, life))
        };
        let Some(Count { recount, guests, .. }) = self.recounts.count.take_if(has_all) else { return };
        let is_free = |number: &u16| self.table.entry(*number).recount < recount;
        let free: Numbers = (0..NUMBERS).filter(is_free).collect();
        for (place, borrower) in guests.into_iter().filter(|(place, _)| free.contains(place.number)) {
            let lent = Lent { borrower, question: 0, network: None };
            self.rights.lent.insert(place, lent);
        }
        self.rights.borrowed.retain(|place, _| !free.contains(place.number));
        self.rights.mine = self.rights.mine.or(&free);
        self.rights.found = self.rights.found.or(&free);
        self.rights.home = self.rights.home.or_else(|| free.without(&self.rights.lent_numbers()).first());
        self.stamp(recount, env);
        for number in 0..NUMBERS {
            env.rumors.add_number(number, Spread::Now, env.now.moment);
        }
        env.write(Writes::Durable);
    }

    pub(super) fn hear_count(
        &mut self,
        from: Sender,
        question: u64,
        recount: Recount,
        runs: u64,
        facts: Option<Facts>,
        env: &mut Env,
    ) {
        if self.rights.since.is_none() || env.now.moment < self.knows_guests_from {
            return;
        }
        let promised = self.rights.promised;
        if promised > recount {
            return env.answer(from, RingMessage::Outnumbered { question, promised });
        }
        match facts {
            // Before answering, this node must learn every run and every removal that the counting node knows.
            None if self.table.runs() != runs => return env.answer(from, RingMessage::AskRuns { question }),
            None => {}
            Some(facts) => self.merge(facts, Spread::Now, env),
        }
        // The merge may have revealed that this node was removed. The agent then needs time to report its borrowed addresses
        // again.
        if env.now.moment < self.knows_guests_from {
            return;
        }
        if promised < recount {
            self.recounts.abandon();
            self.recounts.rest_until(env.now.moment + HOLDOFF_AFTER_ANSWER);
        }
        self.stamp(recount, env);
        env.write(Writes::Durable);
        let is_counted = |(_, entry): &(u16, &Entry)| entry.recount >= recount;
        let map = extents(self.table.entries().filter(is_counted).map(|(number, entry)| (number, *entry)));
        let facts = (self.table.runs() != runs).then(|| self.table.all_runs());
        let guests = self.guests.iter().copied().collect();
        let run = self.rights.run;
        env.answer(from, RingMessage::Counted { question, run, facts, map, guests });
    }

    pub(super) fn hear_ask_runs(&mut self, from: Sender, question: u64, env: &mut Env) {
        if let Some(count) = self.recounts.count.as_ref().filter(|count| count.question == question) {
            let (runs, facts) = (self.table.runs(), Some(self.table.all_runs()));
            env.answer(from, RingMessage::Count { question, recount: count.recount, runs, facts });
        }
    }

    pub(super) fn hear_counted(
        &mut self,
        from: Sender,
        question: u64,
        run: Run,
        facts: Facts,
        guests: Vec<Place>,
        env: &mut Env,
    ) {
        if self.recounts.count.as_ref().is_none_or(|count| count.question != question) {
            return;
        }
        self.merge(facts, Spread::Later, env);
        if let Some(count) = &mut self.recounts.count {
            count.answered.insert(from.peer, run);
            count.guests.extend(guests.into_iter().map(|place| (place, from.peer)));
            self.end_count(env);
        }
    }

    pub(super) fn hear_outnumbered(&mut self, question: u64, promised: Recount, env: &mut Env) {
        if self.recounts.count.take_if(|count| count.question == question).is_some() {
            self.recounts.highest = promised.round;
            self.recounts.plan(env);
        }
    }

    /// Returns the members that have not answered the running recount, and how long the recount has waited.
    pub(crate) fn missing_answers(&self, now: Moment) -> (Vec<&Life>, Moment) {
        let Some(count) = &self.recounts.count else { return (Vec::new(), Moment::ZERO) };
        let missing = self.table.lives().iter().filter(|(peer, life)| !count.has(peer, life));
        (missing.map(|(_, life)| life).collect(), now.saturating_sub(count.since))
    }
}

impl Count {
    /// Returns true if the node has answered in its current run (incarnation).
    fn has(&self, peer: &Peer, life: &Life) -> bool {
        self.answered.get(peer) == Some(&life.run)
    }
}
