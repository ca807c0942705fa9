//! Removes this node's entries from the store when no agent has removed them.

use std::fmt;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use serde::Deserialize;
use tartan_api::verb::{ReleasedBlock, Uninstalled};
use tartan_model::NodeId;
use tartan_store::{BlockKey, EntryKey, NODES, Sqlite, Store, StoreError, blocks_of, withdraw};
use tartan_store_etcd::{Etcd, EtcdUrl};

use super::places::{AgentPaths, KUBERNETES};
use crate::client::agent::Agent;
use crate::commands::get;

/// Value of the `store` setting that selects the gossip store, which the nodes replicate among themselves.
const GOSSIP: &str = "gossip";
/// The file in the state directory that holds a mesh's objects after the package was removed.
pub(crate) const SAVED_OBJECTS: &str = "objects.yaml";

/// The node ID as the agent saves it in `node.json`.
#[derive(Deserialize)]
struct SavedNodeId {
    id: NodeId,
}

/// Returns this node's saved ID. Returns `None` if the file cannot be read, or if the store is Kubernetes: its objects are
/// deleted by `kubectl tartan uninstall`, or together with the Node.
fn id(places: &AgentPaths) -> Option<NodeId> {
    if places.store == KUBERNETES {
        return None;
    }
    let kept: SavedNodeId = serde_json::from_slice(&fs::read(places.id()).ok()?).ok()?;
    Some(kept.id)
}

/// Returns a message that says why the store cannot be updated, and how to remove the node from another node. The message
/// includes the ID, because uninstall deletes the file that holds it.
fn manual_removal_hint(why: &dyn fmt::Display, id: NodeId) -> String {
    format!("cannot remove this node from the store: {why}; {}", remedy(id))
}

fn remedy(id: NodeId) -> String {
    format!("if `tartan nodes` still lists this node, run `tartan node leave {id}` on another node")
}

/// Opens the store, or returns why it cannot be opened.
fn open(places: &AgentPaths) -> Result<Arc<dyn Store>, String> {
    let wrong = |error: &dyn fmt::Display| format!("{}: {error}", places.store);
    if let Some(file) = places.database() {
        // Opening a missing database file would create it.
        if !file.exists() {
            return Err(wrong(&"there is no such file"));
        }
        // The error names the file.
        return Ok(Arc::new(Sqlite::open(&file).map_err(|error| error.to_string())?));
    }
    if places.store == GOSSIP {
        return Err("only a running agent can tell the other nodes that this one leaves".into());
    }
    let url: EtcdUrl = places.store.parse().map_err(|error| wrong(&error))?;
    Ok(Arc::new(Etcd::open(url, &places.etcd).map_err(|error| wrong(&error))?))
}

/// Describes for the user what uninstall will change in the store, or why it cannot change the store. Returns `None` if there
/// is nothing to do.
pub(crate) fn plan(places: &AgentPaths, has_agent: bool) -> Option<String> {
    let id = id(places)?;
    if has_agent && places.store == GOSSIP {
        return Some(format!("node {id} leaves the mesh and releases its blocks"));
    }
    match open(places).and_then(|store| known(store.as_ref(), id).map_err(|error| error.to_string())) {
        Err(why) => Some(manual_removal_hint(&why, id)),
        Ok((false, 0)) => None,
        Ok((_, blocks)) => Some(format!("node {id} leaves the cluster and releases {blocks} blocks")),
    }
}

/// Returns true if this node's copy of a mesh's objects must outlive the package. No member can know that it is not the last
/// one, because the others may be removed at the same time.
pub(crate) fn keeps_mesh_objects(places: &AgentPaths) -> bool {
    places.keep_store && places.store == GOSSIP
}

/// Writes the mesh's objects to a file, because the agent deletes its copy when it leaves. Returns a note that names the file.
///
/// # Errors
/// Fails if the objects cannot be read or written.
pub(crate) fn save_mesh_objects(places: &AgentPaths) -> anyhow::Result<Option<String>> {
    if !keeps_mesh_objects(places) {
        return Ok(None);
    }
    let objects = get::export(&Agent::Socket(places.socket())).context("cannot save the mesh's objects")?;
    if objects.is_empty() {
        return Ok(None);
    }
    let path = places.state.join(SAVED_OBJECTS);
    tartan_files::replace(&path, objects.as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(Some(format!("{}: the mesh's networks and policies; `tartan apply -f` restores them", path.display())))
}

/// Returns whether the store has an entry for this node, and the number of blocks that the node holds.
fn known(store: &dyn Store, id: NodeId) -> Result<(bool, usize), StoreError> {
    Ok((store.get(&EntryKey::Node(id).to_string())?.is_some(), blocks_of(store, id)?.len()))
}

/// Removes this node from the store, and records the result in `outcome`. `had_agent` is true if an agent has just left the cluster.
pub(crate) fn leave(places: &AgentPaths, had_agent: bool, outcome: &mut Uninstalled) {
    let Some(id) = id(places) else { return };
    if had_agent && places.store == GOSSIP {
        return outcome
            .kept
            .push(format!("this node's entry on mesh nodes that are unreachable; {}", remedy(id)));
    }
    match open(places)
        .and_then(|store| remove_from_store(store.as_ref(), id).map_err(|error| error.to_string()))
    {
        Ok(freed) => {
            let block = |BlockKey { network, block }| ReleasedBlock { network, block };
            outcome.blocks.extend(freed.into_iter().map(block));
        }
        Err(why) => outcome.kept.push(manual_removal_hint(&why, id)),
    }
}

fn remove_from_store(store: &dyn Store, id: NodeId) -> Result<Vec<BlockKey>, StoreError> {
    let freed = withdraw(store, id)?;
    let id = id.to_string();
    for lease in store.leases()?.into_iter().filter(|lease| lease.holder == id) {
        store.release_lease(&lease.name, &id)?;
    }
    Ok(freed)
}

/// Returns the number of other nodes in the store, or `None` if the store cannot be read.
pub(crate) fn others(places: &AgentPaths) -> Option<usize> {
    let own = id(places).map(|id| EntryKey::Node(id).to_string());
    let store = open(places).ok()?;
    let entries = store.list(NODES).ok()?.entries;
    Some(entries.iter().filter(|entry| Some(&entry.key) != own.as_ref()).count())
}

/// Returns true if a SQLite store can be read, and holds no object that a user applied and no key from a newer release.
pub(crate) fn has_no_objects(file: &Path) -> bool {
    let is_bookkeeping = |key: &str| EntryKey::parse(key).is_some_and(|key| key.into_object().is_none());
    let listing = Sqlite::open(file).ok().and_then(|store| store.list("").ok());
    listing.is_some_and(|listing| listing.entries.iter().all(|entry| is_bookkeeping(&entry.key)))
}

#[cfg(test)]
mod tests {
    use tartan_store::{Durability, Expect};

    use super::*;

    #[test]
    fn only_a_store_without_objects_is_disposable() {
        let node = format!("{NODES}{}", "ab".repeat(16));
        for (key, is_disposable) in [
            ("deleted/default", true),
            ("network/default", false),
            ("policy/shop/deny", false),
            ("newer/key", false),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let file = folder.path().join("tartan.db");
            let store = Sqlite::open(&file).unwrap();
            for key in [node.as_str(), key] {
                store.put(key, b"{}", Expect::Any, Durability::Crash).unwrap();
            }
            assert_eq!(has_no_objects(&file), is_disposable, "{key}");
        }
    }
}
