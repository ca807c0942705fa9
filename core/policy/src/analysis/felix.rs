//! Names the objects whose meaning differs from Calico's agent, Felix, or differed in Tartan 0.3.0.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Direction, ObjectName, Order, Stage};
use tartan_objects::calico::{CalicoPolicySpec, CalicoRule, HostInterface, ObjectSelector, RuleAction};
use tartan_objects::object::{PolicyObject, PolicyObjectKind};

use crate::engine::DEFAULT_ALLOW;
use crate::flow::{DEFAULT_CLIENT_PORT, Flow};
use crate::form::{Action, Endpoint, Kind, Policy, PolicyId, PortSet, Ports, Tier, Traffic, Verdict};
use crate::index::Slot;
use crate::ports::ICMP;
use crate::{Rulebook, Selector, calico};

/// A warning about one object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FelixWarning {
    pub object: PolicyId,
    /// True if Tartan 0.3.0 gave the object another meaning. False if Tartan allows more than Felix.
    pub is_correction: bool,
    pub message: String,
}

/// Returns the warnings for all objects. `hosts` has the interface of each host endpoint, by the endpoint's key.
pub(super) fn warnings(
    book: &Rulebook<String>,
    hosts: &BTreeMap<String, Option<HostInterface>>,
) -> BTreeSet<FelixWarning> {
    let is_set = |kind| matches!(kind, PolicyObjectKind::NetworkSet | PolicyObjectKind::GlobalNetworkSet);
    let has_shared_addresses = !hosts.is_empty() || book.objects().any(|object| is_set(object.kind()));
    let mut out = Warnings::default();
    for object in book.objects() {
        let id = PolicyId::of(object.kind(), &object.name());
        if let Some(spec) = object.calico_policy() {
            out.check_policy(&id, spec, !hosts.is_empty());
            out.check_rules(&id, [&spec.ingress, &spec.egress], has_shared_addresses);
        }
        match object.as_ref() {
            PolicyObject::Profile(profile) => {
                out.check_rules(&id, [&profile.spec.ingress, &profile.spec.egress], has_shared_addresses);
            }
            PolicyObject::Tier(tier)
                if tier.spec.order == Order::LAST && id.name.as_str() != Tier::DEFAULT =>
            {
                out.corrected(&id, "a tier without order has the order 1000000, and is not evaluated last");
            }
            PolicyObject::Service(service) if service.spec.no_address.as_deref() != Some("None") => {
                out.check_hairpin(book, &object.name());
            }
            _ => {}
        }
    }
    out.check_order(book);
    for (key, interface) in hosts {
        if let Some((slot, endpoint)) = book.engine().with_slot(key) {
            out.check_host(book, slot, endpoint, *interface == Some(HostInterface::Every));
        }
    }
    out.0
}

#[derive(Default)]
struct Warnings(BTreeSet<FelixWarning>);

impl Warnings {
    fn corrected(&mut self, object: &PolicyId, message: impl Into<String>) {
        self.0.insert(FelixWarning { object: object.clone(), is_correction: true, message: message.into() });
    }

    fn allows_more(&mut self, object: &PolicyId, message: impl Into<String>) {
        self.0.insert(FelixWarning { object: object.clone(), is_correction: false, message: message.into() });
    }

    fn denies_host_icmp(&mut self, object: &PolicyId) {
        self.corrected(object, "host policies also apply to ICMP between a node and the pods of other nodes");
        self.allows_more(object, "ICMP between the nodes' own addresses in the pod network stays allowed");
    }

    fn check_policy(&mut self, id: &PolicyId, spec: &CalicoPolicySpec, has_hosts: bool) {
        if spec.depends_on_missing_types() {
            let message = "without types, it isolates both ingress and egress in networks with missingPolicyTypes: both; add types";
            self.corrected(id, message);
        }
        let written = spec.selector.as_ref().map(ObjectSelector::selector);
        if has_hosts
            && id.namespace.is_none()
            && calico::may_select_hosts(spec)
            && calico::own_selector(spec).as_ref() != written
        {
            self.corrected(
                id,
                "beside a selector for namespaces or service accounts, all() selects no host endpoint",
            );
        }
    }

    fn check_rules(&mut self, id: &PolicyId, lists: [&Vec<CalicoRule>; 2], has_shared_addresses: bool) {
        for rule in lists.into_iter().flatten() {
            let is_restrictive = matches!(rule.action, RuleAction::Deny | RuleAction::Pass);
            let is_permissive = matches!(rule.action, RuleAction::Allow | RuleAction::Pass);
            for end in [&rule.source, &rule.destination] {
                let has_selector = id.namespace.is_some()
                    || end.selector.is_some()
                    || end.namespace_selector.is_some()
                    || end.service_accounts.is_some();
                if has_shared_addresses && has_selector && end.not_selector.is_some() {
                    let message =
                        "notSelector excludes only the selected object, not others with the same address";
                    self.corrected(id, message);
                }
                if is_permissive && end.services.as_ref().is_some_and(|service| service.namespace.is_none()) {
                    self.allows_more(
                        id,
                        "in Felix, services without a namespace matches nothing; add the namespace",
                    );
                }
                let accounts = end.service_accounts.as_ref().filter(|accounts| accounts.names.is_empty());
                let accounts = accounts.and_then(|accounts| accounts.selector.as_ref());
                if is_restrictive && accounts.is_some_and(|selector| *selector.selector() == Selector::All) {
                    let message = "in Felix, the serviceAccounts selector all() also matches objects that are not \
                                   pods, such as network sets; add a rule for them";
                    self.allows_more(id, message);
                }
            }
        }
    }

    /// Names the policies with Deny or Pass rules that have changed places with another policy of the same order.
    fn check_order(&mut self, book: &Rulebook<String>) {
        let mut policies: Vec<&Policy> = book.enforced_policies().collect();
        policies.sort_by(|one, other| one.cmp_position(other));
        for equal in policies.chunk_by(|one, other| one.tier == other.tier && one.order == other.order) {
            for policy in equal {
                if !policy.all_rules().any(|rule| matches!(rule.action, Action::Deny | Action::Pass)) {
                    continue;
                }
                if let Some(other) = equal.iter().find(|other| have_changed_places(policy, other)) {
                    let place = if policy.cmp_position(other).is_lt() { "before" } else { "after" };
                    let other = &other.id;
                    let message = format!(
                        "it is evaluated {place} {other}, which has the same order; set different orders"
                    );
                    self.corrected(&policy.id, message);
                }
            }
        }
    }

    /// Names the Calico policies that, in Felix, stop a pod from reaching itself through a Service.
    fn check_hairpin(&mut self, book: &Rulebook<String>, service: &ObjectName) {
        use PolicyObjectKind::{CalicoNetworkPolicy, GlobalNetworkPolicy};
        for flow in hairpin_flows(book, service) {
            let explanation = book.engine().evaluate_sides(&flow, &Direction::ALL, None, &[]);
            if explanation.verdict == Verdict::Deny
                && let Some(step) = explanation.decisive
                && matches!(step.policy.kind, Kind::Object(CalicoNetworkPolicy | GlobalNetworkPolicy))
            {
                self.allows_more(
                    &step.policy,
                    "it does not stop a pod from reaching itself through a Service",
                );
            }
        }
    }

    fn check_host(&mut self, book: &Rulebook<String>, slot: Slot, host: &Endpoint, has_all_interfaces: bool) {
        let engine = book.engine();
        for direction in Direction::ALL {
            for stage in [Stage::Local, Stage::BeforeDnat, Stage::Untracked] {
                let policies = engine.policies_of(slot, direction, stage);
                for address in host.addresses.iter() {
                    let [icmp, icmpv6] = ICMP;
                    let protocol = if address.is_ipv4() { icmp } else { icmpv6 };
                    if let Some(policy) = may_deny(&policies, direction, stage, protocol) {
                        self.denies_host_icmp(&policy.id);
                    }
                }
                let is_open = host.profiles.iter().flatten().any(|name| name.as_str() == DEFAULT_ALLOW);
                if stage == Stage::Local && policies.is_empty() && !is_open {
                    let name = ObjectName { namespace: None, name: host.name.clone() };
                    self.denies_host_icmp(&PolicyId::of(PolicyObjectKind::HostEndpoint, &name));
                }
            }
        }
        if has_all_interfaces {
            for policy in engine.policies_of(slot, Direction::Ingress, Stage::Forwarded) {
                let message = "on the interface *, Felix also applies its ingress rules to packets from the node's own \
                               pods; add egress policies for the pods";
                self.allows_more(&policy.id, message);
            }
        }
    }
}

/// Returns the connections from each pod of a Service to its own target ports.
fn hairpin_flows(book: &Rulebook<String>, service: &ObjectName) -> Vec<Flow> {
    let mut flows = Vec::new();
    let Some(namespace) = &service.namespace else { return flows };
    let Some(selector) = book.services().selector(service) else { return flows };
    let targets = book.services().servers(service);
    for (_, pod) in book.engine().pods_in(namespace, &selector) {
        for (traffic, _) in &targets {
            let Some(port) = target_port(traffic, pod) else { continue };
            for &address in pod.addresses.iter() {
                let protocol = traffic.protocol;
                flows.push(Flow {
                    client: address,
                    server: address,
                    protocol,
                    port,
                    client_port: DEFAULT_CLIENT_PORT,
                });
            }
        }
    }
    flows
}

fn target_port(traffic: &Traffic, pod: &Endpoint) -> Option<u16> {
    match traffic.server.any_of.as_ref()?.first()? {
        Ports::Range(port, _) => Some(*port),
        Ports::Named(name) => pod.ports.iter().find(|port| port.name == *name).map(|port| port.port),
    }
}

/// Returns true if two policies share a namespace and a direction, and Tartan 0.3.0 evaluated them in the other order. That
/// release sorted by ID, and in Kubernetes it first removed the prefix `default.` from stored names.
fn have_changed_places(one: &Policy, other: &Policy) -> bool {
    if one.id.namespace.is_some() && other.id.namespace.is_some() && one.id.namespace != other.id.namespace {
        return false;
    }
    let has_direction = |direction| one.rules(direction).is_some() && other.rules(direction).is_some();
    if !Direction::ALL.into_iter().any(has_direction) {
        return false;
    }
    let now = one.cmp_position(other);
    let by_short_name = short_name(one).cmp(short_name(other)).then(one.id.cmp(&other.id));
    now != one.id.cmp(&other.id) || now != by_short_name
}

fn short_name(policy: &Policy) -> &str {
    let name = policy.id.name.as_str();
    name.strip_prefix("default.").unwrap_or(name)
}

/// Returns the first policy that may deny an ICMP protocol, by a rule or by its tier's default action, before a rule allows
/// all of that protocol.
fn may_deny<'a>(
    policies: &[&'a Policy],
    direction: Direction,
    stage: Stage,
    protocol: u8,
) -> Option<&'a Policy> {
    let whole = Traffic { protocol, server: PortSet::default(), client: PortSet::default() };
    for policy in policies {
        for rule in policy.rules(direction).unwrap_or_default() {
            let traffic = rule.traffic.as_deref().unwrap_or(std::slice::from_ref(&whole));
            if rule.not_protocol == Some(protocol) || traffic.iter().all(|it| it.protocol != protocol) {
                continue;
            }
            if rule.action == Action::Deny {
                return Some(policy);
            }
            if rule.action == Action::Allow
                && rule.peers.is_none()
                && rule.own.is_none()
                && traffic.contains(&whole)
            {
                return None;
            }
        }
    }
    policies.first().copied().filter(|_| stage == Stage::Local)
}
