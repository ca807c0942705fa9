//! Determines what the health prober tests. Probes run from this node's own address in each network to the peer's.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddrV4};

use tartan_model::{
    Cidr, Direction, Family, IfName, InterfaceAddress, Mac, Mtu, Node, NodeId, Path, Verdict,
};
use tartan_objects::network::{FastPath, Network, VxlanDriver};
use tartan_paths::SelectedPath;
use tartan_policy::explain::Flow;
use tartan_probe::{ProbeTarget, VxlanHeaders};

use crate::paths::vxlan::vxlan_port;
use crate::{Choice, Decision, PeerRoutes, RetriedPath, World, paths};

/// Returns the probe targets for the paths in a peer's decision. An address family is skipped until both nodes have an
/// address of it in the network.
pub fn probe_targets(world: &World, peer: &Node, decision: &Decision) -> Vec<ProbeTarget> {
    let Some(Choice::Peer(choice)) = &decision.choice else { return Vec::new() };
    if denies_probes(world, peer) {
        return Vec::new();
    }
    choice.routes.iter().flat_map(|routes| targets_of(world, peer, routes)).collect()
}

/// Returns the peers that are not probed, because a host policy would drop the probes.
pub fn unprobed_peers(world: &World) -> Vec<NodeId> {
    if world.policy.hosts().all().is_empty() {
        return Vec::new();
    }
    world.peers.iter().filter(|peer| denies_probes(world, peer)).map(|peer| peer.id).collect()
}

/// Unlike agents, Felix has no failsafe rule for probes.
fn denies_probes(world: &World, peer: &Node) -> bool {
    if !peer.is_unmigrated() {
        return false;
    }
    world.ipam.owned_by(&peer.id).iter().any(|(network, block)| {
        let ends = world.ipam.source(network, block.family()).zip(probed_address(world, peer, block));
        let Some((client, server)) = ends else { return false };
        let (protocol, echo_request) = if server.is_ipv4() { (1, 8) } else { (58, 128) };
        let flow = Flow { client, server, protocol, port: echo_request << 8, client_port: 0 };
        world.policy.rulebook().explain_side(&flow, Direction::Ingress, &[]).verdict == Verdict::Deny
    })
}

/// Returns the names of the VXLAN devices that may carry this node's packets to its peers.
pub fn tunnel_devices(world: &World) -> Vec<IfName> {
    let own = world.local.node();
    let families = own.iter().flat_map(|own| &own.addresses).map(InterfaceAddress::family);
    let devices = families.flat_map(|family| {
        let of = move |network: &Network| vxlan_port(network.vxlan.vni, network.vxlan.driver, family);
        world.networks.iter().map(of)
    });
    let devices: BTreeSet<IfName> = devices.collect();
    devices.into_iter().collect()
}

/// Returns the pod MTU of each network, followed by the uplink's MTU. [`probe_targets`] depends on these values in
/// addition to the peer's decision.
pub fn packet_sizes(world: &World) -> Vec<Option<Mtu>> {
    let own = world.local.uplink().map(|uplink| uplink.mtu);
    world.networks.iter().map(|network| paths::pod_mtu(world, network)).chain([own]).collect()
}

fn targets_of(world: &World, peer: &Node, routes: &PeerRoutes) -> Vec<ProbeTarget> {
    let network = world.networks.iter().find(|network| network.vxlan.vni == routes.vni);
    let Some((network, own)) = network.zip(world.local.node()) else { return Vec::new() };
    let target = |path: &SelectedPath, device: Option<IfName>, family: Family| {
        let mut blocks = routes.blocks.iter().filter(|(block, _)| block.family() == family);
        let (remote, block, source) =
            blocks.find_map(|(block, source)| Some((probed_address(world, peer, block)?, block, source)))?;
        let whole = paths::mtu_to(world, &own, peer, path, network.is_segment());
        Some(ProbeTarget {
            network: network.name.clone(),
            path: path.path,
            local: source_with_same_paths(world, network, block).or(*source)?,
            remote,
            full: paths::pod_mtu(world, network).map_or(whole, |mtu| mtu.min(whole)),
            vxlan: cached_headers(world, network, peer, path).filter(|_| device.is_none()),
            device,
            underlay: Some((path.underlay.local, path.underlay.remote))
                .filter(|(_, remote)| peer.address(path.underlay.family) == Some(*remote)),
        })
    };
    let retried = routes
        .retried
        .iter()
        .map(|RetriedPath { path, .. }| (path, Some(paths::kind(path.path).device(routes, path))));
    let paths = [(&routes.selected, None)].into_iter().chain(retried);
    let all = paths.flat_map(|(path, device)| Family::ALL.map(|it| target(path, device.clone(), it)));
    all.flatten().collect()
}

/// Returns the address at which a peer answers the probes for one of its blocks.
fn probed_address(world: &World, peer: &Node, block: &Cidr) -> Option<IpAddr> {
    if crate::ipam::reserves_addresses(&peer.id, block) {
        return Some(tartan_ipam::own_address(block));
    }
    if peer.is_calico_without_tunnel() {
        // The reply shows that the peer has a route to this node's pods.
        return peer.address(block.family());
    }
    world.ipam.single_addresses(&peer.id).find(|address| block.contains(*address))
}

/// Returns the headers with which the fast path may encapsulate packets on a path, or `None` if it never does.
fn cached_headers(
    world: &World,
    network: &Network,
    peer: &Node,
    path: &SelectedPath,
) -> Option<VxlanHeaders> {
    let (IpAddr::V4(source), IpAddr::V4(remote)) = (path.underlay.local, path.underlay.remote) else {
        return None;
    };
    let is_cached = path.path == Path::Vxlan
        && network.fast_path == FastPath::Auto
        && network.vxlan.driver == VxlanDriver::Kernel
        && !paths::is_encrypted_to(world, peer);
    is_cached.then(|| VxlanHeaders {
        source,
        destination: SocketAddrV4::new(remote, network.vxlan.port.get()),
        vni: network.vxlan.vni,
        macs: [world.local.id(), peer.id].map(|node| Mac::of_node(&node)),
    })
}

/// Returns this node's address in a block that has the same paths as a peer's block. The reply to a probe from another pool would
/// take that pool's path, whose faults would then be blamed on both paths.
fn source_with_same_paths(world: &World, network: &Network, remote: &Cidr) -> Option<IpAddr> {
    let mut own = world.ipam.served_blocks(&network.name, &world.local.id());
    let fits = |block: &Cidr| {
        block.family() == remote.family()
            && !tartan_ipam::is_small(block)
            && network.paths_to(block) == network.paths_to(remote)
    };
    own.find(fits).map(|block| tartan_ipam::own_address(&block))
}
