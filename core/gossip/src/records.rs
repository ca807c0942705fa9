//! The replicated key-value store of a mesh. If a record has two versions, every node keeps the later one.
//!
//! There are two kinds of records. *Objects* are written by users. *Entries* belong to one node and describe the node, its
//! address blocks and its pods' interfaces. A node's entries are deleted when the node is removed from the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use tartan_model::NodeId;

use crate::env::{Env, Writes};
use crate::hash::{Hashes, mix, of_text};
use crate::life::{COUNTER_LIMIT, node_id};
use crate::ring::table::Table;
use crate::saved::{Entries, encode};
use crate::{MAX_VALUE, Moment, Output};

/// Key prefixes of entries, the records that belong to one node.
const ENTRIES: [&str; 3] = ["node/", BLOCKS, "endpoint/"];
const BLOCKS: &str = "block/";
/// Maximum key length in bytes. The database allows 512 bytes, including the [`SAVED`] prefix.
const MAX_KEY: usize = 512 - SAVED.len();
/// Maximum number of records, not counting tombstones.
const MAX_RECORDS: usize = 100_000;
/// Maximum size in bytes of the keys and values of one change.
const MAX_CHANGE: usize = 1 << 20;
/// Maximum number of tombstones. Beyond this limit the oldest are evicted, those of node entries before those of user objects.
const MAX_DELETIONS: usize = 100_000;
/// How long tombstones are kept, so that a node that missed a deletion does not restore the record. Node entries need less time
/// than user objects, because the owning node notices a restored entry.
const DAY_MS: u64 = 24 * 3600 * 1000;
const OBJECT_TOMBSTONE_MS: u64 = 7 * DAY_MS;
const ENTRY_TOMBSTONE_MS: u64 = DAY_MS;
/// How long a write conflict is shown to users, and the maximum number of conflicts that are remembered.
const NOTICE_LIFETIME: Moment = Moment::from_secs(3600);
const MAX_CONFLICTS: usize = 100;

/// A logical timestamp that orders the versions of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Stamp {
    /// The write time in milliseconds since 1970, or one more than the latest timestamp that the author knew, whichever is
    /// greater.
    ms: u64,
    #[serde(with = "node_id")]
    node: NodeId,
}

impl Stamp {
    /// The timestamp of a record that was never written.
    const NEVER: Stamp = Stamp { ms: 0, node: NodeId::from_bytes([0; 16]) };
}

/// A version of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Version {
    /// `None` if the record was deleted.
    value: Option<Vec<u8>>,
    stamp: Stamp,
    /// The timestamp of the version that the author replaced. A version with a timestamp between `base` and `stamp` was written
    /// concurrently.
    base: Stamp,
    /// When the record was deleted, in milliseconds since 1970 by this node's clock.
    deleted_ms: u64,
}

/// A record in the form in which nodes exchange it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) key: String,
    value: Option<Vec<u8>>,
    stamp: Stamp,
    base: Stamp,
    /// Milliseconds since the record was deleted. This is an age, not a time, because the nodes' clocks may differ.
    deleted_for_ms: u64,
}

impl Record {
    /// Returns the approximate size in bytes.
    pub(crate) fn size(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Vec::len) + size_of::<Record>()
    }
}

/// A write conflict: two nodes wrote the same object concurrently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Conflict {
    /// The authors of the version that was kept and of the version that was discarded.
    pub(crate) kept: NodeId,
    pub(crate) lost: NodeId,
    noted: Moment,
}

/// This node's copy of all records.
#[derive(Debug, Default)]
pub(crate) struct Records {
    versions: BTreeMap<String, Version>,
    hashes: Hashes,
    /// The combined hash of all user objects, excluding node entries.
    objects: u64,
    /// The latest timestamp that this node has seen.
    latest_ms: u64,
    /// The tombstones in eviction order, as (is a user object, timestamp, key). The order is the same on every node, so all
    /// nodes keep the same tombstones.
    deletions: BTreeSet<(bool, Stamp, String)>,
    conflicts: BTreeMap<String, Conflict>,
    /// The objects that this node removed after a long disconnection because the other nodes no longer had them, with the time
    /// of removal.
    outdated: BTreeMap<String, Moment>,
    unsaved: BTreeSet<String>,
}

impl Records {
    /// Returns the value of a record.
    pub(crate) fn get(&self, key: &str) -> Option<&[u8]> {
        self.versions.get(key)?.value.as_deref()
    }

    /// Returns the records whose keys start with `prefix`, sorted by key.
    pub(crate) fn below(&self, prefix: &str) -> impl Iterator<Item = (&str, &[u8])> {
        let from = self.versions.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let below = from.take_while(move |(key, _)| key.starts_with(prefix));
        below.filter_map(|(key, version)| Some((key.as_str(), version.value.as_deref()?)))
    }

    pub(crate) fn hashes(&self) -> &Hashes {
        &self.hashes
    }

    /// Returns the combined hash of all user objects, excluding node entries.
    pub(crate) fn objects(&self) -> u64 {
        self.objects
    }

    /// Returns the latest timestamp that this node has seen.
    pub(crate) fn latest_ms(&self) -> u64 {
        self.latest_ms
    }

    /// Advances the logical clock to a timestamp received from another node.
    pub(crate) fn note_stamp(&mut self, ms: u64) {
        if ms < COUNTER_LIMIT {
            self.latest_ms = self.latest_ms.max(ms);
        }
    }

    pub(crate) fn conflicts(&self) -> &BTreeMap<String, Conflict> {
        &self.conflicts
    }

    /// Returns the keys of the objects that [`Records::remove_unknown`] removed recently.
    pub(crate) fn outdated(&self) -> impl Iterator<Item = &str> {
        self.outdated.keys().map(String::as_str)
    }

    /// Writes records with `node` as their author, and deletes those whose value is `None`. The records get the same timestamp,
    /// which marks them as one change. A change that exceeds [`MAX_CHANGE`] is split.
    pub(crate) fn put(&mut self, records: BTreeMap<String, Option<Vec<u8>>>, node: NodeId, env: &mut Env) {
        let added = records.iter().filter(|(key, value)| value.is_some() && !self.has_value(key)).count();
        let has_room = self.versions.len() - self.deletions.len() + added <= MAX_RECORDS;
        if !has_room || !records.iter().all(|(key, value)| is_storable(key, value.as_deref())) {
            env.drops.limit += 1;
            return;
        }
        let mut stamp = Stamp { ms: env.now.wall_ms.max(self.latest_ms + 1), node };
        let mut size = 0;
        for (key, value) in records {
            if size > MAX_CHANGE {
                stamp.ms += 1;
                size = 0;
            }
            size += key.len() + value.as_ref().map_or(0, Vec::len);
            self.put_one(key, value, stamp, env);
        }
    }

    fn put_one(&mut self, key: String, value: Option<Vec<u8>>, stamp: Stamp, env: &mut Env) {
        let known = self.versions.get(&key);
        if known.and_then(|version| version.value.as_ref()) != value.as_ref() {
            let base = known.map_or(Stamp::NEVER, |version| version.stamp);
            let deleted_ms = if value.is_none() { env.now.wall_ms } else { 0 };
            env.write(if is_entry(&key) { Writes::Now } else { Writes::Durable });
            env.rumors.add_key(&key, env.now.moment);
            let version = Version { value: value.clone(), stamp, base, deleted_ms };
            self.conflicts.remove(&key);
            self.set(key.clone(), version);
        }
        env.report(Output::Record(key, value));
    }

    /// Merges a record received from another node, if it is newer than the local version. `node` is the id of this node.
    pub(crate) fn merge(&mut self, record: Record, node: NodeId, table: &Table, env: &mut Env) {
        let Record { key, value, stamp, base, deleted_for_ms } = record;
        let is_storable = is_storable(&key, value.as_deref());
        if !is_storable || stamp.ms >= COUNTER_LIMIT || value.is_some() && !self.has_room_for(&key) {
            env.drops.limit += 1;
            return;
        }
        // An expired tombstone is ignored, unless there is still a local value for it to delete.
        let is_over = value.is_none() && deleted_for_ms >= lifetime(&key) && !self.has_value(&key);
        if is_over || is_entry(&key) && !table.is_author(&stamp.node) {
            return;
        }
        let is_own_block = key.starts_with(BLOCKS) && value.is_some() && stamp.node == node;
        let says_so = |known: &Version| known.value.is_some() && known.stamp.node == node;
        let is_known = |known: &Version| known.stamp >= stamp || says_so(known);
        if is_own_block && !self.versions.get(&key).is_some_and(is_known) {
            // This node wrote the block record but has since lost that state, and with it the right to the block. Another node
            // may own the block by now.
            return self.withdraw(key, stamp, env);
        }
        let deleted_ms = if value.is_none() { env.now.wall_ms.saturating_sub(deleted_for_ms) } else { 0 };
        let version = Version { value, stamp, base, deleted_ms };
        if let Some(known) = self.versions.get(&key) {
            let is_later = version.stamp > known.stamp;
            let (kept, lost) = if is_later { (&version, known) } else { (known, &version) };
            let is_conflict = kept.base < lost.stamp && kept.stamp != lost.stamp;
            if is_conflict && lost.value.is_some() && kept.value != lost.value && !is_entry(&key) {
                let (kept, lost) = (kept.stamp.node, lost.stamp.node);
                if self.conflicts.len() < MAX_CONFLICTS {
                    self.conflicts.insert(key.clone(), Conflict { kept, lost, noted: env.now.moment });
                }
            } else if is_later {
                self.conflicts.remove(&key);
            }
            if !is_later {
                return;
            }
        }
        env.rumors.add_key(&key, env.now.moment);
        env.report(Output::Record(key.clone(), version.value.clone()));
        self.set(key, version);
    }

    /// Replaces a record that this node wrote with a tombstone.
    fn withdraw(&mut self, key: String, base: Stamp, env: &mut Env) {
        // Make the tombstone only just newer than the withdrawn version, so that it does not delete the new owner's record.
        let stamp = Stamp { ms: base.ms + 1, ..base };
        env.rumors.add_own_key(&key, env.now.moment);
        env.report(Output::Record(key.clone(), None));
        self.set(key, Version { value: None, stamp, base, deleted_ms: env.now.wall_ms });
    }

    fn has_value(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    fn has_room_for(&self, key: &str) -> bool {
        self.versions.len() - self.deletions.len() < MAX_RECORDS || self.has_value(key)
    }

    fn set(&mut self, key: String, version: Version) {
        self.remove(&key);
        self.latest_ms = self.latest_ms.max(version.stamp.ms);
        self.toggle(&key, version.stamp);
        if version.value.is_none() {
            self.deletions.insert((!is_entry(&key), version.stamp, key.clone()));
        } else {
            self.outdated.remove(&key);
        }
        self.versions.insert(key.clone(), version);
        self.unsaved.insert(key);
        if self.deletions.len() > MAX_DELETIONS
            && let Some((.., oldest)) = self.deletions.first().cloned()
        {
            self.remove(&oldest);
        }
    }

    /// Removes a record without leaving a tombstone. Returns true if the record had a value.
    fn remove(&mut self, key: &str) -> bool {
        let Some(version) = self.versions.remove(key) else { return false };
        self.toggle(key, version.stamp);
        if version.value.is_none() {
            self.deletions.remove(&(!is_entry(key), version.stamp, key.to_owned()));
        }
        self.unsaved.insert(key.into());
        version.value.is_some()
    }

    fn toggle(&mut self, key: &str, stamp: Stamp) {
        let (bucket, hash) = item(key, stamp);
        self.hashes.toggle(bucket, hash);
        if !is_entry(key) {
            self.objects ^= hash;
        }
    }

    /// Deletes the `block/` records that this node wrote, after the node has lost its blocks. Records that a new owner has
    /// overwritten are kept.
    pub(crate) fn withdraw_blocks(&mut self, node: NodeId, env: &mut Env) {
        let own = self.versions.iter().filter(|(key, version)| {
            key.starts_with(BLOCKS) && version.value.is_some() && version.stamp.node == node
        });
        let own: Vec<(String, Stamp)> = own.map(|(key, version)| (key.clone(), version.stamp)).collect();
        own.into_iter().for_each(|(key, stamp)| self.withdraw(key, stamp, env));
    }

    /// Removes the entries of a node that was removed from the mesh.
    pub(crate) fn remove_entries(&mut self, node: &NodeId, env: &mut Env) {
        let is_its = |(key, version): &(&String, &Version)| is_entry(key) && version.stamp.node == *node;
        let keys: Vec<String> = self.versions.iter().filter(is_its).map(|(key, _)| key.clone()).collect();
        self.remove_all(keys, env);
    }

    /// Removes the records in `buckets` whose keys are not in `theirs`, the keys that another member has. Keeps this node's own
    /// entries, and objects written since `shared_ms`, which the other nodes may never have received.
    pub(crate) fn remove_unknown(
        &mut self,
        buckets: &BTreeSet<u8>,
        theirs: &BTreeSet<String>,
        node: NodeId,
        shared_ms: u64,
        env: &mut Env,
    ) {
        let is_unknown = |(key, version): &(&String, &Version)| {
            let stays =
                if is_entry(key) { version.stamp.node == node } else { version.stamp.ms >= shared_ms };
            let (bucket, _) = item(key, version.stamp);
            buckets.contains(&bucket) && !theirs.contains(*key) && !stays
        };
        let keys: Vec<String> = self.versions.iter().filter(is_unknown).map(|(key, _)| key.clone()).collect();
        let objects: Vec<&String> = keys.iter().filter(|key| !is_entry(key) && self.has_value(key)).collect();
        self.outdated.extend(objects.into_iter().map(|key| (key.clone(), env.now.moment)));
        self.remove_all(keys, env);
    }

    fn remove_all(&mut self, keys: Vec<String>, env: &mut Env) {
        for key in keys {
            if self.remove(&key) {
                env.report(Output::Record(key, None));
            }
        }
    }

    /// Keeps the tombstones of objects from expiring, because a member may not have received them yet.
    pub(crate) fn renew_deletions(&mut self, now_ms: u64) {
        for (.., key) in self.deletions.iter().filter(|(is_object, ..)| *is_object) {
            if let Some(version) = self.versions.get_mut(key) {
                version.deleted_ms =
                    version.deleted_ms.max(now_ms.saturating_sub(OBJECT_TOMBSTONE_MS - DAY_MS));
            }
        }
    }

    /// Removes expired tombstones, and expired notices about conflicts and removed objects.
    pub(crate) fn clean(&mut self, env: &Env) {
        let is_over = |key: &str, version: &Version| {
            version.value.is_none() && env.now.wall_ms >= version.deleted_ms.saturating_add(lifetime(key))
        };
        let over = self.versions.iter().filter(|(key, version)| is_over(key, version));
        let over: Vec<String> = over.map(|(key, _)| key.clone()).collect();
        for key in over {
            self.remove(&key);
        }
        self.conflicts.retain(|_, conflict| env.now.moment < conflict.noted + NOTICE_LIFETIME);
        self.outdated.retain(|_, noted| env.now.moment < *noted + NOTICE_LIFETIME);
    }

    /// Returns the records with the given keys, including tombstones.
    pub(crate) fn of(&self, keys: &BTreeSet<String>, now_ms: u64) -> Vec<Record> {
        keys.iter().filter_map(|key| Some(record(key, self.versions.get(key)?, now_ms))).collect()
    }

    /// Returns the bucket and hash of every record.
    pub(crate) fn items(&self) -> impl Iterator<Item = (u8, u64)> {
        self.versions.iter().map(|(key, version)| item(key, version.stamp))
    }

    /// Returns the records whose bucket and hash satisfy `is_wanted`.
    pub(crate) fn records_where(&self, is_wanted: impl Fn(u8, u64) -> bool, now_ms: u64) -> Vec<Record> {
        let is_wanted = |(key, version): &(&String, &Version)| {
            let (bucket, hash) = item(key, version.stamp);
            is_wanted(bucket, hash)
        };
        let wanted = self.versions.iter().filter(is_wanted);
        wanted.map(|(key, version)| record(key, version, now_ms)).collect()
    }

    /// Returns the records with these hashes, and the other records of their changes, the oldest first. Returns at least one
    /// change, and otherwise at most `most` bytes.
    pub(crate) fn whole_changes(&self, items: &BTreeSet<u64>, most: usize, now_ms: u64) -> Vec<Record> {
        let mut changes: BTreeMap<Stamp, Vec<Record>> = BTreeMap::new();
        for (key, version) in &self.versions {
            let (_, hash) = item(key, version.stamp);
            if items.contains(&hash) {
                changes.insert(version.stamp, Vec::new());
            }
        }
        for (key, version) in &self.versions {
            if let Some(records) = changes.get_mut(&version.stamp) {
                records.push(record(key, version, now_ms));
            }
        }
        let mut all = Vec::new();
        let mut total = 0;
        for records in changes.into_values() {
            total += records.iter().map(Record::size).sum::<usize>();
            if total > most && !all.is_empty() {
                break;
            }
            all.extend(records);
        }
        all
    }

    /// Returns the first of `buckets` whose records total at most `most` bytes. The first bucket is always included.
    pub(crate) fn limit(&self, buckets: &BTreeSet<u8>, most: usize) -> BTreeSet<u8> {
        let mut sizes: BTreeMap<u8, usize> = buckets.iter().map(|bucket| (*bucket, 0)).collect();
        for (key, version) in &self.versions {
            let (bucket, _) = item(key, version.stamp);
            if let Some(size) = sizes.get_mut(&bucket) {
                *size += key.len() + version.value.as_ref().map_or(0, Vec::len) + size_of::<Version>();
            }
        }
        let mut total = 0;
        let fits = |(_, size): &(u8, usize)| {
            let is_first = total == 0;
            total += size;
            is_first || total <= most
        };
        sizes.into_iter().take_while(fits).map(|(bucket, _)| bucket).collect()
    }

    /// Appends the unsaved changes to `entries`, to be written to disk.
    pub(crate) fn save(&mut self, entries: &mut Entries) {
        for key in mem::take(&mut self.unsaved) {
            let version = self.versions.get(&key).map(encode);
            entries.push((format!("{SAVED}{key}"), version));
        }
    }

    /// Returns true if there are changes for [`Records::save`] to write.
    pub(crate) fn is_unsaved(&self) -> bool {
        !self.unsaved.is_empty()
    }

    /// Loads the records that were read from disk.
    pub(crate) fn load(&mut self, versions: Vec<(String, Version)>) {
        versions.into_iter().for_each(|(key, version)| self.set(key, version));
        self.unsaved.clear();
    }

    /// Returns the nodes that have written at least one node entry.
    pub(crate) fn authors(&self) -> BTreeSet<NodeId> {
        let entries = self.versions.iter().filter(|(key, _)| is_entry(key));
        entries.map(|(_, version)| version.stamp.node).collect()
    }
}

/// The prefix of each record's key on disk.
pub const SAVED: &str = "record/";

fn record(key: &str, version: &Version, now_ms: u64) -> Record {
    let Version { value, stamp, base, deleted_ms } = version.clone();
    let deleted_for_ms = if value.is_none() { now_ms.saturating_sub(deleted_ms) } else { 0 };
    Record { key: key.into(), value, stamp, base, deleted_for_ms }
}

/// Returns true if every node can store the record: it is within the size limits, and its key is printable ASCII, as the
/// databases require.
fn is_storable(key: &str, value: Option<&[u8]>) -> bool {
    let is_printable = key.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    is_printable && key.len() <= MAX_KEY && value.is_none_or(|value| value.len() <= MAX_VALUE)
}

/// Returns true if the key names an entry that belongs to a node, rather than a user object.
fn is_entry(key: &str) -> bool {
    ENTRIES.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns how long the tombstone of a record is kept, in milliseconds.
fn lifetime(key: &str) -> u64 {
    if is_entry(key) { ENTRY_TOMBSTONE_MS } else { OBJECT_TOMBSTONE_MS }
}

/// Returns the bucket of a record and the hash of one of its versions.
fn item(key: &str, stamp: Stamp) -> (u8, u64) {
    let name = of_text(key);
    let [bucket, ..] = name.to_be_bytes();
    let node = u128::from_be_bytes(*stamp.node.bytes());
    (bucket, mix(&[name, stamp.ms, (node >> 64) as u64, node as u64]))
}
