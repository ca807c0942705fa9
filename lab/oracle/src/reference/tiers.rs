//! Evaluates Kubernetes, Calico and Istio policies together, in tier order.

use std::net::IpAddr;

use tartan_model::{Name, ObjectName, Order, Verdict};
use tartan_objects::calico::{
    CalicoPolicySpec, HostEndpoint, HostInterface, ObjectSelector, ProfileSpec, RuleAction,
};
use tartan_objects::cluster_policy::{ClusterNetworkPolicy, ClusterTier};
use tartan_objects::http::HttpRequest;
use tartan_objects::istio::PROXY_LABEL;
use tartan_objects::object::PolicyObject;
use tartan_objects::policy::Direction;

use super::labelled::{LabelSource, Labelled};
use super::{Cluster, Flow, Pod, ProxyView, RuleMatcher, calico, cluster_policy, istio};

/// TCP's number (IANA, "Assigned Internet Protocol Numbers").
pub(super) const TCP: u8 = 6;
/// The built-in profile that allows all traffic. It exists without a Profile object.
const DEFAULT_ALLOW_PROFILE: &str = "projectcalico-default-allow";
/// The `order` of Kubernetes NetworkPolicies within the tier `default`.
const NETWORK_POLICY_ORDER: f64 = 1000.0;

/// Returns the verdict of all enforced policies for a flow between pods, nodes or external addresses. The host endpoint
/// stages `Forwarded`, `BeforeDnat` and `Untracked` are not modeled.
///
/// In a service mesh, the flow is treated as a non-HTTP connection without a client certificate.
pub fn verdict(cluster: &Cluster, flow: &Flow) -> Verdict {
    request_verdict(cluster, flow, None, None)
}

/// Returns the verdict for one request on a connection. `account` is the service account in the client's certificate.
pub fn request_verdict(
    cluster: &Cluster,
    flow: &Flow,
    http: Option<&HttpRequest>,
    account: Option<&ObjectName>,
) -> Verdict {
    if cluster.exemption(flow).is_some() {
        return Verdict::Allow;
    }
    let sees_requests = cluster.service_mesh && flow.protocol == TCP;
    let has_proxy = cluster.pod_at(flow.to).is_some_and(|pod| pod.has_proxy);
    let is_istio = |pod: &Pod| pod.labels.get(PROXY_LABEL).is_some_and(|proxy| proxy == "istio");
    let serves_all_ports = cluster.pod_at(flow.to).is_some_and(is_istio);
    let proxy_view = if sees_requests && has_proxy {
        ProxyView { http, account, serves_all_ports }
    } else {
        ProxyView::default()
    };
    let egress = side(cluster, flow, ProxyView::default(), Direction::Egress);
    let ingress = side(cluster, flow, proxy_view, Direction::Ingress);
    // Both the network policies and Istio's policies must allow the request.
    egress.max(ingress).max(istio::verdict(cluster, flow, proxy_view))
}

/// Returns the verdict of one end only: the client's egress policies or the server's ingress policies. This is needed
/// because the two ends may see different client addresses.
pub fn one_sided_verdict(cluster: &Cluster, flow: &Flow, direction: Direction) -> Verdict {
    match cluster.exemption(flow) {
        Some(_) => Verdict::Allow,
        None => side(cluster, flow, ProxyView::default(), direction),
    }
}

/// An endpoint that policies can select.
enum Endpoint<'a> {
    Pod(&'a Pod),
    Host(&'a HostEndpoint),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Tier {
    order: Order,
    name: String,
    /// The action for flows that no rule in the tier decides.
    end: RuleAction,
}

/// The result of one policy that selects the endpoint. The derived ordering, field by field, is the order in which
/// policies are evaluated.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PolicyResult {
    tier: Tier,
    order: Order,
    /// `NAME/NAMESPACE/KIND`, with Felix's name for the kind.
    key: String,
    action: Option<RuleAction>,
}

/// Returns the verdict at one end of a flow. Tiers are evaluated in order, and a tier is skipped if none of its
/// policies selects the endpoint. If no rule in a tier decides, the tier's default action applies. `Pass`, from a rule
/// or as the default action, continues with the next tier.
fn side(cluster: &Cluster, flow: &Flow, proxy_view: ProxyView<'_>, direction: Direction) -> Verdict {
    let (own, other) = match direction {
        Direction::Egress => (flow.from, flow.to),
        Direction::Ingress => (flow.to, flow.from),
    };
    let Some(endpoint) = cluster.endpoint_at(own) else { return Verdict::Allow };
    let evaluator = SideEvaluator { cluster, flow, proxy_view, direction, other, endpoint };
    let mut results = evaluator.results();
    results.sort_unstable();
    for of_tier in results.chunk_by(|one, next| one.tier == next.tier) {
        let decided = of_tier.iter().find_map(|result| result.action);
        match decided.or_else(|| of_tier.first().map(|result| result.tier.end)) {
            Some(RuleAction::Allow) => return Verdict::Allow,
            Some(RuleAction::Deny) => return Verdict::Deny,
            Some(RuleAction::Pass | RuleAction::Log) | None => {}
        }
    }
    evaluator.default_verdict()
}

/// Evaluates the policies at one end of a flow.
struct SideEvaluator<'a> {
    cluster: &'a Cluster,
    flow: &'a Flow,
    proxy_view: ProxyView<'a>,
    direction: Direction,
    /// The peer's address.
    other: IpAddr,
    endpoint: Endpoint<'a>,
}

impl<'a> SideEvaluator<'a> {
    fn results(&self) -> Vec<PolicyResult> {
        let others = self.cluster.objects.iter().filter_map(|object| match object {
            PolicyObject::CalicoNetworkPolicy(policy) => {
                let metadata = &policy.metadata;
                self.evaluate_calico(object, &policy.spec, &metadata.name, Some(&metadata.namespace))
            }
            PolicyObject::GlobalNetworkPolicy(policy) => {
                self.evaluate_calico(object, &policy.spec, &policy.metadata.name, None)
            }
            PolicyObject::ClusterNetworkPolicy(policy) => self.evaluate_cluster_policy(policy),
            _ => None,
        });
        self.evaluate_kubernetes().into_iter().chain(others).collect()
    }

    fn evaluate_kubernetes(&self) -> Vec<PolicyResult> {
        let Endpoint::Pod(pod) = self.endpoint else { return Vec::new() };
        let matcher = RuleMatcher { cluster: self.cluster, flow: self.flow, other: self.other };
        let isolating = self.cluster.isolating(pod, self.direction).into_iter();
        let results = isolating.map(|policy| PolicyResult {
            tier: self.cluster.tier("default"),
            order: Order::from(NETWORK_POLICY_ORDER),
            key: format!("{}/{}/KubernetesNetworkPolicy", policy.metadata.name, policy.metadata.namespace),
            action: (!matcher.allowing_rules(policy, self.direction).is_empty()).then_some(RuleAction::Allow),
        });
        results.collect()
    }

    fn evaluate_calico(
        &self,
        object: &PolicyObject,
        spec: &CalicoPolicySpec,
        name: &'a Name,
        namespace: Option<&'a Name>,
    ) -> Option<PolicyResult> {
        let is_of_another_stage = spec.do_not_track || spec.pre_dnat;
        if is_of_another_stage
            || !(spec.types.is_empty() || spec.types.contains(&self.direction))
            || !self.selects_endpoint(spec, namespace)
        {
            return None;
        }
        let rules = match self.direction {
            Direction::Ingress => &spec.ingress,
            Direction::Egress => &spec.egress,
        };
        Some(PolicyResult {
            tier: self.cluster.tier(spec.tier.as_ref().map_or("default", Name::as_str)),
            order: spec.order,
            key: format!("{name}/{}/{}", namespace.map_or("", Name::as_str), object.kind().kind()),
            action: calico::decision(self.cluster, self.flow, self.proxy_view, rules, namespace),
        })
    }

    fn selects_endpoint(&self, spec: &CalicoPolicySpec, namespace: Option<&Name>) -> bool {
        let labelled = match self.endpoint {
            Endpoint::Pod(pod) => Labelled::pod(self.cluster, pod),
            Endpoint::Host(host) => Labelled::host(self.cluster, host),
        };
        let inherits = |from: LabelSource, selector: &Option<ObjectSelector>| {
            selector.iter().all(|selector| labelled.inherits(from, selector.selector()))
        };
        namespace.is_none_or(|namespace| labelled.is_in(namespace))
            && spec.selector.iter().all(|selector| labelled.matches(&as_rewritten(spec, selector)))
            && inherits(LabelSource::Namespace, &spec.namespace_selector)
            && inherits(LabelSource::Account, &spec.service_account_selector)
    }

    /// Evaluates a ClusterNetworkPolicy. Selecting a pod does not isolate it: only an explicit rule denies traffic.
    fn evaluate_cluster_policy(&self, policy: &'a ClusterNetworkPolicy) -> Option<PolicyResult> {
        let Endpoint::Pod(pod) = self.endpoint else { return None };
        let spec = &policy.spec;
        let rules = match self.direction {
            Direction::Ingress => &spec.ingress,
            Direction::Egress => &spec.egress,
        };
        let tier = match spec.tier {
            ClusterTier::Admin => "kube-admin",
            ClusterTier::Baseline => "kube-baseline",
        };
        self.cluster.is_subject(&spec.subject, pod).then(|| PolicyResult {
            tier: self.cluster.tier(tier),
            order: Order::from(f64::from(spec.priority)),
            key: format!("{}//KubernetesClusterNetworkPolicy", policy.metadata.name),
            action: cluster_policy::decision(self.cluster, self.flow, rules, self.other),
        })
    }

    /// Returns the verdict for a flow that no tier decided. A pod allows it. A host endpoint denies it unless one of
    /// its profiles allows it.
    fn default_verdict(&self) -> Verdict {
        let Endpoint::Host(host) = self.endpoint else { return Verdict::Allow };
        let decide = |name: &Name| {
            let rules = match self.cluster.profile(name) {
                Some(profile) if self.direction == Direction::Ingress => &profile.ingress,
                Some(profile) => &profile.egress,
                None if name.as_str() == DEFAULT_ALLOW_PROFILE => return Some(RuleAction::Allow),
                // A missing profile denies everything.
                None => return Some(RuleAction::Deny),
            };
            let action = calico::decision(self.cluster, self.flow, self.proxy_view, rules, None);
            action.filter(|action| *action != RuleAction::Pass)
        };
        match host.spec.profiles.iter().find_map(decide) {
            Some(RuleAction::Allow) => Verdict::Allow,
            _ => Verdict::Deny,
        }
    }
}

/// Rewrites the text of a policy's selector as Calico does for Felix.
fn as_rewritten(spec: &CalicoPolicySpec, selector: &ObjectSelector) -> ObjectSelector {
    let mut text = selector.as_str().to_owned();
    if spec.namespace_selector.is_some() {
        text = text.replace("all()", "has(projectcalico.org/namespace)");
    }
    if spec.service_account_selector.is_some() {
        text = text.replace("all()", "has(projectcalico.org/serviceaccount)");
    }
    text.parse().unwrap()
}

impl Cluster {
    /// Returns the pod at an address, or else the host endpoint of the node that has the address. A host endpoint for
    /// one interface takes precedence over one for all interfaces.
    fn endpoint_at(&self, address: IpAddr) -> Option<Endpoint<'_>> {
        if let Some(pod) = self.pod_at(address) {
            return Some(Endpoint::Pod(pod));
        }
        let (node, _) = self.nodes.iter().find(|(_, addresses)| addresses.contains(&address))?;
        let hosts = self.objects.iter().filter_map(|object| match object {
            PolicyObject::HostEndpoint(host) if host.spec.node.as_str() == node.as_str() => Some(host),
            _ => None,
        });
        let is_of_all = |host: &HostEndpoint| host.spec.interface_name == Some(HostInterface::Every);
        let has_it = |host: &&HostEndpoint| is_of_all(host) || host.spec.expected_ips.contains(&address);
        let host = hosts.filter(has_it).min_by_key(|host| (is_of_all(host), &host.metadata.name));
        host.map(Endpoint::Host)
    }

    /// Returns the tier with this name. Built-in tiers exist without a Tier object. Any other tier without an object is
    /// ordered last.
    fn tier(&self, name: &str) -> Tier {
        let written = self.objects.iter().find_map(|object| match object {
            PolicyObject::Tier(tier) if tier.metadata.name.as_str() == name => Some(&tier.spec),
            _ => None,
        });
        let (order, end) = match (written, name) {
            (Some(spec), _) if spec.order == Order::LAST => (Order::from(1_000_000.0), spec.default_action),
            (Some(spec), _) => (spec.order, spec.default_action),
            (None, "kube-admin") => (Order::from(1000.0), RuleAction::Pass),
            (None, "default") => (Order::from(1_000_000.0), RuleAction::Deny),
            (None, "kube-baseline") => (Order::from(10_000_000.0), RuleAction::Pass),
            (None, _) => (Order::LAST, RuleAction::Deny),
        };
        Tier { order, name: name.to_owned(), end }
    }

    pub(super) fn profile(&self, name: &Name) -> Option<&ProfileSpec> {
        self.objects.iter().find_map(|object| match object {
            PolicyObject::Profile(profile) if profile.metadata.name == *name => Some(&profile.spec),
            _ => None,
        })
    }
}
