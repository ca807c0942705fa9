//! The cluster's shared state in memory, with the time that all agents go by.
//!
//! Agents' commands wait until [`MemoryCluster::carry_out`]; what comes of them is in the agents' inboxes afterwards, in the
//! same order for each. So agents that tick between two calls act on the same knowledge, as in a real race.
//!
//! Left out of what the key-value backend does: after a wipe it believes the store again after a minute.

mod commands;
mod connection;
mod entry;
mod state;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tartan_decide::Update;
use tartan_model::{AttachmentKey, Cidr, NodeId};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::object::parse;
use tartan_store::{BlockKey, EntryKey};
use tartand::cluster::{BarrierAck, BarrierId, EventSink};
use tartand::node::Identity;

pub use connection::Connection;
use state::{Reachability, State};

/// How long a node counts as alive after its last renewal.
const LEASE: Duration = Duration::from_secs(15);
/// How far the time is ahead of the computer's: whatever a component wants done at `Instant::now()` is due.
const AHEAD: Duration = Duration::from_secs(3600);

/// A cluster that agents share.
#[derive(Clone)]
pub struct MemoryCluster(Arc<Mutex<State>>);

/// How much agents and cluster had to say to each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Events that agents were sent.
    pub events: usize,
    /// Commands of agents that were carried out.
    pub commands: usize,
}

impl Default for MemoryCluster {
    fn default() -> MemoryCluster {
        MemoryCluster(Arc::new(Mutex::new(State::new(Instant::now() + AHEAD))))
    }
}

impl MemoryCluster {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The time.
    pub fn now(&self) -> Instant {
        self.state().now
    }

    /// Lets time pass.
    pub fn advance(&self, time: Duration) {
        self.state().now += time;
    }

    /// Connects an agent, which is sent everything once its name is held; `takes_over` takes that from a living node, too.
    pub fn connect(&self, identity: &Identity, events: EventSink, takes_over: bool) -> Arc<Connection> {
        self.state().connect(identity, events, takes_over);
        Arc::new(Connection::new(identity.id, self.clone()))
    }

    /// Forgets an agent that was killed. Its name stays taken until its lease is over.
    pub fn disconnect(&self, node: &NodeId) {
        self.state().disconnect(node);
    }

    /// Carries out all commands, and reports what has changed.
    pub fn carry_out(&self) {
        self.state().carry_out();
    }

    /// Writes objects, as `tartan apply` does.
    pub fn apply(&self, text: &str) {
        for object in parse("test", text).expect("objects") {
            self.state().put_object(&object).expect("the cluster takes it");
        }
    }

    /// Agents that connect from now on wait for the Pod of each interface, as in Kubernetes.
    pub fn report_own_pods(&self) {
        self.state().reports_own_pods = true;
    }

    /// Deletes an entry, whoever owns it.
    pub fn delete(&self, key: &EntryKey) {
        self.state().remove(key);
    }

    /// The cluster's state cannot be reached, and agents are told so.
    pub fn fail(&self, reason: &str) {
        self.state().set_reachability(Reachability::Unavailable(reason.into()));
    }

    /// The cluster's state does not answer; agents are told nothing.
    pub fn hang(&self) {
        self.state().set_reachability(Reachability::Silent);
    }

    /// The cluster's state can be reached again.
    pub fn recover(&self) {
        self.state().set_reachability(Reachability::Available);
    }

    /// Loses everything. Agents learn what the key-value backend tells them then, and it restores blocks and networks.
    pub fn wipe(&self) {
        self.state().wipe();
    }

    /// Asks all agents to answer once their kernels have everything.
    pub fn begin_barrier(&self) -> BarrierId {
        self.state().begin_barrier()
    }

    /// The answers to a barrier so far.
    pub fn answers(&self, barrier: &BarrierId) -> BTreeMap<NodeId, BarrierAck> {
        self.state().answers(barrier)
    }

    /// Whether there is an entry.
    pub fn has(&self, key: &EntryKey) -> bool {
        self.state().entries().contains_key(key)
    }

    /// The blocks of a node, whatever their networks.
    pub fn blocks_of(&self, node: &NodeId) -> Vec<Cidr> {
        self.state().blocks_of(node).into_iter().map(|BlockKey { block, .. }| block).collect()
    }

    /// The interfaces that a node has published.
    pub fn endpoints_of(&self, node: &NodeId) -> Vec<AttachmentKey> {
        let state = self.state();
        let keys = state.entries().keys().filter_map(|key| match key {
            EntryKey::Endpoint(id, key) if id == node => Some(key.clone()),
            _ => None,
        });
        keys.collect()
    }

    /// What a node has published of its pods' interfaces.
    pub fn published_by(&self, node: &NodeId) -> Vec<PublishedEndpoint> {
        let state = self.state();
        let published = state.entries().values().filter_map(|update| match update {
            Update::Endpoint(id, _, published) if id == node => published.clone(),
            _ => None,
        });
        published.collect()
    }

    /// What was said so far.
    pub fn traffic(&self) -> Traffic {
        self.state().traffic
    }

    /// Returns the number of writes to entries that all agents watch.
    pub fn broadcasts(&self) -> usize {
        self.state().broadcasts
    }

    /// Whether an agent was sent something since this was last asked.
    pub(crate) fn take_news(&self, node: &NodeId) -> bool {
        self.state().take_news(node)
    }
}
