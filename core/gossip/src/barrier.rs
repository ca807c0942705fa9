//! Barriers: one node wants to know when all members that live have every object in their kernels.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use tartan_model::NodeId;

use crate::env::{Sender, Writes, pause};
use crate::life::Peer;
use crate::mesh::Mesh;
use crate::wire::Message;
use crate::{Answer, Moment, Output};

/// How long the members may take: longer than each of them tries to get there.
const PATIENCE: Moment = Moment::from_secs(15);

/// Barriers that are open.
#[derive(Debug, Default)]
pub(crate) struct Barriers {
    /// Those of this node.
    own: BTreeMap<u64, Barrier>,
    /// Those of others that the agent has to answer.
    asked: BTreeMap<u64, Sender>,
    /// What it has answered, as the answer may get lost.
    answered: BTreeMap<u64, (Vec<String>, Moment)>,
}

#[derive(Debug)]
struct Barrier {
    ticket: u64,
    members: BTreeSet<Peer>,
    answers: BTreeMap<Peer, Vec<String>>,
    tries: u32,
    due: Moment,
    until: Moment,
}

impl Barriers {
    pub(crate) fn deadline(&self) -> Option<Moment> {
        self.own.values().map(|barrier| barrier.due.min(barrier.until)).min()
    }
}

impl Mesh {
    /// Asks all members that live, this one included.
    pub(crate) fn begin_barrier(&mut self, ticket: u64) {
        let now = self.env.now.moment;
        // They need the latest objects first.
        self.env.rumors.hurry(now);
        let members = self.members.living().chain([self.me]).collect();
        let number = self.env.random.number();
        let (answers, until) = (BTreeMap::new(), now + PATIENCE);
        self.barriers.own.insert(number, Barrier { ticket, members, answers, tries: 0, due: now, until });
        self.ask_agent(number);
    }

    /// Ends the barriers that everybody has answered, and asks the others again.
    pub(crate) fn advance_barriers(&mut self) {
        if self.barriers.own.is_empty() {
            return;
        }
        let now = self.env.now.moment;
        let living: BTreeSet<Peer> = self.members.living().chain([self.me]).collect();
        let mut open = BTreeMap::new();
        for (number, mut barrier) in mem::take(&mut self.barriers.own) {
            // A member that has died meanwhile is not waited for. The outcome names it.
            let missing = barrier.members.iter().filter(|peer| !barrier.answers.contains_key(*peer));
            let missing: Vec<Peer> = missing.filter(|peer| living.contains(*peer)).copied().collect();
            if missing.is_empty() || barrier.until <= now {
                let answer = self.outcome(&barrier, &missing);
                self.env.report(Output::Answered { ticket: barrier.ticket, answer: Ok(answer) });
                continue;
            }
            if barrier.due <= now {
                let objects = self.records.objects();
                for peer in missing.into_iter().filter(|peer| *peer != self.me) {
                    let to = Sender { peer, is_relayed: barrier.tries > 0 };
                    self.env.reply(to, Message::Barrier { barrier: number, objects });
                }
                barrier.due = now + pause(barrier.tries);
                barrier.tries += 1;
            }
            open.insert(number, barrier);
        }
        self.barriers.own = open;
    }

    fn outcome(&self, barrier: &Barrier, missing: &[Peer]) -> Answer {
        let name = |peer: &Peer| {
            let life = self.ring.table.life(peer);
            life.map_or_else(|| format!("node {peer}"), |life| life.name.to_string())
        };
        let unsettled = barrier.answers.iter().filter(|(_, reasons)| !reasons.is_empty());
        let unsettled = unsettled.map(|(peer, reasons)| format!("{}: {}", name(peer), reasons.join(", ")));
        let silence =
            |peer: &Peer| format!("{}: it has not answered within {} s", name(peer), PATIENCE.as_secs());
        let late: Vec<String> = unsettled.chain(missing.iter().map(silence)).collect();
        let is_absent = |peer: &Peer| !barrier.answers.contains_key(peer) && !missing.contains(peer);
        let absent = self.ring.table.lives().iter().filter(|(peer, _)| is_absent(peer));
        let absent: Vec<NodeId> = absent.map(|(_, life)| life.node).collect();
        if late.is_empty() && absent.is_empty() { Answer::Done } else { Answer::Unsettled { late, absent } }
    }

    /// Another node asks.
    pub(crate) fn hear_barrier(&mut self, from: Sender, number: u64, objects: u64) {
        let now = self.env.now.moment;
        self.barriers.answered.retain(|_, (_, time)| now < *time + PATIENCE);
        if let Some((reasons, _)) = self.barriers.answered.get(&number) {
            let reasons = reasons.clone();
            self.env.reply(from, Message::Settled { barrier: number, reasons });
        } else if self.records.objects() != objects {
            // It is asked again when it has them.
            self.comparisons.hurry(from.peer, now);
        } else if self.barriers.asked.insert(number, from).is_none() {
            self.ask_agent(number);
        }
    }

    /// Asks the agent once the objects are written: what it confirms must still be in force after its restart.
    fn ask_agent(&mut self, number: u64) {
        self.env.write(Writes::Now);
        self.env.report(Output::BarrierAsked(number));
    }

    /// The agent answers.
    pub(crate) fn settle_barrier(&mut self, number: u64, reasons: Vec<String>) {
        if let Some(barrier) = self.barriers.own.get_mut(&number) {
            barrier.answers.insert(self.me, reasons);
        } else if let Some(from) = self.barriers.asked.remove(&number) {
            self.barriers.answered.insert(number, (reasons.clone(), self.env.now.moment));
            self.env.reply(from, Message::Settled { barrier: number, reasons });
        }
    }

    /// A member answers.
    pub(crate) fn hear_settled(&mut self, from: Sender, number: u64, reasons: Vec<String>) {
        if let Some(barrier) = self.barriers.own.get_mut(&number) {
            barrier.answers.insert(from.peer, reasons);
        }
    }
}
