//! Allocation and release of block numbers for the local agent.

use super::numbers::Numbers;
use super::state::Ring;
use crate::env::{Env, Writes};
use crate::{Answer, Output};

/// The agent's request for a block number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) ticket: u64,
    /// The preferred block number. It is used if this node owns it.
    pub(crate) wanted: u16,
    /// Exclusive upper limit for the block number.
    pub(crate) below: u16,
}

impl Ring {
    /// Queues a request for a block number. The request is answered as soon as this node owns a suitable number.
    pub(crate) fn claim(&mut self, claim: Claim) {
        self.claims.push(claim);
    }

    pub(crate) fn is_home(&self, number: u16) -> bool {
        self.rights.homes().any(|home| home == number)
    }

    /// Marks a block number as no longer used by the agent.
    pub(crate) fn release(&mut self, number: u16, env: &mut Env) {
        self.rights.used.remove(number);
        env.write(Writes::Now);
        self.publish(env);
    }

    /// Returns the block numbers that this node owns and can still allocate.
    pub(super) fn free(&self) -> Numbers {
        self.rights.mine.without(&self.rights.used).without(&self.rights.unclear_numbers())
    }

    /// Answers the queued requests for which a block number is available.
    pub(super) fn serve_claims(&mut self, env: &mut Env) {
        if self.uses_from.is_some_and(|from| from > env.now.moment) {
            return;
        }
        self.uses_from = None;
        let mut waiting = Vec::new();
        for claim in std::mem::take(&mut self.claims) {
            let Some(number) = self.choose(claim) else {
                waiting.push(claim);
                continue;
            };
            self.rights.used.insert(number);
            if self.rights.homes().all(|home| home >= claim.below) {
                self.rights.lower_homes.push(number);
                env.write(Writes::Durable);
            }
            // Only a new home number needs a durable write, because a reboot discards all other numbers.
            env.write(Writes::Now);
            env.report(Output::Answered { ticket: claim.ticket, answer: Ok(Answer::Number(number)) });
            self.publish(env);
        }
        self.claims = waiting;
    }

    fn choose(&self, Claim { wanted, below, .. }: Claim) -> Option<u16> {
        let is_unclear = self.rights.unclear_numbers().contains(wanted);
        if wanted < below && self.rights.mine.contains(wanted) && !is_unclear {
            return Some(wanted);
        }
        let free = self.free().and(&Numbers::below(below));
        let home = self.rights.homes().find(|home| free.contains(*home));
        home.or_else(|| free.without(&self.rights.found).first()).or_else(|| free.first())
    }
}
