//! Barriers, with which a node waits until all live members have applied every object to their kernels.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use tartan_model::NodeId;

use crate::env::{Sender, Writes, pause};
use crate::life::Peer;
use crate::mesh::Mesh;
use crate::wire::Message;
use crate::{Answer, Moment, Output};

/// How long to wait for the members' answers. It is longer than the time that each member waits for its own kernel.
const BARRIER_TIMEOUT: Moment = Moment::from_secs(15);

/// The barriers that are in progress.
#[derive(Debug, Default)]
pub(crate) struct Barriers {
    /// Barriers that this node started.
    own: BTreeMap<u64, Barrier>,
    /// Barriers from other nodes that are waiting for the local agent's answer.
    asked: BTreeMap<u64, Sender>,
    /// Recent answers with their times, kept so that a lost answer can be sent again.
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
    /// Starts a barrier for all live members, including this node.
    pub(crate) fn begin_barrier(&mut self, ticket: u64) {
        let now = self.env.now.moment;
        // Send pending gossip now, because the members need the latest objects first.
        self.env.rumors.hurry(now);
        let members = self.members.living().chain([self.me]).collect();
        let number = self.env.random.number();
        let (answers, until) = (BTreeMap::new(), now + BARRIER_TIMEOUT);
        self.barriers.own.insert(number, Barrier { ticket, members, answers, tries: 0, due: now, until });
        self.ask_agent(number);
    }

    /// Completes the barriers that all members have answered or that have timed out, and resends the requests of the others.
    pub(crate) fn advance_barriers(&mut self) {
        if self.barriers.own.is_empty() {
            return;
        }
        let now = self.env.now.moment;
        let living: BTreeSet<Peer> = self.members.living().chain([self.me]).collect();
        let mut open = BTreeMap::new();
        for (number, mut barrier) in mem::take(&mut self.barriers.own) {
            // Do not wait for a member that has died since the barrier started. The result lists it as absent.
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
        let silence = |peer: &Peer| {
            format!("{}: it has not answered within {} s", name(peer), BARRIER_TIMEOUT.as_secs())
        };
        let late: Vec<String> = unsettled.chain(missing.iter().map(silence)).collect();
        let is_absent = |peer: &Peer| !barrier.answers.contains_key(peer) && !missing.contains(peer);
        let absent = self.ring.table.lives().iter().filter(|(peer, _)| is_absent(peer));
        let absent: Vec<NodeId> = absent.map(|(_, life)| life.node).collect();
        if late.is_empty() && absent.is_empty() { Answer::Done } else { Answer::Unsettled { late, absent } }
    }

    /// Handles a barrier request from another node.
    pub(crate) fn handle_barrier_request(&mut self, from: Sender, number: u64, objects: u64) {
        let now = self.env.now.moment;
        self.barriers.answered.retain(|_, (_, time)| now < *time + BARRIER_TIMEOUT);
        if let Some((reasons, _)) = self.barriers.answered.get(&number) {
            let reasons = reasons.clone();
            self.env.reply(from, Message::Settled { barrier: number, reasons });
        } else if self.records.objects() != objects {
            // This node's objects differ from the sender's. Synchronize first, and answer when the sender repeats its request.
            self.comparisons.hurry(from.peer, now);
        } else if self.barriers.asked.insert(number, from).is_none() {
            self.ask_agent(number);
        }
    }

    /// Passes a barrier to the agent after the objects are saved to disk, so that what the agent confirms still holds after a
    /// restart.
    fn ask_agent(&mut self, number: u64) {
        self.env.write(Writes::Now);
        self.env.report(Output::BarrierAsked(number));
    }

    /// Handles the local agent's answer to a barrier.
    pub(crate) fn settle_barrier(&mut self, number: u64, reasons: Vec<String>) {
        if let Some(barrier) = self.barriers.own.get_mut(&number) {
            barrier.answers.insert(self.me, reasons);
        } else if let Some(from) = self.barriers.asked.remove(&number) {
            self.barriers.answered.insert(number, (reasons.clone(), self.env.now.moment));
            self.env.reply(from, Message::Settled { barrier: number, reasons });
        }
    }

    /// Handles another member's answer to a barrier.
    pub(crate) fn handle_barrier_reply(&mut self, from: Sender, number: u64, reasons: Vec<String>) {
        if let Some(barrier) = self.barriers.own.get_mut(&number) {
            barrier.answers.insert(from.peer, reasons);
        }
    }
}
