//! Tests that requests are denied if no proxy can authorize them, or if the client uses a false identity.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use serde_json::Value;
use tartan_scenarios::envoy::{Caller, config};
use tartan_scenarios::{inside, policies, wait_until};

use crate::service_mesh::{
    CLIENT, GREETING, HAS_PROXY, HTTP, ServiceMesh, TCP, WAIT_TIMEOUT, is_connected, is_greeted,
};

const POLICY: &str = "
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: users, namespace: shop}
spec:
  selector: app == 'tradingapp'
  ingress:
  - action: Allow
    protocol: TCP
    destination: {ports: ['8443:9000']}
    http: {methods: [GET], paths: [{prefix: /users}]}
  - action: Allow
    protocol: TCP
    destination: {ports: ['8443:9000']}
    source: {serviceAccounts: {names: [frontend]}}
    http: {methods: [POST]}
";
/// An nftables rule that redirects port 9000 to the proxy's port, without the proxy knowing the original destination.
const REDIRECT: &str = "table ip nat { chain redirected { \
    type nat hook prerouting priority -100; tcp dport 9000 redirect to :8443; }; }";

#[test]
fn http_rules_allow_nothing_without_an_authorizing_proxy() {
    let pods = [("shop/web", "n1", &[("app", "tradingapp")][..]), ("shop/frontend", "n1", CLIENT)];
    let Some(mesh) = ServiceMesh::up("t-closed", "sqlite", &pods) else { return };
    let client = mesh.netns("shop/frontend");
    let greeting = mesh.at("shop/web", GREETING);
    wait_until("the server is reachable without a policy", WAIT_TIMEOUT, || is_greeted(&client, greeting));
    policies::apply(&mesh.lab, POLICY);
    assert!(!is_greeted(&client, greeting), "there is no proxy");
    mesh.wait_for_condition("n1", "NobodyAsks");
    let server = format!("shop/web:{HTTP}");
    let explain = ["explain", "shop/frontend", &server, "--http", "GET /users", "-o", "json"];
    let run = mesh.lab.verb("n1", &explain);
    assert!(run.code == 1 && run.json()["reason"].as_str().unwrap().contains("proxy"), "{run:?}");

    // Another process in the pod binds the authorizer's abstract socket name before the pod gets the proxy label.
    let name = SocketAddr::from_abstract_name("tartan-authz").unwrap();
    let other = inside(&mesh.netns("shop/web"), || UnixListener::bind_addr(&name)).unwrap();
    mesh.lab.lab(&["pod", "label", "shop/web", "tartan.dev/proxy=envoy"]).ok();
    mesh.wait_for_condition("n1", "AuthorizerNameTaken");
    assert!(!is_greeted(&client, greeting), "the proxy would ask another process");

    drop(other);
    let _envoy = mesh.start("shop/web", &mesh.sidecar("shop/web"));
    wait_until("the proxy asks the agent", WAIT_TIMEOUT, || {
        let caller = Caller::connect(&client, mesh.at("shop/web", HTTP), Some((&mesh.pki, "frontend")));
        caller.is_ok_and(|mut caller| caller.request("GET", "/users", &[]).is_ok_and(|status| status == 200))
    });
    mesh.lab.verb("n1", &explain).ok();
}

#[test]
fn forged_and_stolen_identities_are_denied() {
    let pods = [("shop/web", "n1", HAS_PROXY), ("shop/frontend", "n2", CLIENT), ("jobs/batch", "n2", CLIENT)];
    let Some(mesh) = ServiceMesh::up("t-identity", "sqlite", &pods) else { return };
    policies::apply(&mesh.lab, POLICY);
    let _envoy = mesh.start("shop/web", &mesh.sidecar("shop/web"));
    let server = mesh.at("shop/web", HTTP);
    let ask = |pod, account, method, headers: &[(&str, &str)]| {
        mesh.call(pod, account, server).request(method, "/users", headers).unwrap()
    };
    assert_eq!(ask("shop/frontend", "frontend", "POST", &[]), 200);
    assert_eq!(ask("jobs/batch", "batch", "GET", &[]), 200);
    assert_eq!(ask("jobs/batch", "batch", "POST", &[]), 403);
    // A forged header. Only a waypoint is trusted to set it.
    let forged = ("x-forwarded-client-cert", "URI=spiffe://cluster.local/ns/shop/sa/frontend");
    assert_eq!(ask("jobs/batch", "batch", "POST", &[forged]), 403);
    // A certificate stolen from another pod. Even requests that every client may send are denied.
    assert_eq!(ask("jobs/batch", "frontend", "GET", &[]), 403);
    wait_until("the other account is reported", WAIT_TIMEOUT, || {
        let rows = mesh.lab.ask("n1", &["denied"]);
        let of_batch = |row: &&Value| row["from"]["pod"] == "jobs/batch";
        rows.as_array().unwrap().iter().filter(of_batch).any(|row| row["reason"] == "certificate")
    });
    // A node may always reach its own pods. But other clients can appear with the node's address, so the request fails if the
    // agent cannot identify the connection, as after this redirect.
    mesh.lab.in_pod("shop/web", &["nft", REDIRECT]);
    let by_node =
        |port| mesh.call("n1", "frontend", mesh.at("shop/web", port)).request("GET", "/admin", &[]).unwrap();
    assert_eq!([HTTP, 9000].map(by_node), [200, 503]);
}

/// For non-HTTP protocols, Envoy asks the agent only after the client has sent data. By then a server that speaks first has
/// sent its greeting, so the kernel must block denied clients.
#[test]
fn denied_clients_get_no_server_greeting() {
    const POLICY: &str = "
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: database, namespace: shop}
spec:
  selector: app == 'tradingapp'
  ingress:
  - action: Allow
    protocol: TCP
    source: {serviceAccounts: {names: [frontend]}}
    destination: {ports: [80, 8445]}
";
    let pods = [("shop/web", "n1", HAS_PROXY), ("shop/frontend", "n2", CLIENT), ("jobs/batch", "n2", CLIENT)];
    let Some(mesh) = ServiceMesh::up("t-greeting", "sqlite", &pods) else { return };
    policies::apply(&mesh.lab, POLICY);
    let mut config = mesh.sidecar("shop/web");
    // The pod's responder stands in for the database behind Envoy.
    let clusters = config["static_resources"]["clusters"].as_array_mut().unwrap();
    let database = clusters.iter_mut().find(|cluster| cluster["name"] == "database").unwrap();
    config::set(database, "port_value", &GREETING.into());
    let _envoy = mesh.start("shop/web", &config);
    let mut caller = mesh.call("shop/frontend", "frontend", mesh.at("shop/web", TCP));
    let greeting = caller.exchange(&[]).unwrap();
    assert!(greeting.starts_with(b"shop/web "), "{greeting:?}");
    for port in [GREETING, TCP] {
        assert!(!is_connected(&mesh.netns("jobs/batch"), mesh.at("shop/web", port)), "{port}");
    }
    let (friend, greeting) = (mesh.netns("shop/frontend"), mesh.at("shop/web", GREETING));
    wait_until("an allowed client gets the greeting", WAIT_TIMEOUT, || is_greeted(&friend, greeting));
}
