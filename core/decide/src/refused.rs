//! The reasons why a pod cannot be attached to a network.

use std::net::IpAddr;

use tartan_ipam::IpamError;
use tartan_model::{AttachmentKey, Cidr, Family, HostPort, Name, NetworkName, NoUplink, PodName};
use thiserror::Error;

use crate::NoFreeBlock;

/// The reason why a pod cannot be attached to a network.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Refused {
    /// The initial sync is incomplete, so the agent may not know yet which addresses are in use.
    #[error("the initial sync with the store is not complete yet")]
    NotInSync,
    #[error(
        "there is no ClusterNetwork {0:?}; write one and apply it: tartan apply -f FILE, or in Kubernetes kubectl apply -f FILE"
    )]
    NoNetwork(NetworkName),
    /// The subnet of a Docker network is not a pool of any ClusterNetwork.
    #[error("{subnet} is not a pool of any ClusterNetwork; {}", subnet_advice(subnet, subnets))]
    NoSubnet {
        subnet: Cidr,
        /// The subnets of the Docker network `tartan`. Empty if the cluster has no network yet.
        subnets: Vec<Cidr>,
    },
    /// This node does not serve the network, because of a conflict.
    #[error("network {network}: {reason}")]
    NotServed { network: NetworkName, reason: crate::Conflict },
    #[error("this node has no uplink yet: {0}")]
    NoUplink(#[source] NoUplink),
    /// None of this node's blocks has a free address.
    #[error(
        "this node holds no block of network {network} with a free {family} address{}",
        no_address_suffix(reason.as_ref())
    )]
    NoAddress {
        network: NetworkName,
        family: Family,
        /// The reason why the node cannot claim another block, or `None` if it can.
        reason: Option<NoFreeBlock>,
    },
    /// No IPPool selects both the pod's namespace and this node.
    #[error(
        "no IPPool of network {network} selects namespace {namespace} on this node; add an IPPool, or change the \
         selectors of an existing one"
    )]
    NoPodPool { network: NetworkName, namespace: Name },
    /// An annotation names a pool that does not exist or is disabled.
    #[error(
        "an annotation requests {family} pool {pool:?}, but network {network} has no enabled pool with this name or \
         range; correct the annotation, or apply the IPPool"
    )]
    UnknownPool {
        /// The pool's name or range, as written in the annotation.
        pool: String,
        network: NetworkName,
        family: Family,
    },
    /// The `ipAddrs` annotation contains an invalid IP address.
    #[error(
        "annotation ipAddrs has {0:?}, which is not an IP address; expected a list such as [\"10.0.0.9\"]"
    )]
    BadAddress(String),
    /// The network has no pool of the requested address's family.
    #[error("{address} is requested, but network {network} has no {} pool; omit it", Family::of(*address))]
    NoPool { address: IpAddr, network: NetworkName },
    /// Two addresses of the same family were requested.
    #[error(
        "{0} and {1} are requested, but an interface can have only one address per IP family; remove one"
    )]
    TwoAddresses(IpAddr, IpAddr),
    /// The requested address is outside this node's blocks and cannot be borrowed.
    #[error(
        "{address} is requested, but is outside this node's blocks of network {network} ({}); request an address in \
         these blocks, or omit it",
        list(held)
    )]
    NotHeld {
        address: IpAddr,
        network: NetworkName,
        /// This node's usable blocks of the same family.
        held: Vec<Cidr>,
    },
    /// The requested address is in a network whose nodes borrow addresses, but this one is not available.
    #[error("{address} is requested, but {reason}; request another address, or omit it")]
    NotBorrowed { address: IpAddr, reason: String },
    /// The requested address belongs to another node, which has not lent it yet.
    #[error(
        "{address} is in a block of {}, and cannot be borrowed: it is in use there, or that node is unreachable",
        owner.as_ref().map_or("another node".into(), |owner| format!("node {owner}"))
    )]
    NotLent {
        address: IpAddr,
        /// The name or ID of the node that owns the block, if known.
        owner: Option<String>,
    },
    /// This node has lent the requested address to another node.
    #[error("{0} is in use on another node; it is released when the pod there is deleted")]
    Lent(IpAddr),
    #[error("{address} is kept for {pod} until the store is reachable")]
    Kept { address: IpAddr, pod: PodName },
    /// The requested address is in use, or is not assignable to a pod.
    #[error("the requested address is not free: {0}")]
    NotFree(#[source] IpamError),
    /// The Pod or Namespace object has not arrived yet. Policies and address selection depend on these objects.
    #[error(
        "the cluster has not reported this Pod and its Namespace yet, which are needed to select policies and \
         address pools"
    )]
    PodNotReported,
    /// Another pod already uses a requested host port.
    #[error("{port} of this node is already mapped to pod {pod}; delete that pod or choose another port")]
    HostPortTaken { port: HostPort, pod: PodName },
    /// Extra addresses were requested in a network in which other nodes could not reach them.
    #[error(
        "extra addresses need a network that is one Ethernet segment across all nodes, as the preset weave is; network {0} \
         routes only the addresses that it assigns"
    )]
    NoSegment(NetworkName),
    #[error("container {} already has interface {}; delete it first", key.container, key.interface)]
    Exists { key: AttachmentKey },
}

impl Refused {
    /// Returns true if the same request may succeed later. Meaningful only after the initial sync with the store.
    pub fn is_temporary(&self) -> bool {
        match self {
            Refused::NotInSync
            | Refused::NoNetwork(_)
            | Refused::NotServed { .. }
            | Refused::NoUplink(_)
            | Refused::NoAddress { .. }
            | Refused::PodNotReported
            | Refused::HostPortTaken { .. }
            | Refused::NoPodPool { .. }
            | Refused::UnknownPool { .. }
            | Refused::NotLent { .. }
            | Refused::Kept { .. }
            | Refused::Lent(_) => true,
            Refused::NoPool { .. }
            | Refused::NoSubnet { .. }
            | Refused::TwoAddresses(..)
            | Refused::BadAddress(_)
            | Refused::NotHeld { .. }
            | Refused::NotBorrowed { .. }
            | Refused::NotFree(_)
            | Refused::NoSegment(_)
            | Refused::Exists { .. } => false,
        }
    }
}

/// Returns the end of the [`Refused::NoAddress`] message.
fn no_address_suffix(reason: Option<&NoFreeBlock>) -> String {
    reason.map_or_else(|| " yet".into(), |reason| format!(", and cannot allocate another block: {reason}"))
}

/// Returns the advice in the [`Refused::NoSubnet`] message.
fn subnet_advice(subnet: &Cidr, subnets: &[Cidr]) -> String {
    match subnets {
        [] => "apply a ClusterNetwork named default with an IPv4 pool first: tartan init".into(),
        _ => format!("create a network with this subnet first: tartan network create NAME --pool {subnet}"),
    }
}

fn list(blocks: &[Cidr]) -> String {
    let texts: Vec<String> = blocks.iter().map(ToString::to_string).collect();
    if texts.is_empty() { "none yet".into() } else { texts.join(", ") }
}
