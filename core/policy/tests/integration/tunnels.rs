//! Tests network policies with Istio's tunnel, in the cluster of the [trial](crate::real_istio).

use std::borrow::Borrow;

use proptest::prelude::*;
use proptest::sample::select;
use tartan_api::explain::{Explain, Party};
use tartan_model::{ProtocolNumber, Verdict};
use tartan_objects::object::{Object, parse};
use tartan_oracle::reference::Cluster;
use tartan_policy::PolicyWarning;
use tartan_policy::analysis::{Finding, OfflineCluster, lint};
use tartan_policy::explain::Flow;

use crate::real_istio::{
    allowed_as_written, cluster, explain, manifests, policies_of, reference_flow, requests,
};
use crate::tables::{Book, Tables, apply_update, load_cluster, updates_for};

const EARLY_TIER: &str = "{apiVersion: projectcalico.org/v3, kind: Tier, metadata: {name: early}, spec: {order: 1, defaultAction: Pass}}";
const PEERS: [&str; 11] = [
    "",
    "",
    "",
    "nets: [10.244.0.0/16],",
    "nets: [10.244.1.0/24],",
    "notNets: [10.244.2.0/24],",
    "selector: all(),",
    "namespaceSelector: all(), selector: app == 'frontend',",
    "namespaceSelector: all(), notSelector: app == 'web',",
    "namespaceSelector: projectcalico.org/name == 'way',",
    "namespaceSelector: projectcalico.org/name != 'amb',",
];
const PORTS: [&str; 6] =
    ["", "", "ports: [8080]", "ports: [5432]", "ports: ['8000:20000']", "notPorts: [5432]"];
/// The trial's cases that are mixed with random network policies.
const OF_ISTIO: [&str; 6] = [
    "nothing",
    "nothing",
    "istio-allows-a-port",
    "istio-denies-a-port",
    "istio-allows-frontends",
    "istio-denies-other-accounts",
];

/// Generates the namespace and the spec of a Calico policy that does not name the tunnel's port.
fn policy() -> impl Strategy<Value = (&'static str, String)> {
    let actions = select(&["Allow", "Allow", "Allow", "Deny", "Deny", "Pass"][..]);
    let rule = (actions, select(&PEERS[..]), select(&PORTS[..]));
    let selector = select(&["all()", "all()", "app == 'web'", "app == 'frontend'"][..]);
    let places = (select(&["*", "*", "way", "amb"][..]), select(&["default", "default", "early"][..]));
    let parts = (places, selector, any::<bool>(), prop::collection::vec(rule, 1..5));
    parts.prop_map(|((namespace, tier), selector, is_ingress, rules)| {
        let text = |(action, peer, ports): &(&str, &str, &str)| {
            let (source, destination) = if is_ingress { (*peer, "") } else { ("", *peer) };
            let protocol = if ports.is_empty() { "" } else { "protocol: TCP, " };
            format!(
                "{{action: {action}, {protocol}source: {{{source}}}, destination: {{{destination} {ports}}}}}"
            )
        };
        let rules = Vec::from_iter(rules.iter().map(text)).join(", ");
        let direction = if is_ingress { "ingress" } else { "egress" };
        (namespace, format!("{{tier: {tier}, selector: {selector}, {direction}: [{rules}]}}"))
    })
}

/// Generates the spec of an ingress policy for `way`, whose rules often overlap.
fn dense_policy() -> impl Strategy<Value = String> {
    let rule = (
        select(&["Allow", "Deny", "Pass"][..]),
        select(&["", "", "way", "amb"][..]),
        select(&[false, false, true][..]),
    );
    let parts = (select(&["default", "early"][..]), any::<bool>(), prop::collection::vec(rule, 1..3));
    parts.prop_map(|(tier, is_for_all, rules)| {
        let rules = rules.into_iter().map(|(action, from, has_port)| ingress_rule(action, from, has_port));
        ingress_policy(tier, is_for_all, &Vec::from_iter(rules))
    })
}

/// Returns a rule for a namespace unless `from` is empty, and optionally for port 8080.
fn ingress_rule(action: &str, from: &str, has_port: bool) -> String {
    let mut text = format!("action: {action}");
    if !from.is_empty() {
        text += &format!(", source: {{namespaceSelector: projectcalico.org/name == '{from}'}}");
    }
    if has_port {
        text += ", protocol: TCP, destination: {ports: [8080]}";
    }
    format!("{{{text}}}")
}

fn ingress_policy(tier: &str, is_for_all: bool, rules: &[impl Borrow<str>]) -> String {
    let selector = if is_for_all { "all()" } else { "app == 'web'" };
    format!("{{tier: {tier}, selector: {selector}, ingress: [{}]}}", rules.join(", "))
}

fn with_early_tier(mut cluster: Cluster) -> Cluster {
    let Object::Policy(tier) = parse("test.yaml", EARLY_TIER).unwrap().remove(0) else { panic!() };
    cluster.objects.push(tier);
    cluster
}

/// For a client in `amb` and one in `way`, returns whether a request to `way/web` passes the waypoint, and whether it may.
fn through_waypoint(specs: &[String]) -> [(bool, bool); 2] {
    let cluster =
        with_early_tier(cluster(&Vec::from_iter(specs.iter().map(|spec| ["calico", "way", spec])), false));
    let (book, requests) = (load_cluster(&cluster, None), requests(&cluster));
    let is_allowed = allowed_as_written(&cluster);
    ["amb/other to way/web", "way/frontend to way/web"].map(|start| {
        let (_, legs) = requests.iter().find(|(name, _)| name.starts_with(start)).unwrap();
        (explain(&book, &legs[0]).verdict == Verdict::Allow, is_allowed(&legs[0]))
    })
}

fn cases() -> u32 {
    std::env::var("TARTAN_POLICY_CASES").map_or(200, |cases| cases.parse().unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

    #[test]
    fn no_waypoint_bypasses_overlapping_rules(specs in prop::collection::vec(dense_policy(), 2..5)) {
        prop_assert!(!through_waypoint(&specs).contains(&(true, false)));
    }

    #[test]
    fn no_tunnel_bypasses_a_policy_in_any_order_of_updates(
        random in prop::collection::vec(policy(), 1..4),
        case in select(&OF_ISTIO[..]),
        is_asking: bool,
        has_plain_server: bool,
        order in prop::collection::vec(any::<u16>(), 64),
    ) {
        let mut policies: Vec<[&str; 3]> = policies_of(case);
        policies.extend(random.iter().map(|(namespace, spec)| ["calico", *namespace, spec.as_str()]));
        let mut cluster = with_early_tier(cluster(&policies, is_asking));
        if has_plain_server {
            cluster.namespaces.get_mut(&"svc".parse().unwrap()).unwrap().remove("istio.io/dataplane-mode");
        }
        let mut updates = Vec::from_iter(order.iter().cycle().zip(updates_for(&cluster)));
        updates.sort_by_key(|(position, _)| **position);
        let (mut book, mut tables) = (Book::default(), Tables::default());
        for (_, update) in &updates {
            for changes in apply_update(&mut book, None, &cluster, update) {
                tables.apply_changes(&book, &changes);
            }
        }
        for (client, server) in cluster.pods.iter().flat_map(|one| cluster.pods.iter().map(move |other| (one, other))) {
            let (client, server) = (client.addresses[0], server.addresses[0]);
            for port in [8080, 15008] {
                let flow = Flow { client, server, protocol: 6, port, client_port: 40_000 };
                let is_explained = book.explain(&flow).verdict == Verdict::Allow;
                prop_assert!(client == server || tables.allows(&reference_flow(&flow)) == is_explained, "{:?}", flow);
            }
        }
        let is_allowed = allowed_as_written(&cluster);
        for (name, legs) in requests(&cluster) {
            let explained = explain(&book, &legs[0]);
            prop_assert!(explained.verdict == Verdict::Deny || is_allowed(&legs[0]), "{}: {:?}", name, explained);
        }
    }
}

#[test]
fn a_waypoint_skips_no_denial_by_its_own_identity() {
    let [own, all, nobody, port, passed, other] = [
        ("Allow", "way", false),
        ("Allow", "", false),
        ("Deny", "", false),
        ("Deny", "", true),
        ("Pass", "amb", false),
        ("Allow", "ops", false),
    ]
    .map(|(action, from, has_port)| ingress_rule(action, from, has_port));
    let [own, all, nobody, port, passed, other] =
        [&own, &all, &nobody, &port, &passed, &other].map(String::as_str);
    let pod = "{action: Deny, destination: {selector: app == 'web'}}";
    let [of_all, of_web] =
        [true, false].map(|it| move |tier: &str, rules: &[&str]| ingress_policy(tier, it, rules));
    for (specs, is_open) in [
        (vec![of_web("default", &[own, port, all])], false),
        (vec![of_all("default", &[own, port, all])], false),
        (vec![of_all("default", &[own, pod, all])], false),
        (vec![of_all("early", &[own]), of_web("default", &[other])], false),
        (vec![of_web("early", &[passed]), of_all("early", &[all]), of_all("default", &[own])], false),
        (vec![of_all("early", &[passed, all]), of_web("default", &[nobody])], false),
        (vec![of_all("default", &[own]), of_web("default", &[nobody])], true),
        (vec![of_all("early", &[own, nobody]), of_web("default", &[other])], true),
    ] {
        assert_eq!(through_waypoint(&specs), [(false, false), (is_open, true)], "{specs:?}");
    }
}

fn findings(text: &str) -> Vec<Finding> {
    let network = "---\n{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
        spec: {policy: true, serviceMesh: true}}\n";
    let all = OfflineCluster::new(&parse("test.yaml", &format!("{text}{network}")).unwrap()).survey(lint);
    all.into_iter().filter(|finding| finding.code.starts_with("Tunnel")).collect()
}

#[test]
fn the_policies_that_lint_prints_solve_its_findings() {
    for (case, code) in [
        ("deny-a-port", "TunnelClosed"),
        ("deny-a-port-to-others", "TunnelClosed"),
        ("allow-other-ports", "TunnelClosed"),
        ("deny-a-client", "TunnelClosed"),
        ("egress-denies-a-port", "TunnelClosed"),
        ("a-port-and-the-tunnel", "TunnelOpensPorts"),
    ] {
        let mut text = manifests(&policies_of(case), false);
        let found = findings(&text);
        assert!(!found.is_empty() && found.iter().all(|finding| finding.code == code), "{case}: {found:?}");
        let fixes =
            std::collections::BTreeSet::from_iter(found.into_iter().flat_map(|finding| finding.fixes));
        for fix in fixes {
            text += &format!("---\n{fix}");
        }
        let left = findings(&text);
        assert!(left.is_empty(), "{case}: {left:?}");
    }
}

#[test]
fn status_names_the_policies_that_the_tunnel_defeats() {
    for (case, expected) in [
        ("deny-a-port", true),
        ("a-port-and-the-tunnel", true),
        ("deny-a-port-restored", false),
        ("only-frontends", false),
    ] {
        let warnings = load_cluster(&cluster(&policies_of(case), false), None).warnings();
        let has_hazard = warnings.iter().any(|warning| matches!(warning, PolicyWarning::Hazard { .. }));
        assert_eq!(has_hazard, expected, "{case}: {warnings:?}");
    }
}

#[test]
fn lint_finds_a_rule_for_the_waypoint_that_opens_the_pods_beyond_it() {
    let own = ["kubernetes", "way", "{podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}"];
    let spec =
        "{podSelector: {matchLabels: {istio.io/waypoint-for: all}}, ingress: [{ports: [{port: 15008}]}]}";
    let found = findings(&manifests(&[own, ["kubernetes", "way", spec]], false));
    assert!(
        found.iter().any(|it| it.code == "TunnelOpensPorts" && it.fixes.concat().contains("CUSTOM")),
        "{found:?}"
    );
}

/// Istio's manual advises a rule for the tunnel from everywhere.
#[test]
fn the_printed_policy_shuts_out_clients_that_may_only_open_the_tunnel() {
    let rules = "[{from: [{podSelector: {matchLabels: {app: frontend}}}], ports: [{port: 8080}]}, {ports: [{port: 15008}]}]";
    let spec = format!("{{podSelector: {{matchLabels: {{app: web}}}}, ingress: {rules}}}");
    let fixes = String::from_iter(
        findings(&manifests(&[["kubernetes", "amb", &spec]], true)).into_iter().flat_map(|it| it.fixes),
    );
    let for_others = r#"[{source: {principals: ["*"], notPrincipals: ["cluster.local/ns/amb/sa/frontend""#;
    let rule = fixes.split("  - from: ").find(|rule| rule.starts_with(for_others));
    assert!(rule.is_some_and(|rule| !rule.contains("to:")), "{fixes}");
}

#[test]
fn files_do_not_decide_a_connection_to_a_service() {
    let text = manifests(&[], false);
    let site = OfflineCluster::new(&parse("test.yaml", &text).unwrap());
    let address = text.split("clusterIP\": \"").nth(1).unwrap().split('"').next().unwrap();
    for (server, expected) in [
        (address, true),
        ("web.amb", true),
        ("web.amb.svc.k8s.example", true),
        ("db.x.svc.cluster.local", true),
        ("example.com", false),
    ] {
        let asked = Explain {
            source: "amb/frontend".parse().unwrap(),
            destination: server.parse().map_or_else(|_| Party::Name(server.parse().unwrap()), Party::Address),
            port: 80,
            protocol: ProtocolNumber::TCP,
            family: None,
            source_port: None,
            icmp: None,
            http: None,
        };
        assert_eq!(site.doubt(&asked).is_some(), expected, "{server}");
    }
}
