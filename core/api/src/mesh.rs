//! The agent's responses to `tartan mesh`: the members of the mesh, and which peers accept this node's passwords.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tartan_model::NodeName;

/// The response to [`Request::TestPasswords`](crate::rpc::Request::TestPasswords). The agent reloads its password file,
/// and tries a handshake with every peer using each password. It discards the resulting keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordTest {
    /// The password file that the agent reads.
    pub file: PathBuf,
    /// The other nodes of the cluster, dead ones included.
    pub peers: Vec<PasswordTestRow>,
}

/// The passwords that one peer accepts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordTestRow {
    pub node: NodeName,
    /// For each line of this node's password file, the number (from 1) of the line in the peer's file that has the same
    /// password. `None` if the peer does not have that password.
    pub accepts: Vec<Option<u8>>,
    #[serde(default)]
    pub failure: Option<PasswordTestFailure>,
}

/// The reason why a peer could not be tested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordTestFailure {
    /// A stable, machine-readable code, such as `NoAnswer`.
    pub code: String,
    /// A description of the problem and how to fix it.
    pub message: String,
}

/// The output of `tartan mesh status`. A mesh is a set of nodes that share their state by gossip, without a store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshStatus {
    /// The ID of the mesh: 32 hexadecimal digits.
    pub mesh: String,
    /// The node that created the mesh.
    pub founder: NodeName,
    /// The time at which the mesh was created.
    pub founded: String,
    /// All nodes of the mesh, including this one.
    pub members: Vec<MeshMemberRow>,
}

/// A node of the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshMemberRow {
    pub node: NodeName,
    /// The address at which the node's agent receives gossip.
    pub address: Option<SocketAddr>,
    pub state: MeshMemberState,
    /// The time at which the node entered `state`.
    pub since: String,
    /// The node's share of the pod address ranges, which are divided into 4,096 parts.
    pub owned: u16,
    /// The number of the node's parts of the pod address ranges (see `owned`) that its pods use.
    pub in_use: u16,
    /// The public address of the NAT router, if the node is behind one that blocks incoming connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind_nat: Option<std::net::IpAddr>,
    /// A suggested action, if the node needs attention.
    #[serde(default)]
    pub advice: Option<String>,
}

/// The state of a node's agent, as the other members see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MeshMemberState {
    /// The agent responds.
    Alive,
    /// The agent has recently failed to respond.
    Suspect,
    /// The agent no longer responds.
    Dead,
    /// The node is not a member yet.
    Joining,
    /// The node was removed from the mesh.
    Forgotten,
}

impl MeshMemberState {
    pub const ALL: [MeshMemberState; 5] = [
        MeshMemberState::Alive,
        MeshMemberState::Suspect,
        MeshMemberState::Dead,
        MeshMemberState::Joining,
        MeshMemberState::Forgotten,
    ];

    /// Returns the name used in JSON and in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            MeshMemberState::Alive => "alive",
            MeshMemberState::Suspect => "suspect",
            MeshMemberState::Dead => "dead",
            MeshMemberState::Joining => "joining",
            MeshMemberState::Forgotten => "forgotten",
        }
    }
}
