//! The thread that writes to the API server: published objects, block claims, conditions and Events.
//!
//! It writes nothing before the initial sync, and sends no requests while the API server is unreachable.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_api::verb::ReleasedBlock;
use tartan_objects::apiserver::{AddressBlock, KubeNode, NodeEndpoints, NodeState};
use tartan_store_kube::{KubeClient, KubeError, Pauses};
use tracing::{info, warn};

use crate::cluster::kube::blocks::{BlockTask, Blocks};
use crate::cluster::kube::connection::Connection;
use crate::cluster::kube::degradations::OwnDegradations;
use crate::cluster::kube::migration::Sharing;
use crate::cluster::kube::networks::Networks;
use crate::cluster::kube::nodes::AddressSources;
use crate::cluster::kube::notices::{Notice, Notices};
use crate::cluster::kube::own::OwnObjects;
use crate::cluster::kube::resources;
use crate::cluster::{ClusterCommand, ClusterEvent, LeaveDecision, NodeHealth};
use crate::node::Identity;
use crate::reply::error_chain;

/// The writer's name in [`Connection`].
const WRITES: &str = "writing to the Kubernetes API";
/// How long to wait if there is nothing to do.
const IDLE: Duration = Duration::from_secs(3600);
/// Interval at which the thread checks whether the API server is reachable again.
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying after the API server has refused a condition or an Event.
const NOTICE_RETRY_DELAY: Duration = Duration::from_secs(60);

/// A function that starts a watch.
pub(super) type Follow = Box<dyn FnOnce(&KubeClient) + Send>;

pub(super) enum Write {
    Command(ClusterCommand),
    /// This machine's Kubernetes Node, or `None` if it was deleted.
    Node(Option<Box<KubeNode>>),
    /// This node's NodeState as it is on the API server.
    State(Option<Box<NodeState>>),
    /// This node's NodeEndpoints as it is on the API server.
    Endpoints(Option<NodeEndpoints>),
    /// A ClusterNetwork as it is on the API server, or `None` if it was deleted.
    Network(String, Option<Value>),
    /// The name of a ClusterNetwork that was deleted together with its CRD.
    LostNetwork(String),
    /// How the other nodes get their address blocks.
    Sources(AddressSources),
    /// Start another watch. Watch callbacks have no client, so they cannot do this themselves.
    Follow(Follow),
    /// The previous network, or `None` if the cluster is not migrating.
    Sharing(Option<Sharing>),
    /// The name of an IPAMBlock that was deleted, or is not a full mirror of this node.
    CheckMirror(String),
    /// The setting `ignorePodCIDRs` of the network `default`.
    IgnorePodCidrs(bool),
    /// A block that this node claimed under a previous ID.
    Adopt(Box<AddressBlock>),
    /// An Event or a status condition to write for an object.
    Notice(Notice),
    Health(NodeHealth),
    Synced,
    Stop,
}

pub(super) struct Writer {
    identity: Identity,
    client: KubeClient,
    connection: Arc<Connection>,
    is_synced: bool,
    has_left: bool,
    node: Option<Box<KubeNode>>,
    sharing: Option<Sharing>,
    own: OwnObjects,
    degradations: OwnDegradations,
    networks: Networks,
    blocks: Blocks,
    notices: Notices,
    /// After a failure, the earliest time for the next write.
    retry_at: Option<Instant>,
    pauses: Pauses,
    /// After a failure, the earliest time for writing the next condition or Event.
    notices_at: Option<Instant>,
}

impl Writer {
    pub(super) fn new(
        identity: Identity,
        client: KubeClient,
        connection: Arc<Connection>,
        starts_from_copy: bool,
    ) -> Writer {
        let mut blocks = Blocks::new(identity.clone());
        blocks.starts_from_copy = starts_from_copy;
        Writer {
            own: OwnObjects::new(identity.id),
            degradations: OwnDegradations::new(identity.id),
            networks: Networks::default(),
            blocks,
            identity,
            client,
            connection,
            is_synced: false,
            has_left: false,
            node: None,
            sharing: None,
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
            // Handle all queued messages before writing, because they often need only one request together.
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
                let uid = |node: &KubeNode| node.metadata.uid.clone();
                if self.node.as_deref().map(uid) != node.as_deref().map(uid) {
                    self.degradations.note_new_owner(now);
                }
                self.node = node;
                if let Some(node) = &self.node {
                    self.blocks.set_pod_cidrs(node.pod_cidrs(), &self.connection);
                    self.blocks.set_uid(&node.metadata.uid);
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
            Write::LostNetwork(name) => self.networks.mark_lost(name),
            Write::Sources(sources) => self.blocks.set_sources(sources),
            Write::Follow(follow) => follow(&self.client),
            Write::Sharing(sharing) => {
                self.sharing = sharing;
                self.blocks.set_mirroring(matches!(sharing, Some(Sharing::Calico { .. })));
            }
            Write::CheckMirror(name) => self.blocks.check_mirror(&name),
            Write::IgnorePodCidrs(ignores) => self.blocks.ignores_pod_cidrs = ignores,
            Write::Adopt(block) => self.blocks.add(BlockTask::Adopt(block)),
            Write::Notice(notice) => self.notices.schedule(notice, now),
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
            ClusterCommand::PublishDegradations(conditions) => {
                self.degradations.set(conditions, Instant::now())
            }
            ClusterCommand::PublishEndpoint(key, endpoint) => self.own.publish_endpoint(key, Some(endpoint)),
            ClusterCommand::WithdrawEndpoint(key) => self.own.publish_endpoint(key, None),
            ClusterCommand::ClaimBlock(claim) => self.blocks.add(BlockTask::Claim(claim)),
            ClusterCommand::ReleaseBlock(network, block) => {
                self.blocks.add(BlockTask::Release(network, block));
            }
            // This backend supports neither `apply --wait` nor borrowing addresses from other nodes.
            ClusterCommand::Acknowledge(..) | ClusterCommand::Borrow(_) | ClusterCommand::Lend(..) => {}
            ClusterCommand::Leave(decision) => self.leave(&decision),
        }
    }

    /// Returns the time of the next write, or `None` if there is nothing to do until a message arrives.
    fn due(&self, now: Instant) -> Option<Instant> {
        if !self.is_synced || self.has_left || self.node.is_none() {
            return None;
        }
        let notices = self.notices.due(self.own.state().is_some());
        let notices = notices.map(|due| self.notices_at.map_or(due, |at| at.max(due)));
        let networks = self.networks.has_lost().then_some(now);
        // Include `retry_at`, so that a failed write is retried even if nothing else is due.
        let due = [
            self.own.due(now),
            self.blocks.due(now),
            networks,
            notices,
            self.degradations.due(),
            self.retry_at,
        ];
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
            if let Some(event) = self.degradations.write_if_due(&self.client, &node, now) {
                self.connection.report(event);
            }
            if self.retry_at.is_none() && !is_early(self.notices_at) {
                let outcome = self.notices.write(&self.client, &node, self.own.state(), now);
                self.notices_at = outcome.err().map(|error| {
                    warn!("cannot publish the node's status: {}", error_chain(&error));
                    now + NOTICE_RETRY_DELAY
                });
            }
        } else {
            // The watches report the outage and detect when it ends.
            self.retry_at = Some(now + OUTAGE_POLL_INTERVAL);
        }
        self.node = Some(node);
    }

    /// Writes lost networks, blocks and published objects. Blocks precede the NodeState, which lists those in use.
    fn write_objects(&mut self, node: &KubeNode, now: Instant) -> Result<(), KubeError> {
        // Restore networks first: `tartan create-network` treats a network as deleted if NodeStates exist without it.
        let restored = self.networks.restore(&self.client);
        // Other nodes' policies need this node's pods even while it can claim no block.
        let claimed = self.blocks.write(&self.client, node, &self.connection, now);
        self.own.set_pod_cidrs(self.blocks.taken());
        self.own.write_state(&self.client, node, now)?;
        self.write_annotations(node)?;
        for update in self.own.write_endpoints(&self.client, node, now)? {
            self.connection.report(ClusterEvent::Update(update));
        }
        claimed.and(restored)
    }

    /// Writes the previous network's annotations to the Node if they differ. They stay after the last move, for an undo.
    fn write_annotations(&self, node: &KubeNode) -> Result<(), KubeError> {
        let Some((state, sharing)) = self.own.state().zip(self.sharing) else { return Ok(()) };
        let mut wanted = sharing.annotations(&state.node(), &self.blocks.mirrored());
        wanted.retain(|name, value| node.annotation(name) != Some(value));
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
            return self.connection.set_failure(WRITES, None);
        };
        let wanted = error.refusal().and_then(|refusal| refusal.retry_after).unwrap_or_default();
        self.retry_at = Some(now + self.pauses.next_pause().max(wanted));
        self.connection.set_failure(WRITES, Some(error_chain(&error)));
    }

    /// Removes this node from the cluster, and reports the result to the agent. A failure is not retried.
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

    /// Deletes all of this node's objects. The NodeState outlasts the blocks and pods, because other agents know the node through it.
    fn delete_own(&self) -> Result<Vec<ReleasedBlock>, KubeError> {
        let name = self.identity.name.as_str();
        let blocks = self.blocks.delete_all(&self.client)?;
        self.client.delete(&resources::node_endpoints(), name, None)?;
        self.client.delete(&resources::node_states(), name, None)?;
        // A leftover Lease is harmless, because agents ignore Leases of unknown nodes. So only log a failure.
        if let Err(error) = self.degradations.delete(&self.client) {
            warn!("cannot delete this node's Lease: {}", error_chain(&error));
        }
        info!("this node left the cluster and released {} blocks", blocks.len());
        Ok(blocks)
    }
}
