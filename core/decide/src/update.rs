//! The input of the World ([`Update`]) and the result of applying it ([`Effects`]).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tartan_model::{
    AttachmentKey, Bandwidth, Cidr, Container, Endpoint, Family, HostNetwork, HostPort, IfName, ListName,
    Mac, Name, NatAddress, NetnsLocation, NetworkName, NoUplink, Node, NodeId, NodeName, ObjectName,
    OtherNetworks, Path, PathFault, PodName, PolicyName, RouterLink, ServiceAccountName, ServiceRole,
    SleeveEnd, Uplink, WireGuardEnd,
};
use tartan_objects::core_v1::{NamespaceObject, PodObject};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::istio::routes::{MeshRoute, RouteKey};
use tartan_objects::label::Labels;
use tartan_objects::meta::ObjectMeta;
use tartan_objects::network::{Network, NetworkError};
use tartan_objects::object::{Object, ObjectKey, ObjectKind, PolicyObject, PolicyObjectKind};
use tartan_objects::policy::NetworkPolicy;
use tartan_objects::service::Backend;
use tartan_paths::PathState;

use crate::{
    AddressInBlock, AddressRequest, GatewayUpdate, Loan, PeerEncryption, Reservation, Scope, ServiceUpdate,
};

/// A change to the cluster, to this node or to its pods. Updates never describe the kernel objects that the agent
/// manages.
///
/// Where a variant carries an optional object, `None` means that the object was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Update {
    // The local node.
    /// The kernel records which program added an IP address, so the agent can recognize its own addresses on any link.
    MarksAddresses,
    /// The initial sync with the store is complete.
    InSync,
    /// The cluster keeps its state in a gossip mesh that uses this port.
    GossipsAt(tartan_model::Port),
    /// The servers of the cluster's store. Entries with port 53 are the DNS resolvers that are needed to find them.
    StoreServers(BTreeSet<SocketAddr>),
    /// The store requires no credentials, so pods must not reach it.
    StoreIsOpen,
    /// The ranges from which Kubernetes assigns the addresses of Services.
    ServiceRanges(Vec<Cidr>),
    /// The addresses of Kubernetes' DNS Service.
    ClusterResolvers(Vec<IpAddr>),
    /// The source of pods' DNS lookups.
    Lookups(crate::LookupHandle),
    /// The labels of a Node that runs no agent because it has not migrated yet, or `None` if it is no such Node any more.
    UnmigratedNode(NodeName, Option<BTreeMap<String, String>>),
    /// The block and the Node of Calico's IPAMBlock with this name, or `None` if it was deleted.
    CalicoBlock(String, Option<(Cidr, Option<NodeName>)>),
    /// The host's DNS resolvers that containers can reach, in the host's order.
    Resolvers(Vec<IpAddr>),
    /// The labels from this node's configuration.
    OwnLabels(BTreeMap<String, String>),
    /// The interface that leads to other nodes, or the reason why there is none.
    Uplink(Result<Uplink, NoUplink>),
    /// The uplink from before a restart, restored from the journal.
    LastUplink(Uplink),
    /// The NAT in front of this node, as other members of the mesh observe it.
    Nat(Vec<NatAddress>),
    /// The links other than the uplink on which BGP routers are reached.
    RouterLinks(Vec<RouterLink>),
    /// The host's own interfaces, routes and routing rules.
    Host(HostNetwork),
    /// This node's end of the sleeve (the userspace tunnel), or `None` if the agent does not run one.
    Sleeve(Option<SleeveEnd>),
    /// This node's WireGuard device, or `None` if it must have none.
    WireGuard(Option<WireGuardEnd>),
    /// The peers to publish as unreachable through the sleeve. See [`crate::Peers::unreachable`].
    Unreachable(Vec<NodeId>),
    /// The ranges that Kubernetes assigned to this node (`spec.podCIDRs`). If a pool of the network `default` contains
    /// such a range, this node gets that range and no other block from the pool.
    PodCidrs(Vec<Cidr>),
    Services(ServiceUpdate),
    Gateways(GatewayUpdate),

    // Other nodes, networks, and the objects that configure them.
    Node(NodeId, Option<Node>),
    /// The measured state of a path to a peer: its packet loss and its MTU.
    PathState(NodeId, Path, PathState),
    /// The state of encryption with a peer, or `None` if the tunnel has no state for the peer any more.
    PeerEncryption(NodeId, Option<PeerEncryption>),
    Network(NetworkName, Option<Network>),
    /// The number in the name of a network's bridge, restored from the journal.
    Bridge(NetworkName, u32),
    /// An object of a kind that has no variant of its own.
    Object(ObjectKey, Option<Arc<Object>>),

    // Policy.
    Policy(PolicyName, Option<Arc<NetworkPolicy>>),
    /// A policy-related object other than a Kubernetes NetworkPolicy, such as a Tier or a HostEndpoint.
    PolicyObject(PolicyObjectKind, ObjectName, Option<Arc<PolicyObject>>),
    /// The backends of a Service that policy rules refer to, or `None` if they are no longer known.
    ServiceBackends(ObjectName, Option<Vec<Backend>>),
    /// A route or an entry of Istio, which may lead a waypoint to further servers.
    MeshRoute(RouteKey, Option<Arc<MeshRoute>>),
    /// A policy epoch from before a restart, restored from the journal. See [`Record::Epoch`].
    Epoch(u64),
    /// The owner of the socket through which a pod's proxy sends authorization requests: `Some(true)` for this agent,
    /// `Some(false)` for another process, and `None` if there is no socket.
    Authorizer(AttachmentKey, Option<bool>),

    // Pod objects, and the interfaces that nodes publish.
    /// The cluster reports all Namespaces, but only the Pods of this node, as Kubernetes does. A new interface can
    /// therefore wait for its Pod object, and the Pod's details that other nodes need are published with its
    /// interfaces.
    ReportsOwnPods,
    /// This node runs the DNS server for container names.
    ServesNames,
    Namespace(Name, Option<NamespaceObject>),
    /// A Pod object. The pod itself may keep running after its object is deleted.
    Pod(PodName, Option<PodObject>),
    ServiceAccount(ServiceAccountName, Option<Labels>),
    /// The addresses that Kubernetes reports for a pod that runs on this node. The list is empty once the pod has
    /// ended.
    RunningPod(PodName, Vec<IpAddr>),
    /// A pod interface that a node has published, or `None` if the node withdrew it. The node may be the local one.
    Endpoint(NodeId, AttachmentKey, Option<PublishedEndpoint>),
    /// Replaces all pod interfaces that another node has published.
    Endpoints(NodeId, BTreeMap<AttachmentKey, PublishedEndpoint>),

    // Blocks and addresses.
    /// The owner of a block, or `None` if the block is free.
    Block(NetworkName, Cidr, Option<NodeId>),
    /// Another node claimed a block before this node did.
    ClaimLost(NetworkName),
    /// This node has asked the store to release one of its blocks.
    Returning(NetworkName, Cidr),
    /// The store has released the block. An update that assigns the block to another node may arrive before this one.
    Returned(NetworkName, Cidr),
    /// The store did not release the block, because it already belongs to another node.
    NotReturned(NetworkName, Cidr),
    /// A block that this node owned before a restart, restored from the journal.
    RestoredBlock(NetworkName, Cidr),
    /// This node has left the cluster and gives up all its blocks.
    LeftCluster,
    /// An address that was released before a restart, restored from the journal. The oldest release is sent first.
    RestoredRelease(NetworkName, Cidr, IpAddr),
    /// Replaces the addresses that are kept for the pods that had them before the agent started.
    PreviousAddresses(crate::PreviousAddresses),
    /// The cooldown of a released or reserved address has ended, so any pod may get the address.
    CooldownEnded(AddressInBlock),
    /// Replaces the set of pods that wait for an address.
    Waiting(BTreeSet<AddressRequest>),
    /// Replaces the set of Docker address reservations that wait for a block or a borrowed address.
    Reserving(BTreeSet<Reservation>),
    /// The store can hold single addresses inside other nodes' blocks, so routed networks can borrow them. Carries a random
    /// number, from which the IDs of requests are counted.
    StoresLoans(u64),
    /// Nodes lend each other addresses, so a pod can keep its address when it moves to another node.
    LendsAddresses,
    /// Another node requests one of this node's addresses, or already uses it. The address is lent unless it is in use.
    /// See [`crate::Allocations::is_lent`].
    Lend(Loan),
    /// An address that this node lent to another node is free again.
    LoanEnded(Loan),
    /// Another node has lent an address to this node.
    Borrowed(Loan),

    // Interfaces on this node.
    /// The container runtime requests an interface for a pod (CNI ADD).
    Attach(Attach),
    /// A pod's interface is completely set up, and the runtime is about to get its reply.
    Added(AttachmentKey),
    /// A pod interface from before a restart, restored from the journal.
    RestoredEndpoint(Endpoint),
    /// Docker or podman has reported the names and labels of a running container.
    Described(AttachmentKey, Description),
    /// Records whether a container's health check has failed, or has not passed yet.
    Unhealthy(AttachmentKey, bool),
    /// How a container takes part in Services. The age of a declaration is ignored, because the World sets it.
    Role(AttachmentKey, ServiceRole),
    /// Replaces the host ports of an interface. Docker moves them whenever it chooses another network as a container's gateway.
    HostPorts(AttachmentKey, Vec<HostPort>),
    /// Docker has moved an interface into its container. Carries the network namespace and the interface's name there.
    MovedIntoContainer(AttachmentKey, NetnsLocation, IfName),
    /// The container runtime requests the removal of a pod's interface (CNI DEL).
    Detach(AttachmentKey),
    /// An interface that is being removed is down in the kernel, or was never created. Its addresses can be released.
    InterfaceDown(AttachmentKey),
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

    /// Returns the key of the object that this update changes or deletes, or `None` for any other kind of update.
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

/// A runtime's request for a pod interface. The caller supplies the random values and the time, so that applying the
/// request is deterministic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attach {
    /// The container ID and interface name by which the runtime identifies the interface.
    pub key: AttachmentKey,
    pub pod: PodName,
    pub network: NetworkName,
    /// The network's name in the runtime's CNI configuration list.
    pub list: Option<ListName>,
    /// Explicitly requested addresses. Addresses of the remaining families are allocated automatically.
    pub ips: Vec<IpAddr>,
    /// The address families for which the pod already has a default route.
    pub default_routes: BTreeSet<Family>,
    pub netns: NetnsLocation,
    pub labels: BTreeMap<String, String>,
    /// A newly generated name for the host end of the veth pair.
    pub link: IfName,
    /// A newly generated MAC address for the pod.
    pub mac: Mac,
    /// The current Unix time in milliseconds. If two nodes claim the same address in a segment, the later claim wins.
    pub since_ms: u64,
    /// The pod's UID in Kubernetes.
    pub uid: Option<String>,
    /// The node's ports to forward to the pod.
    pub host_ports: Vec<HostPort>,
    pub bandwidth: Bandwidth,
    /// Set if the request comes from Docker or podman rather than through CNI.
    pub container: Option<Container>,
}

/// The details that Docker or podman report about a container after it has started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// The pod that represents the container. Its name is derived from the container's name.
    pub pod: PodName,
    /// The container's labels. Labels that it was added with take precedence.
    pub labels: BTreeMap<String, String>,
    /// Additional DNS names of the container.
    pub names: Vec<Name>,
    pub other_networks: OtherNetworks,
}

/// The result of applying an update.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Effects {
    /// The scopes that must be decided again.
    pub dirty: BTreeSet<Scope>,
    /// Choices that must be written to the journal before any kernel object depends on them.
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

/// Returns effects that mark these scopes as dirty and record nothing.
pub(crate) fn dirty(scopes: impl IntoIterator<Item = Scope>) -> Effects {
    Effects { dirty: scopes.into_iter().collect(), records: Vec::new() }
}

/// A change to the journal, the agent's local database that survives a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// An interface for which the runtime has no reply yet. If a restarted agent finds this record, the request was
    /// never answered, and the agent removes the interface.
    Adding(Endpoint),
    /// An interface that is completely set up.
    Endpoint(Endpoint),
    /// An interface was removed.
    EndpointGone(AttachmentKey),
    /// An address was released. The order of these records decides which address is reused first.
    Released(NetworkName, Cidr, IpAddr),
    /// An address was released so long ago that its release no longer needs to be remembered.
    ReleaseForgotten(NetworkName, Cidr, IpAddr),
    /// The number in the name of a network's bridge.
    Bridge(NetworkName, u32),
    /// The new policy epoch. Accepted connections are marked with the epoch, and are evaluated again when it changes.
    Epoch(u64),
    Uplink(Uplink),
    /// This node owns a block.
    BlockHeld(NetworkName, Cidr),
    /// This node has returned a block, or lost it to another node.
    BlockGivenUp(NetworkName, Cidr),
    /// The packet loss detected on a kernel path (direct or VXLAN) to a peer. `None` if the path has recovered or the
    /// peer was removed.
    PathFault(NodeId, Path, Option<PathFault>),
}
