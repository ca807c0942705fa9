//! Reports the policies and the objects of Calico that mean something else to Tartan.

use anyhow::Result;
use serde_json::Value;
use tartan_objects::apiserver::read;
use tartan_objects::calico::difference;
use tartan_objects::network::EgressToNode;
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};
use tartan_policy::analysis::OfflineCluster;

use super::installation::Installation;
use super::objects::{full_name, name};
use super::previous::Findings;
use crate::client::kubectl::{Kubectl, NAMESPACE, items, text};

/// The settings of Felix that the migration converts, or checks by itself.
const HANDLED: [&str; 5] = ["vxlanPort", "vxlanVNI", "vxlanMTU", "ipipMode", "defaultEndpointToHostAction"];

/// Returns the objects that agents will read as policies, or as settings of Calico.
pub(super) fn list(cluster: &Kubectl) -> Result<Vec<Value>> {
    let definitions = cluster.run(&["get", "customresourcedefinitions", "--output=name"], &[])?;
    let definitions = String::from_utf8_lossy(&definitions);
    let is_read = |definition: &&str| {
        let (plural, group) = definition.split_once('.').unwrap_or_default();
        ["crd.projectcalico.org", "policy.networking.k8s.io"].contains(&group)
            && ObjectKind::ALL.iter().any(|kind| kind.plural() == plural || kind.words().contains(&plural))
    };
    let mut kinds: Vec<&str> =
        definitions.lines().filter_map(|line| line.rsplit('/').next()).filter(is_read).collect();
    kinds.push("networkpolicies.networking.k8s.io");
    Ok(cluster.list(&[&kinds.join(","), "--all-namespaces"])?)
}

/// Returns true if the cluster has a network policy.
pub(in crate::commands) fn exist(cluster: &Kubectl) -> Result<bool> {
    Ok(list(cluster)?.iter().filter_map(kind_of).any(ObjectKind::is_network_policy))
}

/// Checks the objects of [`list`]. `workloads` are the cluster's Namespaces, Pods and Services.
pub(super) fn check<'a>(
    stored: &[Value],
    workloads: impl Iterator<Item = &'a Value>,
    tartan: Option<&Installation>,
    findings: &mut Findings,
) {
    let has_bgp = tartan.is_none_or(|tartan| tartan.network.bgp.is_some());
    let mut objects = Vec::new();
    for object in stored {
        let Some(kind) = kind_of(object) else { continue };
        let label = format!("{kind} {}", full_name(object));
        if !has_bgp && !matches!(kind, ObjectKind::NetworkPolicy | ObjectKind::Policy(_)) {
            continue;
        }
        match read(kind, object.clone()) {
            Ok(parsed) => objects.push(parsed),
            Err(reason) => findings
                .problems
                .push(format!("Tartan rejects {label}, so pods could lose traffic: {reason}")),
        }
        for filter in items(object, "/spec/filters") {
            if !stored
                .iter()
                .any(|other| kind_of(other) == Some(ObjectKind::BgpFilter) && filter == name(other))
            {
                findings.problems.push(format!(
                    "{label} names the missing BGPFilter {filter}, so Tartan would exchange no routes with it"
                ));
            }
        }
        if kind == PolicyObjectKind::HostEndpoint.into() && text(object, "/spec/interfaceName").is_none() {
            findings.warnings.push(format!("{label} has no interfaceName; its node's move stops unless an interface has one of its expectedIPs"));
        }
        for (key, value) in object.get("spec").and_then(Value::as_object).into_iter().flatten() {
            if !HANDLED.contains(&key.as_str())
                && let Some((_, advice)) = difference(kind, key, value)
            {
                findings
                    .warnings
                    .push(format!("{label}: Tartan ignores {key}, or treats it differently: {advice}"));
            }
            if let Some(secret) = text(value, "/secretKeyRef/name")
                && tartan.is_some_and(|tartan| !tartan.mounts_secret(secret))
            {
                findings.problems.push(format!(
                    "{label} needs the Secret {secret}; copy it to {NAMESPACE}, and install Tartan with --set 'secrets=[{secret}]'"
                ));
            }
        }
    }
    let kinds = [
        ObjectKind::NetworkPolicy,
        PolicyObjectKind::CalicoNetworkPolicy.into(),
        PolicyObjectKind::GlobalNetworkPolicy.into(),
    ];
    if let Some(tartan) = tartan
        && objects.iter().any(|object: &Object| kinds.contains(&object.kind()))
    {
        findings.warnings.extend(lenient_settings(tartan).into_iter().map(String::from));
    }
    objects.extend(workloads.filter_map(|object| read(kind_of(object)?, object.clone()).ok()));
    for warning in
        OfflineCluster::new(&objects).felix_warnings().into_iter().filter(|warning| warning.allows_more)
    {
        findings
            .warnings
            .push(format!("{} allows more than with Felix: {}", warning.object, warning.message));
    }
}

fn kind_of(object: &Value) -> Option<ObjectKind> {
    ObjectKind::of(text(object, "/apiVersion"), text(object, "/kind")?)
}

fn lenient_settings(Installation { network, .. }: &Installation) -> Vec<&'static str> {
    if !network.enforces_policies() {
        return vec![
            "the cluster has policies that neither network enforces; remove `policy: false` afterwards to enforce them",
        ];
    }
    if network.egress_to_node == EgressToNode::Allow {
        return vec![
            "egress policies will not cover a pod's own node, unless the ClusterNetwork has `egressToNode: policy`",
        ];
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn findings(kind: &str, spec: &Value) -> Findings {
        let object = json!({"apiVersion": "crd.projectcalico.org/v1", "kind": kind, "metadata": {"name": "default"}, "spec": spec});
        let mut findings = Findings::default();
        check(&[object], [].iter(), None, &mut findings);
        findings
    }

    #[test]
    fn an_invalid_policy_stops_the_move_and_a_different_meaning_is_reported() {
        assert_eq!(findings("GlobalNetworkPolicy", &json!({"selector": "a =="})).problems.len(), 1);
        let found = findings("HostEndpoint", &json!({"node": "n1", "interfaceName": "*"}));
        assert!(found.problems.is_empty() && found.warnings.concat().contains("allows more"), "{found:?}");
    }

    #[test]
    fn the_objects_that_calico_creates_need_no_warning() {
        let found =
            findings("FelixConfiguration", &json!({"nftablesMode": "Auto", "reportingInterval": "0s"}));
        assert!(found.problems.is_empty() && found.warnings.is_empty(), "{found:?}");
        assert_eq!(
            ObjectKind::of(Some("crd.projectcalico.org/v1"), "IPAMConfig"),
            Some(ObjectKind::IpamConfiguration)
        );
    }
}
