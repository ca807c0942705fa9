//! Istio's labels, ports and identities for pods and their proxies, its AuthorizationPolicy, and its routes.

mod authorization;
pub mod routes;
pub mod yaml;

use tartan_model::ObjectName;

use crate::label::{LabelKey, LabelValue, Labels, MAX_LABELS};

pub use authorization::{
    AuthorizationAction, AuthorizationPolicy, AuthorizationPolicyKind, AuthorizationRule, AuthorizationSpec,
    Operation, Others, SecurityVersion, Source, TargetRef,
};

/// The label of pods whose proxy checks requests with the node's agent. The value is `envoy`, or `istio` for Istio's
/// proxy.
pub const PROXY_LABEL: &str = "tartan.dev/proxy";
/// The pod or namespace label that names the waypoint proxy through which incoming requests pass.
pub const USE_WAYPOINT: &str = "istio.io/use-waypoint";
/// The label with the waypoint's namespace, if the waypoint is in a different namespace.
pub const WAYPOINT_NAMESPACE: &str = "istio.io/use-waypoint-namespace";
/// The labels with the name and the namespace of a second waypoint, which gets a share of a Service's connections.
pub const CANARY: &str = "istio.io/use-waypoint-canary";
pub const CANARY_NAMESPACE: &str = "istio.io/use-waypoint-canary-namespace";
/// The label of a waypoint that says which addresses it serves: `service`, `workload` or `all`.
pub const WAYPOINT_FOR: &str = "istio.io/waypoint-for";
/// The agent's name among the extension providers of Istio's mesh configuration.
pub const PROVIDER: &str = "tartan";
/// The label on a gateway's pods that holds the gateway's name.
pub const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";
/// The label key and value that distinguish a waypoint's pods from the pods of other gateways.
pub const MANAGED: (&str, &str) = ("gateway.istio.io/managed", "istio.io-mesh-controller");
/// The value of the label [`MANAGED`] on the pods of Istio's other gateways (Istio, "Kubernetes Gateway API").
pub const GATEWAY_CONTROLLER: &str = "istio.io-gateway-controller";
/// Istio's default root namespace, whose policies apply to the whole mesh.
pub const ROOT_NAMESPACE: &str = "istio-system";
/// Istio's default SPIFFE trust domain.
pub const TRUST_DOMAIN: &str = "cluster.local";
/// The port on which waypoints and pods in ambient mode accept HBONE tunnel connections.
pub const HBONE: u16 = 15008;

/// The values of [`PROXY_LABEL`] that mark a proxy that checks requests with the agent.
const PROXIES: [&str; 2] = ["envoy", ISTIO];
/// The value of [`PROXY_LABEL`] for Istio's proxy.
pub const ISTIO: &str = "istio";
/// The ports of Istio's proxy for merged metrics, health checks and Envoy's metrics. Istio exempts them from its
/// policies.
pub const PROXY_PORTS: [u16; 3] = [15020, 15021, 15090];

/// Returns the service account in a SPIFFE ID (`spiffe://DOMAIN/ns/NAMESPACE/sa/ACCOUNT`), or `None` if the ID is
/// malformed or from another trust domain.
pub fn spiffe_account(uri: &str, domain: &str) -> Option<ObjectName> {
    let path = uri.strip_prefix("spiffe://")?.strip_prefix(domain)?.strip_prefix("/ns/")?;
    let (namespace, account) = path.split_once("/sa/")?;
    Some(ObjectName { namespace: Some(namespace.parse().ok()?), name: account.parse().ok()? })
}

/// Returns true if the labels mark the pod as an instance of a waypoint proxy.
pub fn is_waypoint(labels: &Labels) -> bool {
    let (key, controller) = MANAGED;
    labels.get(key).is_some_and(|value| value.as_str() == controller)
}

/// Returns true if the labels mark a waypoint's pod, or a pod whose proxy checks requests with the agent.
pub fn has_proxy(labels: &Labels) -> bool {
    let is = |key: &str, value: &str| labels.get(key).is_some_and(|found| found.as_str() == value);
    let is_of_waypoint = is_waypoint(labels) && labels.contains_key(GATEWAY_NAME);
    is_of_waypoint || PROXIES.iter().any(|proxy| is(PROXY_LABEL, proxy))
}

/// Sets [`PROXY_LABEL`] to `istio` if the pod has an injected sidecar or is an Istio gateway. An existing value of the
/// label is kept.
pub(crate) fn add_proxy_label(labels: &mut Labels, has_sidecar: bool) {
    let (managed, _) = MANAGED;
    let is_gateway = labels.get(managed).is_some_and(|controller| controller.as_str() == GATEWAY_CONTROLLER);
    if !has_sidecar && !is_gateway {
        return;
    }
    let key = LabelKey::try_from(PROXY_LABEL.to_owned());
    let value = LabelValue::try_from(ISTIO.to_owned());
    if let (Ok(key), Ok(value)) = (key, value)
        && labels.len() < MAX_LABELS
    {
        labels.entry(key).or_insert(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(of: &[(&str, &str)]) -> Labels {
        let label = |(key, value): &(&str, &str)| {
            ((*key).to_owned().try_into().unwrap(), (*value).to_owned().try_into().unwrap())
        };
        of.iter().map(label).collect()
    }

    #[test]
    fn only_valid_spiffe_ids_in_the_trust_domain_name_an_account() {
        let account = |uri: &str| spiffe_account(uri, TRUST_DOMAIN).map(|account| account.to_string());
        assert_eq!(account("spiffe://cluster.local/ns/shop/sa/frontend").as_deref(), Some("shop/frontend"));
        for other in [
            "",
            "shop/frontend",
            "spiffe://cluster.local",
            "spiffe://cluster.local.example.com/ns/shop/sa/frontend",
            "spiffe://example.com/ns/shop/sa/frontend",
            "spiffe://cluster.local/ns/shop/sa/frontend/x",
            "spiffe://cluster.local/ns/shop/sa/",
            "spiffe://cluster.local/ns/shop/sa/Frontend",
            "spiffe://cluster.local/ns/a/b/sa/frontend",
            "spiffe://cluster.local/workload/shop/sa/frontend",
        ] {
            assert_eq!(account(other), None, "{other}");
        }
    }

    #[test]
    fn labels_determine_whether_a_pod_has_a_proxy() {
        let (managed, controller) = MANAGED;
        let cases: [(&[(&str, &str)], bool); 7] = [
            (&[], false),
            (&[(PROXY_LABEL, "envoy")], true),
            (&[(PROXY_LABEL, "istio")], true),
            (&[(PROXY_LABEL, "none")], false),
            (&[(managed, controller), (GATEWAY_NAME, "waypoint")], true),
            (&[(managed, controller)], false),
            (&[(managed, "istio.io-gateway-controller"), (GATEWAY_NAME, "ingress")], false),
        ];
        for (of, expected) in cases {
            assert_eq!(has_proxy(&labels(of)), expected, "{of:?}");
        }
    }

    #[test]
    fn istio_pods_get_the_proxy_label_unless_it_is_already_set() {
        let noted = |of: &[(&str, &str)], has_sidecar: bool| {
            let mut labels = labels(of);
            add_proxy_label(&mut labels, has_sidecar);
            labels.get(PROXY_LABEL).map(|proxy| proxy.as_str().to_owned())
        };
        assert_eq!(noted(&[("app", "web")], true).as_deref(), Some("istio"));
        assert_eq!(noted(&[("app", "web")], false), None);
        assert_eq!(noted(&[(PROXY_LABEL, "none")], true).as_deref(), Some("none"));
        let gateway = (MANAGED.0, GATEWAY_CONTROLLER);
        assert_eq!(noted(&[gateway], false).as_deref(), Some("istio"));
        assert_eq!(noted(&[gateway, (PROXY_LABEL, "none")], false).as_deref(), Some("none"));
        assert_eq!(noted(&[MANAGED], false), None, "pods of waypoints are known by that label");
    }
}
