//! Tests that HTTP requests are authorized by method, path and service account.

use serde_json::Value;
use tartan_scenarios::envoy::{Caller, Envoy, VERSIONS, cached, config};
use tartan_scenarios::{metrics, policies, wait_until};

use crate::service_mesh::{CLIENT, HAS_PROXY, HTTP, ServiceMesh, TCP, WAIT_TIMEOUT};

/// The stores to test with. Only the first store is tested with all Envoy versions.
const STORES: [&str; 2] = ["sqlite", "gossip"];

/// The policies under test. The first is the example from Calico's documentation ("Use HTTP methods and paths in policy
/// rules").
const POLICIES: &str = "
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: customer}
spec:
  selector: app == 'tradingapp'
  ingress:
  - action: Allow
    protocol: TCP
    destination: {ports: ['8443:8445']}
    http: {methods: [GET], paths: [{exact: /projects/calico}, {prefix: /users}]}
  egress: [{action: Allow}]
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: orders, namespace: shop}
spec:
  selector: app == 'tradingapp'
  ingress:
  - action: Allow
    source: {serviceAccounts: {names: [frontend]}}
    protocol: TCP
    destination: {ports: ['8443:8445']}
    http: {methods: [POST, PUT], paths: [{prefix: /orders}]}
  - action: Allow
    protocol: TCP
    source: {serviceAccounts: {names: [frontend]}}
    destination: {ports: [8445]}
";

/// Test cases: client pod, method, path and expected status.
const REQUESTS: [(&str, &str, &str, u16); 12] = [
    ("shop/frontend", "GET", "/projects/calico", 200),
    ("shop/frontend", "GET", "/projects/calico/7", 403),
    ("shop/frontend", "GET", "/users/7?all=1", 200),
    ("shop/frontend", "GET", "/users-of-others", 403),
    ("shop/frontend", "DELETE", "/users/7", 403),
    ("shop/frontend", "POST", "/orders", 200),
    ("shop/frontend", "GET", "/orders", 403),
    ("jobs/batch", "GET", "/users", 200),
    ("jobs/batch", "POST", "/orders?id=7", 403),
    ("shop/neighbor", "GET", "/projects/calico", 200),
    ("shop/neighbor", "PUT", "/orders/7", 403),
    ("shop/neighbor", "GET", "/", 403),
];

#[test]
fn requests_are_authorized_by_method_path_and_account() {
    let pods = [
        ("shop/web", "n1", HAS_PROXY),
        ("shop/frontend", "n2", CLIENT),
        ("jobs/batch", "n2", CLIENT),
        ("shop/neighbor", "n1", CLIENT),
    ];
    for store in STORES {
        let Some(mesh) = ServiceMesh::up("t-requests", store, &pods) else { return };
        policies::apply(&mesh.lab, POLICIES);
        let versions = if store == STORES[0] { &VERSIONS[..] } else { &VERSIONS[..1] };
        for version in versions {
            let Some(program) = cached(version) else { return };
            let mut config = mesh.sidecar("shop/web");
            for chain in ["the example", "Istio's"] {
                let envoy = Envoy::start(&program, &mesh.netns("shop/web"), &config);
                assert_statuses(&mesh, &format!("{store}, {version}, {chain}"));
                assert_logged(&envoy);
                drop(envoy);
                if chain == "the example" {
                    config::use_istio_authz_filters(&mut config);
                }
            }
        }
        assert_explained(&mesh);
    }
}

#[test]
fn metrics_count_what_proxies_ask() {
    let pods = [("shop/web", "n1", HAS_PROXY), ("shop/frontend", "n2", CLIENT)];
    let Some(mesh) = ServiceMesh::up("t-requests", STORES[0], &pods) else { return };
    let socket = mesh.lab.file("n1", "metrics.sock");
    mesh.lab.configure("n1", &format!("metrics_listen = \"unix:{}\"", socket.display()));
    policies::apply(&mesh.lab, POLICIES);
    let _envoy = mesh.start("shop/web", &mesh.sidecar("shop/web"));
    let mut caller = mesh.call("shop/frontend", "frontend", mesh.at("shop/web", HTTP));
    for (path, status) in [("/projects/calico", 200), ("/", 403)] {
        assert_eq!(caller.request("GET", path, &[]).unwrap(), status, "{path}");
    }
    metrics::assert_complete(&socket, "tartan_authorizer_");
    let samples = metrics::samples(&socket);
    for name in [
        "requests_total{outcome=\"allowed\"}",
        "requests_total{outcome=\"denied\"}",
        "duration_seconds_count",
        "pods",
    ] {
        assert!(samples[&format!("tartan_authorizer_{name}")] > 0.0, "{name}: {samples:?}");
    }
}

/// Asserts that each request gets its expected status. Each client sends all its HTTP requests on one connection.
#[track_caller]
fn assert_statuses(mesh: &ServiceMesh, about: &str) {
    let addresses = mesh.lab.addresses("shop/web");
    assert_eq!(addresses.len(), 2, "one of each family");
    for address in addresses {
        for client in ["shop/frontend", "jobs/batch", "shop/neighbor"] {
            let account = client.split_once('/').unwrap().1;
            let mut caller = mesh.call(client, account, (address, HTTP).into());
            for (_, method, path, expected) in REQUESTS.iter().filter(|(from, ..)| *from == client) {
                let status = caller.request(method, path, &[]).unwrap();
                assert_eq!(status, *expected, "{about}, {address}: {client} {method} {path}");
            }
            let passes = echoes(&mut mesh.call(client, account, (address, TCP).into()));
            assert_eq!(passes, client == "shop/frontend", "{about}, {address}: {client} by TCP");
        }
    }
}

fn echoes(caller: &mut Caller) -> bool {
    caller.exchange(b"ping").is_ok_and(|answer| answer == b"ping")
}

/// Asserts that Envoy's access log names the policy that allowed a request.
#[track_caller]
fn assert_logged(envoy: &Envoy) {
    let is_logged = || {
        let log = envoy.log();
        log.lines().any(|line| line.starts_with("GET /projects/calico 200 ") && line.contains("customer"))
    };
    wait_until("the access log names the policy", WAIT_TIMEOUT, is_logged);
}

/// Asserts that `tartan explain` agrees with Envoy's results, and that `tartan denied` lists a denied request.
#[track_caller]
fn assert_explained(mesh: &ServiceMesh) {
    let server = format!("shop/web:{HTTP}");
    for (client, method, path, status) in REQUESTS {
        let request = format!("{method} {path}");
        let run = mesh.lab.verb("n2", &["explain", client, &server, "--http", &request]);
        assert_eq!(run.code == 0, status == 200, "{client} {request}: {run:?}");
    }
    let explained = mesh.lab.ask("n2", &["explain", "jobs/batch", &server]);
    let calls = explained["calls"].as_array().unwrap();
    assert!(calls.iter().filter_map(Value::as_str).any(|call| call.contains("/users")), "{explained}");
    // The report omits the query string, which may contain secrets.
    let row = mesh.refused("n1", "jobs/batch", "/orders");
    assert!(row["reason"] == "policy" && row["request"]["method"] == "POST", "{row}");
}
