//! Registration of a node with the mesh. A node neither receives nor transfers block numbers until two members know its current
//! run (incarnation), or all members of a smaller mesh.
//!
//! This ensures that a recount includes every member, even if one node loses its disk.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::message::RingMessage;
use super::state::Ring;
use super::table::{Facts, Recount};
use crate::Moment;
use crate::env::{Env, Sender, Writes, pause};
use crate::life::{Life, Peer, Run};
use crate::rumor::Spread;
use crate::wire::Message;

/// Number of members that must confirm a registration, and number of members that are asked in each retry.
const REQUIRED_CONFIRMATIONS: usize = 2;
const RETRY_FANOUT: usize = 4;

/// The progress of this node's registration.
#[derive(Debug, Default)]
pub(super) struct Registration {
    /// The members that have confirmed this node's current run.
    witnesses: BTreeSet<Peer>,
    tries: u32,
    due: Moment,
    since: Moment,
    /// The error message, if the registration was refused because another machine has this node's name.
    refusal: Option<String>,
}

impl Registration {
    pub(super) fn has_witnesses(&self) -> bool {
        !self.witnesses.is_empty()
    }
}

impl Ring {
    /// Starts a new run (incarnation) of this node, with a timestamp later than all its known earlier runs.
    pub(super) fn begin_run(&mut self, env: &mut Env) {
        let known = [self.table.life(&self.me).map(|life| life.run), self.table.gone(&self.me)];
        let latest = known.into_iter().flatten().chain([self.rights.run]).map(|run| run.ms).max();
        let ms = env.now.wall_ms.max(latest.unwrap_or_default() + 1);
        let random = u32::from_le_bytes(env.random.bytes());
        self.rights.run = Run { ms, random, is_member: false };
        let refusal = self.registration.refusal.take();
        let now = env.now.moment;
        self.registration = Registration { due: now, since: now, refusal, ..Registration::default() };
        self.demand.close();
        self.recounts.abandon();
        env.write(Writes::Now);
    }

    pub(super) fn registration_deadline(&self) -> Option<Moment> {
        (!self.is_member() && !self.addresses.is_empty()).then_some(self.registration.due)
    }

    /// Retries the registration immediately, because the list of contacts has changed.
    pub(crate) fn restart_registration(&mut self, now: Moment) {
        (self.registration.due, self.registration.tries) = (now, 0);
    }

    /// Asks members to register this node.
    pub(super) fn register(&mut self, contacts: &[SocketAddr], env: &mut Env) {
        self.become_member(env);
        if self.is_member() || self.addresses.is_empty() || env.now.moment < self.registration.due {
            return;
        }
        let (is_new, runs) = (self.rights.since.is_none(), self.table.runs_without(self.me));
        let message = RingMessage::Register { life: self.life(), is_new, runs };
        let Registration { witnesses, tries, due, .. } = &mut self.registration;
        let others = self.table.lives().keys().filter(|peer| **peer != self.me && !witnesses.contains(*peer));
        let most = if *tries == 0 { REQUIRED_CONFIRMATIONS } else { RETRY_FANOUT };
        for peer in env.random.choose(most, others.copied()) {
            env.ask(peer, message.clone(), *tries);
        }
        if witnesses.is_empty() {
            contacts.iter().for_each(|contact| env.call(*contact, Message::Ring(message.clone())));
        }
        *due = env.now.moment + pause(*tries);
        *tries += 1;
    }

    /// Makes this node a member once enough nodes have confirmed its registration. A former member that knows no other nodes
    /// needs no confirmation.
    fn become_member(&mut self, env: &mut Env) {
        // Return early, because checking every node for each message is slow in a large mesh.
        if self.is_member() {
            return;
        }
        let witnesses = &self.registration.witnesses;
        let is_known_to = |peer: &Peer| *peer == self.me || witnesses.contains(peer);
        let is_witness = |life: &&Life| life.run.is_member && witnesses.contains(&life.peer());
        let is_enough = self.table.lives().keys().all(is_known_to)
            || self.table.lives().values().filter(is_witness).count() >= REQUIRED_CONFIRMATIONS;
        let was_member = self.rights.since.is_some();
        if !is_enough || !(was_member || self.registration.has_witnesses()) {
            return;
        }
        self.rights.run.is_member = true;
        self.rights.since = Some(self.rights.run);
        self.registration.refusal = None;
        env.write(Writes::Now);
        self.publish(env);
    }

    /// Returns the refusal to send if another machine tries to register with this node's name.
    pub(crate) fn refuse_duplicate_name(&self, life: &Life) -> Option<RingMessage> {
        let own = self.life();
        let is_this = life.node == own.node && life.is_at(&own);
        let holder = own.addresses.first().copied();
        (self.is_member() && !is_this).then_some(RingMessage::NameInUse { run: life.run, holder })
    }

    pub(super) fn hear_register(
        &mut self,
        from: Sender,
        life: Life,
        is_new: bool,
        runs: u64,
        answers: bool,
        env: &mut Env,
    ) {
        let can_tell = self.rights.since.is_some() || self.registration.has_witnesses();
        let (run, peer, now) = (life.run, from.peer, env.now.moment);
        if !can_tell || life.peer() != peer {
            return;
        }
        if !life.is_sound() || !self.table.has_room_for(&peer) {
            env.drops.limit += 1;
            return;
        }
        let holder = self.table.life(&peer);
        if let Some(holder) = holder.filter(|holder| answers && !holder.is_at(&life)) {
            let holder = holder.addresses.first().copied();
            return env.answer(from, RingMessage::NameInUse { run, holder });
        }
        // The registering node has lost its disk, or is a different node with the same name. Mark the previous run as removed,
        // so that the other node, or one started from an old copy of the disk, learns that it was replaced.
        let is_replaced = |holder: &&Life| is_new || holder.node != life.node;
        let replaced = holder.filter(is_replaced).filter(|holder| holder.run.as_member() < run);
        let replaced = replaced.map(|holder| holder.run.as_member());
        let is_same = self.table.runs_without(peer) == runs;
        let is_forgotten = replaced.is_some_and(|run| self.table.forget(peer, run, now));
        let is_added = self.table.add_life(life, now);
        if is_forgotten || is_added {
            env.rumors.add_peer(peer, now);
        }
        env.write(Writes::Durable);
        let facts = (!is_same).then(|| self.table.all_runs());
        let (gone, promised) = (self.table.gone(&peer), self.rights.promised);
        env.answer(from, RingMessage::Registered { run, gone, promised, facts });
    }

    pub(super) fn hear_registered(
        &mut self,
        from: Sender,
        run: Run,
        gone: Option<Run>,
        promised: Recount,
        facts: Option<Facts>,
        env: &mut Env,
    ) {
        if run != self.rights.run || self.is_member() {
            return;
        }
        let mut facts = facts.unwrap_or_default();
        facts.gone.extend(gone.map(|gone| (self.me, gone)));
        self.rights.promised = self.rights.promised.max(promised);
        self.merge(facts, Spread::Now, env);
        // If the run has changed, the merge revealed that the registered run is obsolete, and this node has started a new one.
        if run == self.rights.run {
            self.registration.witnesses.insert(from.peer);
            (self.registration.due, self.registration.tries) = (env.now.moment, 0);
            self.uses_from = None;
            self.become_member(env);
        }
    }

    pub(super) fn hear_name_in_use(&mut self, run: Run, holder: Option<SocketAddr>) {
        if run == self.rights.run && !self.is_member() {
            let place = holder.map(|address| format!(" at {address}")).unwrap_or_default();
            self.registration.refusal = Some(format!(
                "another running machine{place} is named {} in this mesh: stop its agent, or start this one \
                 with another name",
                self.own.name
            ));
        }
    }

    /// Returns the error message if the registration was refused because another machine has this node's name.
    pub(crate) fn refusal(&self) -> Option<&str> {
        self.registration.refusal.as_deref()
    }

    /// Returns the nodes that have not confirmed this node's registration, and how long this node has waited.
    pub(crate) fn missing_witnesses(&self, now: Moment) -> (Vec<&Life>, Moment) {
        let is_missing = |life: &&Life| {
            let peer = life.peer();
            peer != self.me && !self.registration.witnesses.contains(&peer)
        };
        let missing = self.table.lives().values().filter(is_missing).collect();
        (missing, now.saturating_sub(self.registration.since))
    }
}
