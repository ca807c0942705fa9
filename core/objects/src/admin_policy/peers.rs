//! Reads the peers of admin policies. Releases 0.1.1 and 0.1.2 of network-policy-api nest the namespace selector one
//! level deeper than later ones, under the same API version.

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use tartan_model::Cidr;

use crate::calico::nets;
use crate::cluster_policy::{WrittenPeer, WrittenPods};
use crate::label::{LabelSelector, Labels, Requirement, WrittenSelector};
use crate::meta::nullable;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Peer {
    namespaces: Option<Namespaces>,
    pods: Option<Pods>,
    #[serde(deserialize_with = "nets")]
    networks: Vec<Cidr>,
    nodes: Option<LabelSelector>,
    #[serde(deserialize_with = "nullable")]
    domain_names: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Namespaces {
    match_labels: Option<Labels>,
    match_expressions: Option<Vec<Requirement>>,
    namespace_selector: Option<LabelSelector>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Pods {
    namespaces: Option<Namespaces>,
    namespace_selector: Option<LabelSelector>,
    #[serde(deserialize_with = "nullable")]
    pod_selector: LabelSelector,
}

const BOTH_FORMS: &str = "a peer has two namespace selectors; remove one";

impl Namespaces {
    fn selector(self) -> Result<LabelSelector, String> {
        match self {
            Namespaces {
                namespace_selector: Some(selector),
                match_labels: None,
                match_expressions: None,
            } => Ok(selector),
            Namespaces { namespace_selector: Some(_), .. } => Err(BOTH_FORMS.into()),
            Namespaces { match_labels, match_expressions, .. } => {
                LabelSelector::try_from(WrittenSelector { match_labels, match_expressions })
                    .map_err(|it| it.to_string())
            }
        }
    }
}

impl Pods {
    fn selectors(self) -> Result<WrittenPods, String> {
        let namespace_selector = match (self.namespaces, self.namespace_selector) {
            (Some(_), Some(_)) => return Err(BOTH_FORMS.into()),
            (Some(namespaces), None) => namespaces.selector()?,
            (None, selector) => selector.unwrap_or_default(),
        };
        Ok(WrittenPods { namespace_selector, pod_selector: self.pod_selector })
    }
}

pub(super) fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<WrittenPeer>, D::Error> {
    let convert = |Peer { namespaces, pods, networks, nodes, domain_names }| {
        let (namespaces, pods) = (namespaces.map(Namespaces::selector), pods.map(Pods::selectors));
        Ok(WrittenPeer {
            namespaces: namespaces.transpose()?,
            pods: pods.transpose()?,
            networks,
            nodes,
            domain_names,
        })
    };
    Vec::deserialize(deserializer)?
        .into_iter()
        .map(convert)
        .collect::<Result<_, String>>()
        .map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use crate::object::{Object, parse};

    fn policy(peer: &str) -> Result<Object, String> {
        let head =
            "apiVersion: policy.networking.k8s.io/v1alpha1, kind: AdminNetworkPolicy, metadata: {name: a}";
        let spec = format!(
            "priority: 1, subject: {{namespaces: {{}}}}, ingress: [{{action: Deny, from: [{peer}]}}]"
        );
        parse("a.yaml", &format!("{{{head}, spec: {{{spec}}}}}"))
            .map(|mut all| all.remove(0))
            .map_err(|it| it.to_string())
    }

    #[test]
    fn the_nested_selector_of_early_releases_is_equivalent() {
        let team = "{matchLabels: {team: a}}";
        for (early, current) in [
            (format!("{{namespaces: {{namespaceSelector: {team}}}}}"), format!("{{namespaces: {team}}}")),
            (
                format!("{{pods: {{namespaces: {{namespaceSelector: {team}}}, podSelector: {{}}}}}}"),
                format!("{{pods: {{namespaceSelector: {team}, podSelector: {{}}}}}}"),
            ),
        ] {
            assert!(policy(&early).unwrap().eq_ignoring_source(&policy(&current).unwrap()), "{early}");
        }
        assert!(policy("{namespaces: {sameLabels: [team]}}").unwrap_err().contains("sameLabels"));
        assert!(policy("{namespaces: {namespaceSelector: {}, matchLabels: {}}}").is_err());
    }
}
