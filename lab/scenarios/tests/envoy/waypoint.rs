//! Tests of Istio's ambient mode: a waypoint proxy authorizes requests for its pods, and the kernel prevents clients from
//! bypassing it.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};
use tartan_scenarios::envoy::{Caller, config};
use tartan_scenarios::{policies, wait_until};

use crate::service_mesh::{CLIENT, GREETING, ServiceMesh, WAIT_TIMEOUT, is_connected};

/// Labels that Istio sets on waypoint pods.
const WAYPOINT: &[(&str, &str)] = &[
    ("gateway.networking.k8s.io/gateway-name", "waypoint"),
    ("gateway.istio.io/managed", "istio.io-mesh-controller"),
];
const BEHIND: &[(&str, &str)] = &[("app", "orders"), ("istio.io/use-waypoint", "waypoint")];
/// The port on which pods accept HBONE, Istio's tunnel protocol.
const HBONE: u16 = 15008;

const POLICY: &str = "
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: orders, namespace: shop}
spec:
  selector: app == 'orders'
  ingress:
  - action: Allow
    source: {serviceAccounts: {names: [frontend]}}
    destination: {ports: [80, 8080]}
    protocol: TCP
    http: {methods: [GET], paths: [{prefix: /orders}]}
";

/// Makes Istio configure the waypoint to ask the agent.
const ASKS: &str = "
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: tartan, namespace: shop}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: waypoint}]
  action: CUSTOM
  provider: {name: tartan}
  rules: [{}]
";

#[test]
fn waypoint_authorizes_requests_for_its_pods() {
    let pods = [
        ("shop/orders", "n1", BEHIND),
        ("shop/waypoint", "n2", WAYPOINT),
        ("shop/frontend", "n1", CLIENT),
        ("jobs/batch", "n2", CLIENT),
    ];
    let Some(mesh) = ServiceMesh::up("t-waypoint", "sqlite", &pods) else { return };
    policies::apply(&mesh.lab, POLICY);
    let [server, waypoint] = ["shop/orders", "shop/waypoint"].map(|pod| mesh.at(pod, HBONE));
    let certificates = mesh.pki.folder();
    let _server = mesh.start("shop/orders", &config::application(HBONE));
    assert!(!is_connected(&mesh.netns("shop/waypoint"), server), "this waypoint would forward every request");
    let status = mesh.lab.verb("n1", &["status"]).stdout;
    assert!(status.contains("CUSTOM"), "{status}");
    policies::apply(&mesh.lab, ASKS);
    assert!(!mesh.lab.verb("n1", &["status"]).stdout.contains("CUSTOM"));
    let _waypoint = mesh.start("shop/waypoint", &config::waypoint(certificates, "waypoint", server.ip()));
    let clients = [("shop/frontend", "frontend"), ("jobs/batch", "batch")];
    let _ztunnels = clients.map(|(pod, account)| {
        mesh.start(pod, &config::ztunnel(certificates, account, waypoint.ip(), server.ip()))
    });

    let outbound = SocketAddr::new(IpAddr::from([127, 0, 0, 1]), 15001);
    let ask = |pod: &str, path: &str, headers: &[(&str, &str)]| {
        let mut caller = Caller::connect(&mesh.netns(pod), outbound, None).unwrap();
        caller.request("GET", path, headers).unwrap()
    };
    let forged = ("x-forwarded-client-cert", "URI=spiffe://cluster.local/ns/shop/sa/frontend");
    assert_eq!(ask("shop/frontend", "/orders/7", &[]), 200);
    assert_eq!(ask("shop/frontend", "/admin", &[]), 403);
    assert_eq!(ask("jobs/batch", "/orders/7", &[]), 403);
    assert_eq!(ask("jobs/batch", "/orders/7", &[forged]), 403);
    let row = mesh.refused("n2", "jobs/batch", "/orders/7");
    assert_eq!(row["to"]["pod"], "shop/orders", "{row}");

    assert_eq!(ask("shop/frontend", "/orders/7?token=secret", &[]), 200);
    assert_logged_and_suggested(&mesh);

    // Only the waypoint may reach the HBONE port, because that port tunnels to all other ports.
    let reaches = |pod| is_connected(&mesh.netns(pod), server);
    assert_eq!(["shop/frontend", "jobs/batch", "shop/waypoint"].map(reaches), [false, false, true]);
    let past_it = is_connected(&mesh.netns("shop/frontend"), mesh.at("shop/orders", GREETING));
    assert!(!past_it, "a direct connection bypasses the waypoint's authorization");
}

/// The kernel sees only the two tunnels, so these facts come from the waypoint's questions.
#[track_caller]
fn assert_logged_and_suggested(mesh: &ServiceMesh) {
    let logged = || mesh.lab.verb("n2", &["flows", "-o", "json"]).stdout;
    let has = |client: &str, path: &str, verdict: &str| {
        let text = logged();
        text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).any(|row| {
            let ends = [&row["source"]["pod"], &row["destination"]["pod"]];
            ends == [client, "orders"]
                && row["request"] == json!({"method": "GET", "path": path})
                && row["verdict"] == verdict
        })
    };
    wait_until("the flow log has the requests", WAIT_TIMEOUT, || {
        has("frontend", "/orders/7", "allowed")
            && has("frontend", "/admin", "denied")
            && has("batch", "/orders/7", "denied")
    });
    assert!(!logged().contains("secret"));
    let file = mesh.lab.file("n2", "changed.yaml");
    for (prefix, breaks) in [("/orders/7", false), ("/carts", true)] {
        fs::write(&file, POLICY.replace("/orders", prefix)).unwrap();
        let run = mesh.lab.verb("n2", &["plan", "--check-observed", "-f", file.to_str().unwrap()]);
        assert_eq!(run.code == 1, breaks, "{run:?}");
    }
    let suggested = mesh.lab.verb_for_all_nodes(&["policy", "suggest", "--workload", "shop/frontend"]).stdout;
    assert!(suggested.contains("port: 8080"), "{suggested}");
}
