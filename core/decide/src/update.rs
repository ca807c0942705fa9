//! Facts: what comes in, and what learning one of them gives.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tartan_model::{
    AttachmentKey, Bandwidth, Cidr, Container, Endpoint, Family, HostPort, IfName, ListName, Mac, Name,
    NetnsPlace, NetworkName, NoUplink, Node, NodeId, ObjectName, Path, PathFault, PodName, PolicyName,
    RouterLink, ServiceAccountName, SleeveEnd, Uplink,
};
use tartan_objects::core_v1::{NamespaceObject, PodObject};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::label::Labels;
use tartan_objects::meta::ObjectMeta;
use tartan_objects::network::{EgressToNode, Network, NetworkError, Transport};
use tartan_objects::object::{Object, ObjectKey, ObjectKind, PolicyObject, PolicyObjectKind};
use tartan_objects::policy::NetworkPolicy;
use tartan_objects::service::Backend;
use tartan_paths::PathState;

use crate::{AddressRequest, Loan, ReleasedAddress, Reservation, Scope, Seal};

/// What a runtime tells of a container once that runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// Its pod, whose name follows the container's.
    pub pod: PodName,
    /// Its labels; those that it was added with count before them.
    pub labels: BTreeMap<String, String>,
    /// Its other names.
    pub names: Vec<Name>,
}

/// Something about the world; never about our own kernel rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Update {
    /// The kernel keeps who made an address, so that one on a link of others can be told to be ours.
    MarksAddresses,
    /// The cluster reports all Namespaces, all Pods of this node, and none of others: an interface can wait for the Pod that it
    /// belongs to, and what others have to know of a Pod is published with its interfaces.
    ReportsOwnPods,
    /// This node answers questions for containers' names.
    ServesNames,
    /// The cluster has nodes lend each other addresses: a pod can move to another node with its own.
    LendsAddresses,
    /// The cluster is a mesh whose agents gossip at this port.
    GossipsAt(tartan_model::Port),
    /// The labels that this node's configuration gives it.
    OwnLabels(BTreeMap<String, String>),
    /// The interface to the other nodes, or why there is none.
    Uplink(Result<Uplink, NoUplink>),
    /// The interface to the other nodes as an earlier agent knew it, from this node's own records.
    LastUplink(Uplink),
    /// The links besides the uplink that have routers which speak BGP.
    RouterLinks(Vec<RouterLink>),
    /// This node's end of the sleeve, or that its agent carries no packets itself.
    Sleeve(Option<SleeveEnd>),
    /// What is known of a path to another node beside what both publish.
    PathState(NodeId, Path, PathState),
    /// The nodes that do not answer this one in the sleeve, as the others shall know it ([`crate::World::unreachable_peers`]).
    Unreachable(Vec<NodeId>),
    /// How packets to another node are encrypted, or that nothing is known of that any more.
    Seal(NodeId, Option<Seal>),
    /// The ranges that the cluster gives this node's pods (`spec.podCIDRs` of a Kubernetes Node), or none. Where a pool of the
    /// network `default` holds one, this node gets that range of it and no other.
    PodCidrs(Vec<Cidr>),
    /// A node in the store, or that it is gone.
    Node(NodeId, Option<Node>),
    /// A network in the store, or that it is gone.
    Network(NetworkName, Option<Network>),
    /// What a network in the store lets pods send to their own node, where that is kept beside it, or that nothing is.
    EgressToNode(NetworkName, Option<EgressToNode>),
    /// How packets of a network in the store get to other nodes, where that is kept beside it, or that nothing is.
    Transport(NetworkName, Option<Transport>),
    /// A NetworkPolicy in the store, or that it is gone.
    Policy(PolicyName, Option<Arc<NetworkPolicy>>),
    /// A Namespace in the store, or that it is gone.
    Namespace(Name, Option<NamespaceObject>),
    /// A Pod in the store, or that it is gone; the pod itself may go on.
    Pod(PodName, Option<PodObject>),
    /// The addresses that the cluster knows of a pod which runs on this node; none once it has ended.
    Running(PodName, Vec<IpAddr>),
    /// The labels of a ServiceAccount in the store, or that it is gone.
    ServiceAccount(ServiceAccountName, Option<Labels>),
    /// Another object that policies are made of in the store, or that it is gone.
    PolicyObject(PolicyObjectKind, ObjectName, Option<Arc<PolicyObject>>),
    /// The backends of a Service that rules name, or that they are not known any more.
    ServiceBackends(ObjectName, Option<Vec<Backend>>),
    /// Where the cluster's state is kept, and at port 53 the resolvers that find it.
    StoreServers(BTreeSet<SocketAddr>),
    /// An object of a kind that has no variant of its own here, or `None` if it was deleted.
    Object(ObjectKey, Option<Arc<Object>>),
    /// The addresses of Services that only nodes with an endpoint accept traffic for, and that this node has one of.
    LocalServices(BTreeSet<IpAddr>),
    /// What a node has published of a pod's interface, this node included, or that it has taken it away.
    Endpoint(NodeId, AttachmentKey, Option<PublishedEndpoint>),
    /// All that another node has published of its pods' interfaces.
    Endpoints(NodeId, BTreeMap<AttachmentKey, PublishedEndpoint>),
    /// Who owns a block, or that nobody does.
    Block(NetworkName, Cidr, Option<NodeId>),
    /// Another node was quicker to claim a block.
    ClaimLost(NetworkName),
    /// An own block is on its way back to the store.
    Returning(NetworkName, Cidr),
    /// The store has the block back. Another node may have been told to have it before this is learned.
    Returned(NetworkName, Cidr),
    /// The store did not take the block back: it is another's already.
    NotReturned(NetworkName, Cidr),
    /// A block that was this node's before a restart, from this node's own records.
    Held(NetworkName, Cidr),
    /// Another node wants an address of this one, or has it already. It is lent if nobody else has it ([`crate::World::is_lent`]).
    Lend(Loan),
    /// A lent address is free again.
    Unlend(Loan),
    /// Another node has lent an address to this one.
    Borrowed(Loan),
    /// This node has left the cluster: no block of before is its own any more.
    Left,
    /// The store has told all it knows.
    InSync,
    /// A pod's interface of before a restart, from this node's own records.
    Restored(Endpoint),
    /// An address that was released before a restart, from this node's own records; the oldest first.
    Released(NetworkName, Cidr, IpAddr),
    /// A released address has rested long enough.
    Rested(ReleasedAddress),
    /// The number of a network's bridge, from this node's own records.
    Bridge(NetworkName, u32),
    /// The number of an epoch that connections were judged in, from this node's own records.
    Epoch(u64),
    /// Whether this agent holds the socket in a pod by which the pod's proxy asks about calls, or another process; None if there is
    /// none.
    Authorizer(AttachmentKey, Option<bool>),
    /// All pods that wait for an address now.
    Waiting(BTreeSet<AddressRequest>),
    /// All reservations that wait for a block now.
    Reserving(BTreeSet<Reservation>),
    /// The runtime wants an interface for a pod.
    Attach(Attach),
    /// All of a pod's interface is there, and the runtime is about to be told.
    Added(AttachmentKey),
    /// What a runtime that asks without CNI tells of a container that runs.
    Described(AttachmentKey, Description),
    /// Docker has moved a pod's interface into the container: where that is, and the interface's name there.
    Entered(AttachmentKey, NetnsPlace, IfName),
    /// The runtime is done with a pod's interface.
    Detach(AttachmentKey),
    /// The kernel has shut a leaving pod's interface, or it never came to be.
    Shut(AttachmentKey),
}

impl Update {
    /// Returns the update for an object that was created or changed.
    ///
    /// # Errors
    /// Fails if the object is an invalid ClusterNetwork.
    pub fn from_object(object: Object) -> Result<Update, NetworkError> {
        Ok(match object {
            Object::ClusterNetwork(object) => {
                let network = object.resolve()?;
                Update::Network(network.name.clone(), Some(network))
            }
            Object::NetworkPolicy(policy) => {
                let ObjectMeta { namespace, name, .. } = policy.metadata.clone();
                Update::Policy(PolicyName { namespace, name }, Some(Arc::new(policy)))
            }
            Object::Namespace(namespace) => {
                Update::Namespace(namespace.metadata.name.clone(), Some(namespace.into()))
            }
            Object::Pod(pod) => {
                let ObjectMeta { namespace, name, .. } = pod.metadata.clone();
                Update::Pod(PodName { namespace, name }, Some(pod.into()))
            }
            Object::ServiceAccount(account) => {
                let ObjectMeta { namespace, name, labels, .. } = account.metadata;
                Update::ServiceAccount(ServiceAccountName { namespace, name }, Some(labels))
            }
            Object::Policy(object) => {
                Update::PolicyObject(object.kind(), object.name(), Some(Arc::new(object)))
            }
            object => Update::Object(object.key(), Some(Arc::new(object))),
        })
    }

    /// Returns the update for an object that was deleted.
    pub fn deleted(key: ObjectKey) -> Update {
        if let Some(network) = key.network_name() {
            return Update::Network(network, None);
        }
        let ObjectName { namespace, name } = key.name.clone();
        match (key.kind, namespace) {
            (ObjectKind::NetworkPolicy, Some(namespace)) => {
                Update::Policy(PolicyName { namespace, name }, None)
            }
            (ObjectKind::Namespace, _) => Update::Namespace(name, None),
            (ObjectKind::Pod, Some(namespace)) => Update::Pod(PodName { namespace, name }, None),
            (ObjectKind::ServiceAccount, Some(namespace)) => {
                Update::ServiceAccount(ServiceAccountName { namespace, name }, None)
            }
            (ObjectKind::Policy(kind), _) => Update::PolicyObject(kind, key.name, None),
            _ => Update::Object(key, None),
        }
    }

    /// Returns the key of the object that this update changes or deletes, or `None` if it is not about an object.
    pub fn object_key(&self) -> Option<ObjectKey> {
        match self {
            Update::Network(name, _) => Some(ObjectKey::network(name)),
            Update::Policy(name, _) => ObjectKey::new(ObjectKind::NetworkPolicy, &name.to_string()),
            Update::Namespace(name, _) => Some(ObjectKey::global(ObjectKind::Namespace, name.clone())),
            Update::Pod(name, _) => ObjectKey::new(ObjectKind::Pod, &name.to_string()),
            Update::ServiceAccount(name, _) => ObjectKey::new(ObjectKind::ServiceAccount, &name.to_string()),
            Update::PolicyObject(kind, name, _) => {
                Some(ObjectKey { kind: (*kind).into(), name: name.clone() })
            }
            Update::Object(key, _) => Some(key.clone()),
            _ => None,
        }
    }
}

/// What the runtime wants for a pod, with the chance that its choices need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attach {
    /// The runtime's name for it.
    pub key: AttachmentKey,
    /// The pod.
    pub pod: PodName,
    /// The network.
    pub network: NetworkName,
    /// What the runtime calls the network.
    pub list: Option<ListName>,
    /// The addresses that it shall have; others are chosen.
    pub ips: Vec<IpAddr>,
    /// The families of which the pod has a default route already.
    pub default_routes: BTreeSet<Family>,
    /// Where the pod's namespace is.
    pub netns: NetnsPlace,
    /// The pod's labels.
    pub labels: BTreeMap<String, String>,
    /// The name of the host's end: never used before.
    pub link: IfName,
    /// The pod's MAC address: never used before.
    pub mac: Mac,
    /// The time now, in milliseconds since 1970: of two nodes that say they have an address the later one has it.
    pub since_ms: u64,
    /// The pod's uid in Kubernetes.
    pub uid: Option<String>,
    /// Ports of the node that lead to it.
    pub host_ports: Vec<HostPort>,
    /// Limits of its traffic.
    pub bandwidth: Bandwidth,
    /// Its container, if the runtime asks without CNI.
    pub container: Option<Container>,
}

/// What learning a fact gives.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Effects {
    /// What has to be decided anew.
    pub dirty: BTreeSet<Scope>,
    /// Choices made, to be durable before any row uses them.
    pub records: Vec<Record>,
}

impl Effects {
    /// Adds the effects of a later change.
    pub(crate) fn and(mut self, later: Effects) -> Effects {
        self.dirty.extend(later.dirty);
        self.records.extend(later.records);
        self
    }
}

/// Has these scopes decided again; there is nothing to record.
pub(crate) fn dirty(scopes: impl IntoIterator<Item = Scope>) -> Effects {
    Effects { dirty: scopes.into_iter().collect(), records: Vec::new() }
}

/// A choice to be kept in this node's own records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// A pod's interface that the runtime does not know of yet: what is found like this after a restart was never
    /// answered, and is taken back.
    Adding(Endpoint),
    /// A pod's interface.
    Endpoint(Endpoint),
    /// A pod's interface is gone.
    EndpointGone(AttachmentKey),
    /// An address was released just now.
    Released(NetworkName, Cidr, IpAddr),
    /// An address was released so long ago that it need not be remembered.
    Forgotten(NetworkName, Cidr, IpAddr),
    /// The number of a network's bridge.
    Bridge(NetworkName, u32),
    /// The number of the epoch that connections are judged in from now on.
    Epoch(u64),
    /// The interface to the other nodes.
    Uplink(Uplink),
    /// A block is this node's.
    Held(NetworkName, Cidr),
    /// It was given back, or is another node's.
    HeldNoMore(NetworkName, Cidr),
    /// Which packets to a peer the kernel's path loses; None if it is none, or the peer is gone.
    PathFault(NodeId, Path, Option<PathFault>),
}
