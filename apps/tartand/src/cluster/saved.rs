//! The node's copy of its store, `store.db`. An agent starts from it while the store is unreachable, refills an empty store
//! from it, and the host firewall is loaded from it at boot.
//!
//! A backend chooses the keys. A thread writes the file, so that no change waits for the disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use parking_lot::{Condvar, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tartan_model::{NodeId, NodeName, Port};
use tartan_store::{CopyChanges, CopyFile, Entry, Revision};
use tracing::warn;

use crate::cluster::entry::encode;
use crate::config::StoreUrl;
use crate::node::{STORE_COPY, remove_store_copy};
use crate::reply::error_chain;
use crate::state::unix_millis;

/// The key of the [`Owner`]. A release that cannot read this release's entries must choose another key.
const OWNER: &str = "owner-1";
/// The key whose revision is the time of the last change, in milliseconds since 1970.
const SAVED_AT: &str = "saved-at";
/// How long changes are collected before they are synced to the disk.
const SYNC_DELAY: Duration = Duration::from_secs(1);

/// The node and the store that a copy belongs to, with the settings that the host firewall depends on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Owner {
    pub id: NodeId,
    pub name: NodeName,
    /// The store's URL.
    pub store: String,
    pub labels: BTreeMap<String, String>,
    pub mesh_port: Port,
}

/// How soon a change is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// At once, so that the next agent does not go back to an earlier policy.
    Now,
    /// Within [`SYNC_DELAY`], together with other changes.
    Later,
}

/// A handle to the copy. The default saves nothing.
#[derive(Clone, Default)]
pub struct SavedCopy(Option<Arc<Shared>>);

struct Shared {
    folder: PathBuf,
    file: CopyFile,
    owner: Owner,
    /// False if the machine may be a clone, whose addresses the original still uses, or if etcd's address has changed.
    is_trusted: bool,
    queue: Mutex<Queue>,
    changed: Condvar,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct Queue {
    changes: CopyChanges,
    /// The time of the first change that is not synced to the disk.
    unsynced_since: Option<Instant>,
    is_urgent: bool,
    is_closed: bool,
    failure: Option<String>,
}

impl SavedCopy {
    /// Opens the copy. One that is damaged, or belongs to another node or store, is replaced by an empty one.
    pub fn open(state_dir: &Path, owner: &Owner, is_trusted: bool) -> SavedCopy {
        SavedCopy::start(state_dir, owner, is_trusted).unwrap_or_else(|error| {
            warn!("this node keeps no copy of the store, so it cannot start without the store: {error:#}");
            SavedCopy::default()
        })
    }

    fn start(state_dir: &Path, owner: &Owner, is_trusted: bool) -> anyhow::Result<SavedCopy> {
        let found = read(state_dir).unwrap_or_else(|error| {
            warn!("ignoring this node's copy of the store: {error:#}");
            None
        });
        let cluster = |owner: &Owner| (owner.id, StoreUrl::without_servers(&owner.store));
        let (file, store) = match found.filter(|(_, old)| cluster(old) == cluster(owner)) {
            Some((file, old)) => (file, old.store),
            None => {
                remove_store_copy(state_dir);
                (CopyFile::open(&state_dir.join(STORE_COPY))?, owner.store.clone())
            }
        };
        // The entries belong to the previous address until the new one has been listed.
        let is_trusted = is_trusted && store == owner.store;
        let mut queue = Queue { unsynced_since: Some(Instant::now()), is_urgent: true, ..Queue::default() };
        queue
            .changes
            .writes
            .insert(OWNER.into(), Some((encode(&Owner { store, ..owner.clone() }), Revision(0))));
        let (queue, changed, thread) = (Mutex::new(queue), Condvar::new(), Mutex::default());
        let shared = Arc::new(Shared {
            folder: state_dir.into(),
            file,
            owner: owner.clone(),
            is_trusted,
            queue,
            changed,
            thread,
        });
        let writer = shared.clone();
        let thread = thread::Builder::new().name("store-copy".into()).spawn(move || writer.run())?;
        *shared.thread.lock() = Some(thread);
        Ok(SavedCopy(Some(shared)))
    }

    /// Returns the time of the last change, if an agent may start from the copy.
    pub(super) fn saved_ms(&self) -> Option<u64> {
        self.0.as_ref().filter(|shared| shared.is_trusted)?;
        Some(self.list(SAVED_AT).first()?.revision.0)
    }

    /// Returns the entries below a prefix, without the prefix.
    pub(super) fn list(&self, prefix: &str) -> Vec<Entry> {
        self.0.as_ref().and_then(|shared| shared.file.list(prefix).ok()).unwrap_or_default()
    }

    /// Replaces all entries below a prefix. Their keys lack the prefix.
    pub(super) fn replace(&self, prefix: &str, entries: impl IntoIterator<Item = Entry>) {
        let Some(shared) = &self.0 else { return };
        self.edit(Urgency::Now, |changes| {
            changes.writes.insert(OWNER.into(), Some((encode(&shared.owner), Revision(0))));
            changes.cleared.insert(prefix.into());
            changes.writes.retain(|key, _| !key.starts_with(prefix));
            for Entry { key, value, revision } in entries {
                changes.writes.insert(format!("{prefix}{key}"), Some((value, revision)));
            }
        });
    }

    /// Writes or deletes entries, all in one transaction.
    pub(super) fn write(
        &self,
        writes: impl IntoIterator<Item = (String, Option<(Vec<u8>, Revision)>)>,
        urgency: Urgency,
    ) {
        self.edit(urgency, |changes| changes.writes.extend(writes));
    }

    fn edit(&self, urgency: Urgency, edit: impl FnOnce(&mut CopyChanges)) {
        let Some(shared) = &self.0 else { return };
        let mut queue = shared.queue.lock();
        if queue.is_closed {
            return;
        }
        edit(&mut queue.changes);
        queue.changes.writes.insert(SAVED_AT.into(), Some((Vec::new(), Revision(unix_millis()))));
        queue.is_urgent |= urgency == Urgency::Now;
        if queue.unsynced_since.is_none() || queue.is_urgent {
            shared.changed.notify_one();
        }
        queue.unsynced_since.get_or_insert_with(Instant::now);
    }

    /// Returns the error of the last write, until one succeeds.
    pub(super) fn failure(&self) -> Option<String> {
        self.0.as_ref()?.queue.lock().failure.clone()
    }

    /// Writes the remaining changes, and ignores later ones.
    pub fn close(&self) {
        let Some(shared) = &self.0 else { return };
        shared.queue.lock().is_closed = true;
        shared.changed.notify_one();
        let thread = shared.thread.lock().take();
        if thread.is_some_and(|thread| thread.join().is_err()) {
            warn!("the thread that writes the copy of the store has panicked");
        }
    }

    /// Deletes the copy, because this node is no longer in its cluster.
    pub(super) fn discard(&self) {
        self.close();
        if let Some(shared) = &self.0 {
            remove_store_copy(&shared.folder);
        }
    }
}

impl Shared {
    fn run(&self) {
        let mut queue = self.queue.lock();
        loop {
            self.changed.wait_while(&mut queue, |it| it.unsynced_since.is_none() && !it.is_closed);
            let Some(since) = queue.unsynced_since else { return };
            let may_wait = |it: &mut Queue| (!it.is_urgent || it.failure.is_some()) && !it.is_closed;
            self.changed.wait_while_until(&mut queue, may_wait, since + SYNC_DELAY);
            let is_last = queue.is_closed;
            self.write(&mut queue, is_last || since.elapsed() >= SYNC_DELAY);
            if is_last {
                return;
            }
        }
    }

    /// An urgent change is synced later, so that its sync does not compete with the store's.
    fn write(&self, queue: &mut MutexGuard<'_, Queue>, syncs: bool) {
        queue.is_urgent = false;
        let mut changes = std::mem::take(&mut queue.changes);
        if syncs {
            queue.unsynced_since = None;
        }
        let outcome = MutexGuard::unlocked(queue, || {
            self.file.write(&changes)?;
            if syncs { self.file.sync() } else { Ok(()) }
        });
        let failure = outcome.err().map(|error| error_chain(&error));
        if let Some(failure) = &failure {
            if queue.failure.is_none() {
                warn!("cannot save this node's copy of the store: {failure}");
            }
            let later = std::mem::take(&mut queue.changes);
            changes.writes.retain(|key, _| !later.cleared.iter().any(|prefix| key.starts_with(prefix)));
            changes.cleared.extend(later.cleared);
            changes.writes.extend(later.writes);
            queue.changes = changes;
            queue.unsynced_since.get_or_insert_with(Instant::now);
        }
        queue.failure = failure;
    }
}

/// Opens and checks the file. Returns `None` if there is no copy.
pub(super) fn read(state_dir: &Path) -> anyhow::Result<Option<(CopyFile, Owner)>> {
    let path = state_dir.join(STORE_COPY);
    if !path.exists() {
        return Ok(None);
    }
    let damaged = || format!("{} is damaged", path.display());
    let file = CopyFile::open(&path).ok().with_context(damaged)?;
    ensure!(file.is_intact(), damaged());
    let owner = file.list(OWNER)?.first().and_then(|entry| serde_json::from_slice(&entry.value).ok());
    Ok(Some((file, owner.with_context(damaged)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(store: &str) -> Owner {
        let (id, name) = (NodeId::from_bytes([1; 16]), "n1".parse().unwrap());
        Owner { id, name, store: store.into(), labels: BTreeMap::new(), mesh_port: "1".parse().unwrap() }
    }

    fn folder_with_copy() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let copy = SavedCopy::open(folder.path(), &owner("a"), true);
        let entry =
            |number: u64| Entry { key: number.to_string(), value: vec![1; 100], revision: Revision(number) };
        copy.replace("e/", (0..200).map(entry));
        copy.write([("e/0".into(), None)], Urgency::Later);
        copy.close();
        folder
    }

    #[test]
    fn a_new_address_of_etcd_keeps_the_entries_but_is_trusted_only_after_a_listing() {
        let folder = tempfile::tempdir().unwrap();
        let start = |store: &str, lists: bool| {
            let copy = SavedCopy::open(folder.path(), &owner(store), true);
            let found = (copy.list("e/").len(), copy.saved_ms().is_some());
            if lists {
                copy.replace("e/", [Entry { key: "a".into(), value: Vec::new(), revision: Revision(1) }]);
            }
            copy.close();
            found
        };
        start("etcd://old:2379/tartan", true);
        assert_eq!(start("etcd://new:2379/tartan", false), (1, false));
        assert_eq!(start("etcd://old:2379/tartan", false), (1, true));
        assert_eq!(start("etcd://new:2379/tartan", true), (1, false));
        assert_eq!(start("etcd://new:2379/tartan", false), (1, true));
        assert_eq!(start("etcd://new:2379/other", false), (0, false));
    }

    fn count(folder: &Path, owner: &Owner) -> Option<usize> {
        let copy = SavedCopy::open(folder, owner, true);
        let count = copy.saved_ms().map(|_| copy.list("e/").len());
        copy.close();
        count
    }

    #[test]
    fn a_copy_serves_only_its_own_node_and_store() {
        assert_eq!(count(folder_with_copy().path(), &owner("a")), Some(199));
        assert_eq!(count(folder_with_copy().path(), &owner("b")), None);
        let clone = Owner { id: NodeId::from_bytes([2; 16]), ..owner("a") };
        assert_eq!(count(folder_with_copy().path(), &clone), None);
    }

    #[test]
    fn a_truncated_copy_is_ignored() {
        for quarters in 0..4 {
            let folder = folder_with_copy();
            let file = std::fs::File::options().write(true).open(folder.path().join(STORE_COPY)).unwrap();
            file.set_len(file.metadata().unwrap().len() * quarters / 4).unwrap();
            assert_eq!(count(folder.path(), &owner("a")), None, "{quarters}");
        }
    }
}
