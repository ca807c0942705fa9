//! Evaluates the policies of a connection's two ends, and names their rules. `explain`, `denied` and the flow log share this.

use tartan_api::explain::{RuleName, SourceLocation};
use tartan_model::{ObjectName, PolicyName, Verdict};
use tartan_objects::meta::Annotations;
use tartan_objects::object::PolicyObject;
use tartan_policy::explain::Explanation;
use tartan_policy::form::{Kind, PolicyId};

use crate::World;
use crate::query::evaluation::Attempt;
use crate::query::topology::Topology;

/// Evaluates the client's egress policies and the server's ingress policies.
pub(crate) fn of_both_ends(
    world: &World,
    topology: &impl Topology,
    attempt @ Attempt { flow, names, .. }: &Attempt<'_>,
) -> Explanation {
    let (mut all, journey) = (Explanation::allowed(), attempt.journey(world));
    for side in topology.evaluated_directions(flow).0 {
        if all.verdict == Verdict::Allow {
            all.append(journey.explain_side(&topology.flow_at(side, flow), side, names));
        }
    }
    all
}

pub(crate) fn rule_name(world: &World, id: &PolicyId, index: Option<usize>) -> RuleName {
    let (namespace, name) = (id.namespace.clone(), id.name.clone());
    let (kind, api_version, annotations) = match id.kind {
        Kind::NetworkPolicy => {
            let in_namespace = |namespace| PolicyName { namespace, name: name.clone() };
            let policy =
                namespace.clone().map(in_namespace).and_then(|name| world.policy.network_policy(&name));
            ("NetworkPolicy", None, policy.map(|policy| &policy.metadata.annotations))
        }
        Kind::Object(kind) => {
            let full_name = ObjectName { namespace: namespace.clone(), name: name.clone() };
            let object = world.policy.object(kind, &full_name);
            let annotations = object.and_then(|object| annotations_of(object));
            (kind.kind(), Some(kind.api_version().to_owned()), annotations)
        }
        Kind::Waypoint => ("Gateway", Some("gateway.networking.k8s.io/v1".to_owned()), None),
    };
    let source =
        annotations.and_then(|annotations| annotations.applied_from.as_ref()).map(SourceLocation::from);
    RuleName { kind: kind.into(), api_version, namespace, name, index, source }
}

/// Returns the annotations of a policy object, for the kinds that can decide a verdict.
fn annotations_of(object: &PolicyObject) -> Option<&Annotations> {
    Some(match object {
        PolicyObject::CalicoNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::GlobalNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::StagedNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::StagedGlobalNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::StagedKubernetesNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::ClusterNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::AdminNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::BaselineAdminNetworkPolicy(object) => &object.metadata.annotations,
        PolicyObject::AuthorizationPolicy(object) => &object.metadata.annotations,
        PolicyObject::HostEndpoint(object) => &object.metadata.annotations,
        PolicyObject::Profile(object) => &object.metadata.annotations,
        _ => return None,
    })
}
