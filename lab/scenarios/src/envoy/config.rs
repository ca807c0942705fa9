//! Envoy configurations for tests: the documentation's examples, and equivalents of the ones that Istio generates.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use serde_json::{Value, json};
use tartan_objects::object;

/// The directory of the documentation's examples, relative to this crate.
const EXAMPLES: &str = "../../docs/examples/service-mesh";
const WAYPOINT: &str = include_str!("waypoint.yaml");
const ZTUNNEL: &str = include_str!("ztunnel.yaml");
/// The name of Envoy's HTTP filter for external authorization.
pub const HTTP_AUTHZ_FILTER: &str = "envoy.filters.http.ext_authz";

/// Returns the sidecar configuration from the example `envoy.yaml`, using the certificate `<file>.crt` in `certificates`. The
/// same Envoy also acts as the application: it serves every HTTP path, and echoes data on port 5432.
pub fn sidecar(certificates: &Path, file: &str) -> Value {
    let mut config = parsed(&example("envoy.yaml"), certificates, file);
    let echo = json!({"name": "envoy.filters.network.echo",
        "typed_config": {"@type": "type.googleapis.com/envoy.extensions.filters.network.echo.v3.Echo"}});
    let played = [listener("127.0.0.1", 8080, &serving()), listener("127.0.0.1", 5432, &echo)];
    config["static_resources"]["listeners"].as_array_mut().expect("a list").extend(played);
    config
}

/// Returns a configuration in which Envoy acts only as an application that serves every HTTP path on `port`.
pub fn application(port: u16) -> Value {
    json!({"static_resources": {"listeners": [listener("0.0.0.0", port, &serving())]}})
}

/// Returns the configuration of an Istio waypoint proxy. It forwards plain HTTP to `server`, where a real waypoint would send
/// HBONE to ztunnel.
pub fn waypoint(certificates: &Path, file: &str, server: IpAddr) -> Value {
    parsed(&WAYPOINT.replace("SERVER", &server.to_string()), certificates, file)
}

/// Returns a configuration that simulates a client's ztunnel. It listens on port 15001, and forwards through the waypoint to
/// port 8080 of `server`.
pub fn ztunnel(certificates: &Path, file: &str, waypoint: IpAddr, server: IpAddr) -> Value {
    let text = ZTUNNEL.replace("WAYPOINT", &waypoint.to_string());
    parsed(&text.replace("SERVER", &server.to_string()), certificates, file)
}

/// Replaces a sidecar's authorization filters with those that Istio generates from `mesh-config.yaml`, `istio.yaml` and
/// `retry.yaml`. An RBAC filter marks the requests that match a policy with the action CUSTOM, and an `ext_authz` filter checks
/// the marked requests (Istio, `pilot/pkg/security/authz`).
pub fn use_istio_authz_filters(config: &mut Value) {
    let mesh = documents(&example("mesh-config.yaml")).remove(0);
    let provider = &mesh["meshConfig"]["extensionProviders"][0];
    let grpc = &provider["envoyExtAuthzGrpc"];
    let status: u16 = text(&grpc["statusOnError"]).parse().expect("a status");
    let policy = documents(&example("istio.yaml")).pop().expect("a policy");
    assert_eq!(policy["spec"]["rules"], json!([{}]), "the policy matches all requests");
    let patch = documents(&example("retry.yaml")).remove(0);
    let patched = &patch["spec"]["configPatches"][0]["patch"]["value"]["typed_config"]["grpc_service"];

    let begin = format!("istio-ext-authz-{}", text(&provider["name"]));
    let rule = format!("{begin}-ns[istio-system]-policy[tartan]-rule[0]");
    let all = json!({"permissions": [{"any": true}], "principals": [{"any": true}]});
    for layer in ["http", "network"] {
        let is_http = layer == "http";
        let kind = |name: &str| format!("type.googleapis.com/envoy.extensions.filters.{layer}.{name}");
        let [marks, asks] = ["rbac", "ext_authz"].map(|name| format!("envoy.filters.{layer}.{name}"));
        let mut marking = json!({
            "@type": kind("rbac.v3.RBAC"),
            "shadow_rules": {"action": "DENY", "policies": {rule.as_str(): all}},
            "shadow_rules_stat_prefix": "istio_ext_authz_",
        });
        let mut asking = json!({
            "@type": kind("ext_authz.v3.ExtAuthz"),
            "transport_api_version": "V3",
            "failure_mode_allow": grpc["failOpen"],
            "grpc_service": {"envoy_grpc": {"cluster_name": "tartan"}, "timeout": grpc["timeout"]},
            "filter_enabled_metadata": {
                "filter": marks,
                "path": [{"key": "istio_ext_authz_shadow_effective_policy_id"}],
                "value": {"string_match": {"prefix": begin}},
            },
        });
        if is_http {
            asking["status_on_error"] = json!({"code": status});
            asking["grpc_service"]["retry_policy"] = patched["retry_policy"].clone();
        } else {
            marking["stat_prefix"] = "tcp.".into();
            asking["stat_prefix"] = "tcp.".into();
        }
        let filters =
            [json!({"name": marks, "typed_config": marking}), json!({"name": asks, "typed_config": asking})];
        replace(config, &asks, &filters);
    }
}

/// Replaces the named filter with `others` everywhere in the configuration. An empty `others` removes the filter.
pub fn replace(config: &mut Value, filter: &str, others: &[Value]) {
    let mut is_found = false;
    walk(config, &mut |part| {
        let Some(list) = part.as_array_mut() else { return };
        if let Some(at) = list.iter().position(|item| item["name"] == filter) {
            drop(list.splice(at..=at, others.iter().cloned()));
            is_found = true;
        }
    });
    assert!(is_found, "there is no filter {filter}");
}

/// Sets every occurrence of `key` in the configuration to `value`.
pub fn set(config: &mut Value, key: &str, value: &Value) {
    let mut is_found = false;
    walk(config, &mut |part| {
        if let Some(written) = part.get_mut(key) {
            written.clone_from(value);
            is_found = true;
        }
    });
    assert!(is_found, "there is no key {key}");
}

fn walk(part: &mut Value, change: &mut dyn FnMut(&mut Value)) {
    change(part);
    match part {
        Value::Object(parts) => parts.values_mut().for_each(|part| walk(part, change)),
        Value::Array(parts) => parts.iter_mut().for_each(|part| walk(part, change)),
        _ => {}
    }
}

/// Returns a filter that answers every HTTP path with status 200.
fn serving() -> Value {
    let route = json!({"match": {"prefix": "/"},
        "direct_response": {"status": 200, "body": {"inline_string": "served\n"}}});
    let router = json!({"name": "envoy.filters.http.router",
        "typed_config": {"@type": "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router"}});
    let kind = "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";
    json!({"name": "envoy.filters.network.http_connection_manager", "typed_config": {
        "@type": kind,
        "stat_prefix": "application",
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        "http_filters": [router],
    }})
}

fn listener(address: &str, port: u16, filter: &Value) -> Value {
    json!({
        "name": format!("application-{port}"),
        "address": {"socket_address": {"address": address, "port_value": port}},
        "filter_chains": [{"filters": [filter]}],
    })
}

fn example(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(EXAMPLES).join(name);
    fs::read_to_string(path).expect("an example")
}

/// Parses a configuration, after changing it to use the certificates in `certificates` and to listen on both IP families.
fn parsed(text: &str, certificates: &Path, file: &str) -> Value {
    let certificates = certificates.display();
    let text = text.replace("/etc/envoy/tls/tls.", &format!("{certificates}/{file}."));
    let text = text.replace("/etc/envoy/tls/", &format!("{certificates}/"));
    let text = text.replace("address: 0.0.0.0,", "address: \"::\", ipv4_compat: true,");
    documents(&text).remove(0)
}

fn documents(text: &str) -> Vec<Value> {
    serde_saphyr::from_multiple_with_options(text, object::options()).expect("YAML")
}

fn text(value: &Value) -> &str {
    value.as_str().expect("text")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_are_filled_in() {
        let folder = Path::new("/certificates");
        let mut config = sidecar(folder, "web");
        let written = config.to_string();
        for part in ["/certificates/web.crt", "/certificates/ca.crt", "@tartan-authz", "\"address\":\"::\""] {
            assert!(written.contains(part), "{part}: {written}");
        }
        assert!(!written.contains("/etc/"), "{written}");
        use_istio_authz_filters(&mut config);
        let connections = &config["static_resources"]["listeners"][0]["filter_chains"][0]["filters"][0];
        let filters = connections["typed_config"]["http_filters"].as_array().expect("a list");
        let names: Vec<&str> = filters.iter().map(|filter| text(&filter["name"])).collect();
        assert_eq!(names, ["envoy.filters.http.rbac", HTTP_AUTHZ_FILTER, "envoy.filters.http.router"]);
        replace(&mut config, HTTP_AUTHZ_FILTER, &[]);
        assert!(!config.to_string().contains("http.ext_authz.v3"), "{config}");
    }
}
