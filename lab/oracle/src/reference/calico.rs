//! Rules of Calico's policies and profiles.

use std::net::IpAddr;

use tartan_model::{Cidr, Family, Name, ObjectName, ProtocolNumber};
use tartan_objects::calico::{CalicoRule, EntityRule, IcmpMatch, RuleAction};
use tartan_objects::object::PolicyObject;
use tartan_objects::policy::Ports;
use tartan_objects::service::Service;

use super::known::{Heritage, Known, calls};
use super::{Call, Cluster, Flow, number_of, request};

/// What the first rule that matches a flow does with it. `Log` only tells of it, and the next rule is asked.
pub(super) fn decision(
    cluster: &Cluster,
    flow: &Flow,
    call: Call<'_>,
    rules: &[CalicoRule],
    namespace: Option<&Name>,
) -> Option<RuleAction> {
    let question = Question { cluster, flow, call, namespace };
    let decides = |rule: &&CalicoRule| rule.action != RuleAction::Log && question.matches(rule);
    rules.iter().find(decides).map(|rule| rule.action)
}

/// What a flow asks the rules of a policy.
struct Question<'a> {
    cluster: &'a Cluster,
    flow: &'a Flow,
    /// As the server's proxy sees it; nothing for rules of the client.
    call: Call<'a>,
    /// That of the policy, if it lives in one.
    namespace: Option<&'a Name>,
}

/// One end of a flow.
#[derive(Clone, Copy)]
struct End {
    address: IpAddr,
    port: u16,
    is_server: bool,
}

impl Question<'_> {
    /// All that is written has to fit, and of each list one.
    fn matches(&self, rule: &CalicoRule) -> bool {
        let Flow { from, to, protocol, port, client_port } = *self.flow;
        let client = End { address: from, port: client_port, is_server: false };
        let server = End { address: to, port, is_server: true };
        let is_protocol = |ProtocolNumber(number)| number == protocol;
        rule.http.iter().all(|asked| request::is_asked_for(asked, self.call.http))
            && rule.ip_version.is_none_or(|family| family == Family::of(from))
            && rule.protocol.is_none_or(is_protocol)
            && !rule.not_protocol.is_some_and(is_protocol)
            && rule.icmp.is_none_or(|message| self.is_message(message))
            && !rule.not_icmp.is_some_and(|message| self.is_message(message))
            && self.fits(&rule.source, client)
            && self.fits(&rule.destination, server)
    }

    fn is_message(&self, message: IcmpMatch) -> bool {
        let [kind, code] = self.flow.port.to_be_bytes();
        message.kind.is_none_or(|asked| asked == kind) && message.code.is_none_or(|asked| asked == code)
    }

    /// Who calls a port by its name has to be selected itself: a pod is not by the labels of a network set that it is in.
    fn fits(&self, entity: &EntityRule, end: End) -> bool {
        let is_in = |net: &Cidr| net.contains(end.address);
        let known = self.cluster.known_at(end.address);
        let is_selected = |known: &&Known| !self.selects(entity) || self.is_selected(entity, known);
        let is_called = |name: &str| {
            known.iter().filter(is_selected).any(|one| calls(&one.ports, name, self.flow.protocol, end.port))
        };
        let is_port = |ports: &Ports| is_port(ports, end.port, &is_called);
        is_about(&entity.nets, end.address)
            && is_about(&entity.not_nets, end.address)
            && (entity.nets.is_empty() || entity.nets.iter().any(is_in))
            && !entity.not_nets.iter().any(is_in)
            && (!self.selects(entity)
                || known.iter().any(|known| self.is_selected(entity, known))
                || (!end.is_server && self.is_certified(entity, end.address)))
            && !entity.not_selector.iter().any(|selector| known.iter().any(|known| known.matches(selector)))
            && entity.services.iter().all(|service| self.is_behind(service, end))
            && (entity.ports.is_empty() || entity.ports.iter().any(is_port))
            && !entity.not_ports.iter().any(is_port)
    }

    /// Whether only what has labels can fit. In a namespaced policy each of the selectors is about its own namespace, unless
    /// another is written: `notSelector`, too, which otherwise leaves addresses of nobody.
    fn selects(&self, entity: &EntityRule) -> bool {
        entity.selector.is_some()
            || entity.service_accounts.is_some()
            || entity.namespace_selector.is_some()
            || (entity.not_selector.is_some() && self.namespace.is_some())
    }

    /// Whether a client is selected by what its certificate says. That is its service account, and nothing else.
    fn is_certified(&self, entity: &EntityRule, client: IpAddr) -> bool {
        let asks_labels = entity.selector.is_some() || entity.not_selector.is_some();
        let account = self.call.account.filter(|_| self.cluster.is_told_by_certificate(client));
        let known = account.and_then(|account| Known::account(self.cluster, account));
        let asks_account = entity.service_accounts.is_some() && !asks_labels;
        asks_account && known.is_some_and(|known| self.is_selected(entity, &known))
    }

    fn is_selected(&self, entity: &EntityRule, known: &Known) -> bool {
        let in_namespace = match (&entity.namespace_selector, self.namespace) {
            (Some(selector), _) => known.inherits(Heritage::Namespace, selector.selector()),
            (None, Some(own)) => known.is_in(own),
            (None, None) => true,
        };
        in_namespace
            && entity.selector.iter().all(|selector| known.matches(selector))
            && entity.service_accounts.iter().all(|accounts| known.runs_as(accounts))
    }

    /// Servers are known by address and port, clients by their address alone.
    fn is_behind(&self, service: &ObjectName, end: End) -> bool {
        let Some(pod) = self.cluster.pod_at(end.address) else { return false };
        let is_it = |known: &Service| {
            known.metadata.name == service.name
                && Some(&known.metadata.namespace) == service.namespace.as_ref().or(self.namespace)
        };
        let selects_it = |known: &Service| {
            let selector = &known.spec.selector;
            pod.name.namespace == known.metadata.namespace
                && !selector.is_empty()
                && selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
        };
        let is_called = |name: &str| calls(&pod.ports, name, self.flow.protocol, end.port);
        let leads_there = |known: &Service| {
            known.spec.ports.iter().any(|port| {
                number_of(port.protocol) == self.flow.protocol && is_port(&port.target, end.port, &is_called)
            })
        };
        self.cluster.objects.iter().any(|object| match object {
            PolicyObject::Service(known) => {
                is_it(known) && selects_it(known) && (!end.is_server || leads_there(known))
            }
            _ => false,
        })
    }
}

/// Whether a list of ranges leaves anything of the rule for an address: it does not if they are all of the other family, also
/// where they say what an address is not in.
fn is_about(nets: &[Cidr], address: IpAddr) -> bool {
    nets.is_empty() || nets.iter().any(|net| net.family() == Family::of(address))
}

fn is_port(ports: &Ports, number: u16, is_called: &dyn Fn(&str) -> bool) -> bool {
    match ports {
        Ports::All => true,
        Ports::Range(first, last) => (*first..=*last).contains(&number),
        Ports::Named(name) => is_called(name),
    }
}
