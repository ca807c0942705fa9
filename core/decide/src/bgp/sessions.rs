//! Computes this node's BGP sessions from three sources: the node-to-node mesh, the routers that networks list, and
//! Calico's BGPPeer objects.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU8;

use tartan_bgp::bfd::Watch;
use tartan_bgp::filter::{Action, CidrOperator, Filter, Rule};
use tartan_bgp::{Asn, Export};
use tartan_model::{Cidr, Family, Node, NodeName, PreviousDaemon};
use tartan_objects::calico::{
    self, AsNumber, BgpConfigurationSpec, BgpPeerSpec, GLOBAL, NextHopMode, PeerAddress, RestartTime,
    ReversePeering,
};
use tartan_objects::network::{Bgp, Network};
use tartan_objects::object::ObjectKind;

use super::filters::Filters;
use super::{BgpPeer, MAX_BLOCKS, bfd_interval, bfd_watch, session_address};
use crate::World;

/// Maximum number of prefixes accepted from a peer that a BGPPeer object defines.
const MAX_PREFIXES: usize = 10_000;

/// Maximum number of prefixes accepted from a node that is a route reflector, which relays the blocks of all nodes.
const MAX_REFLECTED_PREFIXES: usize = 1_000_000;

/// The graceful restart time in the node-to-node mesh: other nodes keep this node's routes for this many seconds while
/// its agent is down. A long time is safe, because no other node can take over the blocks meanwhile, and BFD detects a
/// failure of the node itself. It is not used with route reflectors, whose relayed routes can become outdated much
/// sooner.
const NODE_RESTART_TIME: u16 = 3600;

/// The inputs from which this node's sessions are computed.
pub(super) struct Sessions<'a> {
    world: &'a World,
    own: BgpNode<'a>,
    others: Vec<BgpNode<'a>>,
    configuration: BgpConfigurationSpec,
    pod_ranges: Vec<Cidr>,
    service_ranges: Vec<Cidr>,
    /// The pools that are not announced to external routers.
    unexported: Vec<Cidr>,
    /// The BFD settings for sessions with other nodes, or `None` if BFD is off.
    bfd: Option<Watch>,
    /// False if the sessions only announce LoadBalancer addresses.
    routes_pods: bool,
}

/// A node with its BGP settings and labels.
struct BgpNode<'a> {
    node: &'a Node,
    settings: NodeSettings,
    labels: BTreeMap<String, String>,
}

/// The BGP settings that can differ between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodeSettings {
    pub(super) asn: Asn,
    /// The cluster ID, if the node is a route reflector (RFC 4456).
    pub(super) cluster: Option<Ipv4Addr>,
}

impl<'a> Sessions<'a> {
    pub(super) fn new(world: &'a World, own: &'a Node, default_asn: Asn) -> Sessions<'a> {
        let bgp_node = |node: &'a Node| BgpNode {
            node,
            settings: settings_of(world, node, default_asn),
            // Only the selectors of BGPPeer objects need the labels.
            labels: if world.objects.count(ObjectKind::BgpPeer) == 0 {
                BTreeMap::new()
            } else {
                world.objects.node_labels(node)
            },
        };
        let speaks_bgp =
            |node: &&Node| matches!(node.id.previous_daemon(), None | Some(PreviousDaemon::CalicoWithBgp));
        let others: Vec<BgpNode<'a>> = world.peers.iter().filter(speaks_bgp).map(bgp_node).collect();
        let has_bfd = world.networks.with_bgp(&world.local).all(|(_, bgp)| bgp.bfd);
        Sessions {
            own: bgp_node(own),
            configuration: world.objects.bgp_configuration(GLOBAL).cloned().unwrap_or_default(),
            pod_ranges: pod_ranges(world),
            service_ranges: [super::services::ranges(world), egress_addresses(world)].concat(),
            unexported: world
                .networks
                .with_bgp(&world.local)
                .flat_map(|(network, _)| unexported_pools(network))
                .collect(),
            bfd: has_bfd.then(|| bfd_watch(bfd_interval(others.len()), true)),
            routes_pods: world.networks.with_bgp(&world.local).next().is_some(),
            others,
            world,
        }
    }

    /// Returns all sessions, by peer address.
    pub(super) fn all(&self) -> BTreeMap<IpAddr, BgpPeer> {
        let routers = self.world.networks.with_bgp(&self.world.local).flat_map(|(_, bgp)| &bgp.peers);
        let routers =
            routers.map(|router| (router.address, self.with_common_settings(BgpPeer::router(router), None)));
        let mut all: BTreeMap<IpAddr, BgpPeer> = routers.chain(self.mesh()).collect();
        for (address, mut peer) in self.object_sessions() {
            // A BGPPeer object has no fields for BFD or roles, so keep the values that a network sets for this router.
            if let Some(router) = all.get(&address) {
                peer.bfd = peer.bfd.or(router.bfd);
                peer.config.role = router.config.role;
            }
            all.insert(address, peer);
        }
        all
    }

    /// Returns the sessions of the node-to-node mesh. Route reflectors are not part of the mesh.
    fn mesh(&self) -> impl Iterator<Item = (IpAddr, BgpPeer)> {
        let is_enabled = self.configuration.node_to_node_mesh_enabled != Some(false) && self.routes_pods;
        let is_member = is_enabled && self.own.settings.cluster.is_none();
        let others = self.others.iter().filter(move |other| is_member && other.settings.cluster.is_none());
        others.filter_map(move |other| {
            let mut peer = BgpPeer::new(other.settings.asn, MAX_BLOCKS);
            let password = self.configuration.node_mesh_password.as_ref();
            peer.password = password.map(|source| source.secret_key_ref.clone());
            if !other.node.is_unmigrated() {
                peer.bfd = self.bfd;
            }
            // The routes to such a peer come from Calico's records. Its BIRD can also announce the kernel's routes to other
            // nodes, with a higher preference than those nodes do.
            if other.node.is_unmigrated()
                && tartan_paths::are_on_link(self.own.node, other.node, Family::Ipv4)
            {
                peer.config.import.push(Filters::reject_all().import);
            }
            let restart_time = self.configuration.node_mesh_max_restart_time.map(RestartTime::seconds);
            peer.config.restart_time = Some(restart_time.unwrap_or(NODE_RESTART_TIME));
            Some((session_address(self.own.node, other.node)?, self.with_common_settings(peer, Some(other))))
        })
    }

    /// Returns the sessions that BGPPeer objects define. If several objects define the same peer, one that applies to
    /// all nodes wins, then the first by name. Reverse sessions have the lowest priority.
    fn object_sessions(&self) -> BTreeMap<IpAddr, BgpPeer> {
        let mut specs: Vec<&BgpPeerSpec> =
            self.world.objects.all::<calico::BgpPeer>().map(|peer| &peer.spec).collect();
        specs.sort_by_key(|spec| spec.node.is_some() || spec.node_selector.is_some());
        let forward = specs.iter().flat_map(|spec| self.forward_sessions(spec));
        let reverse = specs.iter().flat_map(|spec| self.reverse_sessions(spec));
        let mut sessions = BTreeMap::new();
        for (address, peer) in forward.chain(reverse) {
            sessions.entry(address).or_insert(peer);
        }
        sessions
    }

    /// Returns the sessions with a BGPPeer object's peers, if the object applies to this node.
    fn forward_sessions(&self, spec: &BgpPeerSpec) -> Vec<(IpAddr, BgpPeer)> {
        if !self.own.is_selected(spec) {
            return Vec::new();
        }
        if let Some((PeerAddress(address), asn)) = spec.peer_ip.zip(spec.as_number) {
            let node = self.others.iter().find(|other| other.has_address(address));
            let peer =
                (!self.own.has_address(address)).then(|| (address, self.session(spec, asn.get(), node)));
            return peer.into_iter().collect();
        }
        let others = self.others.iter().filter(|other| other.is_peer(spec));
        let session = |other: &BgpNode<'_>| {
            let address = session_address(self.own.node, other.node)?;
            Some((address, self.session(spec, other.settings.asn, Some(other))))
        };
        others.filter_map(session).collect()
    }

    /// Returns the reverse sessions of a BGPPeer object: if this node is one of the object's peers, it needs a session
    /// with each node that the object applies to.
    fn reverse_sessions(&self, spec: &BgpPeerSpec) -> Vec<(IpAddr, BgpPeer)> {
        if spec.reverse_peering == Some(ReversePeering::Manual) || !self.own.is_peer(spec) {
            return Vec::new();
        }
        let others = self.others.iter().filter(|other| other.is_selected(spec));
        let session = |other: &BgpNode<'_>| {
            let address = match spec.peer_ip {
                Some(PeerAddress(own)) => other.node.address(Family::of(own)),
                None => session_address(self.own.node, other.node),
            };
            Some((address?, self.session(spec, other.settings.asn, Some(other))))
        };
        others.filter_map(session).collect()
    }

    /// Builds a peer's configuration from a BGPPeer object. `node` is `None` if the peer is an external router.
    fn session(&self, spec: &BgpPeerSpec, asn: Asn, node: Option<&BgpNode<'_>>) -> BgpPeer {
        let is_reflector = node.is_some_and(|node| node.settings.cluster.is_some());
        let mut peer = BgpPeer::new(asn, if is_reflector { MAX_REFLECTED_PREFIXES } else { MAX_PREFIXES });
        peer.password = spec.password.as_ref().map(|source| source.secret_key_ref.clone());
        if node.is_some_and(|other| !other.node.is_unmigrated()) {
            peer.bfd = self.bfd;
        }
        peer.config.ttl_security = spec.ttl_security.and_then(NonZeroU8::new);
        peer.config.allowed_own_as = spec.num_allowed_local_as_numbers.unwrap_or_default() as usize;
        peer.config.restart_time = spec.max_restart_time.map(RestartTime::seconds);
        peer.config.next_hop = match spec.next_hop_mode {
            Some(NextHopMode::Own) => tartan_bgp::NextHopMode::Own,
            Some(NextHopMode::Keep) => tartan_bgp::NextHopMode::Keep,
            None if spec.keep_original_next_hop => tartan_bgp::NextHopMode::Keep,
            Some(NextHopMode::Auto) | None => tartan_bgp::NextHopMode::Auto,
        };
        for name in &spec.filters {
            let filter = self.world.objects.named::<calico::BgpFilter>(name.as_str());
            let filters = filter.map_or_else(Filters::reject_all, |filter| Filters::from(&filter.spec));
            peer.config.import.push(filters.import);
            peer.config.export.push(filters.export);
        }
        self.with_common_settings(peer, node)
    }

    /// Adds the filters and route reflector settings that all sessions share. `node` is `None` if the peer is an
    /// external router.
    fn with_common_settings(&self, mut peer: BgpPeer, node: Option<&BgpNode<'_>>) -> BgpPeer {
        // Each node handles Service traffic itself, so it rejects routes to Service ranges from every peer.
        let services = self.service_ranges.iter().map(|range| within(*range, Action::RejectService));
        let services = Filter { rules: services.collect() };
        if !services.rules.is_empty() {
            peer.config.import.insert(0, services);
        }
        if !self.routes_pods {
            peer.config.import.insert(0, Filter { rules: vec![Rule::new(Action::Reject)] });
        }
        // Unexported pools are still announced to other nodes, which would otherwise have no route to them.
        let unexported = self.unexported.iter().filter(|_| node.is_none());
        let unexported = Filter { rules: unexported.map(|range| within(*range, Action::Reject)).collect() };
        if !unexported.rules.is_empty() {
            peer.config.export.push(unexported);
        }
        if let Some(own) = self.own.settings.cluster {
            let is_in_same_cluster = node.is_some_and(|node| node.settings.cluster == Some(own));
            peer.config.advertise = Export::All;
            peer.config.is_client = peer.config.asn == self.own.settings.asn && !is_in_same_cluster;
            // Among the routes that it has learned, a route reflector relays only those to pod ranges.
            let accepted = self.pod_ranges.iter().map(|range| within(*range, Action::Accept));
            let learned = accepted.chain([Rule::new(Action::Reject)]);
            let rules = learned.map(|rule| Rule { learned_only: true, ..rule });
            peer.config.export.push(Filter { rules: rules.collect() });
        }
        peer
    }
}

impl BgpNode<'_> {
    /// Returns true if a BGPPeer object applies to this node.
    fn is_selected(&self, spec: &BgpPeerSpec) -> bool {
        selects(spec, &self.node.name, &self.labels)
    }

    /// Returns true if this node is one of the peers that a BGPPeer object defines.
    fn is_peer(&self, spec: &BgpPeerSpec) -> bool {
        match &spec.peer_selector {
            Some(selector) => selector.matches(&self.labels),
            None => {
                spec.peer_ip.is_some_and(|PeerAddress(address)| self.has_address(address))
                    && spec.as_number.map(AsNumber::get) == Some(self.settings.asn)
            }
        }
    }

    fn has_address(&self, address: IpAddr) -> bool {
        self.node.addresses.iter().any(|own| own.address() == address)
    }
}

/// Returns true if a BGPPeer object applies to the node with this name and these labels.
pub(super) fn selects(spec: &BgpPeerSpec, name: &NodeName, labels: &BTreeMap<String, String>) -> bool {
    spec.node.as_ref().is_none_or(|node| node == name)
        && spec.node_selector.as_ref().is_none_or(|selector| selector.matches(labels))
}

/// Returns a filter rule that matches all prefixes within a range.
fn within(range: Cidr, action: Action) -> Rule {
    Rule { cidr: Some((CidrOperator::In, range)), ..Rule::new(action) }
}

/// Returns the AS number for nodes that do not set their own, or `None` if this node speaks no BGP.
pub(crate) fn default_asn(world: &World) -> Option<Asn> {
    let of_network = world.networks.with_bgp(&world.local).next().map(|(_, bgp)| bgp.as_number);
    let as_number =
        of_network.or_else(|| world.policy_inputs().speaks_bgp().then(|| Bgp::default().as_number))?;
    let configured = world.objects.bgp_configuration(GLOBAL).and_then(|all| all.as_number);
    Some(configured.map_or_else(|| as_number.get(), AsNumber::get))
}

/// Returns the addresses of all egress gateways. BGP announces them to routers, and never imports routes to them.
fn egress_addresses(world: &World) -> Vec<Cidr> {
    let gateways = world.objects.all::<tartan_objects::egress::EgressGateway>();
    gateways.flat_map(|gateway| &gateway.spec.addresses).copied().map(Cidr::host).collect()
}

/// Returns the BGP settings from a node's Calico Node object, with defaults for those that are not set.
pub(super) fn settings_of(world: &World, node: &Node, default_asn: Asn) -> NodeSettings {
    let configured = world.objects.node(&node.name).map(|object| &object.spec.bgp);
    let asn = configured.and_then(|bgp| bgp.as_number).map_or(default_asn, AsNumber::get);
    NodeSettings { asn, cluster: configured.and_then(|bgp| bgp.route_reflector_cluster_id) }
}

/// Returns the ranges that contain pod addresses: the pools, and the blocks that are still in use after their pool was
/// removed.
fn pod_ranges(world: &World) -> Vec<Cidr> {
    let pools = world.networks.with_bgp(&world.local).flat_map(|(network, _)| network.ranges());
    let mut ranges: Vec<Cidr> = pools.collect();
    let blocks =
        world.networks.with_bgp(&world.local).flat_map(|(network, _)| world.ipam.taken_in(&network.name));
    let orphaned: Vec<Cidr> =
        blocks.filter(|block| !ranges.iter().any(|range| range.covers(block))).copied().collect();
    ranges.extend(orphaned);
    ranges
}

/// Returns the pools of a network that are not announced to external routers.
fn unexported_pools(network: &Network) -> impl Iterator<Item = Cidr> {
    network.pool_options.iter().filter(|(_, options)| !options.is_exported).map(|(range, _)| *range)
}
