//! What people should know of their policies. It is found at the end of a batch of updates, if it may have changed.

use std::collections::BTreeSet;

use tartan_model::{Attachment, Encryption, Endpoint, KNOWN_KINDS, Names, Node};
use tartan_objects::object::{ObjectKind, PolicyObjectKind};
use tartan_policy::PolicyWarning;

use crate::policy::host_rows;
use crate::policy::state::PolicyInputs;
use crate::segment::EVALUATES_STRAYS;
use crate::{Condition, PolicyState, World};

/// The kinds of policies beside NetworkPolicy that are in force.
pub(crate) const ENFORCED: [PolicyObjectKind; 3] = [
    PolicyObjectKind::CalicoNetworkPolicy,
    PolicyObjectKind::GlobalNetworkPolicy,
    PolicyObjectKind::ClusterNetworkPolicy,
];

/// Returns the warnings about the current policies.
pub(super) fn compute(policy: &PolicyState, inputs: PolicyInputs<'_>) -> Vec<Condition> {
    let is_meshed = inputs.networks.has_service_mesh();
    let of_objects = policy.book().warnings().into_iter().filter_map(|remark| condition(remark, is_meshed));
    let without_link = policy.hosts().without_link().iter().cloned();
    of_objects
        .chain(without_link.map(|endpoint| Condition::NoHostLink { endpoint }))
        .chain(host_rows::over_limit(policy))
        .chain(lacking_kinds(policy, inputs))
        .chain(lacking_service_mesh(inputs))
        .chain(lacking_protections(inputs))
        .chain(taken_sockets(policy, inputs))
        .collect()
}

/// What there is to say, once enough is known.
pub(crate) fn current(world: &World) -> &[Condition] {
    if world.local.is_ready() { world.policy.warnings() } else { &[] }
}

/// What there is to say of policies that nothing enforces.
pub(crate) fn idle_policies(world: &World) -> Option<Condition> {
    if !world.local.in_sync() || world.networks.is_empty() || world.policy.is_enforced(&world.networks) {
        return None;
    }
    let others = world.policy.book().objects().filter(|object| ENFORCED.contains(&object.kind()));
    let count = world.policy.policies().count() + others.count();
    (count > 0).then_some(Condition::IdlePolicies { count })
}

/// The other nodes that leave policies alone, as their release is older than these.
fn lacking_kinds(policy: &PolicyState, inputs: PolicyInputs<'_>) -> Option<Condition> {
    let behind: Vec<&Node> = inputs.peers.iter().filter(|node| node.knows < KNOWN_KINDS).collect();
    if behind.is_empty() {
        return None;
    }
    let is_enforced =
        |kind: &PolicyObjectKind| ENFORCED.contains(kind) || *kind == PolicyObjectKind::HostEndpoint;
    let kinds = policy.book().objects().map(|object| object.kind()).filter(is_enforced);
    let kinds: BTreeSet<PolicyObjectKind> = kinds.collect();
    let newest = kinds.iter().map(|kind| ObjectKind::Policy(*kind).generation()).max()?;
    let nodes = behind.into_iter().filter(|node| node.knows < newest);
    let nodes = Names::of(nodes.map(|node| node.name.to_string()));
    let kinds = Names::of(kinds.iter().map(|kind| ObjectKind::Policy(*kind).to_string()));
    (nodes.count() > 0).then_some(Condition::LackingKinds { nodes, kinds })
}

/// Pods in which another process has the socket, and requests would decide.
fn taken_sockets(policy: &PolicyState, inputs: PolicyInputs<'_>) -> Option<Condition> {
    let taken = policy.proxies().taken_sockets();
    let pods = taken.filter_map(|key| inputs.workloads.endpoint(key)).map(|attached| &attached.endpoint);
    let is_meshed =
        |pod: &&Endpoint| inputs.networks.get(&pod.network).is_some_and(|network| network.service_mesh);
    let pods = Names::of(pods.filter(is_meshed).map(|pod| pod.pod.clone()));
    (pods.count() > 0).then_some(Condition::TakenSocket { pods })
}

/// Whether a network has policies for bridged pods, or requires encryption.
pub(crate) fn needs_protections(inputs: PolicyInputs<'_>) -> bool {
    let has_bridged_policy =
        inputs.networks.iter().any(|it| it.policy && it.attachment == Attachment::Bridge);
    has_bridged_policy || inputs.networks.encryption() == Encryption::Required
}

/// The other nodes on which packets get past policies or encryption that this cluster uses.
fn lacking_protections(inputs: PolicyInputs<'_>) -> Option<Condition> {
    let is_needed = needs_protections(inputs);
    let behind = inputs.peers.iter().filter(|node| is_needed && node.knows < EVALUATES_STRAYS);
    let nodes = Names::of(behind.map(|node| node.name.to_string()));
    (nodes.count() > 0).then_some(Condition::LackingProtections { nodes })
}

/// The other nodes that let nothing pass which a proxy would judge.
fn lacking_service_mesh(inputs: PolicyInputs<'_>) -> Option<Condition> {
    /// The generation that brought service meshes.
    const FIRST: u32 = 2;
    let behind = inputs.peers.iter().filter(|node| node.knows < FIRST && inputs.networks.has_service_mesh());
    let nodes = Names::of(behind.map(|node| node.name.to_string()));
    (nodes.count() > 0).then_some(Condition::LackingServiceMesh { nodes })
}

fn condition(remark: PolicyWarning, is_meshed: bool) -> Option<Condition> {
    Some(match remark {
        PolicyWarning::MissingTier { tier, policies } => {
            Condition::NoTier { tier, policies: Names::of(policies) }
        }
        PolicyWarning::NeedsProxy { policy, rules, .. } if !is_meshed => {
            Condition::IdleCallRules { policy, rules }
        }
        // All pods that it is about have a proxy.
        PolicyWarning::NeedsProxy { pods_without_proxy: unasked, .. } if unasked.is_empty() => return None,
        PolicyWarning::NeedsProxy { policy, rules, pods_without_proxy: unasked } => {
            Condition::UnaskedCallRules { policy, rules, pods: Names::of(unasked) }
        }
        PolicyWarning::FailsClosed { policy, rules } => Condition::ClosedRules { policy, rules },
        PolicyWarning::MissingProfile { endpoint, profile } => Condition::NoProfile { endpoint, profile },
    })
}
