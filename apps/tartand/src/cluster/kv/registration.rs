//! Registers the node in the store: takes the lease on its name, detects clones that have its ID, and takes over the
//! entries of a previous node with the same name.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use tartan_model::{Node, NodeId, NodeName};
use tartan_store::{
    Durability, Entry, EntryKey, Expect, Lease, NODES, Owner, Store, StoreError, degradations_key,
    machine_key,
};
use thiserror::Error;
use tracing::{info, warn};

use crate::cluster::IdentityTaken;
use crate::cluster::entry::encode;
use crate::cluster::kv::barrier::{ANSWERS, WAITS};
use crate::cluster::kv::{LEASE, live_members};
use crate::machine::{Fingerprint, FingerprintMatch};
use crate::node::Identity;

/// Extra time to wait for a lease to expire, because etcd rounds lease times to whole seconds.
const ROUNDING: Duration = Duration::from_secs(2);
/// Interval between reads of the leases while the agent waits for one to expire.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The error returned if another live node holds this node's name.
#[derive(Debug, Error)]
#[error(
    "the name {name} is held by the live node {holder} for another {} s; choose another node_name, or take it over with --take-over",
    left.as_secs()
)]
pub(super) struct NameHeld {
    name: NodeName,
    holder: String,
    left: Duration,
}

/// The store entry that binds a node ID to a node name and a machine.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    name: NodeName,
    machine: Fingerprint,
}

/// Takes the lease on the node's name, and takes over the blocks of a previous node with the same name but another ID.
pub(super) fn register(identity: &Identity, store: &dyn Store, force: bool) -> anyhow::Result<()> {
    let (name, holder) = (&identity.name, identity.id.to_string());
    let found =
        find_copies(identity, store).context("cannot check whether another machine has this node's id")??;
    match store.take_lease(name.as_str(), &holder, LEASE, force || found.has_own_name) {
        Ok(()) => {}
        Err(StoreError::Held { holder, expires_in: left, .. }) => {
            return Err(NameHeld { name: name.clone(), holder, left }.into());
        }
        Err(error) => return Err(error).context("cannot register the node's name in the store"),
    }
    claim(identity, found.claim, store)
        .context("cannot record this node's machine identity in the store")??;
    forget_barriers(identity.id, store)
        .context("cannot remove the `apply --wait` requests that a previous agent left in the store")?;
    inherit(identity, store).context("cannot take over the entries of the previous node with this name")
}

/// The state of a node's id in the store before the node registers.
#[derive(Debug, Default)]
struct Found {
    /// The [`Claim`] entry for this ID, which identifies the machine that last used it.
    claim: Option<Entry>,
    /// True if a clone that this agent has just stopped had the same name as this node.
    has_own_name: bool,
}

/// Checks whether a live agent on another machine uses this node's ID. If so, fails with [`IdentityTaken`], unless this
/// node is the original, in which case it takes away the clone's lease.
fn find_copies(identity: &Identity, store: &dyn Store) -> Result<Result<Found, IdentityTaken>, StoreError> {
    if !identity.machine.is_known() {
        return Ok(Ok(Found::default()));
    }
    let claim = store.get(&machine_key(identity.id))?;
    let is_elsewhere = |claim: Claim| claim.machine.compare(&identity.machine) != FingerprintMatch::Same;
    let is_elsewhere = claim.as_ref().and_then(read).is_some_and(is_elsewhere);
    let suspects = || -> Result<Vec<Lease>, StoreError> {
        let may_be_clone = is_elsewhere || identity.is_renamed && !identity.is_original;
        let is_suspect = |lease: &Lease| may_be_clone || lease.name != identity.name.as_str();
        Ok(living_leases(identity.id, store)?.into_iter().filter(is_suspect).collect())
    };
    let copies = suspects()?;
    if copies.is_empty() {
        return Ok(Ok(Found { claim, has_own_name: false }));
    }
    if identity.is_original {
        return stop_copies(identity, &copies, store).map(|has_own_name| Ok(Found { claim, has_own_name }));
    }
    info!(
        "an agent with this node's id was alive recently; checking whether that agent is still running, which takes up to 17 s"
    );
    // Wait for the lease to expire. It does so if it belongs to a killed agent, such as this node's previous one.
    let ends = copies.iter().filter_map(|lease| lease.expires_in).max().unwrap_or_default();
    let until = Instant::now() + ends + ROUNDING;
    while !suspects()?.is_empty() {
        if Instant::now() > until {
            return Ok(Err(IdentityTaken { id: identity.id }));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(Ok(Found { claim, has_own_name: false }))
}

/// Takes over the clones' leases, so that they exit at their next renewal. Returns true if one had this node's name.
fn stop_copies(identity: &Identity, copies: &[Lease], store: &dyn Store) -> Result<bool, StoreError> {
    warn!(
        "a clone of this node was started while this agent was stopped; the clone must register as a new node"
    );
    for copy in copies {
        store.take_lease(&copy.name, &format!("original-{}", identity.id), LEASE, true)?;
    }
    let has_own_name = copies.iter().any(|copy| copy.name == identity.name.as_str());
    if has_own_name {
        // Wait for the clone to notice: once this agent holds the name under the same ID, its renewals succeed again.
        sleep(LEASE / 3 + ROUNDING);
    }
    Ok(has_own_name)
}

fn living_leases(id: NodeId, store: &dyn Store) -> Result<Vec<Lease>, StoreError> {
    let holder = id.to_string();
    Ok(store
        .leases()?
        .into_iter()
        .filter(|lease| lease.holder == holder && lease.expires_in.is_some())
        .collect())
}

/// Records in the store that the node ID belongs to this machine. Of two agents that race for an ID, one is rejected.
fn claim(
    identity: &Identity,
    before: Option<Entry>,
    store: &dyn Store,
) -> Result<Result<(), IdentityTaken>, StoreError> {
    if !identity.machine.is_known() {
        return Ok(Ok(()));
    }
    let Identity { id, name, machine, .. } = identity;
    let (key, ours) = (machine_key(*id), Claim { name: name.clone(), machine: machine.clone() });
    if before.as_ref().and_then(read).as_ref() == Some(&ours) {
        return Ok(Ok(()));
    }
    let expect = before.map_or(Expect::Absent, |before| Expect::Revision(before.revision));
    let is_written = match store.put(&key, &encode(&ours), expect, Durability::Power) {
        Ok(_) => true,
        // The conflict may come from this agent's own write, if the response to it was lost.
        Err(StoreError::Conflict { .. }) => store.get(&key)?.as_ref().and_then(read).as_ref() == Some(&ours),
        Err(error) => return Err(error),
    };
    // Also check the leases: an original that started at the same moment writes nothing, so it causes no conflict.
    let others = living_leases(*id, store)?;
    let is_alone = !others.iter().any(|lease| lease.name != name.as_str());
    if is_written && (is_alone || identity.is_original) {
        return Ok(Ok(()));
    }
    // Release the lease only if the other agent has a different name. Two agents with the same name share one lease.
    if !is_alone {
        store.release_lease(name.as_str(), &id.to_string())?;
    }
    Ok(Err(IdentityTaken { id: *id }))
}

fn read(entry: &Entry) -> Option<Claim> {
    serde_json::from_slice(&entry.value).ok()
}

/// Deletes the `apply --wait` requests that this node's previous agent left in the store. No client awaits them.
fn forget_barriers(id: NodeId, store: &dyn Store) -> Result<(), StoreError> {
    for prefix in [WAITS, ANSWERS] {
        for entry in store.list(&format!("{prefix}{id}-"))?.entries {
            store.delete(&entry.key, Expect::Any)?;
        }
    }
    Ok(())
}

/// Takes over the blocks of previous nodes with this node's name, and deletes their other entries. Live nodes are
/// skipped, because they have been renamed.
fn inherit(identity: &Identity, store: &dyn Store) -> anyhow::Result<()> {
    let living = live_members(&store.leases()?).alive;
    for entry in store.list(NODES)?.entries {
        let Ok(node) = serde_json::from_slice::<Node>(&entry.value) else { continue };
        if node.name != identity.name || node.id == identity.id || living.contains(&node.id) {
            continue;
        }
        info!("taking over from node {} of the same name", node.id);
        // The previous node's pods no longer exist, or this node publishes them under its own ID.
        tartan_store::forget_endpoints(store, node.id)?;
        let mine = Owner::text(identity.id);
        for entry in tartan_store::blocks_of(store, node.id)? {
            store.put(&entry.key, &mine, Expect::Revision(entry.revision), Durability::Power)?;
        }
        store.delete(&machine_key(node.id), Expect::Any)?;
        store.delete(&degradations_key(node.id), Expect::Any)?;
        store.delete(&EntryKey::Node(node.id).to_string(), Expect::Any)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread::{JoinHandle, spawn};

    use tartan_store::Sqlite;

    use super::*;

    const ID: NodeId = NodeId::from_bytes([1; 16]);
    /// A short lease duration for simulated agents, which renew continuously.
    const SHORT: Duration = Duration::from_secs(2);

    fn identity(name: &str, system: &str) -> Identity {
        let machine = serde_json::json!({"system": system, "product": "the same"});
        let machine = serde_json::from_value(machine).unwrap();
        Identity { id: ID, name: name.parse().unwrap(), machine, is_original: false, is_renamed: false }
    }

    fn store(folder: &tempfile::TempDir) -> Sqlite {
        Sqlite::open(&folder.path().join("s.db")).unwrap()
    }

    /// Spawns a thread that renews a short lease until `stop` is set. The thread returns true if it loses the lease.
    fn living_agent(store: Sqlite, name: &'static str, stop: &Arc<AtomicBool>) -> JoinHandle<bool> {
        store.take_lease(name, &ID.to_string(), SHORT, true).unwrap();
        let stop = Arc::clone(stop);
        spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                sleep(Duration::from_millis(50));
                if store.renew_lease(name, &ID.to_string(), SHORT).is_err() {
                    return true;
                }
            }
            false
        })
    }

    fn is_taken(outcome: anyhow::Result<()>) -> bool {
        outcome.is_err_and(|error| error.is::<IdentityTaken>())
    }

    #[test]
    fn a_clone_is_rejected_while_the_original_runs() {
        let folder = tempfile::tempdir().unwrap();
        let ours = store(&folder);
        register(&identity("n1", "a"), &ours, false).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let original = living_agent(store(&folder), "n1", &stop);
        assert!(is_taken(register(&identity("n2", "b"), &ours, false)));
        // Only the host name of this clone differs.
        assert!(is_taken(register(&Identity { is_renamed: true, ..identity("n1", "a") }, &ours, false)));
        stop.store(true, Ordering::Relaxed);
        assert!(!original.join().unwrap(), "the original keeps its name");
        // The agent is down and the machine's OS was reinstalled. The old lease expires, and the node keeps its ID.
        register(&identity("n1", "b"), &ours, false).unwrap();
    }

    #[test]
    fn a_restart_does_not_wait_and_the_original_stops_its_clone() {
        let folder = tempfile::tempdir().unwrap();
        let ours = store(&folder);
        register(&identity("n1", "a"), &ours, false).unwrap();
        let begin = Instant::now();
        register(&identity("n1", "a"), &ours, false).unwrap();
        assert!(begin.elapsed() < LEASE / 3, "the agent was killed and started again");
        // A clone was started while the original's agent was stopped, and has claimed the ID.
        ours.release_lease("n1", &ID.to_string()).unwrap();
        register(&identity("n2", "b"), &ours, false).unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let copy = living_agent(store(&folder), "n2", &stop);
        register(&Identity { is_original: true, ..identity("n1", "a") }, &ours, false).unwrap();
        assert!(copy.join().unwrap(), "the copy loses its name");
    }

    #[test]
    fn one_of_two_clones_that_start_at_once_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let store = store(&folder);
        let copies = [identity("n2", "b"), identity("n3", "c")];
        let found = copies.each_ref().map(|copy| find_copies(copy, &store).unwrap().unwrap());
        store.take_lease("n2", &ID.to_string(), LEASE, false).unwrap();
        let [first, second] = found;
        assert!(claim(&copies[0], first.claim, &store).unwrap().is_ok());
        store.take_lease("n3", &ID.to_string(), LEASE, false).unwrap();
        assert!(claim(&copies[1], second.claim, &store).unwrap().is_err());
        let held: Vec<String> = store.leases().unwrap().into_iter().map(|lease| lease.name).collect();
        assert_eq!(held, ["n2"], "the rejected clone has released its name");
    }
}
