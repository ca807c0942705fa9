//! Lint checks for objects that Tartan does not enforce itself.

use serde_json::{Map, Value};
use tartan_api::verb::LintRow;
use tartan_objects::istio::ROOT_NAMESPACE;
use tartan_objects::meta::Source;

use super::mesh_settings::name;
use crate::input::kinds;

/// Returns a finding for each policy of a kind that is not enforced.
pub(super) fn unenforced(documents: &[(Value, Source)]) -> Vec<LintRow> {
    let row = |(document, source): &(Value, Source)| {
        let advice = kinds::replacement(text(document, "/apiVersion"), text(document, "/kind")?)?;
        let message = format!("Tartan does not enforce this kind: {advice}");
        Some(LintRow {
            code: "KindNotEnforced".into(),
            rule: name(document, source)?,
            message,
            fixes: Vec::new(),
        })
    };
    documents.iter().filter_map(row).collect()
}

/// Returns a finding for each Istio AuthorizationPolicy with action CUSTOM that gives a pod a second authorization provider.
/// Istio allows only one provider per pod, and denies every request that either policy matches.
pub(super) fn second_authorizers(documents: &[(Value, Source)]) -> Vec<LintRow> {
    let policies: Vec<(CustomPolicy<'_>, &Source)> =
        documents.iter().filter_map(|(it, source)| Some((CustomPolicy::of(it)?, source))).collect();
    let pods: Vec<Scope<'_>> = documents.iter().filter_map(|(it, _)| Scope::of_pods(it)).collect();
    let row = |(number, (policy, source)): (usize, &(CustomPolicy<'_>, &Source))| {
        let mut earlier = policies.iter().take(number).map(|(other, _)| other);
        let other =
            earlier.find(|other| other.provider != policy.provider && other.overlaps(policy, &pods))?;
        let message = format!(
            "pods get the authorization provider {:?} from this policy and {:?} from the policy {:?}; Istio allows one, and \
             denies requests that both policies match; narrow a selector so that each pod has one provider",
            policy.provider,
            other.provider,
            text(other.document, "/metadata/name").unwrap_or_default()
        );
        Some(LintRow {
            code: "TwoAuthorizers".into(),
            rule: name(policy.document, source)?,
            message,
            fixes: Vec::new(),
        })
    };
    policies.iter().enumerate().filter_map(row).collect()
}

/// An Istio AuthorizationPolicy with action CUSTOM, which delegates decisions to an external authorizer.
struct CustomPolicy<'a> {
    document: &'a Value,
    provider: &'a str,
    scope: Scope<'a>,
    /// The Gateways and Services that the policy targets through `targetRef` or `targetRefs`, instead of a selector.
    targets: Vec<&'a Value>,
}

/// A set of pods, selected by labels in one namespace, or in all namespaces if `namespace` is `None`.
struct Scope<'a> {
    namespace: Option<&'a str>,
    labels: Option<&'a Map<String, Value>>,
}

impl<'a> CustomPolicy<'a> {
    fn of(document: &'a Value) -> Option<CustomPolicy<'a>> {
        if text(document, "/kind")? != "AuthorizationPolicy" || text(document, "/spec/action")? != "CUSTOM" {
            return None;
        }
        let listed = document.pointer("/spec/targetRefs").and_then(Value::as_array).into_iter().flatten();
        let scope = Scope {
            namespace: Some(namespace(document)).filter(|namespace| *namespace != ROOT_NAMESPACE),
            labels: document.pointer("/spec/selector/matchLabels").and_then(Value::as_object),
        };
        let targets = listed.chain(document.pointer("/spec/targetRef")).collect();
        Some(CustomPolicy { document, provider: text(document, "/spec/provider/name")?, scope, targets })
    }

    /// Returns true if both policies certainly apply to the same pod or target.
    fn overlaps(&self, other: &CustomPolicy<'_>, pods: &[Scope<'_>]) -> bool {
        if !self.targets.is_empty() && !other.targets.is_empty() {
            let is_shared = self.targets.iter().any(|target| other.targets.contains(target));
            return is_shared && self.scope.namespace == other.scope.namespace;
        }
        // The labels of a target's pods are unknown, so only a policy without targets can be shown to cover a scope.
        let covers = |one: &CustomPolicy<'_>, scope| one.targets.is_empty() && one.scope.covers(scope);
        covers(self, &other.scope)
            || covers(other, &self.scope)
            || pods.iter().any(|pod| covers(self, pod) && covers(other, pod))
    }
}

impl<'a> Scope<'a> {
    /// Returns the namespace and labels of a Pod, or of a workload's pod template.
    fn of_pods(document: &'a Value) -> Option<Scope<'a>> {
        let is_pod = text(document, "/kind")? == "Pod";
        let labels =
            document.pointer(if is_pod { "/metadata/labels" } else { "/spec/template/metadata/labels" })?;
        Some(Scope { namespace: Some(namespace(document)), labels: labels.as_object() })
    }

    fn covers(&self, other: &Scope<'_>) -> bool {
        let has = |(key, value): (&String, &Value)| other.labels.and_then(|it| it.get(key)) == Some(value);
        (self.namespace.is_none() || self.namespace == other.namespace)
            && self.labels.into_iter().flatten().all(has)
    }
}

fn namespace(document: &Value) -> &str {
    text(document, "/metadata/namespace").unwrap_or("default")
}

fn text<'a>(document: &'a Value, pointer: &str) -> Option<&'a str> {
    document.pointer(pointer)?.as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn policy(namespace: &str, provider: &str, labels: &Value) -> Value {
        json!({"kind": "AuthorizationPolicy", "metadata": {"name": provider, "namespace": namespace},
            "spec": {"action": "CUSTOM", "provider": {"name": provider}, "selector": {"matchLabels": labels}}})
    }

    #[test]
    fn two_providers_are_found_only_where_they_share_a_pod() {
        let count = |documents: &[&Value]| {
            let placed: Vec<_> =
                documents.iter().map(|it| ((*it).clone(), Source::new("a.yaml", 1))).collect();
            second_authorizers(&placed).len()
        };
        let everywhere = policy(ROOT_NAMESPACE, "tartan", &json!({}));
        let gateway = policy("edge", "oauth", &json!({"app": "gateway"}));
        let public = policy("edge", "opa", &json!({"zone": "public"}));
        let pod = json!({"kind": "Pod", "metadata": {"namespace": "edge", "labels": {"app": "gateway", "zone": "public"}}});
        assert_eq!(count(&[&everywhere, &gateway]), 1);
        assert_eq!(count(&[&gateway, &public, &pod]), 1);
        assert_eq!(count(&[&gateway, &public]), 0);
        assert_eq!(count(&[&gateway, &policy("shop", "opa", &json!({}))]), 0);
        assert_eq!(count(&[&everywhere, &policy("edge", "tartan", &json!({}))]), 0);
    }
}
