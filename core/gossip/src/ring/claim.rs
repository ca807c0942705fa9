//! Numbers for the agent: those that it uses, and those that it waits for.

use super::numbers::Numbers;
use super::state::Ring;
use crate::env::{Env, Writes};
use crate::{Answer, Output};

/// The agent wants a number to use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) ticket: u64,
    /// Rather this one, if it is this node's.
    pub(crate) wanted: u16,
    /// One below this.
    pub(crate) below: u16,
}

impl Ring {
    /// Notes a claim. It is answered as soon as this node has a number for it.
    pub(crate) fn claim(&mut self, claim: Claim) {
        self.claims.push(claim);
    }

    /// The agent does not use a number any more.
    pub(crate) fn release(&mut self, number: u16, env: &mut Env) {
        self.rights.used.remove(number);
        env.write(Writes::Now);
        self.publish(env);
    }

    /// The numbers that could be used.
    pub(super) fn free(&self) -> Numbers {
        self.rights.mine.without(&self.rights.used).without(&self.rights.unclear_numbers())
    }

    /// Answers the claims that there is a number for.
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
            // A loss of power takes the pods along, and then this node has its home number only.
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
        let home = self.rights.home.filter(|home| free.contains(*home));
        home.or_else(|| free.without(&self.rights.found).first()).or_else(|| free.first())
    }
}
