//! Refills an empty store with the objects and blocks that this node last saw.
//!
//! Nodes may have seen different states, and return in any order. A marker in the store says which state it was refilled
//! with. A node with a later state corrects what the earlier refills wrote, including the objects that were deleted since.
//! No refill changes what users have written or deleted in the new store.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tartan_model::NodeId;
use tartan_objects::object::{ObjectKey, ObjectKind};
use tartan_store::{
    BLOCKS, Change, Durability, Entry, EntryKey, Expect, Listing, NETWORKS, Store, StoreError,
};
use tracing::{info, warn};

use super::change::object_of;
use super::{LEASE, live_members};
use crate::cluster::entry::encode;
use crate::node::random_u64;
use crate::state::unix_millis;

pub(super) const MARKER: &str = "refill";
/// Interval at which a node checks whether another node's refill has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node waits for that before it reports the wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The age of a state: first the number of losses before it, then the revision of its last write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Position {
    generation: usize,
    revision: u64,
    /// After the same write, the state with fewer entries has seen more deletions.
    entries: Reverse<usize>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Marker {
    /// The ID of the cluster's first store.
    origin: String,
    /// A random number for each time that the cluster has lost its store. The last one stands for this store.
    losses: Vec<u64>,
    /// True if this store was restored from a snapshot, which no node corrects.
    is_restored: bool,
    /// The latest state that was written completely.
    complete: Option<Position>,
    /// The node that is writing.
    writer: Option<NodeId>,
    /// The time at which it began, in milliseconds since 1970.
    started_ms: u64,
    /// The revisions that refills have written: those after the first number, up to the second.
    written: Vec<(u64, u64)>,
}

impl Marker {
    /// Returns the writer, unless it has died. The leases were lost with the store, so a writer may not have one yet.
    fn live_writer(&self, store: &dyn Store) -> Result<Option<NodeId>, StoreError> {
        let Some(writer) = self.writer else { return Ok(None) };
        let is_recent = Duration::from_millis(unix_millis().abs_diff(self.started_ms)) < LEASE;
        Ok((is_recent || live_members(&store.leases()?).is_alive(&writer)).then_some(writer))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The store is not empty, or is the one that this node knows.
    NotNeeded,
    /// The store was refilled with this node's state or a later one, so an object that it lacks was deleted.
    Complete,
    /// The store has changed, and must be listed again.
    Changed,
}

/// The objects, blocks, tombstones and marker that this node last saw.
pub(super) struct Refill {
    this: NodeId,
    store_id: String,
    /// True if the entries may come from another cluster than that of the next listing.
    pub(super) may_have_moved: bool,
    entries: BTreeMap<String, Entry>,
}

impl Refill {
    pub(super) fn new(this: NodeId) -> Refill {
        Refill { this, store_id: String::new(), may_have_moved: false, entries: BTreeMap::new() }
    }

    pub(super) fn note_listing(&mut self, listing: &Listing) {
        self.store_id.clone_from(&listing.history.store);
        self.may_have_moved = false;
        let entries = listing.entries.iter().filter(|entry| is_tracked(&entry.key));
        self.entries = entries.map(|entry| (entry.key.clone(), entry.clone())).collect();
    }

    pub(super) fn note_changes(&mut self, changes: &[Change]) {
        for change in changes.iter().filter(|change| is_tracked(change.key())) {
            match change {
                Change::Put(entry) => self.entries.insert(entry.key.clone(), entry.clone()),
                Change::Delete { key, .. } => self.entries.remove(key),
            };
        }
    }

    /// Takes the next step for a new listing of the store.
    pub(super) fn run(&self, store: &dyn Store, listing: &Listing) -> Result<Outcome, StoreError> {
        let entries = listing.entries.iter().filter(|entry| is_tracked(&entry.key));
        let found: BTreeMap<&str, &Entry> = entries.map(|entry| (entry.key.as_str(), entry)).collect();
        let own = self.entries.get(MARKER).and_then(parse);
        let own = own.unwrap_or_else(|| Marker { origin: self.store_id.clone(), ..Marker::default() });
        let mut expect = found.get(MARKER).map_or(Expect::Absent, |entry| Expect::Revision(entry.revision));
        let mut marker = found.get(MARKER).copied().and_then(parse).unwrap_or_else(|| {
            let losses = Vec::from_iter(self.has_lost_objects(listing, &found).then(random_u64));
            Marker { origin: own.origin.clone(), losses, ..Marker::default() }
        });
        let revision = self.entries.values().map(|entry| entry.revision.0).max().unwrap_or_default();
        // A marker that this node knows belongs to its own store, or to a restored snapshot.
        let loss = marker.losses.last().copied().filter(|loss| !own.losses.contains(loss));
        let is_related = marker.origin == own.origin && !self.entries.is_empty();
        let Some(loss) = loss.filter(|_| is_related) else {
            if marker.writer.take() == Some(self.this) {
                // Other nodes wait for this one, which has lost its copy.
                put_marker(store, &marker, expect)?;
                return Ok(Outcome::Changed);
            }
            let is_behind = listing.history.store != self.store_id || listing.revision.0 < revision;
            if is_related && is_behind && !self.may_have_moved {
                // A restore lowers the revisions, so the states from before it must rank by their generation.
                let losses = [own.losses, vec![random_u64()]].concat();
                put_marker(
                    store,
                    &Marker { origin: own.origin, losses, is_restored: true, ..Marker::default() },
                    expect,
                )?;
                return Ok(Outcome::Changed);
            }
            return Ok(Outcome::NotNeeded);
        };
        if marker.is_restored {
            self.log_missing(&found);
            return Ok(Outcome::NotNeeded);
        }
        if self.wait_for_writer(store, &marker, expect)? {
            return Ok(Outcome::Changed);
        }
        let position =
            Position { generation: own.losses.len(), revision, entries: Reverse(self.entries.len()) };
        if marker.complete >= Some(position) {
            return Ok(Outcome::Complete);
        }

        // An interrupted refill has left its range open.
        marker.written.iter_mut().for_each(|(_, last)| *last = listing.revision.0.min(*last));
        let writes = self.writes(&found, &marker, position);
        marker.losses = [own.losses, vec![loss]].concat();
        marker.written.push((listing.revision.0, u64::MAX));
        marker.writer = Some(self.this);
        marker.started_ms = unix_millis();
        let Some(mut last) = put_marker(store, &marker, expect)? else { return Ok(Outcome::Changed) };
        expect = Expect::Revision(last);
        info!("the store has lost its data; writing {} entries from this node's copy", writes.len());
        for (key, value, expect) in writes {
            let written = match value {
                Some(value) => store.put(key, value, expect, Durability::Crash).map(Some),
                None => store.delete(key, expect),
            };
            match written {
                Ok(revision) => last = revision.unwrap_or(last),
                // A user has written the object in the meantime.
                Err(StoreError::Conflict { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        marker.written.iter_mut().for_each(|(_, end)| *end = last.0.min(*end));
        put_marker(store, &Marker { complete: Some(position), writer: None, ..marker }, expect)?;
        Ok(Outcome::Changed)
    }

    fn log_missing(&self, found: &BTreeMap<&str, &Entry>) {
        let missing =
            self.entries.keys().filter(|key| !is_tombstone(key) && !found.contains_key(key.as_str()));
        let missing = Vec::from_iter(missing.filter_map(|key| object_of(key)));
        if !missing.is_empty() {
            warn!("the store was restored from a snapshot that lacks these objects: {}", missing.join(", "));
        }
    }

    /// Returns true if a store without a marker is not in use as a cluster. SQLite has no ID, so it must have no object at all.
    fn has_lost_objects(&self, listing: &Listing, found: &BTreeMap<&str, &Entry>) -> bool {
        let mut objects = found.keys().filter(|key| object_of(key).is_some());
        if listing.history.store == self.store_id {
            return self.store_id.is_empty() && objects.next().is_none();
        }
        // Since the loss, a user may have applied policies, or an agent of the previous release may have restored networks.
        let lacks_networks = found.keys().all(|key| kind_of(key) != Some(ObjectKind::ClusterNetwork));
        let is_part_of_network = |key: &&str| {
            !is_tombstone(key)
                && matches!(kind_of(key), Some(ObjectKind::ClusterNetwork | ObjectKind::IpPool))
        };
        lacks_networks || !self.may_have_moved && objects.all(is_part_of_network)
    }

    /// Waits while another live node refills the store. Returns true if the marker has changed.
    fn wait_for_writer(&self, store: &dyn Store, marker: &Marker, seen: Expect) -> Result<bool, StoreError> {
        let Some(writer) = marker.writer.filter(|writer| *writer != self.this) else { return Ok(false) };
        let start = Instant::now();
        while seen.holds(store.get(MARKER)?.map(|entry| entry.revision)) {
            if marker.live_writer(store)?.is_none() {
                return Ok(false);
            }
            if start.elapsed() > WAIT_TIMEOUT {
                return Err(being_refilled(store, writer));
            }
            sleep(POLL_INTERVAL);
        }
        Ok(true)
    }

    /// Returns the writes in order. Networks come last, so that no pod starts before its policies exist, and no new node
    /// claims a block that is in use.
    fn writes<'a>(
        &'a self,
        found: &BTreeMap<&'a str, &'a Entry>,
        marker: &Marker,
        position: Position,
    ) -> Vec<(&'a str, Option<&'a [u8]>, Expect)> {
        let is_refilled = |entry: &Entry| {
            marker.written.iter().any(|(after, last)| (after + 1..=*last).contains(&entry.revision.0))
        };
        let by_users = found.values().filter(|entry| !is_refilled(entry));
        let by_users: BTreeSet<String> = by_users.filter_map(|entry| subject_of(&entry.key)).collect();
        let keys: BTreeSet<&str> =
            self.entries.keys().map(String::as_str).chain(found.keys().copied()).collect();
        let was_written = |own: &Entry| {
            marker
                .complete
                .is_some_and(|it| (it.generation, it.revision) >= (position.generation, own.revision.0))
        };
        let mut writes = Vec::new();
        for key in keys {
            if is_tombstone(key) || subject_of(key).is_none_or(|subject| by_users.contains(&subject)) {
                continue;
            }
            match (self.entries.get(key), found.get(key)) {
                // An earlier refill has written this version, so a user has deleted it since.
                (Some(own), None) if was_written(own) => {}
                (Some(own), None) => writes.push((key, Some(own.value.as_slice()), Expect::Absent)),
                (own, Some(found)) if own.is_none_or(|own| own.value != found.value) => {
                    writes.push((key, own.map(|own| own.value.as_slice()), Expect::Revision(found.revision)));
                }
                _ => {}
            }
        }
        writes.sort_by_key(|(key, ..)| key.starts_with(NETWORKS));
        writes
    }
}

/// Fails while a node refills the store, because a later refill would take a user's write for a part of this one.
pub(super) fn check_none_runs(store: &dyn Store) -> Result<(), StoreError> {
    let marker = store.get(MARKER)?.as_ref().and_then(parse).unwrap_or_default();
    match marker.live_writer(store)? {
        Some(writer) => Err(being_refilled(store, writer)),
        None => Ok(()),
    }
}

fn being_refilled(store: &dyn Store, writer: NodeId) -> StoreError {
    let source = format!("it has lost its data, and node {writer} is still refilling it").into();
    StoreError::Unavailable { store: store.kind().into(), source }
}

/// Returns `None` if another node has changed the marker first.
fn put_marker(
    store: &dyn Store,
    marker: &Marker,
    expect: Expect,
) -> Result<Option<tartan_store::Revision>, StoreError> {
    match store.put(MARKER, &encode(marker), expect, Durability::Power) {
        Err(StoreError::Conflict { .. }) => Ok(None),
        written => written.map(Some),
    }
}

fn parse(entry: &Entry) -> Option<Marker> {
    serde_json::from_slice(&entry.value).ok()
}

fn is_tracked(key: &str) -> bool {
    key == MARKER || subject_of(key).is_some()
}

/// Returns the key of the object or block that an entry is about.
fn subject_of(key: &str) -> Option<String> {
    if key.starts_with(BLOCKS) { Some(key.into()) } else { object_of(key) }
}

fn is_tombstone(key: &str) -> bool {
    matches!(EntryKey::parse(key), Some(EntryKey::Deleted(_)))
}

fn kind_of(key: &str) -> Option<ObjectKind> {
    Some(ObjectKey::parse(&object_of(key)?)?.kind)
}

#[cfg(test)]
mod tests;
