//! The sessions of this node: with the other nodes, with the routers that networks name, and with the peers of BGPPeers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use tartan_bgp::bfd::Watch;
use tartan_bgp::filter::{Action, CidrOperator, Filter, Rule};
use tartan_bgp::{Asn, Export};
use tartan_model::{Cidr, Family, Node, NodeName};
use tartan_objects::calico::{
    self, AsNumber, BgpConfigurationSpec, BgpPeerSpec, GLOBAL, NextHopMode, PeerAddress, RestartTime,
    ReversePeering,
};
use tartan_objects::network::Network;
use tartan_objects::object::ObjectKind;

use super::filters::Filters;
use super::{BgpPeer, MAX_BLOCKS, bfd_interval, session_address, watch};
use crate::World;

/// The most prefixes that a peer of a BGPPeer may announce.
const MAX_PREFIXES: usize = 10_000;

/// The same for a node that is a route reflector: it passes on the blocks of all nodes.
const MAX_REFLECTED: usize = 1_000_000;

/// For how many seconds other nodes keep this one's routes while its agent does not speak. Nobody else can have its blocks
/// meanwhile, and if the node itself dies, BFD notices. Routes that a reflector passes on may be outdated much sooner.
const NODE_RESTART_TIME: u16 = 3600;

/// What decides about the sessions of this node.
pub(super) struct Sessions<'a> {
    world: &'a World,
    own: Speaking<'a>,
    others: Vec<Speaking<'a>>,
    configuration: BgpConfigurationSpec,
    /// The ranges that pods have addresses from.
    pods: Vec<Cidr>,
    /// Those of them that routers outside do not learn.
    hidden: Vec<Cidr>,
    /// How BFD watches other nodes, if it does.
    bfd: Option<Watch>,
}

/// A node that speaks BGP.
struct Speaking<'a> {
    node: &'a Node,
    part: Part,
    labels: BTreeMap<String, String>,
}

/// What is special about a node in BGP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) asn: Asn,
    /// The cluster that it reflects routes for, if it does.
    pub(super) cluster: Option<Ipv4Addr>,
}

/// The AS number of nodes that have none of their own; None if no network's routes are told by BGP.
pub(crate) fn default_asn(world: &World) -> Option<Asn> {
    let (_, bgp) = world.networks.with_bgp(&world.local).next()?;
    let written = world.objects.bgp_configuration(GLOBAL).and_then(|all| all.as_number);
    Some(written.map_or_else(|| bgp.as_number.get(), AsNumber::get))
}

/// A node's part in BGP.
pub(super) fn settings_of(world: &World, node: &Node, usual: Asn) -> Part {
    let written = world.objects.node(&node.name).map(|object| &object.spec.bgp);
    let asn = written.and_then(|bgp| bgp.as_number).map_or(usual, AsNumber::get);
    Part { asn, cluster: written.and_then(|bgp| bgp.route_reflector_cluster_id) }
}

/// The ranges that pods have addresses from: pools, and blocks that pods still live in after their pool was removed.
fn pod_ranges(world: &World) -> Vec<Cidr> {
    let pools = world.networks.with_bgp(&world.local).flat_map(|(network, _)| network.ranges());
    let mut ranges: Vec<Cidr> = pools.collect();
    let blocks =
        world.networks.with_bgp(&world.local).flat_map(|(network, _)| world.ipam.taken_in(&network.name));
    let left: Vec<Cidr> =
        blocks.filter(|block| !ranges.iter().any(|range| range.covers(block))).copied().collect();
    ranges.extend(left);
    ranges
}

/// The pools that routers outside do not learn the routes to.
fn hidden(network: &Network) -> impl Iterator<Item = Cidr> {
    network.pool_options.iter().filter(|(_, options)| !options.is_exported).map(|(range, _)| *range)
}

impl<'a> Sessions<'a> {
    pub(super) fn new(world: &'a World, own: &'a Node, usual: Asn) -> Sessions<'a> {
        let speaking = |node: &'a Node| Speaking {
            node,
            part: settings_of(world, node, usual),
            // Only BGPPeers look at them.
            labels: if world.objects.count(ObjectKind::BgpPeer) == 0 {
                BTreeMap::new()
            } else {
                world.objects.node_labels(node)
            },
        };
        let others: Vec<Speaking<'a>> = world.peers.iter().map(speaking).collect();
        let has_bfd = world.networks.with_bgp(&world.local).all(|(_, bgp)| bgp.bfd);
        Sessions {
            own: speaking(own),
            configuration: world.objects.bgp_configuration(GLOBAL).cloned().unwrap_or_default(),
            pods: pod_ranges(world),
            hidden: world.networks.with_bgp(&world.local).flat_map(|(network, _)| hidden(network)).collect(),
            bfd: has_bfd.then(|| watch(bfd_interval(others.len()), true)),
            others,
            world,
        }
    }

    /// All sessions, by the peer's address.
    pub(super) fn all(&self) -> BTreeMap<IpAddr, BgpPeer> {
        let routers = self.world.networks.with_bgp(&self.world.local).flat_map(|(_, bgp)| &bgp.peers);
        let routers = routers.map(|router| (router.address, self.completed(BgpPeer::router(router), None)));
        let mut all: BTreeMap<IpAddr, BgpPeer> = routers.chain(self.mesh()).collect();
        for (address, mut peer) in self.written() {
            // BGPPeers have no keys for BFD and roles: what networks say of a router stays.
            if let Some(router) = all.get(&address) {
                peer.bfd = peer.bfd.or(router.bfd);
                peer.config.role = router.config.role;
            }
            all.insert(address, peer);
        }
        all
    }

    /// Those between all nodes. Route reflectors take no part in them.
    fn mesh(&self) -> impl Iterator<Item = (IpAddr, BgpPeer)> {
        let is_enabled = self.configuration.node_to_node_mesh_enabled != Some(false);
        let is_member = is_enabled && self.own.part.cluster.is_none();
        let others = self.others.iter().filter(move |other| is_member && other.part.cluster.is_none());
        others.filter_map(move |other| {
            let mut peer = BgpPeer::new(other.part.asn, MAX_BLOCKS);
            let password = self.configuration.node_mesh_password.as_ref();
            peer.password = password.map(|source| source.secret_key_ref.clone());
            peer.bfd = self.bfd;
            let restart_time = self.configuration.node_mesh_max_restart_time.map(RestartTime::seconds);
            peer.config.restart_time = Some(restart_time.unwrap_or(NODE_RESTART_TIME));
            Some((session_address(self.own.node, other.node)?, self.completed(peer, Some(other))))
        })
    }

    /// Those of BGPPeers. Where several name one peer, those about all nodes win, and then the first by name.
    fn written(&self) -> BTreeMap<IpAddr, BgpPeer> {
        let mut specs: Vec<&BgpPeerSpec> =
            self.world.objects.all::<calico::BgpPeer>().map(|peer| &peer.spec).collect();
        specs.sort_by_key(|spec| spec.node.is_some() || spec.node_selector.is_some());
        let named = specs.iter().flat_map(|spec| self.named(spec));
        let reversed = specs.iter().flat_map(|spec| self.reversed(spec));
        let mut sessions = BTreeMap::new();
        for (address, peer) in named.chain(reversed) {
            sessions.entry(address).or_insert(peer);
        }
        sessions
    }

    /// Those that a BGPPeer has this node make.
    fn named(&self, spec: &BgpPeerSpec) -> Vec<(IpAddr, BgpPeer)> {
        if !self.own.is_selected(spec) {
            return Vec::new();
        }
        if let Some((PeerAddress(address), asn)) = spec.peer_ip.zip(spec.as_number) {
            let node = self.others.iter().find(|other| other.has(address));
            let peer = (!self.own.has(address)).then(|| (address, self.session(spec, asn.get(), node)));
            return peer.into_iter().collect();
        }
        let others = self.others.iter().filter(|other| other.is_peer(spec));
        let session = |other: &Speaking<'_>| {
            let address = session_address(self.own.node, other.node)?;
            Some((address, self.session(spec, other.part.asn, Some(other))))
        };
        others.filter_map(session).collect()
    }

    /// Those that a BGPPeer has other nodes make with this one.
    fn reversed(&self, spec: &BgpPeerSpec) -> Vec<(IpAddr, BgpPeer)> {
        if spec.reverse_peering == Some(ReversePeering::Manual) || !self.own.is_peer(spec) {
            return Vec::new();
        }
        let others = self.others.iter().filter(|other| other.is_selected(spec));
        let session = |other: &Speaking<'_>| {
            let address = match spec.peer_ip {
                Some(PeerAddress(own)) => other.node.address(Family::of(own)),
                None => session_address(self.own.node, other.node),
            };
            Some((address?, self.session(spec, other.part.asn, Some(other))))
        };
        others.filter_map(session).collect()
    }

    /// How a BGPPeer has this node speak with a peer, which may be a node.
    fn session(&self, spec: &BgpPeerSpec, asn: Asn, node: Option<&Speaking<'_>>) -> BgpPeer {
        let is_reflector = node.is_some_and(|node| node.part.cluster.is_some());
        let mut peer = BgpPeer::new(asn, if is_reflector { MAX_REFLECTED } else { MAX_PREFIXES });
        peer.password = spec.password.as_ref().map(|source| source.secret_key_ref.clone());
        peer.bfd = self.bfd.filter(|_| node.is_some());
        peer.config.ttl_security = spec.ttl_security.is_some();
        peer.config.restart_time = spec.max_restart_time.map(RestartTime::seconds);
        peer.config.next_hop = match spec.next_hop_mode {
            Some(NextHopMode::Own) => tartan_bgp::NextHopMode::Own,
            Some(NextHopMode::Keep) => tartan_bgp::NextHopMode::Keep,
            None if spec.keep_original_next_hop => tartan_bgp::NextHopMode::Keep,
            Some(NextHopMode::Auto) | None => tartan_bgp::NextHopMode::Auto,
        };
        for name in &spec.filters {
            let filter = self.world.objects.named::<calico::BgpFilter>(name.as_str());
            let filters = filter.map_or_else(Filters::closed, |filter| Filters::from(&filter.spec));
            peer.config.import.push(filters.import);
            peer.config.export.push(filters.export);
        }
        self.completed(peer, node)
    }

    /// Adds what does not depend on who has named the peer, which may be a node.
    fn completed(&self, mut peer: BgpPeer, node: Option<&Speaking<'_>>) -> BgpPeer {
        // Each node reaches Services by itself, whoever announces their ranges.
        let services = self.configuration.service_ranges().map(|range| within(range, Action::RejectService));
        let services = Filter { rules: services.collect() };
        if !services.rules.is_empty() {
            peer.config.import.insert(0, services);
        }
        // Between nodes there would be no other route.
        let hidden = self.hidden.iter().filter(|_| node.is_none());
        let hidden = Filter { rules: hidden.map(|range| within(*range, Action::Reject)).collect() };
        if !hidden.rules.is_empty() {
            peer.config.export.push(hidden);
        }
        if let Some(own) = self.own.part.cluster {
            let reflects_same = node.is_some_and(|node| node.part.cluster == Some(own));
            peer.config.advertise = Export::All;
            peer.config.is_client = peer.config.asn == self.own.part.asn && !reflects_same;
            // Of what it has learned it passes on routes to pods only.
            let pods = self.pods.iter().map(|range| within(*range, Action::Accept));
            let learned = pods.chain([Rule::new(Action::Reject)]);
            let rules = learned.map(|rule| Rule { learned_only: true, ..rule });
            peer.config.export.push(Filter { rules: rules.collect() });
        }
        peer
    }
}

impl Speaking<'_> {
    /// Whether a BGPPeer is about the sessions of this node.
    fn is_selected(&self, spec: &BgpPeerSpec) -> bool {
        selects(spec, &self.node.name, &self.labels)
    }

    /// Whether this node is a peer that a BGPPeer names.
    fn is_peer(&self, spec: &BgpPeerSpec) -> bool {
        match &spec.peer_selector {
            Some(selector) => selector.matches(&self.labels),
            None => {
                spec.peer_ip.is_some_and(|PeerAddress(address)| self.has(address))
                    && spec.as_number.map(AsNumber::get) == Some(self.part.asn)
            }
        }
    }

    fn has(&self, address: IpAddr) -> bool {
        self.node.addresses.iter().any(|own| own.address() == address)
    }
}

/// Whether a BGPPeer is about the sessions of a node with this name and these labels.
pub(super) fn selects(spec: &BgpPeerSpec, name: &NodeName, labels: &BTreeMap<String, String>) -> bool {
    spec.node.as_ref().is_none_or(|node| node == name)
        && spec.node_selector.as_ref().is_none_or(|selector| selector.matches(labels))
}

/// A rule for all prefixes within a range.
fn within(range: Cidr, action: Action) -> Rule {
    Rule { cidr: Some((CidrOperator::In, range)), ..Rule::new(action) }
}
