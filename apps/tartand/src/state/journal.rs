//! The journal, `records.db`: this node's allocations and other state that must outlive the agent.
//!
//! Writes do not wait for an fsync, which is not needed to survive SIGKILL.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use tartan_decide::{PathState, Record, Update};
use tartan_model::{AttachmentKey, Cidr, Endpoint, NetnsLocation, NetworkName, Path, PodName};
use tartan_store::{BlockKey, Durability, Entry, Expect, Sqlite, Store};
use tracing::{info, warn};

use super::backup::{Backup, Write};

const FILE: &str = "records.db";
const ENDPOINTS: &str = "endpoint/";
const RELEASED: &str = "released/";
const BRIDGES: &str = "bridge/";
/// Key prefix of the address blocks that this node believes it owns.
const HELD: &str = "held/";
/// Key of the current policy epoch, the version number with which accepted connections are marked.
const EPOCH: &str = "epoch";
/// Key of the last selected uplink.
const UPLINK: &str = "uplink";
/// Key prefix of the paths that lost packets: `path/NODE/PATH`.
const PATHS: &str = "path/";
/// Key of the boot ID under which the records were written.
const BOOT: &str = "boot";
/// Key that exists from a restoration of the journal until its pods have been compared with the API server's.
const RESTORED: &str = "restored";
/// Key of the pods that were disconnected, because their records were lost.
const LOST_PODS: &str = "lost-pods";
/// Key that is written to test whether the journal is writable.
const WRITE_TEST: &str = "tried";
/// Maximum number of released addresses that are remembered across a restart.
const MAX_RELEASED: usize = 65_536;
/// Number of transactions between checkpoints. The write-ahead log grows to a few megabytes in that time.
const CHECKPOINT_INTERVAL: u32 = 100;
/// Delay before a failed write is retried.
const RETRY: Duration = Duration::from_secs(1);

/// An error message, or `None` if the same error has already been reported.
type NewError = Option<String>;

/// The node's persistent records, and the state of failed writes.
pub struct Journal {
    store: Sqlite,
    backup: Option<Backup>,
    /// The machine's boot ID (`boot_id` in random(4)), if known.
    boot: Option<String>,
    /// True if the records are from an earlier boot.
    was_rebooted: Cell<bool>,
    /// The number of transactions since the last checkpoint.
    written: Cell<u32>,
    /// Must be dropped after `store`; see [`Sqlite::disable_auto_checkpoint`].
    log: Checkpointer,
    /// The error of the last failed write, until a retry succeeds.
    status: Result<(), String>,
    /// Records that are already in effect but could not be written. They are retried.
    unpersisted: Vec<Record>,
    retry_at: Option<Instant>,
}

/// A thread that checkpoints the write-ahead log. A checkpoint waits for the disk, which must not delay an ADD.
struct Checkpointer {
    /// Set to `None` to stop the thread.
    requests: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The stored form of a network's bridge number.
#[derive(Serialize, Deserialize)]
struct Number {
    number: u32,
}

/// The stored form of a pod's interface.
#[derive(Serialize, Deserialize)]
struct StoredEndpoint {
    #[serde(flatten)]
    endpoint: Endpoint,
    /// True if the interface's CNI ADD or DEL is unfinished. The next agent removes such an interface.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    adding: bool,
}

impl Journal {
    /// Opens the journal in `state_dir`. `boot` is the machine's current boot ID.
    pub fn open_in_boot(state_dir: &std::path::Path, boot: Option<String>) -> anyhow::Result<Journal> {
        let path = state_dir.join(FILE);
        let open = || Sqlite::open(&path).context("cannot open the node's pod records");
        let (store, other) = (open()?, open()?);
        store.disable_auto_checkpoint()?;
        Ok(Journal {
            store,
            backup: None,
            boot,
            was_rebooted: Cell::new(false),
            written: Cell::new(0),
            log: Checkpointer::start(other)?,
            status: Ok(()),
            unpersisted: Vec::new(),
            retry_at: None,
        })
    }

    /// Restores a lost journal and the node's ID from the backup, if one of its pods still runs.
    pub(crate) fn restore(state_dir: &std::path::Path, backup: &Backup) -> anyhow::Result<()> {
        let path = state_dir.join(FILE);
        // An interrupted restoration leaves an empty journal.
        let store = Sqlite::open(&path)?;
        if store.get(BOOT)?.is_some() || !store.list(ENDPOINTS)?.entries.is_empty() {
            return Ok(());
        }
        let mut records = match backup.read() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            records => records?,
        };
        let values = records
            .iter()
            .filter(|(key, _)| key.starts_with(ENDPOINTS))
            .filter_map(|(_, value)| value.as_ref());
        let mut endpoints = values.filter_map(|value| serde_json::from_slice::<StoredEndpoint>(value).ok());
        if !endpoints.any(|stored| netns_exists(&stored.endpoint)) {
            return Ok(());
        }
        warn!("{} is lost, and is restored from the copy in the run directory", path.display());
        backup.restore_id()?;
        records.push((RESTORED.into(), Some(b"true".to_vec())));
        Ok(store.write_all(&records)?)
    }

    /// Copies the records to a backup, now and at each change.
    pub(crate) fn keep_backup(&mut self, backup: Backup) -> anyhow::Result<()> {
        let records: Vec<Write> =
            self.store.list("")?.entries.into_iter().map(|it| (it.key, Some(it.value))).collect();
        backup.replace(records.iter().filter(|it| needs_backup(it)))?;
        self.backup = Some(backup);
        Ok(())
    }

    /// Returns true, once, if the records come from the backup.
    pub(crate) fn take_restored(&self) -> anyhow::Result<bool> {
        let is_restored = self.store.get(RESTORED)?.is_some();
        if is_restored {
            self.write_all(&[(RESTORED.into(), None)])?;
        }
        Ok(is_restored)
    }

    pub(crate) fn lost_pods(&self) -> anyhow::Result<BTreeSet<PodName>> {
        let Some(entry) = self.store.get(LOST_PODS)? else { return Ok(BTreeSet::new()) };
        Ok(serde_json::from_slice(&entry.value).unwrap_or_default())
    }

    pub(crate) fn set_lost_pods(&self, pods: &BTreeSet<PodName>) -> anyhow::Result<()> {
        self.write_all(&[(LOST_PODS.into(), Some(serde_json::to_vec(pods)?))])
    }

    fn write_all(&self, writes: &[Write]) -> anyhow::Result<()> {
        self.store.write_all(writes)?;
        if let Some(backup) = &self.backup {
            writes.iter().filter(|it| needs_backup(it)).for_each(|write| backup.update(write));
        }
        Ok(())
    }

    /// Returns all records as updates, in the order in which they must be applied.
    ///
    /// # Errors
    /// Fails if the file cannot be read or a record cannot be parsed. Skipping a record could assign an address twice,
    /// and disconnect a pod.
    pub(crate) fn updates(&self) -> anyhow::Result<Vec<Update>> {
        // Ignore an invalid uplink record: the uplink is then selected as on the first start.
        let mut updates: Vec<Update> = self.store.list(UPLINK)?.entries.iter().filter_map(uplink).collect();
        // Ignore invalid path records too: such a path is then used until probes detect its fault again.
        updates.extend(self.store.list(PATHS)?.entries.iter().filter_map(path_fault));
        updates.extend(self.read(BRIDGES, bridge)?);
        updates.extend(self.read(HELD, held)?);
        let endpoints: Vec<StoredEndpoint> =
            self.read(ENDPOINTS, |entry| serde_json::from_slice(&entry.value).ok())?;
        // Network namespaces do not survive a reboot, and runtimes send no DEL for pods that a power failure ended.
        let was_rebooted = self.note_boot(&endpoints)?;
        self.was_rebooted.set(was_rebooted);
        let ended = endpoints.iter().filter(|stored| was_rebooted && !netns_exists(&stored.endpoint)).count();
        if ended > 0 {
            info!("the machine was rebooted; the addresses of {ended} interfaces are free again");
        }
        for StoredEndpoint { endpoint, adding } in endpoints {
            let key = endpoint.key.clone();
            let has_ended = was_rebooted && !netns_exists(&endpoint);
            updates.push(Update::RestoredEndpoint(endpoint));
            if adding && !has_ended {
                warn!("container {key}: its ADD or DEL was not finished; its interface is removed");
            }
            if adding || has_ended {
                updates.push(Update::Detach(key));
            }
        }
        self.forget_old_releases()?;
        updates.extend(self.read(RELEASED, released)?);
        updates.extend(self.read(EPOCH, epoch)?);
        Ok(updates)
    }

    pub(crate) fn was_rebooted(&self) -> bool {
        self.was_rebooted.get()
    }

    /// Returns the records that the host firewall depends on, and changes nothing.
    pub(crate) fn uplink_and_epoch(&self) -> anyhow::Result<Vec<Update>> {
        let mut updates: Vec<Update> = self.store.list(UPLINK)?.entries.iter().filter_map(uplink).collect();
        updates.extend(self.read(EPOCH, epoch)?);
        Ok(updates)
    }

    /// Marks the interfaces that were deleted while the agent was down as unfinished, so that the agent removes them
    /// when it loads the journal.
    pub fn begin_dels<'a>(&self, keys: impl Iterator<Item = &'a AttachmentKey>) -> anyhow::Result<()> {
        let mut writes = Vec::new();
        for name in keys.map(endpoint_key) {
            let Some(entry) = self.store.get(&name)? else { continue };
            let found: StoredEndpoint =
                serde_json::from_slice(&entry.value).with_context(|| parse_error(&name))?;
            writes.push((name, Some(stored(&found.endpoint, true)?)));
        }
        self.write_all(&writes)
    }

    /// Stores the current boot ID, and returns true if the records are from an earlier boot. In that case, interfaces
    /// whose namespace is gone are marked unfinished, so that they are removed even if this agent dies first.
    fn note_boot(&self, endpoints: &[StoredEndpoint]) -> anyhow::Result<bool> {
        let Some(boot) = &self.boot else { return Ok(false) };
        let before = self.store.get(BOOT)?.map(|entry| entry.value);
        if before.as_deref() == Some(boot.as_bytes()) {
            return Ok(false);
        }
        let mut writes = vec![(BOOT.to_owned(), Some(boot.clone().into_bytes()))];
        if before.is_some() {
            let ended =
                endpoints.iter().map(|stored| &stored.endpoint).filter(|endpoint| !netns_exists(endpoint));
            for endpoint in ended {
                writes.push((endpoint_key(&endpoint.key), Some(stored(endpoint, true)?)));
            }
        }
        self.write_all(&writes)?;
        Ok(before.is_some())
    }

    /// Writes records in one transaction.
    ///
    /// # Errors
    /// Fails if the write fails. The error has a message only if it differs from the previous one.
    pub(crate) fn persist(&mut self, records: Vec<Record>) -> Result<(), NewError> {
        self.forget_replaced(&records);
        let Err(error) = self.write(&records) else { return Ok(()) };
        let is_already_in_effect = |record: &Record| {
            matches!(
                record,
                Record::Bridge(..)
                    | Record::BlockHeld(..)
                    | Record::BlockGivenUp(..)
                    | Record::Epoch(_)
                    | Record::Uplink(_)
                    | Record::PathFault(..)
            )
        };
        self.unpersisted.extend(records.into_iter().filter(is_already_in_effect));
        Err(self.note_failure(&error))
    }

    /// Drops pending records that have the same keys as `records`. A later retry would overwrite the newer values.
    fn forget_replaced(&mut self, records: &[Record]) {
        if self.unpersisted.is_empty() {
            return;
        }
        let key_of = |record: &Record| entry_of(record).ok().map(|(key, _)| key);
        let replaced: BTreeSet<String> = records.iter().filter_map(key_of).collect();
        self.unpersisted.retain(|waiting| key_of(waiting).is_none_or(|key| !replaced.contains(&key)));
    }

    /// Returns why the journal is not writable, or `None` if it is.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.status.as_ref().err().map(String::as_str)
    }

    pub(crate) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(crate) fn schedule_retry(&mut self, now: Instant) {
        if self.status.is_err() {
            self.retry_at.get_or_insert(now + RETRY);
        }
    }

    /// Retries the failed writes if a retry is due. Returns `None` if it is not.
    pub(crate) fn retry(&mut self, now: Instant) -> Option<Result<(), NewError>> {
        if self.retry_at.is_none_or(|at| now < at) {
            return None;
        }
        self.retry_at = None;
        if let Err(error) = self.test_write() {
            return Some(Err(self.note_failure(&error)));
        }
        self.status = Ok(());
        self.unpersisted.clear();
        Some(Ok(()))
    }

    /// Checks that the file is still accessible. Returns a message if there is a new error.
    pub(crate) fn check(&mut self) -> NewError {
        let error = self.store.get(WRITE_TEST).err()?;
        self.note_failure(&error.into())
    }

    /// Records a failure. Returns its message unless it equals the previous one.
    fn note_failure(&mut self, error: &anyhow::Error) -> NewError {
        let message = format!("cannot write a pod record: {error:#}");
        let is_new = self.failure() != Some(&message);
        self.status = Err(message.clone());
        is_new.then_some(message)
    }

    fn write(&self, records: &[Record]) -> anyhow::Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        let writes: Vec<_> = records.iter().map(entry_of).collect::<Result<_, _>>()?;
        self.write_all(&writes)?;
        self.written.set(self.written.get() + 1);
        if self.written.get() >= CHECKPOINT_INTERVAL {
            self.written.set(0);
            self.log.request();
        }
        Ok(())
    }

    /// Writes the pending records and a test key, to find out whether the journal is writable again.
    fn test_write(&self) -> anyhow::Result<()> {
        self.write(&self.unpersisted)?;
        Ok(self.store.put(WRITE_TEST, b"", Expect::Any, Durability::Crash).map(drop)?)
    }

    /// Reads and parses the entries with a key prefix, oldest first.
    fn read<T>(&self, prefix: &str, update: impl Fn(&Entry) -> Option<T>) -> anyhow::Result<Vec<T>> {
        let mut entries = self.store.list(prefix)?.entries;
        entries.sort_by_key(|entry| entry.revision);
        entries.iter().map(|entry| update(entry).with_context(|| parse_error(&entry.key))).collect()
    }

    fn forget_old_releases(&self) -> anyhow::Result<()> {
        let mut entries = self.store.list(RELEASED)?.entries;
        entries.sort_by_key(|entry| entry.revision);
        let old = entries.into_iter().rev().skip(MAX_RELEASED).map(|entry| (entry.key, None));
        Ok(self.store.write_all(&old.collect::<Vec<_>>())?)
    }
}

impl Checkpointer {
    fn start(store: Sqlite) -> anyhow::Result<Checkpointer> {
        let (requests, received) = channel();
        let run = move || {
            while received.recv().is_ok() {
                if let Err(error) = store.checkpoint() {
                    warn!("cannot checkpoint records.db, so its write-ahead log keeps growing: {error}");
                }
            }
        };
        let thread = thread::Builder::new().name("records-log".into()).spawn(run);
        let thread = thread.context("cannot start a thread")?;
        Ok(Checkpointer { requests: Some(requests), thread: Some(thread) })
    }

    fn request(&self) {
        // Sending cannot fail, because the thread runs until the journal is dropped.
        let _ = self.requests.as_ref().map(|requests| requests.send(()));
    }
}

impl Drop for Checkpointer {
    /// Waits until the thread has closed the database, so that its files can safely be reopened or removed.
    fn drop(&mut self) {
        self.requests = None;
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            warn!("the checkpoint thread of records.db panicked");
        }
    }
}

/// Returns true if an interface's network namespace still exists. A changed boot ID is not proof that it is gone,
/// because release 0.1.0 adds interfaces without storing the boot ID.
fn netns_exists(endpoint: &Endpoint) -> bool {
    is_same_netns(&endpoint.netns)
}

/// Returns true if the path of a pod's network namespace still refers to that namespace.
pub(crate) fn is_same_netns(place: &NetnsLocation) -> bool {
    std::fs::metadata(&place.path)
        .is_ok_and(|found| (found.dev(), found.ino()) == (place.device, place.inode))
}

fn parse_error(key: &str) -> String {
    format!("cannot parse record {key} in records.db: run the release that wrote it, or restore a backup")
}

/// Returns the key and value under which a record is stored. A value of `None` deletes the key.
fn entry_of(record: &Record) -> anyhow::Result<(String, Option<Vec<u8>>)> {
    Ok(match record {
        Record::Adding(endpoint) => (endpoint_key(&endpoint.key), Some(stored(endpoint, true)?)),
        Record::Endpoint(endpoint) => (endpoint_key(&endpoint.key), Some(stored(endpoint, false)?)),
        Record::EndpointGone(key) => (endpoint_key(key), None),
        Record::Released(network, block, address) => {
            (released_key(network, block, *address), Some(b"null".to_vec()))
        }
        Record::ReleaseForgotten(network, block, address) => (released_key(network, block, *address), None),
        Record::BlockHeld(network, block) => (held_key(network, block), Some(b"null".to_vec())),
        Record::BlockGivenUp(network, block) => (held_key(network, block), None),
        Record::Bridge(network, number) => {
            (format!("{BRIDGES}{network}"), Some(serde_json::to_vec(&Number { number: *number })?))
        }
        Record::Epoch(number) => (EPOCH.into(), Some(serde_json::to_vec(number)?)),
        Record::Uplink(uplink) => {
            let mut fields: serde_json::Map<_, _> = serde_json::from_value(serde_json::to_value(uplink)?)?;
            // Release 0.4.0 needs this field after a rollback.
            fields.insert("accepts_routers".into(), false.into());
            (UPLINK.into(), Some(serde_json::to_vec(&fields)?))
        }
        Record::PathFault(peer, path, fault) => {
            (format!("{PATHS}{peer}/{path}"), fault.as_ref().map(serde_json::to_vec).transpose()?)
        }
    })
}

fn stored(endpoint: &Endpoint, adding: bool) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(&StoredEndpoint { endpoint: endpoint.clone(), adding })
}

/// Returns false for the released addresses, which are many, and only decide the order in which addresses are reused.
fn needs_backup((key, _): &Write) -> bool {
    !key.starts_with(RELEASED)
}

fn endpoint_key(key: &AttachmentKey) -> String {
    format!("{ENDPOINTS}{}/{}", key.container, key.interface)
}

fn released_key(network: &NetworkName, block: &Cidr, address: IpAddr) -> String {
    format!("{RELEASED}{}/{address}", BlockKey { network: network.clone(), block: *block })
}

fn held_key(network: &NetworkName, block: &Cidr) -> String {
    format!("{HELD}{}", BlockKey { network: network.clone(), block: *block })
}

fn held(entry: &Entry) -> Option<Update> {
    let BlockKey { network, block } = entry.key.strip_prefix(HELD)?.parse().ok()?;
    Some(Update::RestoredBlock(network, block))
}

fn bridge(entry: &Entry) -> Option<Update> {
    let network: NetworkName = entry.key.strip_prefix(BRIDGES)?.parse().ok()?;
    let number: Number = serde_json::from_slice(&entry.value).ok()?;
    Some(Update::Bridge(network, number.number))
}

fn uplink(entry: &Entry) -> Option<Update> {
    serde_json::from_slice(&entry.value).ok().map(Update::LastUplink)
}

fn path_fault(entry: &Entry) -> Option<Update> {
    let (peer, path) = entry.key.strip_prefix(PATHS)?.split_once('/')?;
    let fault = serde_json::from_slice(&entry.value).ok()?;
    let path = Path::try_from(path.to_owned()).ok()?;
    Some(Update::PathState(peer.parse().ok()?, path, PathState { fault: Some(fault), mtu: None }))
}

fn epoch(entry: &Entry) -> Option<Update> {
    serde_json::from_slice(&entry.value).ok().map(Update::Epoch)
}

fn released(entry: &Entry) -> Option<Update> {
    let (block, address) = entry.key.strip_prefix(RELEASED)?.rsplit_once('/')?;
    let BlockKey { network, block } = block.parse().ok()?;
    Some(Update::RestoredRelease(network, block, address.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use tartan_model::{NodeId, PathFault};

    use super::*;

    const OLD: &str = r#"{"key": {"container": "c1", "interface": "eth0"}, "pod": "default/web", "network": "blue",
        "attachment": "routed", "addresses": ["10.0.0.2"], "blocks": ["10.0.0.0/24"], "mac": "02:00:00:00:00:01",
        "link": "tt0123456789ab", "netns": {"path": "/run/netns/x", "device": 4, "inode": 7}}"#;

    fn restored(text: &str) -> Vec<Update> {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::open_in_boot(folder.path(), None).unwrap();
        journal.store.write_all(&[("endpoint/c1/eth0".into(), Some(text.into()))]).unwrap();
        journal.updates().unwrap()
    }

    #[test]
    fn an_old_record_defaults_to_no_cni_list_and_both_default_routes() {
        let updates = restored(OLD);
        let [Update::RestoredEndpoint(endpoint)] = updates.as_slice() else { unreachable!("{updates:?}") };
        assert_eq!(endpoint.list, None);
        assert_eq!(
            endpoint.routes.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["0.0.0.0/0", "::/0"]
        );
    }

    #[test]
    fn interfaces_of_an_earlier_boot_are_detached() {
        let folder = tempfile::tempdir().unwrap();
        let updates = |boot: &str| {
            let journal = Journal::open_in_boot(folder.path(), Some(boot.into())).unwrap();
            journal.updates().unwrap().iter().filter(|update| matches!(update, Update::Detach(_))).count()
        };
        let journal = Journal::open_in_boot(folder.path(), None).unwrap();
        journal.store.write_all(&[("endpoint/c1/eth0".into(), Some(OLD.into()))]).unwrap();
        drop(journal);
        // Records from an older release have no boot ID, so the first start does not count as a reboot.
        assert_eq!([updates("a"), updates("a"), updates("b"), updates("b")], [0, 0, 1, 1]);
    }

    #[test]
    fn an_add_that_was_not_answered_is_detached() {
        let text = OLD.replacen('{', r#"{"adding": true, "#, 1);
        let updates = restored(&text);
        assert!(
            matches!(updates.as_slice(), [Update::RestoredEndpoint(_), Update::Detach(_)]),
            "{updates:?}"
        );
    }

    #[test]
    fn a_missed_del_detaches_an_interface_recorded_by_an_older_release() {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::open_in_boot(folder.path(), None).unwrap();
        journal.store.write_all(&[("endpoint/c1/eth0".into(), Some(OLD.into()))]).unwrap();
        let keys: [AttachmentKey; 2] = ["c1", "unknown"].map(|container| {
            serde_json::from_value(serde_json::json!({"container": container, "interface": "eth0"})).unwrap()
        });
        journal.begin_dels(keys.iter()).unwrap();
        let updates = journal.updates().unwrap();
        let [Update::RestoredEndpoint(endpoint), Update::Detach(key)] = updates.as_slice() else {
            unreachable!("{updates:?}")
        };
        assert_eq!((&endpoint.key, key), (&keys[0], &keys[0]));
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let folder = tempfile::tempdir().unwrap();
        let updates = restored(OLD);
        let [Update::RestoredEndpoint(endpoint)] = updates.as_slice() else { unreachable!("{updates:?}") };
        let mut endpoint = endpoint.clone();
        endpoint.list = "blue_1".parse().ok();
        endpoint.routes.truncate(1);
        let mut journal = Journal::open_in_boot(folder.path(), None).unwrap();
        journal.persist(vec![Record::Adding(endpoint.clone())]).unwrap();
        assert_eq!(journal.updates().unwrap().len(), 2);
        journal.persist(vec![Record::Endpoint(endpoint.clone())]).unwrap();
        assert_eq!(journal.updates().unwrap(), [Update::RestoredEndpoint(endpoint)]);
        let (network, block): (NetworkName, Cidr) = ("blue".parse().unwrap(), "10.0.0.0/24".parse().unwrap());
        journal.persist(vec![Record::BlockHeld(network.clone(), block)]).unwrap();
        assert_eq!(journal.updates().unwrap().first(), Some(&Update::RestoredBlock(network.clone(), block)));
        journal.persist(vec![Record::BlockGivenUp(network.clone(), block)]).unwrap();
        let address = "10.0.0.9".parse().unwrap();
        journal.persist(vec![Record::Released(network, block, address)]).unwrap();
        let updates = journal.updates().unwrap();
        let [_, Update::RestoredRelease(network, block, address)] = updates.as_slice() else {
            unreachable!("{updates:?}")
        };
        journal.persist(vec![Record::ReleaseForgotten(network.clone(), *block, *address)]).unwrap();
        assert_eq!(journal.updates().unwrap().len(), 1);
    }

    #[test]
    fn a_path_fault_is_stored_until_it_is_cleared() {
        let folder = tempfile::tempdir().unwrap();
        let mut journal = Journal::open_in_boot(folder.path(), None).unwrap();
        let peer = NodeId::from_bytes([7; 16]);
        let fault = Some(PathFault::LargePacketsLost);
        journal.persist(vec![Record::PathFault(peer, Path::Vxlan, fault)]).unwrap();
        let known = Update::PathState(peer, Path::Vxlan, PathState { fault, mtu: None });
        assert_eq!(journal.updates().unwrap(), [known]);
        journal.persist(vec![Record::PathFault(peer, Path::Vxlan, None)]).unwrap();
        assert!(journal.updates().unwrap().is_empty());
    }

    /// If an older policy epoch (version number) were stored, the next agent would treat outdated verdicts as current.
    #[test]
    fn a_retried_record_does_not_overwrite_a_newer_one() {
        let folder = tempfile::tempdir().unwrap();
        let mut journal = Journal::open_in_boot(folder.path(), None).unwrap();
        let [file, away] = ["records.db", "away.db"].map(|name| folder.path().join(name));
        std::fs::rename(&file, &away).unwrap();
        assert!(journal.persist(vec![Record::Epoch(7)]).is_err());
        std::fs::rename(&away, &file).unwrap();
        assert_eq!(journal.persist(vec![Record::Epoch(8)]), Ok(()));
        let now = Instant::now();
        journal.schedule_retry(now);
        assert_eq!(journal.retry(now + RETRY), Some(Ok(())));
        assert_eq!(journal.updates().unwrap(), [Update::Epoch(8)]);
    }
}
