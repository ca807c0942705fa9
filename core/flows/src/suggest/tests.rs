use std::net::IpAddr;

use super::*;
use crate::fixtures::{connection, description, labels, report};
use crate::merge_sums;

fn edge(port: u16) -> Edge {
    merge_sums(&[report("n1", &[(connection(40_000, port, 0), description("web", "db"))])]).remove(0)
}

fn policies(cluster: &Cluster, edges: &[Edge]) -> (String, BTreeSet<String>) {
    let mut suggester = Suggester::new(cluster);
    let is_db = |party: &Party| party.workload.as_deref() == Some("db");
    let policies = suggester.restrict(&edges.iter().collect::<Vec<_>>(), is_db);
    let text = policies.iter().map(Policy::to_yaml).collect::<Vec<_>>().join("---\n");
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
    let with = |pods| policies(&Cluster { pods, pools: Vec::new() }, std::slice::from_ref(&edge));
    assert!(with(Vec::new()).0.contains("{app: web}"));
    let (text, warnings) = with(vec![canary("app=web track=canary")]);
    assert!(text.contains("{app: web, track: stable}") && warnings.is_empty(), "{text}");
    assert_eq!(with(vec![canary("app=web track=stable")]).1.len(), 1);
}

#[test]
fn many_external_clients_do_not_open_the_port_to_pods() {
    let cluster = Cluster { pods: Vec::new(), pools: vec!["10.0.0.0/16".parse().unwrap()] };
    let mut edge =
        Edge { source: Party::default(), addresses: [IpAddr::from([192, 0, 2, 7])].into(), ..edge(443) };
    assert!(policies(&cluster, std::slice::from_ref(&edge)).0.contains(r#"{cidr: "192.0.2.7/32"}"#));
    edge.has_more_addresses = true;
    assert!(policies(&cluster, &[edge]).0.contains(r#"{cidr: "0.0.0.0/0", except: ["10.0.0.0/16"]}"#));
}

#[test]
fn what_a_policy_cannot_express_causes_a_warning() {
    let (mut ping, mut unlabeled) = (edge(2048), edge(80));
    ping.latest.protocol = 1;
    let (text, warnings) = policies(&Cluster::default(), &[ping]);
    assert!(text.contains("ingress: []") && warnings.len() == 1, "{text}");
    unlabeled.destination.labels.clear();
    let (text, warnings) = policies(&Cluster::default(), &[unlabeled]);
    assert!(text.is_empty() && warnings.len() == 1, "{text}");
}
