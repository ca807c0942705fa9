//! What `tartan mesh` asks the agent: who is in the mesh, and which peers accept the passwords of this node.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tartan_model::NodeName;

/// Answers [`Request::TestPasswords`](crate::rpc::Request::TestPasswords). The agent first reads its password file again. Then it
/// shakes hands with every peer by each line of it, and does not use the keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordTest {
    /// The password file that the agent reads.
    pub file: PathBuf,
    /// The other nodes of the cluster, dead ones included.
    pub peers: Vec<PasswordTestRow>,
}

/// What one peer accepts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordTestRow {
    /// The peer.
    pub node: NodeName,
    /// For each line of this node's file, the line of the peer's file that has the same password, counted from 1. Null
    /// if the peer has it in none.
    pub accepts: Vec<Option<u8>>,
    /// Why the peer could not be asked.
    #[serde(default)]
    pub failure: Option<PasswordTestFailure>,
}

/// Why a peer could not be asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordTestFailure {
    /// A stable word, as in `NoAnswer`.
    pub code: String,
    /// What is wrong, and what to do.
    pub message: String,
}

/// `tartan mesh status`: the nodes that share their state without a store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshStatus {
    /// The id of the mesh: 32 hexadecimal digits.
    pub mesh: String,
    /// The node that founded it.
    pub founder: NodeName,
    /// When it did.
    pub founded: String,
    /// Its nodes, this one included.
    pub members: Vec<MeshMemberRow>,
}

/// A node of the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshMemberRow {
    /// The node.
    pub node: NodeName,
    /// Where its agent receives gossip.
    pub address: Option<SocketAddr>,
    /// Whether its agent lives.
    pub state: MeshMemberState,
    /// Since when it is in this state.
    pub since: String,
    /// How many parts of the pods' address ranges it holds, of 4,096.
    pub owned: u16,
    /// How many of them its pods use.
    pub in_use: u16,
    /// The outside address of the NAT router that keeps others from opening connections to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind_nat: Option<std::net::IpAddr>,
    /// What to do about it, if anything.
    #[serde(default)]
    pub advice: Option<String>,
}

/// What the others know of a node's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MeshMemberState {
    /// It answers.
    Alive,
    /// It has just missed an answer.
    Suspect,
    /// It does not answer.
    Dead,
    /// It is not a member yet.
    Joining,
    /// It was taken out of the mesh.
    Forgotten,
}

impl MeshMemberState {
    /// All of them.
    pub const ALL: [MeshMemberState; 5] = [
        MeshMemberState::Alive,
        MeshMemberState::Suspect,
        MeshMemberState::Dead,
        MeshMemberState::Joining,
        MeshMemberState::Forgotten,
    ];

    /// The word in JSON and in metrics.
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
