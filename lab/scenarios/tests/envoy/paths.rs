//! Tests with URL paths that are crafted to bypass a rule. Envoy is configured not to normalize them.

use serde_json::json;
use tartan_scenarios::envoy::config;
use tartan_scenarios::policies;

use crate::service_mesh::{CLIENT, HAS_PROXY, HTTP, ServiceMesh};

const POLICY: &str = "
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: api, namespace: shop}
spec:
  selector: app == 'tradingapp'
  ingress:
  - action: Allow
    protocol: TCP
    destination: {ports: [8443]}
    http: {paths: [{prefix: /api}, {exact: /login}]}
";

const ALLOWED: [&str; 9] = [
    "/api",
    "/api/",
    "/api/x?next=/admin",
    "//api//x",
    "/api/./x",
    "/api/x/../y",
    "/%61pi/x",
    "/api;v=1/x",
    "/login/",
];
const REFUSED: [&str; 24] = [
    "/",
    "/apix",
    "/api-of-others",
    "/login/x",
    "/API/x",
    "/api/../admin",
    "/api/x/../../admin",
    "/api//../admin",
    "/api/%2e%2e/admin",
    "/api/%2E./admin",
    "/api/..%2fadmin",
    "/api%2f..%2fadmin",
    "/api/%252e%252e/admin",
    "/api/..%252fadmin",
    "/api/..\\admin",
    "/api/..%5cadmin",
    "/api/..;/admin",
    "/api/..;v=1/admin",
    "/admin?/api/x",
    "/admin#/api/x",
    "/api/%00",
    "/api/\0",
    "/api/%zz",
    "/api/%ff/../../admin",
];

#[test]
fn crafted_paths_cannot_escape_an_allowed_prefix() {
    let pods = [("shop/web", "n1", HAS_PROXY), ("shop/frontend", "n1", CLIENT)];
    let Some(mesh) = ServiceMesh::up("t-paths", "sqlite", &pods) else { return };
    policies::apply(&mesh.lab, POLICY);
    let mut config = mesh.sidecar("shop/web");
    config::set(&mut config, "normalize_path", &json!(false));
    config::set(&mut config, "merge_slashes", &json!(false));
    config::set(&mut config, "path_with_escaped_slashes_action", &json!("KEEP_UNCHANGED"));
    let _envoy = mesh.start("shop/web", &config);
    let server = mesh.at("shop/web", HTTP);
    // Use a new connection for each path, because Envoy closes the connection after some of them.
    let status = |path: &str| mesh.call("shop/frontend", "frontend", server).request("GET", path, &[]);
    for path in ALLOWED {
        assert_eq!(status(path).unwrap(), 200, "{path:?}");
    }
    let opened: Vec<&str> =
        REFUSED.into_iter().filter(|path| status(path).is_ok_and(|status| status < 400)).collect();
    assert_eq!(opened, [""; 0], "these are served");
}
