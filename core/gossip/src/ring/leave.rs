//! Removal of nodes from the mesh: a node leaves by itself, or another node removes ("forgets") it. Its last run is then
//! recorded as removed, and the next recount recovers its block numbers.

use std::collections::BTreeSet;

use tartan_model::NodeName;

use super::message::RingMessage;
use super::state::Ring;
use crate::env::{Env, Sender, Writes, pause};
use crate::life::{Peer, Run};
use crate::{Answer, Moment, Output, Refusal};

/// Number of members that must acknowledge that this node leaves. In a smaller mesh, all members must.
const REQUIRED_ACKS: usize = 2;
/// How long a leaving node waits for acknowledgments.
const LEAVE_TIMEOUT: Moment = Moment::from_secs(10);

/// The progress of this node's departure from the mesh.
#[derive(Debug)]
pub(super) struct LeaveProgress {
    ticket: u64,
    witnesses: BTreeSet<Peer>,
    tries: u32,
    due: Moment,
    until: Moment,
    is_over: bool,
}

impl LeaveProgress {
    pub(super) fn deadline(&self) -> Option<Moment> {
        (!self.is_over).then_some(self.due.min(self.until))
    }
}

impl Ring {
    /// Starts to leave the mesh.
    pub(crate) fn begin_to_leave(&mut self, ticket: u64, env: &mut Env) {
        let (due, until) = (env.now.moment, env.now.moment + LEAVE_TIMEOUT);
        let witnesses = BTreeSet::new();
        self.farewell = Some(LeaveProgress { ticket, witnesses, tries: 0, due, until, is_over: false });
    }

    /// Returns true if this node has left the mesh.
    pub(crate) fn has_left(&self) -> bool {
        self.farewell.as_ref().is_some_and(|farewell| farewell.is_over)
    }

    /// Repeats the leave announcement until enough members have acknowledged it or the timeout expires.
    pub(super) fn leave(&mut self, env: &mut Env) {
        let Some(farewell) = self.farewell.as_mut().filter(|farewell| !farewell.is_over) else { return };
        let now = env.now.moment;
        let others = self.table.lives().keys().filter(|peer| **peer != self.me);
        let missing: Vec<Peer> = others.filter(|peer| !farewell.witnesses.contains(*peer)).copied().collect();
        let ticket = farewell.ticket;
        if missing.is_empty() || farewell.witnesses.len() >= REQUIRED_ACKS {
            farewell.is_over = true;
            env.report(Output::Answered { ticket, answer: Ok(Answer::Done) });
        } else if farewell.until <= now {
            self.farewell = None;
            let message = "no other member of the mesh answers: start one, or remove the members that are gone (tartan mesh \
             forget NODE)";
            let answer = Err(Refusal::NoAnswer(message.into()));
            env.report(Output::Answered { ticket, answer });
        } else if farewell.due <= now {
            for peer in env.random.choose(REQUIRED_ACKS * 2, missing) {
                env.ask(peer, RingMessage::Leave { run: self.rights.run }, farewell.tries);
            }
            farewell.due = now + pause(farewell.tries);
            farewell.tries += 1;
        }
    }

    /// Removes another node from the mesh. If the node is still reachable, `listener` describes who reaches it, and the removal
    /// is refused.
    pub(crate) fn forget(
        &mut self,
        name: &NodeName,
        listener: Option<&str>,
        env: &mut Env,
    ) -> Result<Answer, Refusal> {
        let (peer, now) = (Peer::of(name), env.now.moment);
        if peer == self.me {
            let message = format!("{name} is this node; to remove it from the mesh, run: tartan node leave");
            return Err(Refusal::InUse(message));
        }
        let Some(run) = self.table.life(&peer).map(|life| life.run) else {
            let was_forgotten = self.table.gone(&peer).is_some();
            let message = format!("there is no node {name} in the mesh; list them: tartan mesh status");
            return if was_forgotten { Ok(Answer::Done) } else { Err(Refusal::Unknown(message)) };
        };
        if let Some(listener) = listener {
            return Err(Refusal::Alive(format!(
                "{name} still answers {listener}; stop its agent first, or add --force: its pods keep \
                 running, and their addresses may be assigned to other pods"
            )));
        }
        self.table.forget(peer, run.as_member(), now);
        env.rumors.add_peer(peer, now);
        env.write(Writes::Durable);
        self.recounts.plan(env);
        Ok(Answer::Done)
    }

    pub(super) fn hear_leave(&mut self, from: Sender, run: Run, env: &mut Env) {
        let now = env.now.moment;
        if self.table.forget(from.peer, run.as_member(), now) {
            env.rumors.add_peer(from.peer, now);
        }
        env.write(Writes::Durable);
        env.answer(from, RingMessage::Left { run });
    }

    pub(super) fn hear_left(&mut self, from: Sender, run: Run, env: &mut Env) {
        if run == self.rights.run
            && let Some(farewell) = &mut self.farewell
        {
            farewell.witnesses.insert(from.peer);
            farewell.due = env.now.moment;
        }
    }
}
