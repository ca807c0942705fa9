//! Detects that the store was wiped, replaced or restored from a backup, and arranges for this node's entries to be
//! written again.
//!
//! The agent keeps all lost entries in memory. This module restores the node's blocks. The agent is notified, and publishes
//! the node and its pods' interfaces again. Other nodes' entries stay in memory until their owners rewrite them.
//!
//! An empty store gets its objects by a [refill](super::refill). In a restored backup, this module restores only networks and
//! IPPools, and other objects stay in force until a user applies or deletes them. An outdated value in the store is accepted
//! if no node overwrites it in time.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};
use std::time::{Duration, Instant};

use tartan_model::{Node, NodeId};
use tartan_objects::object::{ObjectKey, ObjectKind};
use tartan_store::{
    BLOCKS, Change, DELETED, EGRESS_TO_NODE, ENDPOINTS, Entry, EntryKey, Expect, History, Listing, NETWORKS,
    NODES, Owner, Revision, TRANSPORTS,
};

use crate::cluster::OwnEntry;
use crate::cluster::entry::encode;
use crate::cluster::kv::barrier::WAITS;
use crate::cluster::kv::change::object_of;

/// How long nodes have to overwrite outdated values of their entries. After that, the store's values are accepted.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// A lost entry to write again, unless another node writes it first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Restore {
    pub(super) key: String,
    pub(super) value: Vec<u8>,
    pub(super) expect: Expect,
    /// The revision at which this node last saw the entry. The entry is not restored if it has a newer tombstone.
    pub(super) known: Revision,
}

/// The result of comparing a full listing of the store with the known entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ListingDiff {
    pub(super) changes: Vec<Change>,
    pub(super) restores: Vec<Restore>,
    /// This node's entries that the agent must publish again.
    pub(super) lost: Vec<OwnEntry>,
    /// True if the store was wiped, replaced or restored from a backup.
    pub(super) is_other_store: bool,
}

/// Tracks the store entries that were reported to the agent, to detect their loss. All other keys are ignored.
pub(super) struct StoreRecovery {
    this: NodeId,
    known: BTreeMap<Box<str>, Known>,
    history: Option<History>,
    /// The entries that are kept in memory only. The value is `None` if the store lacks the entry, and otherwise the
    /// revision of the store's outdated value.
    remembered: BTreeMap<Box<str>, Option<Revision>>,
    /// The time at which a wipe, replacement or restore of the store was detected.
    since: Option<Instant>,
}

struct Known {
    revision: Revision,
    /// A hash of the value, to detect whether the store has the same value.
    digest: u64,
    writer: EntryWriter,
    /// The node that owns the entry. Set only for blocks and pod interfaces.
    owner: Option<NodeId>,
}

/// The party that writes an entry again after the store has lost it.
enum EntryWriter {
    /// Another node that owns the entry, or a user.
    Others,
    /// This node's agent, which publishes the entry again.
    Agent(OwnEntry),
    /// This module, which restores the given value.
    Recovery(Box<[u8]>),
}

impl StoreRecovery {
    pub(super) fn new(this: NodeId) -> StoreRecovery {
        let (known, remembered) = (BTreeMap::new(), BTreeMap::new());
        StoreRecovery { this, known, history: None, remembered, since: None }
    }

    /// Compares a full listing of the store with the known entries. If it `is_refilled`, the objects that it lacks are deleted.
    pub(super) fn compare(&mut self, listing: Listing, is_refilled: bool, now: Instant) -> ListingDiff {
        let before = self.history.replace(listing.history.clone());
        let is_other_store = before.as_ref().is_some_and(|before| *before != listing.history);
        let is_same_file = before.is_some_and(|before| before.store == listing.history.store);
        let (deleted, entries): (Vec<Entry>, Vec<Entry>) =
            listing.entries.into_iter().partition(|entry| entry.key.starts_with(DELETED));
        // Skip `apply --wait` requests made while this node was not watching: they have timed out or soon will.
        let entries = entries.into_iter().filter(|entry| !entry.key.starts_with(WAITS));
        let mut diff = ListingDiff { is_other_store, ..ListingDiff::default() };
        let mut missing: BTreeSet<Box<str>> = self.known.keys().cloned().collect();
        if is_other_store {
            self.since = Some(now);
        }
        for entry in entries {
            missing.remove(entry.key.as_str());
            if self.is_older(&entry, is_other_store, is_same_file) {
                self.remember(&entry.key, Some(entry.revision), &mut diff);
            } else {
                diff.changes.push(Change::Put(entry));
            }
        }
        if is_other_store && !is_same_file {
            // Revisions of different stores are not comparable, so treat every tombstone in the new store as newer.
            for (key, known) in &mut self.known {
                known.revision = Revision(0);
                // Only a refill writes a network into another store, because it also writes the policies.
                if object_of(key).is_some() {
                    known.writer = EntryWriter::Others;
                }
            }
        }
        for key in missing {
            let stays = is_other_store || self.remembered.get(&key) == Some(&None);
            let is_deleted = is_refilled && object_of(&key).is_some() || self.was_deleted(&key, &deleted);
            if stays && !is_deleted {
                self.remember(&key, None, &mut diff);
            } else {
                diff.changes.push(Change::Delete { key: key.into(), revision: Revision(0) });
            }
        }
        diff
    }

    /// Records a change. Returns false for tombstones and unrecognized keys, which are not reported to the agent.
    pub(super) fn note(&mut self, change: &Change) -> bool {
        let key = change.key();
        let Some(parsed) = EntryKey::parse(key).filter(|parsed| !matches!(parsed, EntryKey::Deleted(_)))
        else {
            return false;
        };
        self.remembered.remove(key);
        match change {
            Change::Put(entry) => {
                let writer = self.writer(&parsed, &entry.value);
                let owner = match parsed {
                    EntryKey::Block(_) => Owner::read(&entry.value),
                    EntryKey::Endpoint(node, _) => Some(node),
                    _ => None,
                };
                let digest = digest(entry);
                self.known.insert(key.into(), Known { revision: entry.revision, digest, writer, owner });
            }
            Change::Delete { .. } => drop(self.known.remove(key)),
        }
        true
    }

    /// Returns the deletions that `change` implies for entries that are kept in memory only. Deleting a node deletes
    /// its endpoints, and a tombstone deletes its object.
    pub(super) fn implied_deletions(&self, change: &Change) -> Vec<Change> {
        let is_affected: Box<dyn Fn(&str) -> bool> = match (EntryKey::parse(change.key()), change) {
            (Some(EntryKey::Node(id)), Change::Delete { .. }) => {
                let endpoints = EntryKey::endpoints_of(id);
                Box::new(move |key| key.starts_with(&endpoints))
            }
            (Some(EntryKey::Deleted(object)), Change::Put(_)) => Box::new(move |key| {
                EntryKey::parse(key).and_then(EntryKey::into_object).as_ref() == Some(&object)
            }),
            _ => return Vec::new(),
        };
        let lost = self.remembered.iter().filter(|(key, older)| older.is_none() && is_affected(key));
        lost.map(|(key, _)| Change::Delete { key: key.to_string(), revision: Revision(0) }).collect()
    }

    /// Once the grace period has passed, accepts the store's state for entries that their owners have not rewritten.
    /// Returns true if the caller must list the store again. `living` returns the IDs of the live nodes, or `None` if
    /// the store is unreachable.
    pub(super) fn accept_store_state(
        &mut self,
        now: Instant,
        living: impl FnOnce() -> Option<BTreeSet<NodeId>>,
    ) -> bool {
        if self.since.is_none_or(|since| now.duration_since(since) < GRACE_PERIOD) {
            return false;
        }
        let Some(living) = living() else { return false };
        self.since = None;
        let is_accepted =
            |key: &str, older: Option<Revision>| older.is_some() || self.is_abandoned(key, &living);
        let accepted = self.remembered.iter().filter(|(key, older)| is_accepted(key, **older));
        let accepted: BTreeSet<Box<str>> = accepted.map(|(key, _)| key.clone()).collect();
        self.remembered.retain(|key, _| !accepted.contains(key));
        !accepted.is_empty()
    }

    /// Returns true if the owner of a lost block or endpoint is alive and back in the store, and so would have
    /// rewritten the entry if it still used it. An owner that is down may rewrite it later.
    fn is_abandoned(&self, key: &str, living: &BTreeSet<NodeId>) -> bool {
        let owner = self.known.get(key).and_then(|known| known.owner);
        owner.is_some_and(|owner| {
            let node = EntryKey::Node(owner).to_string();
            let in_store =
                self.known.contains_key(node.as_str()) && !self.remembered.contains_key(node.as_str());
            in_store && living.contains(&owner)
        })
    }

    /// Returns a message for the user about the entries that are kept in memory only, or `None` if there are none.
    pub(super) fn summary(&self) -> Option<String> {
        const OWNED: [(&str, &str, &str); 7] = [
            (NETWORKS, "network", "networks"),
            (ObjectKind::IpPool.prefix(), "IPPool", "IPPools"),
            (EGRESS_TO_NODE, "network's `egressToNode`", "networks' `egressToNode`"),
            (TRANSPORTS, "network's newer keys", "networks' newer keys"),
            (NODES, "node", "nodes"),
            (BLOCKS, "block", "blocks"),
            (ENDPOINTS, "pod interface", "pod interfaces"),
        ];
        let owned = self.count(&OWNED).map(|owned| {
            format!(
                "these entries are kept in memory only, until the owning node restores them: {owned}. No traffic is dropped; \
                 remove a node that will not return with `tartan node leave NODE`"
            )
        });
        let is_owned = |kind: &ObjectKind| OWNED.iter().any(|(prefix, ..)| *prefix == kind.prefix());
        let kinds = ObjectKind::ALL.into_iter().filter(|kind| !is_owned(kind));
        let names: Vec<(&str, [String; 2])> = kinds.map(|kind| (kind.prefix(), nouns(kind))).collect();
        let kinds: Vec<(&str, &str, &str)> =
            names.iter().map(|(prefix, [one, many])| (*prefix, &**one, &**many)).collect();
        let written = self.count(&kinds).map(|written| {
            format!(
                "these objects are kept in memory only, and in force until you apply or delete them, or this agent restarts: {written}"
            )
        });
        let parts: Vec<String> = owned.into_iter().chain(written).collect();
        (!parts.is_empty()).then(|| {
            format!("the store was wiped, replaced or restored to an earlier state; {}", parts.join("; "))
        })
    }

    /// Counts the memory-only entries by kind, as text such as "1 network, 2 blocks". Returns `None` if there are none.
    fn count(&self, kinds: &[(&str, &str, &str)]) -> Option<String> {
        let counted = kinds.iter().filter_map(|(prefix, one, many)| {
            match self.remembered.keys().filter(|key| key.starts_with(prefix)).count() {
                0 => None,
                1 => Some(format!("1 {one}")),
                count => Some(format!("{count} {many}")),
            }
        });
        Some(counted.collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty())
    }

    /// Returns true if the store's `entry` is older than the value that this node knows.
    fn is_older(&self, entry: &Entry, is_other_store: bool, is_same_file: bool) -> bool {
        let key = entry.key.as_str();
        if !is_other_store {
            return self.remembered.get(key) == Some(&Some(entry.revision));
        }
        let Some(known) = self.known.get(key) else { return false };
        // An equal value is not older, even at another revision: its owner may already have rewritten the entry.
        if known.digest == digest(entry) {
            return false;
        }
        // The agent compares its own entries with their desired values, and corrects them. The store's value may even
        // be newer than the known one, if a write was queued during the outage.
        if matches!(known.writer, EntryWriter::Agent(_)) {
            return false;
        }
        if is_same_file && entry.revision < known.revision {
            return true;
        }
        // Revisions of different stores are not comparable. This node keeps its own block, unless the block was claimed
        // by a node that joined after the loss and could not know that it was in use.
        match (&known.writer, EntryKey::parse(key)) {
            (EntryWriter::Recovery(_), Some(EntryKey::Block(_))) => Owner::read(&entry.value)
                .is_none_or(|owner| self.known.contains_key(EntryKey::Node(owner).to_string().as_str())),
            _ => false,
        }
    }

    /// Returns true if `deleted` has a tombstone for `key` that is newer than the entry's known revision.
    fn was_deleted(&self, key: &str, deleted: &[Entry]) -> bool {
        let Some(object) = EntryKey::parse(key).and_then(EntryKey::into_object) else { return false };
        let tombstone = EntryKey::Deleted(object).to_string();
        let known = self.known.get(key).map_or(Revision(0), |known| known.revision);
        deleted.iter().any(|entry| entry.key == tombstone && entry.revision > known)
    }

    /// Keeps an entry in memory that the store lacks (`found` is `None`) or has only at the outdated revision `found`.
    /// Schedules a rewrite if this node is responsible for the entry.
    fn remember(&mut self, key: &str, found: Option<Revision>, diff: &mut ListingDiff) {
        let Some(known) = self.known.get(key) else { return };
        match &known.writer {
            EntryWriter::Agent(entry) if diff.is_other_store => diff.lost.push(entry.clone()),
            EntryWriter::Recovery(value) if diff.is_other_store => diff.restores.push(Restore {
                key: key.into(),
                value: value.to_vec(),
                expect: found.map_or(Expect::Absent, Expect::Revision),
                known: known.revision,
            }),
            _ => {}
        }
        self.remembered.insert(key.into(), found);
    }

    fn writer(&self, key: &EntryKey, value: &[u8]) -> EntryWriter {
        match key {
            EntryKey::Node(id) if *id == self.this => EntryWriter::Agent(OwnEntry::Node),
            EntryKey::Endpoint(id, key) if *id == self.this => {
                EntryWriter::Agent(OwnEntry::Endpoint(key.clone()))
            }
            EntryKey::Block(_) if Owner::read(value) == Some(self.this) => {
                EntryWriter::Recovery(value.into())
            }
            // IPPools are restored together with networks, because a network would have different pools without them.
            EntryKey::Object(ObjectKey { kind: ObjectKind::ClusterNetwork | ObjectKind::IpPool, .. })
            | EntryKey::EgressToNode(_)
            | EntryKey::Transport(_) => EntryWriter::Recovery(value.into()),
            _ => EntryWriter::Others,
        }
    }
}

/// Hashes an entry's value. A node's `health` and `unreachable` fields are excluded because they change back and forth:
/// the owner may find the restored value correct, or may already have written a new one, and would not write again.
fn digest(entry: &Entry) -> u64 {
    let node =
        entry.key.starts_with(NODES).then(|| serde_json::from_slice::<Node>(&entry.value).ok()).flatten();
    let stable = node.map(|node| encode(&Node { health: None, unreachable: None, ..node }));
    let mut hasher = DefaultHasher::new();
    hasher.write(stable.as_ref().unwrap_or(&entry.value));
    hasher.finish()
}

/// Returns the singular and plural nouns for a kind of object, for use in messages.
fn nouns(kind: ObjectKind) -> [String; 2] {
    let name = match kind {
        ObjectKind::Policy(_) => {
            return [0, 1].map(|at| kind.words().get(at).copied().unwrap_or_default().into());
        }
        // Avoid the word "nodes", which in messages means the members of the cluster.
        ObjectKind::Node => "Node object",
        _ => kind.name(),
    };
    [name.into(), name.strip_suffix('y').map_or_else(|| format!("{name}s"), |stem| format!("{stem}ies"))]
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tartan_model::AttachmentKey;

    use super::*;

    const ME: NodeId = NodeId::from_bytes([1; 16]);
    const PEER: NodeId = NodeId::from_bytes([2; 16]);
    const NEW: NodeId = NodeId::from_bytes([3; 16]);
    const BLOCK: &str = "block/default/10.244.0.0-24";
    const OTHERS: &str = "block/default/10.244.1.0-24";

    fn node(id: NodeId) -> String {
        EntryKey::Node(id).to_string()
    }

    fn entry(key: &str, value: &[u8], revision: u64) -> Entry {
        Entry { key: key.into(), value: value.into(), revision: Revision(revision) }
    }

    fn listing(store: &str, epoch: u64, entries: Vec<Entry>) -> Listing {
        Listing { entries, revision: Revision(99), history: History { store: store.into(), epoch } }
    }

    fn before() -> Vec<Entry> {
        vec![
            entry("network/default", b"net", 10),
            entry(&node(ME), b"me", 11),
            entry(&node(PEER), b"peer", 12),
            entry(BLOCK, &Owner::text(ME), 13),
            entry(OTHERS, &Owner::text(PEER), 14),
        ]
    }

    /// Compares a listing and records the resulting changes, as the watcher does.
    fn list(recovery: &mut StoreRecovery, listing: Listing) -> ListingDiff {
        let diff = recovery.compare(listing, false, Instant::now());
        for change in &diff.changes {
            recovery.note(change);
        }
        diff
    }

    fn agent() -> StoreRecovery {
        let mut recovery = StoreRecovery::new(ME);
        let diff = list(&mut recovery, listing("a", 0, before()));
        assert_eq!((diff.changes.len(), diff.restores.len(), diff.is_other_store), (5, 0, false));
        recovery
    }

    fn restores(diff: &ListingDiff) -> Vec<(&str, Expect)> {
        let mut all: Vec<_> = diff.restores.iter().map(|back| (back.key.as_str(), back.expect)).collect();
        all.sort_by_key(|(key, _)| *key);
        all
    }

    #[test]
    fn entries_missing_from_the_same_store_are_deleted() {
        let mut recovery = agent();
        let diff = list(&mut recovery, listing("a", 0, before()[..2].to_vec()));
        assert_eq!(diff.changes.len(), 5);
        assert_eq!(recovery.summary(), None);
    }

    #[test]
    fn after_a_wipe_nothing_is_forgotten_and_own_entries_are_written_again() {
        let mut recovery = agent();
        let diff = list(&mut recovery, listing("b", 1, vec![]));
        assert_eq!(diff.changes, []);
        assert_eq!(restores(&diff), [(BLOCK, Expect::Absent)]);
        assert_eq!(diff.lost, [OwnEntry::Node]);
        let reported = recovery.summary().unwrap();
        assert!(reported.contains(": 1 network, 2 nodes, 2 blocks."), "{reported}");
        // A second listing of the wiped store, as after another watch interruption, also deletes nothing.
        assert_eq!(list(&mut recovery, listing("b", 1, vec![])), ListingDiff::default());
        // All owners have rewritten their entries.
        let again: Vec<Entry> =
            before().into_iter().map(|old| Entry { revision: Revision(old.revision.0 - 8), ..old }).collect();
        for entry in again {
            recovery.note(&Change::Put(entry));
        }
        assert_eq!(recovery.summary(), None);
        assert_eq!(
            list(&mut recovery, listing("b", 1, vec![])).changes.len(),
            5,
            "missing entries are now deleted"
        );
    }

    #[test]
    fn a_newer_own_entry_in_a_wiped_store_is_accepted() {
        let mut recovery = agent();
        let mut again = before();
        again[1] = entry(&node(ME), b"me, with another health", 2);
        let diff = list(&mut recovery, listing("b", 1, again.clone()));
        assert!(diff.changes.contains(&Change::Put(again[1].clone())), "{:?}", diff.changes);
        assert_eq!(recovery.summary(), None);
    }

    #[test]
    fn a_restored_node_is_older_only_if_more_than_its_health_differs() {
        let peer = |mtu: u16, has_password: bool, revision| {
            let health = json!({"hasPassword": has_password});
            let value = json!({"id": PEER, "name": "n2", "addresses": [], "mtu": mtu, "health": health});
            entry(&node(PEER), &encode(&value), revision)
        };
        for (mtu, is_older) in [(1500, false), (9000, true)] {
            let mut recovery = agent();
            recovery.note(&Change::Put(peer(1500, true, 50)));
            let mut restored = before();
            restored[2] = peer(mtu, false, 12);
            list(&mut recovery, listing("a", 1, restored));
            assert_eq!(recovery.summary().is_some(), is_older, "MTU {mtu}");
        }
    }

    #[test]
    fn entries_rewritten_before_the_listing_are_accepted() {
        let mut recovery = agent();
        let again = before().into_iter().map(|old| Entry { revision: Revision(old.revision.0 - 8), ..old });
        let diff = list(&mut recovery, listing("a", 1, again.collect()));
        assert_eq!((diff.changes.len(), diff.restores.len(), recovery.summary()), (5, 0, None));
    }

    #[test]
    fn entries_that_a_live_owner_does_not_rewrite_are_dropped() {
        let mut recovery = agent();
        list(&mut recovery, listing("b", 1, vec![entry(&node(PEER), b"peer", 3)]));
        recovery.note(&Change::Put(entry(&node(ME), b"me", 4)));
        recovery.note(&Change::Put(entry(BLOCK, &Owner::text(ME), 5)));
        assert!(recovery.summary().unwrap().contains(": 1 network, 1 block."));
        let later = || Instant::now() + GRACE_PERIOD;
        let nobody = BTreeSet::new();
        assert!(!recovery.accept_store_state(later(), || None), "the store is unreachable");
        let mut away = recovery;
        away.since = Some(Instant::now());
        assert!(!away.accept_store_state(later(), || Some(nobody)), "the owner may still return");
        let mut recovery = agent();
        list(&mut recovery, listing("b", 1, vec![entry(&node(PEER), b"peer", 3)]));
        recovery.note(&Change::Put(entry(&node(ME), b"me", 4)));
        recovery.note(&Change::Put(entry(BLOCK, &Owner::text(ME), 5)));
        assert!(recovery.accept_store_state(later(), || Some(BTreeSet::from([PEER]))));
        let now = vec![
            entry(&node(PEER), b"peer", 3),
            entry(&node(ME), b"me", 4),
            entry(BLOCK, &Owner::text(ME), 5),
        ];
        let diff = list(&mut recovery, listing("b", 1, now));
        let gone = Change::Delete { key: OTHERS.into(), revision: Revision(0) };
        assert!(diff.changes.contains(&gone), "{:?}", diff.changes);
        assert!(
            recovery.summary().unwrap().contains(": 1 network."),
            "the network stays until it is restored"
        );
    }

    #[test]
    fn policies_of_a_wiped_store_stay_in_memory_until_deleted_and_are_not_restored() {
        let mut recovery = agent();
        let policies = ["policy/shop/web", "policy/shop/db", "namespace/shop", "globalnetworkpolicy/all"];
        let entries = policies.iter().zip(20..).map(|(key, revision)| entry(key, b"p", revision));
        for entry in entries {
            recovery.note(&Change::Put(entry));
        }
        let diff = list(&mut recovery, listing("b", 1, vec![]));
        assert_eq!(diff.changes, []);
        assert!(diff.restores.iter().all(|back| !policies.contains(&back.key.as_str())));
        let reported = recovery.summary().unwrap();
        assert!(reported.ends_with(": 2 NetworkPolicies, 1 Namespace, 1 globalnetworkpolicy"), "{reported}");
        assert!(!recovery.accept_store_state(Instant::now() + GRACE_PERIOD, || Some(BTreeSet::new())));
        // A tombstone arrives either through the watch, or in a listing after the watch was interrupted.
        let deletion = Change::Put(entry("deleted/policy/shop/web", b"null", 2));
        let gone = |key: &str| Change::Delete { key: key.into(), revision: Revision(0) };
        assert_eq!(recovery.implied_deletions(&deletion), [gone("policy/shop/web")]);
        recovery.note(&gone("policy/shop/web"));
        assert_eq!(recovery.implied_deletions(&deletion), []);
        let diff = list(&mut recovery, listing("b", 1, vec![entry("deleted/policy/shop/db", b"null", 3)]));
        assert_eq!(diff.changes, [gone("policy/shop/db")]);
    }

    #[test]
    fn removing_a_node_deletes_its_pods_and_own_pods_are_published_again() {
        let mut recovery = agent();
        let key = |id: NodeId| format!("{}c1/eth0", EntryKey::endpoints_of(id));
        recovery.note(&Change::Put(entry(&key(ME), b"mine", 20)));
        recovery.note(&Change::Put(entry(&key(PEER), b"theirs", 21)));
        let diff = list(&mut recovery, listing("b", 1, vec![]));
        let own = AttachmentKey { container: "c1".parse().unwrap(), interface: "eth0".parse().unwrap() };
        assert_eq!(diff.lost, [OwnEntry::Endpoint(own), OwnEntry::Node]);
        assert!(recovery.summary().unwrap().contains("2 blocks, 2 pod interfaces."));
        let gone = Change::Delete { key: node(PEER), revision: Revision(30) };
        assert_eq!(
            recovery.implied_deletions(&gone),
            [Change::Delete { key: key(PEER), revision: Revision(0) }]
        );
    }

    #[test]
    fn a_network_that_was_deleted_since_the_wipe_stays_deleted() {
        let mut recovery = agent();
        // A tombstone at revision 2 of the new store is newer than an entry at revision 10 of the previous store.
        let deletion = entry("deleted/default", b"", 2);
        let diff = list(&mut recovery, listing("b", 1, vec![deletion.clone()]));
        assert_eq!(diff.changes.iter().map(Change::key).collect::<Vec<_>>(), ["network/default"]);
        assert!(restores(&diff).iter().all(|(key, _)| !key.starts_with(NETWORKS)));
        // An agent that already keeps the network in memory also deletes it when a later listing has the tombstone.
        let mut recovery = agent();
        list(&mut recovery, listing("b", 1, vec![]));
        let diff = list(&mut recovery, listing("b", 1, vec![deletion]));
        assert_eq!(diff.changes.iter().map(Change::key).collect::<Vec<_>>(), ["network/default"]);
    }

    #[test]
    fn deleting_a_network_deletes_its_transport_entry() {
        let mut recovery = agent();
        recovery.note(&Change::Put(entry("transport/default", b"{}", 20)));
        list(&mut recovery, listing("b", 1, vec![]));
        let changes = recovery.implied_deletions(&Change::Put(entry("deleted/default", b"", 2)));
        assert_eq!(
            changes.iter().map(Change::key).collect::<Vec<_>>(),
            ["network/default", "transport/default"]
        );
    }

    #[test]
    fn an_older_tombstone_does_not_apply_to_a_recreated_network() {
        let mut recovery = agent();
        let diff = list(&mut recovery, listing("a", 1, vec![entry("deleted/default", b"", 9)]));
        assert!(restores(&diff).contains(&("network/default", Expect::Absent)));
        let mut recovery = agent();
        let diff = list(&mut recovery, listing("a", 1, vec![entry("deleted/default", b"", 11)]));
        assert!(restores(&diff).iter().all(|(key, _)| !key.starts_with(NETWORKS)));
    }

    #[test]
    fn after_a_backup_is_restored_newer_values_are_kept_and_own_entries_rewritten() {
        let mut recovery = agent();
        let older = vec![
            entry("network/default", b"old net", 3),
            entry(&node(ME), b"me", 11),
            entry(&node(PEER), b"old peer", 4),
            entry(BLOCK, &Owner::text(PEER), 5),
            entry("block/default/10.244.9.0-24", &Owner::text(PEER), 6),
        ];
        let diff = list(&mut recovery, listing("a", 1, older.clone()));
        let reported: Vec<&str> = diff.changes.iter().map(Change::key).collect();
        assert_eq!(reported, [node(ME).as_str(), "block/default/10.244.9.0-24"]);
        assert_eq!(
            restores(&diff),
            [(BLOCK, Expect::Revision(Revision(5))), ("network/default", Expect::Revision(Revision(3)))]
        );
        // After the grace period, outdated values in the store are accepted, but missing entries stay in memory.
        assert!(!recovery.accept_store_state(Instant::now(), || unreachable!("it is too early")));
        assert!(recovery.accept_store_state(Instant::now() + GRACE_PERIOD, || Some(BTreeSet::new())));
        let reported = list(&mut recovery, listing("a", 1, older)).changes;
        assert!(reported.iter().any(|change| change.key() == node(PEER)));
        assert!(recovery.summary().unwrap().contains(": 1 block."));
    }

    #[test]
    fn own_block_is_reclaimed_from_a_known_node_but_not_from_a_new_node() {
        for (other, ours) in [(PEER, true), (NEW, false)] {
            let mut recovery = agent();
            let diff = list(&mut recovery, listing("b", 1, vec![entry(BLOCK, &Owner::text(other), 2)]));
            let over = diff.restores.iter().any(|back| back.key == BLOCK);
            assert_eq!((over, diff.changes.is_empty()), (ours, ours));
        }
    }
}
