//! The thread that carries out the agent's commands in order, and renews the lease on the node's name.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::Instant;

use tartan_api::verb::LeftBlock;
use tartan_decide::{Claim, Update};
use tartan_model::{Cidr, NetworkName};
use tartan_store::{
    BlockKey, Durability, EntryKey, Expect, Holder, Owner, Revision, Store, StoreError, withdraw,
};
use tracing::{info, warn};

use super::describe;
use crate::cluster::entry::{encode, update};
use crate::cluster::kv::recovery::Restore;
use crate::cluster::kv::refused::RefusedWrites;
use crate::cluster::kv::registration::register;
use crate::cluster::kv::{LEASE, NameHeld, PAUSE};
use crate::cluster::{
    BarrierAck, BarrierId, ClusterCommand, ClusterEvent, EventSink, IdentityTaken, LeaveDecision,
};
use crate::node::Identity;

/// What fails while the store is away, as the log says it.
const REGISTERING: &str = "cannot register this node yet";
const WRITING: &str = "cannot write to the store, trying again";
const RENEWING: &str = "cannot renew the lease on the node's name";

/// Something to write to the store.
#[derive(Debug)]
pub(super) enum Write {
    /// A command of the agent.
    Command(ClusterCommand),
    /// Write again what the store has lost.
    Restore(Vec<Restore>),
    /// Write nothing more.
    Stop,
}

/// The thread.
pub(super) struct Writer {
    identity: Identity,
    /// The node's id, as its lease names it.
    holder: String,
    store: Arc<dyn Store>,
    events: EventSink,
    /// The name is not held yet; whether it is to be taken from a living holder.
    to_register: Option<bool>,
    /// Tells the watcher that it is held.
    tell_registered: Option<Sender<()>>,
    /// What the store did not take yet.
    queue: VecDeque<Write>,
    refused: RefusedWrites,
    renew_at: Instant,
    /// What fails now, each with the reason that was logged.
    failures: RefCell<BTreeMap<&'static str, String>>,
    /// This node is not in the store any more.
    has_left: bool,
}

impl Writer {
    pub(super) fn new(
        identity: Identity,
        store: Arc<dyn Store>,
        events: EventSink,
        tell_registered: Sender<()>,
    ) -> Writer {
        Writer {
            holder: identity.id.to_string(),
            identity,
            store,
            events,
            to_register: None,
            tell_registered: Some(tell_registered),
            queue: VecDeque::new(),
            refused: RefusedWrites::default(),
            renew_at: Instant::now(),
            failures: RefCell::default(),
            has_left: false,
        }
    }

    /// The name is held: from now on it is renewed, and the store is followed.
    pub(super) fn registered(&mut self) {
        self.to_register = None;
        self.renew_at = Instant::now() + LEASE / 3;
        // Nobody receives it only if the agent has ended.
        let _ = self.tell_registered.take().map(|tell| tell.send(()));
    }

    /// The store could not be reached: the name is taken later.
    pub(super) fn register_later(&mut self, force: bool) {
        self.to_register = Some(force);
    }

    pub(super) fn run(mut self, writes: &Receiver<Write>) {
        loop {
            let pause = if self.queue.is_empty() { LEASE } else { PAUSE };
            // A node that has left has nothing to renew.
            let due =
                if self.has_left { LEASE } else { self.renew_at.saturating_duration_since(Instant::now()) };
            match writes.recv_timeout(due.min(pause)) {
                Ok(Write::Stop) | Err(RecvTimeoutError::Disconnected) => return,
                Ok(_) if self.has_left => continue,
                Ok(write) => self.enqueue(write),
                Err(RecvTimeoutError::Timeout) => {}
            }
            if self.has_left {
                continue;
            }
            if let Some(force) = self.to_register {
                self.refuse_leave();
                self.register_in_time(force);
            } else {
                self.renew_in_time();
                self.queue.extend(self.refused.take_due(Instant::now()));
                self.write_queue();
            }
        }
    }

    /// Logs why something fails, unless it failed for the same reason before: an outage may be long.
    fn log_failure(&self, what: &'static str, reason: &str) {
        let before = self.failures.borrow_mut().insert(what, reason.to_owned());
        if before.as_deref() != Some(reason) {
            warn!("{what}: {reason}");
        }
    }

    /// Notes that something succeeded. Its next failure is logged.
    fn end_failure(&self, what: &'static str) {
        self.failures.borrow_mut().remove(what);
    }

    fn report(&self, event: ClusterEvent) {
        // If the agent has ended, this thread is told next.
        self.events.put(event);
    }

    /// Tries again to take the name.
    fn register_in_time(&mut self, force: bool) {
        if Instant::now() < self.renew_at {
            return;
        }
        self.renew_at = Instant::now() + PAUSE;
        let error = match register(&self.identity, self.store.as_ref(), force) {
            Ok(()) => {
                info!("connected to the store and registered the node's name");
                return self.registered();
            }
            Err(error) => error,
        };
        let text = format!("{error:#}");
        self.log_failure(REGISTERING, &text);
        // Started again, the agent can ask the store and become a new node.
        let is_held = error.is::<NameHeld>() || error.is::<IdentityTaken>();
        self.report(if is_held { ClusterEvent::NameLost(text) } else { ClusterEvent::Unavailable(text) });
    }

    /// The name comes before any write: a store that is slow for each must not cost it.
    fn renew_in_time(&mut self) {
        if Instant::now() >= self.renew_at {
            self.renew();
            self.renew_at = Instant::now() + LEASE / 3;
        }
    }

    /// A later value of the same thing replaces one that waits.
    fn enqueue(&mut self, write: Write) {
        if matches!(write, Write::Command(ClusterCommand::Leave(_))) {
            // What else waits is kept: if leaving fails, the agent relies on it.
            self.queue.push_front(write);
            return;
        }
        self.queue.retain(|waiting| !replaces(&write, waiting));
        self.refused.replace(&write);
        self.queue.push_back(write);
    }

    /// Writes what waits, in its order, as far as the store takes it.
    fn write_queue(&mut self) {
        while let Some(write) = self.queue.front() {
            if let Write::Command(ClusterCommand::Leave(decision)) = write {
                let decision = decision.clone();
                self.queue.pop_front();
                self.leave(&decision);
                continue;
            }
            match self.write(write) {
                Ok(()) => self.end_failure(WRITING),
                Err(error @ StoreError::LeaseLost { .. }) => {
                    self.report(ClusterEvent::NameLost(error.to_string()));
                }
                Err(error @ (StoreError::TooLarge { .. } | StoreError::BadKey { .. })) => {
                    self.report(ClusterEvent::Rejected(format!("{}; it is not written", describe(&error))));
                }
                Err(error @ StoreError::Refused { .. }) => {
                    self.set_aside(&error);
                    continue;
                }
                Err(error) => {
                    let error = describe(&error);
                    self.log_failure(WRITING, &error);
                    self.report(ClusterEvent::Unavailable(error));
                    return;
                }
            }
            self.queue.pop_front();
            self.renew_in_time();
        }
        if let Some(notes) = self.refused.changed_notes() {
            notes.iter().for_each(|note| warn!("{}", note.message));
            self.report(ClusterEvent::Notes(notes));
        }
    }

    /// Takes the first write out of the way of the others.
    fn set_aside(&mut self, error: &StoreError) {
        match self.queue.pop_front() {
            // Only some of them may be refused: each is tried by itself.
            Some(Write::Restore(entries)) if entries.len() > 1 => {
                for entry in entries.into_iter().rev() {
                    self.queue.push_front(Write::Restore(vec![entry]));
                }
            }
            Some(write) => self.refused.add(write, describe(error)),
            None => {}
        }
        self.renew_in_time();
    }

    fn write(&self, write: &Write) -> Result<(), StoreError> {
        let command = match write {
            Write::Command(command) => command,
            Write::Restore(entries) => return self.restore(entries),
            Write::Stop => return Ok(()),
        };
        match command {
            ClusterCommand::ClaimBlock(claim) => self.claim(claim),
            ClusterCommand::ReleaseBlock(network, block) => self.release(network, *block),
            ClusterCommand::PublishNode(node) => self.publish(&EntryKey::Node(node.id), &encode(node)),
            ClusterCommand::PublishEndpoint(key, endpoint) => {
                self.publish(&EntryKey::Endpoint(self.identity.id, key.clone()), &encode(endpoint))
            }
            ClusterCommand::WithdrawEndpoint(key) => {
                let key = EntryKey::Endpoint(self.identity.id, key.clone()).to_string();
                self.store.delete_as(self.holder(), &key, Expect::Any).map(drop)
            }
            ClusterCommand::Acknowledge(barrier, ack) => self.acknowledge(barrier, ack),
            // Nodes of a store have no loans.
            ClusterCommand::Leave(_) | ClusterCommand::Borrow(_) | ClusterCommand::Lend(..) => Ok(()),
        }
    }

    fn holder(&self) -> Holder<'_> {
        Holder { lease: self.identity.name.as_str(), holder: &self.holder }
    }

    fn acknowledge(&self, BarrierId(prefix): &BarrierId, ack: &BarrierAck) -> Result<(), StoreError> {
        let key = format!("{prefix}/{}", self.identity.id);
        self.store.put(&key, &encode(ack), Expect::Any, Durability::Crash).map(drop)
    }

    /// Until it could reach the store, this node is not known to have anything there; whoever asked is not kept waiting.
    fn refuse_leave(&mut self) {
        let is_leave = |write: &Write| matches!(write, Write::Command(ClusterCommand::Leave(_)));
        let (asked, queue) =
            std::mem::take(&mut self.queue).into_iter().partition::<VecDeque<_>, _>(is_leave);
        self.queue = queue;
        // One that the agent gave up waiting for is not answered.
        let decides =
            |write: &Write| matches!(write, Write::Command(ClusterCommand::Leave(it)) if it.decide());
        if asked.iter().any(decides) {
            let why = "it has been unreachable since the agent started";
            self.report(ClusterEvent::Left(Err(why.into())));
        }
    }

    /// Tried once: whoever asked for it is told, and may ask again.
    fn leave(&mut self, decision: &LeaveDecision) {
        if decision.is_decided() {
            return;
        }
        let Identity { id, name, .. } = &self.identity;
        let outcome = withdraw(self.store.as_ref(), *id)
            .and_then(|freed| self.store.release_lease(name.as_str(), &id.to_string()).map(|()| freed));
        if !decision.decide() {
            // The agent gave up waiting. It sees which of its entries are gone, and publishes them again.
            warn!(
                "removing this node timed out at the store; the node stays in the cluster, and its entries are written again"
            );
            self.renew();
            return;
        }
        if outcome.is_ok() {
            self.has_left = true;
            self.queue.clear();
        }
        let left = |BlockKey { network, block }| LeftBlock { network, block };
        let outcome = outcome.map(|freed| freed.into_iter().map(left).collect());
        self.report(ClusterEvent::Left(outcome.map_err(|error| describe(&error))));
    }

    fn claim(&self, claim: &Claim) -> Result<(), StoreError> {
        let key = EntryKey::block(&claim.network, claim.block);
        let mine = Owner::text(self.identity.id);
        match self.store.put_as(self.holder(), &key.to_string(), &mine, Expect::Absent, Durability::Power) {
            Ok(_) => {
                let update = Update::Block(claim.network.clone(), claim.block, Some(self.identity.id));
                self.report(ClusterEvent::Update(update));
            }
            Err(StoreError::Conflict { .. }) => self.report_owner(claim, key)?,
            Err(error) => return Err(error),
        }
        self.report(ClusterEvent::ClaimAnswered(claim.clone()));
        Ok(())
    }

    /// Reports whose the block is, so that the next claim is for another.
    fn report_owner(&self, claim: &Claim, key: EntryKey) -> Result<(), StoreError> {
        let entry = self.store.get(&key.to_string())?;
        if let Ok(Some(update)) = update(key, entry.as_ref().map(|entry| entry.value.as_slice())) {
            self.report(ClusterEvent::Update(update));
        }
        self.report(ClusterEvent::Update(Update::ClaimLost(claim.network.clone())));
        Ok(())
    }

    /// Gives a block back. What comes of it is reported from here, and not when the watch does: until then the block would be
    /// this node's to give addresses from.
    fn release(&self, network: &NetworkName, block: Cidr) -> Result<(), StoreError> {
        let key = EntryKey::block(network, block).to_string();
        let is_released = match self.store.get(&key)? {
            None => true,
            Some(entry) if Owner::read(&entry.value) != Some(self.identity.id) => false,
            Some(entry) => match self.store.delete(&key, Expect::Revision(entry.revision)) {
                Ok(_) => true,
                // Another node was quicker; the watch reports which one.
                Err(StoreError::Conflict { .. }) => false,
                Err(error) => return Err(error),
            },
        };
        self.report(ClusterEvent::Update(match is_released {
            true => Update::Returned(network.clone(), block),
            false => Update::NotReturned(network.clone(), block),
        }));
        Ok(())
    }

    /// Writes an entry of this node, unless the store has it as it is: the same again would wake every node for nothing.
    fn publish(&self, key: &EntryKey, value: &[u8]) -> Result<(), StoreError> {
        let key = key.to_string();
        if self.store.get(&key)?.is_none_or(|entry| entry.value != value) {
            self.store.put_as(self.holder(), &key, value, Expect::Any, Durability::Crash)?;
        }
        Ok(())
    }

    /// Writes again what nobody else has written meanwhile.
    fn restore(&self, entries: &[Restore]) -> Result<(), StoreError> {
        self.renew();
        for Restore { key, value, expect, known } in entries {
            if self.was_deleted(key, *known)? {
                continue;
            }
            match self.store.put_as(self.holder(), key, value, *expect, Durability::Power) {
                Ok(_) | Err(StoreError::Conflict { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Whether somebody deleted a network after the state that is known of it, in this store and not in an earlier one.
    fn was_deleted(&self, key: &str, known: Revision) -> Result<bool, StoreError> {
        let Some(object) = EntryKey::parse(key).and_then(EntryKey::into_object) else { return Ok(false) };
        let tombstone = self.store.get(&EntryKey::Deleted(object).to_string())?;
        Ok(tombstone.is_some_and(|tombstone| tombstone.revision > known))
    }

    fn renew(&self) {
        let (name, holder) = (self.identity.name.as_str(), self.identity.id.to_string());
        let outcome = match self.store.renew_lease(name, &holder, LEASE) {
            Err(StoreError::LeaseLost { .. }) => self.store.take_lease(name, &holder, LEASE, false),
            outcome => outcome,
        };
        self.report(match &outcome {
            Ok(()) => {
                self.end_failure(RENEWING);
                ClusterEvent::Available
            }
            Err(error) => {
                let reason = describe(error);
                self.log_failure(RENEWING, &reason);
                match error {
                    StoreError::Held { .. } => ClusterEvent::NameLost(error.to_string()),
                    _ => ClusterEvent::Unavailable(reason),
                }
            }
        });
    }
}

/// Whether a write makes one that waits needless.
pub(super) fn replaces(write: &Write, waiting: &Write) -> bool {
    use ClusterCommand::{PublishEndpoint, PublishNode, WithdrawEndpoint};
    let (Write::Command(write), Write::Command(waiting)) = (write, waiting) else { return false };
    match (write, waiting) {
        (PublishNode(_), PublishNode(_)) => true,
        (
            PublishEndpoint(key, _) | WithdrawEndpoint(key),
            PublishEndpoint(other, _) | WithdrawEndpoint(other),
        ) => key == other,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::thread;
    use std::time::Duration;

    use tartan_model::NodeId;
    use tartan_store::VALUE_MAX;

    use super::*;
    use crate::cluster::kv::barrier::ANSWERS;
    use crate::machine::Fingerprint;

    fn acknowledge(barrier: &str, reason: &str) -> Write {
        let ack = BarrierAck { reasons: vec![reason.into()] };
        Write::Command(ClusterCommand::Acknowledge(BarrierId(format!("{ANSWERS}{barrier}")), ack))
    }

    fn leave(decision: &LeaveDecision) -> Write {
        Write::Command(ClusterCommand::Leave(decision.clone()))
    }

    /// A writer with two things that wait, its store, and what it reports.
    fn writer(folder: &tempfile::TempDir) -> (Writer, Arc<dyn Store>, Receiver<ClusterEvent>) {
        let store: Arc<dyn Store> =
            Arc::new(tartan_store::Sqlite::open(&folder.path().join("s.db")).unwrap());
        let identity = Identity {
            id: NodeId::from_bytes([1; 16]),
            name: "n1".parse().unwrap(),
            machine: Fingerprint::default(),
            is_original: true,
        };
        let (report, events) = channel();
        let sink = EventSink::new(move |event| report.send(event).is_ok());
        let mut writer = Writer::new(identity, store.clone(), sink, channel().0);
        writer.queue = ["a", "b"].map(|barrier| acknowledge(barrier, "")).into();
        (writer, store, events)
    }

    fn left(events: &Receiver<ClusterEvent>) -> Vec<Result<Vec<LeftBlock>, String>> {
        let left = events.try_iter().filter_map(|event| match event {
            ClusterEvent::Left(outcome) => Some(outcome),
            _ => None,
        });
        left.collect()
    }

    #[test]
    fn the_name_is_renewed_between_two_writes() {
        let folder = tempfile::tempdir().unwrap();
        let (mut writer, store, _events) = writer(&folder);
        writer.write_queue();
        assert!(writer.queue.is_empty());
        assert_eq!(store.leases().unwrap().len(), 1);
    }

    #[test]
    fn a_write_that_can_never_succeed_is_reported_and_holds_up_no_other() {
        let folder = tempfile::tempdir().unwrap();
        let (mut writer, store, events) = writer(&folder);
        writer.queue.push_front(acknowledge("c", &"x".repeat(VALUE_MAX)));
        writer.write_queue();
        assert!(writer.queue.is_empty());
        assert_eq!(store.list(ANSWERS).unwrap().entries.len(), 2);
        assert!(events.try_iter().any(|event| matches!(event, ClusterEvent::Rejected(_))));
    }

    #[test]
    fn a_failure_is_known_until_the_store_is_back() {
        let folder = tempfile::tempdir().unwrap();
        let (mut writer, _store, _events) = writer(&folder);
        let (file, away) = (folder.path().join("s.db"), folder.path().join("away.db"));
        std::fs::rename(&file, &away).unwrap();
        writer.write_queue();
        assert!(writer.failures.borrow().contains_key(WRITING));
        std::fs::rename(&away, &file).unwrap();
        writer.write_queue();
        assert!(writer.failures.borrow().is_empty());
    }

    #[test]
    fn nothing_is_written_in_a_name_that_another_node_has() {
        let folder = tempfile::tempdir().unwrap();
        let (mut writer, store, events) = writer(&folder);
        store.take_lease("n1", &NodeId::from_bytes([2; 16]).to_string(), LEASE, true).unwrap();
        writer.renew_at = Instant::now() + LEASE;
        let claim = Claim { network: "default".parse().unwrap(), block: "10.0.0.0/24".parse().unwrap() };
        writer.queue = [Write::Command(ClusterCommand::ClaimBlock(claim))].into();
        writer.write_queue();
        assert!(store.list("block/").unwrap().entries.is_empty());
        assert!(events.try_iter().any(|event| matches!(event, ClusterEvent::NameLost(_))));
    }

    #[test]
    fn leaving_comes_first_and_drops_the_rest_only_if_it_succeeds() {
        let folder = tempfile::tempdir().unwrap();
        let (mut writer, store, events) = writer(&folder);
        let away = folder.path().join("away.db");
        std::fs::rename(folder.path().join("s.db"), &away).unwrap();
        writer.enqueue(leave(&LeaveDecision::default()));
        writer.write_queue();
        assert!(matches!(left(&events).as_slice(), [Err(_)]));
        assert!(!writer.has_left);
        assert_eq!(writer.queue.len(), 2);

        std::fs::rename(&away, folder.path().join("s.db")).unwrap();
        writer.enqueue(leave(&LeaveDecision::default()));
        writer.write_queue();
        assert_eq!(left(&events), [Ok(Vec::new())]);
        assert!(writer.has_left && writer.queue.is_empty());
        assert!(store.list(ANSWERS).unwrap().entries.is_empty());
    }

    #[test]
    fn leaving_that_the_agent_gave_up_does_not_begin() {
        let folder = tempfile::tempdir().unwrap();
        let (mut writer, store, events) = writer(&folder);
        let decision = LeaveDecision::default();
        assert!(decision.decide());
        writer.enqueue(leave(&decision));
        writer.write_queue();
        assert!(left(&events).is_empty() && !writer.has_left);
        assert_eq!(store.list(ANSWERS).unwrap().entries.len(), 2);
    }

    #[test]
    fn leaving_is_answered_while_the_store_was_never_reached() {
        let folder = tempfile::tempdir().unwrap();
        let (mut writer, _store, events) = writer(&folder);
        writer.register_later(false);
        // Not until long after this test.
        writer.renew_at = Instant::now() + LEASE;
        let (writes, commands) = channel();
        let thread = thread::spawn(move || writer.run(&commands));
        writes.send(leave(&LeaveDecision::default())).unwrap();
        let answer = events.recv_timeout(Duration::from_secs(5));
        assert!(matches!(answer, Ok(ClusterEvent::Left(Err(_)))));
        writes.send(Write::Stop).unwrap();
        thread.join().unwrap();
    }
}
