//! Tombstones: store entries that record the deletion of an object.
//!
//! If the store loses data, agents write its objects again (see [`super::refill`] and [`super::recovery`]). A
//! tombstone stops an agent that reconnects late from restoring an object that was deleted in the meantime.

use tartan_objects::object::{ObjectKey, ObjectKind};
use tartan_store::{DELETED, Durability, Entry, EntryKey, Expect, Store, StoreError};
use tracing::warn;

/// Maximum number of tombstones for networks. Beyond it, an agent that reconnects late may restore a deleted network.
const MAX_NETWORKS: usize = 64;
/// Maximum number of tombstones for other objects. Once one is dropped, an agent that was disconnected may keep that
/// object until it restarts.
const MAX_OTHERS: usize = 512;

/// Deletes an object and writes its tombstone, also if only agents still have the object.
pub(super) fn delete_object(store: &dyn Store, object: &ObjectKey) -> Result<(), StoreError> {
    // Write the tombstone first, so that any agent that sees the deletion also finds the tombstone.
    store.put(&EntryKey::Deleted(object.clone()).to_string(), b"null", Expect::Any, Durability::Crash)?;
    store.delete(&object.to_string(), Expect::Any)?;
    // A failure to prune tombstones does not fail the deletion. The next deletion prunes again.
    if let Err(error) = prune_tombstones(store) {
        warn!("cannot remove old deletion records: {error}");
    }
    Ok(())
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
    use crate::cluster::Edit;
    use crate::cluster::kv::change::ChangeWriter;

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
        // Policy tombstones have their own limit, so they do not displace network tombstones.
        let policy = ObjectKey::parse("policy/shop/web").unwrap();
        for number in 0..MAX_NETWORKS + 3 {
            put(&store, &network(number));
            delete_object(&store, &network(number)).unwrap();
            put(&store, &policy);
            delete_object(&store, &policy).unwrap();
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
        let writer = ChangeWriter::new("n1".into());
        for is_remembered in [false, true] {
            let actions = writer.write(&store, &[Edit::Delete(policy.clone())], &|_| is_remembered).unwrap();
            assert_eq!([actions[0].is_some(), has_tombstone(&store, &policy)], [is_remembered; 2]);
        }
    }
}
