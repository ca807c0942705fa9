//! Prepares the input for analyses of all policies at once, such as linting and the connection graph.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{Family, Node, NodeId};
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
    let nodes = world.peers.with_local(&world.local).map(|node| {
        let name = node.name.to_string();
        let mut own = host_links::addresses_of_node(world.policy_inputs(), &node);
        // A party's last address is its source towards pods. Without an overlay, that is the uplink's address.
        own.extend(Family::ALL.into_iter().filter_map(|family| source_to_pods(world, &node, family)));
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
    let links = addresses::unpublished_addresses(world);
    let others = others.map(|address| {
        let node = links.get(&address).and_then(|node| names.get(node)).cloned();
        Party { name: address.to_string(), addresses: vec![address], node }
    });
    let others: Vec<Party> = others.collect();
    parties.into_values().chain(others).collect()
}

/// Returns the address with which a node connects to the pods of the first other node that has a block.
fn source_to_pods(world: &World, node: &Node, family: Family) -> Option<IpAddr> {
    let others = world.peers.iter().map(|peer| peer.id).chain([world.local.id()]).filter(|id| *id != node.id);
    let (_, block) =
        others.flat_map(|id| world.ipam.owned_by(&id)).find(|(_, block)| block.family() == family)?;
    addresses::pod_source(world, node, block.first())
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
