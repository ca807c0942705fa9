//! Tests the lint, and checks that the analysis of all connections agrees with `explain` for each single connection.

use std::collections::BTreeSet;
use std::net::IpAddr;

use proptest::prelude::*;
use tartan_api::explain::{Explain, Party, Verdict};
use tartan_model::{Family, ProtocolNumber};
use tartan_objects::object::{Object, parse};
use tartan_policy::analysis::{
    Change, Edge, EvaluatedEnds, Finding, OfflineCluster, Survey, UnknownParty, differences, edges, lint,
    name_sample_addresses,
};

/// Manifests of the pods, nodes and other objects that every test starts with.
const PARTIES: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {team: blue}}
---
apiVersion: v1
kind: Pod
metadata: {name: web-1, namespace: shop, labels: {app: web}}
spec: {containers: [{ports: [{name: http, containerPort: 8080}]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web-2, namespace: shop, labels: {app: web}}
spec: {containers: [{ports: [{name: http, containerPort: 8080}]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: db, namespace: shop, labels: {app: db}}
spec: {serviceAccountName: keeper}
---
apiVersion: v1
kind: Pod
metadata: {name: probe, namespace: ops, labels: {app: probe}}
---
apiVersion: projectcalico.org/v3
kind: HostEndpoint
metadata: {name: n1-eth0, labels: {role: node}}
spec: {node: n1, interfaceName: eth0, expectedIPs: [192.0.2.11, "2001:db8::11"], profiles: [projectcalico-default-allow]}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkSet
metadata: {name: partners, labels: {role: partner}}
spec: {nets: [198.51.100.0/24, "2001:db8:7::/48"]}
---
apiVersion: projectcalico.org/v3
kind: Tier
metadata: {name: platform}
spec: {order: 200}
"#;

/// Kubernetes and Calico policies, of which each test case picks a subset.
const POLICIES: [&str; 12] = [
    "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed, namespace: shop}
spec: {podSelector: {}, policyTypes: [Ingress]}",
    "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web, namespace: shop}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{ports: [{port: http}, {port: 53, protocol: UDP}]}]",
    "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress: [{from: [{podSelector: {matchLabels: {app: web}}}], ports: [{port: 5432}]}]",
    "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: out, namespace: shop}
spec:
  podSelector: {matchLabels: {app: web}}
  policyTypes: [Egress]
  egress: [{to: [{ipBlock: {cidr: 192.0.2.0/24}}]}, {to: [{podSelector: {}}], ports: [{port: 5000, endPort: 6000}]}]",
    "apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: platform.no-partners}
spec:
  tier: platform
  order: 1
  namespaceSelector: team == 'blue'
  ingress: [{action: Deny, source: {selector: role == 'partner'}}, {action: Pass}]",
    "apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: platform.pings}
spec:
  tier: platform
  order: 2
  types: [Ingress, Egress]
  ingress: [{action: Allow, protocol: ICMP, icmp: {type: 8}}, {action: Log}, {action: Pass}]
  egress: [{action: Deny, protocol: TCP, destination: {ports: ['1:79']}}, {action: Pass}]",
    "apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: keeper, namespace: shop}
spec:
  serviceAccountSelector: all()
  selector: app == 'db'
  ingress: [{action: Allow, source: {namespaceSelector: 'projectcalico.org/name == \"ops\"'}}]",
    "apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: nodes}
spec:
  selector: role == 'node'
  ingress: [{action: Allow, protocol: TCP, destination: {ports: [22]}, source: {notSelector: app == 'web'}}]",
    "apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: ipv6}
spec:
  selector: app == 'probe'
  egress: [{action: Deny, ipVersion: 6}, {action: Allow}]",
    "apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: first}
spec:
  tier: Admin
  priority: 1
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: db}}}}
  ingress: [{action: Deny, from: [{namespaces: {matchLabels: {team: blue}}}], protocols: [{tcp: {destinationPort: {number: 80}}}]}]",
    "apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: last}
spec:
  tier: Baseline
  priority: 1
  subject: {namespaces: {}}
  egress: [{action: Deny, to: [{networks: [198.51.100.0/25]}]}]",
    "apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: sources}
spec:
  selector: app == 'web'
  ingress: [{action: Allow, protocol: UDP, source: {ports: [123]}}, {action: Allow, protocol: TCP}]",
];

const PODS: [&str; 4] = ["shop/web-1", "shop/web-2", "shop/db", "ops/probe"];
/// Parties other than pods: a node, two addresses that rules mention, and one address that no rule mentions.
const OTHERS: [&str; 4] = ["node:n1", "198.51.100.0", "2001:db8:7::", "203.0.113.1"];
/// Protocols and ports to probe: ports that rules name, ports at the boundaries of ranges, and a few others.
const PORTS: [(u8, u16); 14] = [
    (6, 1),
    (6, 22),
    (6, 79),
    (6, 80),
    (6, 4999),
    (6, 5000),
    (6, 5432),
    (6, 8080),
    (6, 65535),
    (17, 53),
    (17, 123),
    (132, 5000),
    (1, 8 << 8),
    (1, 3 << 8),
];

/// Client name, server name, protocol and port.
type Connection = (String, String, u8, u16);

fn site(policies: &[usize]) -> OfflineCluster {
    let text = policies
        .iter()
        .map(|number| POLICIES[*number])
        .fold(PARTIES.to_owned(), |text, policy| format!("{text}---\n{policy}\n"));
    OfflineCluster::new(&objects(&text))
}

fn objects(text: &str) -> Vec<Object> {
    parse("p.yaml", text).unwrap_or_else(|error| panic!("{error}"))
}

fn verdict(
    site: &OfflineCluster,
    (from, to, protocol, port): &Connection,
    family: Family,
    source_port: Option<u16>,
) -> Option<Verdict> {
    let [kind, code] = port.to_be_bytes();
    let asked = Explain {
        source: from.parse().unwrap(),
        destination: to.parse().unwrap(),
        port: if *protocol == 1 { 0 } else { *port },
        protocol: ProtocolNumber(*protocol),
        family: Some(family),
        source_port,
        icmp: (*protocol == 1).then_some((kind, code)),
        http: None,
    };
    match site.explain(&asked) {
        Ok(explanation) => Some(explanation.verdict),
        Err(UnknownParty::NoCommonFamily(..)) => None,
        Err(error) => panic!("{error}"),
    }
}

/// Returns all connections to probe. Protocol 1 stands for both ICMP and ICMPv6.
fn connections() -> impl Iterator<Item = Connection> {
    let names = || PODS.into_iter().chain(OTHERS);
    let pairs = names().flat_map(move |from| names().map(move |to| (from, to)));
    let pairs = pairs.filter(|(from, to)| from != to && (PODS.contains(from) || PODS.contains(to)));
    pairs
        .flat_map(|(from, to)| PORTS.map(|(protocol, port)| (from.to_owned(), to.to_owned(), protocol, port)))
}

fn is_between_pods((from, to, ..): &Connection) -> bool {
    PODS.contains(&from.as_str()) && PODS.contains(&to.as_str())
}

/// Returns true if a result row covers a connection. A sample address represents a range, but here it matches only
/// itself.
fn row_covers(
    [clients, servers]: [&[String]; 2],
    (protocol, ports): (u8, &[(u16, u16)]),
    connection: &Connection,
    family: Family,
) -> bool {
    let (from, to, asked, port) = connection;
    let asked = if (*asked, family) == (1, Family::Ipv6) { 58 } else { *asked };
    clients.contains(from)
        && servers.contains(to)
        && protocol == asked
        && ports.iter().any(|(first, last)| (*first..=*last).contains(port))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn differences_agree_with_explain(
        before in prop::sample::subsequence((0..POLICIES.len()).collect::<Vec<_>>(), 0..=6),
        after in prop::sample::subsequence((0..POLICIES.len()).collect::<Vec<_>>(), 0..=6),
    ) {
        let (before, after) = (site(&before), site(&after));
        let found = before.survey(|was| after.survey(|will_be| differences(was, will_be)));
        prop_assert_eq!(found.left_out, 0);
        for connection in connections() {
            let changes = Family::ALL.map(|family| {
                let verdicts = [&before, &after].map(|site| verdict(site, &connection, family, None));
                (family, verdicts)
            });
            let covers_connection = |family: Family, change: &&Change| {
                row_covers([&change.from, &change.to], (change.protocol, &change.ports), &connection, family)
            };
            for change in found.changes.iter().filter(|change| change.client_port.is_some()) {
                let holds = |family| verdict(&after, &connection, family, change.client_port) == Some(change.after);
                prop_assert!(!covers_connection(Family::Ipv4, &change) || Family::ALL.into_iter().any(holds), "{:?}", change);
            }
            // A row does not name its address family. It must hold in at least one family.
            let expected: BTreeSet<(Verdict, Verdict)> = changes
                .iter()
                .filter_map(|(_, [was, will_be])| (*was).zip(*will_be))
                .filter(|(was, will_be)| was != will_be)
                .collect();
            let found: BTreeSet<(Verdict, Verdict)> = Family::ALL
                .into_iter()
                .flat_map(|family| found.changes.iter().filter(move |change| covers_connection(family, change)))
                .filter(|change| change.client_port.is_none())
                .map(|change| (change.before, change.after))
                .collect();
            // Rows list only one sample address per range, so completeness can be checked only between pods.
            if is_between_pods(&connection) {
                prop_assert_eq!(&found, &expected, "{:?}", &connection);
            }
            prop_assert!(found.is_subset(&expected), "{:?}: {:?}, not {:?}", connection, found, expected);
        }
    }

    #[test]
    fn edges_agree_with_explain(
        policies in prop::sample::subsequence((0..POLICIES.len()).collect::<Vec<_>>(), 0..=POLICIES.len()),
    ) {
        let site = site(&policies);
        let edges = site.survey(|survey| edges(survey, None)).unwrap();
        for connection in connections().filter(is_between_pods) {
            let is_allowed = |family| verdict(&site, &connection, family, None) == Some(Verdict::Allow);
            let is_drawn = |family| {
                edges.iter().any(|Edge { from, to, protocol, ports, .. }| {
                    row_covers([from, to], (*protocol, ports), &connection, family)
                })
            };
            // An edge covers both IPv4 and IPv6 if the connection is allowed in both.
            let (allowed, drawn) = (Family::ALL.map(is_allowed), Family::ALL.map(is_drawn));
            prop_assert_eq!(allowed.contains(&true), drawn.contains(&true), "{:?}", connection);
        }
    }
}

fn findings(text: &str) -> Vec<(String, Option<usize>, &'static str)> {
    let found: Vec<Finding> = OfflineCluster::new(&objects(&format!("{PARTIES}---\n{text}"))).survey(lint);
    found.into_iter().map(|it| (it.policy.name.to_string(), it.rule, it.code)).collect()
}

#[test]
fn lint_finds_rules_without_effect() {
    let found = findings(
        "apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: a}
spec:
  selector: app == 'web'
  ingress:
  - {action: Deny, protocol: TCP, destination: {ports: [80]}}
  - {action: Allow, protocol: TCP, destination: {ports: ['1:100']}}
  - {action: Allow, protocol: TCP, destination: {ports: [80]}}
  - {action: Allow, source: {selector: app == 'wbe'}}
  - {action: Log, protocol: UDP}
  - {action: Allow, protocol: UDP, source: {ports: [53]}}
  - {action: Deny}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: b, namespace: shop}
spec: {podSelector: {matchLabels: {app: nobody}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: c, namespace: shop}
spec:
  podSelector: {matchLabels: {app: db}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: web}}}]
  - {}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: d}
spec:
  selector: app == 'probe'
  ingress: [{action: Deny, source: {selector: role == 'partner'}}, {action: Allow}]
",
    );
    let expected = [
        ("a", Some(2), "RuleNeverDecides"),
        ("a", Some(3), "SelectorMatchesNothing"),
        ("b", None, "SelectorMatchesNothing"),
        ("c", Some(1), "AllowsEverything"),
    ];
    assert_eq!(found, expected.map(|(name, rule, code)| (name.to_owned(), rule, code)));
}

/// A node can always reach its own pods. That must not split a group of equivalent pods in the graph.
#[test]
fn graph_keeps_a_nodes_own_pods_in_their_group() {
    let [one, other] = ["shop/web-1", "shop/web-2"].map(str::to_owned);
    let drawn = site(&[]).survey(|survey| {
        let own = survey.parties.iter().find(|party| party.name == one).unwrap();
        let asked = |client: IpAddr, server: IpAddr| {
            if own.addresses.contains(&server) { EvaluatedEnds::Neither } else { EvaluatedEnds::Both(client) }
        };
        edges(&Survey { rulebook: survey.rulebook, parties: survey.parties, evaluated_ends: &asked }, None)
            .unwrap()
    });
    let of_node: Vec<&Edge> = drawn.iter().filter(|edge| edge.from == ["node:n1"]).collect();
    assert!(of_node.iter().any(|edge| edge.to.contains(&one)), "{drawn:?}");
    assert!(of_node.iter().all(|edge| edge.to.contains(&one) == edge.to.contains(&other)), "{drawn:?}");
}

#[test]
fn sample_addresses_are_named_after_their_range() {
    let policy = "apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: a}
spec: {ingress: [{action: Allow, source: {nets: [10.0.0.0/8, 0.0.0.0/0], notNets: [10.1.0.0/16]}}]}
";
    let found = OfflineCluster::new(&objects(&format!("{PARTIES}---\n{policy}")))
        .survey(|survey| name_sample_addresses(&[survey]));
    for (address, expected) in [
        ("10.0.0.0", "10.0.0.0/8"),
        ("10.1.0.0", "10.1.0.0/16"),
        ("10.2.0.0", "10.0.0.0/8"),
        ("11.0.0.0", "outside"),
        ("198.51.100.0", "198.51.100.0/24"),
        ("2001:db8:7::", "2001:db8:7::/48"),
        ("2001:db8::1", "outside"),
    ] {
        assert_eq!(found.get(address).map(String::as_str), Some(expected), "{address}: {found:?}");
    }
    assert!(!found.contains_key("192.0.2.11"), "the address belongs to a node");
}

#[test]
fn doubts_about_addresses_do_not_depend_on_earlier_questions() {
    let pod = |name: &str| format!("{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}}}\n---\n");
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a}, spec: {podSelector: {}, \
        ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8}}], ports: [{port: 80}]}, {from: [{podSelector: {}}], ports: [{port: 81}]}]}}";
    let site = OfflineCluster::new(&objects(&format!("{}{}{policy}", pod("one"), pod("two"))));
    for _ in 0..2 {
        for (from, to, port) in
            [("one", "two", 81), ("one", "two", 80), ("two", "one", 81), ("two", "one", 80)]
        {
            let doubt = site.doubt(&Explain {
                source: format!("default/{from}").parse().unwrap(),
                destination: format!("default/{to}").parse().unwrap(),
                port,
                protocol: ProtocolNumber::TCP,
                family: None,
                source_port: None,
                icmp: None,
                http: None,
            });
            let names_client = doubt.map(|text| text.contains(&format!("address of default/{from},")));
            assert_eq!(names_client, (port == 80).then_some(true), "{from} to {to}:{port}");
        }
    }
}

#[test]
fn explain_rejects_unknown_parties_and_mixed_families() {
    let site = site(&[]);
    let asked = |from: &str, to: &str| Explain {
        source: from.parse().unwrap(),
        destination: to.parse().unwrap(),
        port: 80,
        protocol: ProtocolNumber(6),
        family: None,
        source_port: None,
        icmp: None,
        http: None,
    };
    let error = site.explain(&asked("shop/wbe", "shop/db")).unwrap_err();
    assert_eq!(error, UnknownParty::NotFound(Party::Pod("shop/wbe".parse().unwrap())));
    assert!(matches!(
        site.explain(&asked("192.0.2.1", "2001:db8::1")),
        Err(UnknownParty::NoCommonFamily(..))
    ));
    assert!(site.explain(&asked("ops/probe", "node:n1")).is_ok());
}

/// Checks how the analysis reports HTTP rules, with and without a service mesh and a proxy.
#[test]
fn http_rules_need_a_proxy() {
    let policy = "apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: api, namespace: shop}
spec:
  selector: app == 'web'
  ingress: [{action: Allow, protocol: TCP, destination: {ports: [8080]}, http: {methods: [GET], paths: [{prefix: /api}]}}]
";
    let network = |service_mesh: bool| {
        let spec = format!("{{policy: true, serviceMesh: {service_mesh}}}");
        let head = "---\napiVersion: tartan.dev/v1alpha1\nkind: ClusterNetwork\nmetadata: {name: default}\n";
        format!("{policy}{head}spec: {spec}\n")
    };
    let no_proxy = [("api".to_owned(), None, "NobodyAsks")];
    assert_eq!(findings(policy), no_proxy);
    assert_eq!(findings(&network(true)), no_proxy);
    assert_eq!(findings(&network(false)), no_proxy);
    let with_proxy = PARTIES.replace("labels: {app: web}", "labels: {app: web, tartan.dev/proxy: envoy}");
    let site = OfflineCluster::new(&objects(&format!("{with_proxy}---\n{policy}")));
    assert!(site.survey(lint).is_empty());
    let calls = |edge: &Edge| edge.to.contains(&"shop/web-1".to_owned()).then(|| edge.requests.clone());
    let calls: BTreeSet<Vec<String>> =
        site.survey(|it| edges(it, None)).unwrap().iter().filter_map(calls).collect();
    assert_eq!(calls, BTreeSet::from([vec!["GET /api/**".to_owned()]]));
    let post = OfflineCluster::new(&objects(&format!("{with_proxy}---\n{}", policy.replace("GET", "POST"))));
    let found = site.survey(|was| post.survey(|will_be| differences(was, will_be)));
    let calls = |change: &Change| [change.requests_before.clone(), change.requests_after.clone()].concat();
    let calls: BTreeSet<Vec<String>> = found.changes.iter().map(calls).collect();
    assert_eq!(calls, BTreeSet::from([["GET /api/**", "POST /api/**"].map(str::to_owned).to_vec()]));
    let asked = |request: &str| Explain {
        source: "shop/db".parse().unwrap(),
        destination: "shop/web-1".parse().unwrap(),
        port: 8080,
        protocol: ProtocolNumber(6),
        family: None,
        source_port: None,
        icmp: None,
        http: Some(request.parse().unwrap()),
    };
    let verdicts =
        ["GET /api/x", "POST /api/x"].map(|request| site.explain(&asked(request)).unwrap().verdict);
    assert_eq!(verdicts, [Verdict::Allow, Verdict::Deny]);
}

#[test]
fn lint_finds_untracked_policy_without_reply_rules() {
    let codes = |egress: &str| {
        let found = findings(&format!(
            "apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {{name: fast}}
spec:
  selector: role == 'node'
  doNotTrack: true
  applyOnForward: true
  ingress: [{{action: Allow, protocol: TCP, source: {{nets: [203.0.113.0/24]}}, destination: {{ports: [9100]}}}}]
  {egress}
"
        ));
        found.into_iter().map(|(_, _, code)| code).collect::<Vec<_>>()
    };
    assert_eq!(codes(""), ["AnswersDenied"]);
    assert_eq!(codes("egress: [{action: Allow, protocol: TCP, source: {ports: [9100]}}]"), [""; 0]);
}

#[test]
fn lint_finds_blocked_hbone_port() {
    let ambient = PARTIES.replace("{team: blue}", "{team: blue, istio.io/dataplane-mode: ambient}");
    let codes = |ports: &str| {
        let policy = format!(
            "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: web, namespace: shop}}
spec: {{podSelector: {{matchLabels: {{app: web}}}}, ingress: [{{ports: [{ports}]}}]}}
"
        );
        let found = OfflineCluster::new(&objects(&format!("{ambient}---\n{policy}"))).survey(lint);
        found.iter().map(|finding| finding.code).collect::<Vec<_>>()
    };
    assert_eq!(codes("{port: 8080}"), ["HbonePortShut"]);
    assert_eq!(codes("{port: 8080}, {port: 15008}"), ["TunnelOpensPorts"]);
    assert!(codes("{port: 15008}").is_empty());
}

#[test]
fn lint_ignores_the_implicit_rules_of_istios_policies() {
    let policy = |name: &str, port: u16| {
        format!(
            "---\n{{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {{name: {name}, namespace: shop}}, \
             spec: {{rules: [{{to: [{{operation: {{ports: ['{port}']}}}}]}}]}}}}\n"
        )
    };
    let network = "---\n{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
        spec: {policy: true, serviceMesh: true}}\n";
    let codes = |second: u16| {
        let text = [PARTIES, network, &policy("a", 80), &policy("b", second)].concat();
        let found = OfflineCluster::new(&objects(&text)).survey(lint);
        found.iter().map(|finding| (finding.code, finding.rule)).collect::<Vec<_>>()
    };
    assert_eq!(codes(81), []);
    assert_eq!(codes(80), [("RuleNeverDecides", Some(0))]);
}

#[test]
fn lint_finds_blocked_waypoint() {
    let behind = "{team: blue, istio.io/dataplane-mode: ambient, istio.io/use-waypoint: gate}";
    let parties = PARTIES.replace("{team: blue}", behind);
    let codes = |service_mesh: bool, rule: &str| {
        let others = format!(
            "apiVersion: v1
kind: Pod
metadata:
  name: gate-1
  namespace: shop
  labels: {{gateway.networking.k8s.io/gateway-name: gate, gateway.istio.io/managed: istio.io-mesh-controller}}
---
apiVersion: tartan.dev/v1alpha1
kind: ClusterNetwork
metadata: {{name: default}}
spec: {{policy: true, serviceMesh: {service_mesh}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: web, namespace: shop}}
spec: {{podSelector: {{matchLabels: {{app: web}}}}, ingress: [{rule}]}}
"
        );
        let found = OfflineCluster::new(&objects(&format!("{parties}---\n{others}"))).survey(lint);
        found.iter().map(|finding| finding.code).collect::<Vec<_>>()
    };
    let from = |label: &str, port: u16| {
        format!("{{from: [{{podSelector: {{matchLabels: {{{label}}}}}}}], ports: [{{port: {port}}}]}}")
    };
    let gateway = "gateway.networking.k8s.io/gateway-name: gate";
    for service_mesh in [false, true] {
        for rule in
            ["{ports: [{port: 8080}]}", &format!("{}, {}", from("app: db", 8080), from("app: db", 15008))]
        {
            assert_eq!(codes(service_mesh, rule), ["HbonePortShut"], "{service_mesh}: {rule}");
        }
        assert_eq!(codes(service_mesh, "{ports: [{port: 8080}, {port: 15008}]}"), ["TunnelOpensPorts"]);
        assert_eq!(codes(service_mesh, &from(gateway, 15008)), [""; 0], "{service_mesh}");
    }
}
