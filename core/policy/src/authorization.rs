//! Istio's AuthorizationPolicy in the internal form (Istio, "Authorization Policy"). Istio's proxies judge these objects, too, and
//! both have to agree. Here they also hold for pods without a proxy, and for those who go around it.

use std::collections::BTreeSet;
use std::sync::Arc;

use tartan_model::{Name, ObjectName, Order};
use tartan_objects::call::{CallMatch, Pattern, TextMatch};
use tartan_objects::istio::{
    AuthorizationAction, AuthorizationRule, AuthorizationSpec, HBONE, ISTIO, Operation, PROXY_LABEL,
    PROXY_PORTS, ROOT_NAMESPACE, Source, TRUST_DOMAIN, TargetRef,
};

use crate::Selector;
use crate::call::without_escapes;
use crate::form::{Action, Policy, PolicyId, PortSet, Ports, Remote, Rule, Stage, TCP, Tier, Traffic};
use crate::kubernetes::with_labels;
use crate::labels::{ACCOUNT, NAMESPACE, NAMESPACE_PREFIX};
use crate::services::Services;
use crate::{kubernetes, waypoint};

/// A label and its value.
type Label = (&'static str, &'static str);

/// Labels by which pods or namespaces become part of a mesh, with their value if that matters, and the label by which a pod of such a
/// namespace stays out (Istio, "Installing the Sidecar", "Add workloads to an ambient mesh").
const OF_MESH: [(&str, Option<&str>, Label); 4] = [
    (PROXY_LABEL, None, NO_SIDECAR),
    ("istio-injection", Some("enabled"), NO_SIDECAR),
    (REVISION, None, NO_SIDECAR),
    ("istio.io/dataplane-mode", Some("ambient"), ("istio.io/dataplane-mode", "none")),
];
const REVISION: &str = "istio.io/rev";
const NO_SIDECAR: Label = ("sidecar.istio.io/inject", "false");

/// The name of the tier that a policy is in; None of one that decides nothing itself.
pub(crate) fn tier_of(spec: &AuthorizationSpec) -> Option<&'static str> {
    match spec.action {
        AuthorizationAction::Allow => Some(Tier::ISTIO_ALLOW),
        AuthorizationAction::Deny => Some(Tier::ISTIO_DENY),
        AuthorizationAction::Audit | AuthorizationAction::Custom => None,
    }
}

/// What a policy says; None if it is about no pods.
pub(crate) fn policy(
    id: PolicyId,
    spec: &AuthorizationSpec,
    tier: Tier,
    services: &Services,
) -> Option<Policy> {
    let namespace = id.namespace.clone()?;
    // What one policy allows the tiers that follow may still deny.
    let action = if spec.action == AuthorizationAction::Deny { Action::Deny } else { Action::Pass };
    let written = spec.rules.iter().enumerate();
    let written =
        written.flat_map(|(number, written)| rules(&Rule::new(number, action), written, spec, &namespace));
    let mut rules: Vec<Rule> = [proxy_ports(spec.rules.len())].into_iter().chain(written).collect();
    if action == Action::Pass {
        // Istio is about TCP only.
        rules.push(Rule { not_protocol: Some(TCP), ..Rule::new(spec.rules.len(), action) });
    }
    Some(Policy {
        tier,
        order: Order::LAST,
        selector: subject(spec, &namespace, services)?,
        stages: BTreeSet::from([Stage::Local]),
        ingress: Some(rules),
        egress: None,
        id,
    })
}

/// Passes the ports that Istio's proxy serves itself. Istio does not capture them, so its policies do not hold there.
fn proxy_ports(number: usize) -> Rule {
    let any_of = PROXY_PORTS.iter().map(|port| Ports::Range(*port, *port)).collect();
    let server = PortSet { any_of: Some(any_of), none_of: Vec::new() };
    let has_proxy = Selector::Is(PROXY_LABEL.into(), ISTIO.into());
    Rule {
        traffic: Some(vec![Traffic { protocol: TCP, server, client: PortSet::default() }]),
        own: Some(Remote { selector: Some(has_proxy), pods_only: true, ..Remote::default() }),
        ..Rule::new(number, Action::Pass)
    }
}

/// Whether a rule is the one that [`policy`] adds for the proxy's ports.
pub(crate) fn is_implied(policy: &Policy, rule: &Rule) -> bool {
    rule.own.is_some() && [Tier::ISTIO_ALLOW, Tier::ISTIO_DENY].contains(&policy.tier.name.as_str())
}

/// The Services whose pods a policy is about.
pub(crate) fn services_of(spec: &AuthorizationSpec, namespace: &Name) -> BTreeSet<ObjectName> {
    let services = spec.target_refs.iter().filter(|target| is_service(target));
    services.map(|target| within(namespace, &target.name)).collect()
}

fn is_service(target: &TargetRef) -> bool {
    target.kind == "Service" && ["", "core"].contains(&target.group.as_str())
}

fn within(namespace: &Name, name: &Name) -> ObjectName {
    ObjectName { namespace: Some(namespace.clone()), name: name.clone() }
}

/// The pods that a policy is about. Those of the root namespace are about the whole mesh, but not about pods that are no part of it,
/// such as those that serve the cluster's DNS. Waypoints go by policies with `targetRefs` only.
fn subject(spec: &AuthorizationSpec, namespace: &Name, services: &Services) -> Option<Selector> {
    if !spec.target_refs.is_empty() {
        let pods = |target: &TargetRef| match (target.group.as_str(), target.kind.as_str()) {
            _ if is_service(target) => services.selector(&within(namespace, &target.name)),
            ("gateway.networking.k8s.io", "Gateway") => Some(waypoint::users(namespace, &target.name)),
            _ => None,
        };
        return one_of(spec.target_refs.iter().filter_map(pods).collect());
    }
    if namespace.as_str() != ROOT_NAMESPACE {
        return Some(with_labels(&spec.selector, kubernetes::within(namespace, waypoint::of_none())));
    }
    let own_or_inherited = |(label, value, (key, out)): (&str, Option<&str>, Label)| {
        let has = |label: String| match value {
            Some(value) => Selector::Is(label, value.into()),
            None => Selector::Has(label),
        };
        let stays = Selector::IsNot(key.into(), out.into());
        // Istio's own pods have the label of their revision, and no proxy.
        let own = if label == REVISION { has(label.into()).and(stays.clone()) } else { has(label.into()) };
        [own, has(format!("{NAMESPACE_PREFIX}{label}")).and(stays)]
    };
    let of_mesh = Selector::Or(OF_MESH.into_iter().flat_map(own_or_inherited).collect());
    let of_mesh = Selector::Has(NAMESPACE.into()).and(of_mesh).and(waypoint::of_none());
    Some(with_labels(&spec.selector, of_mesh))
}

/// What a source asks of a client.
struct Client {
    /// By its address.
    remote: Remote,
    /// By its certificate, if it asks for a name.
    certificate: Option<Selector>,
    /// It asks for something else, too.
    is_left: bool,
}

/// The rules that stand for one that is written: for each operation one about addresses, and one about certificates for each
/// source.
fn rules(rule: &Rule, written: &AuthorizationRule, spec: &AuthorizationSpec, namespace: &Name) -> Vec<Rule> {
    let is_left = !spec.others.is_empty() || !written.when.is_empty() || !written.others.is_empty();
    let clients: Vec<Client> = written.from.iter().map(|source| client(source, namespace)).collect();
    let everything = [Operation::default()];
    let operations = if written.to.is_empty() { everything.as_slice() } else { written.to.as_slice() };
    let mut rules = Vec::new();
    for operation in operations {
        let traffic = traffic(operation, rule.action, spec.target_refs.is_empty());
        let about = |is_left_too: bool| Rule {
            traffic: Some(vec![traffic.clone()]),
            call: call(operation, is_left || is_left_too),
            ..rule.clone()
        };
        if clients.is_empty() {
            rules.push(about(false));
        }
        for is_left_too in [false, true] {
            let alike = || clients.iter().filter(move |client| client.is_left == is_left_too);
            let remotes: Vec<Remote> = alike().map(|client| client.remote.clone()).collect();
            let about = about(is_left_too);
            let by_certificate = alike()
                .filter_map(|client| Some(about.by_certificate(&client.remote, client.certificate.clone()?)));
            let by_certificate: Vec<Rule> = by_certificate.collect();
            if !remotes.is_empty() {
                rules.push(Rule { remotes: Some(remotes), ..about });
            }
            rules.extend(by_certificate);
        }
    }
    rules
}

/// In ambient mode calls to any port come in tunnels, and the node's ztunnel judges by ports. So rules that tell ports apart do not
/// shut that of tunnels. ztunnel does not know policies with `targetRefs`, so one of these that denies all other ports denies tunnels,
/// too. The others leave them open: their waypoint may be named by a Service's label, which is not read, and would be shut out.
fn traffic(operation: &Operation, action: Action, is_known_to_ztunnel: bool) -> Traffic {
    let ranges = |ports: &[u16]| ports.iter().map(|port| Ports::Range(*port, *port)).collect::<Vec<Ports>>();
    let (mut any_of, mut none_of) = (ranges(&operation.ports), ranges(&operation.not_ports));
    let leaving_open = if action == Action::Deny { &mut none_of } else { &mut any_of };
    if !leaving_open.is_empty() && (is_known_to_ztunnel || action != Action::Deny) {
        leaving_open.push(Ports::Range(HBONE, HBONE));
    }
    let any_of = Some(any_of).filter(|ports| !ports.is_empty());
    let server = PortSet { any_of, none_of };
    Traffic { protocol: TCP, server, client: PortSet::default() }
}

fn call(operation: &Operation, is_left: bool) -> Option<Arc<CallMatch>> {
    let texts = |any_of: &[String], none_of: &[String], pattern: fn(&str) -> Pattern| {
        let patterns = |texts: &[String]| texts.iter().map(|text| pattern(text)).collect();
        TextMatch { any_of: patterns(any_of), none_of: patterns(none_of) }
    };
    let asked = CallMatch {
        methods: texts(&operation.methods, &operation.not_methods, pattern),
        paths: texts(&operation.paths, &operation.not_paths, path_pattern),
        hosts: texts(&operation.hosts, &operation.not_hosts, |host| pattern(&host.to_ascii_lowercase())),
        is_left_to_istio: is_left || !operation.others.is_empty(),
    };
    (asked != CallMatch::default()).then(|| Arc::new(without_escapes(asked)))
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
    let mut is_left = !source.others.is_empty();
    let account = |text: &str| Some(account(text, namespace));
    let mut listed = |texts: &[String], selector: &dyn Fn(&str) -> Option<Selector>| {
        let selectors: Option<Vec<Selector>> = texts.iter().map(|text| selector(text)).collect();
        is_left |= selectors.is_none();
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
    let remote = Remote { selector, not_selector, nets, not_nets, pods_only: true };
    Client { remote, certificate, is_left }
}

/// Selects what a principal names, `cluster.local/ns/NAMESPACE/sa/ACCOUNT`, of which a part may be left out at one end. None if it is
/// of another form or domain.
fn principal(text: &str) -> Option<Selector> {
    let lead = format!("{TRUST_DOMAIN}/ns/");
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
                let is_own = lead.ends_with(&format!("{domain}/"));
                is_own.then(|| account.and(label(NAMESPACE, name)))
            }
        };
    }
    let Some(begin) = text.strip_suffix('*') else {
        let (namespace, name) = text.strip_prefix(&lead)?.split_once("/sa/")?;
        return Some(label(NAMESPACE, namespace).and(label(ACCOUNT, name)));
    };
    if lead.starts_with(begin) {
        return Some(has_account);
    }
    let begin = begin.strip_prefix(&lead)?;
    let Some((namespace, behind)) = begin.split_once('/') else {
        return Some(label(NAMESPACE, &format!("{begin}*")).and(has_account));
    };
    let namespace = label(NAMESPACE, namespace);
    if "sa/".starts_with(behind) {
        return Some(namespace.and(has_account));
    }
    Some(namespace.and(label(ACCOUNT, &format!("{}*", behind.strip_prefix("sa/")?))))
}

/// Selects a service account, which is in the policy's namespace unless it names one.
fn account(text: &str, namespace: &Name) -> Selector {
    let (namespace, name) = text.split_once('/').unwrap_or((namespace.as_str(), text));
    label(NAMESPACE, namespace).and(Selector::Is(ACCOUNT.into(), name.into()))
}

/// Selects by a label whose value may be written with a `*` at one end.
fn label(name: &str, text: &str) -> Selector {
    match pattern(text) {
        Pattern::Any => Selector::Has(name.into()),
        Pattern::Begins(begin) => Selector::StartsWith(name.into(), begin),
        Pattern::Ends(end) => Selector::EndsWith(name.into(), end),
        _ => Selector::Is(name.into(), text.into()),
    }
}

/// Joins conditions, of which one has to hold; None if there is none.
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
