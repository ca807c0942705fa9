//! Names the objects that allow more than with Calico's agent, Felix, and the policies that lack `types`.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Direction, ObjectName, Stage};
use tartan_objects::calico::{CalicoPolicySpec, HostInterface};
use tartan_objects::object::{PolicyObject, PolicyObjectKind};

use crate::Rulebook;
use crate::engine::DEFAULT_ALLOW;
use crate::flow::{DEFAULT_CLIENT_PORT, Flow};
use crate::form::{Action, Endpoint, Kind, Policy, PolicyId, PortSet, Ports, Traffic, Verdict};
use crate::index::Slot;
use crate::ports::ICMP;

/// A warning about one object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FelixWarning {
    pub object: PolicyId,
    /// True if Tartan allows more than Felix. False if the object means the same in both, but is probably a mistake.
    pub allows_more: bool,
    pub message: String,
}

/// Returns the warnings for all objects. `hosts` has the interface of each host endpoint, by the endpoint's key.
pub(super) fn warnings(
    book: &Rulebook<String>,
    hosts: &BTreeMap<String, Option<HostInterface>>,
) -> BTreeSet<FelixWarning> {
    let mut out = Warnings::default();
    for object in book.objects() {
        let id = PolicyId::of(object.kind(), &object.name());
        if let Some(spec) = object.calico_policy() {
            out.check_types(&id, spec);
        }
        if let PolicyObject::Service(service) = object.as_ref()
            && service.spec.no_address.as_deref() != Some("None")
        {
            out.check_hairpin(book, &object.name());
        }
    }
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
    fn allows_more(&mut self, object: &PolicyId, message: impl Into<String>) {
        self.0.insert(FelixWarning { object: object.clone(), allows_more: true, message: message.into() });
    }

    fn denies_host_icmp(&mut self, object: &PolicyId) {
        self.allows_more(object, "ICMP between the nodes' own addresses in the pod network stays allowed");
    }

    fn check_types(&mut self, id: &PolicyId, spec: &CalicoPolicySpec) {
        if spec.depends_on_missing_types() {
            let message = "without types, it isolates both ingress and egress; add types".into();
            self.0.insert(FelixWarning { object: id.clone(), allows_more: false, message });
        }
    }

    /// Names the Calico policies that, in Felix, stop a pod from reaching itself through a Service.
    fn check_hairpin(&mut self, book: &Rulebook<String>, service: &ObjectName) {
        use PolicyObjectKind::{CalicoNetworkPolicy, GlobalNetworkPolicy};
        for flow in hairpin_flows(book, service) {
            let explanation = book.engine().evaluate_sides(
                &flow,
                &Direction::ALL,
                None,
                &[],
                crate::explain::Scope::Kernel,
            );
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
            for policy in engine.policies_of(slot, Direction::Ingress, Stage::BeforeDnat) {
                let message = "on the interface *, Felix also applies preDNAT rules to packets from the node's own \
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
