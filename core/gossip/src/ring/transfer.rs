//! Transfer of block numbers between nodes. A node that needs numbers asks for them, and a node that has spare numbers sends
//! some as a *gift*.
//!
//! The giver durably gives up its ownership before it sends the gift. A gift answers one request, and is accepted only while
//! that request is open. So no number ever has two owners, even if messages are lost, delayed or duplicated. The next recount
//! recovers a gift that was never accepted.

use std::collections::BTreeMap;

use super::message::RingMessage;
use super::numbers::Numbers;
use super::state::Ring;
use super::table::{Entry, Extent, Recount, extents};
use crate::env::{Env, Sender, Writes, pause};
use crate::hash::mix;
use crate::life::{Peer, Run};
use crate::rumor::Spread;
use crate::{Moment, NUMBERS};

/// A node asks for at least 1/16 of the usable range. After a reboot, it owns only one block number.
const FIRST_SHARE_DIVISOR: u16 = 16;
/// Number of requests sent to one member before the next member is asked.
const TRIES: u32 = 2;
/// Initial and maximum backoff after no member could spare a block number.
const FIRST_BACKOFF: Moment = Moment::from_secs(5);
const MAX_BACKOFF: Moment = Moment::from_secs(60);

/// The state of this node's requests for block numbers, and of its transfers to other nodes.
#[derive(Debug, Default)]
pub(super) struct Demand {
    question: Option<Question>,
    /// The end of the backoff. No request starts before this time.
    rest: Moment,
    rests: u32,
    /// When the last search for block numbers failed, and the value of [`super::table::Table::openings`] at that time.
    failed: Moment,
    openings: u64,
    /// True if the last search found that every block number has an owner and none can be spared.
    is_full: bool,
    due: Option<Moment>,
    /// For each node, the id of its last granted request and the block numbers granted. A repeated request gets the same
    /// answer.
    given: BTreeMap<Peer, (u64, Vec<Extent>)>,
}

/// An open request for block numbers.
#[derive(Debug)]
struct Question {
    number: u64,
    below: u16,
    /// The member that is being asked, the number of attempts so far, and the deadline for its answer.
    asked: Option<Peer>,
    tries: u32,
    due: Moment,
    /// For each member that cannot spare any block numbers, how many it owns. A member that does not answer counts as owning
    /// none.
    answers: BTreeMap<Peer, u16>,
}

impl Demand {
    /// Cancels the open request, so that late answers to it are not accepted.
    pub(super) fn close(&mut self) {
        self.question = None;
    }

    pub(super) fn deadline(&self) -> Option<Moment> {
        self.due
    }
}

impl Ring {
    /// Returns true if the agent is waiting for a block number, but all numbers have owners and none can be spared.
    pub(crate) fn is_full(&self) -> bool {
        self.demand.is_full && !self.claims.is_empty()
    }

    /// If this node needs another block number, returns the exclusive upper limit for it. A number is needed if a request of
    /// the agent cannot be served, or if all owned numbers are in use.
    pub(super) fn need(&self) -> Option<u16> {
        let free = self.free();
        let lacks = |below: &u16| free.and(&Numbers::below(*below)).is_empty();
        let claimed = self.claims.iter().map(|claim| claim.below).filter(lacks).min();
        let is_short = free.is_empty() && !self.rights.used.is_empty();
        claimed.or_else(|| is_short.then(|| self.reach()))
    }

    /// Returns the smallest power of two above all block numbers in use. The node's address pools may have no blocks beyond
    /// that limit.
    fn reach(&self) -> u16 {
        let last = self.rights.used.iter().last().unwrap_or_default();
        (last + 1).checked_next_power_of_two().unwrap_or(NUMBERS).min(NUMBERS)
    }

    /// Asks members for block numbers one at a time, starting with the member that owns the most.
    pub(super) fn ask(&mut self, env: &mut Env) {
        let now = env.now.moment;
        self.demand.due = None;
        if !self.is_member() || !self.rights.knows_all {
            return;
        }
        let Some(below) = self.need() else {
            self.demand.close();
            return;
        };
        if self.demand.question.is_none() {
            let rest = self.rest();
            if now < rest {
                self.demand.due = Some(rest);
                return;
            }
            let (number, answers) = (env.random.number(), BTreeMap::new());
            self.demand.question = Some(Question { number, below, asked: None, tries: 0, due: now, answers });
        }
        let Some(mut question) = self.demand.question.take() else { return };
        if now >= question.due {
            if question.tries >= TRIES
                && let Some(silent) = question.asked.take()
            {
                question.answers.insert(silent, 0);
            }
            let Some(owner) = question.asked.or_else(|| self.next_owner(&question)) else {
                return self.note_failed_search(&question, env);
            };
            if question.asked.is_none() {
                (question.asked, question.tries) = (Some(owner), 0);
            }
            let Question { number, tries, .. } = question;
            let below = question.below;
            let held = self.rights.mine.and(&Numbers::below(below)).count();
            let most = held.max(below / FIRST_SHARE_DIVISOR).max(1);
            let (run, promised) = (self.rights.run, self.rights.promised);
            env.ask(owner, RingMessage::Ask { question: number, run, most, below, promised }, tries);
            question.due = now + pause(tries);
            question.tries += 1;
        }
        self.demand.due = Some(question.due);
        self.demand.question = Some(question);
    }

    /// Returns when the backoff ends. If pods are waiting and numbers may have become free since the last failure, the shortest
    /// backoff applies.
    fn rest(&self) -> Moment {
        let Demand { rest, failed, openings, .. } = self.demand;
        let has_chance = !self.claims.is_empty() && openings != self.table.openings();
        if has_chance { rest.min(failed + FIRST_BACKOFF) } else { rest }
    }

    /// Returns the member that owns the most block numbers among those not asked yet.
    fn next_owner(&self, question: &Question) -> Option<Peer> {
        let is_open = |(peer, _): &(Peer, u16)| {
            *peer != self.me && !question.answers.contains_key(peer) && self.table.life(peer).is_some()
        };
        // Break ties randomly, so that nodes that ask at the same time start with different members.
        let rank = |(peer, held): &(Peer, u16)| (*held, mix(&[question.number, peer.number()]));
        self.table.owned(question.below).into_iter().filter(is_open).max_by_key(rank).map(|(peer, _)| peer)
    }

    /// Backs off after no member could spare a block number. If some numbers have no owner, schedules a recount to recover
    /// them.
    fn note_failed_search(&mut self, question: &Question, env: &mut Env) {
        let held = self.rights.mine.and(&Numbers::below(question.below)).count();
        let all: u32 = question.answers.values().chain([&held]).copied().map(u32::from).sum();
        self.demand.is_full = all >= u32::from(question.below);
        if !self.demand.is_full {
            self.recounts.plan(env);
        }
        let rest = FIRST_BACKOFF * 2_u32.pow(self.demand.rests.min(8));
        (self.demand.failed, self.demand.openings) = (env.now.moment, self.table.openings());
        self.demand.rest = env.now.moment + rest.min(MAX_BACKOFF);
        self.demand.rests += 1;
        self.demand.due = Some(self.demand.rest);
    }

    pub(super) fn hear_ask(
        &mut self,
        from: Sender,
        (question, run): (u64, Run),
        (most, below): (u16, u16),
        promised: Recount,
        env: &mut Env,
    ) {
        // Ignore a removed or unknown sender. A node that this node does not know yet will repeat its request.
        let is_gone = self.table.gone(&from.peer).is_some_and(|gone| gone >= run);
        if is_gone || self.table.life(&from.peer).is_none() {
            return;
        }
        let given = self.demand.given.get(&from.peer);
        if let Some((_, map)) = given.filter(|(answered, _)| *answered == question) {
            let map = map.clone();
            return env.answer(from, RingMessage::Gift { question, map });
        }
        // The requester rejects numbers that were not counted in the latest recount it knows. If sent anyway, they would be
        // lost until the next recount.
        let is_counted = |number: &u16| self.table.entry(*number).recount >= promised;
        let counted = self.rights.mine.and(&Numbers::below(below));
        let counted: Numbers = counted.iter().filter(is_counted).collect();
        // The receiver would not know of this node's pods in a block that the agent has not claimed.
        let with_pods: Numbers = self.guests.iter().map(|place| place.number).collect();
        let spare = self.rights.spare().and(&counted).without(&with_pods);
        let certain = spare.without(&self.rights.found);
        let share = certain.share(most).or_else(|| spare.share(most)).filter(|_| self.is_member());
        let Some(share) = share else {
            return env.answer(from, RingMessage::NoGift { question, held: counted.count() });
        };
        for number in share.clone() {
            let Entry { recount, step, .. } = self.table.entry(number);
            self.rights.mine.remove(number);
            self.rights.found.remove(number);
            self.table.set(number, Entry { recount, step: step.saturating_add(1), owner: from.peer });
            env.rumors.add_number(number, Spread::Now, env.now.moment);
        }
        self.rights.has_given = true;
        let map = extents(share.map(|number| (number, self.table.entry(number))));
        self.demand.given.insert(from.peer, (question, map.clone()));
        env.write(Writes::Durable);
        env.answer(from, RingMessage::Gift { question, map });
    }

    pub(super) fn hear_gift(&mut self, question: u64, map: &[Extent], env: &mut Env) {
        let is_open = self.demand.question.as_ref().is_some_and(|open| open.number == question);
        if !is_open || !self.is_member() {
            return;
        }
        let mut taken = Vec::new();
        for extent in map.iter().filter(|extent| extent.entry.owner == self.me) {
            let is_valid = |number: &u16| {
                extent.entry >= self.table.entry(*number)
                    && extent.entry.recount >= self.rights.promised
                    && !self.rights.mine.contains(*number)
            };
            taken.extend(extent.numbers().filter(is_valid).map(|number| (number, extent.entry)));
        }
        let Some((first, _)) = taken.first().copied() else { return };
        for (number, entry) in taken {
            self.rights.mine.insert(number);
            self.table.set(number, entry);
            env.rumors.add_number(number, Spread::Now, env.now.moment);
        }
        self.rights.home.get_or_insert(first);
        self.demand.close();
        (self.demand.rest, self.demand.rests, self.demand.is_full) = (env.now.moment, 0, false);
        env.write(Writes::Durable);
    }

    pub(super) fn hear_no_gift(&mut self, from: Sender, question: u64, held: u16, env: &mut Env) {
        if let Some(open) = self.demand.question.as_mut().filter(|open| open.number == question) {
            open.answers.insert(from.peer, held);
            if open.asked == Some(from.peer) {
                (open.asked, open.due) = (None, env.now.moment);
            }
        }
    }
}
