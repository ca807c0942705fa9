//! The reasons why a pod cannot be attached to a network.

use std::net::IpAddr;

use tartan_api::container::network_command;
use tartan_ipam::IpamError;
use tartan_model::{AttachmentKey, Cidr, Family, HostPort, Name, NetworkName, NoUplink, PodName};
use thiserror::Error;

use crate::NoFreeBlock;

/// Why a pod cannot be attached.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Refused {
    /// There may be pods with addresses that nobody has told of.
    #[error("the initial sync with the store is not complete yet")]
    NotInSync,
    /// No such network.
    #[error(
        "there is no ClusterNetwork {0:?}; write one and apply it: tartan apply -f FILE, or in Kubernetes kubectl apply -f FILE"
    )]
    NoNetwork(NetworkName),
    /// A Docker network of a range that no pods have addresses from.
    #[error("{subnet} is no pool of a ClusterNetwork; {}", named_pool(subnets))]
    NoSubnet {
        /// The range.
        subnet: Cidr,
        /// The ranges that it could have.
        subnets: Vec<Cidr>,
    },
    /// The network cannot be served here.
    #[error("network {network}: {reason}")]
    NotServed {
        /// The network.
        network: NetworkName,
        /// Why.
        reason: crate::Conflict,
    },
    /// No interface to the other nodes.
    #[error("this node has no uplink yet: {0}")]
    NoUplink(#[source] NoUplink),
    /// No block with a free address.
    #[error(
        "this node holds no block of network {network} with a free {family} address{}",
        outlook(reason.as_ref())
    )]
    NoAddress {
        /// The network.
        network: NetworkName,
        /// The family.
        family: Family,
        /// Why it gets none either.
        reason: Option<NoFreeBlock>,
    },
    /// No pool is for the pod.
    #[error(
        "no IPPool of network {network} is for pods of namespace {namespace} on this node; apply one that \
         is, or change the selectors of one"
    )]
    NoPodPool {
        /// The network.
        network: NetworkName,
        /// The pod's namespace.
        namespace: Name,
    },
    /// An annotation names a pool that is not there.
    #[error(
        "an annotation asks for {family} pool {pool:?}, but network {network} has none of this name or range \
         that is not disabled; correct the annotation, or apply the IPPool"
    )]
    UnknownPool {
        /// What is written.
        pool: String,
        /// The network.
        network: NetworkName,
        /// The family.
        family: Family,
    },
    /// An annotation with something else than an address.
    #[error("annotation ipAddrs has {0:?}, which is no IP address; write a list such as [\"10.0.0.9\"]")]
    BadAddress(String),
    /// An address is asked for that the network has no pool for.
    #[error("{address} is requested, but network {network} has no {} pool; omit it", Family::of(*address))]
    NoPool {
        /// The address.
        address: IpAddr,
        /// The network.
        network: NetworkName,
    },
    /// Two addresses of a family are asked for.
    #[error("{0} and {1} are requested, but an interface has one address of a family; remove one")]
    TwoAddresses(IpAddr, IpAddr),
    /// An address is asked for that this node may not give.
    #[error(
        "{address} is requested, but is in no block of network {network} that this node holds; it holds {}: \
         request an address of these, or none",
        list(held)
    )]
    NotHeld {
        /// The address.
        address: IpAddr,
        /// The network.
        network: NetworkName,
        /// This node's blocks of that family.
        held: Vec<Cidr>,
    },
    /// An address is asked for that another node has to lend first.
    #[error(
        "{address} is in a block of {}, which has not lent it: it is in use there, or the node does not answer",
        owner.as_ref().map_or("another node".into(), |owner| format!("node {owner}"))
    )]
    NotLent {
        /// The address.
        address: IpAddr,
        /// The name or id of the block's owner, if that is known.
        owner: Option<String>,
    },
    /// An address is asked for that this node has lent to another one.
    #[error("{0} is lent to another node; it is free once its pod there is gone")]
    Lent(IpAddr),
    /// An address is asked for that cannot be given.
    #[error("the requested address is not free: {0}")]
    NotFree(#[source] IpamError),
    /// The pod's labels are not known, by which policies select it, or what decides about its addresses.
    #[error(
        "the cluster has not reported this Pod and its Namespace yet, which decide about policies and addresses"
    )]
    PodNotReported,
    /// Another pod has a port of the node.
    #[error("{port} of this node leads to pod {pod}; delete that pod or choose another port")]
    HostPortTaken {
        /// The port.
        port: HostPort,
        /// The pod that has it.
        pod: PodName,
    },
    /// The interface exists.
    #[error("container {} has interface {} already; delete it first", key.container, key.interface)]
    Exists {
        /// The interface.
        key: AttachmentKey,
    },
}

impl Refused {
    /// Whether waiting may help, once the store has told all it knows.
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
            | Refused::Lent(_) => true,
            Refused::NoPool { .. }
            | Refused::NoSubnet { .. }
            | Refused::TwoAddresses(..)
            | Refused::BadAddress(_)
            | Refused::NotHeld { .. }
            | Refused::NotFree(_)
            | Refused::Exists { .. } => false,
        }
    }
}

fn outlook(reason: Option<&NoFreeBlock>) -> String {
    reason.map_or_else(|| " yet".into(), |reason| format!(", and gets no other: {reason}"))
}

/// What to do about a Docker network of another range.
fn named_pool(subnets: &[Cidr]) -> String {
    match subnets {
        [] => "apply a ClusterNetwork named default with an IPv4 pool first: tartan init".into(),
        _ => format!("name the network's pool: {}", network_command(subnets)),
    }
}

fn list(blocks: &[Cidr]) -> String {
    let texts: Vec<String> = blocks.iter().map(ToString::to_string).collect();
    if texts.is_empty() { "none yet".into() } else { texts.join(", ") }
}
