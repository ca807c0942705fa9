//! An in-memory cluster backend, and the simulated clock that all agents share.
//!
//! Agents' commands are queued until [`MemoryCluster::carry_out`] runs. The resulting events then reach all agents' inboxes in
//! the same order. Agents that tick between two calls therefore act on the same information, as in a real race.
//!
//! One behavior of the key-value backend is not simulated: it trusts the store again one minute after a wipe.

mod commands;
mod connection;
mod entry;
mod state;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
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
/// Initial offset of the simulated clock from the real one. It ensures that any deadline set to `Instant::now()` is already
/// due.
const CLOCK_OFFSET: Duration = Duration::from_secs(3600);

/// An in-memory cluster backend that several test agents share.
#[derive(Clone)]
pub struct MemoryCluster(Arc<Mutex<State>>);

/// Counts of the messages between the agents and the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Number of events sent to agents.
    pub events: usize,
    /// Number of agents' commands that were processed.
    pub commands: usize,
}

impl Default for MemoryCluster {
    fn default() -> MemoryCluster {
        MemoryCluster(Arc::new(Mutex::new(State::new(Instant::now() + CLOCK_OFFSET))))
    }
}

impl MemoryCluster {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns the simulated time.
    pub fn now(&self) -> Instant {
        self.state().now
    }

    /// Advances the simulated time.
    pub fn advance(&self, time: Duration) {
        self.state().now += time;
    }

    /// Connects an agent. It receives the full state once it holds the lease on its node name. If `takes_over` is true, it
    /// takes the name even from a live node.
    pub fn connect(&self, identity: &Identity, events: EventSink, takes_over: bool) -> Arc<Connection> {
        self.state().connect(identity, events, takes_over);
        Arc::new(Connection::new(identity.id, self.clone()))
    }

    /// Disconnects an agent that was killed. Its name stays reserved until its lease expires.
    pub fn disconnect(&self, node: &NodeId) {
        self.state().disconnect(node);
    }

    /// Executes all queued commands, and sends the resulting changes to the agents.
    pub fn carry_out(&self) {
        self.state().carry_out();
    }

    /// Writes objects, as `tartan apply` does.
    pub fn apply(&self, text: &str) {
        for object in parse("test", text).expect("objects") {
            self.state().put_object(&object).expect("the cluster takes it");
        }
    }

    /// Makes agents that connect later wait for the Pod object of each interface, as they do in Kubernetes.
    pub fn report_own_pods(&self) {
        self.state().reports_own_pods = true;
    }

    /// Deletes an entry, regardless of its owner.
    pub fn delete(&self, key: &EntryKey) {
        self.state().remove(key);
    }

    /// Makes the cluster unreachable, and notifies the agents.
    pub fn fail(&self, reason: &str) {
        self.state().set_reachability(Reachability::Unavailable(reason.into()));
    }

    /// Makes the cluster stop responding, without notifying the agents.
    pub fn hang(&self) {
        self.state().set_reachability(Reachability::Silent);
    }

    /// Makes the cluster reachable again.
    pub fn recover(&self) {
        self.state().set_reachability(Reachability::Available);
    }

    /// Deletes all entries. Agents receive the same events as from the key-value backend, and their blocks and the networks are
    /// then restored.
    pub fn wipe(&self) {
        self.state().wipe();
    }

    /// Starts a barrier, which each agent acknowledges once it has applied all earlier changes to its kernel.
    pub fn begin_barrier(&self) -> BarrierId {
        self.state().begin_barrier()
    }

    /// Returns the acknowledgments that a barrier has received so far.
    pub fn answers(&self, barrier: &BarrierId) -> BTreeMap<NodeId, BarrierAck> {
        self.state().answers(barrier)
    }

    /// Returns true if the entry exists.
    pub fn has(&self, key: &EntryKey) -> bool {
        self.state().entries().contains_key(key)
    }

    /// Returns the blocks that a node owns, in all networks.
    pub fn blocks_of(&self, node: &NodeId) -> Vec<Cidr> {
        self.state().blocks_of(node).into_iter().map(|BlockKey { block, .. }| block).collect()
    }

    /// Returns the keys of the endpoints that a node has published.
    pub fn endpoints_of(&self, node: &NodeId) -> Vec<AttachmentKey> {
        let state = self.state();
        let keys = state.entries().keys().filter_map(|key| match key {
            EntryKey::Endpoint(id, key) if id == node => Some(key.clone()),
            _ => None,
        });
        keys.collect()
    }

    /// Returns the endpoints that a node has published.
    pub fn published_by(&self, node: &NodeId) -> Vec<PublishedEndpoint> {
        let state = self.state();
        let published = state.entries().values().filter_map(|update| match update {
            Update::Endpoint(id, _, published) if id == node => published.clone(),
            _ => None,
        });
        published.collect()
    }

    /// Returns the numbers of events and commands exchanged so far.
    pub fn traffic(&self) -> Traffic {
        self.state().traffic
    }

    /// Returns the number of writes to entries that all agents watch.
    pub fn broadcasts(&self) -> usize {
        self.state().broadcasts
    }

    /// Returns true if the agent was sent an event since the last call.
    pub(crate) fn take_news(&self, node: &NodeId) -> bool {
        self.state().take_news(node)
    }
}
