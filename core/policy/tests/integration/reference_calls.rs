//! Tests the reference evaluator's verdicts for HTTP requests, with examples from the documentation and with property
//! tests.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};
use tartan_model::{ObjectName, Verdict};
use tartan_objects::http::HttpRequest;
use tartan_objects::istio::PROXY_LABEL;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_oracle::generate::objects::object;
use tartan_oracle::generate::{call, cluster_with_mesh, flow};
use tartan_oracle::reference::{Cluster, Flow, Pod, request_verdict, verdict};

const NODE: &str = "10.0.0.13";
const OUTSIDE: &str = "192.0.2.7";

/// Returns a cluster with the server `shop/web`, which has a proxy, and two client pods. The node acts as a gateway and
/// has an address in the pod pool.
fn shop(objects: Vec<PolicyObject>) -> Cluster {
    let pod = |name: &str, address: &str, account: &str, has_proxy: bool| {
        let proxy = has_proxy.then(|| (PROXY_LABEL.to_owned(), "envoy".to_owned()));
        let app = name.split_once('/').unwrap().1.to_owned();
        Pod {
            name: name.parse().unwrap(),
            node: "n2".parse().unwrap(),
            labels: proxy.into_iter().chain([("app".to_owned(), app)]).collect(),
            addresses: vec![address.parse().unwrap()],
            ports: Vec::new(),
            account: Some(account.parse().unwrap()),
            has_proxy,
        }
    };
    Cluster {
        nodes: [("n1".parse().unwrap(), vec![NODE.parse().unwrap()])].into(),
        pods: vec![
            pod("shop/web", "10.0.0.1", "web", true),
            pod("shop/frontend", "10.0.0.2", "frontend", false),
            pod("jobs/batch", "10.0.0.3", "batch", false),
        ],
        objects,
        pools: vec!["10.0.0.0/16".parse().unwrap()],
        service_mesh: true,
        ..Cluster::default()
    }
}

fn calico_policy(spec: &Value) -> PolicyObject {
    object(PolicyObjectKind::CalicoNetworkPolicy, Some("shop"), "p", &BTreeMap::new(), spec)
}

fn istio_policy(namespace: &str, name: &str, spec: &Value) -> PolicyObject {
    object(PolicyObjectKind::AuthorizationPolicy, Some(namespace), name, &BTreeMap::new(), spec)
}

/// Returns a flow from `client` to TCP port 80 of `shop/web`.
fn from(client: &str) -> Flow {
    let (from, to) = (client.parse().unwrap(), "10.0.0.1".parse().unwrap());
    Flow { from, to, protocol: 6, port: 80, client_port: 40_000 }
}

/// Returns true if the client may send this request. An empty string means a connection without HTTP.
fn allows(cluster: &Cluster, client: &str, request: &str, account: Option<&str>) -> bool {
    let request: Option<HttpRequest> = (!request.is_empty()).then(|| request.parse().unwrap());
    let account: Option<ObjectName> = account.map(|account| account.parse().unwrap());
    request_verdict(cluster, &from(client), request.as_ref(), account.as_ref()) == Verdict::Allow
}

fn without_proxies(mut cluster: Cluster) -> Cluster {
    cluster.pods.iter_mut().for_each(|pod| pod.has_proxy = false);
    cluster
}

/// The example from Calico, "Application layer policy": GET with one exact path and one prefix.
#[test]
fn calico_rule_matches_methods_and_paths() {
    let http = json!({"methods": ["GET"], "paths": [{"exact": "/projects/calico"}, {"prefix": "/users"}]});
    let rule = json!({"action": "Allow", "protocol": "TCP", "destination": {"ports": [80]}, "http": http});
    let spec = json!({"selector": "app == 'web'", "ingress": [rule]});
    let cluster = shop(vec![calico_policy(&spec)]);
    let allowed = [
        "GET /projects/calico",
        "GET /projects/calico/",
        "GET /projects/calico?page=2",
        "GET /users",
        "GET /users/1",
        "GET //users/./1",
        "GET /%75sers/1",
        "GET /users/1/../2",
    ];
    let denied = [
        "",
        "POST /users",
        "get /users",
        "GET /",
        "GET /projects/calico/1",
        "GET /users-of-others",
        "GET /users/../admin",
        "GET /users/%2e%2e/admin",
        "GET /users/..%2fadmin",
        "GET /users\\..\\admin",
        "GET /users/..;a=b/admin",
        "GET /users/%252e%252e/admin",
        "GET /users%2f1",
        "GET /users/%00",
        "GET /users/%",
        "GET /admin/../users",
    ];
    for (requests, expected) in [(&allowed[..], true), (&denied[..], false)] {
        for request in requests {
            assert_eq!(allows(&cluster, "10.0.0.2", request, None), expected, "{request}");
        }
    }
    let bare = without_proxies(cluster.clone());
    let off = Cluster { service_mesh: false, ..cluster };
    assert!(
        ![bare, off].iter().any(|cluster| allows(cluster, "10.0.0.2", "GET /users", None)),
        "no proxy checks requests"
    );
}

/// The first example from Istio, "Authorization Policy", without its token condition.
#[test]
fn istio_and_network_policies_must_both_allow() {
    let sources = json!([
        {"source": {"principals": ["cluster.local/ns/shop/sa/frontend"]}},
        {"source": {"namespaces": ["test"]}},
    ]);
    let operations = json!([
        {"operation": {"methods": ["GET"], "paths": ["/info*"], "ports": ["80"]}},
        {"operation": {"methods": ["POST"], "paths": ["/data"], "ports": ["80"]}},
    ]);
    let allow = istio_policy("shop", "a", &json!({"rules": [{"from": sources, "to": operations}]}));
    let cluster = shop(vec![allow.clone()]);
    for (client, request, expected) in [
        ("10.0.0.2", "GET /info", true),
        ("10.0.0.2", "GET /information", true),
        ("10.0.0.2", "POST /data", true),
        ("10.0.0.2", "POST /info", false),
        ("10.0.0.2", "", false),
        ("10.0.0.3", "GET /info", false),
    ] {
        assert_eq!(allows(&cluster, client, request, None), expected, "{client} {request}");
    }
    let udp = Flow { protocol: 17, ..from("10.0.0.3") };
    assert_eq!(verdict(&cluster, &udp), Verdict::Allow, "Istio's policies apply only to TCP");
    let info = json!([{"operation": {"paths": ["/info"]}}]);
    let deny = istio_policy("istio-system", "b", &json!({"action": "DENY", "rules": [{"to": info}]}));
    let both = shop(vec![allow.clone(), deny.clone()]);
    assert!(
        !allows(&both, "10.0.0.2", "GET /info", None) && allows(&both, "10.0.0.2", "GET /information", None)
    );
    let denying = shop(vec![deny]);
    assert!(allows(&denying, "10.0.0.3", "GET /", None));
    assert!(!allows(&denying, "10.0.0.3", "", None), "without a request, the DENY rule fails closed");
    let closed = shop(vec![allow, calico_policy(&json!({"ingress": []}))]);
    assert!(!allows(&closed, "10.0.0.2", "GET /info", None), "Calico's policy must allow it too");
}

#[test]
fn deny_rule_matches_any_interpretation_of_a_request() {
    let to = json!([{"operation": {"methods": ["DELETE"], "paths": ["/users/{*}"]}}]);
    let cluster = shop(vec![istio_policy("shop", "a", &json!({"action": "DENY", "rules": [{"to": to}]}))]);
    for (request, expected) in [
        ("DELETE /users/1", false),
        ("delete /users/1", false),
        ("DELETE /users/a%2fb", false),
        ("DELETE /users/a/b", true),
        ("GET /users/1", true),
    ] {
        assert_eq!(allows(&cluster, "10.0.0.2", request, None), expected, "{request}");
    }
}

/// A client with an address in a pod pool is identified by that address, whatever its certificate claims.
#[test]
fn certificates_identify_only_nodes_and_external_clients() {
    let accounts = json!({"names": ["frontend"]});
    let rule = json!({"action": "Allow", "protocol": "TCP", "source": {"serviceAccounts": accounts}, "destination": {"ports": [80]}});
    let source = json!([{"source": {"serviceAccounts": ["frontend"]}}]);
    let policies = [
        calico_policy(&json!({"ingress": [rule]})),
        istio_policy(
            "shop",
            "p",
            &json!({"rules": [{"from": source, "to": [{"operation": {"ports": ["80"]}}]}]}),
        ),
    ];
    for policy in policies {
        let cluster = shop(vec![policy]);
        let bare = without_proxies(cluster.clone());
        assert!(!allows(&bare, OUTSIDE, "", Some("shop/frontend")), "no proxy sees the certificate");
        let allows = |client: &str, account| allows(&cluster, client, "", account);
        for client in [NODE, OUTSIDE] {
            assert!(allows(client, Some("shop/frontend")), "{client}");
            assert!(!allows(client, None) && !allows(client, Some("jobs/frontend")), "{client}");
        }
        assert!(allows("10.0.0.2", None) && !allows("10.0.0.3", Some("shop/frontend")));
        assert!(
            !allows("10.0.0.9", Some("shop/frontend")),
            "the address may belong to a pod that is not known yet"
        );
    }
}

type Call = (Option<HttpRequest>, Option<ObjectName>);

fn requests() -> impl Strategy<Value = Vec<(Flow, Call)>> {
    prop::collection::vec((flow(), call()), 32)
}

proptest! {
    #[test]
    fn requests_and_istio_policies_are_ignored_without_a_mesh(
        cluster in cluster_with_mesh(), requests in requests(),
    ) {
        let off = Cluster { service_mesh: false, ..cluster };
        let mut bare = off.clone();
        bare.objects.retain(|object| object.kind() != PolicyObjectKind::AuthorizationPolicy);
        for (flow, (http, account)) in &requests {
            let result = request_verdict(&off, flow, http.as_ref(), account.as_ref());
            prop_assert_eq!(result, verdict(&bare, flow), "{:?}", flow);
        }
    }

    #[test]
    fn requests_are_ignored_without_a_proxy(
        cluster in cluster_with_mesh(), requests in requests(),
    ) {
        let bare = without_proxies(cluster);
        for (flow, (http, account)) in &requests {
            let result = request_verdict(&bare, flow, http.as_ref(), account.as_ref());
            prop_assert_eq!(result, verdict(&bare, flow), "{:?}", flow);
        }
    }

    #[test]
    fn istio_policies_never_allow_more(cluster in cluster_with_mesh(), requests in requests()) {
        let mut without = cluster.clone();
        without.objects.retain(|object| object.kind() != PolicyObjectKind::AuthorizationPolicy);
        for (flow, (http, account)) in &requests {
            let result = |cluster| request_verdict(cluster, flow, http.as_ref(), account.as_ref());
            prop_assert!(result(&cluster) >= result(&without), "{:?}", flow);
        }
    }
}

/// Checks the generators. The property tests would prove little if all requests on a flow had the same verdict.
#[test]
fn generated_requests_get_both_verdicts() {
    let mut runner = TestRunner::deterministic();
    let mut differ = 0;
    for _ in 0..100 {
        let cluster = cluster_with_mesh().new_tree(&mut runner).unwrap().current();
        let requests = requests().new_tree(&mut runner).unwrap().current();
        for (flow, _) in &requests {
            let calls = requests.iter().take(8).map(|(_, call)| call);
            let allowed = calls.filter(|(http, account)| {
                request_verdict(&cluster, flow, http.as_ref(), account.as_ref()) == Verdict::Allow
            });
            differ += u32::from((1..8).contains(&allowed.count()));
        }
    }
    assert!(differ > 20, "{differ} of 3200 flows depend on the call");
}
