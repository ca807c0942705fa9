//! Translates Istio's AuthorizationPolicy to the internal form (Istio, "Authorization Policy").
//!
//! [`PodPolicies`](super::pod_policies::PodPolicies) decides which parts Tartan enforces, and which it leaves to Istio.

use std::collections::BTreeSet;
use std::sync::Arc;

use tartan_model::{Name, ObjectName, Order};
use tartan_objects::http::{Pattern, RequestMatch, TextMatch};
use tartan_objects::istio::{
    AuthorizationAction, AuthorizationRule, AuthorizationSpec, GATEWAY_NAME, HBONE, Operation, PROXY_LABEL,
    PROXY_PORTS, ROOT_NAMESPACE, Source, TRUST_DOMAIN, TargetRef,
};

use super::ports::tunnels;
use super::role::WITH_ENVOY;
use super::waypoint;
use crate::Selector;
use crate::form::{Action, PeerMatch, Policy, PolicyId, PortSet, Ports, Rule, Stage, TCP, Tier, Traffic};
use crate::kubernetes;
use crate::kubernetes::with_labels;
use crate::labels::{ACCOUNT, NAMESPACE, NAMESPACE_PREFIX};
use crate::request::decode_path_patterns;
use crate::services::Services;

/// The API group of Gateways.
const GATEWAY_API: &str = "gateway.networking.k8s.io";
/// The GatewayClass of waypoints.
const WAYPOINT_CLASS: &str = "istio-waypoint";

/// An object whose proxies enforce an AuthorizationPolicy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The Service's waypoint enforces the policy for requests to the Service.
    Service(ObjectName),
    Gateway(ObjectName),
    Waypoints,
}

/// Returns the `targetRefs` of a policy that Tartan can follow (Istio, pilot/pkg/model/policyattachment.go).
pub(crate) fn targets(spec: &AuthorizationSpec, namespace: &Name) -> Vec<Target> {
    let target = |written: &TargetRef| match (written.group.as_str(), written.kind.as_str()) {
        ("" | "core", "Service") => Some(Target::Service(within(namespace, &written.name))),
        (GATEWAY_API, "Gateway") => Some(Target::Gateway(within(namespace, &written.name))),
        (GATEWAY_API, "GatewayClass") => {
            let is_valid = written.name.as_str() == WAYPOINT_CLASS && namespace.as_str() == ROOT_NAMESPACE;
            is_valid.then_some(Target::Waypoints)
        }
        _ => None,
    };
    spec.target_refs.iter().filter_map(target).collect()
}

/// The number of a rule that stands for no written one.
pub(crate) const IMPLIED: usize = usize::MAX;

/// A label key and its value.
type Label = (&'static str, &'static str);

/// The labels that add a pod or namespace to the mesh. Each entry has the key, the required value (None for any), and
/// the label with which a pod opts out of its namespace's setting (Istio, "Installing the Sidecar", "Add workloads to
/// an ambient mesh").
const MESH_LABELS: [(&str, Option<&str>, Label); 4] = [
    (PROXY_LABEL, None, NO_SIDECAR),
    ("istio-injection", Some("enabled"), NO_SIDECAR),
    (REVISION, None, NO_SIDECAR),
    ("istio.io/dataplane-mode", Some("ambient"), ("istio.io/dataplane-mode", "none")),
];
const REVISION: &str = "istio.io/rev";
const NO_SIDECAR: Label = ("sidecar.istio.io/inject", "false");

/// Returns the name of the policy's tier, or None for AUDIT and CUSTOM policies, which neither allow nor deny by
/// themselves.
pub(crate) fn tier_of(spec: &AuthorizationSpec) -> Option<&'static str> {
    match spec.action {
        AuthorizationAction::Allow => Some(Tier::ISTIO_ALLOW),
        AuthorizationAction::Deny => Some(Tier::ISTIO_DENY),
        AuthorizationAction::Audit | AuthorizationAction::Custom => None,
    }
}

/// Translates a policy to the internal form. Returns None if it cannot select any pod.
pub(crate) fn policy(
    id: PolicyId,
    spec: &AuthorizationSpec,
    tier: Tier,
    services: &Services,
) -> Option<Policy> {
    let namespace = id.namespace.clone()?;
    // ALLOW becomes Pass, because later tiers may still deny the connection.
    let action = if spec.action == AuthorizationAction::Deny { Action::Deny } else { Action::Pass };
    let written = spec.rules.iter().enumerate();
    let written =
        written.flat_map(|(number, written)| rules(&Rule::new(number, action), written, spec, &namespace));
    let mut rules: Vec<Rule> = [proxy_ports(spec.rules.len())].into_iter().chain(written).collect();
    if action == Action::Pass {
        // Istio's policies apply only to TCP, so pass all other protocols.
        rules.push(Rule { not_protocol: Some(TCP), ..Rule::new(spec.rules.len(), action) });
    }
    Some(Policy {
        tier,
        order: Order::LAST,
        stored_name: None,
        selector: subject(spec, &namespace, services)?,
        targets: targets(spec, &namespace),
        stages: BTreeSet::from([Stage::Local]),
        ingress: Some(rules),
        egress: None,
        id,
    })
}

/// Returns a rule that passes the ports that Istio's proxy serves itself, where its policies do not apply.
fn proxy_ports(number: usize) -> Rule {
    let any_of = PROXY_PORTS.iter().map(|port| Ports::Range(*port, *port)).collect();
    let server = PortSet { any_of: Some(any_of), none_of: Vec::new() };
    Rule {
        traffic: Some(vec![Traffic { protocol: TCP, server, client: PortSet::default() }]),
        own: Some(kubernetes::pods_with(pods_with_envoy())),
        ..Rule::new(number, Action::Pass)
    }
}

fn pods_with_envoy() -> Selector {
    Selector::Or(WITH_ENVOY.map(|(key, value)| Selector::Is(key.into(), value.into())).into())
}

/// Returns a rule that leaves tunnels to Istio, which sees the client's certificate and the port inside.
pub(crate) fn passing_tunnels() -> Rule {
    Rule { traffic: Some(vec![tunnels()]), ..Rule::new(IMPLIED, Action::Pass) }
}

/// Returns true for the rules that the user has not written: for the proxy's own ports, for tunnels and for other protocols.
pub(crate) fn is_implied(policy: &Policy, rule: &Rule) -> bool {
    (rule.own.is_some() || rule.not_protocol.is_some() || rule.number == IMPLIED) && policy.is_istios()
}

/// Returns the Services in the policy's `targetRefs`.
pub(crate) fn services_of(spec: &AuthorizationSpec, namespace: &Name) -> BTreeSet<ObjectName> {
    let service = |target| if let Target::Service(name) = target { Some(name) } else { None };
    targets(spec, namespace).into_iter().filter_map(service).collect()
}

fn within(namespace: &Name, name: &Name) -> ObjectName {
    ObjectName { namespace: Some(namespace.clone()), name: name.clone() }
}

/// Returns the selector for the pods that a policy applies to. A policy in the root namespace applies to the whole
/// mesh, but not to pods outside the mesh, such as the cluster's DNS servers. Waypoints enforce only policies with
/// `targetRefs`.
fn subject(spec: &AuthorizationSpec, namespace: &Name, services: &Services) -> Option<Selector> {
    if !spec.target_refs.is_empty() {
        let pods = |target: &Target| match target {
            Target::Service(name) => services.selector(name),
            Target::Gateway(name) => {
                one_of(vec![waypoint::instances(name), gateway_pods(namespace, &name.name)])
            }
            Target::Waypoints => Some(waypoint::pods()),
        };
        return one_of(targets(spec, namespace).iter().filter_map(pods).collect());
    }
    if namespace.as_str() != ROOT_NAMESPACE {
        return Some(with_labels(
            &spec.selector,
            kubernetes::within(namespace, waypoint::non_waypoint_pods()),
        ));
    }
    let own_or_inherited = |(label, value, (key, opt_out)): (&str, Option<&str>, Label)| {
        let has = |label: String| match value {
            Some(value) => Selector::Is(label, value.into()),
            None => Selector::Has(label),
        };
        let not_opted_out = Selector::IsNot(key.into(), opt_out.into());
        // Istio's control plane pods have the revision label but no proxy, so honor the opt-out label here too.
        let own =
            if label == REVISION { has(label.into()).and(not_opted_out.clone()) } else { has(label.into()) };
        [own, has(format!("{NAMESPACE_PREFIX}{label}")).and(not_opted_out)]
    };
    let in_mesh = Selector::Or(MESH_LABELS.into_iter().flat_map(own_or_inherited).collect());
    let in_mesh = Selector::Has(NAMESPACE.into()).and(in_mesh).and(waypoint::non_waypoint_pods());
    Some(with_labels(&spec.selector, in_mesh))
}

/// Returns a selector for the pods of an Istio gateway that is no waypoint.
fn gateway_pods(namespace: &Name, gateway: &Name) -> Selector {
    let is_named = Selector::Is(GATEWAY_NAME.into(), gateway.to_string());
    kubernetes::within(namespace, is_named.and(pods_with_envoy()).and(waypoint::non_waypoint_pods()))
}

/// The conditions that one `source` of a rule places on the client.
struct Client {
    /// Condition for a client that is identified by its address.
    remote: PeerMatch,
    /// Condition for a client that is identified by its certificate. None unless the source requires a principal,
    /// service account or namespace.
    certificate: Option<Selector>,
    /// True if the source has further conditions that only Istio's proxy can evaluate.
    needs_istio: bool,
}

/// Expands one Istio rule into internal rules. Each operation yields rules that match clients by address, plus one rule
/// per source that matches clients by certificate.
fn rules(rule: &Rule, written: &AuthorizationRule, spec: &AuthorizationSpec, namespace: &Name) -> Vec<Rule> {
    let needs_istio = !spec.others.is_empty() || !written.when.is_empty() || !written.others.is_empty();
    let clients: Vec<Client> = written.from.iter().map(|source| client(source, namespace)).collect();
    let everything = [Operation::default()];
    let operations = if written.to.is_empty() { everything.as_slice() } else { written.to.as_slice() };
    let mut rules = Vec::new();
    for operation in operations {
        let traffic = traffic(operation, rule.action);
        let base_rule = |source_needs_istio: bool| Rule {
            traffic: Some(vec![traffic.clone()]),
            request: call(operation, needs_istio || source_needs_istio),
            ..rule.clone()
        };
        if clients.is_empty() {
            rules.push(base_rule(false));
        }
        for source_needs_istio in [false, true] {
            let alike = || clients.iter().filter(move |client| client.needs_istio == source_needs_istio);
            let remotes: Vec<PeerMatch> = alike().map(|client| client.remote.clone()).collect();
            let base_rule = base_rule(source_needs_istio);
            let by_certificate = alike().filter_map(|client| {
                Some(base_rule.by_certificate(&client.remote, client.certificate.clone()?))
            });
            let by_certificate: Vec<Rule> = by_certificate.collect();
            if !remotes.is_empty() {
                rules.push(Rule { peers: Some(remotes), ..base_rule });
            }
            rules.extend(by_certificate);
        }
    }
    rules
}

/// Translates an operation's port conditions. They leave the tunnel open, also for a pod whose labels do not show that it has one.
fn traffic(operation: &Operation, action: Action) -> Traffic {
    let ranges = |ports: &[u16]| ports.iter().map(|port| Ports::Range(*port, *port)).collect::<Vec<Ports>>();
    let (mut any_of, mut none_of) = (ranges(&operation.ports), ranges(&operation.not_ports));
    let leaving_open = if action == Action::Deny { &mut none_of } else { &mut any_of };
    if !leaving_open.is_empty() {
        leaving_open.push(Ports::Range(HBONE, HBONE));
    }
    let any_of = Some(any_of).filter(|ports| !ports.is_empty());
    let server = PortSet { any_of, none_of };
    Traffic { protocol: TCP, server, client: PortSet::default() }
}

fn call(operation: &Operation, needs_istio: bool) -> Option<Arc<RequestMatch>> {
    let texts = |any_of: &[String], none_of: &[String], pattern: fn(&str) -> Pattern| {
        let patterns = |texts: &[String]| texts.iter().map(|text| pattern(text)).collect();
        TextMatch { any_of: patterns(any_of), none_of: patterns(none_of) }
    };
    let request_match = RequestMatch {
        methods: texts(&operation.methods, &operation.not_methods, pattern),
        paths: texts(&operation.paths, &operation.not_paths, path_pattern),
        hosts: texts(&operation.hosts, &operation.not_hosts, |host| pattern(&host.to_ascii_lowercase())),
        is_left_to_istio: needs_istio || !operation.others.is_empty(),
    };
    (request_match != RequestMatch::default()).then(|| Arc::new(decode_path_patterns(request_match)))
}

fn pattern(text: &str) -> Pattern {
    if text == "*" {
        Pattern::Any
    } else if let Some(end) = text.strip_prefix('*') {
        Pattern::Ends(end.into())
    } else if let Some(begin) = text.strip_suffix('*') {
        Pattern::Begins(begin.into())
    } else {
        Pattern::Exact(text.into())
    }
}

fn path_pattern(text: &str) -> Pattern {
    let is_template = text.contains("{*}") || text.contains("{**}");
    if is_template { Pattern::Template(text.into()) } else { pattern(text) }
}

fn client(source: &Source, namespace: &Name) -> Client {
    let mut needs_istio = !source.others.is_empty();
    let account = |text: &str| Some(account(text, namespace));
    let mut listed = |texts: &[String], selector: &dyn Fn(&str) -> Option<Selector>| {
        let selectors: Option<Vec<Selector>> = texts.iter().map(|text| selector(text)).collect();
        needs_istio |= selectors.is_none();
        one_of(selectors.unwrap_or_default())
    };
    let is = [
        listed(&source.principals, &principal),
        listed(&source.service_accounts, &account),
        listed(&source.namespaces, &|text| Some(label(NAMESPACE, text))),
    ];
    let is_not = [
        listed(&source.not_principals, &principal),
        listed(&source.not_service_accounts, &account),
        listed(&source.not_namespaces, &|text| Some(label(NAMESPACE, text))),
    ];
    let selector = is.into_iter().flatten().reduce(Selector::and);
    let not_selector = one_of(is_not.into_iter().flatten().collect());
    let certificate = selector.clone().map(|named| match not_selector.clone() {
        Some(not) => named.and(Selector::Not(Box::new(not))),
        None => named,
    });
    let nets = (!source.ip_blocks.is_empty()).then(|| source.ip_blocks.clone());
    let not_nets = source.not_ip_blocks.clone();
    let remote = PeerMatch { names: None, selector, not_selector, nets, not_nets, pods_only: true };
    Client { remote, certificate, needs_istio }
}

/// Converts a principal, `cluster.local/ns/NAMESPACE/sa/ACCOUNT`, to a selector. The principal may have a `*` wildcard
/// at one end. Returns None for any other format or trust domain.
fn principal(text: &str) -> Option<Selector> {
    let prefix = format!("{TRUST_DOMAIN}/ns/");
    let has_account = Selector::Has(ACCOUNT.into());
    if let Some(end) = text.strip_prefix('*') {
        let Some((before, name)) = end.rsplit_once('/') else { return Some(label(ACCOUNT, text)) };
        let account = label(ACCOUNT, name);
        if "/sa".ends_with(before) {
            return Some(account);
        }
        let before = before.strip_suffix("/sa")?;
        return match before.rsplit_once('/') {
            None => Some(account.and(label(NAMESPACE, &format!("*{before}")))),
            Some((domain, name)) => {
                let is_own = prefix.ends_with(&format!("{domain}/"));
                is_own.then(|| account.and(label(NAMESPACE, name)))
            }
        };
    }
    let Some(begin) = text.strip_suffix('*') else {
        let (namespace, name) = text.strip_prefix(&prefix)?.split_once("/sa/")?;
        return Some(label(NAMESPACE, namespace).and(label(ACCOUNT, name)));
    };
    if prefix.starts_with(begin) {
        return Some(has_account);
    }
    let begin = begin.strip_prefix(&prefix)?;
    let Some((namespace, rest)) = begin.split_once('/') else {
        return Some(label(NAMESPACE, &format!("{begin}*")).and(has_account));
    };
    let namespace = label(NAMESPACE, namespace);
    if "sa/".starts_with(rest) {
        return Some(namespace.and(has_account));
    }
    Some(namespace.and(label(ACCOUNT, &format!("{}*", rest.strip_prefix("sa/")?))))
}

/// Converts `NAMESPACE/ACCOUNT` or `ACCOUNT` to a selector. The namespace defaults to the policy's.
fn account(text: &str, namespace: &Name) -> Selector {
    let (namespace, name) = text.split_once('/').unwrap_or((namespace.as_str(), text));
    label(NAMESPACE, namespace).and(Selector::Is(ACCOUNT.into(), name.into()))
}

/// Returns a selector that matches a label against `text`, which may have a `*` wildcard at one end.
fn label(name: &str, text: &str) -> Selector {
    match pattern(text) {
        Pattern::Any => Selector::Has(name.into()),
        Pattern::Begins(begin) => Selector::StartsWith(name.into(), begin),
        Pattern::Ends(end) => Selector::EndsWith(name.into(), end),
        _ => Selector::Is(name.into(), text.into()),
    }
}

/// Combines selectors with OR. Returns None if the list is empty.
fn one_of(mut selectors: Vec<Selector>) -> Option<Selector> {
    match selectors.len() {
        0 | 1 => selectors.pop(),
        _ => Some(Selector::Or(selectors)),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]
mod tests {
    use super::*;

    #[test]
    fn principals_select_accounts() {
        let text = |principal: &str| super::principal(principal).map(|selector| selector.to_string());
        let namespace = |condition: &str| format!("{NAMESPACE} {condition}");
        let account = |condition: &str| format!("{ACCOUNT} {condition}");
        let both = |one: String, other: String| Some(format!("({one} && {other})"));
        let any = || format!("has({ACCOUNT})");
        let shop = || namespace("== \"shop\"");
        for (principal, expected) in [
            ("cluster.local/ns/shop/sa/web", both(shop(), account("== \"web\""))),
            ("*", Some(any())),
            ("cluster.local/*", Some(any())),
            ("cluster.local/ns/sh*", both(namespace("starts with \"sh\""), any())),
            ("cluster.local/ns/shop/*", both(shop(), any())),
            ("cluster.local/ns/shop/sa/w*", both(shop(), account("starts with \"w\""))),
            ("*eb", Some(account("ends with \"eb\""))),
            ("*/sa/web", Some(account("== \"web\""))),
            ("*op/sa/web", both(account("== \"web\""), namespace("ends with \"op\""))),
            ("*/ns/shop/sa/web", both(account("== \"web\""), shop())),
            ("*local/ns/shop/sa/web", both(account("== \"web\""), shop())),
            ("example.com/ns/shop/sa/web", None),
            ("example.com/*", None),
            ("*example.com/ns/shop/sa/web", None),
            ("*/workload/web", None),
            ("cluster.local/workload/*", None),
        ] {
            assert_eq!(text(principal), expected, "{principal}");
        }
    }
}
