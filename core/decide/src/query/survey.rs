//! Everybody whom policies may be about, for questions about all of them at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::NodeId;
use tartan_objects::object::PolicyObjectKind;
use tartan_policy::analysis::{Party, Survey};

use crate::policy::endpoints::EndpointId;
use crate::policy::host_links;
use crate::policy::state::PolicyInputs;
use crate::query::places;
use crate::query::places::Places;
use crate::{World, addresses};

/// Has rules asked about everybody. At a node's own end, what stays open there whatever policies say is asked about, too.
pub(crate) fn survey<R>(world: &World, with: impl FnOnce(&Survey<'_, EndpointId>) -> R) -> R {
    let (parties, places) = (all_parties(world), places::place_map(world));
    let asked = |client: IpAddr, server: IpAddr| places.asked_ends(client, server);
    with(&Survey { book: world.policy.book(), parties: &parties, evaluated_ends: &asked })
}

/// Whether there are staged policies.
pub fn has_staged_policies(world: &World) -> bool {
    let is_staged = |kind| {
        matches!(
            kind,
            PolicyObjectKind::StagedNetworkPolicy
                | PolicyObjectKind::StagedGlobalNetworkPolicy
                | PolicyObjectKind::StagedKubernetesNetworkPolicy
        )
    };
    world.policy.book().objects().any(|object| is_staged(object.kind()))
}

/// Pods of networks with policies, nodes, their addresses on other links, and one of each sort of address that nobody is known to
/// have.
fn all_parties(world: &World) -> Vec<Party> {
    let own = world.workloads.interfaces();
    let own = own.map(|own| (&own.pod, &own.network, own.addresses.clone()));
    let others = world
        .workloads
        .remote_endpoints(&world.networks, &world.ipam)
        .map(|remote| (remote.pod, remote.network, remote.addresses));
    let pods = own.chain(others).filter(|(_, network, _)| world.networks.has_policy(network));
    let pods = pods.map(|(pod, _, addresses)| (pod.to_string(), None, addresses));
    let names: BTreeMap<NodeId, String> =
        world.peers.with_local(&world.local).map(|node| (node.id, node.name.to_string())).collect();
    let nodes = world.peers.with_local(&world.local).map(|node| {
        let name = node.name.to_string();
        (format!("node:{name}"), Some(name), host_links::addresses_of_node(world.policy_inputs(), &node))
    });
    let mut parties: BTreeMap<String, Party> = BTreeMap::new();
    for (name, node, addresses) in pods.chain(nodes) {
        let party = || Party { name: name.clone(), addresses: Vec::new(), node };
        parties.entry(name.clone()).or_insert_with(party).addresses.extend(addresses);
    }
    let mut known: BTreeSet<IpAddr> =
        parties.values().flat_map(|party| party.addresses.iter().copied()).collect();
    let others = world.policy.hosts().addresses().chain(world.policy.book().sample_addresses());
    let others = others.filter(|address| known.insert(*address));
    let links = addresses::addresses_by_link(world);
    let others = others.map(|address| {
        let node = links.get(&address).and_then(|node| names.get(node)).cloned();
        Party { name: address.to_string(), addresses: vec![address], node }
    });
    let others: Vec<Party> = others.collect();
    parties.into_values().chain(others).collect()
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
    })
}
