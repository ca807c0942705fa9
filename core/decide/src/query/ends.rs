//! The addresses that a question about a connection is about: a name may have several, and a port of a node may lead to a pod.

use std::net::IpAddr;

use tartan_api::container::NAMESPACE;
use tartan_api::explain::{Explain, Party};
use tartan_model::{Family, HostPort, PodName};

use crate::networks::egress;
use crate::{Condition, Phase, Unexplained, World, addresses, containers};

/// The most connections that are judged for one question.
const MAX_PAIRS: usize = 100;

/// Returns the addresses of client and server: those in one network if the two share one, and several pairs only if several
/// interfaces there have the name. There are none if the two have no family in common.
pub(crate) fn address_pairs(world: &World, asked: &Explain) -> Result<Vec<(IpAddr, IpAddr)>, Unexplained> {
    let (sources, targets) = (addresses_by(world, &asked.source)?, addresses_by(world, &asked.destination)?);
    let rules = egress::egress_rules(world).unwrap_or_default();
    let name_over = |address: IpAddr| addresses::network_over(world, address).map(|network| &network.name);
    let networks = |pair: &(IpAddr, IpAddr)| (name_over(pair.0), name_over(pair.1));
    for family in Family::ALL {
        if asked.family.is_some_and(|only| only != family) {
            continue;
        }
        let is_of = |address: &IpAddr| Family::of(*address) == family;
        let mut pairs: Vec<(IpAddr, IpAddr)> = Vec::new();
        for to in targets.iter().copied().filter(is_of) {
            let of_node = match &asked.source {
                Party::Node(name) => addresses::pod_source(world, name, to),
                Party::Pod(_) | Party::Address(_) => None,
            };
            match of_node {
                Some(from) => pairs.push((from, to)),
                None => pairs.extend(sources.iter().copied().filter(is_of).map(|from| (from, to))),
            }
        }
        let is_joined = |pair: &&(IpAddr, IpAddr)| !rules.is_apart(pair.0, pair.1);
        let is_taken = |pair: &&(IpAddr, IpAddr)| is_joined(pair) && leaves_by(world, pair.0, pair.1);
        let first = pairs.iter().find(is_taken).or_else(|| pairs.iter().find(is_joined));
        if let Some(first) = first.or(pairs.first()).map(networks) {
            pairs.retain(|pair| networks(pair) == first);
            pairs.truncate(MAX_PAIRS);
            return Ok(pairs);
        }
    }
    Ok(Vec::new())
}

/// Whether a pod sends by the interface with this address, as far as its routes are known here.
fn leaves_by(world: &World, from: IpAddr, to: IpAddr) -> bool {
    world
        .workloads
        .with_address(from)
        .is_none_or(|endpoint| endpoint.routes.iter().any(|route| route.contains(to)))
}

fn addresses_by(world: &World, party: &Party) -> Result<Vec<IpAddr>, Unexplained> {
    match party {
        Party::Address(address) => Ok(vec![*address]),
        Party::Node(name) => {
            let node = world.peers.with_local(&world.local).find(|node| node.name == *name);
            let node = node.ok_or_else(|| Unexplained::NoNode(name.clone()))?;
            let first = |family: Family| node.all_addresses().find(|address| Family::of(*address) == family);
            Ok(Family::ALL.into_iter().filter_map(first).collect())
        }
        Party::Pod(pod) => {
            let addresses = addresses_of_pod(world, pod);
            if !addresses.is_empty() {
                Ok(addresses)
            } else if world.networks.iter().all(|network| network.policy) {
                Err(Unexplained::NoPod(pod.clone()))
            } else {
                Err(Unexplained::NoLocalPod(pod.clone()))
            }
        }
    }
}

/// The addresses of a pod, and of containers that have its name as another one.
fn addresses_of_pod(world: &World, pod: &PodName) -> Vec<IpAddr> {
    let own = world.workloads.endpoints().filter(|attached| attached.phase != Phase::Leaving);
    let own = own.map(|attached| &attached.endpoint);
    let own = own.filter(|endpoint| endpoint.pod == *pod).flat_map(|endpoint| endpoint.addresses.clone());
    let others =
        world.workloads.remote_endpoints(&world.networks, &world.ipam).filter(|remote| remote.pod == pod);
    let mut all: Vec<IpAddr> = own.chain(others.flat_map(|remote| remote.addresses)).collect();
    if pod.namespace.as_str() == NAMESPACE {
        let named = containers::addresses_named(world, pod.name.as_str(), None).unwrap_or_default();
        let more: Vec<IpAddr> = named.into_iter().filter(|address| !all.contains(address)).collect();
        all.extend(more);
    }
    all
}

/// The port of this node that a connection calls if it leads to a pod, with the pod's address.
pub(crate) fn published_port(world: &World, to: IpAddr, asked: &Explain) -> Option<(HostPort, IpAddr)> {
    if addresses::node_at(world, to) != Some(world.local.id()) {
        return None;
    }
    let family = Family::of(to);
    let is_called = |port: &&HostPort| {
        (port.protocol.number(), port.port.get()) == (asked.protocol.0, asked.port)
            && port.is_of(family)
            && port.single_address().is_none_or(|address| address == to)
    };
    let mut own = world.workloads.interfaces();
    own.find_map(|endpoint| {
        let port = endpoint.host_ports.iter().find(is_called)?;
        let pod = endpoint.addresses.iter().find(|address| Family::of(**address) == family)?;
        Some((*port, *pod))
    })
}

/// Why nothing passes between the addresses of two networks. A node sends by an address that it has in the server's network.
pub(crate) fn separation(world: &World, from: IpAddr, to: IpAddr) -> Option<String> {
    let is_apart =
        egress::egress_rules(world)?.is_apart(from, to) && addresses::node_at(world, from).is_none();
    let (from, to) = (&addresses::network_over(world, from)?.name, &addresses::network_over(world, to)?.name);
    is_apart.then(|| {
        format!(
            "nodes drop packets between the networks {from} and {to}, whatever policies say; have both ends join one network"
        )
    })
}

/// Says so if two pods of this node do not reach each other since their network's attachment was changed.
pub(crate) fn mixed_attachments(world: &World, from: IpAddr, to: IpAddr) -> Option<Condition> {
    let (client, server) = (world.workloads.with_address(from)?, world.workloads.with_address(to)?);
    let is_mixed = client.network == server.network && client.attachment != server.attachment;
    // Others are reached by the gateway.
    let is_in_segment = client.blocks.iter().any(|block| block.contains(to));
    let condition = || Condition::MixedAttachments { network: client.network.clone() };
    (is_mixed && is_in_segment).then(condition)
}
