//! The writer thread: executes the agent's commands in order, and renews the lease on the node's name.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::Instant;

use tartan_api::verb::ReleasedBlock;
use tartan_decide::{Claim, Update};
use tartan_model::{Cidr, NetworkName};
use tartan_store::{
    BlockKey, Durability, EntryKey, Expect, Holder, Owner, Revision, Store, StoreError, degradations_key,
    withdraw,
};
use tracing::{info, warn};

use super::describe;
use crate::cluster::entry::{EntryReader, encode};
use crate::cluster::kv::recovery::Restore;
use crate::cluster::kv::refused::RefusedWrites;
use crate::cluster::kv::registration::register;
use crate::cluster::kv::{LEASE, NameHeld, RETRY_DELAY};
use crate::cluster::{
    BarrierAck, BarrierId, ClusterCommand, ClusterEvent, EventSink, IdentityTaken, LeaveDecision,
};
use crate::node::Identity;

/// Log messages for the operations that fail while the store is unreachable.
const REGISTERING: &str = "cannot register this node yet";
const WRITING: &str = "cannot write to the store, trying again";
const RENEWING: &str = "cannot renew the lease on the node's name";

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "most messages are commands")]
pub(super) enum Write {
    /// A command from the agent's event loop.
    Command(ClusterCommand),
    /// Restores entries that the store has lost.
    Restore(Vec<Restore>),
    /// Stops the thread, discarding queued writes.
    Stop,
}

pub(super) struct Writer {
    identity: Identity,
    /// The node's ID as a string, which identifies the holder of its lease.
    holder: String,
    store: Arc<dyn Store>,
    events: EventSink,
    /// `Some(force)` until the name is registered. If `force` is true, the name is taken even from a live node.
    to_register: Option<bool>,
    /// Notifies the watcher thread once the name is registered.
    notify_registered: Option<Sender<()>>,
    /// The writes that have not succeeded yet, in order.
    queue: VecDeque<Write>,
    refused: RefusedWrites,
    renew_at: Instant,
    /// The operations that are currently failing, each with its last logged error.
    failures: RefCell<BTreeMap<&'static str, String>>,
    /// True once this node has been removed from the store.
    has_left: bool,
}

impl Writer {
    pub(super) fn new(
        identity: Identity,
        store: Arc<dyn Store>,
        events: EventSink,
        notify_registered: Sender<()>,
    ) -> Writer {
        Writer {
            holder: identity.id.to_string(),
            identity,
            store,
            events,
            to_register: None,
            notify_registered: Some(notify_registered),
            queue: VecDeque::new(),
            refused: RefusedWrites::default(),
            renew_at: Instant::now(),
            failures: RefCell::default(),
            has_left: false,
        }
    }

    /// Records that the name is registered, which starts the lease renewals and the watcher.
    pub(super) fn registered(&mut self) {
        self.to_register = None;
        self.renew_at = Instant::now() + LEASE / 3;
        // Sending fails only if the agent has exited.
        let _ = self.notify_registered.take().map(|sender| sender.send(()));
    }

    /// Makes the thread retry the registration, because the store was unreachable at startup.
    pub(super) fn register_later(&mut self, force: bool) {
        self.to_register = Some(force);
    }

    pub(super) fn run(mut self, writes: &Receiver<Write>) {
        loop {
            let pause = if self.queue.is_empty() { LEASE } else { RETRY_DELAY };
            // A node that has left the cluster has no lease to renew.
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
                self.register_if_due(force);
            } else {
                self.renew_if_due();
                self.queue.extend(self.refused.take_due(Instant::now()));
                self.write_queue();
            }
        }
    }

    /// Logs a failure only if its reason has changed, so that a long outage does not flood the log.
    fn log_failure(&self, what: &'static str, reason: &str) {
        let before = self.failures.borrow_mut().insert(what, reason.to_owned());
        if before.as_deref() != Some(reason) {
            warn!("{what}: {reason}");
        }
    }

    /// Records that an operation succeeded, so that its next failure is logged.
    fn end_failure(&self, what: &'static str) {
        self.failures.borrow_mut().remove(what);
    }

    fn report(&self, event: ClusterEvent) {
        // The result can be ignored: if the agent has exited, this thread is about to be stopped.
        self.events.put(event);
    }

    /// Retries registering the node's name, if a retry is due.
    fn register_if_due(&mut self, force: bool) {
        if Instant::now() < self.renew_at {
            return;
        }
        self.renew_at = Instant::now() + RETRY_DELAY;
        let error = match register(&self.identity, self.store.as_ref(), force) {
            Ok(()) => {
                info!("connected to the store and registered the node's name");
                return self.registered();
            }
            Err(error) => error,
        };
        let text = format!("{error:#}");
        self.log_failure(REGISTERING, &text);
        // `NameLost` makes the agent exit. After a restart it can check the store and register as a new node.
        let is_held = error.is::<NameHeld>() || error.is::<IdentityTaken>();
        self.report(if is_held { ClusterEvent::NameLost(text) } else { ClusterEvent::Unavailable(text) });
    }

    /// Renews the lease if that is due. This also runs between writes, so that slow writes do not let the lease expire.
    fn renew_if_due(&mut self) {
        if Instant::now() >= self.renew_at {
            self.renew();
            self.renew_at = Instant::now() + LEASE / 3;
        }
    }

    /// Queues a write, and drops queued writes that it supersedes.
    fn enqueue(&mut self, write: Write) {
        if matches!(write, Write::Command(ClusterCommand::Leave(_))) {
            // Leaving goes first. The other writes stay queued, because the agent relies on them if leaving fails.
            self.queue.push_front(write);
            return;
        }
        self.queue.retain(|waiting| !replaces(&write, waiting));
        self.refused.replace(&write);
        self.queue.push_back(write);
    }

    /// Executes the queued writes in order, until the queue is empty or the store is unavailable.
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
            self.renew_if_due();
        }
        if let Some(notes) = self.refused.changed_notes() {
            notes.iter().for_each(|note| warn!("{}", note.message));
            self.report(ClusterEvent::Notes(notes));
        }
    }

    /// Moves the refused write at the head of the queue aside, so that it does not block the following writes.
    fn set_aside(&mut self, error: &StoreError) {
        match self.queue.pop_front() {
            // The store may refuse only some entries of the batch, so retry each one separately.
            Some(Write::Restore(entries)) if entries.len() > 1 => {
                for entry in entries.into_iter().rev() {
                    self.queue.push_front(Write::Restore(vec![entry]));
                }
            }
            Some(write) => self.refused.add(write, describe(error)),
            None => {}
        }
        self.renew_if_due();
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
            ClusterCommand::PublishDegradations(conditions) => {
                let (holder, key) = (self.holder(), degradations_key(self.identity.id));
                if conditions.is_empty() {
                    return self.store.delete_as(holder, &key, Expect::Any).map(drop);
                }
                self.store.put_as(holder, &key, &encode(conditions), Expect::Any, Durability::Crash).map(drop)
            }
            ClusterCommand::PublishEndpoint(key, endpoint) => {
                self.publish(&EntryKey::Endpoint(self.identity.id, key.clone()), &encode(endpoint))
            }
            ClusterCommand::WithdrawEndpoint(key) => {
                let key = EntryKey::Endpoint(self.identity.id, key.clone()).to_string();
                self.store.delete_as(self.holder(), &key, Expect::Any).map(drop)
            }
            ClusterCommand::Acknowledge(barrier, ack) => self.acknowledge(barrier, ack),
            // `write_queue` handles `Leave`. Only a mesh lends addresses between nodes.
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

    /// Fails the queued leave requests while the node is unregistered, so that the user is not kept waiting. The node
    /// is not known to have any store entries yet.
    fn refuse_leave(&mut self) {
        let is_leave = |write: &Write| matches!(write, Write::Command(ClusterCommand::Leave(_)));
        let (asked, queue) =
            std::mem::take(&mut self.queue).into_iter().partition::<VecDeque<_>, _>(is_leave);
        self.queue = queue;
        // A request that the agent has stopped waiting for gets no answer.
        let decides =
            |write: &Write| matches!(write, Write::Command(ClusterCommand::Leave(it)) if it.decide());
        if asked.iter().any(decides) {
            let why = "it has been unreachable since the agent started";
            self.report(ClusterEvent::Left(Err(why.into())));
        }
    }

    /// Removes this node from the store. There is only one attempt: a failure is reported to the user, who can retry.
    fn leave(&mut self, decision: &LeaveDecision) {
        if decision.is_decided() {
            return;
        }
        let Identity { id, name, .. } = &self.identity;
        let outcome = withdraw(self.store.as_ref(), *id)
            .and_then(|freed| self.store.release_lease(name.as_str(), &id.to_string()).map(|()| freed));
        if !decision.decide() {
            // The agent stopped waiting, so the node stays. The agent notices its missing entries and republishes them.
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
        let left = |BlockKey { network, block }| ReleasedBlock { network, block };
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

    /// Reports the current owner of a block after a lost claim, so that the agent claims a different block next.
    fn report_owner(&self, claim: &Claim, key: EntryKey) -> Result<(), StoreError> {
        let entry = self.store.get(&key.to_string())?;
        if let Ok(Some(update)) =
            EntryReader::default().update(key, entry.as_ref().map(|entry| entry.value.as_slice()))
        {
            self.report(ClusterEvent::Update(update));
        }
        self.report(ClusterEvent::Update(Update::ClaimLost(claim.network.clone())));
        Ok(())
    }

    /// Releases a block. The result is reported here without waiting for the watch, because the agent would otherwise
    /// keep assigning addresses from the block in the meantime.
    fn release(&self, network: &NetworkName, block: Cidr) -> Result<(), StoreError> {
        let key = EntryKey::block(network, block).to_string();
        let is_released = match self.store.get(&key)? {
            None => true,
            Some(entry) if Owner::read(&entry.value) != Some(self.identity.id) => false,
            Some(entry) => match self.store.delete(&key, Expect::Revision(entry.revision)) {
                Ok(_) => true,
                // Another node changed the entry first. The watch reports the new owner.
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

    /// Writes one of this node's entries only if its value has changed, because each write wakes every node.
    fn publish(&self, key: &EntryKey, value: &[u8]) -> Result<(), StoreError> {
        let key = key.to_string();
        if self.store.get(&key)?.is_none_or(|entry| entry.value != value) {
            self.store.put_as(self.holder(), &key, value, Expect::Any, Durability::Crash)?;
        }
        Ok(())
    }

    /// Restores lost entries, except those that were written or deleted in the meantime.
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

    /// Returns true if the store has a tombstone for the object at `key` that is newer than the revision `known`.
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

/// Returns true if `write` supersedes the queued write `waiting`.
pub(super) fn replaces(write: &Write, waiting: &Write) -> bool {
    use ClusterCommand::{PublishDegradations, PublishEndpoint, PublishNode, WithdrawEndpoint};
    let (Write::Command(write), Write::Command(waiting)) = (write, waiting) else { return false };
    match (write, waiting) {
        (PublishNode(_), PublishNode(_)) | (PublishDegradations(_), PublishDegradations(_)) => true,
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

    /// Returns a writer with two queued writes, its store, and the receiver of its events.
    fn writer(folder: &tempfile::TempDir) -> (Writer, Arc<dyn Store>, Receiver<ClusterEvent>) {
        let store: Arc<dyn Store> =
            Arc::new(tartan_store::Sqlite::open(&folder.path().join("s.db")).unwrap());
        let identity = Identity {
            id: NodeId::from_bytes([1; 16]),
            name: "n1".parse().unwrap(),
            machine: Fingerprint::default(),
            is_original: true,
            is_renamed: false,
        };
        let (report, events) = channel();
        let sink = EventSink::new(move |event| report.send(event).is_ok());
        let mut writer = Writer::new(identity, store.clone(), sink, channel().0);
        writer.queue = ["a", "b"].map(|barrier| acknowledge(barrier, "")).into();
        (writer, store, events)
    }

    fn left(events: &Receiver<ClusterEvent>) -> Vec<Result<Vec<ReleasedBlock>, String>> {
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
    fn an_oversized_write_is_reported_and_does_not_block_others() {
        let folder = tempfile::tempdir().unwrap();
        let (mut writer, store, events) = writer(&folder);
        writer.queue.push_front(acknowledge("c", &"x".repeat(VALUE_MAX)));
        writer.write_queue();
        assert!(writer.queue.is_empty());
        assert_eq!(store.list(ANSWERS).unwrap().entries.len(), 2);
        assert!(events.try_iter().any(|event| matches!(event, ClusterEvent::Rejected(_))));
    }

    #[test]
    fn a_write_failure_is_cleared_when_the_store_recovers() {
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
    fn nothing_is_written_while_another_node_holds_the_name() {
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
    fn an_abandoned_leave_request_is_not_executed() {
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
    fn a_leave_request_fails_if_the_store_was_never_reached() {
        let folder = tempfile::tempdir().unwrap();
        let (mut writer, _store, events) = writer(&folder);
        writer.register_later(false);
        // Postpone the next registration attempt until after the test has ended.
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
