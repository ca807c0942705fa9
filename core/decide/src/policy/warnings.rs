//! Computes the warnings about policies that `tartan status` shows. They are recomputed at the end of a batch of
//! updates, if they may have changed.

use std::collections::BTreeSet;

use tartan_model::{Attachment, Encryption, Endpoint, Feature, KNOWN_KINDS, Names, Node};
use tartan_objects::network::MissingPolicyTypes;
use tartan_objects::object::{ObjectKind, PolicyObjectKind};
use tartan_policy::PolicyWarning;

use crate::policy::host_rows;
use crate::policy::inputs::PolicyInputs;
use crate::{Condition, PolicyState, World};

/// The kinds of enforced policies, in addition to Kubernetes NetworkPolicy.
pub(crate) const ENFORCED_KINDS: [PolicyObjectKind; 5] = [
    PolicyObjectKind::CalicoNetworkPolicy,
    PolicyObjectKind::GlobalNetworkPolicy,
    PolicyObjectKind::ClusterNetworkPolicy,
    PolicyObjectKind::AdminNetworkPolicy,
    PolicyObjectKind::BaselineAdminNetworkPolicy,
];

/// Returns the warnings about the current policies.
pub(super) fn compute(policy: &PolicyState, inputs: PolicyInputs<'_>) -> Vec<Condition> {
    let is_meshed = inputs.networks.has_service_mesh();
    let from_compiler =
        policy.rulebook().warnings().into_iter().filter_map(|warning| to_condition(warning, is_meshed));
    let without_link = policy.hosts().without_link().iter().cloned();
    from_compiler
        .chain(without_link.map(|endpoint| Condition::NoHostLink { endpoint }))
        .chain(host_rows::over_limit(policy))
        .chain(lacking_kinds(policy, inputs))
        .chain(lacking_names(policy, inputs))
        .chain(lacking_service_mesh(inputs))
        .chain(lacking_protections(inputs))
        .chain(taken_sockets(policy, inputs))
        .collect()
}

/// Returns the stored warnings, or none until the agent has synced with the store and found its uplink.
pub(crate) fn current(world: &World) -> &[Condition] {
    if world.local.is_ready() { world.policy.warnings() } else { &[] }
}

/// Returns the stored Calico policies that isolate fewer directions than in Felix, unless all networks ask for that.
pub fn policies_without_types(world: &World) -> Option<Names> {
    let is_intended = world
        .networks
        .iter()
        .all(|network| network.missing_policy_types == Some(MissingPolicyTypes::FromRules));
    let is_enforced = world.policy.is_enforced(&world.networks);
    if is_intended || !is_enforced || world.networks.missing_policy_types() == MissingPolicyTypes::Both {
        return None;
    }
    let policies = world.policy.rulebook().policies_without_types();
    (!policies.is_empty()).then(|| Names::of(policies))
}

/// Returns the nodes whose release ignores `missingPolicyTypes: both`, and the policies that therefore allow more on them.
pub fn nodes_ignoring_missing_types(world: &World) -> Option<(Names, Names)> {
    if !world.policy.is_enforced(&world.networks)
        || world.networks.missing_policy_types() != MissingPolicyTypes::Both
    {
        return None;
    }
    let is_older = |node: &&Node| !node.supports(Feature::MissingPolicyTypes) && !node.is_unmigrated();
    let nodes = Names::of(world.peers.iter().filter(is_older).map(|node| &node.name));
    if nodes.count() == 0 {
        return None;
    }
    let policies = world.policy.rulebook().policies_without_types();
    (!policies.is_empty()).then(|| (nodes, Names::of(policies)))
}

/// Returns a warning if policies exist but no network or local host endpoint enforces them.
pub(crate) fn unenforced_policies(world: &World) -> Option<Condition> {
    if !world.local.in_sync() || world.networks.is_empty() || world.policy.is_enforced(&world.networks) {
        return None;
    }
    let others = world.policy.rulebook().objects().filter(|object| ENFORCED_KINDS.contains(&object.kind()));
    let count = world.policy.policies().count() + others.count();
    (count > 0).then_some(Condition::IdlePolicies { count })
}

/// Returns a warning about nodes whose release is too old to enforce a kind of policy that is in use.
fn lacking_kinds(policy: &PolicyState, inputs: PolicyInputs<'_>) -> Option<Condition> {
    let outdated: Vec<&Node> = inputs.peers.iter().filter(|node| node.knows < KNOWN_KINDS).collect();
    if outdated.is_empty() {
        return None;
    }
    let is_enforced =
        |kind: &PolicyObjectKind| ENFORCED_KINDS.contains(kind) || *kind == PolicyObjectKind::HostEndpoint;
    let kinds = policy.rulebook().objects().map(|object| object.kind()).filter(is_enforced);
    let kinds: BTreeSet<PolicyObjectKind> = kinds.collect();
    let newest = kinds.iter().map(|kind| ObjectKind::Policy(*kind).generation()).max()?;
    let nodes = outdated.into_iter().filter(|node| node.knows < newest);
    let nodes = Names::of(nodes.map(|node| node.name.to_string()));
    let kinds = Names::of(kinds.iter().map(|kind| ObjectKind::Policy(*kind).to_string()));
    (nodes.count() > 0).then_some(Condition::LackingKinds { nodes, kinds })
}

/// Returns a warning about nodes whose release predates rules by DNS name, while an object has such names.
fn lacking_names(policy: &PolicyState, inputs: PolicyInputs<'_>) -> Option<Condition> {
    policy.rulebook().objects().find(|object| object.has_dns_names())?;
    let outdated = inputs.peers.iter().filter(|node| !node.supports(Feature::DnsNames));
    let nodes = Names::of(outdated.map(|node| node.name.to_string()));
    (nodes.count() > 0)
        .then(|| Condition::LackingKinds { nodes, kinds: Names::of(["rules by DNS name".to_owned()]) })
}

/// Returns a warning about service mesh pods in which another process listens on the authorization socket.
fn taken_sockets(policy: &PolicyState, inputs: PolicyInputs<'_>) -> Option<Condition> {
    let taken = policy.proxies().taken_sockets();
    let pods = taken.filter_map(|key| inputs.workloads.endpoint(key)).map(|attached| &attached.endpoint);
    let is_meshed =
        |pod: &&Endpoint| inputs.networks.get(&pod.network).is_some_and(|network| network.service_mesh);
    let pods = Names::of(pods.filter(is_meshed).map(|pod| pod.pod.clone()));
    (pods.count() > 0).then_some(Condition::TakenSocket { pods })
}

/// Returns true if a network enforces policies on bridged pods, or requires encryption. Old releases leave gaps in
/// both: see [`Condition::LackingProtections`].
pub(crate) fn needs_protections(inputs: PolicyInputs<'_>) -> bool {
    let has_bridged_policy =
        inputs.networks.iter().any(|it| it.policy && it.attachment == Attachment::Bridge);
    has_bridged_policy || inputs.networks.encryption() == Encryption::Required
}

/// Returns a warning about nodes whose old release lets packets bypass the policies or encryption that this cluster
/// uses.
fn lacking_protections(inputs: PolicyInputs<'_>) -> Option<Condition> {
    let is_needed = needs_protections(inputs);
    let outdated = inputs.peers.iter().filter(|node| is_needed && !node.supports(Feature::StrayPolicy));
    let nodes = Names::of(outdated.map(|node| node.name.to_string()));
    (nodes.count() > 0).then_some(Condition::LackingProtections { nodes })
}

/// Returns a warning about nodes whose release predates service mesh support. They deny all connections that only
/// request rules allow.
fn lacking_service_mesh(inputs: PolicyInputs<'_>) -> Option<Condition> {
    let outdated = inputs
        .peers
        .iter()
        .filter(|node| !node.supports(Feature::ServiceMesh) && inputs.networks.has_service_mesh());
    let nodes = Names::of(outdated.map(|node| node.name.to_string()));
    (nodes.count() > 0).then_some(Condition::LackingServiceMesh { nodes })
}

fn to_condition(warning: PolicyWarning, is_meshed: bool) -> Option<Condition> {
    Some(match warning {
        PolicyWarning::MissingTier { tier, policies } => {
            Condition::NoTier { tier, policies: Names::of(policies) }
        }
        PolicyWarning::NeedsProxy { policy, rules, .. } if !is_meshed => {
            Condition::IdleCallRules { policy, rules }
        }
        // Every pod that the policy selects has a proxy.
        PolicyWarning::NeedsProxy { pods_without_proxy, .. } if pods_without_proxy.is_empty() => return None,
        PolicyWarning::NeedsProxy { policy, rules, pods_without_proxy } => {
            Condition::UnaskedCallRules { policy, rules, pods: Names::of(pods_without_proxy) }
        }
        PolicyWarning::FailsClosed { policy, rules } => Condition::ClosedRules { policy, rules },
        PolicyWarning::Hazard { object, reason } => Condition::Hazard { object: object.to_string(), reason },
        PolicyWarning::MissingProfile { endpoint, profile } => Condition::NoProfile { endpoint, profile },
    })
}
