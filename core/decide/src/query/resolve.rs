//! Resolves the client and server of a `tartan explain` query to addresses. A name can have several addresses, and a
//! node's host port can lead to a pod.

use std::net::IpAddr;

use tartan_api::container::NAMESPACE;
use tartan_api::explain::{Explain, Party};
use tartan_model::{Attachment, Cidr, DomainName, Endpoint, Family, HostPort, NodeName, PodName};
use thiserror::Error;

use crate::networks::egress;
use crate::{Condition, Phase, World, addresses, containers, dns};

/// Maximum number of address pairs that are evaluated for one query.
pub(crate) const MAX_PAIRS: usize = 100;

/// The reason why a connection cannot be explained.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ExplainError {
    #[error(
        "there is no pod {0}; `tartan endpoints --all` lists them. For a pod with `hostNetwork`, write node:NAME, and for a host outside the cluster, its address"
    )]
    NoPod(PodName),
    #[error("there is no node {0}; `tartan nodes` lists them")]
    NoNode(NodeName),
    #[error("{0} is a DNS name, which only a server can have")]
    NameAsClient(DomainName),
    #[error(
        "this node knows no Service or container that {0} means to the client; specify a pod or an address"
    )]
    NoClusterName(DomainName),
    #[error(
        "no Service has {0}, which is in the Service range {1}; if other machines use that range, choose another"
    )]
    NoService(IpAddr, Cidr),
    /// The client and the server have no address family in common.
    #[error("{from} and {to} have no address family in common")]
    NoFamily { from: Party, to: Party },
}

/// Returns the (client, server) address pairs to evaluate, preferring a network that both ends share. There are several
/// pairs only if a name matches several interfaces in that network. The result is empty if the ends have no address
/// family in common.
pub(crate) fn address_pairs(world: &World, query: &Explain) -> Result<Vec<(IpAddr, IpAddr)>, ExplainError> {
    let (sources, targets) =
        (party_addresses(world, &query.source)?, party_addresses(world, &query.destination)?);
    let rules = egress::egress_rules(world).unwrap_or_default();
    let network_name =
        |address: IpAddr| addresses::network_containing(world, address).map(|network| &network.name);
    let networks = |pair: &(IpAddr, IpAddr)| (network_name(pair.0), network_name(pair.1));
    for family in Family::ALL {
        if query.family.is_some_and(|only| only != family) {
            continue;
        }
        let is_of_family = |address: &IpAddr| Family::of(*address) == family;
        let mut pairs: Vec<(IpAddr, IpAddr)> = Vec::new();
        for to in targets.iter().copied().filter(is_of_family) {
            let node_source = match &query.source {
                Party::Node(name) => addresses::node_named(world, name.as_str())
                    .and_then(|node| addresses::pod_source(world, &node, to)),
                Party::Pod(_) | Party::Address(_) | Party::Name(_) => None,
            };
            match node_source {
                Some(from) => pairs.push((from, to)),
                None => pairs.extend(sources.iter().copied().filter(is_of_family).map(|from| (from, to))),
            }
        }
        let is_connected = |pair: &&(IpAddr, IpAddr)| !rules.crosses_networks(pair.0, pair.1);
        let is_routed = |pair: &&(IpAddr, IpAddr)| is_connected(pair) && leaves_by(world, pair.0, pair.1);
        let first = pairs.iter().find(is_routed).or_else(|| pairs.iter().find(is_connected));
        if let Some(first) = first.or(pairs.first()).map(networks) {
            pairs.retain(|pair| networks(pair) == first);
            pairs.truncate(MAX_PAIRS);
            return Ok(pairs);
        }
    }
    Ok(Vec::new())
}

/// Returns true if the pod interface with the address `from` has a route to `to`. Also returns true if `from` is not a
/// local pod, because its routes are then unknown.
fn leaves_by(world: &World, from: IpAddr, to: IpAddr) -> bool {
    world
        .workloads
        .with_address(from)
        .is_none_or(|endpoint| endpoint.routes.iter().any(|route| route.contains(to)))
}

pub(crate) fn party_addresses(world: &World, party: &Party) -> Result<Vec<IpAddr>, ExplainError> {
    match party {
        Party::Address(address) => Ok(vec![*address]),
        Party::Name(name) => Err(ExplainError::NameAsClient(name.clone())),
        Party::Node(name) => {
            let node = world.peers.with_local(&world.local).find(|node| node.name == *name);
            let node = node.ok_or_else(|| ExplainError::NoNode(name.clone()))?;
            let first = |family: Family| node.all_addresses().find(|address| Family::of(*address) == family);
            Ok(Family::ALL.into_iter().filter_map(first).collect())
        }
        Party::Pod(pod) => {
            let addresses = addresses_of_pod(world, pod);
            if !addresses.is_empty() { Ok(addresses) } else { Err(ExplainError::NoPod(pod.clone())) }
        }
    }
}

/// Returns the addresses of a pod, and of containers that have the pod's name as an alias.
fn addresses_of_pod(world: &World, pod: &PodName) -> Vec<IpAddr> {
    let own = world.workloads.endpoints().filter(|attached| attached.phase != Phase::Leaving);
    let own = own.map(|attached| &attached.endpoint);
    let own = own.filter(|endpoint| endpoint.pod == *pod).flat_map(|endpoint| endpoint.addresses.clone());
    let others =
        world.workloads.remote_endpoints(&world.networks, &world.ipam).filter(|remote| remote.pod == pod);
    let mut all: Vec<IpAddr> = own.chain(others.flat_map(|remote| remote.addresses.to_vec())).collect();
    if pod.namespace.as_str() == NAMESPACE {
        let named = dns::addresses_named(world, pod.name.as_str(), None).into_values().flatten();
        let more: Vec<IpAddr> = named.filter(|address| !all.contains(address)).collect();
        all.extend(more);
    }
    all
}

/// If the destination is a host port of this node, returns that port mapping and the address of the pod behind it.
pub(crate) fn published_port(world: &World, to: IpAddr, query: &Explain) -> Option<(HostPort, IpAddr)> {
    if addresses::node_with_address(world, to) != Some(world.local.id()) {
        return None;
    }
    let family = Family::of(to);
    let is_target = |port: &&HostPort| {
        (port.protocol.number(), port.port.get()) == (query.protocol.0, query.port)
            && port.is_of(family)
            && port.single_address().is_none_or(|address| address == to)
    };
    let mut own = world.workloads.interfaces();
    own.find_map(|endpoint| {
        let port = endpoint.host_ports.iter().find(is_target)?;
        let pod = endpoint.addresses.iter().find(|address| Family::of(**address) == family)?;
        Some((*port, *pod))
    })
}

/// Returns a message if the addresses are in networks that are isolated from each other. A node is exempt as a client,
/// because it uses its own address in the server's network.
pub(crate) fn isolation_reason(world: &World, from: IpAddr, to: IpAddr) -> Option<String> {
    let leaves_internal = |(address, other): (IpAddr, IpAddr)| {
        let pod = world.workloads.with_address(address).filter(|endpoint| endpoint.is_internal())?;
        let is_inside = containers::internal_ranges(pod, address).iter().any(|range| range.contains(other));
        (!is_inside).then(|| format!("{} is in an internal network, which is isolated from {other}", pod.pod))
    };
    if let Some(reason) = [(from, to), (to, from)].into_iter().find_map(leaves_internal) {
        return Some(reason);
    }
    let is_apart = egress::egress_rules(world)?.crosses_networks(from, to)
        && addresses::node_with_address(world, from).is_none();
    let (from, to) =
        (&addresses::network_containing(world, from)?.name, &addresses::network_containing(world, to)?.name);
    is_apart.then(|| {
        format!(
            "nodes drop packets between the networks {from} and {to}, regardless of policy; attach both ends to the \
             same network"
        )
    })
}

/// Returns a warning if two local pods cannot reach each other because one is bridged and the other routed. This
/// happens after their network's attachment mode was changed.
pub(crate) fn mixed_attachments(world: &World, from: IpAddr, to: IpAddr) -> Option<Condition> {
    let (client, server) = (world.workloads.with_address(from)?, world.workloads.with_address(to)?);
    let is_mixed = client.network == server.network && client.attachment != server.attachment;
    // Addresses outside the client's blocks are reached through the gateway, so they are not affected.
    let is_in_segment = client.blocks.iter().any(|block| block.contains(to));
    let condition = || Condition::MixedAttachments { network: client.network.clone() };
    (is_mixed && is_in_segment).then(condition)
}

/// Returns this node's routed pods in a network that has become a layer 2 segment. Other nodes look for them on the bridge.
pub fn stranded_pods(world: &World) -> impl Iterator<Item = &Endpoint> {
    let is_segment = |network| world.networks.get(network).is_some_and(|it| it.is_segment());
    world
        .workloads
        .interfaces()
        .filter(move |pod| pod.attachment == Attachment::Routed && is_segment(&pod.network))
}
