//! Tests network policies with Istio's tunnel, in the cluster of the [trial](crate::real_istio).

use proptest::prelude::*;
use proptest::sample::select;
use tartan_api::explain::{Explain, Party};
use tartan_model::{ProtocolNumber, Verdict};
use tartan_objects::object::parse;
use tartan_policy::PolicyWarning;
use tartan_policy::analysis::{Finding, OfflineCluster, lint};
use tartan_policy::explain::Flow;

use crate::real_istio::{
    allowed_as_written, cluster, explain, manifests, policies_of, reference_flow, requests,
};
use crate::tables::{Book, Tables, apply_update, load_cluster, updates_for};

const PEERS: [&str; 9] = [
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
    let rule = (select(&["Allow", "Allow", "Deny"][..]), select(&PEERS[..]), select(&PORTS[..]));
    let selector = select(&["all()", "app == 'web'", "app == 'frontend'"][..]);
    let parts =
        (select(&["*", "*", "way", "amb"][..]), selector, any::<bool>(), prop::collection::vec(rule, 1..4));
    parts.prop_map(|(namespace, selector, is_ingress, rules)| {
        let text = |(action, peer, ports): &(&str, &str, &str)| {
            let (source, destination) = if is_ingress { (*peer, "") } else { ("", *peer) };
            let protocol = if ports.is_empty() { "" } else { "protocol: TCP, " };
            format!(
                "{{action: {action}, {protocol}source: {{{source}}}, destination: {{{destination} {ports}}}}}"
            )
        };
        let rules = Vec::from_iter(rules.iter().map(text)).join(", ");
        let direction = if is_ingress { "ingress" } else { "egress" };
        (namespace, format!("{{selector: {selector}, {direction}: [{rules}]}}"))
    })
}

fn cases() -> u32 {
    std::env::var("TARTAN_POLICY_CASES").map_or(200, |cases| cases.parse().unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases()))]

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
        let mut cluster = cluster(&policies, is_asking);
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
