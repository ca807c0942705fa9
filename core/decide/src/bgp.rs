//! Computes this node's BGP configuration: the speaker's settings, its peers, and the prefixes that it announces.

pub(crate) mod carried;
pub(crate) mod filters;
pub(crate) mod gaps;
pub(crate) mod services;
pub(crate) mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU8;
use std::time::Duration;

use tartan_bgp::bfd::{Timing, Watch};
use tartan_bgp::{AnyCommunity, Asn, PeerConfig, Role, SpeakerConfig};
use tartan_dataplane::{NextHop, NextHops, Route};
use tartan_model::{Cidr, Encryption, Family, IfName, InterfaceAddress, Mtu, Node, NodeId, Path, Pool};
use tartan_objects::calico::{self, GLOBAL, NODE_PREFIX, PeerAddress};
use tartan_objects::network::{BgpRole, BgpRouter};
use tartan_objects::secret::SecretKeyRef;
use tartan_rib::Bounds;

use crate::bgp::sessions::Sessions;
use crate::lower::learned_route;
use crate::{Choice, PeerRoutes, Scope, World, paths};

/// The BGP hold time: a peer is considered down after this many seconds without a message.
const HOLD_TIME: u16 = 90;

/// The graceful restart time: peers keep this node's routes for this many seconds while its agent restarts.
pub(crate) const RESTART_TIME: u16 = 120;

/// Maximum number of prefixes accepted from another node in the node-to-node mesh.
const MAX_BLOCKS: usize = 10_000;

/// The base interval between BFD packets to each peer.
const BFD_INTERVAL: Duration = Duration::from_millis(200);

/// Number of consecutive BFD packets that must be lost before the peer is considered down.
const BFD_MULTIPLIER: NonZeroU8 = NonZeroU8::new(3).unwrap();

/// The BFD interval between nodes grows by one [`BFD_INTERVAL`] per this many nodes. This bounds a node's total BFD
/// packet rate, whatever the cluster's size.
const BFD_NODES_PER_STEP: usize = 100;

/// The configuration of one BGP peer, which is another node or an external router.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BgpPeer {
    /// The session's settings, except for the password.
    pub config: PeerConfig,
    /// The Secret that holds the session's password, if there is one.
    pub password: Option<SecretKeyRef>,
    /// Limits on the routes that are accepted from the peer.
    pub bounds: Bounds,
    /// The BFD settings, or `None` if BFD is off for this peer.
    pub bfd: Option<Watch>,
}

impl BgpPeer {
    /// Returns a peer that may announce up to `max_prefixes` prefixes of any range, except a default route.
    fn new(asn: Asn, max_prefixes: usize) -> BgpPeer {
        let config = PeerConfig::new(asn, max_prefixes);
        let allowed = Family::ALL.map(Cidr::everything).to_vec();
        // The routing table needs no prefix limit, because the speaker restarts a session that exceeds `max_prefixes`.
        let bounds = Bounds { allowed, default_route: false, max_prefixes: usize::MAX };
        BgpPeer { config, password: None, bounds, bfd: None }
    }

    /// Returns the peer for an external router that a network lists.
    fn router(router: &BgpRouter) -> BgpPeer {
        let mut peer = BgpPeer::new(router.as_number.get(), router.max_prefixes as usize);
        peer.config.ttl_security = router.ttl_security.then_some(NonZeroU8::MIN);
        peer.config.role = router.local_role.map(role);
        peer.password = router.password.as_ref().map(|source| source.secret_key_ref.clone());
        peer.bfd = router.bfd.then(|| bfd_watch(BFD_INTERVAL, false));
        peer
    }
}

/// The local information needed to turn a learned prefix into a kernel route, regardless of which peer announced it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LearnedRouteContext {
    /// For each pod range, the source address that this node uses for its own traffic to that range.
    sources: Vec<(Cidr, IpAddr)>,
    /// The MTUs of nodes whose MTU is smaller than this node's, by node address.
    mtus: BTreeMap<IpAddr, Mtu>,
    /// Pools with encrypted traffic, each with the shortest prefix length at which a learned route would bypass the encryption.
    encrypted: Vec<(Cidr, u8)>,
    /// Borrowed addresses, where encryption is preferred. Like whole blocks, they have tunnel routes that take precedence.
    borrowed: BTreeSet<Cidr>,
    /// Pools that are reached through a tunnel wherever a router is between the nodes.
    tunnelled: Vec<Cidr>,
    /// Pools to which this node connects from its underlay address.
    from_uplink: Vec<Cidr>,
    uplink: Option<IfName>,
}

impl LearnedRouteContext {
    /// Returns true if a learned route to this prefix would make pod traffic bypass encryption. Such a route is not
    /// installed.
    pub fn bypasses_encryption(&self, dst: &Cidr) -> bool {
        self.encrypted.iter().any(|(pool, shortest)| pool.covers(dst) && dst.length() >= *shortest)
            && !self.borrowed.contains(dst)
    }

    /// Returns true if a tunnel carries packets to this prefix when its next hop is not on this node's link.
    pub fn is_tunnelled(&self, dst: &Cidr) -> bool {
        self.tunnelled.iter().any(|pool| pool.covers(dst))
    }

    /// Returns the kernel route for a learned prefix, with its source address and MTU.
    pub fn route(&self, dst: Cidr, next_hops: NextHops) -> Route {
        let source = self.sources.iter().find(|(range, _)| range.covers(&dst)).map(|(_, source)| *source);
        // On any other link, the kernel chooses the node's address on that link.
        let leaves_elsewhere = next_hops.iter().any(|hop| Some(&hop.link) != self.uplink.as_ref());
        let source =
            source.filter(|_| !(leaves_elsewhere && self.from_uplink.iter().any(|pool| pool.covers(&dst))));
        let mtu = next_hops.iter().filter_map(|hop| self.mtus.get(&hop.gateway)).min().copied();
        // IPv6 requires an MTU of at least 1280 (RFC 8200, section 5).
        let mtu = if dst.family() == Family::Ipv6 { mtu.map(|mtu| mtu.max(Mtu::IPV6_MIN)) } else { mtu };
        learned_route(dst, next_hops, source, mtu)
    }
}

/// Returns true if a node is configured to have a session with a router, or with another node that may relay its routes.
pub(crate) fn has_router(world: &World, node: &Node) -> bool {
    !routers_of(world, node).is_empty()
}

/// Returns the addresses of a node's routers. A BGPPeer that selects other nodes instead of naming an address yields `None`.
pub(crate) fn routers_of(world: &World, node: &Node) -> Vec<Option<IpAddr>> {
    let labels = world.objects.node_labels(node);
    let of_networks = world.networks.with_bgp(&world.local).flat_map(|(_, bgp)| &bgp.peers);
    let specs = world.objects.all::<calico::BgpPeer>().map(|peer| &peer.spec);
    let of_objects = specs.filter(|spec| sessions::selects(spec, &node.name, &labels));
    of_networks
        .map(|router| Some(router.address))
        .chain(of_objects.map(|spec| spec.peer_ip.map(|PeerAddress(address)| address)))
        .collect()
}

/// Returns the settings of this node's BGP speaker, or `None` if it needs none, or if the node has no address.
pub fn bgp_speaker(world: &World) -> Option<SpeakerConfig> {
    let default_asn = sessions::default_asn(world)?;
    let own = world.local.node().filter(|own| !own.addresses.is_empty())?;
    let (settings, router_id) = (sessions::settings_of(world, &own, default_asn), router_id(&own));
    Some(SpeakerConfig {
        asn: settings.asn,
        router_id,
        cluster_id: settings.cluster.unwrap_or(router_id),
        addresses: own.addresses.iter().map(InterfaceAddress::address).collect(),
        hold_time: HOLD_TIME,
        restart_time: RESTART_TIME,
    })
}

/// Returns this node's BGP peers by address: other nodes, and the routers listed in networks and BGPPeer objects.
pub fn bgp_peers(world: &World) -> BTreeMap<IpAddr, BgpPeer> {
    let own = world.local.node().filter(|own| !own.addresses.is_empty());
    let Some((own, default_asn)) = own.zip(sessions::default_asn(world)) else { return BTreeMap::new() };
    Sessions::new(world, &own, default_asn).all()
}

/// Returns the addresses of the routers listed in networks and BGPPeer objects, including those that only other nodes
/// peer with.
pub(crate) fn bgp_routers(world: &World) -> impl Iterator<Item = IpAddr> {
    let from_networks =
        world.networks.with_bgp(&world.local).flat_map(|(_, bgp)| &bgp.peers).map(|router| router.address);
    let uses_bgp = world.policy_inputs().speaks_bgp();
    let from_objects = world.objects.all::<calico::BgpPeer>().filter_map(|peer| peer.spec.peer_ip);
    from_networks.chain(from_objects.filter(move |_| uses_bgp).map(|PeerAddress(address)| address))
}

/// Returns the `reachableBy` gateways of the BGPPeer objects that apply to this node, by the address of the peer.
pub(crate) fn gateways_to_peers(world: &World) -> BTreeMap<IpAddr, IpAddr> {
    let specs = world.objects.all::<calico::BgpPeer>().map(|peer| &peer.spec);
    let mut specs = specs.filter(|spec| spec.reachable_by.is_some()).peekable();
    if specs.peek().is_none() || !world.policy_inputs().speaks_bgp() {
        return BTreeMap::new();
    }
    let labels = world.local.labels(&world.objects);
    let own = specs.filter(|spec| sessions::selects(spec, world.local.name(), &labels));
    own.filter_map(|spec| Some((spec.peer_ip?.0, spec.reachable_by?))).collect()
}

/// Returns the peers that need a host route, each with its gateway and the gateway's link.
pub(crate) fn routes_to_peers(world: &World) -> Vec<(IpAddr, IpAddr, IfName)> {
    let route = |(peer, gateway): (IpAddr, IpAddr)| Some((peer, gateway, world.local.link_to(gateway)?));
    gateways_to_peers(world).into_iter().filter(|(peer, gateway)| peer != gateway).filter_map(route).collect()
}

/// Returns the routers that are not in a subnet of the uplink. The agent looks for them on the node's other interfaces.
pub fn routers_off_uplink(world: &World) -> Vec<IpAddr> {
    let own = || world.local.uplink().into_iter().flat_map(|uplink| &uplink.addresses);
    let is_off = |router: &IpAddr| !own().any(|own| own.network().contains(*router));
    bgp_routers(world).chain(gateways_to_peers(world).into_values()).filter(is_off).collect()
}

/// Returns the prefixes that this node announces, with their communities: its address blocks, the Service ranges, and the
/// addresses of the egress gateways that it serves.
pub fn bgp_prefixes(world: &World) -> BTreeMap<Cidr, Vec<AnyCommunity>> {
    let own = world.objects.bgp_configuration(&format!("{NODE_PREFIX}{}", world.local.name()));
    let own = own.filter(|own| !own.prefix_advertisements.is_empty());
    let advertisements = own.or_else(|| world.objects.bgp_configuration(GLOBAL));
    let communities = |prefix: &Cidr| {
        let values = advertisements.into_iter().flat_map(|spec| spec.communities_of(prefix));
        values.map(filters::community).collect()
    };
    let networks = world.networks.with_bgp(&world.local);
    let blocks = networks.flat_map(|(network, _)| world.ipam.served_blocks(&network.name, &world.local.id()));
    let egress = world.gateways.steering().announced.iter().copied().map(Cidr::host);
    let prefixes = blocks.chain(services::announced(world)).chain(egress);
    prefixes.map(|prefix| (prefix, communities(&prefix))).collect()
}

/// Returns true if external routers can fail over to other nodes for some of this node's prefixes, namely the Service
/// ranges and the egress addresses.
pub fn has_bgp_failover(world: &World) -> bool {
    let has_router = bgp_routers(world).next().is_some();
    let has_movable =
        || !services::announced(world).is_empty() || !world.gateways.steering().announced.is_empty();
    has_router && world.peers.iter().next().is_some() && has_movable()
}

/// Returns the blocks of another node whose routes are learned over BGP instead of being installed from the store's
/// data. Each comes with the next hop that the store's data implies, unless a router is between the nodes.
pub fn bgp_blocks_of(world: &World, node: &NodeId) -> Vec<(Cidr, Option<NextHop>)> {
    if world.networks.with_bgp(&world.local).next().is_none() {
        return Vec::new();
    }
    let Some(Choice::Peer(choice)) = world.decide(&Scope::Peer(*node)).choice else { return Vec::new() };
    let learned = choice.routes.iter().filter(|routes| routes.is_learned(&routes.selected));
    let next_hop = |routes: &PeerRoutes| {
        routes.is_on_link.then(|| NextHop::new(routes.selected.underlay.remote, routes.uplink.clone()))
    };
    learned
        .flat_map(|routes| routes.blocks.iter().map(move |(block, _)| (*block, next_hop(routes))))
        .collect()
}

/// Collects the information needed to turn learned prefixes into kernel routes.
pub fn learned_route_context(world: &World) -> LearnedRouteContext {
    let (mut sources, mut from_uplink, mut tunnelled) = (Vec::new(), Vec::new(), Vec::new());
    let node = world.local.node();
    for (network, _) in world.networks.with_bgp(&world.local) {
        for pool in network.pools.iter().map(Pool::cidr) {
            let of_uplink = node.as_ref().and_then(|own| paths::uplink_source(network, own, pool.family()));
            let source = of_uplink.or_else(|| world.ipam.source(&network.name, pool.family()));
            sources.extend(source.map(|source| (pool, source)));
            from_uplink.extend(of_uplink.map(|_| pool));
            tunnelled.extend((network.paths_to(&pool) != [Path::Direct]).then_some(pool));
        }
    }
    let is_preferred = world.networks.encryption() == Encryption::Preferred;
    let borrowed =
        is_preferred.then(|| world.ipam.taken()).into_iter().flatten().filter(|block| block.size() == 1);
    let own = world.local.uplink().map_or(Mtu::ETHERNET, |uplink| uplink.mtu);
    let smaller = world.peers.iter().filter(|peer| !sources.is_empty() && peer.mtu < own);
    let mtus =
        smaller.flat_map(|peer| peer.addresses.iter().map(move |address| (address.address(), peer.mtu)));
    let pools = world.networks.iter().flat_map(|network| &network.pools);
    let encrypted = pools.filter_map(|pool| match world.networks.encryption() {
        Encryption::Off => None,
        // Routes to whole blocks serve the peers without keys, and have a lower priority than tunnel routes.
        Encryption::Preferred => Some((pool.cidr(), pool.block_size().saturating_add(1))),
        Encryption::Required => Some((pool.cidr(), 0)),
    });
    LearnedRouteContext {
        mtus: mtus.collect(),
        sources,
        encrypted: encrypted.collect(),
        borrowed: borrowed.copied().collect(),
        tunnelled,
        from_uplink,
        uplink: world.local.uplink().map(|uplink| uplink.name.clone()),
    }
}

/// Converts a network's BGP role (RFC 9234) to the speaker's type.
fn role(configured: BgpRole) -> Role {
    match configured {
        BgpRole::Provider => Role::Provider,
        BgpRole::Customer => Role::Customer,
        BgpRole::Peer => Role::Peer,
        BgpRole::RsServer => Role::RouteServer,
        BgpRole::RsClient => Role::RouteServerClient,
    }
}

/// Returns the BFD settings for a peer. If the peer is a node, its kernel keeps forwarding while its agent restarts, so
/// it counts as down only if its kernel does not answer either. External routers give no such guarantee.
fn bfd_watch(interval: Duration, is_node: bool) -> Watch {
    Watch { timing: Timing { interval, multiplier: BFD_MULTIPLIER }, probes_kernel: is_node }
}

/// Returns the interval between BFD packets for a node that has `nodes` other nodes in its cluster.
fn bfd_interval(nodes: usize) -> Duration {
    BFD_INTERVAL * (1 + u32::try_from(nodes / BFD_NODES_PER_STEP).unwrap_or_default())
}

/// Returns the peer node's address for a BGP session, from the first family in which both nodes have distinct
/// addresses.
fn session_address(own: &Node, peer: &Node) -> Option<IpAddr> {
    let mut pairs =
        Family::ALL.into_iter().filter_map(|family| own.address(family).zip(peer.address(family)));
    pairs.find(|(local, remote)| local != remote).map(|(_, remote)| remote)
}

/// Returns the BGP identifier: the node's IPv4 address, or else a value derived from its node ID.
fn router_id(own: &Node) -> Ipv4Addr {
    match own.address(Family::Ipv4) {
        Some(IpAddr::V4(address)) => address,
        _ => {
            let [a, b, c, d, ..] = *own.id.bytes();
            // RFC 6286 allows any nonzero value, but older releases of FRR reject one that is not a valid unicast
            // address.
            let first = if matches!(a, 1..=126 | 128..=223) { a } else { (a & 31) | 32 };
            Ipv4Addr::new(first, b, c, d)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learned_route_gets_source_address_and_next_hop_mtu() {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let small: Mtu = 1400.try_into().unwrap();
        let facts = LearnedRouteContext {
            sources: vec![("10.244.0.0/16".parse().unwrap(), address("10.244.0.0"))],
            mtus: BTreeMap::from([(address("192.0.2.2"), small)]),
            ..LearnedRouteContext::default()
        };
        let route = |to: &str, via: &str| {
            let hop = NextHop::new(address(via), "eth0".parse().unwrap());
            facts.route(to.parse().unwrap(), hop.into())
        };
        let pods = route("10.244.1.0/26", "192.0.2.2");
        assert_eq!((pods.source, pods.mtu), (Some(address("10.244.0.0")), Some(small)));
        let outside = route("198.51.100.0/24", "192.0.2.3");
        assert_eq!((outside.source, outside.mtu), (None, None));
    }

    fn node(number: u8, addresses: &[&str]) -> Node {
        Node {
            id: NodeId::from_bytes([number; 16]),
            name: format!("n{number}").parse().unwrap(),
            addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
            interfaces: tartan_model::Interfaces::default(),
            public_addresses: Vec::new(),
            nat: Vec::new(),
            mtu: Mtu::ETHERNET,
            labels: BTreeMap::new().into(),
            sleeve: None,
            unreachable: None,
            knows: 0,
            health: None,
            loans: None,
            wireguard: None,
        }
    }

    #[test]
    fn session_uses_first_common_address_family() {
        let own = node(1, &["192.0.2.1/24", "2001:db8::1/64"]);
        let address = |addresses: &[&str]| session_address(&own, &node(2, addresses));
        assert_eq!(address(&["192.0.2.2/24", "2001:db8::2/64"]), "192.0.2.2".parse().ok());
        assert_eq!(address(&["2001:db8::2/64"]), "2001:db8::2".parse().ok());
        assert_eq!(address(&["192.0.2.1/24"]), None, "the peer has this node's own address");
    }

    #[test]
    fn bfd_interval_grows_with_node_count() {
        assert_eq!([2, 99, 100, 1000].map(bfd_interval), [1, 1, 2, 11].map(|times| BFD_INTERVAL * times));
    }

    #[test]
    fn router_id_is_derived_from_node_id_without_ipv4() {
        assert_eq!(router_id(&node(1, &["192.0.2.1/24"])), Ipv4Addr::new(192, 0, 2, 1));
        let derived = |number| router_id(&node(number, &["2001:db8::1/64"])).octets();
        assert_eq!(derived(3), [3; 4]);
        assert_eq!([0, 127, 224, 255].map(|number| derived(number)[0]), [32, 63, 32, 63], "must be unicast");
    }
}
