//! What the reference evaluator says of calls: examples of the documentation, and what holds for all of them.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};
use tartan_model::{ObjectName, Verdict};
use tartan_objects::call::HttpRequest;
use tartan_objects::istio::PROXY_LABEL;
use tartan_objects::object::{PolicyObject, PolicyObjectKind};
use tartan_oracle::generate::objects::object;
use tartan_oracle::generate::{call, cluster_with_calls, flow};
use tartan_oracle::reference::{Cluster, Flow, Pod, verdict, verdict_of_call};

const NODE: &str = "10.0.0.13";
const OUTSIDE: &str = "192.0.2.7";

/// `shop/web`, which has a proxy, and two clients; the node is a gateway on the network of pods.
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

fn calicos(spec: &Value) -> PolicyObject {
    object(PolicyObjectKind::CalicoNetworkPolicy, Some("shop"), "p", &BTreeMap::new(), spec)
}

fn istios(namespace: &str, name: &str, spec: &Value) -> PolicyObject {
    object(PolicyObjectKind::AuthorizationPolicy, Some(namespace), name, &BTreeMap::new(), spec)
}

/// To port 80 of `shop/web`.
fn from(client: &str) -> Flow {
    let (from, to) = (client.parse().unwrap(), "10.0.0.1".parse().unwrap());
    Flow { from, to, protocol: 6, port: 80, client_port: 40_000 }
}

/// Whether a client may make a request; an empty one is a connection without HTTP.
fn may(cluster: &Cluster, client: &str, request: &str, account: Option<&str>) -> bool {
    let request: Option<HttpRequest> = (!request.is_empty()).then(|| request.parse().unwrap());
    let account: Option<ObjectName> = account.map(|account| account.parse().unwrap());
    verdict_of_call(cluster, &from(client), request.as_ref(), account.as_ref()) == Verdict::Allow
}

fn without_proxies(mut cluster: Cluster) -> Cluster {
    cluster.pods.iter_mut().for_each(|pod| pod.has_proxy = false);
    cluster
}

/// Calico, "Application layer policy": GET, one exact path, and a prefix.
#[test]
fn a_rule_of_calico_asks_for_requests() {
    let http = json!({"methods": ["GET"], "paths": [{"exact": "/projects/calico"}, {"prefix": "/users"}]});
    let spec = json!({"selector": "app == 'web'", "ingress": [{"action": "Allow", "http": http}]});
    let cluster = shop(vec![calicos(&spec)]);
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
            assert_eq!(may(&cluster, "10.0.0.2", request, None), expected, "{request}");
        }
    }
    let bare = without_proxies(cluster.clone());
    let off = Cluster { service_mesh: false, ..cluster };
    assert!(![bare, off].iter().any(|cluster| may(cluster, "10.0.0.2", "GET /users", None)), "nobody asks");
}

/// Istio, "Authorization Policy": the first example there, without its token.
#[test]
fn a_policy_of_istio_is_another_gate() {
    let sources = json!([
        {"source": {"principals": ["cluster.local/ns/shop/sa/frontend"]}},
        {"source": {"namespaces": ["test"]}},
    ]);
    let operations = json!([
        {"operation": {"methods": ["GET"], "paths": ["/info*"]}},
        {"operation": {"methods": ["POST"], "paths": ["/data"]}},
    ]);
    let allow = istios("shop", "a", &json!({"rules": [{"from": sources, "to": operations}]}));
    let cluster = shop(vec![allow.clone()]);
    for (client, request, expected) in [
        ("10.0.0.2", "GET /info", true),
        ("10.0.0.2", "GET /information", true),
        ("10.0.0.2", "POST /data", true),
        ("10.0.0.2", "POST /info", false),
        ("10.0.0.2", "", false),
        ("10.0.0.3", "GET /info", false),
    ] {
        assert_eq!(may(&cluster, client, request, None), expected, "{client} {request}");
    }
    let udp = Flow { protocol: 17, ..from("10.0.0.3") };
    assert_eq!(verdict(&cluster, &udp), Verdict::Allow, "Istio judges TCP");
    let info = json!([{"operation": {"paths": ["/info"]}}]);
    let deny = istios("istio-system", "b", &json!({"action": "DENY", "rules": [{"to": info}]}));
    let both = shop(vec![allow.clone(), deny.clone()]);
    assert!(!may(&both, "10.0.0.2", "GET /info", None) && may(&both, "10.0.0.2", "GET /information", None));
    let denying = shop(vec![deny]);
    assert!(may(&denying, "10.0.0.3", "GET /", None));
    assert!(!may(&denying, "10.0.0.3", "", None), "nobody knows that it is not for /info");
    let closed = shop(vec![allow, calicos(&json!({"ingress": []}))]);
    assert!(!may(&closed, "10.0.0.2", "GET /info", None), "both gates have to agree");
}

#[test]
fn a_rule_that_denies_holds_for_all_that_servers_may_read() {
    let to = json!([{"operation": {"methods": ["DELETE"], "paths": ["/users/{*}"]}}]);
    let cluster = shop(vec![istios("shop", "a", &json!({"action": "DENY", "rules": [{"to": to}]}))]);
    for (request, expected) in [
        ("DELETE /users/1", false),
        ("delete /users/1", false),
        ("DELETE /users/a%2fb", false),
        ("DELETE /users/a/b", true),
        ("GET /users/1", true),
    ] {
        assert_eq!(may(&cluster, "10.0.0.2", request, None), expected, "{request}");
    }
}

/// Nobody else is believed to be another one than the pod at the address.
#[test]
fn certificates_tell_who_nodes_and_strangers_are() {
    let accounts = json!({"names": ["frontend"]});
    let rule = json!({"action": "Allow", "source": {"serviceAccounts": accounts}});
    let source = json!([{"source": {"serviceAccounts": ["frontend"]}}]);
    let policies =
        [calicos(&json!({"ingress": [rule]})), istios("shop", "p", &json!({"rules": [{"from": source}]}))];
    for policy in policies {
        let cluster = shop(vec![policy]);
        let bare = without_proxies(cluster.clone());
        assert!(!may(&bare, OUTSIDE, "", Some("shop/frontend")), "nobody sees it");
        let may = |client: &str, account| may(&cluster, client, "", account);
        for client in [NODE, OUTSIDE] {
            assert!(may(client, Some("shop/frontend")), "{client}");
            assert!(!may(client, None) && !may(client, Some("jobs/frontend")), "{client}");
        }
        assert!(may("10.0.0.2", None) && !may("10.0.0.3", Some("shop/frontend")));
        assert!(!may("10.0.0.9", Some("shop/frontend")), "of a pod that is not known yet");
    }
}

type Call = (Option<HttpRequest>, Option<ObjectName>);

fn questions() -> impl Strategy<Value = Vec<(Flow, Call)>> {
    prop::collection::vec((flow(), call()), 32)
}

proptest! {
    #[test]
    fn without_a_mesh_calls_and_policies_of_istio_tell_nothing(
        cluster in cluster_with_calls(), questions in questions(),
    ) {
        let off = Cluster { service_mesh: false, ..cluster };
        let mut bare = off.clone();
        bare.objects.retain(|object| object.kind() != PolicyObjectKind::AuthorizationPolicy);
        for (flow, (http, account)) in &questions {
            let judged = verdict_of_call(&off, flow, http.as_ref(), account.as_ref());
            prop_assert_eq!(judged, verdict(&bare, flow), "{:?}", flow);
        }
    }

    #[test]
    fn without_a_proxy_one_call_is_as_good_as_another(
        cluster in cluster_with_calls(), questions in questions(),
    ) {
        let bare = without_proxies(cluster);
        for (flow, (http, account)) in &questions {
            let judged = verdict_of_call(&bare, flow, http.as_ref(), account.as_ref());
            prop_assert_eq!(judged, verdict(&bare, flow), "{:?}", flow);
        }
    }

    #[test]
    fn policies_of_istio_only_take_away(cluster in cluster_with_calls(), questions in questions()) {
        let mut without = cluster.clone();
        without.objects.retain(|object| object.kind() != PolicyObjectKind::AuthorizationPolicy);
        for (flow, (http, account)) in &questions {
            let judged = |cluster| verdict_of_call(cluster, flow, http.as_ref(), account.as_ref());
            prop_assert!(judged(&cluster) >= judged(&without), "{:?}", flow);
        }
    }
}

/// Laws over random calls say little if a flow always ends as the next call in it.
#[test]
fn random_calls_of_a_flow_end_in_both_ways() {
    let mut runner = TestRunner::deterministic();
    let mut differ = 0;
    for _ in 0..100 {
        let cluster = cluster_with_calls().new_tree(&mut runner).unwrap().current();
        let questions = questions().new_tree(&mut runner).unwrap().current();
        for (flow, _) in &questions {
            let calls = questions.iter().take(8).map(|(_, call)| call);
            let allowed = calls.filter(|(http, account)| {
                verdict_of_call(&cluster, flow, http.as_ref(), account.as_ref()) == Verdict::Allow
            });
            differ += u32::from((1..8).contains(&allowed.count()));
        }
    }
    assert!(differ > 20, "{differ} of 3200 flows depend on the call");
}
