//! Reference evaluation of the rules in Calico's policies and profiles.

use std::net::IpAddr;

use tartan_model::{Cidr, Family, Name, ObjectName, ProtocolNumber};
use tartan_objects::calico::{CalicoRule, EntityRule, IcmpMatch, RuleAction, ServiceAccountMatch};
use tartan_objects::object::PolicyObject;
use tartan_objects::policy::Ports;
use tartan_objects::service::Service;
use tartan_selector::Selector;

use super::labelled::{LabelSource, Labelled, has_named_port};
use super::{Cluster, Flow, ProxyView, protocol_number, request};

/// Returns the action of the first rule that matches the flow. `Log` rules are skipped, because evaluation continues
/// after them.
pub(super) fn decision(
    cluster: &Cluster,
    flow: &Flow,
    proxy_view: ProxyView<'_>,
    rules: &[CalicoRule],
    namespace: Option<&Name>,
) -> Option<RuleAction> {
    for rule in rules.iter().filter(|rule| rule.action != RuleAction::Log) {
        let matches = |proxy_view| {
            RuleMatcher { cluster, flow, proxy_view, namespace, action: rule.action }.matches(rule)
        };
        if matches(ProxyView::default()) {
            return Some(rule.action);
        }
        if !matches(proxy_view) {
            continue;
        }
        let has_ports = !rule.destination.ports.is_empty();
        match rule.action {
            _ if has_ports || proxy_view.serves_all_ports => return Some(rule.action),
            RuleAction::Allow => {}
            _ => return Some(RuleAction::Deny),
        }
    }
    None
}

/// Matches a flow against one rule of a policy.
struct RuleMatcher<'a> {
    cluster: &'a Cluster,
    flow: &'a Flow,
    /// The request as the server's proxy sees it. Empty for the client's egress rules.
    proxy_view: ProxyView<'a>,
    /// The policy's namespace, or None for a global policy.
    namespace: Option<&'a Name>,
    action: RuleAction,
}

/// One end of a flow.
#[derive(Clone, Copy)]
struct End {
    address: IpAddr,
    port: u16,
    is_server: bool,
}

impl RuleMatcher<'_> {
    /// Returns true if every condition of the rule matches. A list matches if any of its entries does.
    fn matches(&self, rule: &CalicoRule) -> bool {
        let Flow { from, to, protocol, port, client_port } = *self.flow;
        let client = End { address: from, port: client_port, is_server: false };
        let server = End { address: to, port, is_server: true };
        let is_protocol = |ProtocolNumber(number)| number == protocol;
        rule.http.iter().all(|wanted| request::matches_http(wanted, self.proxy_view.http))
            && rule.ip_version.is_none_or(|family| family == Family::of(from))
            && rule.protocol.is_none_or(is_protocol)
            && !rule.not_protocol.is_some_and(is_protocol)
            && rule.icmp.is_none_or(|message| self.is_message(message))
            && !rule.not_icmp.is_some_and(|message| self.is_message(message))
            && self.matches_end(&rule.source, client, Vec::new())
            && self.matches_end(&rule.destination, server, self.sets_by_name(rule))
            && (!rule.has_domains() || self.cluster.has_looked_up(self.flow, rule.destination.names()))
    }

    /// Returns the network sets that contain the server by one of their names. They can only make a rule allow it.
    fn sets_by_name(&self, rule: &CalicoRule) -> Vec<Labelled> {
        let mut sets = self.cluster.sets_by_name(self.flow);
        sets.retain(|set| rule.action == RuleAction::Allow && !is_excluded(&rule.destination, set));
        sets
    }

    fn is_message(&self, message: IcmpMatch) -> bool {
        let [kind, code] = self.flow.port.to_be_bytes();
        message.kind.is_none_or(|wanted| wanted == kind) && message.code.is_none_or(|wanted| wanted == code)
    }

    /// Matches a rule's `source` or `destination` against one end of the flow. A named port counts only if the endpoint
    /// that defines it matches the selector itself. It is not enough that a network set containing the pod matches.
    fn matches_end(&self, entity: &EntityRule, end: End, mut labelled: Vec<Labelled>) -> bool {
        let is_in = |net: &Cidr| net.contains(end.address);
        labelled.extend(self.cluster.labelled_at(end.address));
        let is_selected =
            |labelled: &&Labelled| !self.requires_labels(entity) || self.is_selected(entity, labelled);
        let is_port_name = |name: &str| {
            labelled
                .iter()
                .filter(is_selected)
                .any(|one| has_named_port(&one.ports, name, self.flow.protocol, end.port))
        };
        let is_port = |ports: &Ports| is_port(ports, end.port, &is_port_name);
        covers_family(&entity.nets, end.address)
            && covers_family(&entity.not_nets, end.address)
            && (entity.nets.is_empty() || entity.nets.iter().any(is_in))
            && !entity.not_nets.iter().any(is_in)
            && (!self.requires_labels(entity)
                || labelled.iter().any(|labelled| self.is_selected(entity, labelled))
                || (!end.is_server && self.is_certified(entity, end.address)))
            && (self.requires_labels(entity)
                || !labelled.iter().any(|labelled| is_excluded(entity, labelled)))
            && entity.services.iter().all(|service| self.is_backend(service, end))
            && (entity.ports.is_empty() || entity.ports.iter().any(is_port))
            && !entity.not_ports.iter().any(is_port)
    }

    /// Returns true if only labeled objects can match, and bare addresses cannot. In a namespaced policy, every
    /// selector is limited to the policy's namespace unless a namespace selector is given. That includes `notSelector`,
    /// which in a global policy also matches bare addresses.
    fn requires_labels(&self, entity: &EntityRule) -> bool {
        entity.selector.is_some()
            || entity.service_accounts.is_some()
            || entity.namespace_selector.is_some()
            || (entity.not_selector.is_some() && self.namespace.is_some())
    }

    /// Returns true if the client's certificate satisfies the rule. A certificate proves the service account and
    /// nothing else.
    fn is_certified(&self, entity: &EntityRule, client: IpAddr) -> bool {
        let has_selector = entity.selector.is_some() || entity.not_selector.is_some();
        let account = self.proxy_view.account.filter(|_| self.cluster.accepts_certificate_from(client));
        let labelled = account.and_then(|account| Labelled::account(self.cluster, account));
        let matches_on_account_only = entity.service_accounts.is_some() && !has_selector;
        matches_on_account_only && labelled.is_some_and(|labelled| self.is_selected(entity, &labelled))
    }

    fn is_selected(&self, entity: &EntityRule, labelled: &Labelled) -> bool {
        let in_namespace = match (&entity.namespace_selector, self.namespace) {
            (Some(selector), _) => labelled.inherits(LabelSource::Namespace, selector.selector()),
            (None, Some(own)) => labelled.is_in(own),
            (None, None) => true,
        };
        in_namespace
            && !is_excluded(entity, labelled)
            && entity.selector.iter().all(|selector| labelled.matches(selector))
            && entity.service_accounts.iter().all(|it| self.matches_any_object(it) || labelled.runs_as(it))
    }

    /// Returns true for a bare `all()`, which also matches network sets and host endpoints unless the rule allows.
    fn matches_any_object(&self, accounts: &ServiceAccountMatch) -> bool {
        let is_all = accounts.selector.as_ref().is_some_and(|it| *it.selector() == Selector::All);
        is_all && accounts.names.is_empty() && self.action != RuleAction::Allow
    }

    /// Returns true if this end is a backend of the Service. A server must match by address and port, a client only by
    /// address.
    fn is_backend(&self, service: &ObjectName, end: End) -> bool {
        let Some(pod) = self.cluster.pod_at(end.address) else { return false };
        // Without a namespace, only a Deny finds the Service.
        let namespace =
            service.namespace.as_ref().or(self.namespace.filter(|_| self.action == RuleAction::Deny));
        let is_named = |candidate: &Service| {
            candidate.metadata.name == service.name && Some(&candidate.metadata.namespace) == namespace
        };
        let selects_it = |candidate: &Service| {
            let selector = &candidate.spec.selector;
            pod.name.namespace == candidate.metadata.namespace
                && !selector.is_empty()
                && selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
        };
        let is_port_name = |name: &str| has_named_port(&pod.ports, name, self.flow.protocol, end.port);
        let targets_port = |candidate: &Service| {
            candidate.spec.ports.iter().any(|port| {
                protocol_number(port.protocol) == self.flow.protocol
                    && is_port(&port.target, end.port, &is_port_name)
            })
        };
        self.cluster.objects.iter().any(|object| match object {
            PolicyObject::Service(candidate) => {
                is_named(candidate) && selects_it(candidate) && (!end.is_server || targets_port(candidate))
            }
            _ => false,
        })
    }
}

fn is_excluded(entity: &EntityRule, labelled: &Labelled) -> bool {
    entity.not_selector.iter().any(|selector| labelled.matches(selector))
}

/// Returns false if the list is not empty and has only CIDRs of the other family. Such a list disables the rule for
/// this address, even if the list is `notNets`.
fn covers_family(nets: &[Cidr], address: IpAddr) -> bool {
    nets.is_empty() || nets.iter().any(|net| net.family() == Family::of(address))
}

fn is_port(ports: &Ports, number: u16, is_port_name: &dyn Fn(&str) -> bool) -> bool {
    match ports {
        Ports::All => true,
        Ports::Range(first, last) => (*first..=*last).contains(&number),
        Ports::Named(name) => is_port_name(name),
    }
}
