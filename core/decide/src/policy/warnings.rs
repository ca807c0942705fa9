//! Computes the warnings about policies that `tartan status` shows. They are recomputed at the end of a batch of
//! updates, if they may have changed.

use tartan_model::{Endpoint, Names};
use tartan_objects::object::PolicyObjectKind;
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
        .chain(taken_sockets(policy, inputs))
        .collect()
}

/// Returns the stored warnings, or none until the agent has synced with the store and found its uplink.
pub(crate) fn current(world: &World) -> &[Condition] {
    if world.local.is_ready() { world.policy.warnings() } else { &[] }
}

/// Returns a warning if policies exist, and every network says `policy: false`.
pub(crate) fn unenforced_policies(world: &World) -> Option<Condition> {
    let networks = &world.networks;
    if !world.local.in_sync() || networks.is_empty() || networks.iter().any(|network| network.policy) {
        return None;
    }
    let mut count = world.policy.policies().count();
    for object in world.policy.rulebook().objects() {
        let is_for_hosts =
            object.kind() == PolicyObjectKind::GlobalNetworkPolicy && world.policy.hosts().has_local();
        count += usize::from(ENFORCED_KINDS.contains(&object.kind()) && !is_for_hosts);
    }
    (count > 0).then_some(Condition::IdlePolicies { count })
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
