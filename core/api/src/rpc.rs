//! The agent's socket: one request and one answer a connection, each a line of JSON.

use serde::{Deserialize, Serialize};
use tartan_model::{Cidr, NetworkName, NodeName};
use tartan_objects::object::{Object, ObjectKind};
use thiserror::Error;

use crate::explain::Explain;
use crate::flows::{ConnectionKey, FlowQuery};
use crate::request::{Add, Check, Del, Gc};

/// Where the agent listens unless told otherwise.
pub const SOCKET: &str = "/run/tartan/tartand.sock";
/// The longest request or answer: 16 MiB.
pub const MAX_MESSAGE: usize = 16 << 20;

/// A request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// CNI ADD; carries the descriptor of the pod's network namespace. Answered by [`crate::cni::Added`].
    Add(Add),
    /// CNI DEL. Answered by null.
    Del(Del),
    /// CNI CHECK; carries the descriptor of the pod's network namespace. Answered by null.
    Check(Check),
    /// CNI GC. Answered by null.
    Gc(Gc),
    /// CNI STATUS: whether an ADD to this network could be served now. Answered by null.
    Ready {
        /// The network.
        network: NetworkName,
    },
    /// Answered by [`crate::verb::Status`].
    Status,
    /// Answered by a list of [`crate::verb::NodeRow`].
    Nodes,
    /// Answered by a list of [`crate::verb::PeerRow`].
    Peers,
    /// Answered by a list of [`crate::verb::EndpointRow`].
    Endpoints,
    /// Answered by a list of [`crate::verb::ClusterEndpointRow`].
    AllEndpoints,
    /// Answered by a list of [`crate::verb::DeniedRow`].
    Denied,
    /// Reads the flow log. Answered by [`crate::flows::FlowReport`].
    Flows(FlowQuery),
    /// Evaluates the policies for many connections. Answered by [`crate::flows::Evaluation`].
    Evaluate {
        /// Objects to assume, which are not written.
        objects: Vec<Object>,
        /// The connections.
        connections: Vec<ConnectionKey>,
    },
    /// Probes every way to the peers, now. Answered by a list of [`crate::verb::CheckRow`].
    Probe {
        /// Only these peers; all if there is none.
        peers: Vec<NodeName>,
    },
    /// What becomes of a connection, and why. Answered by [`crate::explain::Explanation`].
    Explain(Explain),
    /// Like [`Request::Explain`], and sends a real packet from the client, which must be on this node.
    ExplainWithProbe(Explain),
    /// Rules that do not do what they seem to. Answered by a list of [`crate::verb::LintRow`].
    Lint,
    /// Who may talk to whom. Answered by a list of [`crate::verb::GraphEdge`].
    Graph,
    /// Like [`Request::Graph`], but only the connections of some pods.
    GraphOf(crate::verb::GraphFocus),
    /// How many groups [`Request::Graph`] leaves out. Answered by a number.
    GroupsLeftOut,
    /// The selectors in these objects that would match nothing. Answered by a list of [`crate::verb::LintRow`].
    Unmatched {
        /// The objects, which are not written.
        objects: Vec<Object>,
    },
    /// This node's living connections that staged policies would end. Answered by a list of [`crate::verb::EndingConnection`].
    Staged,
    /// Answered by a list of [`crate::verb::IpamRow`].
    Ipam,
    /// Answered by a list of [`crate::verb::RouteRow`].
    Routes,
    /// Answered by a list of [`crate::verb::BgpPeerRow`].
    BgpPeers,
    /// Answered by a list of [`crate::verb::BgpRouteRow`].
    BgpRoutes {
        /// Only paths to this prefix and to its parts.
        range: Option<Cidr>,
    },
    /// Shakes hands with every peer by each password of this node, and keeps the keys in use. Answered by
    /// [`crate::mesh::PasswordTest`], or by [`FailureCode::Invalid`] if the agent has no password file.
    TestPasswords,
    /// Answered by [`crate::mesh::MeshStatus`], or by [`FailureCode::Invalid`] if the cluster's state is in a store.
    MeshStatus,
    /// Has this node know other nodes of its mesh. Answered by null as soon as one of them is in the same mesh.
    MeshConnect {
        /// Where their agents receive gossip: `HOST[:PORT]` each.
        contacts: Vec<String>,
        /// Give up this node's own mesh if they are in another one. The agent starts again then, and answers
        /// [`FailureCode::TryAgain`].
        leave_mine: bool,
    },
    /// Has the mesh forget a node, so that others can have its address blocks. Answered by [`crate::verb::Left`].
    MeshForget {
        /// Its name or id.
        node: String,
        /// Also if it lives.
        force: bool,
    },
    /// Answered by a list of [`crate::verb::MacRow`].
    Macs,
    /// What would be changed in the kernel, as if these objects were applied. Answered by [`crate::verb::Plan`].
    Plan {
        /// Objects to assume.
        objects: Vec<Object>,
    },
    /// The `outages` of [`Request::Plan`] alone, which take much less time. Answered by a list of [`crate::verb::ConditionRow`].
    Outages {
        /// Objects to assume.
        objects: Vec<Object>,
    },
    /// Write objects to the store. Answered by a list of [`crate::verb::Applied`].
    Apply {
        /// The objects.
        objects: Vec<Object>,
    },
    /// Until every live agent has everything that is in the store now in its kernel. Answered by null.
    Wait,
    /// Like [`Request::Wait`], but answered by the names of the nodes that are down and have not confirmed.
    Confirm,
    /// Answered by a list of [`Object`].
    Get {
        /// Which kind.
        kind: ObjectKind,
        /// Only the one of this name, `NAMESPACE/NAME` if the kind lives in namespaces.
        name: Option<String>,
    },
    /// Take an object out of the store. Answered by [`crate::verb::Applied`].
    Delete {
        /// Which kind.
        kind: ObjectKind,
        /// Its name, `NAMESPACE/NAME` if the kind lives in namespaces.
        name: String,
    },
    /// Take a node out of the cluster: its blocks, its entry and its name. Answered by [`crate::verb::Left`].
    Leave(Leave),
    /// Make no more networks in Docker until the agent starts again. Answered by null, once none is being made.
    StopMakingNetworks,
    /// Start the agent again with its configuration as it is now. Answered by null, before it ends.
    Restart,
}

/// Which node leaves, and how.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leave {
    /// The name or id of a node whose agent is dead; the agent that is asked, unless given. That agent takes everything of
    /// ours out of its kernel and ends.
    pub node: Option<String>,
    /// Also while pods are there: their interfaces are taken away.
    #[serde(default)]
    pub force: bool,
    /// Also if the store does not take it.
    #[serde(default)]
    pub without_store: bool,
}

/// An answer: what was asked for, or why not.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Answer {
    /// What was asked for.
    Ok(serde_json::Value),
    /// Why not.
    Error(Failure),
}

/// Why a request was not served.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[error("{message}")]
pub struct Failure {
    /// What sort of failure it is.
    pub code: FailureCode,
    /// What is wrong, where, and what to do, for a person; the first line says enough.
    pub message: String,
}

/// Sorts of failures, with the exit code of the command line and the code of the CNI plugin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureCode {
    /// The request is wrong.
    Invalid,
    /// What was asked for is not there.
    NotFound,
    /// It cannot be served now, but may be in a moment.
    TryAgain,
    /// The store cannot be reached or refused.
    Store,
    /// The kernel refused.
    Kernel,
    /// Some node has not everything in its kernel yet.
    NotSettled,
    /// The kernel has not what a CHECK expects.
    Differs,
    /// No interface can be added to the network, and those that it has do not carry traffic.
    Limited,
    /// The agent is stopping, and has not begun with this.
    Stopping,
    /// Somebody lives on what should go.
    InUse,
}

impl FailureCode {
    /// The exit code of the command line: 1 the answer is no, 2 wrong input, 3 agent or store cannot be reached.
    pub const fn exit_code(self) -> u8 {
        match self {
            FailureCode::Invalid => 2,
            FailureCode::NotFound
            | FailureCode::Kernel
            | FailureCode::NotSettled
            | FailureCode::Differs
            | FailureCode::Limited
            | FailureCode::InUse => 1,
            FailureCode::TryAgain | FailureCode::Store | FailureCode::Stopping => 3,
        }
    }

    /// The error code of the CNI plugin (specification, section 5: 3 container unknown, 7 invalid
    /// configuration, 11 try again later, 51 limited connectivity, 100 and over are the plugin's own).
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
