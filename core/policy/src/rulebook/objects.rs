//! Helpers that read endpoints, network sets, tiers and Service references from individual policy objects.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Name, ObjectName};
use tartan_objects::calico::{CalicoRule, HostEndpointSpec, StagedAction};
use tartan_objects::label::Labels;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};

use crate::form::{Endpoint, Kind, NamedPort, PolicyId, Tier};
use crate::mesh::authorization;
use crate::network_sets::NetworkSet;
use crate::ranges::AddressRanges;
use crate::{calico, cluster_policy};

/// Converts a HostEndpoint spec to an [`Endpoint`]. Its addresses are the spec's `expectedIPs`, or the node's addresses
/// if that list is empty. The endpoint is named after the node; callers replace that with the object's name.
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
        addresses: addresses.into(),
        ports: ports.collect(),
        local: is_local,
        profiles: Some(object.profiles.clone()),
        has_proxy: false,
    }
}

/// Returns the ID of the enforced policy that a staged policy would replace.
pub(super) fn enforced_id(staged: &PolicyId) -> PolicyId {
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
    let (spec, namespace) = match object {
        PolicyObject::NetworkSet(set) => (&set.spec, Some(set.metadata.namespace.clone())),
        PolicyObject::GlobalNetworkSet(set) => (&set.spec, None),
        _ => return None,
    };
    Some(NetworkSet {
        namespace,
        labels: Arc::new(object.labels().clone()),
        backends: None,
        ports: Vec::new(),
        addresses: AddressRanges::of(spec.nets.iter().copied()),
        domains: spec.allowed_egress_domains.clone(),
    })
}

/// Returns the name of a policy's tier, or None if the object is not a policy that belongs to a tier.
pub(super) fn tier_of(object: &PolicyObject) -> Option<&str> {
    Some(match object {
        PolicyObject::CalicoNetworkPolicy(policy) => tier_or_default(policy.spec.tier.as_ref()),
        PolicyObject::StagedNetworkPolicy(policy) => tier_or_default(policy.spec.tier.as_ref()),
        PolicyObject::GlobalNetworkPolicy(policy) => tier_or_default(policy.spec.tier.as_ref()),
        PolicyObject::StagedGlobalNetworkPolicy(policy) => tier_or_default(policy.spec.tier.as_ref()),
        PolicyObject::StagedKubernetesNetworkPolicy(_) => Tier::DEFAULT,
        PolicyObject::AuthorizationPolicy(policy) => authorization::tier_of(&policy.spec)?,
        other => cluster_policy::tier_of(other.cluster_policy()?),
    })
}

fn tier_or_default(tier: Option<&Name>) -> &str {
    tier.map_or(Tier::DEFAULT, Name::as_str)
}

/// Returns the Services that an object refers to.
pub(super) fn services_of(object: &PolicyObject) -> BTreeSet<ObjectName> {
    if let PolicyObject::AuthorizationPolicy(policy) = object {
        return authorization::services_of(&policy.spec, &policy.metadata.namespace);
    }
    let (rules, namespace) = rules_of(object);
    calico::services_of(rules, namespace)
}

/// Returns true if the object has a Calico rule that matches HTTP requests.
pub(crate) fn has_http_rules(object: &PolicyObject) -> bool {
    rules_of(object).0.any(|rule| rule.http.is_some())
}

/// Returns an object's Calico rules in both directions, and its namespace.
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
