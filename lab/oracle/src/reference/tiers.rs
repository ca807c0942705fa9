//! The order in which policies of all languages are asked.

use std::net::IpAddr;

use tartan_model::{Name, ObjectName, Order, Verdict};
use tartan_objects::calico::{
    CalicoPolicySpec, HostEndpoint, HostInterface, ObjectSelector, ProfileSpec, RuleAction,
};
use tartan_objects::call::HttpRequest;
use tartan_objects::cluster_policy::{ClusterNetworkPolicy, ClusterTier};
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_objects::policy::Direction;

use super::known::{Heritage, Known};
use super::{Call, Cluster, Flow, Pod, Question, calico, cluster_policy, istio};

/// TCP's number (IANA, "Assigned Internet Protocol Numbers").
pub(super) const TCP: u8 = 6;
/// The profile that is there without an object: it allows everything.
const ALLOWS_ALL: &str = "projectcalico-default-allow";
/// The place of Kubernetes' NetworkPolicies in the tier `default`.
const OF_NETWORK_POLICIES: f64 = 1000.0;

/// What becomes of a flow in a cluster by all policies that are in force for traffic of pods and of the nodes themselves. The
/// stages `Forwarded`, `BeforeDnat` and `Untracked` of host endpoints are left out.
///
/// In a cluster with a service mesh it is a connection in which the client shows no certificate, and speaks no HTTP.
pub fn verdict(cluster: &Cluster, flow: &Flow) -> Verdict {
    verdict_of_call(cluster, flow, None, None)
}

/// The same of a call in the connection: with this request, by a client whose certificate names this service account.
pub fn verdict_of_call(
    cluster: &Cluster,
    flow: &Flow,
    http: Option<&HttpRequest>,
    account: Option<&ObjectName>,
) -> Verdict {
    if cluster.exemption(flow).is_some() {
        return Verdict::Allow;
    }
    let sees_calls = cluster.service_mesh && flow.protocol == TCP;
    let has_proxy = cluster.pod_at(flow.to).is_some_and(|pod| pod.has_proxy);
    let call = if sees_calls && has_proxy { Call { http, account } } else { Call::default() };
    let egress = side(cluster, flow, Call::default(), Direction::Egress);
    let ingress = side(cluster, flow, call, Direction::Ingress);
    // Both gates have to agree.
    egress.max(ingress).max(istio::verdict(cluster, flow, call))
}

/// The same by the policies of one end only: of what the client sends, or the server receives. The two may see other addresses of the
/// client.
pub fn verdict_of_end(cluster: &Cluster, flow: &Flow, direction: Direction) -> Verdict {
    match cluster.exemption(flow) {
        Some(_) => Verdict::Allow,
        None => side(cluster, flow, Call::default(), direction),
    }
}

/// Whom policies are about.
enum Endpoint<'a> {
    Pod(&'a Pod),
    Host(&'a HostEndpoint),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Tier {
    order: Order,
    name: String,
    /// What becomes of flows that its policies leave open.
    end: RuleAction,
}

/// What a policy that is about an endpoint says of a flow. Policies are asked in the order of the fields.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Opinion<'a> {
    tier: Tier,
    order: Order,
    name: &'a Name,
    namespace: Option<&'a Name>,
    /// None for Kubernetes' NetworkPolicy, which is the first.
    kind: Option<PolicyObjectKind>,
    action: Option<RuleAction>,
}

/// What one end says. The tiers are asked one by one: those in which a policy is about the endpoint end with their default
/// action if none of these decides, all others say nothing. `Pass` leads to the next tier, by a rule or at the end.
fn side(cluster: &Cluster, flow: &Flow, call: Call<'_>, direction: Direction) -> Verdict {
    let (own, other) = match direction {
        Direction::Egress => (flow.from, flow.to),
        Direction::Ingress => (flow.to, flow.from),
    };
    let Some(endpoint) = cluster.endpoint_at(own) else { return Verdict::Allow };
    let asked = Asked { cluster, flow, call, direction, other, endpoint };
    let mut opinions = asked.opinions();
    opinions.sort_unstable();
    for of_tier in opinions.chunk_by(|one, next| one.tier == next.tier) {
        let decided = of_tier.iter().find_map(|opinion| opinion.action);
        match decided.or_else(|| of_tier.first().map(|opinion| opinion.tier.end)) {
            Some(RuleAction::Allow) => return Verdict::Allow,
            Some(RuleAction::Deny) => return Verdict::Deny,
            Some(RuleAction::Pass | RuleAction::Log) | None => {}
        }
    }
    asked.behind_all_tiers()
}

/// What one end of a flow asks.
struct Asked<'a> {
    cluster: &'a Cluster,
    flow: &'a Flow,
    call: Call<'a>,
    direction: Direction,
    /// The address at the other end.
    other: IpAddr,
    endpoint: Endpoint<'a>,
}

impl<'a> Asked<'a> {
    fn opinions(&self) -> Vec<Opinion<'a>> {
        let others = self.cluster.objects.iter().filter_map(|object| match object {
            PolicyObject::CalicoNetworkPolicy(policy) => {
                let metadata = &policy.metadata;
                self.of_calico(object, &policy.spec, &metadata.name, Some(&metadata.namespace))
            }
            PolicyObject::GlobalNetworkPolicy(policy) => {
                self.of_calico(object, &policy.spec, &policy.metadata.name, None)
            }
            PolicyObject::ClusterNetworkPolicy(policy) => self.of_cluster_policy(policy),
            _ => None,
        });
        self.of_kubernetes().into_iter().chain(others).collect()
    }

    fn of_kubernetes(&self) -> Vec<Opinion<'a>> {
        let Endpoint::Pod(pod) = self.endpoint else { return Vec::new() };
        let question = Question { cluster: self.cluster, flow: self.flow, other: self.other };
        let isolating = self.cluster.isolating(pod, self.direction).into_iter();
        let opinions = isolating.map(|policy| Opinion {
            tier: self.cluster.tier("default"),
            order: Order::from(OF_NETWORK_POLICIES),
            name: &policy.metadata.name,
            namespace: Some(&policy.metadata.namespace),
            kind: None,
            action: (!question.grants(policy, self.direction).is_empty()).then_some(RuleAction::Allow),
        });
        opinions.collect()
    }

    fn of_calico(
        &self,
        object: &PolicyObject,
        spec: &CalicoPolicySpec,
        name: &'a Name,
        namespace: Option<&'a Name>,
    ) -> Option<Opinion<'a>> {
        let is_of_another_stage = spec.do_not_track || spec.pre_dnat;
        if is_of_another_stage || !spec.types.contains(&self.direction) || !self.is_about(spec, namespace) {
            return None;
        }
        let rules = match self.direction {
            Direction::Ingress => &spec.ingress,
            Direction::Egress => &spec.egress,
        };
        Some(Opinion {
            tier: self.cluster.tier(spec.tier.as_ref().map_or("default", Name::as_str)),
            order: spec.order,
            name,
            namespace,
            kind: Some(object.kind()),
            action: calico::decision(self.cluster, self.flow, self.call, rules, namespace),
        })
    }

    fn is_about(&self, spec: &CalicoPolicySpec, namespace: Option<&Name>) -> bool {
        let known = match self.endpoint {
            Endpoint::Pod(pod) => Known::pod(self.cluster, pod),
            Endpoint::Host(host) => Known::host(self.cluster, host),
        };
        let inherits = |from: Heritage, selector: &Option<ObjectSelector>| {
            selector.iter().all(|selector| known.inherits(from, selector.selector()))
        };
        namespace.is_none_or(|namespace| known.is_in(namespace))
            && spec.selector.iter().all(|selector| known.matches(selector))
            && inherits(Heritage::Namespace, &spec.namespace_selector)
            && inherits(Heritage::Account, &spec.service_account_selector)
    }

    /// These deny nothing but by their rules.
    fn of_cluster_policy(&self, policy: &'a ClusterNetworkPolicy) -> Option<Opinion<'a>> {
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
        self.cluster.is_subject(&spec.subject, pod).then(|| Opinion {
            tier: self.cluster.tier(tier),
            order: Order::from(f64::from(spec.priority)),
            name: &policy.metadata.name,
            namespace: None,
            kind: Some(PolicyObjectKind::ClusterNetworkPolicy),
            action: cluster_policy::decision(self.cluster, self.flow, rules, self.other),
        })
    }

    /// What is left open is allowed to pods. Host endpoints have profiles, and what none of these allows is denied.
    fn behind_all_tiers(&self) -> Verdict {
        let Endpoint::Host(host) = self.endpoint else { return Verdict::Allow };
        let decide = |name: &Name| {
            let rules = match self.cluster.profile(name) {
                Some(profile) if self.direction == Direction::Ingress => &profile.ingress,
                Some(profile) => &profile.egress,
                None if name.as_str() == ALLOWS_ALL => return Some(RuleAction::Allow),
                // One that does not exist denies everything.
                None => return Some(RuleAction::Deny),
            };
            let action = calico::decision(self.cluster, self.flow, self.call, rules, None);
            action.filter(|action| *action != RuleAction::Pass)
        };
        match host.spec.profiles.iter().find_map(decide) {
            Some(RuleAction::Allow) => Verdict::Allow,
            _ => Verdict::Deny,
        }
    }
}

impl Cluster {
    /// The pod at an address, or the host endpoint of the node there: one of a single link goes before one of all.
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

    /// Some tiers are there without an object, and any other that lacks one is the last.
    fn tier(&self, name: &str) -> Tier {
        let written = self.objects.iter().find_map(|object| match object {
            PolicyObject::Tier(tier) if tier.metadata.name.as_str() == name => Some(&tier.spec),
            _ => None,
        });
        let (order, end) = match (written, name) {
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
