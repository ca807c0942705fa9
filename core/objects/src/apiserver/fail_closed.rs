//! Fail-closed replacements for policies that cannot be parsed, such as those written for a later release. A
//! replacement never allows more than the original.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::read;
use crate::admin_policy::AdminPolicySpec;
use crate::calico::{CalicoRule, METADATA_ANNOTATION};
use crate::cluster_policy::ClusterPolicySpec;
use crate::erased;
use crate::istio::AuthorizationRule;
use crate::object::{Object, ObjectKind, PolicyObject, PolicyObjectKind};
use crate::policy::Direction;

const LISTS: [(&str, Direction); 2] = [("ingress", Direction::Ingress), ("egress", Direction::Egress)];

/// Returns a fail-closed replacement for an object with a rule that cannot be parsed. In Calico's kinds, such a `Deny`
/// or `Pass` rule is replaced by one that denies everything, and such an `Allow` or `Log` rule by one that matches
/// nothing.
///
/// Returns `None` if another part, such as the selector, cannot be parsed, because the affected endpoints are then
/// unknown.
pub fn fail_closed_object(kind: PolicyObjectKind, value: &Value) -> Option<PolicyObject> {
    let mut value = value.clone();
    // The annotation may be the invalid part. The object then keeps its own labels.
    if let Some(annotations) = value.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.remove(METADATA_ANNOTATION);
    }
    let spec = value.get_mut("spec")?;
    match kind {
        PolicyObjectKind::CalicoNetworkPolicy
        | PolicyObjectKind::GlobalNetworkPolicy
        | PolicyObjectKind::StagedNetworkPolicy
        | PolicyObjectKind::StagedGlobalNetworkPolicy
        | PolicyObjectKind::Profile => close_calico_rules(spec),
        PolicyObjectKind::ClusterNetworkPolicy => {
            close_cluster_rules::<ClusterPolicySpec>(spec, &json!({"tier": "Admin"}))
        }
        PolicyObjectKind::AdminNetworkPolicy | PolicyObjectKind::BaselineAdminNetworkPolicy => {
            close_cluster_rules::<AdminPolicySpec>(spec, &json!({}));
        }
        PolicyObjectKind::AuthorizationPolicy => close_istio_rules(spec),
        PolicyObjectKind::NetworkSet
        | PolicyObjectKind::GlobalNetworkSet
        | PolicyObjectKind::HostEndpoint => {}
        _ => return None,
    }
    match read(ObjectKind::Policy(kind), value) {
        Ok(Object::Policy(object)) => Some(object),
        _ => None,
    }
}

/// Replaces each unparsable rule. Dropping one could change the directions of a policy without `types`.
fn close_calico_rules(spec: &mut Value) {
    for (key, direction) in LISTS {
        for rule in spec.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten() {
            let parsed: Result<CalicoRule, _> = erased::read(&*rule);
            if parsed.is_ok_and(|rule| rule.mistake(direction).is_none()) {
                continue;
            }
            *rule = match rule.get("action").and_then(Value::as_str) {
                Some("Allow" | "Log") => json!({"action": "Allow", "source": {"selector": "!all()"}}),
                _ => json!({"action": "Deny"}),
            };
        }
    }
}

/// Replaces each unparsable rule with one that has the same action and an unknown peer. `required` has the additional
/// keys that `Spec` needs in order to parse.
fn close_cluster_rules<Spec: DeserializeOwned>(spec: &mut Value, required: &Value) {
    for (key, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get_mut(key).and_then(Value::as_array_mut).into_iter().flatten() {
            let common =
                [("priority", json!(0)), ("subject", json!({"namespaces": {}})), (key, json!([rule]))];
            let mut alone = required.as_object().cloned().unwrap_or_default();
            alone.extend(common.map(|(key, value)| (key.to_owned(), value)));
            if erased::read::<Spec, _>(Value::Object(alone)).is_err() {
                *rule = json!({"action": rule.get("action"), peers: [{}]});
            }
        }
    }
}

/// Moves each invalid Istio rule under an unknown key, so that it counts as a condition that Tartan cannot evaluate.
fn close_istio_rules(spec: &mut Value) {
    for rule in spec.get_mut("rules").and_then(Value::as_array_mut).into_iter().flatten() {
        let read: Result<AuthorizationRule, _> = erased::read(&*rule);
        if !read.is_ok_and(|rule| rule.mistake().is_none()) {
            *rule = json!({"notUnderstood": rule.take()});
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calico::RuleAction;
    use crate::cluster_policy::ClusterPeer;

    #[test]
    fn unparsable_calico_rules_allow_nothing() {
        let rule = |action: &str| json!({"action": action, "source": {"fromTheFuture": 1}});
        let rules = json!([rule("Allow"), rule("Pass"), rule("Log"), {"action": "Allow"}, rule("Deny")]);
        let policy = |spec: Value| {
            let object = json!({"metadata": {"name": "p"}, "spec": spec});
            assert!(read(ObjectKind::Policy(PolicyObjectKind::GlobalNetworkPolicy), object.clone()).is_err());
            match fail_closed_object(PolicyObjectKind::GlobalNetworkPolicy, &object) {
                Some(PolicyObject::GlobalNetworkPolicy(policy)) => Some(policy.spec),
                _ => None,
            }
        };
        let spec = policy(json!({"ingress": rules})).unwrap();
        let nothing = json!({"action": "Allow", "source": {"selector": "!all()"}});
        let deny = json!({"action": "Deny"});
        assert_eq!(json!(spec.ingress), json!([nothing, deny, nothing, {"action": "Allow"}, deny]));
        let spec = policy(json!({"egress": [rule("Allow")]})).unwrap();
        assert_eq!(spec.types, [Direction::Egress], "it still isolates");
        assert_eq!(policy(json!({"selector": "app ~ 'web'", "ingress": []})), None);
    }

    #[test]
    fn a_set_with_an_invalid_annotation_keeps_its_own_labels() {
        let metadata =
            json!({"name": "s", "labels": {"list": "blocked"}, "annotations": {METADATA_ANNOTATION: "{"}});
        let (kind, object) = (PolicyObjectKind::GlobalNetworkSet, json!({"metadata": metadata, "spec": {}}));
        assert!(read(kind.into(), object.clone()).is_err());
        assert_eq!(json!(fail_closed_object(kind, &object).unwrap().labels()), json!({"list": "blocked"}));
    }

    #[test]
    fn unparsable_cluster_policy_rules_get_an_unknown_peer() {
        let rules = json!([
            {"action": "Pass", "from": [{"services": {"name": "web"}}]},
            {"action": "Accept", "from": [{"namespaces": {}}]},
        ]);
        let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": rules});
        let object = json!({"metadata": {"name": "p"}, "spec": spec});
        let closed = fail_closed_object(PolicyObjectKind::ClusterNetworkPolicy, &object);
        let Some(PolicyObject::ClusterNetworkPolicy(policy)) = closed else { panic!("{closed:?}") };
        let [first, second] = policy.spec.ingress.as_slice() else { panic!() };
        assert_eq!((first.action, first.peers.as_slice()), (RuleAction::Pass, &[ClusterPeer::Unknown][..]));
        assert!(matches!(second.peers[..], [ClusterPeer::Subject(_)]));
    }

    #[test]
    fn invalid_istio_rules_are_kept_under_an_unknown_key() {
        let blocks = json!({"source": {"ipBlocks": ["web"]}});
        let rules = json!([{"from": [blocks]}, {"to": [{"operation": {}}]}, {"to": null}]);
        let object = json!({"metadata": {"name": "p"}, "spec": {"action": "DENY", "rules": rules}});
        let closed = fail_closed_object(PolicyObjectKind::AuthorizationPolicy, &object);
        let Some(PolicyObject::AuthorizationPolicy(policy)) = closed else { panic!("{closed:?}") };
        let others: Vec<usize> = policy.spec.rules.iter().map(|rule| rule.others.len()).collect();
        assert_eq!(others, [1, 1, 0]);
    }
}
