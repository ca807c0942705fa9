//! Determines which EgressGateways select a pod.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Endpoint, Name, NodeId, PodName};
use tartan_objects::label::{Labels, texts};
use tartan_policy::PodLabels;

use crate::{RemoteEndpoint, World};

/// Returns the indexes of the gateways that select a pod, in the order of their precedence.
fn selecting<'a>(
    world: &'a World,
    pod: &'a PodName,
    labels: Arc<Labels>,
    account: Option<&'a Name>,
) -> impl Iterator<Item = usize> + 'a {
    let of_namespace =
        world.workloads.namespace(&pod.namespace).map(|it| texts(&it.labels)).unwrap_or_default();
    world.gateways.all().iter().enumerate().filter_map(move |(index, gateway)| {
        let labels = PodLabels { pod, own: &labels, of_namespace: &of_namespace, account };
        let is_selected = gateway.spec.selector.as_ref().is_none_or(|it| labels.matches(it.selector()))
            && gateway
                .spec
                .namespace_selector
                .as_ref()
                .is_none_or(|it| labels.namespace_matches(it.selector()));
        is_selected.then_some(index)
    })
}

pub(crate) fn of_local<'a>(world: &'a World, endpoint: &'a Endpoint) -> impl Iterator<Item = usize> + 'a {
    let pod = world.workloads.local_pod(&endpoint.pod, endpoint.uid.as_deref());
    let account = pod.and_then(|pod| pod.service_account.as_ref());
    selecting(world, &endpoint.pod, world.workloads.labels_of(endpoint), account)
}

pub(crate) fn of_remote(world: &World, endpoint: &RemoteEndpoint<'_>) -> Vec<usize> {
    selecting(world, endpoint.pod, endpoint.labels.clone(), endpoint.service_account).collect()
}

/// Returns the addresses of a node's pods that this node may have to serve, each with the indexes of its gateways.
pub(super) fn served_on(world: &World, node: NodeId) -> BTreeMap<IpAddr, Vec<usize>> {
    let own = world.local.id();
    let gateways = world.gateways.all();
    let mut pods = BTreeMap::new();
    if !gateways.iter().any(|gateway| gateway.candidates.contains(&own)) {
        return pods;
    }
    for (key, _) in world.workloads.published_by(&node) {
        if let Some(endpoint) = world.workloads.remote_endpoint(node, key, &world.networks, &world.ipam)
            && let indexes = of_remote(world, &endpoint)
            && indexes.iter().filter_map(|index| gateways.get(*index)).any(|it| it.candidates.contains(&own))
        {
            pods.extend(endpoint.addresses.iter().map(|address| (*address, indexes.clone())));
        }
    }
    pods
}
