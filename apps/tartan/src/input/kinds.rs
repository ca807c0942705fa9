//! Kinds that Tartan does not read, but must not skip silently: misspelled kinds, and policies of other products.

use tartan_objects::object::{ObjectKind, PolicyObjectKind};

const USE_POLICY: &str =
    "write it as a NetworkPolicy (networking.k8s.io/v1), or as a GlobalNetworkPolicy (projectcalico.org/v3)";
const USE_AUTHORIZATION: &str =
    "this kind belongs to another product; Tartan enforces only Istio's AuthorizationPolicy";

/// Kinds that restrict traffic in other products: the suffix of the API group, the suffix of the kind, and advice on what to
/// use instead.
const RESTRICTING: [(&str, &str, &str); 8] = [
    // The API of Calico 2.
    ("", "policy", USE_POLICY),
    ("", "NetworkPolicy", USE_POLICY),
    ("cilium.io", "EgressGatewayPolicy", "write it as an EgressGateway (tartan.dev/v1alpha1)"),
    ("projectcalico.org", "Policy", USE_POLICY),
    (
        "projectcalico.org",
        "GlobalThreatFeed",
        "list the addresses in a GlobalNetworkSet, and deny that set in a policy",
    ),
    ("k8s.ovn.org", "EgressFirewall", USE_POLICY),
    ("kubeovn.io", "SecurityGroup", USE_POLICY),
    ("", "AuthorizationPolicy", USE_AUTHORIZATION),
];

/// Real kinds with names that look like typing mistakes.
const LOOKALIKES: [&str; 1] = ["BFDConfiguration"];

/// Returns the replacement for a policy kind that Tartan does not enforce; None if the kind is no such policy.
pub(crate) fn replacement(api_version: Option<&str>, kind: &str) -> Option<&'static str> {
    if ObjectKind::of(api_version, kind).is_some() {
        return None;
    }
    let group = group(api_version.unwrap_or_default());
    let fits = |(of, end, _): &&(&str, &str, &str)| group.ends_with(of) && kind.ends_with(end);
    RESTRICTING.iter().find(fits).map(|(.., advice)| *advice)
}

pub(crate) fn is_openshift_template(api_version: Option<&str>, kind: &str) -> bool {
    kind == "Template" && ["", "template.openshift.io"].contains(&group(api_version.unwrap_or_default()))
}

/// Returns the argument of `tartan import` that converts another product's network settings of this kind.
pub(crate) fn importer(api_version: Option<&str>, kind: &str) -> Option<&'static str> {
    match (group(api_version?), kind) {
        ("operator.tigera.io", "Installation") => Some("calico"),
        ("metallb.io", _) => Some("metallb"),
        _ => None,
    }
}

/// Returns the known kind that an unknown kind is probably a misspelling of. Both the name and the API group must equal those
/// of the known kind, or differ only by a typing mistake.
pub(crate) fn misspelling_of(api_version: Option<&str>, kind: &str) -> Option<ObjectKind> {
    if LOOKALIKES.contains(&kind) {
        return None;
    }
    let written = kind.to_ascii_lowercase();
    // These come from adding or removing the word `Staged` by hand.
    match (written.as_str(), api_version.map(group)) {
        ("stagednetworkpolicy" | "stagedkubernetesnetworkpolicy", Some("networking.k8s.io")) => {
            return Some(ObjectKind::Policy(PolicyObjectKind::StagedKubernetesNetworkPolicy));
        }
        ("kubernetesnetworkpolicy", _) => return Some(ObjectKind::NetworkPolicy),
        _ => {}
    }
    let written = written.strip_suffix("list").unwrap_or(&written).to_owned();
    let distance = |known: &ObjectKind| {
        let name = known.to_string().to_ascii_lowercase();
        let own = group(known.api_version());
        // Short names allow fewer edits, or unrelated kinds would match.
        let allowed = (name.len() / 4).min(3);
        let is_of_group = api_version.is_none_or(|version| {
            let other = group(version).trim_start_matches("crd.");
            let is_policy = name.ends_with("policy");
            // Users often give a policy the core `apiVersion` (`v1`), or omit it.
            other == own
                || !own.is_empty() && is_close(other, own, 2)
                || is_policy
                    && (own.starts_with(other)
                        || is_close(other, own, 3)
                        || other.ends_with(".istio.io") && own.ends_with(".istio.io"))
        });
        (is_of_group && (is_close(&written, &name, allowed) || known.words().contains(&written.as_str())))
            .then(|| strsim::osa_distance(&written, &name))
    };
    let candidates = ObjectKind::ALL.into_iter().filter_map(|known| Some((distance(&known)?, known)));
    candidates.min_by_key(|(distance, _)| *distance).map(|(_, known)| known)
}

fn is_close(one: &str, other: &str, allowed: usize) -> bool {
    one.len().abs_diff(other.len()) <= allowed && strsim::osa_distance(one, other) <= allowed
}

/// Returns the API group of an `apiVersion`, or an empty string for the core group.
fn group(api_version: &str) -> &str {
    match api_version.split_once('/') {
        Some((group, _)) => group,
        None if api_version.contains('.') => api_version,
        None => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_are_distinguished_from_kinds_of_other_programs() {
        let meant = |version: &str, kind: &str| misspelling_of(Some(version), kind).map(|it| it.to_string());
        for (version, kind, expected) in [
            ("networking.k8s.io/v1", "NetworkPolcy", "NetworkPolicy"),
            ("networking.k8s.io/v1", "networkpolicy", "NetworkPolicy"),
            ("networking.k8s.io/v1", "NetworkPolicies", "NetworkPolicy"),
            ("networking.k8.io/v1", "NetworkPolicy", "NetworkPolicy"),
            ("v1", "NetworkPolicy", "NetworkPolicy"),
            ("networking.k8s.io/v1", "StagedNetworkPolicy", "StagedKubernetesNetworkPolicy"),
            ("projectcalico.org/v3", "KubernetesNetworkPolicy", "NetworkPolicy"),
            ("projectcalico.org/v3", "IPPOOLLIST", "IPPool"),
            ("network.k8s.io/v1", "NetPol", "NetworkPolicy"),
            ("projectcalco.org/v3", "HostEndpoint", "HostEndpoint"),
            ("networking.istio.io/v1", "AuthorizationPolicy", "AuthorizationPolicy"),
            ("crd.projectcalico.org/v1", "GlobalNetwokPolicy", "GlobalNetworkPolicy"),
            ("projectcalico.org/v3", "HostEndpiont", "HostEndpoint"),
            ("security.istio.io/v1", "AuthorisationPolicy", "AuthorizationPolicy"),
        ] {
            assert_eq!(meant(version, kind).as_deref(), Some(expected), "{version} {kind}");
        }
        for (version, kind) in [
            ("v1", "Node"),
            ("v1", "Secret"),
            ("projectcalico.org/v3", "BFDConfiguration"),
            ("serving.knative.dev/v1", "Service"),
            ("networking.k8s.io/v1", "Ingress"),
            ("crd.antrea.io/v1beta1", "NetworkPolicy"),
            ("crd.projectcalico.org/v1", "IPAMBlock"),
            ("crd.projectcalico.org/v1", "ClusterInformation"),
        ] {
            assert_eq!(meant(version, kind), None, "{version} {kind}");
        }
    }

    #[test]
    fn policies_of_other_products_have_a_replacement() {
        let advice = |version: &str, kind: &str| replacement(Some(version), kind);
        assert_eq!(advice("policy.networking.k8s.io/v1alpha1", "BaselineAdminNetworkPolicy"), None);
        assert_eq!(advice("cilium.io/v2", "CiliumClusterwideNetworkPolicy"), Some(USE_POLICY));
        assert!(
            advice("cilium.io/v2", "CiliumEgressGatewayPolicy")
                .is_some_and(|it| it.contains("an EgressGateway"))
        );
        assert_eq!(advice("extensions/v1beta1", "NetworkPolicy"), Some(USE_POLICY));
        assert_eq!(advice("networking.k8s.io/v1", "NetworkPolicy"), None);
        assert_eq!(advice("apps/v1", "Deployment"), None);
    }
}
