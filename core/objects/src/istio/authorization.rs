//! AuthorizationPolicy of `security.istio.io`: access control for requests in an Istio mesh.
//!
//! Istio's proxies also evaluate these objects, and support all of their keys. Keys that Tartan does not evaluate are
//! therefore stored unchanged, and never cause an object to be rejected.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tartan_model::{Cidr, Name};

use crate::calico::{Checked, Mistake, NamespacedResource, kind, nets};
use crate::meta::nullable;
use crate::policy::MAX_RULES;

/// The values that turn the dry-run annotation on. Istio parses it with Go's `strconv.ParseBool`.
const DRY_RUN: [&str; 6] = ["true", "True", "TRUE", "t", "T", "1"];

kind!(AuthorizationPolicyKind { AuthorizationPolicy });

pub type AuthorizationPolicy =
    NamespacedResource<AuthorizationPolicyKind, AuthorizationSpec, SecurityVersion>;
/// Keys that Tartan stores but does not evaluate, with their values.
pub type Others = BTreeMap<String, Value>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityVersion {
    /// Also accepts `v1beta1`, the version's name before Istio 1.22.
    #[serde(rename = "security.istio.io/v1", alias = "security.istio.io/v1beta1")]
    V1,
}

/// The `spec` of an AuthorizationPolicy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WrittenSpec", into = "WrittenSpec")]
pub struct AuthorizationSpec {
    /// The labels of the selected pods (`selector.matchLabels`). If empty, all pods in the namespace are selected.
    pub selector: BTreeMap<String, String>,
    /// The Gateways and Services that the policy applies to, as an alternative to `selector`.
    pub target_refs: Vec<TargetRef>,
    /// The action for requests that match a rule.
    pub action: AuthorizationAction,
    /// A policy without rules matches no request.
    pub rules: Vec<AuthorizationRule>,
    /// `provider`, and any keys that this release does not know.
    pub others: Others,
}

/// The action for requests that match a policy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum AuthorizationAction {
    /// Allows the request. Once an `ALLOW` policy selects a pod, requests that match no such policy are denied.
    #[default]
    Allow,
    Deny,
    /// Logs the request.
    Audit,
    /// Delegates the decision to an external authorizer.
    Custom,
}

/// A reference to an object that a policy applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetRef {
    /// The API group, which is empty for Kubernetes' core group.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub group: String,
    pub kind: String,
    /// The object's name in the policy's namespace.
    pub name: Name,
}

/// A rule. A request must match one entry of `from`, one entry of `to`, and all entries of `when`. An empty list
/// matches all requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuthorizationRule {
    #[serde(with = "sources", skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<Source>,
    #[serde(with = "operations", skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<Operation>,
    /// Conditions on headers, tokens and other request attributes.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub when: Vec<Value>,
    /// Keys that this release does not know.
    #[serde(flatten)]
    pub others: Others,
}

/// Conditions on the client. Every field that is set must match: one entry of a list, and no entry of a `not_` list.
/// Strings may have a `*` wildcard at one end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Source {
    /// Identities in the client's certificate, as `cluster.local/ns/NAMESPACE/sa/ACCOUNT`.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub principals: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub not_principals: Vec<String>,
    /// Service accounts, as `NAMESPACE/ACCOUNT`, or `ACCOUNT` in the policy's namespace.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub service_accounts: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub not_service_accounts: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub not_namespaces: Vec<String>,
    /// Ranges for the client's IP address.
    #[serde(deserialize_with = "nets", skip_serializing_if = "Vec::is_empty")]
    pub ip_blocks: Vec<Cidr>,
    #[serde(deserialize_with = "nets", skip_serializing_if = "Vec::is_empty")]
    pub not_ip_blocks: Vec<Cidr>,
    /// Conditions that depend on tokens or headers, and keys that this release does not know.
    #[serde(flatten)]
    pub others: Others,
}

/// Conditions on the request. Every field that is set must match: one entry of a list, and no entry of a `not_` list.
/// Strings may have a `*` wildcard at one end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Operation {
    /// Host names, which are matched case-insensitively.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub not_hosts: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub methods: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub not_methods: Vec<String>,
    /// Request paths, in which `{*}` matches one segment and `{**}` matches one or more.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<String>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub not_paths: Vec<String>,
    /// Destination ports on the pod.
    #[serde(with = "ports", skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<u16>,
    #[serde(with = "ports", skip_serializing_if = "Vec::is_empty")]
    pub not_ports: Vec<u16>,
    /// Keys that this release does not know.
    #[serde(flatten)]
    pub others: Others,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct WrittenSpec {
    #[serde(deserialize_with = "nullable", skip_serializing_if = "WorkloadSelector::is_empty")]
    selector: WorkloadSelector,
    /// The older, singular form of `targetRefs`.
    #[serde(skip_serializing)]
    target_ref: Option<TargetRef>,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    target_refs: Vec<TargetRef>,
    #[serde(deserialize_with = "nullable")]
    action: AuthorizationAction,
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    rules: Vec<AuthorizationRule>,
    #[serde(flatten)]
    others: Others,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct WorkloadSelector {
    #[serde(deserialize_with = "nullable")]
    match_labels: BTreeMap<String, String>,
}

impl WorkloadSelector {
    fn is_empty(&self) -> bool {
        self.match_labels.is_empty()
    }
}

impl From<WrittenSpec> for AuthorizationSpec {
    fn from(written: WrittenSpec) -> AuthorizationSpec {
        let WrittenSpec { selector, target_ref, target_refs, action, rules, others } = written;
        AuthorizationSpec {
            selector: selector.match_labels,
            target_refs: target_ref.into_iter().chain(target_refs).collect(),
            action,
            rules,
            others,
        }
    }
}

impl From<AuthorizationSpec> for WrittenSpec {
    fn from(spec: AuthorizationSpec) -> WrittenSpec {
        let AuthorizationSpec { selector, target_refs, action, rules, others } = spec;
        let selector = WorkloadSelector { match_labels: selector };
        WrittenSpec { selector, target_ref: None, target_refs, action, rules, others }
    }
}

/// Defines a serde module for a list whose elements are each wrapped in a key, as in `[{source: {...}}]`.
macro_rules! below_key {
    ($module:ident, $key:ident: $type:ident) => {
        mod $module {
            use serde::{Deserialize, Deserializer, Serialize, Serializer};

            use super::$type;

            #[derive(Serialize, Deserialize)]
            #[serde(deny_unknown_fields)]
            struct Element<T> {
                $key: T,
            }

            pub(super) fn serialize<S: Serializer>(list: &[$type], to: S) -> Result<S::Ok, S::Error> {
                to.collect_seq(list.iter().map(|$key| Element { $key }))
            }

            pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<$type>, D::Error> {
                let list: Option<Vec<Element<$type>>> = Option::deserialize(from)?;
                Ok(list.unwrap_or_default().into_iter().map(|Element { $key }| $key).collect())
            }
        }
    };
}

below_key!(sources, source: Source);
below_key!(operations, operation: Operation);

/// A serde module for port numbers, which Istio writes as strings.
mod ports {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::policy::port_number;
    use crate::written::Whole;

    pub(super) fn serialize<S: Serializer>(ports: &[u16], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(ports.iter().map(ToString::to_string))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u16>, D::Error> {
        let ports: Option<Vec<Whole>> = Option::deserialize(from)?;
        let ports = ports.unwrap_or_default().into_iter().map(|Whole(port)| port_number(port));
        ports.collect::<Result<_, _>>().map_err(D::Error::custom)
    }
}

impl AuthorizationPolicy {
    /// Returns false if the dry-run annotation is set, so that Istio only logs the policy's decisions.
    pub fn is_enforced(&self) -> bool {
        let dry_run = self.metadata.annotations.istio_dry_run.as_deref();
        !dry_run.is_some_and(|dry_run| DRY_RUN.contains(&dry_run))
    }
}

impl AuthorizationRule {
    /// Returns the reason why the rule is invalid, if any. Istio rejects such rules too.
    pub(crate) fn mistake(&self) -> Option<&'static str> {
        if self.from.contains(&Source::default()) {
            Some("a source must not be empty; omit `from` to match all clients")
        } else if self.to.contains(&Operation::default()) {
            Some("an operation must not be empty; omit `to` to match all requests")
        } else if self.from.iter().any(Source::names_accounts_twice) {
            Some("serviceAccounts cannot be combined with principals or namespaces")
        } else {
            None
        }
    }
}

impl Source {
    fn names_accounts_twice(&self) -> bool {
        let has = |lists: &[&Vec<String>]| lists.iter().any(|list| !list.is_empty());
        let names = [&self.principals, &self.not_principals, &self.namespaces, &self.not_namespaces];
        has(&[&self.service_accounts, &self.not_service_accounts]) && has(&names)
    }
}

impl Checked for AuthorizationPolicy {
    fn mistake(&self) -> Mistake {
        let AuthorizationSpec { selector, target_refs, rules, .. } = &self.spec;
        if !selector.is_empty() && !target_refs.is_empty() {
            return Some(("selector", "set either selector or targetRefs, not both".into()));
        }
        if rules.len() > MAX_RULES {
            return Some(("rules", format!("at most {MAX_RULES} rules are allowed; split the policy")));
        }
        let mistake = |(at, rule): (usize, &AuthorizationRule)| {
            Some(("rules", format!("rules[{at}]: {}", rule.mistake()?)))
        };
        rules.iter().enumerate().find_map(mistake)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(written: &Value) -> AuthorizationSpec {
        let spec: AuthorizationSpec = serde_json::from_value(written.clone()).unwrap();
        let again = serde_json::to_value(&spec).unwrap();
        assert_eq!(serde_json::from_value::<AuthorizationSpec>(again).unwrap(), spec, "{written}");
        spec
    }

    #[test]
    fn all_keys_of_a_policy_are_preserved() {
        let principals = ["cluster.local/ns/shop/sa/frontend"];
        let source = json!({"principals": principals, "remoteIpBlocks": ["10.0.0.0/8"]});
        let operation = json!({"methods": ["GET"], "paths": ["/api*"], "ports": ["8080", 8081]});
        let when = json!({"key": "request.headers[x-token]", "values": ["a"]});
        let rule = json!({
            "from": [{"source": source}], "to": [{"operation": operation}], "when": [when], "newer": {"a": 1},
        });
        let written = json!({
            "selector": {"matchLabels": {"app": "web"}}, "action": "DENY", "rules": [rule, {}],
            "provider": {"name": "tartan"},
        });
        let spec = spec(&written);
        assert_eq!((spec.action, spec.selector.len()), (AuthorizationAction::Deny, 1));
        assert_eq!(spec.others["provider"]["name"], "tartan");
        let [rule, every] = spec.rules.as_slice() else { panic!("{spec:?}") };
        assert_eq!(*every, AuthorizationRule::default());
        assert_eq!((rule.when.len(), rule.others["newer"]["a"].as_u64()), (1, Some(1)));
        assert_eq!(rule.from[0].others.keys().collect::<Vec<_>>(), ["remoteIpBlocks"]);
        assert_eq!(rule.to[0].ports, [8080, 8081]);
        assert_eq!(serde_json::to_value(&rule.to[0]).unwrap()["ports"], json!(["8080", "8081"]));
    }

    #[test]
    fn empty_specs_and_both_forms_of_target_ref_are_accepted() {
        assert_eq!(spec(&json!({})), AuthorizationSpec::default());
        let nothing = json!({"selector": null, "action": null, "rules": null});
        assert_eq!(spec(&nothing), AuthorizationSpec::default());
        let target = json!({"kind": "Service", "name": "web"});
        let one = spec(&json!({"targetRef": target}));
        assert_eq!(one, spec(&json!({"targetRefs": [target]})));
        assert_eq!(one.target_refs[0].group, "");
    }

    #[test]
    fn a_dry_run_policy_is_not_enforced() {
        let is_enforced = |annotations: Value| {
            let metadata = json!({"name": "web", "annotations": annotations});
            let version = "security.istio.io/v1beta1";
            let policy = json!({
                "apiVersion": version, "kind": "AuthorizationPolicy", "metadata": metadata, "spec": {},
            });
            serde_json::from_value::<AuthorizationPolicy>(policy).unwrap().is_enforced()
        };
        assert!(is_enforced(json!({})) && is_enforced(json!({"istio.io/dry-run": "false"})));
        assert!(!is_enforced(json!({"istio.io/dry-run": "true"})));
    }

    #[test]
    fn invalid_values_are_rejected() {
        for wrong in [
            json!({"action": "allow"}),
            json!({"rules": [{"from": [{}]}]}),
            json!({"rules": [{"to": [{"operation": {"ports": ["http"]}}]}]}),
            json!({"rules": [{"to": [{"operation": {"ports": ["0"]}}]}]}),
            json!({"rules": [{"from": [{"source": {"ipBlocks": ["web"]}}]}]}),
            json!({"selector": {"matchExpressions": []}}),
        ] {
            assert!(serde_json::from_value::<AuthorizationSpec>(wrong.clone()).is_err(), "{wrong}");
        }
    }
}
