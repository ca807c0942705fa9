//! The watcher thread: watches the store and reports its changes to the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tartan_decide::Update;
use tartan_model::NodeId;
use tartan_store::{Change, EntryKey, Listing, Store, StoreError};
use tracing::{info, warn};

use super::describe;
use crate::cluster::entry::EntryReader;
use crate::cluster::kv::barrier::{WAITS, barrier};
use crate::cluster::kv::change_gate::ChangeGate;
use crate::cluster::kv::recovery::StoreRecovery;
use crate::cluster::kv::refill::{Outcome, Refill};
use crate::cluster::kv::writer::Write;
use crate::cluster::kv::{RETRY_DELAY, live_members, mirror};
use crate::cluster::{ClusterEvent, EventSink, SavedCopy};
use crate::state::unix_millis;

/// Maximum time between checks for changes. Polling is needed because a wake-up is lost if a writer is
/// killed between committing and notifying.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// `Break` if the agent has exited, so that the thread must stop.
type Flow = ControlFlow<()>;

pub(super) struct Watcher {
    store: Arc<dyn Store>,
    events: EventSink,
    /// Signals that this node has registered its name. The store is not read earlier, because another machine may be
    /// using the same name or ID.
    registered: Receiver<()>,
    writes: Sender<Write>,
    recovery: StoreRecovery,
    refill: Refill,
    copy: SavedCopy,
    /// The previous agent's last listing, until it is reported or the store has been read.
    saved: Option<Listing>,
    gate: ChangeGate,
    reader: EntryReader,
    /// The error for each object that cannot be parsed because it is corrupt or from a newer release, by key.
    unreadable: BTreeMap<String, String>,
    /// The last logged error, while the store is unreachable.
    failure: Option<String>,
}

impl Watcher {
    pub(super) fn new(
        this: NodeId,
        store: Arc<dyn Store>,
        events: EventSink,
        registered: Receiver<()>,
        writes: Sender<Write>,
        copy: SavedCopy,
    ) -> Watcher {
        Watcher {
            store,
            events,
            registered,
            writes,
            recovery: StoreRecovery::new(this),
            refill: Refill::new(this),
            copy,
            saved: None,
            gate: ChangeGate::default(),
            reader: EntryReader::default(),
            unreadable: BTreeMap::new(),
            failure: None,
        }
    }

    pub(super) fn run(mut self) {
        self.saved = mirror::load(&self.copy);
        if let Some(saved) = &self.saved {
            self.refill.note_listing(saved);
            self.refill.may_have_moved = self.copy.saved_ms().is_none();
        }
        if self.registered.try_recv().is_err()
            && (self.report_saved().is_break() || self.registered.recv().is_err())
        {
            return;
        }
        loop {
            let flow = match self.follow() {
                Ok(()) => Flow::Break(()),
                Err(StoreError::Compacted) => Flow::Continue(()),
                Err(error) => self.wait_for_store(&error),
            };
            if flow.is_break() {
                return;
            }
        }
    }

    fn report(&self, event: ClusterEvent) -> Flow {
        if self.events.put(event) { Flow::Continue(()) } else { Flow::Break(()) }
    }

    /// Reports the entries of the node's copy as if the store had listed them, unless the agent has other entries already.
    fn report_saved(&mut self) -> Flow {
        let Some((saved, saved_ms)) = self.saved.take().zip(self.copy.saved_ms()) else {
            return Flow::Continue(());
        };
        self.report(ClusterEvent::FromCopy(Some(saved_ms)))?;
        let diff = self.recovery.compare(saved, false, Instant::now());
        self.report_batch(diff.changes)?;
        self.report(ClusterEvent::Unreadable(self.unreadable.values().cloned().collect()))?;
        if self.unreadable.is_empty() { self.report(ClusterEvent::Synced) } else { Flow::Continue(()) }
    }

    /// Reports that the store is unavailable, and sleeps until the next attempt.
    fn wait_for_store(&mut self, error: &StoreError) -> Flow {
        let error = describe(error);
        // Log each new error only once, because an outage may be long.
        if self.failure.as_ref() != Some(&error) {
            warn!("the store: {error}");
            self.failure = Some(error.clone());
        }
        self.report(ClusterEvent::Unavailable(error))?;
        self.report_saved()?;
        thread::sleep(RETRY_DELAY);
        Flow::Continue(())
    }

    /// Logs the end of a store outage. Returns true if there was an outage.
    fn end_failure(&mut self) -> bool {
        let has_failed = self.failure.take().is_some();
        if has_failed {
            info!("the store is reachable again");
        }
        has_failed
    }

    /// Lists all entries, and then reports every change until the agent exits. After an outage the watch resumes at its
    /// last revision, because a full listing by every node would overload a store that has just recovered.
    fn follow(&mut self) -> Result<(), StoreError> {
        let listing = self.store.list("")?;
        let refilled = self.refill.run(self.store.as_ref(), &listing)?;
        if refilled == Outcome::Changed {
            return Err(StoreError::Compacted);
        }
        let mut watch = self.store.watch("", listing.revision)?;
        if self.report_listing(listing, refilled == Outcome::Complete).is_break() {
            return Ok(());
        }
        loop {
            if self.failure.is_none() {
                let mut fds = [PollFd::new(watch.as_fd(), PollFlags::POLLIN)];
                let left = self
                    .gate
                    .deadline()
                    .map_or(POLL_INTERVAL, |at| at.saturating_duration_since(Instant::now()));
                // An interrupted poll only causes one extra check for changes.
                let _ =
                    poll(&mut fds, PollTimeout::try_from(left.as_millis() + 1).unwrap_or(PollTimeout::MAX));
            }
            let flow = match watch.changes() {
                Ok(changes) => self.report_changes(changes),
                Err(error @ StoreError::Unavailable { .. }) => self.wait_for_store(&error),
                Err(error) => return Err(error),
            };
            if flow.is_break() {
                return Ok(());
            }
            let store = &self.store;
            let living = || -> Option<BTreeSet<NodeId>> { Some(live_members(&store.leases().ok()?).alive) };
            if self.recovery.accept_store_state(Instant::now(), living) {
                return Err(StoreError::Compacted);
            }
        }
    }

    fn report_listing(&mut self, listing: Listing, is_refilled: bool) -> Flow {
        self.saved = None;
        self.refill.note_listing(&listing);
        mirror::save_listing(&self.copy, &listing);
        let diff = self.recovery.compare(listing, is_refilled, Instant::now());
        if diff.is_other_store {
            let entries = diff.restores.len() + diff.lost.len();
            info!("the store was wiped, replaced or restored; writing {entries} entries of this node again");
        }
        let passed = self.gate.pass_listing(diff.changes, Instant::now(), unix_millis());
        self.report_batch(passed)?;
        self.report(ClusterEvent::IncompleteChanges(self.gate.incomplete()))?;
        if !diff.restores.is_empty() && self.writes.send(Write::Restore(diff.restores)).is_err() {
            return Flow::Break(());
        }
        self.end_failure();
        self.report(ClusterEvent::Available)?;
        self.report(ClusterEvent::LostEntries(self.recovery.summary()))?;
        // Report each entry after `LostEntries`, which makes the agent forget the commands that it has sent.
        diff.lost.into_iter().try_for_each(|entry| self.report(ClusterEvent::Lost(entry)))?;
        self.report_sync_state()
    }

    fn report_changes(&mut self, changes: Vec<Change>) -> Flow {
        self.refill.note_changes(&changes);
        mirror::save_changes(&self.copy, &changes);
        if self.end_failure() {
            self.gate.postpone(Instant::now());
            self.report(ClusterEvent::Available)?;
        }
        let (unreadable, summary) = (self.unreadable.clone(), self.recovery.summary());
        let held_listing = self.gate.holds_listing();
        let incomplete = self.gate.incomplete();
        let passed = self.gate.pass(changes, Instant::now());
        mirror::note_applied(&self.copy, &passed);
        if incomplete != self.gate.incomplete() {
            self.report(ClusterEvent::IncompleteChanges(self.gate.incomplete()))?;
        }
        self.report_batch(passed)?;
        if held_listing != self.gate.holds_listing() || unreadable != self.unreadable {
            self.report_sync_state()?;
        }
        if summary != self.recovery.summary() {
            self.report(ClusterEvent::LostEntries(self.recovery.summary()))?;
        }
        Flow::Continue(())
    }

    /// Reports the objects that cannot be parsed, and `Synced` only if there are none. With an unreadable network, the
    /// agent must not remove kernel state that may belong to it. With an unreadable policy, it must not allow new
    /// traffic.
    fn report_sync_state(&self) -> Flow {
        self.report(ClusterEvent::Unreadable(self.unreadable.values().cloned().collect()))?;
        if !self.gate.holds_listing() {
            self.report(ClusterEvent::FromCopy(None))?;
        }
        if self.unreadable.is_empty() && !self.gate.holds_listing() {
            self.report(ClusterEvent::Synced)
        } else {
            Flow::Continue(())
        }
    }

    /// Reports the objects of a batch in one event, and then its barriers.
    fn report_batch(&mut self, changes: Vec<Change>) -> Flow {
        let mut objects = Vec::new();
        let mut barriers = Vec::new();
        for change in changes {
            if let Change::Put(entry) = &change
                && let Some(name) = entry.key.strip_prefix(WAITS)
            {
                barriers.push(barrier(name));
                continue;
            }
            let consequences = self.recovery.implied_deletions(&change);
            for change in [change].iter().chain(&consequences) {
                self.report_update(change, &mut objects)?;
            }
        }
        if !objects.is_empty() {
            self.report(ClusterEvent::Objects(objects))?;
        }
        barriers.into_iter().try_for_each(|barrier| self.report(ClusterEvent::Barrier(barrier)))
    }

    /// Reports a changed entry, or adds it to `objects` if it belongs to an object.
    fn report_update(&mut self, change: &Change, objects: &mut Vec<Update>) -> Flow {
        let (key, value) = match change {
            Change::Put(entry) => (&entry.key, Some(entry.value.as_slice())),
            Change::Delete { key, .. } => (key, None),
        };
        if !self.recovery.note(change) {
            return Flow::Continue(());
        }
        let Some(parsed) = EntryKey::parse(key) else { return Flow::Continue(()) };
        let object = parsed.clone().into_object().map(|object| object.to_string());
        if let Some(object) = &object {
            self.unreadable.remove(object);
        }
        match self.reader.update(parsed, value) {
            Ok(Some(update)) if object.is_some() => {
                objects.push(update);
                Flow::Continue(())
            }
            Ok(Some(update)) => self.report(ClusterEvent::Update(update)),
            Ok(None) => Flow::Continue(()),
            Err(error) => {
                // The agent keeps the previous value of an entry that cannot be parsed.
                warn!("{error}");
                error.withdraw_network(objects);
                if let Some(object) = object {
                    self.unreadable.insert(object, error.to_string());
                }
                Flow::Continue(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::BorrowedFd;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::sync::mpsc::channel;

    use tartan_store::{Durability, Entry, Expect, Holder, Lease, Owner, Revision, Sqlite, Watch};

    use super::*;

    const ME: NodeId = NodeId::from_bytes([1; 16]);

    /// A store that counts listings, and whose watches fail while `fails` is set.
    struct Flaky {
        store: Sqlite,
        lists: AtomicUsize,
        fails: Arc<AtomicBool>,
    }

    struct FlakyWatch(Box<dyn Watch>, Arc<AtomicBool>);

    impl AsFd for FlakyWatch {
        fn as_fd(&self) -> BorrowedFd<'_> {
            self.0.as_fd()
        }
    }

    impl Watch for FlakyWatch {
        fn changes(&mut self) -> Result<Vec<Change>, StoreError> {
            if self.1.load(Ordering::SeqCst) {
                return Err(StoreError::Unavailable { store: "s".into(), source: "away".into() });
            }
            self.0.changes()
        }
    }

    impl Store for Flaky {
        fn kind(&self) -> &'static str {
            self.store.kind()
        }
        fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
            self.store.get(key)
        }
        fn list(&self, prefix: &str) -> Result<Listing, StoreError> {
            self.lists.fetch_add(1, Ordering::SeqCst);
            self.store.list(prefix)
        }
        fn watch(&self, prefix: &str, after: Revision) -> Result<Box<dyn Watch>, StoreError> {
            Ok(Box::new(FlakyWatch(self.store.watch(prefix, after)?, self.fails.clone())))
        }
        fn put(
            &self,
            key: &str,
            value: &[u8],
            expect: Expect,
            durability: Durability,
        ) -> Result<Revision, StoreError> {
            self.store.put(key, value, expect, durability)
        }
        fn delete(&self, key: &str, expect: Expect) -> Result<Option<Revision>, StoreError> {
            self.store.delete(key, expect)
        }
        fn put_as(
            &self,
            holder: Holder<'_>,
            key: &str,
            value: &[u8],
            expect: Expect,
            durability: Durability,
        ) -> Result<Revision, StoreError> {
            self.store.put_as(holder, key, value, expect, durability)
        }
        fn delete_as(
            &self,
            holder: Holder<'_>,
            key: &str,
            expect: Expect,
        ) -> Result<Option<Revision>, StoreError> {
            self.store.delete_as(holder, key, expect)
        }
        fn take_lease(&self, name: &str, holder: &str, ttl: Duration, force: bool) -> Result<(), StoreError> {
            self.store.take_lease(name, holder, ttl, force)
        }
        fn renew_lease(&self, name: &str, holder: &str, ttl: Duration) -> Result<(), StoreError> {
            self.store.renew_lease(name, holder, ttl)
        }
        fn release_lease(&self, name: &str, holder: &str) -> Result<(), StoreError> {
            self.store.release_lease(name, holder)
        }
        fn leases(&self) -> Result<Vec<Lease>, StoreError> {
            self.store.leases()
        }
    }

    /// Waits for an event that satisfies the predicate.
    #[track_caller]
    fn until(events: &Receiver<ClusterEvent>, predicate: impl Fn(&ClusterEvent) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if predicate(&events.recv_timeout(left).unwrap()) {
                return;
            }
        }
    }

    #[test]
    fn watch_resumes_after_an_outage_without_listing_again() {
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(Flaky {
            store: Sqlite::open(&folder.path().join("s.db")).unwrap(),
            lists: AtomicUsize::new(0),
            fails: Arc::default(),
        });
        let put = |block: &str| {
            let key = format!("block/default/{block}");
            store.put(&key, &Owner::text(ME), Expect::Absent, Durability::Crash).unwrap();
        };
        let ((report, events), (register, registered), (writes, _writes)) = (channel(), channel(), channel());
        let sink = EventSink::new(move |event| report.send(event).is_ok());
        let watcher = Watcher::new(ME, store.clone(), sink, registered, writes, SavedCopy::default());
        register.send(()).unwrap();
        thread::spawn(move || watcher.run());
        until(&events, |event| matches!(event, ClusterEvent::Synced));
        store.fails.store(true, Ordering::SeqCst);
        put("10.244.1.0-24");
        until(&events, |event| matches!(event, ClusterEvent::Unavailable(_)));
        put("10.244.2.0-24");
        store.fails.store(false, Ordering::SeqCst);
        until(&events, |event| matches!(event, ClusterEvent::Available));
        for block in ["10.244.1.0/24", "10.244.2.0/24"] {
            let block = block.parse().unwrap();
            let is_it = |event: &ClusterEvent| matches!(event, ClusterEvent::Update(Update::Block(_, found, Some(ME))) if *found == block);
            until(&events, is_it);
        }
        assert_eq!(store.lists.load(Ordering::SeqCst), 1);
    }
}
