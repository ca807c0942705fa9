//! Implements `tartan apply --wait` with a barrier: a store entry that every live agent answers once it has applied all
//! earlier changes to its kernel.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tartan_api::rpc::Failure;
use tartan_store::{Change, Durability, EntryKey, Expect, StoreError, Watch};

use crate::cluster::kv::{KvCluster, store_failure};
use crate::cluster::{BarrierAck, BarrierId, Unconfirmed};

/// Key prefix of `apply --wait` requests (barriers). The key is `wait/ID-NUMBER`, and the value is the answers' prefix.
pub(super) const WAITS: &str = "wait/";
/// Key prefix of answers to barriers. Watches on the whole store exclude it, because N answers sent to N agents
/// would be N² events.
pub(super) const ANSWERS: &str = "~heard/";
/// How long to wait for the agents' answers. It exceeds each agent's own timeout for `apply --wait`.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Extra waiting time, so that the lease of an agent that was already down at the start has certainly expired.
const LEASE_EXPIRY_MARGIN: Duration = Duration::from_secs(2);
const NODES: &str = "node/";

/// Each agent's answer, by node ID.
type Answers = BTreeMap<String, BarrierAck>;

/// Returns the ID of the barrier that is stored under [`WAITS`]. The ID is also the key prefix for its answers.
pub(super) fn barrier(name: &str) -> BarrierId {
    BarrierId(format!("{ANSWERS}{name}"))
}

impl KvCluster {
    /// Waits until every live agent has applied the store's state to its kernel. Returns the unconfirmed nodes.
    pub(super) fn run_barrier(&self) -> Result<Unconfirmed, Failure> {
        let number = self.barriers.fetch_add(1, Ordering::Relaxed);
        let barrier = format!("{}-{number}", self.id);
        let outcome = self.ask_all(&barrier);
        self.forget(&barrier).map_err(store_failure)?;
        let (running, answers) = outcome.map_err(store_failure)?;
        let late = running.iter().filter_map(|(id, name)| complaint(name, answers.get(id))).collect();
        let entries = self.store.list(NODES).map_err(store_failure)?.entries;
        let nodes = entries.iter().filter_map(|entry| match EntryKey::parse(&entry.key) {
            Some(EntryKey::Node(id)) => Some(id),
            _ => None,
        });
        Ok(Unconfirmed { late, absent: nodes.filter(|id| !running.contains_key(&id.to_string())).collect() })
    }

    /// Returns the names of the nodes whose leases have not expired, by node ID.
    fn live_leases(&self) -> Result<BTreeMap<String, String>, StoreError> {
        let live = self.store.leases()?.into_iter().filter(|lease| lease.expires_in.is_some());
        Ok(live.map(|lease| (lease.holder, lease.name)).collect())
    }

    /// Writes the barrier and collects the answers. Also returns the names of the running nodes by ID. A node counts as
    /// running if it answers or still has its lease.
    fn ask_all(&self, barrier: &str) -> Result<(BTreeMap<String, String>, Answers), StoreError> {
        let prefix = format!("{ANSWERS}{barrier}/");
        let mut watch = self.store.watch(&prefix, self.store.list(&prefix)?.revision)?;
        let mut names = self.live_leases()?;
        let (key, value) = (format!("{WAITS}{barrier}"), ANSWERS.as_bytes());
        self.store.put(&key, value, Expect::Absent, Durability::Crash)?;
        let deadline = Instant::now() + ANSWER_TIMEOUT + LEASE_EXPIRY_MARGIN;
        let mut answers = Answers::new();
        while !names.keys().all(|id| answers.contains_key(id)) && Instant::now() < deadline {
            sleep_until_changed(watch.as_ref(), deadline);
            answers.extend(watch.changes()?.iter().filter_map(|change| answer(&prefix, change)));
        }
        if !names.keys().all(|id| answers.contains_key(id)) {
            let live = self.live_leases()?;
            names.retain(|id, _| answers.contains_key(id) || live.contains_key(id));
        }
        Ok((names, answers))
    }

    fn forget(&self, barrier: &str) -> Result<(), StoreError> {
        self.store.delete(&format!("{WAITS}{barrier}"), Expect::Any)?;
        for entry in self.store.list(&format!("{ANSWERS}{barrier}/"))?.entries {
            self.store.delete(&entry.key, Expect::Any)?;
        }
        Ok(())
    }
}

fn sleep_until_changed(watch: &dyn Watch, deadline: Instant) {
    let left = deadline.saturating_duration_since(Instant::now());
    let timeout = PollTimeout::try_from(left.as_millis() + 1).unwrap_or(PollTimeout::MAX);
    let mut fds = [PollFd::new(watch.as_fd(), PollFlags::POLLIN)];
    // An interrupted poll only causes one extra check for changes.
    let _ = poll(&mut fds, timeout);
}

fn answer(prefix: &str, change: &Change) -> Option<(String, BarrierAck)> {
    let Change::Put(entry) = change else { return None };
    let id = entry.key.strip_prefix(prefix)?;
    Some((id.into(), serde_json::from_slice(&entry.value).ok()?))
}

fn complaint(name: &str, answer: Option<&BarrierAck>) -> Option<String> {
    match answer {
        Some(BarrierAck { reasons }) if reasons.is_empty() => None,
        Some(BarrierAck { reasons }) => Some(format!("{name}: {}", reasons.join(", "))),
        None => Some(format!("{name}: it has not answered within {} s", ANSWER_TIMEOUT.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::mpsc::channel;
    use std::thread;

    use tartan_model::NodeId;
    use tartan_store::{Sqlite, Store};

    use super::*;
    use crate::cluster::kv::Stores;
    use crate::cluster::{ClusterBackend, ClusterCommand, ClusterEvent, EventSink};
    use crate::machine::Fingerprint;
    use crate::node::Identity;

    /// Starts a store backend with a simulated agent that confirms every `apply --wait` at once.
    fn start(file: &Path, number: u8) -> Arc<KvCluster> {
        let identity = Identity {
            id: NodeId::from_bytes([number; 16]),
            name: format!("n{number}").parse().unwrap(),
            machine: Fingerprint::default(),
            is_original: true,
            is_renamed: false,
        };
        let open = || -> Arc<dyn Store> { Arc::new(Sqlite::open(file).unwrap()) };
        let stores = Stores { store: open(), watched: open(), servers: Vec::new() };
        let (report, events) = channel();
        let sink = EventSink::new(move |event| report.send(event).is_ok());
        let cluster =
            KvCluster::start(&identity, stores, false, |_| false, crate::cluster::SavedCopy::default(), sink)
                .unwrap();
        while !matches!(events.recv().unwrap(), ClusterEvent::Synced) {}
        let agent = Arc::clone(&cluster);
        thread::spawn(move || {
            for event in events {
                if let ClusterEvent::Barrier(barrier) = event {
                    agent.send(ClusterCommand::Acknowledge(barrier, BarrierAck::default()));
                }
            }
        });
        cluster
    }

    #[test]
    fn only_the_agent_that_asks_sees_the_answers_of_the_others() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("s.db");
        let agents: Vec<Arc<KvCluster>> = (1..=5).map(|number| start(&file, number)).collect();
        let store = Sqlite::open(&file).unwrap();
        let mut all = store.watch("", store.list("").unwrap().revision).unwrap();
        assert_eq!(agents[0].wait_for_all().unwrap(), Unconfirmed::default());
        let changes = all.changes().unwrap();
        let seen: Vec<&str> = changes.iter().map(Change::key).collect();
        assert!(matches!(seen.as_slice(), [barrier] if barrier.starts_with(WAITS)), "{seen:?}");
        agents.iter().for_each(|agent| agent.stop());
    }
}
