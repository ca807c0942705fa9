//! Handles updates about Pod, Namespace and ServiceAccount objects, and about the interfaces that nodes publish.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::{AttachmentKey, Mac, Name, NodeId, PodName, ServiceAccountName};
use tartan_objects::core_v1::{NamespaceObject, PodObject};
use tartan_objects::endpoint::PublishedEndpoint;
use tartan_objects::label::Labels;

use crate::update::dirty;
use crate::{Effects, PolicyState, Scope, World, segment};

pub(super) fn set_reports_own_pods(world: &mut World) -> Effects {
    if !world.workloads.set_reports_own_pods() {
        return Effects::default();
    }
    dirty(world.update_policy(PolicyState::update_all)).and(dirty(world.scopes()))
}

pub(super) fn set_namespace(world: &mut World, name: &Name, namespace: Option<NamespaceObject>) -> Effects {
    if !world.workloads.set_namespace(name.clone(), namespace) {
        return Effects::default();
    }
    let mut scopes = world.update_policy(|policy, inputs| policy.update_namespace(name, inputs));
    scopes.extend(networks_of_waiting(world, |pod| pod.namespace == *name));
    dirty(scopes)
}

pub(super) fn set_pod(world: &mut World, name: &PodName, pod: Option<PodObject>) -> Effects {
    if !world.workloads.set_pod(name.clone(), pod) {
        return Effects::default();
    }
    let mut scopes = world.update_policy(|policy, inputs| policy.update_pod(name, inputs));
    scopes.extend(networks_of_waiting(world, |pod| pod == name));
    if world.workloads.reports_own_pods() {
        // Other nodes do not receive the Pod object, so its labels are published with the pod's interfaces.
        let interfaces = world.workloads.interfaces().filter(|endpoint| endpoint.pod == *name);
        scopes.extend(interfaces.map(|endpoint| Scope::Endpoint(endpoint.key.clone())));
    }
    dirty(scopes)
}

/// Returns the scopes of the networks in which a matching pod waits for an address. Its pool can depend on labels and annotations.
fn networks_of_waiting(world: &World, matches: impl Fn(&PodName) -> bool) -> impl Iterator<Item = Scope> {
    let requests = world.ipam.waiting().iter().filter(move |request| matches(&request.pod));
    requests.map(|request| Scope::Network(request.network.clone()))
}

pub(super) fn set_service_account(
    world: &mut World,
    name: &ServiceAccountName,
    labels: Option<Labels>,
) -> Effects {
    if !world.workloads.set_service_account(name.clone(), labels) {
        return Effects::default();
    }
    dirty(world.update_policy(|policy, inputs| policy.update_account(name, inputs)))
}

pub(super) fn set_published(
    world: &mut World,
    node: NodeId,
    key: AttachmentKey,
    published: Option<PublishedEndpoint>,
) -> Effects {
    let Some(moved) = world.workloads.set_published(node, key.clone(), published) else {
        return Effects::default();
    };
    if node == world.local.id() {
        return dirty([Scope::Endpoint(key)]);
    }
    let mut scopes = update_claimants(world, &moved.macs, &moved.addresses);
    // The node is no longer among the claimants if it withdrew its claim.
    scopes.extend((!moved.macs.is_empty()).then_some(Scope::Peer(node)));
    scopes.extend(world.update_policy(|policy, inputs| policy.update_endpoint(node, &key, inputs)));
    dirty(scopes)
}

/// Replaces all interfaces that a node has published.
pub(super) fn set_all_published(
    world: &mut World,
    node: NodeId,
    all: BTreeMap<AttachmentKey, PublishedEndpoint>,
) -> Effects {
    let known = world.workloads.published_by(&node).map(|(key, _)| key);
    let removed: Vec<_> =
        known.filter(|key| !all.contains_key(*key)).map(|key| (key.clone(), None)).collect();
    let changes = removed.into_iter().chain(all.into_iter().map(|(key, published)| (key, Some(published))));
    dirty(changes.flat_map(|(key, published)| set_published(world, node, key, published).dirty))
}

/// Handles a change of the claims to these addresses in the cluster-wide segment, after which another claimant may have won.
/// Updates the remote claimants in the policy compiler, and returns the scopes of all claimants.
pub(super) fn update_claimants(
    world: &mut World,
    macs: &BTreeSet<Mac>,
    addresses: &BTreeSet<IpAddr>,
) -> BTreeSet<Scope> {
    let mut scopes = BTreeSet::new();
    for node in world.workloads.claims().claimants(macs, addresses) {
        if node == world.local.id() {
            scopes.extend(segment::own_endpoints_with(world, addresses));
            continue;
        }
        scopes.insert(Scope::Peer(node));
        world.update_policy(|policy, inputs| {
            for (key, published) in inputs.workloads.published_by(&node) {
                if published.addresses.iter().any(|address| addresses.contains(address)) {
                    scopes.extend(policy.update_endpoint(node, key, inputs));
                }
            }
        });
    }
    scopes
}
