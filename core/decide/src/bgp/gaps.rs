//! Detects gaps in the BGP configuration: nodes without a session, BGPPeer objects that match no node, and routers
//! whose filters can be bypassed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Name, Names, Node, NodeId, NodeName};
use tartan_objects::calico::{self, BgpFilter, BgpPeerSpec, CalicoNode, GLOBAL, ObjectSelector, PeerAddress};
use tartan_objects::object::{Object, ObjectKind};
use thiserror::Error;

use super::session_address;
use super::sessions::selects;
use crate::bgp::sessions;
use crate::ipam::request;
use crate::{Condition, World, bgp};

/// The object kinds that have an effect only if a network uses BGP.
const BGP_ONLY_KINDS: [ObjectKind; 5] = [
    ObjectKind::BgpConfiguration,
    ObjectKind::BgpPeer,
    ObjectKind::IpPool,
    ObjectKind::IpReservation,
    ObjectKind::IpamConfiguration,
];

/// The reason why no BGP session is configured between this node and another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum SessionGap {
    /// The node-to-node mesh is disabled, so only BGPPeer objects create sessions.
    #[error(
        "the node-to-node mesh is disabled, and no BGPPeer configures a session; apply one with a peerSelector, or \
         set nodeToNodeMeshEnabled: true in BGPConfiguration default"
    )]
    MeshOff,
    /// The mesh is disabled, and the routers that this node peers with do not provide the routes.
    #[error(
        "the node-to-node mesh is disabled, and the routers have not announced routes to their pods; check the routers' \
         BGP sessions and routes, and on this node: tartan bgp routes"
    )]
    NotRelayed,
    /// This node is a route reflector, and therefore not in the mesh.
    #[error(
        "this node is a route reflector and so not part of the mesh, and no BGPPeer configures a session; apply one \
         whose peerSelector selects this node"
    )]
    LocalIsReflector,
    /// The other node is a route reflector, and therefore not in the mesh.
    #[error(
        "route reflectors are not part of the mesh, and no BGPPeer configures a session; apply one whose \
         peerSelector selects them"
    )]
    PeerIsReflector,
}

/// Returns warnings about a BGP configuration that is valid but probably not what the user intended. `is_reached`
/// returns true if this node has routes to all pods of the given node.
pub fn bgp_warnings(world: &World, is_reached: impl Fn(&NodeId) -> bool) -> Vec<Condition> {
    if !world.local.in_sync() || world.networks.with_bgp(&world.local).next().is_none() {
        return Vec::new();
    }
    let no_session = missing_sessions(world, is_reached).map(|(_, condition)| condition);
    no_session.into_iter().chain(idle_peers(world)).chain(request::namespaces_without_pool(world)).collect()
}

/// Returns a warning for each router that has a BGP filter on one of its addresses but not on another. Each item of
/// `routers` lists the addresses at which this node has sessions with one router.
pub fn bypassed_filters<'a>(world: &World, routers: impl Iterator<Item = &'a Vec<IpAddr>>) -> Vec<Condition> {
    let labels = world.local.labels(&world.objects);
    let is_filtered = |address: &IpAddr| {
        let mut specs = world.objects.all::<calico::BgpPeer>().map(|peer| &peer.spec);
        specs.any(|spec| {
            let is_named = spec.peer_ip == Some(PeerAddress(*address));
            is_named && !spec.filters.is_empty() && selects(spec, world.local.name(), &labels)
        })
    };
    let bypassed = |addresses: &Vec<IpAddr>| {
        let filtered = *addresses.iter().find(|address| is_filtered(address))?;
        let open = *addresses.iter().find(|address| !is_filtered(address))?;
        Some(Condition::FilterBypassed { filtered, open })
    };
    routers.filter_map(bypassed).collect()
}

/// Returns a warning if no session is configured over which this node could learn the routes to another node's pods.
pub fn missing_session(world: &World, node: &NodeId) -> Option<Condition> {
    let (node, neighbors) = (world.peers.get(node)?, Neighbors::of(world)?);
    let is_missing = !neighbors.covers(node);
    is_missing.then(|| Condition::NoSession { nodes: Names::of([&node.name]), reason: neighbors.gap })
}

/// Returns the nodes with which this node needs a session but has none configured, and a warning that gives the reason.
/// `is_reached` returns true if this node has routes to all pods of the given node.
pub fn missing_sessions(
    world: &World,
    is_reached: impl Fn(&NodeId) -> bool,
) -> Option<(BTreeSet<NodeId>, Condition)> {
    let neighbors = Neighbors::of(world)?;
    let missing = world.peers.iter().filter(|node| {
        // External routers may relay the routes of other nodes. Only the learned routes show whether they do.
        let is_relayed = || neighbors.has_routers && is_reached(&node.id);
        !neighbors.covers(node) && !bgp::bgp_blocks_of(world, &node.id).is_empty() && !is_relayed()
    });
    let missing: Vec<&Node> = missing.collect();
    let nodes = Names::of(missing.iter().map(|node| &node.name));
    let condition = Condition::NoSession { nodes, reason: neighbors.gap };
    (!missing.is_empty()).then(|| (missing.iter().map(|node| node.id).collect(), condition))
}

/// Returns the objects that have an effect only with BGP.
fn objects_for_bgp(world: &World) -> Names {
    let is_for_services = |pool: &calico::IpPool| {
        pool.spec.load_balancer_range().is_some() && crate::services::has_services(world)
    };
    // calico-node creates these objects at every start, even as a part of Canal.
    let is_created_by_calico = |object: &Object| match object {
        Object::IpPool(pool) => {
            ["default-ipv4-ippool", "default-ipv6-ippool"].contains(&pool.metadata.name.as_str())
        }
        Object::BgpConfiguration(configuration) => configuration.spec == Default::default(),
        _ => false,
    };
    let needs_bgp = |object: &&Object| match object {
        Object::IpPool(pool) if is_for_services(pool) => false,
        Object::IpReservation(_) => !world.objects.all().any(is_for_services),
        _ => !(world.workloads.reports_own_pods() && is_created_by_calico(object)),
    };
    let objects = BGP_ONLY_KINDS.into_iter().flat_map(|kind| world.objects.of_kind(kind));
    Names::of(objects.filter(needs_bgp).map(|object| format!("{} {}", object.kind(), object.name())))
}

/// Reports BGP and IPAM objects that have no effect, and BGPPeers that name a missing BGPFilter.
pub(crate) fn object_warnings(world: &World) -> Vec<Condition> {
    if !world.local.in_sync() || world.networks.is_empty() {
        return Vec::new();
    }
    if world.networks.iter().all(|network| network.bgp.is_none()) && !world.policy_inputs().speaks_bgp() {
        let objects = objects_for_bgp(world);
        return if objects.count() == 0 { Vec::new() } else { vec![Condition::IdleBgp { objects }] };
    }
    let named = world.objects.all::<calico::BgpPeer>().flat_map(|peer| {
        peer.spec.filters.iter().map(move |filter| (peer.metadata.name.clone(), filter.clone()))
    });
    let missing = named.filter(|(_, filter)| world.objects.named::<BgpFilter>(filter.as_str()).is_none());
    missing.map(|(peer, filter)| Condition::NoFilter { peer, filter }).collect()
}

/// Reports `reachableBy` gateways that are on none of this node's links.
pub(crate) fn unreachable_gateways(world: &World) -> impl Iterator<Item = Condition> {
    let gateways = bgp::gateways_to_peers(world).into_iter().filter(|_| world.local.is_ready());
    let unreachable = gateways.filter(|(_, gateway)| world.local.link_to(*gateway).is_none());
    unreachable.map(|(peer, gateway)| Condition::GatewayOffLink { peer, gateway })
}

/// Returns warnings about BGPPeer objects that match no node, usually because of a typo.
fn idle_peers(world: &World) -> Vec<Condition> {
    if world.objects.count(ObjectKind::BgpPeer) == 0 {
        return Vec::new();
    }
    let nodes = world
        .peers
        .with_local(&world.local)
        .map(|node| (node.name.clone(), world.objects.node_labels(&node)));
    let nodes: BTreeMap<_, _> = nodes.collect();
    let mut idle: BTreeMap<&'static str, Vec<&Name>> = BTreeMap::new();
    for peer in world.objects.all::<calico::BgpPeer>() {
        if let Some(key) = unmatched_field(&peer.spec, &nodes) {
            idle.entry(key).or_default().push(&peer.metadata.name);
        }
    }
    idle.into_iter().map(|(key, peers)| Condition::IdlePeers { peers: Names::of(peers), key }).collect()
}

fn is_reflector(world: &World, node: &NodeName) -> bool {
    world.objects.node(node).is_some_and(|node| node.spec.bgp.route_reflector_cluster_id.is_some())
}

/// Returns the name of the first field of a BGPPeer object that matches none of these nodes.
fn unmatched_field(
    spec: &BgpPeerSpec,
    nodes: &BTreeMap<NodeName, BTreeMap<String, String>>,
) -> Option<&'static str> {
    let selects_none = |selector: &Option<ObjectSelector>| {
        selector.as_ref().is_some_and(|selector| !nodes.values().any(|labels| selector.matches(labels)))
    };
    if spec.node.as_ref().is_some_and(|node| !nodes.contains_key(node)) {
        Some("node")
    } else if selects_none(&spec.node_selector) {
        Some("nodeSelector")
    } else if selects_none(&spec.peer_selector) {
        Some("peerSelector")
    } else {
        None
    }
}

/// This node's BGP neighbors, in a cluster without a full mesh.
struct Neighbors {
    own: Node,
    addresses: BTreeSet<IpAddr>,
    /// True if some neighbors are external routers.
    has_routers: bool,
    /// The reason why the remaining nodes are not neighbors.
    gap: SessionGap,
}

impl Neighbors {
    /// Returns `None` if this node learns the routes of all other nodes, through the mesh or a route reflector.
    fn of(world: &World) -> Option<Neighbors> {
        let enabled = world.objects.bgp_configuration(GLOBAL).and_then(|all| all.node_to_node_mesh_enabled);
        let is_meshed = enabled != Some(false);
        let mut calico_nodes = world.objects.all::<CalicoNode>();
        if is_meshed && !calico_nodes.any(|node| node.spec.bgp.route_reflector_cluster_id.is_some()) {
            return None;
        }
        let own = world.local.node()?;
        let asn = sessions::settings_of(world, &own, sessions::default_asn(world)?).asn;
        let mut routers = bgp::bgp_peers(world);
        let addresses = routers.keys().copied().collect();
        for node in world.peers.iter() {
            for address in &node.addresses {
                let has_session = routers.remove(&address.address()).is_some();
                if has_session && is_reflector(world, &node.name) {
                    return None;
                }
            }
        }
        // An external router in the nodes' own AS may also be a route reflector.
        if routers.values().any(|router| router.config.asn == asn) {
            return None;
        }
        let gap = if !is_meshed && !routers.is_empty() {
            SessionGap::NotRelayed
        } else if !is_meshed {
            SessionGap::MeshOff
        } else if is_reflector(world, &own.name) {
            SessionGap::LocalIsReflector
        } else {
            SessionGap::PeerIsReflector
        };
        Some(Neighbors { own, addresses, has_routers: !routers.is_empty(), gap })
    }

    /// Returns true if the node is a neighbor, or has no address at which a session would be possible.
    fn covers(&self, node: &Node) -> bool {
        session_address(&self.own, node).is_none()
            || node.addresses.iter().any(|address| self.addresses.contains(&address.address()))
    }
}
