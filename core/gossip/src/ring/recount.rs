//! Counting again who has which number, to find those that nobody has: after a node was forgotten, or when nobody has any to
//! give.
//!
//! Every member says for good what it has, and takes nothing that was given before. What nobody claims belongs to the node that
//! counts. If somebody does not answer, the recount waits, and costs nothing: all go on with what they have.

use std::collections::BTreeMap;

use super::message::{Place, RingMessage};
use super::numbers::Numbers;
use super::rights::Lent;
use super::state::Ring;
use super::table::{Entry, Facts, Recount, extents};
use crate::env::{Env, Sender, Writes, pause};
use crate::life::{Life, Peer, Run};
use crate::rumor::Spread;
use crate::{Moment, NUMBERS};

/// A recount begins within this time, so that those who need one at the same time do not chase each other.
const SPAN: Moment = Moment::from_secs(5);
/// Who has answered a recount leaves it this time to end.
const COURTESY: Moment = Moment::from_secs(30);

/// The recount of this node, and the next one.
#[derive(Debug, Default)]
pub(super) struct Recounts {
    count: Option<Count>,
    planned: Option<Moment>,
    /// None begins before this.
    rest: Moment,
    /// The highest one that others told of.
    highest: u64,
}

/// A recount that this node has begun.
#[derive(Debug)]
struct Count {
    question: u64,
    recount: Recount,
    /// The nodes that were forgotten when it began. If another one is, it begins again: that one's answer may be missing.
    farewells: u64,
    /// The lives that have answered.
    answered: BTreeMap<Peer, Run>,
    /// Addresses that pods of others have in numbers of which nothing is known yet.
    guests: BTreeMap<Place, Peer>,
    tries: u32,
    due: Moment,
    since: Moment,
}

impl Recounts {
    /// Has a recount begin soon.
    pub(super) fn plan(&mut self, env: &mut Env) {
        let soon = env.now.moment + env.random.time(SPAN);
        self.planned.get_or_insert(soon.max(self.rest));
    }

    /// No recount begins before this.
    pub(super) fn rest_until(&mut self, time: Moment) {
        self.rest = self.rest.max(time);
        self.planned = self.planned.map(|planned| planned.max(self.rest));
    }

    /// Gives the current one up.
    pub(super) fn abandon(&mut self) {
        self.count = None;
    }

    pub(super) fn deadline(&self) -> Option<Moment> {
        self.planned.into_iter().chain(self.count.as_ref().map(|count| count.due)).min()
    }
}

impl Ring {
    /// Begins what is due, and asks those again that have not answered.
    pub(super) fn count(&mut self, env: &mut Env) {
        let now = env.now.moment;
        if !self.is_member() {
            self.recounts.planned = None;
            return;
        }
        if self.recounts.count.as_ref().is_some_and(|count| count.farewells != self.table.farewells()) {
            self.recounts.abandon();
            self.recounts.plan(env);
        }
        if self.recounts.planned.is_some_and(|planned| planned <= now) {
            self.recounts.planned = None;
            if self.recounts.count.is_none() && (self.need().is_some() || self.has_orphans()) {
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
        // Gossip may have confirmed the last answer.
        self.end_count(env);
    }

    /// Whether a number is said to belong to a node that was forgotten.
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
            farewells: self.table.farewells(),
            answered: BTreeMap::from([(self.me, self.rights.run)]),
            guests: BTreeMap::new(),
            tries: 0,
            due: now,
            since: now,
        });
        env.write(Writes::Durable);
        self.end_count(env);
    }

    /// Ends the recount once every member has answered: what nobody has said to have is this node's.
    fn end_count(&mut self, env: &mut Env) {
        let has_all = |count: &mut Count| {
            count.farewells == self.table.farewells()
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
            // Who counts must not know of a life, or of one that was forgotten, that this node does not know.
            None if self.table.runs() != runs => return env.answer(from, RingMessage::AskRuns { question }),
            None => {}
            Some(facts) => self.merge(facts, Spread::Now, env),
        }
        // It may have heard only now that it was forgotten.
        if env.now.moment < self.knows_guests_from {
            return;
        }
        if promised < recount {
            self.recounts.abandon();
            self.recounts.rest_until(env.now.moment + COURTESY);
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

    /// The members that a recount waits for, and for how long.
    pub(crate) fn missing_answers(&self, now: Moment) -> (Vec<&Life>, Moment) {
        let Some(count) = &self.recounts.count else { return (Vec::new(), Moment::ZERO) };
        let missing = self.table.lives().iter().filter(|(peer, life)| !count.has(peer, life));
        (missing.map(|(_, life)| life).collect(), now.saturating_sub(count.since))
    }
}

impl Count {
    /// Whether a node has answered in this life.
    fn has(&self, peer: &Peer, life: &Life) -> bool {
        self.answered.get(peer) == Some(&life.run)
    }
}
