//! Prepares the input for analyses of all policies at once, such as linting and the connection graph.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Cidr, Family, InterfaceAddress, NodeId};
use tartan_objects::object::PolicyObjectKind;
use tartan_policy::analysis::{Party, Survey};

use crate::policy::endpoints::EndpointId;
use crate::policy::host_links;
use crate::policy::inputs::PolicyInputs;
use crate::query::topology::{self, Topology};
use crate::{World, addresses};

/// Calls `analyze` with a [`Survey`]: the policies, and all clients and servers that they may apply to. The survey
/// ignores failsafe rules, so it evaluates a node's policies even for failsafe ports.
pub(crate) fn survey<R>(world: &World, analyze: impl FnOnce(&Survey<'_, EndpointId>) -> R) -> R {
    let (parties, topology) = (all_parties(world), topology::snapshot(world));
    let evaluated_ends = |client: IpAddr, server: IpAddr| topology.evaluated_ends(client, server);
    analyze(&Survey { rulebook: world.policy.rulebook(), parties: &parties, evaluated_ends: &evaluated_ends })
}

pub fn has_staged_policies(world: &World) -> bool {
    let is_staged = |kind| {
        matches!(
            kind,
            PolicyObjectKind::StagedNetworkPolicy
                | PolicyObjectKind::StagedGlobalNetworkPolicy
                | PolicyObjectKind::StagedKubernetesNetworkPolicy
        )
    };
    world.policy.rulebook().objects().any(|object| is_staged(object.kind()))
}

/// Returns all clients and servers to analyze: the pods, the nodes, the addresses of host
/// endpoints, and a sample address for each class of external addresses that the rules distinguish.
fn all_parties(world: &World) -> Vec<Party> {
    let own = world.workloads.interfaces();
    let own = own.map(|own| (&own.pod, own.addresses.clone()));
    let others = world
        .workloads
        .remote_endpoints(&world.networks, &world.ipam)
        .map(|remote| (remote.pod, remote.addresses.to_vec()));
    let pods = own.chain(others).map(|(pod, addresses)| (pod.to_string(), None, addresses));
    let names: BTreeMap<NodeId, String> =
        world.peers.with_local(&world.local).map(|node| (node.id, node.name.to_string())).collect();
    let samples = sample_blocks(world);
    let mut second_sources = BTreeSet::new();
    let nodes = world.peers.with_local(&world.local).map(|node| {
        let name = node.name.to_string();
        let mut own = host_links::addresses_of_node(world.policy_inputs(), &node);
        // A party's last address is its source towards pods. Without an overlay, that is the uplink's address.
        for family in Family::ALL {
            let blocks =
                samples.iter().filter(|(owner, block)| *owner != node.id && block.family() == family);
            let sources: Vec<IpAddr> =
                blocks.filter_map(|(_, it)| addresses::pod_source(world, &node, it.first())).collect();
            own.extend(sources.first());
            second_sources.extend(
                sources.iter().filter(|it| Some(*it) != sources.first()).map(|it| (*it, name.clone())),
            );
        }
        (format!("node:{name}"), Some(name), own)
    });
    let mut parties: BTreeMap<String, Party> = BTreeMap::new();
    for (name, node, addresses) in pods.chain(nodes) {
        let party = || Party { name: name.clone(), addresses: Vec::new(), node };
        parties.entry(name.clone()).or_insert_with(party).addresses.extend(addresses);
    }
    let mut known: BTreeSet<IpAddr> =
        parties.values().flat_map(|party| party.addresses.iter().copied()).collect();
    let others = world.policy.hosts().addresses().chain(world.policy.rulebook().sample_addresses());
    let others = others.filter(|address| known.insert(*address));
    let links = addresses::further_addresses(world);
    let others = others.map(|address| {
        let node = links.get(&address).and_then(|node| names.get(node)).cloned();
        Party { name: address.to_string(), addresses: vec![address], node }
    });
    let mut others: Vec<Party> = others.collect();
    // A node that reaches some pods directly and others through a tunnel is a further client with its second address.
    for (address, node) in second_sources {
        others.push(Party {
            name: format!("node:{node} ({address})"),
            addresses: vec![address],
            node: Some(node),
        });
    }
    parties.into_values().chain(others).collect()
}

/// Returns one block in each family of a few nodes in each subnet, with its owner. Subnets decide which path a node takes.
fn sample_blocks(world: &World) -> Vec<(NodeId, Cidr)> {
    const MAX_SAMPLES: usize = 32;
    let mut samples = Vec::new();
    let mut counts: BTreeMap<(Option<Cidr>, Family), usize> = BTreeMap::new();
    for node in world.peers.iter().chain(&world.local.node()) {
        let subnet = node.addresses.first().map(InterfaceAddress::network);
        for family in Family::ALL {
            let count = counts.entry((subnet, family)).or_default();
            // With two, every node has a neighbor among the samples.
            if *count < 2
                && samples.len() < MAX_SAMPLES
                && let Some((_, block)) =
                    world.ipam.owned_by(&node.id).iter().find(|(_, it)| it.family() == family)
            {
                *count += 1;
                samples.push((node.id, *block));
            }
        }
    }
    samples
}

/// Returns a copy of the World in which staged policies are enforced, or `None` if they would change nothing.
pub fn with_staged(world: &World) -> Option<World> {
    let policy = world.policy.with_staged()?;
    let PolicyInputs { local, peers, objects, networks, ipam, workloads } = world.policy_inputs();
    Some(World {
        local: local.clone(),
        peers: peers.clone(),
        objects: objects.clone(),
        networks: networks.clone(),
        ipam: ipam.clone(),
        workloads: workloads.clone(),
        policy,
        services: world.services.clone(),
        lookups: world.lookups.clone(),
        gateways: world.gateways.clone(),
    })
}
