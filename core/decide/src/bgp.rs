//! What BGP is to do on this node: with whom it speaks, and what it announces.

pub(crate) mod filters;
pub(crate) mod gaps;
pub(crate) mod sessions;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU8;
use std::time::Duration;

use tartan_bgp::bfd::{Timing, Watch};
use tartan_bgp::{AnyCommunity, Asn, PeerConfig, Role, SpeakerConfig};
use tartan_dataplane::{NextHop, NextHops, Route};
use tartan_model::{Cidr, Encryption, Family, InterfaceAddress, Mtu, Node, NodeId, Pool};
use tartan_objects::calico::{self, BgpConfigurationSpec, GLOBAL, OF_NODE, PeerAddress};
use tartan_objects::network::{BgpRole, BgpRouter};
use tartan_objects::secret::SecretKeyRef;
use tartan_rib::Bounds;

use crate::bgp::sessions::Sessions;
use crate::lower::learned_route;
use crate::{Choice, PeerRoutes, Scope, World};

/// After how many seconds without a message a peer is taken to be dead.
const HOLD_TIME: u16 = 90;

/// For how many seconds peers keep this node's routes while its agent restarts.
const RESTART_TIME: u16 = 120;

/// The most blocks that a node may announce.
const MAX_BLOCKS: usize = 10_000;

/// How often BFD sends a packet to each peer.
const BFD_INTERVAL: Duration = Duration::from_millis(200);

/// How many packets have to be missing until BFD has failed.
const BFD_MULTIPLIER: NonZeroU8 = NonZeroU8::new(3).unwrap();

/// For every so many nodes the interval between them grows by another [`BFD_INTERVAL`], so that a node never sends more
/// packets a second than with this number.
const BFD_NODES: usize = 100;

/// The label with which Kubernetes keeps a node out of load balancing ("Well-Known Labels, Annotations and Taints").
const NO_SERVICES: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// A router to speak with, and which of its routes are used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BgpPeer {
    /// How to speak with it, without the password.
    pub config: PeerConfig,
    /// Where its password is, if it has one.
    pub password: Option<SecretKeyRef>,
    /// Which routes it may announce.
    pub bounds: Bounds,
    /// How BFD watches it, if it does.
    pub bfd: Option<Watch>,
}

impl BgpPeer {
    /// A peer that may announce this many prefixes: everything but a default route.
    fn new(asn: Asn, max_prefixes: usize) -> BgpPeer {
        let config = PeerConfig::new(asn, max_prefixes);
        let allowed = Family::ALL.map(Cidr::everything).to_vec();
        // The speaker ends the session at the limit, and begins it again.
        let bounds = Bounds { allowed, default_route: false, max_prefixes: usize::MAX };
        BgpPeer { config, password: None, bounds, bfd: None }
    }

    /// A router outside of the cluster.
    fn router(router: &BgpRouter) -> BgpPeer {
        let mut peer = BgpPeer::new(router.as_number.get(), router.max_prefixes as usize);
        peer.config.ttl_security = router.ttl_security;
        peer.config.role = router.local_role.map(role);
        peer.password = router.password.as_ref().map(|source| source.secret_key_ref.clone());
        peer.bfd = router.bfd.then(|| watch(BFD_INTERVAL, false));
        peer
    }
}

/// What this node knows of the routes that it learns, whoever announces them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteFacts {
    /// The addresses that it calls pods from, by their range.
    sources: Vec<(Cidr, IpAddr)>,
    /// Nodes whose links take smaller packets than this one's, by their addresses.
    mtus: BTreeMap<IpAddr, Mtu>,
    /// Pools with encrypted traffic, each with the shortest prefix length at which a learned route would bypass the encryption.
    encrypted: Vec<(Cidr, u8)>,
}

impl RouteFacts {
    /// Whether a learned route to this prefix would take packets between pods out of their encryption. Such a route is not used.
    pub fn bypasses_encryption(&self, dst: &Cidr) -> bool {
        self.encrypted.iter().any(|(pool, shortest)| pool.covers(dst) && dst.length() >= *shortest)
    }

    /// The route to a prefix that a routing protocol has learned.
    pub fn route(&self, dst: Cidr, next_hops: NextHops) -> Route {
        let source = self.sources.iter().find(|(range, _)| range.covers(&dst)).map(|(_, source)| *source);
        let mtu = next_hops.iter().filter_map(|hop| self.mtus.get(&hop.gateway)).min().copied();
        // IPv6 knows no less (RFC 8200, section 5).
        let least = if dst.family() == Family::Ipv6 { mtu.map(|mtu| mtu.max(Mtu::IPV6_MIN)) } else { mtu };
        learned_route(dst, next_hops, source, least)
    }
}

/// How this node presents itself; None if no network's routes are told by BGP, or the node has no address.
pub fn bgp_speaker(world: &World) -> Option<SpeakerConfig> {
    let usual = sessions::default_asn(world)?;
    let own = world.local.node().filter(|own| !own.addresses.is_empty())?;
    let (part, router_id) = (sessions::settings_of(world, &own, usual), router_id(&own));
    Some(SpeakerConfig {
        asn: part.asn,
        router_id,
        cluster_id: part.cluster.unwrap_or(router_id),
        addresses: own.addresses.iter().map(InterfaceAddress::address).collect(),
        hold_time: HOLD_TIME,
        restart_time: RESTART_TIME,
    })
}

/// With whom it speaks: the other nodes, and the routers that networks and BGPPeers name.
pub fn bgp_peers(world: &World) -> BTreeMap<IpAddr, BgpPeer> {
    let own = world.local.node().filter(|own| !own.addresses.is_empty());
    let Some((own, usual)) = own.zip(sessions::default_asn(world)) else { return BTreeMap::new() };
    Sessions::new(world, &own, usual).all()
}

/// The routers outside that nodes speak with, whoever names them and for whichever nodes.
pub(crate) fn bgp_routers(world: &World) -> impl Iterator<Item = IpAddr> {
    let of_networks =
        world.networks.with_bgp(&world.local).flat_map(|(_, bgp)| &bgp.peers).map(|router| router.address);
    let is_spoken = world.networks.with_bgp(&world.local).next().is_some();
    let written = world.objects.all::<calico::BgpPeer>().filter_map(|peer| peer.spec.peer_ip);
    of_networks.chain(written.filter(move |_| is_spoken).map(|PeerAddress(address)| address))
}

/// The routers outside that are on no network of the uplink: other links may have them.
pub fn routers_off_uplink(world: &World) -> Vec<IpAddr> {
    let own = || world.local.uplink().into_iter().flat_map(|uplink| &uplink.addresses);
    let is_off = |router: &IpAddr| !own().any(|own| own.network().contains(*router));
    bgp_routers(world).filter(is_off).collect()
}

/// What this node announces: its blocks, and the ranges of Services.
pub fn bgp_prefixes(world: &World) -> BTreeMap<Cidr, Vec<AnyCommunity>> {
    let own = world.objects.bgp_configuration(&format!("{OF_NODE}{}", world.local.name()));
    let own = own.filter(|own| !own.prefix_advertisements.is_empty());
    let advertisements = own.or_else(|| world.objects.bgp_configuration(GLOBAL));
    let communities = |prefix: &Cidr| {
        let values = advertisements.into_iter().flat_map(|spec| spec.communities_of(prefix));
        values.map(filters::community).collect()
    };
    let networks = world.networks.with_bgp(&world.local);
    let blocks = networks.flat_map(|(network, _)| world.ipam.served_blocks(&network.name, &world.local.id()));
    let prefixes = blocks.chain(announced_services(world));
    prefixes.map(|prefix| (prefix, communities(&prefix))).collect()
}

/// Whether routers outside can send packets for some of this node's prefixes to other nodes.
pub fn has_bgp_stand_in(world: &World) -> bool {
    let has_router = bgp_routers(world).next().is_some();
    has_router && world.peers.iter().next().is_some() && announced_services(world).next().is_some()
}

/// The ranges of Services, and addresses in them that have an endpoint here only, unless routers outside must not send this node
/// what is for them.
fn announced_services(world: &World) -> impl Iterator<Item = Cidr> {
    let is_left_out =
        |own: &Node| world.objects.node_labels(own).get(NO_SERVICES).is_some_and(|it| it == "true");
    let own = world.local.node().filter(|own| !is_left_out(own));
    let configuration = own.and_then(|_| world.objects.bgp_configuration(GLOBAL));
    let ranges = move || configuration.into_iter().flat_map(BgpConfigurationSpec::service_ranges);
    let is_announced = move |address: &&IpAddr| ranges().any(|range| range.contains(**address));
    let local = world.local.local_services().iter().filter(is_announced).map(|address| Cidr::host(*address));
    configuration.into_iter().flat_map(BgpConfigurationSpec::service_ranges).chain(local)
}

/// The blocks of another node to which routes come by BGP, and not from here, each with its next hop as the store has it.
pub fn bgp_blocks_of(world: &World, node: &NodeId) -> Vec<(Cidr, NextHop)> {
    if world.networks.with_bgp(&world.local).next().is_none() {
        return Vec::new();
    }
    let Some(Choice::Peer(choice)) = world.decide(&Scope::Peer(*node)).choice else { return Vec::new() };
    let learned = choice.routes.iter().filter(|reach| reach.is_learned(&reach.selected));
    let by = |reach: &PeerRoutes| NextHop::new(reach.selected.underlay.remote, reach.uplink.clone());
    learned.flat_map(|reach| reach.blocks.iter().map(move |(block, _)| (*block, by(reach)))).collect()
}

/// What this node knows of the routes that it learns.
pub fn route_facts(world: &World) -> RouteFacts {
    let mut sources = Vec::new();
    for (network, _) in world.networks.with_bgp(&world.local) {
        let source = |pool: &Pool| Some((pool.cidr(), world.ipam.source(&network.name, pool.family())?));
        sources.extend(network.pools.iter().filter_map(source));
    }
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
    RouteFacts { mtus: mtus.collect(), sources, encrypted: encrypted.collect() }
}

/// A role as the speaker knows it.
fn role(written: BgpRole) -> Role {
    match written {
        BgpRole::Provider => Role::Provider,
        BgpRole::Customer => Role::Customer,
        BgpRole::Peer => Role::Peer,
        BgpRole::RsServer => Role::RouteServer,
        BgpRole::RsClient => Role::RouteServerClient,
    }
}

/// How BFD watches a peer. Only of nodes it is known that their kernel forwards packets while their agent restarts.
fn watch(interval: Duration, is_node: bool) -> Watch {
    Watch { timing: Timing { interval, multiplier: BFD_MULTIPLIER }, asks_kernel: is_node }
}

/// How often nodes send each other BFD packets, with so many others.
fn bfd_interval(nodes: usize) -> Duration {
    BFD_INTERVAL * (1 + u32::try_from(nodes / BFD_NODES).unwrap_or_default())
}

/// The address of a node by which this one speaks with it: of the first family that both have.
fn session_address(own: &Node, peer: &Node) -> Option<IpAddr> {
    let mut ends = Family::ALL.into_iter().filter_map(|family| own.address(family).zip(peer.address(family)));
    ends.find(|(here, there)| here != there).map(|(_, there)| there)
}

/// A BGP identifier: the node's IPv4 address, or one made of its id.
fn router_id(own: &Node) -> Ipv4Addr {
    match own.address(Family::Ipv4) {
        Some(IpAddr::V4(address)) => address,
        _ => {
            let [a, b, c, d, ..] = *own.id.bytes();
            // RFC 6286 allows every number but 0. Older releases of FRR refuse what is no address of a host.
            let first = if matches!(a, 1..=126 | 128..=223) { a } else { (a & 31) | 32 };
            Ipv4Addr::new(first, b, c, d)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learned_route_knows_its_source_and_what_its_router_takes() {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let small: Mtu = 1400.try_into().unwrap();
        let facts = RouteFacts {
            sources: vec![("10.244.0.0/16".parse().unwrap(), address("10.244.0.0"))],
            mtus: BTreeMap::from([(address("192.0.2.2"), small)]),
            encrypted: Vec::new(),
        };
        let route = |to: &str, by: &str| {
            let hop = NextHop::new(address(by), "eth0".parse().unwrap());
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
            public_addresses: Vec::new(),
            mtu: Mtu::ETHERNET,
            labels: BTreeMap::new(),
            sleeve: None,
            unreachable: None,
            knows: 0,
        }
    }

    #[test]
    fn nodes_speak_by_the_first_family_that_both_have() {
        let own = node(1, &["192.0.2.1/24", "2001:db8::1/64"]);
        let address = |addresses: &[&str]| session_address(&own, &node(2, addresses));
        assert_eq!(address(&["192.0.2.2/24", "2001:db8::2/64"]), "192.0.2.2".parse().ok());
        assert_eq!(address(&["2001:db8::2/64"]), "2001:db8::2".parse().ok());
        assert_eq!(address(&["192.0.2.1/24"]), None, "it names this node's own address");
    }

    #[test]
    fn bfd_costs_no_more_with_many_nodes() {
        assert_eq!([2, 99, 100, 1000].map(bfd_interval), [1, 1, 2, 11].map(|times| BFD_INTERVAL * times));
    }

    #[test]
    fn a_node_without_ipv4_has_an_identifier_too() {
        assert_eq!(router_id(&node(1, &["192.0.2.1/24"])), Ipv4Addr::new(192, 0, 2, 1));
        let made = |number| router_id(&node(number, &["2001:db8::1/64"])).octets();
        assert_eq!(made(3), [3; 4]);
        assert_eq!([0, 127, 224, 255].map(|number| made(number)[0]), [32, 63, 32, 63], "a host's address");
    }
}
