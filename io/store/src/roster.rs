//! How a node is taken out of the store, and the id of the cluster that it is in.

use tartan_model::NodeId;

use crate::{BLOCKS, BlockKey, Durability, Entry, EntryKey, Expect, Owner, PRIVATE, Store, StoreError};

/// The key under which a node tells its machine. Only an agent that starts asks for it, so nobody else is woken.
pub fn machine_key(id: NodeId) -> String {
    format!("{PRIVATE}machine/{id}")
}

/// The prefix of the keys that hold the conditions of degraded nodes. They are private, so writing one wakes no agent.
pub const DEGRADATIONS: &str = "~degraded/";

/// Returns a node's key under [`DEGRADATIONS`].
pub fn degradations_key(id: NodeId) -> String {
    format!("{DEGRADATIONS}{id}")
}

/// The id that all nodes of the cluster know it by. The first node that asks decides: it is `new` then.
///
/// # Errors
/// [`StoreError::Unavailable`].
pub fn cluster_id(store: &dyn Store, new: &str) -> Result<String, StoreError> {
    let key = format!("{PRIVATE}cluster");
    match store.put(&key, new.as_bytes(), Expect::Absent, Durability::Power) {
        Ok(_) | Err(StoreError::Conflict { .. }) => {}
        Err(error) => return Err(error),
    }
    let known = store.get(&key)?.and_then(|entry| String::from_utf8(entry.value).ok());
    Ok(known.unwrap_or_else(|| new.into()))
}

/// The entries of the blocks that a node owns.
///
/// # Errors
/// [`StoreError::Unavailable`].
pub fn blocks_of(store: &dyn Store, id: NodeId) -> Result<Vec<Entry>, StoreError> {
    let is_own = |entry: &Entry| Owner::read(&entry.value) == Some(id);
    Ok(store.list(BLOCKS)?.entries.into_iter().filter(is_own).collect())
}

/// Takes away what a node has published of its pods' interfaces.
///
/// # Errors
/// [`StoreError::Unavailable`].
pub fn forget_endpoints(store: &dyn Store, id: NodeId) -> Result<(), StoreError> {
    for entry in store.list(&EntryKey::endpoints_of(id))?.entries {
        store.delete(&entry.key, Expect::Any)?;
    }
    Ok(())
}

/// Takes a node out: what it published of its pods, its blocks, then its entry. Gives the blocks. Whoever is stopped half
/// way can begin anew: as long as there is anything else, the entry tells whose it is.
///
/// # Errors
/// [`StoreError::Unavailable`].
pub fn withdraw(store: &dyn Store, id: NodeId) -> Result<Vec<BlockKey>, StoreError> {
    forget_endpoints(store, id)?;
    let mut freed = Vec::new();
    for Entry { key, revision, .. } in blocks_of(store, id)? {
        match store.delete(&key, Expect::Revision(revision)) {
            Ok(_) => freed.extend(EntryKey::parse(&key).and_then(|key| match key {
                EntryKey::Block(block) => Some(block),
                _ => None,
            })),
            // Another node of the same name took it over.
            Err(StoreError::Conflict { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    store.delete(&machine_key(id), Expect::Any)?;
    store.delete(&degradations_key(id), Expect::Any)?;
    store.delete(&EntryKey::Node(id).to_string(), Expect::Any)?;
    Ok(freed)
}
