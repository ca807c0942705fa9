use super::*;
use crate::fixtures::{connection, description, labels, report};
use crate::merge_sums;

const CALICO: &str = "projectcalico.org/v3";

fn edge(port: u16) -> Edge {
    merge_sums(&[report("n1", &[(connection(40_000, port, 0), description("web", "db"))])]).remove(0)
}

fn policies(cluster: &Cluster, edges: &[Edge]) -> (String, BTreeSet<String>) {
    let mut suggester = Suggester::new(cluster, Options::default());
    let is_db = |party: &Party| party.workload.as_deref() == Some("db");
    let policies = suggester.restrict(&edges.iter().collect::<Vec<_>>(), &[], is_db);
    let text = policies.iter().map(|it| it.to_yaml(CALICO)).collect::<Vec<_>>().join("---\n");
    assert!(text.is_empty() || tartan_objects::object::parse("suggested", &text).is_ok(), "{text}");
    (text, suggester.warnings())
}

#[test]
fn a_workload_gets_one_rule_for_each_peer() {
    let mut edges = [5432, 5433, 9187].map(edge);
    edges[2].source =
        Party { namespace: Some("ops".into()), labels: labels("on=true run=1"), ..edges[2].source.clone() };
    let expected = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: db-observed
  namespace: shop
spec:
  podSelector:
    matchLabels: {app: db}
  policyTypes: [Ingress, Egress]
  ingress:
    # ops/web
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: ops
          podSelector:
            matchLabels: {'on': 'true', run: '1'}
      ports:
        - {protocol: TCP, port: 9187}
    # shop/web
    - from:
        - podSelector:
            matchLabels: {app: web}
      ports:
        - {protocol: TCP, port: 5432, endPort: 5433}
  egress: []
";
    assert_eq!(policies(&Cluster::default(), &edges), (expected.into(), BTreeSet::new()));
}

#[test]
fn a_selector_grows_until_it_selects_no_other_workload() {
    let mut edge = edge(5432);
    edge.source.labels = labels("app=web track=stable");
    let canary =
        |text| Party { workload: Some("canary".into()), labels: labels(text), ..edge.source.clone() };
    let with = |pods| policies(&Cluster { pods, ..Cluster::default() }, std::slice::from_ref(&edge));
    assert!(with(Vec::new()).0.contains("{app: web}"));
    let (text, warnings) = with(vec![canary("app=web track=canary")]);
    assert!(text.contains("{app: web, track: stable}") && warnings.is_empty(), "{text}");
    assert_eq!(with(vec![canary("app=web track=stable")]).1.len(), 1);
}

#[test]
fn many_external_clients_do_not_open_the_port_to_pods() {
    let cluster = Cluster { pools: vec!["10.0.0.0/16".parse().unwrap()], ..Cluster::default() };
    let mut edge =
        Edge { source: Party::default(), addresses: [IpAddr::from([192, 0, 2, 7])].into(), ..edge(443) };
    assert!(policies(&cluster, std::slice::from_ref(&edge)).0.contains(r#"{cidr: "192.0.2.7/32"}"#));
    edge.has_more_addresses = true;
    assert!(policies(&cluster, &[edge]).0.contains(r#"{cidr: "0.0.0.0/0", except: ["10.0.0.0/16"]}"#));
}

#[test]
fn what_a_policy_cannot_express_causes_a_warning() {
    let mut ping = edge(2048);
    ping.latest.protocol = 1;
    let (text, warnings) = policies(&Cluster::default(), &[ping]);
    assert!(text.contains("ingress: []") && warnings.len() == 1, "{text}");
}

fn from(kind: PartyKind, address: [u8; 4], port: u16) -> Edge {
    let source = Party { kind, node: (kind == PartyKind::Node).then(|| "n3".into()), ..Party::default() };
    Edge { source, addresses: [IpAddr::from(address)].into(), ..edge(port) }
}

#[test]
fn published_ports_stay_open_to_everyone() {
    let published = [(("shop".into(), "db".into()), [(6, 9000)].into())].into();
    let visitor = Edge { is_translated: true, ..from(PartyKind::Outside, [192, 0, 2, 7], 8080) };
    let edges = [visitor, from(PartyKind::Node, [10, 0, 3, 0], 8080)];
    let (text, warnings) = policies(&Cluster { published, ..Cluster::default() }, &edges);
    let expected = "    - ports:\n        - {protocol: TCP, port: 8080}\n        - {protocol: TCP, port: 9000}\n  egress";
    assert!(text.contains(expected) && !text.contains("from") && warnings.is_empty(), "{text}");
}

#[test]
fn rules_with_addresses_cause_a_warning_and_cover_all_nodes() {
    let node_addresses = [[172, 30, 0, 11], [10, 0, 1, 0]].map(IpAddr::from).into();
    let edges = [from(PartyKind::Node, [10, 0, 3, 0], 80), from(PartyKind::Outside, [192, 0, 2, 7], 81)];
    let (text, warnings) = policies(&Cluster { node_addresses, ..Cluster::default() }, &edges);
    for address in ["172.30.0.11", "10.0.1.0", "10.0.3.0", "192.0.2.7"] {
        assert!(text.contains(&format!("{address}/32")), "{text}");
    }
    assert_eq!(warnings.len(), 2, "{warnings:?}");
}

#[test]
fn a_dns_server_accepts_all_pods_over_both_protocols() {
    let mut lookup = edge(53);
    lookup.latest.protocol = UDP;
    let ports = "ports:\n        - {protocol: TCP, port: 53}\n        - {protocol: UDP, port: 53}\n";
    let (text, _) = policies(&Cluster::default(), std::slice::from_ref(&lookup));
    assert!(text.contains(&format!("- namespaceSelector: {{}}\n      {ports}")), "{text}");
    let text = Suggester::new(&Cluster::default(), Options::default())
        .default_deny("ops", &[&lookup])
        .to_yaml(CALICO);
    assert!(
        text.contains("podSelector: {}") && text.contains("ingress: []") && text.ends_with(ports),
        "{text}"
    );
}

#[test]
fn a_container_without_labels_is_selected_by_name_unless_it_is_gone() {
    let mut edge = edge(80);
    edge.source.labels.clear();
    edge.destination.labels = labels("maintainer=someone");
    let running = Party { pod: Some("db".into()), ..edge.destination.clone() };
    let cluster = Cluster { pods: vec![running], ..Cluster::default() };
    let (text, _) = policies(&cluster, std::slice::from_ref(&edge));
    assert!(text.contains("{tartan.dev/name: db}") && text.contains("ingress: []"), "{text}");
    let mut wide = Suggester::new(&cluster, Options { whole_namespaces: true, ..Options::default() });
    assert!(wide.allow(&edge, Side::Ingress).unwrap().to_yaml(CALICO).contains("matchLabels: {}"));
}

#[test]
fn similar_workloads_get_different_policy_names() {
    let names = ["my-app", "My_App", "my.app"].map(object_name);
    assert_eq!((names[0].as_str(), BTreeSet::from_iter(&names).len()), ("my-app", 3));
}

/// Returns an edge from `db` to the outside server with this name and address.
fn to_outside(name: Option<&str>, address: &str, port: u16) -> Edge {
    let destination = Party { name: name.map(|name| name.parse().unwrap()), ..Party::default() };
    let edge = edge(port);
    Edge {
        source: edge.destination.clone(),
        destination,
        addresses: [address.parse().unwrap()].into(),
        ..edge
    }
}

#[test]
fn all_egress_of_a_workload_with_dns_names_is_in_one_policy() {
    let to_pod = |namespace: &str, port| {
        let edge = edge(port);
        let destination = Party { namespace: Some(namespace.into()), ..edge.source.clone() };
        Edge { source: edge.destination.clone(), destination, ..edge }
    };
    let edges = [
        to_outside(Some("api.example"), "192.0.2.1", 443),
        to_outside(None, "192.0.2.2", 25),
        to_outside(None, "2001:db8::2", 25),
        Edge { has_more_addresses: true, ..to_outside(None, "192.0.2.3", 80) },
        to_pod("ops", 53),
        to_pod("shop", 8080),
        to_pod("shop", 8081),
    ];
    let expected = r#"apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata:
  name: db-observed-names
  namespace: shop
spec:
  selector: 'app == "db"'
  types: [Egress]
  egress:
    - action: Allow
      protocol: TCP
      destination:
        ports: [443]
        domains:
          - api.example
    # ops/web
    - action: Allow
      protocol: TCP
      destination:
        ports: [53]
        namespaceSelector: 'kubernetes.io/metadata.name == "ops"'
        selector: 'app == "web" && projectcalico.org/orchestrator == "k8s"'
    - action: Allow
      protocol: UDP
      destination:
        ports: [53]
        namespaceSelector: 'kubernetes.io/metadata.name == "ops"'
        selector: 'app == "web" && projectcalico.org/orchestrator == "k8s"'
    # outside, tcp port 25
    - action: Allow
      protocol: TCP
      destination:
        ports: [25]
        nets: ["192.0.2.2/32"]
    - action: Allow
      protocol: TCP
      destination:
        ports: [25]
        nets: ["2001:db8::2/128"]
    # outside, tcp port 80
    - action: Allow
      protocol: TCP
      destination:
        ports: [80]
        nets: ["0.0.0.0/0"]
        notNets: ["10.0.0.0/16"]
    # shop/web
    - action: Allow
      protocol: TCP
      destination:
        ports: ["8080:8081"]
        selector: 'app == "web" && projectcalico.org/orchestrator == "k8s"'
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: db-observed
  namespace: shop
spec:
  podSelector:
    matchLabels: {app: db}
  policyTypes: [Ingress]
  ingress: []
"#;
    let cluster = Cluster { pools: vec!["10.0.0.0/16".parse().unwrap()], ..Cluster::default() };
    assert_eq!(policies(&cluster, &edges).0, expected);
}

#[test]
fn a_single_rule_by_dns_name_needs_no_kubernetes_policy() {
    let (cluster, edge) = (Cluster::default(), to_outside(Some("api.example"), "192.0.2.1", 443));
    let policy = Suggester::new(&cluster, Options::default()).allow(&edge, Side::Egress).unwrap();
    let text = policy.to_staged_yaml(CALICO);
    assert!(text.contains("kind: StagedNetworkPolicy") && text.ends_with("- api.example\n"), "{text}");
}

#[test]
fn an_unchecked_tunnel_gets_a_policy_that_closes_the_unknown_ports() {
    let (mut tunnel, plain) = (edge(15008), edge(9187));
    assert!(port_restrictions(&[&tunnel, &plain]).is_empty());
    tunnel.destination.tunnel_ports = Some([5432].into());
    let text = port_restrictions(&[&tunnel, &plain]).into_values().flatten().next().unwrap();
    assert!(text.contains(r#"notPorts: ["5432","9187"]"#), "{text}");
    assert!(tartan_objects::object::parse("suggested", &text).is_ok(), "{text}");
}

#[test]
fn only_a_waypoint_that_does_not_ask_gets_a_rule_for_its_tunnel() {
    let mut tunnel = edge(15008);
    tunnel.source.labels = labels("app=waypoint gateway.istio.io/managed=istio.io-mesh-controller");
    assert!(policies(&Cluster::default(), std::slice::from_ref(&tunnel)).0.contains("ingress: []"));
    tunnel.destination.tunnel_ports = Some([5432].into());
    assert!(policies(&Cluster::default(), &[tunnel]).0.contains("port: 15008"));
}
