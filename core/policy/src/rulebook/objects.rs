//! What is read from single objects.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Name, ObjectName};
use tartan_objects::calico::{CalicoRule, HostEndpointSpec, StagedAction};
use tartan_objects::label::Labels;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};

use crate::form::{Endpoint, Kind, NamedPort, PolicyId, Tier};
use crate::network_sets::NetworkSet;
use crate::ranges::AddressRanges;
use crate::{authorization, calico, cluster_policy};

/// A host endpoint as policies see it: its addresses are those that it names, or else those of its node. It has the node's
/// name until it gets that of its object.
pub fn host_endpoint(
    object: &HostEndpointSpec,
    labels: &Labels,
    node: &[IpAddr],
    is_local: bool,
) -> Endpoint {
    let ports = object.ports.iter().map(|port| NamedPort {
        name: port.name.clone(),
        protocol: port.protocol.number(),
        port: port.port,
    });
    let addresses = match object.expected_ips.as_slice() {
        [] => node,
        expected => expected,
    };
    Endpoint {
        namespace: None,
        name: object.node.clone(),
        labels: Arc::new(labels.clone()),
        account: None,
        addresses: addresses.to_vec(),
        ports: ports.collect(),
        local: is_local,
        profiles: Some(object.profiles.clone()),
        has_proxy: false,
    }
}

/// The policy in force whose place a staged one takes.
pub(super) fn in_force(staged: &PolicyId) -> PolicyId {
    let kind = match staged.kind {
        Kind::Object(PolicyObjectKind::StagedNetworkPolicy) => {
            Kind::Object(PolicyObjectKind::CalicoNetworkPolicy)
        }
        Kind::Object(PolicyObjectKind::StagedGlobalNetworkPolicy) => {
            Kind::Object(PolicyObjectKind::GlobalNetworkPolicy)
        }
        Kind::Object(PolicyObjectKind::StagedKubernetesNetworkPolicy) => Kind::NetworkPolicy,
        same => same,
    };
    PolicyId { kind, ..staged.clone() }
}

pub(super) fn takes_effect(action: StagedAction) -> bool {
    matches!(action, StagedAction::Set | StagedAction::Delete)
}

pub(super) fn network_set(object: &PolicyObject) -> Option<NetworkSet> {
    let (nets, namespace) = match object {
        PolicyObject::NetworkSet(set) => (&set.spec.nets, Some(set.metadata.namespace.clone())),
        PolicyObject::GlobalNetworkSet(set) => (&set.spec.nets, None),
        _ => return None,
    };
    Some(NetworkSet {
        namespace,
        labels: Arc::new(object.labels().clone()),
        backends: None,
        ports: Vec::new(),
        addresses: AddressRanges::of(nets.iter().copied()),
    })
}

/// The name of a policy's tier; None if the object is no policy.
pub(super) fn tier_of(object: &PolicyObject) -> Option<&str> {
    Some(match object {
        PolicyObject::CalicoNetworkPolicy(policy) => called(policy.spec.tier.as_ref()),
        PolicyObject::StagedNetworkPolicy(policy) => called(policy.spec.tier.as_ref()),
        PolicyObject::GlobalNetworkPolicy(policy) => called(policy.spec.tier.as_ref()),
        PolicyObject::StagedGlobalNetworkPolicy(policy) => called(policy.spec.tier.as_ref()),
        PolicyObject::StagedKubernetesNetworkPolicy(_) => Tier::DEFAULT,
        PolicyObject::ClusterNetworkPolicy(policy) => cluster_policy::tier_of(&policy.spec),
        PolicyObject::AuthorizationPolicy(policy) => authorization::tier_of(&policy.spec)?,
        _ => return None,
    })
}

fn called(tier: Option<&Name>) -> &str {
    tier.map_or(Tier::DEFAULT, Name::as_str)
}

/// The Services that an object names.
pub(super) fn services_of(object: &PolicyObject) -> BTreeSet<ObjectName> {
    if let PolicyObject::AuthorizationPolicy(policy) = object {
        return authorization::services_of(&policy.spec, &policy.metadata.namespace);
    }
    let (rules, namespace) = rules_of(object);
    calico::services_of(rules, namespace)
}

/// Whether rules of Calico ask about requests.
pub(crate) fn asks_requests(object: &PolicyObject) -> bool {
    rules_of(object).0.any(|rule| rule.http.is_some())
}

/// The rules of an object as Calico writes them, and the namespace that they are in.
fn rules_of(object: &PolicyObject) -> (impl Iterator<Item = &CalicoRule>, Option<&Name>) {
    let (ingress, egress, namespace): (&[CalicoRule], &[CalicoRule], Option<&Name>) = match object {
        PolicyObject::CalicoNetworkPolicy(policy) => {
            (&policy.spec.ingress, &policy.spec.egress, Some(&policy.metadata.namespace))
        }
        PolicyObject::StagedNetworkPolicy(policy) => {
            (&policy.spec.ingress, &policy.spec.egress, Some(&policy.metadata.namespace))
        }
        PolicyObject::GlobalNetworkPolicy(policy) => (&policy.spec.ingress, &policy.spec.egress, None),
        PolicyObject::StagedGlobalNetworkPolicy(policy) => (&policy.spec.ingress, &policy.spec.egress, None),
        PolicyObject::Profile(profile) => (&profile.spec.ingress, &profile.spec.egress, None),
        _ => (&[], &[], None),
    };
    (ingress.iter().chain(egress), namespace)
}
