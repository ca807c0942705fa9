//! The interface between the agent and the store of the cluster's state. The agent sends commands and receives events.
//!
//! Commands run asynchronously, and their results arrive as events. Requests to read or write objects run on the
//! caller's thread, which waits for the result anyway. During an outage they must not queue up behind the agent's
//! commands.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::cluster::entry::not_found;
use crate::cluster::{Edit, IsRemembered, Proposal, Verdict};
use serde::{Deserialize, Serialize};
use tartan_api::mesh::MeshStatus;
use tartan_api::rpc::Failure;
use tartan_api::verb::{Action, ConditionRow, LeaveResult, ReleasedBlock};
use tartan_decide::query::ServiceTargets;
use tartan_decide::{Claim, Loan, Update};
use tartan_model::{
    AttachmentKey, Cidr, Name, NetworkName, Node, NodeCondition, NodeId, ObjectName, ProtocolNumber,
};
use tartan_objects::calico::IpPool;
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::object::{Object, ObjectKey, ObjectKind};
use thiserror::Error;

pub use tartan_gossip::Note as ClusterNote;

/// An event that a backend reports to the agent.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "almost all are updates")]
pub enum ClusterEvent {
    /// A change of the cluster's state.
    Update(Update),
    /// Changes of objects that must reach the kernel together.
    Objects(Vec<Update>),
    /// A change of a policy in Kubernetes, which more changes of the same command may follow.
    PolicyUpdate(Update),
    /// The complete list of changes that are enforced although parts of them are missing, as one message each.
    IncompleteChanges(Vec<String>),
    /// A network that has not been checked against the cluster yet, or `None` if it was deleted.
    ProposedNetwork(NetworkName, Option<Proposal>),
    /// An IPPool that has not been checked against the cluster yet, or `None` if it was deleted.
    ProposedPool(Name, Option<Box<IpPool>>),
    Findings(KubeFindings),
    /// The kubelet's error message that its container runtime has no network, or `None` if there is no such error.
    RuntimeError(Option<String>),
    /// The initial sync is complete: any object that has not been reported does not exist.
    Synced,
    /// The following entries come from the node's copy of the store, which was saved at this time in milliseconds since
    /// 1970. `None` once the store's own entries have replaced them.
    FromCopy(Option<u64>),
    /// The complete list of objects that cannot be parsed, as one error message each.
    Unreadable(Vec<String>),
    /// The store is reachable again.
    Available,
    /// The store is unreachable, for the given reason.
    Unavailable(String),
    /// A summary of the entries that the store has lost and the agent keeps in memory. `None` if none are missing.
    LostEntries(Option<String>),
    /// The store has lost an entry that this node had published.
    Lost(OwnEntry),
    /// The claim of an address block has finished, successfully or not.
    ClaimAnswered(Claim),
    /// A command has failed permanently, for the given reason.
    Rejected(String),
    /// The store has begun or has ceased to refuse this node's [`Degradations`].
    DegradationsRefused(bool),
    /// Another node has taken this node's name.
    NameLost(String),
    /// This node will join another mesh when its agent restarts.
    MeshChanged,
    /// A client waits until this node's kernel reflects all events reported before this one.
    Barrier(BarrierId),
    /// The complete current list of messages for the user about the cluster.
    Notes(Vec<ClusterNote>),
    /// Another node requests an address from this node's blocks, for a pod that moves to that node. The agent replies
    /// with [`ClusterCommand::Lend`] and the same request number.
    LoanRequested(u64, Loan),
    /// This node's request for an address from another node's block was refused for now.
    LoanRefused(Loan),
    /// The owner of an address has not answered a request to borrow it yet, and may be down.
    LoanOverdue(Loan),
    /// The result of [`ClusterCommand::Leave`]: the released blocks, or the reason for the failure.
    Left(Result<Vec<ReleasedBlock>, String>),
}

/// Invalid objects and leftovers of other network plugins in Kubernetes, which the agent works around.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KubeFindings {
    /// Error messages for objects that cannot be parsed and that no network uses.
    pub unused_objects: Vec<String>,
    /// Error messages for policies, and the objects that they refer to, that cannot be parsed.
    pub unreadable_policies: Vec<String>,
    /// The name of the APIService of Calico's API server, if that server is down.
    pub unavailable_api: Option<String>,
}

/// The state of the change feed in Kubernetes, for conditions and metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FeedStatus {
    /// True while the direct watch is paused.
    pub is_following: bool,
    /// Why a feed that is turned on cannot be used.
    pub problem: Option<String>,
    /// The changes per second, if the feed is off and the cluster needs it.
    pub excess_rate: Option<u64>,
    /// The numbers of events from the direct watch after its list, and from the feed.
    pub direct_events: u64,
    pub feed_events: u64,
}

/// A store entry that this node publishes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnEntry {
    Node,
    Endpoint(AttachmentKey),
}

/// A command from the agent to the backend.
#[derive(Debug, Clone)]
pub enum ClusterCommand {
    PublishNode(Node),
    /// Replace this node's [`Degradations`].
    PublishDegradations(Vec<NodeCondition>),
    PublishEndpoint(AttachmentKey, PublishedEndpoint),
    /// Delete the published entry of a pod's interface.
    WithdrawEndpoint(AttachmentKey),
    ClaimBlock(Claim),
    ReleaseBlock(NetworkName, Cidr),
    /// Reply to a [`ClusterEvent::Barrier`].
    Acknowledge(BarrierId, BarrierAck),
    /// Request an address from the node that owns its block. The backend returns the address when its pod is gone.
    Borrow(Loan),
    /// Reply to the [`ClusterEvent::LoanRequested`] with this number: true to lend the address, false to refuse.
    Lend(u64, bool),
    /// Remove this node from the cluster, ahead of queued commands. After success, the backend writes nothing more.
    Leave(LeaveDecision),
}

/// The ID that the backend gave to a barrier. A barrier is a request, as from `tartan apply --wait`, that every node
/// confirm that its kernel is up to date.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BarrierId(pub String);

/// A node's reply to a barrier.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BarrierAck {
    /// The reasons why the node's kernel is not up to date, truncated to a few. Empty if it is up to date.
    pub reasons: Vec<String>,
}

/// Resolves the race between the backend, which removes the node, and the agent, which times out waiting for that. The
/// first to call [`LeaveDecision::decide`] wins.
#[derive(Debug, Clone, Default)]
pub struct LeaveDecision(Arc<AtomicBool>);

impl LeaveDecision {
    /// Returns true for the first caller only.
    pub fn decide(&self) -> bool {
        !self.0.swap(true, Ordering::SeqCst)
    }

    pub fn is_decided(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// The conditions of degraded nodes that no agent watches. Commands read them on demand.
///
/// Most of them describe a peer, so one failure changes them on every other node. The value is `None` for a node whose
/// conditions could not be read.
pub type Degradations = BTreeMap<NodeId, Option<Vec<NodeCondition>>>;

/// Information about the other agents that is read from the store on demand.
#[derive(Debug, Clone, Default)]
pub struct Members {
    /// The nodes whose agents are running.
    pub alive: BTreeSet<NodeId>,
    /// The degradations of the nodes that were requested. `None` if they could not be read.
    degradations: Option<Degradations>,
}

impl Members {
    pub(crate) fn is_alive(&self, node: &NodeId) -> bool {
        self.alive.contains(node)
    }

    /// Reads the degradations of `nodes`, or of all nodes if that is `None`.
    #[must_use]
    pub fn with_degradations(self, backend: &dyn ClusterBackend, nodes: Option<&[NodeId]>) -> Members {
        Members { degradations: backend.degradations(nodes), ..self }
    }

    /// Returns a node's degradations, or `None` if they could not be read.
    pub(crate) fn degradations_of(&self, node: &NodeId) -> Option<&[NodeCondition]> {
        self.degradations.as_ref()?.get(node).map_or(Some(&[]), Option::as_deref)
    }
}

impl FromIterator<NodeId> for Members {
    fn from_iter<T: IntoIterator<Item = NodeId>>(alive: T) -> Members {
        Members { alive: alive.into_iter().collect(), degradations: Some(Degradations::new()) }
    }
}

/// The error that another running machine has this node's ID.
#[derive(Debug, Error)]
#[error(
    "node {id} is running on another machine, and this machine is a clone of it: restart the agent to \
     register as a new node"
)]
pub struct IdentityTaken {
    pub id: NodeId,
}

/// A summary of this node's health.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeHealth {
    /// True if the node can add pods.
    pub admits_pods: bool,
    /// The reasons why the node is unhealthy, excluding problems with its connection to the store.
    pub reasons: Vec<ConditionRow>,
}

/// This agent's in-memory data about a node whose agent may be dead.
#[derive(Debug, Clone, Default)]
pub struct KnownNode {
    /// The node's entry, if this agent has seen it.
    pub node: Option<Node>,
    /// The address blocks that the node owns.
    pub blocks: Vec<ReleasedBlock>,
}

/// The nodes that match a name or an ID.
#[derive(Debug, Clone, Default)]
pub struct KnownNodes {
    pub nodes: BTreeMap<NodeId, KnownNode>,
    /// The time since the agent detected data loss in the store. `None` if no entries are missing.
    pub lost: Option<std::time::Duration>,
}

/// The nodes that did not confirm that their kernels are up to date.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Unconfirmed {
    /// Nodes with a running agent, each as `NAME: REASON`.
    pub late: Vec<String>,
    /// Nodes whose agents do not respond.
    pub absent: Vec<NodeId>,
}

/// The reason why [`ClusterBackend::remove_node`] did not remove a node.
#[derive(Debug)]
pub enum RemoveNodeError {
    /// The node is the local node, which must leave the cluster instead.
    LocalNode,
    /// The removal was refused or has failed.
    Refused(Failure),
}

/// The callback through which a backend reports events to the agent.
#[derive(Clone)]
pub struct EventSink(Arc<dyn Fn(ClusterEvent) -> bool + Send + Sync>);

impl EventSink {
    pub fn new(put: impl Fn(ClusterEvent) -> bool + Send + Sync + 'static) -> EventSink {
        EventSink(Arc::new(put))
    }

    /// Reports an event. Returns false if the agent has stopped.
    pub fn put(&self, event: ClusterEvent) -> bool {
        (self.0)(event)
    }
}

/// A store for the state that the nodes share: SQLite, etcd, the Kubernetes API or a gossip mesh.
pub trait ClusterBackend: Send + Sync {
    /// Returns the backend's name, as shown in `store.kind` of `tartan status`.
    fn kind(&self) -> &'static str;

    /// Returns true if the backend reports all Pods of this node, and no Pods of other nodes.
    fn reports_own_pods(&self) -> bool {
        false
    }

    /// Returns true if the backend supports address loans, which let a pod move to another node with its address.
    fn lends_addresses(&self) -> bool {
        false
    }

    /// Returns the mesh, if the nodes share their state by gossip instead of through a store.
    fn mesh(&self) -> Option<&dyn MeshControl> {
        None
    }

    /// Queues a command. Its result arrives as events.
    fn send(&self, command: ClusterCommand);

    /// Returns the nodes whose agents are running, or `None` if the store is unreachable.
    fn members(&self) -> Option<Members>;

    /// Waits until the pods of other nodes have been reported, and keeps reporting them for the duration of a command.
    /// A backend may otherwise omit them if no network needs them.
    ///
    /// # Errors
    /// Fails if they were omitted and the store is unreachable.
    fn load_remote_pods(&self) -> Result<(), Failure> {
        Ok(())
    }

    /// Returns the state of the change feed, which only Kubernetes has.
    fn change_feed(&self) -> Option<FeedStatus> {
        None
    }

    /// Reads the degradations of `nodes`, or of all nodes if that is `None`. Returns `None` if the request fails.
    fn degradations(&self, _nodes: Option<&[NodeId]>) -> Option<Degradations> {
        Some(Degradations::new())
    }

    /// Returns true if the store is reachable. Much cheaper than [`ClusterBackend::members`].
    fn is_reachable(&self) -> bool;

    /// Returns the cluster's unique ID. If the cluster has no ID yet or has lost it, `known` becomes its ID.
    ///
    /// # Errors
    /// Fails if the store is unreachable.
    fn cluster_id(&self, known: &str) -> Result<String, Failure>;

    /// Returns all objects of a kind, or only the object named `name`.
    ///
    /// # Errors
    /// Fails if no object has that name, or if the store is unreachable.
    fn get(&self, kind: ObjectKind, name: Option<&str>) -> Result<Vec<Object>, Failure>;

    /// Returns the cluster IPs of a Service that another program, such as kube-proxy, may implement.
    ///
    /// # Errors
    /// Fails if the store is unreachable.
    fn cluster_ips(&self, _service: &ObjectName) -> Result<Vec<IpAddr>, Failure> {
        Ok(Vec::new())
    }

    /// Returns the endpoints behind a Service's address and port, or `None` if no Service has the address.
    ///
    /// # Errors
    /// Fails if the Service has no such port, or if the store is unreachable.
    fn service_at(
        &self,
        _address: IpAddr,
        _protocol: ProtocolNumber,
        _port: u16,
    ) -> Result<Option<ServiceTargets>, Failure> {
        Ok(None)
    }

    /// Writes several objects as one change. Returns the effect of each edit, or `None` if its object does not exist.
    ///
    /// # Errors
    /// Fails if the store is unreachable, or cannot hold an object.
    fn write(
        &self,
        edits: Vec<Edit>,
        is_remembered: IsRemembered<'_>,
    ) -> Result<Vec<Option<Action>>, Failure>;

    /// Deletes one object.
    ///
    /// # Errors
    /// Fails if the object does not exist, or if the store is unreachable.
    fn delete(&self, kind: ObjectKind, name: &str, is_remembered: IsRemembered<'_>) -> Result<(), Failure> {
        let key = ObjectKey::new(kind, name).ok_or_else(|| not_found(kind, name))?;
        if self.write(vec![Edit::Delete(key)], is_remembered)?.contains(&None) {
            return Err(not_found(kind, name));
        }
        Ok(())
    }

    /// Waits until every running agent's kernel reflects the store. Returns the nodes that did not confirm this.
    ///
    /// # Errors
    /// Fails if the store is unreachable.
    fn wait_for_all(&self) -> Result<Unconfirmed, Failure>;

    /// Removes a node whose agent is dead from the cluster. `node` is its name or ID.
    ///
    /// # Errors
    /// Fails if the node is the local node, is still running, or does not exist.
    fn remove_node(&self, node: &str, known: KnownNodes) -> Result<LeaveResult, RemoveNodeError>;

    /// Returns the store's servers, each as `HOST:PORT`. The list is empty if the store is local. Host policies always
    /// allow traffic to these servers.
    fn servers(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns true if the store confirmed at the agent's start that no other node uses this node's name or ID.
    fn is_registered(&self) -> bool {
        true
    }

    /// Returns true if the backend implements [`ClusterBackend::publish_health`].
    fn publishes_health(&self) -> bool {
        false
    }

    /// Publishes the node's health in the cluster.
    fn publish_health(&self, _health: NodeHealth) {}

    /// Sets the addresses that a backend which assigns LoadBalancer addresses must skip.
    fn set_infrastructure(&self, _addresses: tartan_services::Infrastructure) {}

    /// Publishes the verdict on a [`ClusterEvent::ProposedNetwork`].
    fn publish_verdict(&self, _verdict: Verdict) {}

    /// Stops writing to the store, and releases the node's name.
    fn stop(&self) {}
}

/// The operations on a gossip mesh that user commands and metrics need.
pub trait MeshControl {
    /// Returns the gossip port, which is the same for UDP and TCP.
    fn port(&self) -> tartan_model::Port;

    /// Returns the mesh's members and their states.
    ///
    /// # Errors
    /// Fails if this node has not joined a mesh yet.
    fn status(&self) -> Result<MeshStatus, Failure>;

    /// Adds other nodes as contacts, and waits until this node is in the same mesh as one of them. If they are in
    /// another mesh and `leave_mine` is true, this node leaves its own mesh and the agent restarts.
    ///
    /// # Errors
    /// Fails if no contact replies, or if the contacts are in another mesh and `leave_mine` is false.
    fn connect(&self, contacts: Vec<String>, leave_mine: bool) -> Result<(), Failure>;

    /// Removes a node from the mesh, so that other nodes can claim its address blocks.
    ///
    /// # Errors
    /// Fails if the node does not exist, or if it is running and `force` is false.
    fn forget(&self, node: &str, force: bool) -> Result<LeaveResult, Failure>;

    /// Returns the traffic counters since the agent started.
    fn counters(&self) -> MeshCounters;
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MeshCounters {
    /// The number of messages and of bytes sent.
    pub sent: (u64, u64),
    /// The number of messages and of bytes received.
    pub received: (u64, u64),
    pub dropped: MeshDrops,
}

/// Counters of dropped gossip messages, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MeshDrops {
    /// The message was encrypted with another password, or was forged.
    pub sealed: u64,
    /// This release cannot parse the message.
    pub malformed: u64,
    /// The message exceeded a limit on what a node may send or store.
    pub limit: u64,
    /// Too many unknown nodes were connecting at the same time.
    pub flood: u64,
}
