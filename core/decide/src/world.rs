//! What a node knows. It depends on current knowledge only, never on how that was come by.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tartan_ipam::BlockAddresses;
use tartan_model::{
    AttachmentKey, Cidr, Endpoint, Family, KNOWN_KINDS, ListName, Mac, Mtu, Name, NetworkName, NoUplink,
    Node, NodeId, NodeName, Path, PodName, PolicyName, RouterLink, ServiceAccountName, SleeveEnd, Uplink,
};
use tartan_objects::core_v1::{NamedPort, NamespaceObject, PodObject};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::label::Labels;
use tartan_objects::network::{EgressToNode, MtuChoice, Network, Transport};
use tartan_objects::object::ObjectKey;
use tartan_objects::policy::NetworkPolicy;
use tartan_paths::PathState;
use tartan_policy::{IdentityId, PeerSetId};

use crate::containers::NodesByName;
use crate::judge::PolicyState;
use crate::paths::Seal;
use crate::segment::Claims;
use crate::workloads::Shared;
use crate::{AddressRequest, Loan, Objects, ReleasedAddress, Reservation, Update};

/// What is decided at once, and what a row belongs to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// The node itself: its settings and what it publishes.
    Node,
    /// A network on this node: its devices, blocks and bridge.
    Network(NetworkName),
    /// Another node.
    Peer(NodeId),
    /// A pod's interface on this node.
    Endpoint(AttachmentKey),
    /// What policies are enforced by.
    Policy,
    /// A host endpoint of this node.
    HostEndpoint(Name),
    /// Addresses that several rules name together.
    AddressSet(u64),
    /// Other ends that policies tell apart by their address.
    PeerSet(PeerSetId),
    /// An address among these.
    PeerSetEntry(PeerSetId, IpAddr),
    /// Pods that policies do not tell apart.
    Identity(IdentityId),
    /// A pod of another node, by its address.
    RemotePod(IpAddr),
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scope::Node => write!(f, "node"),
            Scope::Network(name) => write!(f, "network {name}"),
            Scope::Peer(id) => write!(f, "peer {id}"),
            Scope::Endpoint(key) => write!(f, "endpoint {key}"),
            Scope::Policy => write!(f, "policy"),
            Scope::HostEndpoint(name) => write!(f, "host endpoint {name}"),
            Scope::AddressSet(id) => write!(f, "addresses {id:016x}"),
            Scope::PeerSet(id) => write!(f, "remotes {id:016x}"),
            Scope::PeerSetEntry(id, address) => write!(f, "remote {address} of {id:016x}"),
            Scope::Identity(id) => write!(f, "identity {id:016x}"),
            Scope::RemotePod(address) => write!(f, "pod elsewhere {address}"),
        }
    }
}

/// A pod's interface and how far it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attached {
    /// The choices made for it.
    pub endpoint: Endpoint,
    /// How far it is.
    pub phase: Phase,
}

/// How far a pod's interface is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// It shall work, and the runtime was not told yet that it does.
    Adding,
    /// It shall work.
    Wanted,
    /// It shall be shut; its addresses are still its own.
    Leaving,
}

/// Everything that this node knows of the world. [`World::apply`] is its only writer.
#[derive(Debug, Clone)]
pub struct World {
    pub(crate) this: NodeId,
    pub(crate) name: NodeName,
    /// The labels that this node's configuration gives it.
    pub(crate) own_labels: BTreeMap<String, String>,
    /// Whether addresses can be told to be ours by themselves.
    pub(crate) marks_addresses: bool,
    /// Whether the cluster reports all Pods of this node, and none of others.
    pub(crate) reports_own_pods: bool,
    /// Whether this node answers questions for containers' names.
    pub(crate) serves_names: bool,
    /// Where containers of other nodes are found by their names, if it does.
    pub(crate) nodes_by_name: NodesByName,
    /// Whether nodes lend each other addresses.
    pub(crate) lends_addresses: bool,
    /// The port of gossip, if the cluster is a mesh.
    pub(crate) gossip_port: Option<tartan_model::Port>,
    /// The uplink as it was last seen with an address.
    pub(crate) uplink: Option<Uplink>,
    /// Why it is not there now, if it is not.
    pub(crate) no_uplink: Option<NoUplink>,
    /// The links besides it that have routers which speak BGP.
    pub(crate) router_links: Vec<RouterLink>,
    /// The ranges that the cluster gives this node's pods.
    pub(crate) pod_cidrs: Vec<Cidr>,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    /// This node's end of the sleeve, while its agent carries packets itself.
    pub(crate) sleeve: Option<SleeveEnd>,
    /// The nodes that do not answer it there, as the others know it.
    pub(crate) unreachable: Vec<NodeId>,
    /// What is known of paths to other nodes beside what these publish.
    pub(crate) path_states: BTreeMap<(NodeId, Path), PathState>,
    /// How packets to other nodes are encrypted.
    pub(crate) seals: BTreeMap<NodeId, Seal>,
    /// The nodes by their public addresses: two that have one are told apart by nobody.
    pub(crate) public: BTreeMap<IpAddr, BTreeSet<NodeId>>,
    pub(crate) networks: BTreeMap<NetworkName, Network>,
    /// The networks as people write them, without what other objects say.
    pub(crate) written: BTreeMap<NetworkName, Network>,
    /// What they let pods send to their own node, where it is kept beside them.
    pub(crate) egress_to_node: BTreeMap<NetworkName, EgressToNode>,
    /// How their packets get to other nodes, where that is kept beside them.
    pub(crate) transports: BTreeMap<NetworkName, Transport>,
    pub(crate) blocks: BTreeMap<NetworkName, BTreeMap<Cidr, NodeId>>,
    /// The same by owner, in order.
    pub(crate) owned: BTreeMap<NodeId, Vec<(NetworkName, Cidr)>>,
    /// Own blocks on their way back to the store: no pod gets an address from them any more.
    pub(crate) returning: BTreeSet<(NetworkName, Cidr)>,
    /// Blocks that are this node's as far as it knows: neither did it give them back, nor are they another's. They are
    /// claimed again when the store has lost them.
    pub(crate) held: BTreeSet<(NetworkName, Cidr)>,
    pub(crate) endpoints: BTreeMap<AttachmentKey, Attached>,
    /// What people write for policies. Nobody has to have written a pod's namespace, or the pod itself.
    pub(crate) policies: BTreeMap<PolicyName, Arc<NetworkPolicy>>,
    pub(crate) namespaces: BTreeMap<Name, NamespaceObject>,
    pub(crate) pods: BTreeMap<PodName, PodObject>,
    /// The addresses that the cluster knows of pods which run on this node.
    pub(crate) running: BTreeMap<PodName, Vec<IpAddr>>,
    pub(crate) service_accounts: BTreeMap<ServiceAccountName, Labels>,
    /// The servers that keep the cluster's state, and at port 53 the resolvers that find them.
    pub(crate) servers: BTreeSet<SocketAddr>,
    pub(crate) objects: Objects,
    pub(crate) local_services: BTreeSet<IpAddr>,
    pub(crate) reserved: Vec<Cidr>,
    /// What each node says of its pods' interfaces, true or not; of this node what the store has.
    pub(crate) published: BTreeMap<NodeId, BTreeMap<AttachmentKey, PublishedEndpoint>>,
    /// Who has which address in the segment over all nodes, if there is one.
    pub(crate) claims: Claims,
    /// The labels of those and of Pods.
    pub(crate) labels: Shared<Arc<Labels>>,
    /// The ports of those interfaces.
    pub(crate) ports: Shared<Arc<[NamedPort]>>,
    /// The number in each bridge's name: given once, kept.
    pub(crate) bridges: BTreeMap<NetworkName, u32>,
    /// The addresses of this node's own blocks. Outlives the knowledge of who owns the block, so that an
    /// address in use is never given twice.
    pub(crate) addresses: BTreeMap<(NetworkName, Cidr), BlockAddresses>,
    /// The pods that wait for an address.
    pub(crate) waiting: BTreeSet<AddressRequest>,
    /// The reservations that wait for a block.
    pub(crate) reserving: BTreeSet<Reservation>,
    /// Released addresses that no other pod gets yet.
    pub(crate) resting: BTreeSet<ReleasedAddress>,
    /// Addresses of this node that other nodes have, each with its block. They count as used.
    pub(crate) lent: BTreeMap<Loan, Cidr>,
    /// Addresses that other nodes have lent, for pods that wait for them.
    pub(crate) borrowed: BTreeSet<Loan>,
    /// How often in a row a block was lost to another node.
    pub(crate) lost_claims: BTreeMap<NetworkName, u32>,
    pub(crate) in_sync: bool,
    pub(crate) policy_state: PolicyState,
}

impl World {
    /// The world of a node that knows nothing but itself.
    pub fn new(this: NodeId, name: NodeName) -> World {
        let mut claims = Claims::default();
        for mac in [Mac::of_node(&this), Mac::GATEWAY] {
            claims.set_node(mac, this, true);
        }
        World {
            this,
            name,
            own_labels: BTreeMap::new(),
            marks_addresses: false,
            reports_own_pods: false,
            serves_names: false,
            nodes_by_name: NodesByName::new(),
            lends_addresses: false,
            gossip_port: None,
            uplink: None,
            no_uplink: Some(NoUplink::Unseen),
            router_links: Vec::new(),
            pod_cidrs: Vec::new(),
            nodes: BTreeMap::new(),
            sleeve: None,
            unreachable: Vec::new(),
            path_states: BTreeMap::new(),
            seals: BTreeMap::new(),
            public: BTreeMap::new(),
            networks: BTreeMap::new(),
            written: BTreeMap::new(),
            egress_to_node: BTreeMap::new(),
            transports: BTreeMap::new(),
            blocks: BTreeMap::new(),
            owned: BTreeMap::new(),
            returning: BTreeSet::new(),
            held: BTreeSet::new(),
            endpoints: BTreeMap::new(),
            policies: BTreeMap::new(),
            namespaces: BTreeMap::new(),
            pods: BTreeMap::new(),
            running: BTreeMap::new(),
            service_accounts: BTreeMap::new(),
            servers: BTreeSet::new(),
            objects: Objects::default(),
            local_services: BTreeSet::new(),
            reserved: Vec::new(),
            published: BTreeMap::new(),
            claims,
            labels: Shared::default(),
            ports: Shared::default(),
            bridges: BTreeMap::new(),
            addresses: BTreeMap::new(),
            waiting: BTreeSet::new(),
            reserving: BTreeSet::new(),
            resting: BTreeSet::new(),
            lent: BTreeMap::new(),
            borrowed: BTreeSet::new(),
            lost_claims: BTreeMap::new(),
            in_sync: false,
            policy_state: PolicyState::default(),
        }
    }

    pub fn objects(&self) -> &Objects {
        &self.objects
    }

    /// Returns true if the World has an object with this key.
    pub fn has_object(&self, key: &ObjectKey) -> bool {
        match Update::deleted(key.clone()) {
            Update::Network(name, _) => self.network(&name).is_some(),
            Update::Policy(name, _) => self.policy(&name).is_some(),
            Update::Namespace(name, _) => self.namespace(&name).is_some(),
            Update::Pod(name, _) => self.pod(&name).is_some(),
            Update::ServiceAccount(name, _) => self.service_account(&name).is_some(),
            Update::PolicyObject(kind, name, _) => self.policy_object(kind, &name).is_some(),
            _ => self.objects.get(key).is_some(),
        }
    }

    /// This node's id.
    pub fn this(&self) -> NodeId {
        self.this
    }

    /// This node's name.
    pub fn name(&self) -> &NodeName {
        &self.name
    }

    /// The interface to the other nodes.
    pub fn uplink(&self) -> Option<&Uplink> {
        self.uplink.as_ref()
    }

    /// The links besides the uplink that have routers which speak BGP.
    pub fn router_links(&self) -> &[RouterLink] {
        &self.router_links
    }

    /// Whether the store has told all it knows.
    pub fn in_sync(&self) -> bool {
        self.in_sync
    }

    /// This node as the others shall see it; None as long as nobody looked for its uplink. Without one the node is by itself, and
    /// its pods reach each other.
    pub fn own_node(&self) -> Option<Node> {
        let by_itself = self.no_uplink.as_ref().is_some_and(|reason| *reason != NoUplink::Unseen);
        let (addresses, public_addresses, mtu) = match &self.uplink {
            Some(uplink) => (uplink.addresses.clone(), uplink.public_addresses.clone(), uplink.mtu),
            None => (Vec::new(), Vec::new(), by_itself.then_some(Mtu::ETHERNET)?),
        };
        let labels = self.own_labels.clone();
        let (id, name, sleeve) = (self.this, self.name.clone(), self.sleeve);
        let unreachable = sleeve.map(|_| self.unreachable.clone());
        let knows = KNOWN_KINDS;
        Some(Node { id, name, addresses, public_addresses, mtu, labels, sleeve, unreachable, knows })
    }

    /// The servers that keep the cluster's state, and at port 53 the resolvers that find them: nodes reach them whatever policies
    /// say.
    pub fn servers(&self) -> &BTreeSet<SocketAddr> {
        &self.servers
    }

    /// Every node in the store, this one included.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// The other nodes in the store.
    pub fn peers(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| node.id != self.this)
    }

    /// The node with this id.
    pub fn node(&self, id: &NodeId) -> Option<&Node> {
        self.nodes.get(id)
    }

    /// A node's name, or its id where its name is not known.
    pub fn name_of(&self, id: &NodeId) -> String {
        self.node(id).map_or_else(|| id.to_string(), |node| node.name.to_string())
    }

    /// The networks.
    pub fn networks(&self) -> impl Iterator<Item = &Network> {
        self.networks.values()
    }

    /// The network of this name.
    pub fn network(&self, name: &NetworkName) -> Option<&Network> {
        self.networks.get(name)
    }

    /// Every block that is owned: its network, range and owner.
    pub fn blocks(&self) -> impl Iterator<Item = (&NetworkName, &Cidr, &NodeId)> {
        self.blocks.iter().flat_map(|(name, blocks)| blocks.iter().map(move |(block, id)| (name, block, id)))
    }

    /// The blocks of a network that a node owns, in order.
    pub fn blocks_of<'a>(
        &'a self,
        network: &'a NetworkName,
        owner: &NodeId,
    ) -> impl Iterator<Item = Cidr> + use<'a> {
        let owned = self.owned.get(owner).into_iter().flatten();
        owned.filter(move |(name, _)| name == network).map(|(_, block)| *block)
    }

    /// The blocks of a node but those that another network has a better right to.
    pub(crate) fn served_blocks<'a>(
        &'a self,
        network: &'a NetworkName,
        owner: &NodeId,
    ) -> impl Iterator<Item = Cidr> + use<'a> {
        self.blocks_of(network, owner).filter(|block| !self.is_contested(network, block))
    }

    /// The interfaces that the runtime made in a network of this name of its own, and does not list any more. What
    /// cannot be told to be of that network stays.
    pub fn stale(&self, list: &ListName, valid: &BTreeSet<AttachmentKey>) -> Vec<AttachmentKey> {
        let of_list =
            self.endpoints.values().filter(|attached| attached.endpoint.list.as_ref() == Some(list));
        of_list.map(|attached| &attached.endpoint.key).filter(|key| !valid.contains(*key)).cloned().collect()
    }

    /// The pods' interfaces on this node.
    pub fn endpoints(&self) -> impl Iterator<Item = &Attached> {
        self.endpoints.values()
    }

    /// The pod's interface that the runtime knows by this key.
    pub fn endpoint(&self, key: &AttachmentKey) -> Option<&Attached> {
        self.endpoints.get(key)
    }

    /// How many addresses of an own block are in use.
    pub fn used(&self, network: &NetworkName, block: &Cidr) -> Option<usize> {
        self.addresses.get(&(network.clone(), *block)).map(BlockAddresses::used)
    }

    /// Whether a network has pods of a family on this node, or may have some: a block outlives its pool as long as pods live in it.
    pub(crate) fn carries(&self, network: &Network, family: Family) -> bool {
        network.has_family(family)
            || self.blocks_of(&network.name, &self.this).any(|it| it.family() == family)
    }

    /// The MTU of a network's pods; None without an uplink.
    pub fn pod_mtu(&self, network: &Network) -> Option<Mtu> {
        let fixed = match network.mtu {
            MtuChoice::Auto => None,
            MtuChoice::Bytes(mtu) => Some(mtu),
        };
        let mtu = self.own_node().map(|own| self.fitting_mtu(&own, network, fixed))?;
        // Under 1280 the kernel takes IPv6 off a link; the tunnel's packets are then fragmented instead.
        Some(if self.carries(network, Family::Ipv6) { mtu.max(Mtu::IPV6_MIN) } else { mtu })
    }

    /// The source address of traffic that this node itself sends to pods of a network: its own in its first block.
    pub(crate) fn source(&self, network: &NetworkName, family: Family) -> Option<IpAddr> {
        self.source_of(&self.this, network, family)
    }

    /// The source address of traffic that a node itself sends to pods of a network.
    pub(crate) fn source_of(&self, node: &NodeId, network: &NetworkName, family: Family) -> Option<IpAddr> {
        let mut blocks = self.served_blocks(network, node);
        blocks.find(|block| block.family() == family).map(|block| tartan_ipam::own_address(&block))
    }

    /// Every scope that there is something to decide for.
    pub fn scopes(&self) -> BTreeSet<Scope> {
        let mut scopes = self.policy_scopes();
        scopes.insert(Scope::Node);
        let held = self.owned.get(&self.this).into_iter().flatten().map(|(network, _)| network);
        scopes.extend(self.networks.keys().chain(held).cloned().map(Scope::Network));
        scopes.extend(self.peers().map(|node| Scope::Peer(node.id)));
        scopes.extend(self.endpoints.keys().cloned().map(Scope::Endpoint));
        // Of pods that are gone, too, as long as the others are told of them.
        let told = self.published.get(&self.this).into_iter().flatten().map(|(key, _)| key);
        scopes.extend(told.cloned().map(Scope::Endpoint));
        scopes
    }
}
