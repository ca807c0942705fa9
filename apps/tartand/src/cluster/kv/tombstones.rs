//! Tombstones: store entries that record the deletion of an object.
//!
//! If the store is wiped, agents keep its objects in memory and restore the networks (see [`super::recovery`]). A
//! tombstone stops an agent that reconnects late from restoring an object that was deleted in the meantime.

use tartan_objects::object::{ObjectKey, ObjectKind};
use tartan_store::{DELETED, Durability, Entry, EntryKey, Expect, Store, StoreError};
use tracing::warn;

/// Maximum number of tombstones for networks. Beyond it, an agent that reconnects late may restore a deleted network.
const MAX_NETWORKS: usize = 64;
/// Maximum number of tombstones for other objects. Once one is dropped, an agent that was disconnected may keep that
/// object until it restarts.
const MAX_OTHERS: usize = 512;

/// Deletes an object and writes its tombstone. Returns false if the object is neither in the store nor, according to
/// `is_remembered`, in the agent's memory.
pub(super) fn delete_object(
    store: &dyn Store,
    object: &ObjectKey,
    is_remembered: impl FnOnce() -> bool,
) -> Result<bool, StoreError> {
    let key = EntryKey::Object(object.clone()).to_string();
    let in_store = store.get(&key)?.is_some();
    if !in_store && !is_remembered() {
        return Ok(false);
    }
    // Write the tombstone first, so that any agent that sees the deletion also finds the tombstone.
    store.put(&EntryKey::Deleted(object.clone()).to_string(), b"null", Expect::Any, Durability::Crash)?;
    let gone = store.delete(&key, Expect::Any)?.is_some() || !in_store;
    // A failure to prune tombstones does not fail the deletion. The next deletion prunes again.
    if let Err(error) = prune_tombstones(store) {
        warn!("cannot remove old deletion records: {error}");
    }
    Ok(gone)
}

fn prune_tombstones(store: &dyn Store) -> Result<(), StoreError> {
    let mut entries = store.list(DELETED)?.entries;
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.revision));
    let is_network = |entry: &Entry| {
        matches!(
            EntryKey::parse(&entry.key),
            Some(EntryKey::Deleted(ObjectKey { kind: ObjectKind::ClusterNetwork, .. }))
        )
    };
    let (networks, others): (Vec<Entry>, Vec<Entry>) = entries.into_iter().partition(is_network);
    for old in networks.into_iter().skip(MAX_NETWORKS).chain(others.into_iter().skip(MAX_OTHERS)) {
        match store.delete(&old.key, Expect::Revision(old.revision)) {
            Ok(_) | Err(StoreError::Conflict { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tartan_store::{NETWORKS, Sqlite};

    use super::*;

    fn network(number: usize) -> ObjectKey {
        ObjectKey::network(&format!("n{number}").parse().unwrap())
    }

    fn put(store: &Sqlite, object: &ObjectKey) {
        let key = EntryKey::Object(object.clone()).to_string();
        store.put(&key, b"{}", Expect::Absent, Durability::Crash).unwrap();
    }

    fn has_tombstone(store: &Sqlite, object: &ObjectKey) -> bool {
        store.get(&EntryKey::Deleted(object.clone()).to_string()).unwrap().is_some()
    }

    #[test]
    fn only_the_latest_tombstones_are_kept() {
        let folder = tempfile::tempdir().unwrap();
        let store = Sqlite::open(&folder.path().join("s.db")).unwrap();
        assert!(!delete_object(&store, &network(0), || false).unwrap());
        assert!(
            store.list(DELETED).unwrap().entries.is_empty(),
            "an object that was not there has no tombstone"
        );
        // Policy tombstones have their own limit, so they do not displace network tombstones.
        let policy = ObjectKey::parse("policy/shop/web").unwrap();
        for number in 0..MAX_NETWORKS + 3 {
            put(&store, &network(number));
            assert!(delete_object(&store, &network(number), || unreachable!("the store has it")).unwrap());
            put(&store, &policy);
            assert!(delete_object(&store, &policy, || unreachable!("the store has it")).unwrap());
        }
        assert!(store.list(NETWORKS).unwrap().entries.is_empty());
        assert_eq!(store.list(DELETED).unwrap().entries.len(), MAX_NETWORKS + 1);
        assert!(!has_tombstone(&store, &network(2)) && has_tombstone(&store, &network(3)));
        assert!(has_tombstone(&store, &policy));
    }

    #[test]
    fn deleting_an_object_known_only_from_memory_writes_a_tombstone() {
        let folder = tempfile::tempdir().unwrap();
        let store = Sqlite::open(&folder.path().join("s.db")).unwrap();
        let policy = ObjectKey::parse("policy/shop/web").unwrap();
        assert!(delete_object(&store, &policy, || true).unwrap());
        assert!(has_tombstone(&store, &policy));
    }
}
