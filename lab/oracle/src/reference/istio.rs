//! Reference evaluation of Istio's AuthorizationPolicies.

use std::net::IpAddr;

use tartan_model::{Cidr, Name, Verdict};
use tartan_objects::istio::{
    AuthorizationAction, AuthorizationPolicy, AuthorizationRule, Operation, PROXY_LABEL, ROOT_NAMESPACE,
    Source, TRUST_DOMAIN, TargetRef,
};
use tartan_objects::object::PolicyObject;

use super::request::{is_one_of, matches_http_operation, matches_pattern};
use super::tiers::TCP;
use super::{Cluster, Flow, Pod, ProxyView};

/// Returns the verdict of the AuthorizationPolicies for a request to a pod: "If there are any DENY policies that match
/// the request, deny the request. If there are no ALLOW policies for the workload, allow the request. If any of the
/// ALLOW policies match the request, allow the request. Deny the request."
pub(super) fn verdict(cluster: &Cluster, flow: &Flow, proxy_view: ProxyView<'_>) -> Verdict {
    let is_enforced = cluster.service_mesh && flow.protocol == TCP;
    let Some(pod) = cluster.pod_at(flow.to).filter(|_| is_enforced) else { return Verdict::Allow };
    // Istio does not intercept the sidecar's own ports, so its policies do not apply to them.
    let has_sidecar = pod.labels.get(PROXY_LABEL).is_some_and(|proxy| proxy == "istio");
    if has_sidecar && matches!(flow.port, 15020 | 15021 | 15090) {
        return Verdict::Allow;
    }
    let policies_with = |action: AuthorizationAction| {
        let all = cluster.objects.iter().filter_map(|object| match object {
            PolicyObject::AuthorizationPolicy(policy) => Some(policy),
            _ => None,
        });
        let applies = move |policy: &&AuthorizationPolicy| {
            policy.spec.action == action && policy.is_enforced() && cluster.policy_applies_to(policy, pod)
        };
        all.filter(applies).collect::<Vec<_>>()
    };
    let matches = |policies: &[&AuthorizationPolicy]| {
        policies.iter().any(|policy| {
            let matches = |rule: &AuthorizationRule, proxy_view| {
                RuleMatcher { cluster, flow, proxy_view, policy }.matches(rule)
            };
            policy.spec.rules.iter().any(|rule| {
                if proxy_view.serves_all_ports || policy.spec.action == AuthorizationAction::Deny {
                    return matches(rule, proxy_view);
                }
                let mut with_ports = rule.clone();
                with_ports.to.retain(|operation| !operation.ports.is_empty());
                matches(rule, ProxyView::default())
                    || !with_ports.to.is_empty() && matches(&with_ports, proxy_view)
            })
        })
    };
    let allowing = policies_with(AuthorizationAction::Allow);
    let is_denied = matches(&policies_with(AuthorizationAction::Deny));
    if !is_denied && (allowing.is_empty() || matches(&allowing)) { Verdict::Allow } else { Verdict::Deny }
}

impl Cluster {
    /// Returns true if the policy applies to the pod. "The selector will match with workloads in the same namespace as
    /// the authorization policy. If the authorization policy is in the root namespace, the selector will additionally
    /// match with workloads in all namespaces" of the mesh.
    fn policy_applies_to(&self, policy: &AuthorizationPolicy, pod: &Pod) -> bool {
        let (namespace, spec) = (&policy.metadata.namespace, &policy.spec);
        let is_in_scope = match spec.target_refs.as_slice() {
            [] if namespace.as_str() == ROOT_NAMESPACE => self.is_in_mesh(pod),
            [] => pod.name.namespace == *namespace,
            targets => targets.iter().any(|target| self.is_backend(target, namespace, pod)),
        };
        is_in_scope && spec.selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
    }

    /// Returns true if a pod is in the mesh: it has a sidecar, or its labels or its namespace's labels request a
    /// sidecar or ambient mode. A pod can opt out of its namespace's setting.
    fn is_in_mesh(&self, pod: &Pod) -> bool {
        let namespace = self.labels_of(&pod.name.namespace);
        let opts_out = |key: &str, value: &str| pod.labels.get(key).is_some_and(|found| found == value);
        [(&pod.labels, false), (&namespace, true)].into_iter().any(|(labels, is_inherited)| {
            let is = |key: &str, value: &str| labels.get(key).is_some_and(|found| found == value);
            let has_sidecar = is("istio-injection", "enabled")
                || labels.contains_key("istio.io/rev") && !opts_out("sidecar.istio.io/inject", "false")
                || labels.contains_key(PROXY_LABEL);
            let is_ambient = is("istio.io/dataplane-mode", "ambient");
            has_sidecar && !(is_inherited && opts_out("sidecar.istio.io/inject", "false"))
                || is_ambient && !(is_inherited && opts_out("istio.io/dataplane-mode", "none"))
        })
    }

    fn is_backend(&self, target: &TargetRef, namespace: &Name, pod: &Pod) -> bool {
        self.objects.iter().any(|object| match object {
            PolicyObject::Service(service) => {
                let selector = &service.spec.selector;
                target.kind == "Service"
                    && service.metadata.name == target.name
                    && service.metadata.namespace == *namespace
                    && pod.name.namespace == *namespace
                    && !selector.is_empty()
                    && selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
            }
            _ => false,
        })
    }
}

/// A client's identity, taken from its address or its certificate.
#[derive(Clone, Copy)]
struct Client<'a> {
    namespace: &'a Name,
    account: Option<&'a Name>,
}

/// Matches a request against the rules of one policy.
struct RuleMatcher<'a> {
    cluster: &'a Cluster,
    flow: &'a Flow,
    proxy_view: ProxyView<'a>,
    policy: &'a AuthorizationPolicy,
}

impl<'a> RuleMatcher<'a> {
    /// "A match occurs when at least one source, one operation and all conditions matches the request. An empty rule is always
    /// matched."
    fn matches(&self, rule: &AuthorizationRule) -> bool {
        let AuthorizationRule { from, to, when, others } = rule;
        let has_more = !when.is_empty() || [others, &self.policy.spec.others].iter().any(|it| !it.is_empty());
        (from.is_empty() || from.iter().any(|source| self.matches_source(source)))
            && (to.is_empty() || to.iter().any(|operation| self.matches_operation(operation)))
            && (!has_more || self.unknown_matches())
    }

    /// Returns true in a DENY policy, where failing closed means that a condition that cannot be checked counts as
    /// matched.
    fn unknown_matches(&self) -> bool {
        self.policy.spec.action == AuthorizationAction::Deny
    }

    /// "Fields in the source are ANDed together." A client that neither its address nor a certificate identifies has no
    /// name. It satisfies negative conditions such as `notPrincipals`, but no positive ones.
    fn matches_source(&self, source: &Source) -> bool {
        let has = |nets: &[Cidr]| nets.iter().any(|net| net.contains(self.flow.from));
        let by_certificate = self.by_certificate().into_iter().map(Some);
        (source.ip_blocks.is_empty() || has(&source.ip_blocks))
            && !has(&source.not_ip_blocks)
            && (source.others.is_empty() || self.unknown_matches())
            && [self.by_address(self.flow.from)].into_iter().chain(by_certificate).any(|client| {
                let principal = client.and_then(Client::principal).unwrap_or_default();
                let namespace = client.map_or("", |client| client.namespace.as_str());
                let is_account =
                    |pattern: &str| client.is_some_and(|client| self.is_account(pattern, client));
                is_one_of(&source.principals, &source.not_principals, |pattern| {
                    matches_pattern(pattern, &principal)
                }) && is_one_of(&source.namespaces, &source.not_namespaces, |pattern| {
                    matches_pattern(pattern, namespace)
                }) && is_one_of(&source.service_accounts, &source.not_service_accounts, is_account)
            })
    }

    fn by_address(&self, address: IpAddr) -> Option<Client<'a>> {
        let pod = self.cluster.pod_at(address)?;
        Some(Client { namespace: &pod.name.namespace, account: pod.account.as_ref() })
    }

    fn by_certificate(&self) -> Option<Client<'a>> {
        let account =
            self.proxy_view.account.filter(|_| self.cluster.accepts_certificate_from(self.flow.from))?;
        Some(Client { namespace: account.namespace.as_ref()?, account: Some(&account.name) })
    }

    /// Matches a service account given as `NAMESPACE/ACCOUNT`, or as `ACCOUNT` in the policy's namespace.
    fn is_account(&self, pattern: &str, client: Client<'_>) -> bool {
        let own = self.policy.metadata.namespace.as_str();
        let (namespace, account) = pattern.split_once('/').unwrap_or((own, pattern));
        client.namespace.as_str() == namespace && client.account.is_some_and(|it| it.as_str() == account)
    }

    /// "Fields in the operation are ANDed together." Ports are matched against the connection, and all other fields
    /// against the HTTP request.
    fn matches_operation(&self, operation: &Operation) -> bool {
        let Operation { hosts, not_hosts, methods, not_methods, paths, not_paths, ports, not_ports, others } =
            operation;
        let of_http = [hosts, not_hosts, methods, not_methods, paths, not_paths];
        let has_http_condition = of_http.iter().any(|texts| !texts.is_empty());
        let is_request = match self.proxy_view.http {
            Some(request) => matches_http_operation(operation, request, self.unknown_matches()),
            None => !has_http_condition || self.unknown_matches(),
        };
        is_request
            && (ports.is_empty() || ports.contains(&self.flow.port))
            && !not_ports.contains(&self.flow.port)
            && (others.is_empty() || self.unknown_matches())
    }
}

impl Client<'_> {
    /// Returns the principal that the client's certificate has, or would have.
    fn principal(self) -> Option<String> {
        Some(format!("{TRUST_DOMAIN}/ns/{}/sa/{}", self.namespace, self.account?))
    }
}
