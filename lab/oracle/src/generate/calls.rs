//! Generates random HTTP requests, and policies that match on them. All objects would pass API server validation.

use std::collections::BTreeMap;

use serde_json::json;
use tartan_model::{Cidr, Family, ObjectName, Order, ProtocolNumber};
use tartan_objects::calico::{
    CalicoPolicySpec, CalicoRule, HttpMatch, HttpPath, RuleAction, ServiceAccountMatch,
};
use tartan_objects::http::HttpRequest;
use tartan_objects::istio::{
    AuthorizationAction, AuthorizationRule, AuthorizationSpec, Operation, PROXY_LABEL, ROOT_NAMESPACE,
    Source, TargetRef,
};
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_objects::policy::{Direction, Ports};

use super::objects::{SERVICES, object};
use super::rules::{calico_rule, selector};
use super::spec::cidr;
use super::{ACCOUNTS, Dice, FAMILIES, LABELS, NAMESPACES, PORTS, VALUES, address};
use crate::reference::Cluster;

const TCP: ProtocolNumber = ProtocolNumber(6);
const METHODS: [&str; 3] = ["GET", "POST", "DELETE"];
const REQUEST_METHODS: [&str; 4] = ["GET", "POST", "DELETE", "delete"];
const HOSTS: [&str; 3] = ["shop.example.com", "SHOP.example.com:80", "example.org"];
/// Request paths. The first five are plain. The others are obfuscated forms that resolve to one of those, or only
/// appear to.
const PATHS: [&str; 13] = [
    "/",
    "/api",
    "/api/x",
    "/apix",
    "/admin/x",
    "/admin/./x",
    "/%61pi//x",
    "/api;a=1/x?to=/admin",
    "/api/",
    "/api/y/../x",
    "/api/../admin/x",
    "/api%2fx",
    "/api/%2e%2E/x/%zz",
];

/// Adds a service mesh to a cluster: pod address pools, proxies, and policies that match on requests.
pub(super) fn with_mesh(mut cluster: Cluster, dice: &mut Dice) -> Cluster {
    cluster.service_mesh = true;
    cluster.pools = FAMILIES.map(pool).to_vec();
    for pod in &mut cluster.pods {
        // In Kubernetes, every pod has a service account.
        pod.account.get_or_insert_with(|| ACCOUNTS[0].parse().unwrap());
        pod.has_proxy = dice.roll(3) > 0;
        // A pod can have the proxy label before the agent has learned of its proxy.
        if pod.has_proxy || dice.is_one_in(4) {
            pod.labels.insert(PROXY_LABEL.to_owned(), "envoy".to_owned());
        }
    }
    cluster.objects.extend((0..dice.roll(4)).map(|number| calico_policy(dice, number)));
    cluster.objects.extend((0..dice.roll(4)).map(|number| istio_policy(dice, number)));
    cluster
}

pub(super) fn call(dice: &mut Dice) -> (Option<HttpRequest>, Option<ObjectName>) {
    let request = HttpRequest {
        method: dice.pick(&REQUEST_METHODS).to_owned(),
        path: dice.pick(&PATHS).to_owned(),
        host: dice.pick(&HOSTS).to_owned(),
    };
    let account = format!("{}/{}", dice.pick(&NAMESPACES), dice.pick(&ACCOUNTS)).parse().unwrap();
    ((dice.roll(6) > 0).then_some(request), (dice.roll(3) > 0).then_some(account))
}

/// Returns the pool that contains all pod addresses. It also contains the nodes and an unused address.
fn pool(family: Family) -> Cidr {
    let length = if family == Family::Ipv4 { 28 } else { 124 };
    Cidr::containing(address(family, 0), length).unwrap()
}

fn calico_policy(dice: &mut Dice, number: u8) -> PolicyObject {
    let spec = CalicoPolicySpec {
        order: dice.pick(&[Order::from(0.5), Order::from(1000.0), Order::LAST]),
        selector: (dice.roll(2) == 1).then(|| selector(dice)),
        types: vec![Direction::Ingress],
        ingress: (0..=dice.roll(3)).map(|_| calico_request_rule(dice)).collect(),
        ..CalicoPolicySpec::default()
    };
    let name = format!("calls{number}");
    object(PolicyObjectKind::GlobalNetworkPolicy, None, &name, &BTreeMap::new(), &spec)
}

fn calico_request_rule(dice: &mut Dice) -> CalicoRule {
    if dice.is_one_in(4) {
        return calico_rule(dice, Direction::Ingress, true);
    }
    let mut rule = CalicoRule::for_all(RuleAction::Allow);
    rule.protocol = dice.pick(&[None, Some(TCP), Some(TCP), Some(TCP)]);
    if rule.protocol.is_some() && !dice.is_one_in(4) {
        rule.destination.ports = vec![Ports::Range(1, 10_000)];
    }
    if dice.roll(3) == 0 {
        rule.action = dice.pick(&[RuleAction::Allow, RuleAction::Deny]);
        let names = vec![dice.pick(&ACCOUNTS).parse().unwrap()];
        rule.source.service_accounts = Some(ServiceAccountMatch { names, selector: None });
    } else {
        let path = dice.pick(&["/api", "/api/x", "/"]).to_owned();
        let path = dice.pick(&[HttpPath::Exact(path.clone()), HttpPath::Prefix(path)]);
        let methods = dice.some(3, |dice| dice.pick(&METHODS).to_owned());
        let paths = if methods.is_empty() || dice.roll(2) == 1 { vec![path] } else { Vec::new() };
        rule.http = Some(HttpMatch { methods, paths });
    }
    rule
}

fn istio_policy(dice: &mut Dice, number: u8) -> PolicyObject {
    let namespace = if dice.is_one_in(6) { ROOT_NAMESPACE } else { dice.pick(&NAMESPACES) };
    let mut spec = AuthorizationSpec {
        action: dice.pick(&[
            AuthorizationAction::Allow,
            AuthorizationAction::Allow,
            AuthorizationAction::Deny,
            AuthorizationAction::Deny,
            AuthorizationAction::Audit,
        ]),
        rules: (0..=dice.roll(3)).map(|_| istio_rule(dice)).collect(),
        ..AuthorizationSpec::default()
    };
    if namespace != ROOT_NAMESPACE && dice.is_one_in(6) {
        let name = dice.pick(&SERVICES).parse().unwrap();
        spec.target_refs = vec![TargetRef { group: String::new(), kind: "Service".to_owned(), name }];
    } else if dice.roll(2) == 1 {
        spec.selector.insert(dice.pick(&LABELS).to_owned(), dice.pick(&VALUES).to_owned());
    }
    let name = format!("calls{number}");
    object(PolicyObjectKind::AuthorizationPolicy, Some(namespace), &name, &BTreeMap::new(), &spec)
}

fn istio_rule(dice: &mut Dice) -> AuthorizationRule {
    let header = json!({"key": "request.headers[x-user]", "values": ["admin"]});
    AuthorizationRule {
        from: dice.some(3, source),
        to: dice.some(3, operation),
        when: if dice.is_one_in(12) { vec![header] } else { Vec::new() },
        ..AuthorizationRule::default()
    }
}

fn source(dice: &mut Dice) -> Source {
    let (namespace, account) = (dice.pick(&NAMESPACES), dice.pick(&ACCOUNTS));
    let mut source = Source::default();
    let (list, text) = match dice.roll(9) {
        0 | 1 => (&mut source.namespaces, namespace.to_owned()),
        2 => (&mut source.not_namespaces, namespace.to_owned()),
        3 => (&mut source.principals, format!("cluster.local/ns/{namespace}/sa/{account}")),
        4 => (&mut source.principals, format!("cluster.local/ns/{namespace}/*")),
        5 => (&mut source.not_principals, format!("cluster.local/ns/{namespace}/sa/{account}")),
        6 => (&mut source.service_accounts, format!("{namespace}/{account}")),
        7 => (&mut source.service_accounts, account.to_owned()),
        _ => {
            let family = dice.pick(&FAMILIES);
            source.ip_blocks = vec![cidr(dice, family)];
            return source;
        }
    };
    list.push(text);
    source
}

fn operation(dice: &mut Dice) -> Operation {
    let mut operation = Operation::default();
    for _ in 0..=dice.roll(2) {
        let method = dice.pick(&METHODS).to_owned();
        let path = dice.pick(&["/api", "/api*", "*/x", "/{*}/x", "/admin/x"]).to_owned();
        match dice.roll(9) {
            0 | 1 => operation.ports.push(dice.pick(&PORTS)),
            2 => operation.not_ports.push(dice.pick(&PORTS)),
            3 | 4 => operation.methods.push(method),
            5 => operation.not_methods.push(method),
            6 => operation.paths.push(path),
            7 => operation.not_paths.push(path),
            _ => operation.hosts.push(dice.pick(&["shop.example.com", "*.example.com"]).to_owned()),
        }
    }
    operation
}
