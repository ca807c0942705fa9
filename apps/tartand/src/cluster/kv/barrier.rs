//! `tartan apply --wait`: asks every live agent, through the store, whether its kernel has everything.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tartan_api::rpc::Failure;
use tartan_store::{Change, Durability, EntryKey, Expect, StoreError, Watch};

use crate::cluster::kv::{KvCluster, store_failure};
use crate::cluster::{BarrierAck, BarrierId, Unconfirmed};

/// The prefix of barriers: `wait/ID-NUMBER`, written by the agent that was asked. The value names the prefix of the answers.
pub(super) const WAITS: &str = "wait/";
/// The prefix of answers to a barrier without a value, as release 0.1.0 writes it: `heard/ID-NUMBER/ID`, one from each agent.
pub(super) const ANSWERS: &str = "heard/";
/// The prefix of all other answers. Nobody who follows the whole store sees them: N answers for N agents would be N² events.
pub(super) const PRIVATE_ANSWERS: &str = "~heard/";
/// How long the agents may take: longer than each of them tries to get there.
const PATIENCE: Duration = Duration::from_secs(15);
/// Added to that, the time in which the lease of an agent that was already dead at the start has expired.
const EXPIRY: Duration = Duration::from_secs(2);
/// The prefix of the nodes' entries.
const NODES: &str = "node/";

/// What each agent answered, by its node's id.
type Answers = BTreeMap<String, BarrierAck>;

/// The barrier that an entry below [`WAITS`] is.
pub(super) fn barrier(name: &str, value: &[u8]) -> BarrierId {
    let prefix = if value == PRIVATE_ANSWERS.as_bytes() { PRIVATE_ANSWERS } else { ANSWERS };
    BarrierId(format!("{prefix}{name}"))
}

impl KvCluster {
    /// Waits until every live agent has in its kernel what is in the store, and returns the nodes that did not confirm.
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

    /// The names of the nodes whose leases have not expired, by id.
    fn live_leases(&self) -> Result<BTreeMap<String, String>, StoreError> {
        let live = self.store.leases()?.into_iter().filter(|lease| lease.expires_in.is_some());
        Ok(live.map(|lease| (lease.holder, lease.name)).collect())
    }

    /// The names of the running agents by id, and what they answered. An agent runs if it answers or renews its lease.
    fn ask_all(&self, barrier: &str) -> Result<(BTreeMap<String, String>, Answers), StoreError> {
        // Agents of release 0.1.0 answer below the first prefix whatever they are asked.
        let prefixes = [ANSWERS, PRIVATE_ANSWERS].map(|prefix| format!("{prefix}{barrier}/"));
        let mut watches = Vec::new();
        for prefix in &prefixes {
            watches.push(self.store.watch(prefix, self.store.list(prefix)?.revision)?);
        }
        let mut names = self.live_leases()?;
        let (key, value) = (format!("{WAITS}{barrier}"), PRIVATE_ANSWERS.as_bytes());
        self.store.put(&key, value, Expect::Absent, Durability::Crash)?;
        let deadline = Instant::now() + PATIENCE + EXPIRY;
        let mut answers = Answers::new();
        while !names.keys().all(|id| answers.contains_key(id)) && Instant::now() < deadline {
            sleep_until_changed(&watches, deadline);
            for (watch, prefix) in watches.iter_mut().zip(&prefixes) {
                answers.extend(watch.changes()?.iter().filter_map(|change| answer(prefix, change)));
            }
        }
        if !names.keys().all(|id| answers.contains_key(id)) {
            let live = self.live_leases()?;
            names.retain(|id, _| answers.contains_key(id) || live.contains_key(id));
        }
        Ok((names, answers))
    }

    fn forget(&self, barrier: &str) -> Result<(), StoreError> {
        self.store.delete(&format!("{WAITS}{barrier}"), Expect::Any)?;
        for prefix in [ANSWERS, PRIVATE_ANSWERS] {
            for entry in self.store.list(&format!("{prefix}{barrier}/"))?.entries {
                self.store.delete(&entry.key, Expect::Any)?;
            }
        }
        Ok(())
    }
}

fn sleep_until_changed(watches: &[Box<dyn Watch>], deadline: Instant) {
    let left = deadline.saturating_duration_since(Instant::now());
    let timeout = PollTimeout::try_from(left.as_millis() + 1).unwrap_or(PollTimeout::MAX);
    let mut fds: Vec<PollFd<'_>> =
        watches.iter().map(|watch| PollFd::new(watch.as_fd(), PollFlags::POLLIN)).collect();
    // An interrupted wait looks once too often, which is harmless.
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
        None => Some(format!("{name}: it has not answered within {} s", PATIENCE.as_secs())),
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

    /// Starts an agent's side of the store. Its kernel always has everything.
    fn start(file: &Path, number: u8) -> Arc<KvCluster> {
        let identity = Identity {
            id: NodeId::from_bytes([number; 16]),
            name: format!("n{number}").parse().unwrap(),
            machine: Fingerprint::default(),
            is_original: true,
        };
        let open = || -> Arc<dyn Store> { Arc::new(Sqlite::open(file).unwrap()) };
        let stores = Stores { store: open(), watched: open(), servers: Vec::new() };
        let (report, events) = channel();
        let sink = EventSink::new(move |event| report.send(event).is_ok());
        let cluster = KvCluster::start(&identity, stores, false, |_| false, sink).unwrap();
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

    #[test]
    fn release_0_1_0_is_answered_where_it_waits() {
        assert_eq!(barrier("1-0", b""), BarrierId("heard/1-0".into()));
        assert_eq!(barrier("1-0", PRIVATE_ANSWERS.as_bytes()), BarrierId("~heard/1-0".into()));
    }
}
