//! Rows for the ingress policies of pods on other nodes.
//!
//! There are as many of these as the cluster has isolated pods and policies, so they are plain elements of a fixed
//! number of sets, and refer to each other by number. A chain or a set for each would make the kernel's work grow with
//! the cluster: it finds a set by searching a list, and validates every element of a verdict map on each change.

use std::fmt;
use std::net::IpAddr;

use serde::Serialize;
use tartan_model::Family;

use super::PortClass;

/// A part of the ingress policies of remote pods. The peers are always pods on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum RemoteRow {
    /// A map from local pods to verdicts. Pods without an entry are allowed only in the families `open`, which are
    /// sorted.
    PeerSet { id: u32, open: Vec<Family> },
    /// The verdict for one address of a local pod in a peer set.
    Entry { set: u32, address: IpAddr, is_allowed: bool },
    /// The rules of pods with the same policies. `ports` is sorted and disjoint, and the peer set `otherwise` applies
    /// to all other ports and protocols. `about` names the policies, in at most 100 bytes.
    Identity { id: u32, ports: Vec<RemotePorts>, otherwise: u32, about: String },
    /// Binds a remote pod's address to its identity.
    Binding { address: IpAddr, identity: u32 },
}

/// Ports that a remote pod's policies treat the same way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct RemotePorts {
    /// The IANA protocol number.
    pub protocol: u8,
    /// The first and the last port. For ICMP, a "port" is `type * 256 + code`.
    pub servers: (u16, u16),
    pub clients: (u16, u16),
    /// The ID of the peer set that gives the verdict.
    pub peers: u32,
}

/// The unique key of a [`RemoteRow`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum RemoteKey {
    PeerSet(u32),
    Entry(u32, IpAddr),
    Identity(u32),
    Binding(IpAddr),
}

impl RemoteRow {
    pub fn key(&self) -> RemoteKey {
        match *self {
            RemoteRow::PeerSet { id, .. } => RemoteKey::PeerSet(id),
            RemoteRow::Entry { set, address, .. } => RemoteKey::Entry(set, address),
            RemoteRow::Identity { id, .. } => RemoteKey::Identity(id),
            RemoteRow::Binding { address, .. } => RemoteKey::Binding(address),
        }
    }
}

impl fmt::Display for RemoteRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RemoteRow::PeerSet { id, open } => {
                write!(f, "policy remotes {id:08x} ingress")?;
                open.iter().try_for_each(|family| write!(f, " allow {}", family.lowercase()))?;
                write!(f, " else deny")
            }
            RemoteRow::Entry { set, address, is_allowed } => {
                write!(f, "policy remotes {set:08x} {} {address}", if *is_allowed { "allow" } else { "deny" })
            }
            RemoteRow::Identity { id, ports, otherwise, about } => {
                write!(f, "policy identity {id:08x} ingress")?;
                for RemotePorts { protocol, servers, clients, peers } in ports {
                    write!(f, " {protocol}/{}-{}", servers.0, servers.1)?;
                    if *clients != PortClass::ALL {
                        write!(f, " from {}-{}", clients.0, clients.1)?;
                    }
                    write!(f, " by {peers:08x}")?;
                }
                write!(f, " else by {otherwise:08x}{} of remote pods", super::description_suffix(about))
            }
            RemoteRow::Binding { address, identity } => {
                write!(f, "policy ingress {address} as {identity:08x}")
            }
        }
    }
}
