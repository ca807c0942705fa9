//! Numbers go from node to node: whoever needs some asks, and whoever has some to spare gives.
//!
//! The giver erases its right before the gift leaves. A gift answers one question, and is taken as long as that is open: so no
//! number has two nodes, whatever is lost, late or repeated. A gift that nobody takes is found by the next recount.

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

/// A node without any numbers asks for this part of all.
const FIRST_SHARE: u16 = 16;
/// How often a member is asked before the next one is.
const TRIES: u32 = 2;
/// How long to rest when nobody has anything, at first and at last.
const FIRST_REST: Moment = Moment::from_secs(5);
const LONGEST_REST: Moment = Moment::from_secs(60);

/// What this node wants of others, and what it gave them.
#[derive(Debug, Default)]
pub(super) struct Demand {
    question: Option<Question>,
    /// Nothing is asked before this.
    rest: Moment,
    rests: u32,
    /// When members were last asked in vain, and what [`super::table::Table::openings`] was then.
    failed: Moment,
    openings: u64,
    /// Everybody has answered, and nobody has anything.
    is_full: bool,
    due: Option<Moment>,
    /// The last question of each node that was answered by a gift, and the gift.
    given: BTreeMap<Peer, (u64, Vec<Extent>)>,
}

/// A question that is open.
#[derive(Debug)]
struct Question {
    number: u64,
    below: u16,
    /// Who is asked now, how often it was, and until when it may answer.
    asked: Option<Peer>,
    tries: u32,
    due: Moment,
    /// How many numbers those have who cannot spare any. One that does not answer counts as having none.
    answers: BTreeMap<Peer, u16>,
}

impl Demand {
    /// Takes no gift for what was asked so far.
    pub(super) fn close(&mut self) {
        self.question = None;
    }

    pub(super) fn deadline(&self) -> Option<Moment> {
        self.due
    }
}

impl Ring {
    /// Whether a claim waits although all numbers have their nodes, and none can be spared.
    pub(crate) fn is_full(&self) -> bool {
        self.demand.is_full && !self.claims.is_empty()
    }

    /// Below which number this node needs another one, if it does: for a claim, or because it uses all that it has.
    pub(super) fn need(&self) -> Option<u16> {
        let free = self.free();
        let lacks = |below: &u16| free.and(&Numbers::below(*below)).is_empty();
        let claimed = self.claims.iter().map(|claim| claim.below).filter(lacks).min();
        let is_short = free.is_empty() && !self.rights.used.is_empty();
        claimed.or_else(|| is_short.then(|| self.reach()))
    }

    /// The numbers that this node uses are below this: its pools may have no others.
    fn reach(&self) -> u16 {
        let last = self.rights.used.iter().last().unwrap_or_default();
        (last + 1).checked_next_power_of_two().unwrap_or(NUMBERS).min(NUMBERS)
    }

    /// Asks members for numbers, one after the other, beginning with the one that has most.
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
                return self.note_search(&question, env);
            };
            if question.asked.is_none() {
                (question.asked, question.tries) = (Some(owner), 0);
            }
            let Question { number, tries, .. } = question;
            let below = question.below;
            let most = match self.rights.mine.and(&Numbers::below(below)).count() {
                0 => (below / FIRST_SHARE).max(1),
                held => held,
            };
            let (run, promised) = (self.rights.run, self.rights.promised);
            env.ask(owner, RingMessage::Ask { question: number, run, most, below, promised }, tries);
            question.due = now + pause(tries);
            question.tries += 1;
        }
        self.demand.due = Some(question.due);
        self.demand.question = Some(question);
    }

    /// Until when nothing is asked. If pods wait and others have given something up since, the rest is as short as the first one.
    fn rest(&self) -> Moment {
        let Demand { rest, failed, openings, .. } = self.demand;
        let has_chance = !self.claims.is_empty() && openings != self.table.openings();
        if has_chance { rest.min(failed + FIRST_REST) } else { rest }
    }

    /// The member with most numbers that was not asked yet.
    fn next_owner(&self, question: &Question) -> Option<Peer> {
        let is_open = |(peer, _): &(Peer, u16)| {
            *peer != self.me && !question.answers.contains_key(peer) && self.table.life(peer).is_some()
        };
        // Nodes that ask at the same time begin with different ones.
        let rank = |(peer, held): &(Peer, u16)| (*held, mix(&[question.number, peer.number()]));
        self.table.owned(question.below).into_iter().filter(is_open).max_by_key(rank).map(|(peer, _)| peer)
    }

    /// Everybody was asked in vain. If some numbers are nobody's, a recount finds them.
    fn note_search(&mut self, question: &Question, env: &mut Env) {
        let held = self.rights.mine.and(&Numbers::below(question.below)).count();
        let all: u32 = question.answers.values().chain([&held]).copied().map(u32::from).sum();
        self.demand.is_full = all >= u32::from(question.below);
        if !self.demand.is_full {
            self.recounts.plan(env);
        }
        let rest = FIRST_REST * 2_u32.pow(self.demand.rests.min(8));
        (self.demand.failed, self.demand.openings) = (env.now.moment, self.table.openings());
        self.demand.rest = env.now.moment + rest.min(LONGEST_REST);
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
        // A node that this one does not know yet asks again.
        let is_gone = self.table.gone(&from.peer).is_some_and(|gone| gone >= run);
        if is_gone || self.table.life(&from.peer).is_none() {
            return;
        }
        let given = self.demand.given.get(&from.peer);
        if let Some((_, map)) = given.filter(|(answered, _)| *answered == question) {
            let map = map.clone();
            return env.answer(from, RingMessage::Gift { question, map });
        }
        // The receiver does not take what was not counted in the last recount that it knows. Until the next one, these numbers are
        // as good as lost.
        let is_counted = |number: &u16| self.table.entry(*number).recount >= promised;
        let counted = self.rights.mine.and(&Numbers::below(below));
        let counted: Numbers = counted.iter().filter(is_counted).collect();
        let spare = self.rights.spare().and(&counted);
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
