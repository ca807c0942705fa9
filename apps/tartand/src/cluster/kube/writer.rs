//! The thread that writes to the API server: published objects, claims, conditions and Events.
//!
//! It writes nothing before the initial sync, and sends no request while the API server is away.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_api::verb::LeftBlock;
use tartan_model::Vni;
use tartan_objects::apiserver::{AddressBlock, KubeNode, NodeEndpoints, NodeState};
use tartan_store_kube::{KubeClient, KubeError, Pauses};
use tracing::{info, warn};

use crate::cluster::kube::blocks::{BlockTask, Blocks};
use crate::cluster::kube::connection::Connection;
use crate::cluster::kube::networks::Networks;
use crate::cluster::kube::nodes::AddressSources;
use crate::cluster::kube::notices::{Notice, Notices};
use crate::cluster::kube::own::OwnObjects;
use crate::cluster::kube::{flannel, resources};
use crate::cluster::{ClusterCommand, ClusterEvent, LeaveDecision, NodeHealth};
use crate::node::Identity;
use crate::reply::error_chain;

/// The writer's name in [`Connection`].
const WRITES: &str = "writing to the Kubernetes API";
/// How long to wait if there is nothing to do.
const IDLE: Duration = Duration::from_secs(3600);
/// How often the thread looks whether the API server is back.
const AWAY: Duration = Duration::from_secs(1);
/// How long to wait after a condition or Event was refused.
const NOTICES_PAUSE: Duration = Duration::from_secs(60);

/// Begins to follow a kind of objects.
pub(super) type Follow = Box<dyn FnOnce(&KubeClient) + Send>;

/// A message to the thread.
pub(super) enum Write {
    /// A command of the agent.
    Command(ClusterCommand),
    /// The Node, or that there is none.
    Node(Option<Box<KubeNode>>),
    /// This node's NodeState as the API server has it.
    State(Option<Box<NodeState>>),
    /// This node's NodeEndpoints as the API server has it.
    Endpoints(Option<NodeEndpoints>),
    /// A ClusterNetwork as the API server has it, or that it was deleted.
    Network(String, Option<Value>),
    /// A ClusterNetwork that was deleted with the definition of its kind.
    LostNetwork(String),
    /// How nodes get blocks.
    Sources(AddressSources),
    /// Begin another watch: watches hold no client, and cannot do it themselves.
    Follow(Follow),
    /// The VXLAN identifier that this node shares with nodes of flannel; None if there are none.
    Flannel(Option<Vni>),
    /// A block that this node claimed by an earlier id.
    Adopt(Box<AddressBlock>),
    /// Something to write about an object.
    Word(Notice),
    /// How the node is.
    Health(NodeHealth),
    /// The initial sync is complete.
    Synced,
    /// Write nothing more.
    Stop,
}

/// The thread.
pub(super) struct Writer {
    identity: Identity,
    client: KubeClient,
    connection: Arc<Connection>,
    is_synced: bool,
    /// The node is not in the cluster any more.
    has_left: bool,
    node: Option<Box<KubeNode>>,
    flannel: Option<Vni>,
    own: OwnObjects,
    networks: Networks,
    blocks: Blocks,
    notices: Notices,
    /// Nothing is written before this.
    retry_at: Option<Instant>,
    pauses: Pauses,
    /// Nothing is shown to people before this.
    notices_at: Option<Instant>,
}

impl Writer {
    pub(super) fn new(identity: Identity, client: KubeClient, connection: Arc<Connection>) -> Writer {
        Writer {
            own: OwnObjects::new(identity.id),
            networks: Networks::default(),
            blocks: Blocks::new(identity.clone()),
            identity,
            client,
            connection,
            is_synced: false,
            has_left: false,
            node: None,
            flannel: None,
            notices: Notices::default(),
            retry_at: None,
            pauses: Pauses::default(),
            notices_at: None,
        }
    }

    pub(super) fn run(mut self, writes: &Receiver<Write>) {
        loop {
            let now = Instant::now();
            let wait = self.due(now).map_or(IDLE, |due| due.saturating_duration_since(now));
            let first = match writes.recv_timeout(wait) {
                Ok(write) => Some(write),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            // Messages that arrived together often need only one request.
            for write in first.into_iter().chain(writes.try_iter()) {
                if matches!(write, Write::Stop) {
                    return;
                }
                self.take(write);
            }
            self.write_due(Instant::now());
        }
    }

    fn take(&mut self, write: Write) {
        let now = Instant::now();
        match write {
            Write::Command(command) => self.take_command(command),
            Write::Node(node) => {
                self.node = node;
                if let Some(node) = &self.node {
                    self.blocks.set_pod_cidrs(node.pod_cidrs(), &self.connection);
                    self.own.note_node_change();
                }
            }
            Write::State(state) => {
                let published = state.as_ref().filter(|state| state.spec.node.id == self.identity.id);
                if let Some(state) = published.filter(|_| !self.is_synced) {
                    self.blocks.restore_taken(&state.spec.pod_cidrs);
                }
                self.notices.observe_state(state.as_deref());
                self.own.observe_state(state.map(|state| *state));
            }
            Write::Endpoints(endpoints) => self.own.observe_endpoints(endpoints, !self.is_synced),
            Write::Network(name, network) => self.networks.observe(name, network),
            Write::LostNetwork(name) => self.networks.lose(name),
            Write::Sources(sources) => self.blocks.set_sources(sources),
            Write::Follow(follow) => follow(&self.client),
            Write::Flannel(vni) => self.flannel = vni,
            Write::Adopt(block) => self.blocks.add(BlockTask::Adopt(block)),
            Write::Word(notice) => self.notices.take_word(notice, now),
            Write::Health(health) => self.notices.take_health(health, now),
            Write::Synced => {
                self.is_synced = true;
                self.blocks.note_sync(now);
            }
            Write::Stop => {}
        }
    }

    fn take_command(&mut self, command: ClusterCommand) {
        match command {
            ClusterCommand::PublishNode(node) => self.own.publish_node(node),
            ClusterCommand::PublishEndpoint(key, endpoint) => self.own.publish_endpoint(key, Some(endpoint)),
            ClusterCommand::WithdrawEndpoint(key) => self.own.publish_endpoint(key, None),
            ClusterCommand::ClaimBlock(claim) => self.blocks.add(BlockTask::Claim(claim)),
            ClusterCommand::ReleaseBlock(network, block) => {
                self.blocks.add(BlockTask::Release(network, block));
            }
            // There are no barriers here.
            ClusterCommand::Acknowledge(..) | ClusterCommand::Borrow(_) | ClusterCommand::Lend(..) => {}
            ClusterCommand::Leave(decision) => self.leave(&decision),
        }
    }

    /// Returns when there is something to do; None if something has to happen first.
    fn due(&self, now: Instant) -> Option<Instant> {
        if !self.is_synced || self.has_left || self.node.is_none() {
            return None;
        }
        let notices = self.notices.due(self.own.state().is_some());
        let notices = notices.map(|due| self.notices_at.map_or(due, |at| at.max(due)));
        let networks = self.networks.has_lost().then_some(now);
        // What was refused is tried again, also if nothing else is due.
        let due = [self.own.due(now), self.blocks.due(now), networks, notices, self.retry_at];
        let due = due.into_iter().flatten().min()?;
        Some(self.retry_at.map_or(due, |at| at.max(due)))
    }

    fn write_due(&mut self, now: Instant) {
        let is_early = |at: Option<Instant>| at.is_some_and(|at| now < at);
        if !self.is_synced || self.has_left || is_early(self.retry_at) {
            return;
        }
        let Some(node) = self.node.take() else { return };
        if self.client.is_reachable() {
            let outcome = self.write_objects(&node, now);
            self.note_outcome(outcome, now);
            if self.retry_at.is_none() && !is_early(self.notices_at) {
                let outcome = self.notices.write(&self.client, &node, self.own.state(), now);
                self.notices_at = outcome.err().map(|error| {
                    warn!("cannot publish the node's status: {}", error_chain(&error));
                    now + NOTICES_PAUSE
                });
            }
        } else {
            // The watches find out when it is back, and report it.
            self.retry_at = Some(now + AWAY);
        }
        self.node = Some(node);
    }

    /// Writes lost networks, blocks and published objects. Blocks come before the NodeState, which names ranges that were taken.
    fn write_objects(&mut self, node: &KubeNode, now: Instant) -> Result<(), KubeError> {
        // First of all: `tartan create-network` takes a network for deleted if there are NodeStates without it.
        let restored = self.networks.restore(&self.client);
        self.blocks.write(&self.client, node, &self.connection, now)?;
        self.own.set_pod_cidrs(self.blocks.taken());
        self.own.write_state(&self.client, node, now)?;
        self.write_annotations(node)?;
        for update in self.own.write_endpoints(&self.client, node, now)? {
            self.connection.report(ClusterEvent::Update(update));
        }
        restored
    }

    /// Writes annotations for flannel into the Node, unless it has them. Removes them once no node runs flannel.
    fn write_annotations(&self, node: &KubeNode) -> Result<(), KubeError> {
        let Some(state) = self.own.state() else { return Ok(()) };
        let wanted = flannel::annotation_changes(&node.metadata.annotations, &state.spec.node, self.flannel);
        if wanted.is_empty() {
            return Ok(());
        }
        let patch = json!({"metadata": {"annotations": wanted}});
        self.client.merge_status(&resources::nodes(), &node.metadata.name, &patch)
    }

    fn note_outcome(&mut self, outcome: Result<(), KubeError>, now: Instant) {
        let Err(error) = outcome else {
            self.pauses.end();
            self.retry_at = None;
            return self.connection.note(WRITES, None);
        };
        let wanted = error.refusal().and_then(|refusal| refusal.retry_after).unwrap_or_default();
        self.retry_at = Some(now + self.pauses.next_pause().max(wanted));
        self.connection.note(WRITES, Some(error_chain(&error)));
    }

    /// Takes the node out of the cluster. It is tried once, and the caller gets the answer.
    fn leave(&mut self, decision: &LeaveDecision) {
        if decision.is_decided() {
            return;
        }
        let outcome = if self.is_synced && self.client.is_reachable() {
            self.delete_own().map_err(|error| error_chain(&error))
        } else {
            Err("the API server cannot be reached".into())
        };
        if !decision.decide() {
            // The agent gave up waiting. The watches report the deleted objects, which are then written again.
            warn!("removing this node timed out at the API server; the node stays in the cluster");
            return;
        }
        self.has_left = outcome.is_ok();
        self.connection.report(ClusterEvent::Left(outcome));
    }

    /// Deletes all objects of this node, the NodeState last, since other agents know the node by it.
    fn delete_own(&self) -> Result<Vec<LeftBlock>, KubeError> {
        let name = self.identity.name.as_str();
        let blocks = self.blocks.delete_all(&self.client)?;
        self.client.delete(&resources::node_endpoints(), name, None)?;
        self.client.delete(&resources::node_states(), name, None)?;
        info!("this node left the cluster and released {} blocks", blocks.len());
        Ok(blocks)
    }
}
