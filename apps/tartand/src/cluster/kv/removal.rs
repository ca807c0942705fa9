//! Implements `tartan node leave NODE`, which removes a node whose agent is down.
//!
//! The node may appear in several places: its entry and blocks in the store, the lease on its name, and, if the store
//! was wiped after the node went down, the memory of the running agents.

use std::collections::BTreeMap;
use std::time::Duration;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{LeaveResult, ReleasedBlock};
use tartan_model::{Node, NodeId};
use tartan_store::{BlockKey, Durability, EntryKey, Expect, NODES, Owner, StoreError, blocks_of, withdraw};
use tracing::info;

use crate::cluster::kv::{KvCluster, LEASE, store_failure};
use crate::cluster::{KnownNode, KnownNodes, RemoveNodeError};
use crate::reply::failure;

impl From<StoreError> for RemoveNodeError {
    fn from(error: StoreError) -> RemoveNodeError {
        RemoveNodeError::Refused(store_failure(error))
    }
}

/// A node to remove.
struct Found {
    name: String,
    in_store: bool,
    known: KnownNode,
}

impl Found {
    fn new(name: &str, in_store: bool) -> Found {
        Found { name: name.into(), in_store, known: KnownNode::default() }
    }
}

impl KvCluster {
    pub(super) fn remove(&self, node: &str, known: KnownNodes) -> Result<LeaveResult, RemoveNodeError> {
        if node == self.id.to_string() {
            return Err(RemoveNodeError::LocalNode);
        }
        let found = self.find(node, known.nodes)?;
        if found.contains_key(&self.id) {
            return Err(RemoveNodeError::LocalNode);
        }
        if found.is_empty() {
            let message = format!("there is no node {node:?}; list them: tartan nodes");
            return Err(RemoveNodeError::Refused(failure(FailureCode::NotFound, message)));
        }
        let mut left = LeaveResult {
            node: node.into(),
            blocks: Vec::new(),
            pods: Vec::new(),
            store: None,
            stays: Vec::new(),
        };
        for (id, found) in found {
            // Just after the store has lost its data, even a live node has no lease. Give it time to register again.
            if let Some(lost) = known.lost.filter(|lost| !found.in_store && *lost < LEASE) {
                return Err(RemoveNodeError::Refused(may_live(&found.name, LEASE.saturating_sub(lost))));
            }
            left.node.clone_from(&found.name);
            left.blocks.extend(self.remove_one(id, &found)?);
        }
        Ok(left)
    }

    /// Finds all nodes with this name or ID, in the store's node entries, leases and blocks, and in the agent's memory.
    fn find(
        &self,
        name_or_id: &str,
        known: BTreeMap<NodeId, KnownNode>,
    ) -> Result<BTreeMap<NodeId, Found>, StoreError> {
        let mut found = BTreeMap::new();
        for entry in self.store.list(NODES)?.entries {
            let Ok(node) = serde_json::from_slice::<Node>(&entry.value) else { continue };
            if node.name.as_str() == name_or_id || node.id.to_string() == name_or_id {
                found.insert(node.id, Found::new(node.name.as_str(), true));
            }
        }
        let leases = self.store.leases()?;
        let live_lease =
            |holder: &str| leases.iter().find(|lease| lease.holder == holder && lease.expires_in.is_some());
        for lease in &leases {
            // Skip temporary holders, which are not node IDs, and expired leases on the former names of live nodes.
            let Ok(id) = lease.holder.parse() else { continue };
            let is_former =
                lease.expires_in.is_none() && (id == self.id || live_lease(&lease.holder).is_some());
            if !is_former && (lease.name == name_or_id || lease.holder == name_or_id) {
                found.entry(id).or_insert_with(|| Found::new(&lease.name, true));
            }
        }
        // The node's entry may already be deleted while its blocks still name it as their owner.
        if let Ok(id) = name_or_id.parse()
            && !found.contains_key(&id)
            && !blocks_of(self.store.as_ref(), id)?.is_empty()
        {
            found.insert(id, Found::new(name_or_id, true));
        }
        for (id, known) in known {
            let name = known.node.as_ref().map_or_else(|| name_or_id.into(), |node| node.name.to_string());
            found.entry(id).or_insert_with(|| Found::new(&name, false)).known = known;
        }
        // Use the current name of a live node, which is the name on its lease.
        for (id, found) in &mut found {
            if let Some(lease) = live_lease(&id.to_string()) {
                found.name.clone_from(&lease.name);
            }
        }
        Ok(found)
    }

    /// Removes one node and returns its released blocks. Holds the lease on the node's name meanwhile, so that its
    /// agent cannot register while the node is partly removed.
    fn remove_one(&self, id: NodeId, found: &Found) -> Result<Vec<ReleasedBlock>, RemoveNodeError> {
        let (holder, name) = (format!("leaving:{}", self.id), found.name.as_str());
        match self.store.take_lease(name, &holder, LEASE, false) {
            Ok(()) => {}
            Err(StoreError::Held { expires_in, .. }) => {
                return Err(RemoveNodeError::Refused(is_alive(name, expires_in)));
            }
            Err(error) => return Err(error.into()),
        }
        let freed = self.restore_before(id, &found.known).and_then(|()| withdraw(self.store.as_ref(), id));
        // If releasing the lease fails, it expires soon anyway.
        let _ = self.store.release_lease(name, &holder);
        let freed = freed?;
        info!("removed node {name} ({id}) from the cluster and released {} blocks", freed.len());
        let block = |BlockKey { network, block }| ReleasedBlock { network, block };
        Ok(freed.into_iter().map(block).collect())
    }

    /// Writes the node's memory-only entries to the store, so that other agents see them being deleted afterwards.
    fn restore_before(&self, id: NodeId, known: &KnownNode) -> Result<(), StoreError> {
        let node =
            known.node.iter().filter_map(|node| Some((EntryKey::Node(id), serde_json::to_vec(node).ok()?)));
        let block = |ReleasedBlock { network, block }: &ReleasedBlock| {
            (EntryKey::block(network, *block), Owner::text(id))
        };
        for (key, value) in node.chain(known.blocks.iter().map(block)) {
            match self.store.put(&key.to_string(), &value, Expect::Absent, Durability::Crash) {
                // Keep an existing entry. The removal deletes it only if it belongs to the removed node.
                Ok(_) | Err(StoreError::Conflict { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn is_alive(name: &str, left: Duration) -> Failure {
    let seconds = left.as_secs() + 1;
    let message = format!(
        "node {name} is alive: its agent holds the lease on the node name for another {seconds} s; nothing was changed: run \
         `tartan node leave` on it, or stop its agent and wait"
    );
    failure(FailureCode::InUse, message)
}

fn may_live(name: &str, left: Duration) -> Failure {
    let seconds = left.as_secs() + 1;
    let message = format!(
        "node {name} has just disappeared from the store, but may be alive and register again; nothing was changed: \
         try again in {seconds} s"
    );
    failure(FailureCode::InUse, message)
}
