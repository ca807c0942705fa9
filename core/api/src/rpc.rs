//! The protocol of the agent's socket. Each connection carries one request and one response, each a line of JSON.

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, NetworkName, NodeName};
use tartan_objects::object::{Object, ObjectKind};
use thiserror::Error;

use crate::explain::Explain;
use crate::flows::FlowQuery;
use crate::request::{Add, Check, Del, Gc};

/// The default path of the agent's socket.
pub const SOCKET: &str = "/run/tartan/tartand.sock";
/// Maximum size of a request or response: 16 MiB.
pub const MAX_MESSAGE: usize = 16 << 20;

/// A request to the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(clippy::large_enum_variant, reason = "requests are handled one at a time, and never collected")]
pub enum Request {
    /// CNI ADD, sent with the file descriptor of the pod's network namespace. Returns [`crate::cni::Added`].
    Add(Add),
    /// CNI DEL. Returns null.
    Del(Del),
    /// CNI CHECK, sent with the file descriptor of the pod's network namespace. Returns null.
    Check(Check),
    /// CNI GC. Returns null.
    Gc(Gc),
    /// CNI STATUS: checks that adding a pod to this network could succeed now. Returns null.
    Ready { network: NetworkName },
    /// Returns [`crate::verb::Status`].
    Status,
    /// Returns a list of [`crate::verb::NodeRow`].
    Nodes,
    /// Returns a list of [`crate::verb::PeerRow`].
    Peers,
    /// Returns a list of [`crate::verb::EndpointRow`].
    Endpoints,
    /// Returns a list of [`crate::verb::ClusterEndpointRow`].
    AllEndpoints,
    /// Returns a list of [`crate::verb::DeniedRow`].
    Denied,
    /// Reads the flow log. Returns [`crate::flows::FlowReport`].
    Flows(FlowQuery),
    /// Evaluates the policies for observed connections. Returns [`crate::flows::Evaluation`], or nothing if the query asks for
    /// staged policies and none has an effect.
    EvaluateObserved(crate::flows::EvaluationQuery),
    /// Probes every path to the peers immediately. Returns a list of [`crate::verb::CheckRow`].
    Probe {
        /// The peers to probe. Empty means all peers.
        peers: Vec<NodeName>,
    },
    /// Explains the verdict for a connection. Returns [`crate::explain::Explanation`].
    Explain(Explain),
    /// Like [`Request::Explain`], but also sends a real packet from the client, which must be on this node.
    ExplainWithProbe(Explain),
    /// Finds probable mistakes in policy rules. Returns a list of [`crate::verb::LintRow`].
    Lint,
    /// Computes the graph of allowed connections. Returns a list of [`crate::verb::GraphEdge`].
    Graph,
    /// Like [`Request::Graph`], but limited to the connections of one pod or namespace.
    GraphOf(crate::verb::GraphFocus),
    /// Returns the number of groups of pods and addresses that [`Request::Graph`] omits because of its size limit.
    GroupsLeftOut,
    /// Finds the selectors in these objects that would match nothing. Returns a list of [`crate::verb::LintRow`].
    Unmatched {
        /// The objects to check. They are not written to the store.
        objects: Vec<Object>,
    },
    /// Finds this node's established connections that staged (not yet enforced) policies would cut. Returns a list of
    /// [`crate::verb::EndingConnection`].
    Staged,
    /// Returns a list of [`crate::verb::IpamRow`].
    Ipam,
    /// Returns a list of [`crate::verb::RouteRow`].
    Routes,
    /// Returns a list of [`crate::services::ServiceRow`].
    Services,
    /// Returns a list of [`crate::gateways::GatewayRow`].
    EgressGateways,
    /// Deletes the rules that kube-proxy has left. Returns a [`crate::services::RemovedRules`].
    RemoveKubeProxyRules,
    /// Returns a list of [`crate::verb::BgpPeerRow`].
    BgpPeers,
    /// Returns a list of [`crate::verb::BgpRouteRow`].
    BgpRoutes {
        /// Limits the result to this prefix and the more specific prefixes within it.
        range: Option<Cidr>,
    },
    /// Tries a handshake with every peer using each of this node's passwords, without changing the keys in use. Returns
    /// [`crate::mesh::PasswordTest`], or fails with [`FailureCode::Invalid`] if the agent has no password file.
    TestPasswords,
    /// Returns [`crate::mesh::MeshStatus`], or fails with [`FailureCode::Invalid`] if the cluster uses a store instead
    /// of a mesh.
    MeshStatus,
    /// Connects this node to other mesh nodes. Returns null as soon as one of them is in the same mesh as this node.
    MeshConnect {
        /// The gossip addresses of the other nodes, each as `HOST[:PORT]`.
        contacts: Vec<String>,
        /// Leaves this node's current mesh if the contacts are in a different one. The agent then responds with
        /// [`FailureCode::TryAgain`] and restarts.
        leave_mine: bool,
    },
    /// Removes a node from the mesh, so that other nodes can use its address blocks. Returns
    /// [`crate::verb::LeaveResult`].
    MeshForget {
        /// The node's name or ID.
        node: String,
        /// Removes the node even if it is alive.
        force: bool,
    },
    /// Returns a list of [`crate::verb::MacRow`].
    Macs,
    /// Predicts the effect of applying these objects, without applying them. Returns [`crate::verb::Plan`].
    Plan { objects: Vec<Object> },
    /// Like [`Request::Plan`], but predicts only traffic outages, which is much faster. Returns a list of
    /// [`crate::verb::ConditionRow`].
    Outages { objects: Vec<Object> },
    /// Writes objects to the store as one change. Returns a list of [`crate::verb::Applied`].
    Apply { objects: Vec<Object> },
    /// Like [`Request::Apply`], but then deletes objects in the same change. The answer omits those that do not exist.
    Change { objects: Vec<Object>, deleted: Vec<(ObjectKind, String)> },
    /// Waits until every agent has applied the store's current contents to its kernel. Returns an empty list, in which the previous
    /// release names the nodes that are down.
    Confirm,
    /// Reads objects of one kind. Returns a list of [`Object`].
    Get {
        kind: ObjectKind,
        /// Selects a single object by name. Use `NAMESPACE/NAME` for namespaced kinds.
        name: Option<String>,
    },
    /// Deletes an object from the store. Returns [`crate::verb::Applied`].
    Delete {
        kind: ObjectKind,
        /// The object's name. Use `NAMESPACE/NAME` for namespaced kinds.
        name: String,
    },
    /// Removes a node from the cluster, releasing its address blocks, its store entry and its name. Returns
    /// [`crate::verb::LeaveResult`].
    Leave(Leave),
    /// Stops the agent from creating Docker networks until it restarts. Returns null once no creation is in progress.
    StopMakingNetworks,
    /// Restarts the agent, which reloads its configuration. Returns null before the agent exits.
    Restart,
}

/// The arguments of [`Request::Leave`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leave {
    /// The name or ID of a node whose agent is dead. If `None`, the agent that receives the request leaves: it removes
    /// all of Tartan's state from its kernel and exits.
    pub node: Option<String>,
    /// Leaves even if the node still has pods. Their interfaces are removed.
    #[serde(default)]
    pub force: bool,
    /// Leaves even if the store cannot be updated.
    #[serde(default)]
    pub without_store: bool,
}

/// The agent's response to a [`Request`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Answer {
    Ok(serde_json::Value),
    Error(Failure),
}

/// The error of a failed request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[error("{message}")]
pub struct Failure {
    pub code: FailureCode,
    /// A description of the problem and how to fix it. The first line is a complete summary.
    pub message: String,
}

/// The kinds of failure. Each maps to an exit code of the command line and to a CNI error code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureCode {
    Invalid,
    /// The requested item does not exist.
    NotFound,
    /// The failure is temporary, and a retry may succeed.
    TryAgain,
    /// The store is unreachable or rejected the operation.
    Store,
    /// The kernel rejected an operation.
    Kernel,
    /// At least one node has not yet applied the whole desired state to its kernel.
    NotSettled,
    /// The kernel's state differs from what a CNI CHECK expects.
    Differs,
    /// No interface can be added to the network, and its existing interfaces carry no traffic.
    Limited,
    /// The agent is shutting down and has not started to process the request.
    Stopping,
    /// The item to remove is still in use.
    InUse,
}

impl FailureCode {
    /// Returns the exit code of the command line: 1 for a negative result, 2 for invalid input, and 3 if the store or
    /// an agent is unavailable.
    pub const fn exit_code(self) -> u8 {
        match self {
            FailureCode::Invalid => 2,
            FailureCode::NotFound
            | FailureCode::Kernel
            | FailureCode::Differs
            | FailureCode::Limited
            | FailureCode::InUse => 1,
            FailureCode::TryAgain | FailureCode::Store | FailureCode::NotSettled | FailureCode::Stopping => 3,
        }
    }

    /// Returns the CNI error code (specification, section 5): 3 is container unknown, 7 invalid configuration, 11 try
    /// again later, and 51 limited connectivity. Codes from 100 are specific to this plugin.
    pub const fn cni_code(self) -> u32 {
        match self {
            FailureCode::Invalid => 7,
            FailureCode::NotFound => 3,
            FailureCode::TryAgain | FailureCode::Store | FailureCode::NotSettled | FailureCode::Stopping => {
                11
            }
            FailureCode::Limited => 51,
            FailureCode::Differs => 100,
            FailureCode::Kernel | FailureCode::InUse => 101,
        }
    }
}
