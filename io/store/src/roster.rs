//! Cluster membership in the store: per-node keys, the cluster ID, and the removal of a node.

use tartan_model::NodeId;

use crate::{BLOCKS, BlockKey, Durability, Entry, EntryKey, Expect, Owner, PRIVATE, Store, StoreError};

/// Returns the key that records which machine a node runs on. Only a starting agent reads it, so it is private and wakes no
/// other agent.
pub fn machine_key(id: NodeId) -> String {
    format!("{PRIVATE}machine/{id}")
}

/// The prefix of the keys that hold the conditions of degraded nodes. They are private, so writing one wakes no agent.
pub const DEGRADATIONS: &str = "~degraded/";

/// Returns a node's key under [`DEGRADATIONS`].
pub fn degradations_key(id: NodeId) -> String {
    format!("{DEGRADATIONS}{id}")
}

/// Returns the cluster ID that all nodes share. If the store has none yet, stores `new` as the ID.
///
/// # Errors
/// Returns [`StoreError::Unavailable`] if the store cannot be accessed.
pub fn cluster_id(store: &dyn Store, new: &str) -> Result<String, StoreError> {
    let key = format!("{PRIVATE}cluster");
    match store.put(&key, new.as_bytes(), Expect::Absent, Durability::Power) {
        Ok(_) | Err(StoreError::Conflict { .. }) => {}
        Err(error) => return Err(error),
    }
    let known = store.get(&key)?.and_then(|entry| String::from_utf8(entry.value).ok());
    Ok(known.unwrap_or_else(|| new.into()))
}

/// Returns the entries of the address blocks that a node owns.
///
/// # Errors
/// Returns [`StoreError::Unavailable`] if the store cannot be read.
pub fn blocks_of(store: &dyn Store, id: NodeId) -> Result<Vec<Entry>, StoreError> {
    let is_own = |entry: &Entry| Owner::read(&entry.value) == Some(id);
    Ok(store.list(BLOCKS)?.entries.into_iter().filter(is_own).collect())
}

/// Deletes the pod interfaces that a node has published.
///
/// # Errors
/// Returns [`StoreError::Unavailable`] if the store cannot be accessed.
pub fn forget_endpoints(store: &dyn Store, id: NodeId) -> Result<(), StoreError> {
    for entry in store.list(&EntryKey::endpoints_of(id))?.entries {
        store.delete(&entry.key, Expect::Any)?;
    }
    Ok(())
}

/// Removes a node's endpoints, its blocks and finally its own entry from the store. Returns the freed blocks. An interrupted
/// removal can be repeated, because the node's entry is deleted last.
///
/// # Errors
/// Returns [`StoreError::Unavailable`] if the store cannot be accessed.
pub fn withdraw(store: &dyn Store, id: NodeId) -> Result<Vec<BlockKey>, StoreError> {
    forget_endpoints(store, id)?;
    let mut freed = Vec::new();
    for Entry { key, revision, .. } in blocks_of(store, id)? {
        match store.delete(&key, Expect::Revision(revision)) {
            Ok(_) => freed.extend(EntryKey::parse(&key).and_then(|key| match key {
                EntryKey::Block(block) => Some(block),
                _ => None,
            })),
            // Another node with the same name has taken over the block.
            Err(StoreError::Conflict { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    store.delete(&machine_key(id), Expect::Any)?;
    store.delete(&degradations_key(id), Expect::Any)?;
    store.delete(&EntryKey::Node(id).to_string(), Expect::Any)?;
    Ok(freed)
}
