//! AuthorizationPolicies of Istio.

use std::net::IpAddr;

use tartan_model::{Cidr, Name, Verdict};
use tartan_objects::istio::{
    AuthorizationAction, AuthorizationPolicy, AuthorizationRule, Operation, PROXY_LABEL, ROOT_NAMESPACE,
    Source, TRUST_DOMAIN, TargetRef,
};
use tartan_objects::object::PolicyObject;

use super::request::{fits, is_one_of, is_operation};
use super::tiers::TCP;
use super::{Call, Cluster, Flow, Pod};

/// What they say of a call to a pod: "If there are any DENY policies that match the request, deny the request. If there are no
/// ALLOW policies for the workload, allow the request. If any of the ALLOW policies match the request, allow the request. Deny
/// the request."
pub(super) fn verdict(cluster: &Cluster, flow: &Flow, call: Call<'_>) -> Verdict {
    let is_judged = cluster.service_mesh && flow.protocol == TCP;
    let Some(pod) = cluster.pod_at(flow.to).filter(|_| is_judged) else { return Verdict::Allow };
    // The sidecar's own ports are not redirected to it.
    let has_sidecar = pod.labels.get(PROXY_LABEL).is_some_and(|proxy| proxy == "istio");
    if has_sidecar && matches!(flow.port, 15020 | 15021 | 15090) {
        return Verdict::Allow;
    }
    let about = |action: AuthorizationAction| {
        let all = cluster.objects.iter().filter_map(|object| match object {
            PolicyObject::AuthorizationPolicy(policy) => Some(policy),
            _ => None,
        });
        let is_about = move |policy: &&AuthorizationPolicy| {
            policy.spec.action == action && policy.is_enforced() && cluster.is_authorized_by(policy, pod)
        };
        all.filter(is_about).collect::<Vec<_>>()
    };
    let matches = |policies: &[&AuthorizationPolicy]| {
        policies.iter().any(|policy| {
            let question = Question { cluster, flow, call, policy };
            policy.spec.rules.iter().any(|rule| question.matches(rule))
        })
    };
    let allowing = about(AuthorizationAction::Allow);
    let is_denied = matches(&about(AuthorizationAction::Deny));
    if !is_denied && (allowing.is_empty() || matches(&allowing)) { Verdict::Allow } else { Verdict::Deny }
}

impl Cluster {
    /// "The selector will match with workloads in the same namespace as the authorization policy. If the authorization policy is
    /// in the root namespace, the selector will additionally match with workloads in all namespaces" of the mesh.
    fn is_authorized_by(&self, policy: &AuthorizationPolicy, pod: &Pod) -> bool {
        let (namespace, spec) = (&policy.metadata.namespace, &policy.spec);
        let is_in_scope = match spec.target_refs.as_slice() {
            [] if namespace.as_str() == ROOT_NAMESPACE => self.is_of_mesh(pod),
            [] => pod.name.namespace == *namespace,
            targets => targets.iter().any(|target| self.is_behind(target, namespace, pod)),
        };
        is_in_scope && spec.selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
    }

    /// Whether Istio has injected a proxy into a pod, or was asked to. A pod may stay out of what its namespace asks for.
    fn is_of_mesh(&self, pod: &Pod) -> bool {
        let namespace = self.labels_of(&pod.name.namespace);
        let stays_out = |key: &str, value: &str| pod.labels.get(key).is_some_and(|found| found == value);
        [(&pod.labels, false), (&namespace, true)].into_iter().any(|(labels, is_inherited)| {
            let is = |key: &str, value: &str| labels.get(key).is_some_and(|found| found == value);
            let has_sidecar = is("istio-injection", "enabled")
                || labels.contains_key("istio.io/rev") && !stays_out("sidecar.istio.io/inject", "false")
                || labels.contains_key(PROXY_LABEL);
            let is_ambient = is("istio.io/dataplane-mode", "ambient");
            has_sidecar && !(is_inherited && stays_out("sidecar.istio.io/inject", "false"))
                || is_ambient && !(is_inherited && stays_out("istio.io/dataplane-mode", "none"))
        })
    }

    fn is_behind(&self, target: &TargetRef, namespace: &Name, pod: &Pod) -> bool {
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

/// A client, as far as it is known.
#[derive(Clone, Copy)]
struct Client<'a> {
    namespace: &'a Name,
    account: Option<&'a Name>,
}

/// What a call asks the rules of a policy.
struct Question<'a> {
    cluster: &'a Cluster,
    flow: &'a Flow,
    call: Call<'a>,
    policy: &'a AuthorizationPolicy,
}

impl<'a> Question<'a> {
    /// "A match occurs when at least one source, one operation and all conditions matches the request. An empty rule is always
    /// matched."
    fn matches(&self, rule: &AuthorizationRule) -> bool {
        let AuthorizationRule { from, to, when, others } = rule;
        let has_more = !when.is_empty() || [others, &self.policy.spec.others].iter().any(|it| !it.is_empty());
        (from.is_empty() || from.iter().any(|source| self.is_from(source)))
            && (to.is_empty() || to.iter().any(|operation| self.is_to(operation)))
            && (!has_more || self.is_strict())
    }

    /// Whether it is strict to take for true what nobody here sees.
    fn is_strict(&self) -> bool {
        self.policy.spec.action == AuthorizationAction::Deny
    }

    /// "Fields in the source are ANDed together." Whom neither an address nor a certificate tells has no name, so it fits only
    /// what names are excluded by.
    fn is_from(&self, source: &Source) -> bool {
        let has = |nets: &[Cidr]| nets.iter().any(|net| net.contains(self.flow.from));
        let by_certificate = self.by_certificate().into_iter().map(Some);
        (source.ip_blocks.is_empty() || has(&source.ip_blocks))
            && !has(&source.not_ip_blocks)
            && (source.others.is_empty() || self.is_strict())
            && [self.by_address(self.flow.from)].into_iter().chain(by_certificate).any(|client| {
                let principal = client.and_then(Client::principal).unwrap_or_default();
                let namespace = client.map_or("", |client| client.namespace.as_str());
                let is_account = |asked: &str| client.is_some_and(|client| self.is_account(asked, client));
                is_one_of(&source.principals, &source.not_principals, |asked| fits(asked, &principal))
                    && is_one_of(&source.namespaces, &source.not_namespaces, |asked| fits(asked, namespace))
                    && is_one_of(&source.service_accounts, &source.not_service_accounts, is_account)
            })
    }

    fn by_address(&self, address: IpAddr) -> Option<Client<'a>> {
        let pod = self.cluster.pod_at(address)?;
        Some(Client { namespace: &pod.name.namespace, account: pod.account.as_ref() })
    }

    fn by_certificate(&self) -> Option<Client<'a>> {
        let account = self.call.account.filter(|_| self.cluster.is_told_by_certificate(self.flow.from))?;
        Some(Client { namespace: account.namespace.as_ref()?, account: Some(&account.name) })
    }

    /// Accounts are written `NAMESPACE/ACCOUNT`, or `ACCOUNT` if they are in the namespace of the policy.
    fn is_account(&self, asked: &str, client: Client<'_>) -> bool {
        let own = self.policy.metadata.namespace.as_str();
        let (namespace, account) = asked.split_once('/').unwrap_or((own, asked));
        client.namespace.as_str() == namespace && client.account.is_some_and(|it| it.as_str() == account)
    }

    /// "Fields in the operation are ANDed together." Ports are those of connections, all else is of HTTP.
    fn is_to(&self, operation: &Operation) -> bool {
        let Operation { hosts, not_hosts, methods, not_methods, paths, not_paths, ports, not_ports, others } =
            operation;
        let of_http = [hosts, not_hosts, methods, not_methods, paths, not_paths];
        let is_asked = of_http.iter().any(|texts| !texts.is_empty());
        let is_request = match self.call.http {
            Some(request) => is_operation(operation, request, self.is_strict()),
            None => !is_asked || self.is_strict(),
        };
        is_request
            && (ports.is_empty() || ports.contains(&self.flow.port))
            && !not_ports.contains(&self.flow.port)
            && (others.is_empty() || self.is_strict())
    }
}

impl Client<'_> {
    /// What its certificate says, or would say.
    fn principal(self) -> Option<String> {
        Some(format!("{TRUST_DOMAIN}/ns/{}/sa/{}", self.namespace, self.account?))
    }
}
