//! Lint checks for Istio and Envoy settings that let requests bypass the agent's authorization check.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Map, Value};
use tartan_api::explain::{RuleName, SourceLocation};
use tartan_api::verb::LintRow;
use tartan_objects::istio::PROXY_PORTS;
use tartan_objects::meta::Source;
use tartan_objects::object::{self, AliasBudget};

/// A way in which requests can bypass authorization, or a part of a document that could not be checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Gap {
    FailsOpen,
    PartialRules,
    PortsPastProxy,
    OffForRoute,
    Unread,
}

/// Returns a finding for each setting in the raw documents that lets requests bypass authorization.
pub(super) fn gaps(documents: &[(Value, Source)]) -> Vec<LintRow> {
    let aliases = AliasBudget::default();
    documents.iter().flat_map(|(document, source)| rows(document, source, &aliases)).collect()
}

fn rows(document: &Value, source: &Source, aliases: &AliasBudget) -> Vec<LintRow> {
    let mut found = BTreeSet::new();
    search(document, &mut found);
    if has_partial_rules(document) {
        found.insert(Gap::PartialRules);
    }
    // A ConfigMap can contain mesh or Envoy configuration as YAML text in `data`.
    let files = document.pointer("/data").and_then(Value::as_object).into_iter().flat_map(Map::values);
    for text in files.filter_map(Value::as_str) {
        if !aliases.admits(text) {
            found.insert(Gap::Unread);
            continue;
        }
        let file = object::from_yaml::<Value>(text);
        file.iter().for_each(|file| search(file, &mut found));
    }
    let Some(rule) = name(document, source) else { return Vec::new() };
    let row = |gap: Gap| {
        let (code, message) = gap.code_and_message();
        LintRow { code: code.into(), rule: rule.clone(), message: message.into(), fixes: Vec::new() }
    };
    found.into_iter().map(row).collect()
}

impl Gap {
    /// Returns the finding's code, and a message that says how to fix it.
    fn code_and_message(self) -> (&'static str, &'static str) {
        match self {
            Gap::FailsOpen => (
                "AuthorizerFailsOpen",
                "requests are allowed while the authorizer is unreachable; set failOpen (in Envoy: \
                 failure_mode_allow) to false",
            ),
            Gap::PartialRules => (
                "AuthorizerAskedInPart",
                "requests that match none of this policy's rules bypass authorization; write `rules: [{}]`",
            ),
            Gap::PortsPastProxy => (
                "PortsPastProxy",
                "connections to some ports bypass the proxy and its authorization; remove excludeInboundPorts, \
                 and set includeInboundPorts to '*'",
            ),
            Gap::Unread => (
                "AnalysisIncomplete",
                "a value in `data` was not checked, because its YAML aliases expand too much; replace the \
                 aliases with their values",
            ),
            Gap::OffForRoute => (
                "AuthorizerOffForRoute",
                "requests on a route bypass authorization; remove `disabled` from the route's ext_authz filter",
            ),
        }
    }
}

/// Searches a document recursively for unsafe settings. The same keys can appear in Helm values, in objects and in annotations.
fn search(part: &Value, found: &mut BTreeSet<Gap>) {
    match part {
        Value::Object(keys) => {
            found.extend(keys.iter().filter_map(|(key, value)| gap(key, value)));
            keys.values().for_each(|part| search(part, found));
        }
        Value::Array(parts) => parts.iter().for_each(|part| search(part, found)),
        _ => {}
    }
}

fn gap(key: &str, value: &Value) -> Option<Gap> {
    // In annotations, the same keys have a prefix that ends with `/`, and all values are strings.
    let text = value.as_str().map(str::trim);
    // In Helm's values a single port may be a number.
    let ports = text.map(str::to_owned).or_else(|| value.as_number().map(ToString::to_string));
    match key.rsplit('/').next()? {
        "failOpen" | "failure_mode_allow" | "failureModeAllow" => {
            (value.as_bool() == Some(true) || text == Some("true")).then_some(Gap::FailsOpen)
        }
        "excludeInboundPorts" => {
            ports.is_some_and(|ports| has_application_port(&ports)).then_some(Gap::PortsPastProxy)
        }
        "includeInboundPorts" => ports.is_some_and(|ports| ports != "*").then_some(Gap::PortsPastProxy),
        _ => is_off_for_route(key, value).then_some(Gap::OffForRoute),
    }
}

/// Returns true if a list has a port other than the proxy's own, which Istio's injector excludes for every pod.
fn has_application_port(ports: &str) -> bool {
    let mut listed = ports.split(',').map(str::trim).filter(|port| !port.is_empty());
    listed.any(|port| !port.parse().is_ok_and(|port| PROXY_PORTS.contains(&port)))
}

/// Returns true if a route's per-filter settings disable the ext_authz filter, through either `ExtAuthzPerRoute` or the generic
/// `FilterConfig` (Envoy documentation, "Route based filter chain").
fn is_off_for_route(filter: &str, settings: &Value) -> bool {
    let kind = settings.get("@type").and_then(Value::as_str).unwrap_or_default();
    let is_about_asking = match kind.rsplit('.').next() {
        Some("ExtAuthzPerRoute") => true,
        Some("FilterConfig") => filter.contains("ext_authz"),
        _ => false,
    };
    is_about_asking && settings.get("disabled").and_then(Value::as_bool) == Some(true)
}

/// Returns true if the document is a CUSTOM AuthorizationPolicy whose rules send only some requests to the authorizer.
fn has_partial_rules(document: &Value) -> bool {
    let is = |pointer: &str, word: &str| document.pointer(pointer).is_some_and(|value| value == word);
    let is_nothing = |value: &Value| value.is_null() || value.as_array().is_some_and(Vec::is_empty);
    let is_whole = |rule: &Value| rule.as_object().is_some_and(|keys| keys.values().all(is_nothing));
    let rules = document.pointer("/spec/rules").and_then(Value::as_array);
    let asks_always = rules.is_some_and(|rules| rules.iter().any(is_whole));
    is("/kind", "AuthorizationPolicy") && is("/spec/action", "CUSTOM") && !asks_always
}

/// Returns the name under which findings about a document are reported. A document without `metadata.name` is named after its
/// file.
pub(super) fn name(document: &Value, source: &Source) -> Option<RuleName> {
    let text = |pointer: &str| document.pointer(pointer).and_then(Value::as_str);
    let file = Path::new(&source.file).file_stem().and_then(|name| name.to_str());
    let names = [text("/metadata/name"), file, Some("file")];
    Some(RuleName {
        kind: text("/kind").unwrap_or("File").into(),
        api_version: text("/apiVersion").map(str::to_owned),
        namespace: text("/metadata/namespace").and_then(|namespace| namespace.parse().ok()),
        name: names.into_iter().flatten().find_map(|name| name.parse().ok())?,
        index: None,
        source: Some(SourceLocation::from(source)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn codes(text: &str) -> Vec<String> {
        let document = object::from_yaml(text).unwrap();
        let rows = gaps(&[(document, Source::new("mesh.yaml", 7))]);
        rows.into_iter().map(|row| row.code).collect()
    }

    #[test]
    fn each_authorization_bypass_has_a_code() {
        let policy = |rules: &str| {
            let spec = format!("{{action: CUSTOM, rules: {rules}}}");
            format!("{{kind: AuthorizationPolicy, metadata: {{name: x}}, spec: {spec}}}")
        };
        let pod =
            |annotation: &str| format!("{{kind: Pod, metadata: {{name: x, annotations: {{{annotation}}}}}}}");
        let provider = "extensionProviders: [{envoyExtAuthzGrpc: {failOpen: true}}]";
        let route = |filter: &str, kind: &str| {
            let settings = format!("{{'@type': type.googleapis.com/a.{kind}, disabled: true}}");
            format!("{{typed_per_filter_config: {{{filter}: {settings}}}}}")
        };
        let asks = "envoy.filters.http.ext_authz";
        for (text, expected) in [
            (format!("{{meshConfig: {{{provider}}}}}"), "AuthorizerFailsOpen"),
            (format!("{{data: {{mesh: '{provider}'}}}}"), "AuthorizerFailsOpen"),
            ("{typed_config: {failure_mode_allow: true}}".into(), "AuthorizerFailsOpen"),
            (policy("[{to: [{operation: {paths: [/admin]}}]}]"), "AuthorizerAskedInPart"),
            (pod("traffic.sidecar.istio.io/excludeInboundPorts: '15020,9090'"), "PortsPastProxy"),
            (pod("traffic.sidecar.istio.io/includeInboundPorts: '80,443'"), "PortsPastProxy"),
            ("{global: {proxy: {excludeInboundPorts: 9090}}}".into(), "PortsPastProxy"),
            (route("x", "ExtAuthzPerRoute"), "AuthorizerOffForRoute"),
            (route(asks, "FilterConfig"), "AuthorizerOffForRoute"),
        ] {
            assert_eq!(codes(&text), [expected], "{text}");
        }
        for text in [
            "{envoyExtAuthzGrpc: {failOpen: false}}",
            "{global: {proxy: {excludeInboundPorts: '', includeInboundPorts: '*'}}}",
            "{data: {readme: 'failOpen: true is a bad idea'}}",
            &route("envoy.filters.http.cors", "FilterConfig"),
            &pod("traffic.sidecar.istio.io/excludeInboundPorts: '15020'"),
            &policy("[{}]"),
            &policy("[{to: [{operation: {paths: [/admin]}}]}, {from: []}]"),
        ] {
            assert_eq!(codes(text), [""; 0], "{text}");
        }
    }

    #[test]
    fn finding_names_the_object_and_its_location() {
        let object = serde_json::json!({"apiVersion": "networking.istio.io/v1alpha3", "kind": "EnvoyFilter",
            "metadata": {"name": "no-check", "namespace": "shop"}, "spec": {"failure_mode_allow": true}});
        let [row] = gaps(&[(object, Source::new("mesh.yaml", 7))]).try_into().unwrap();
        let RuleName { kind, namespace, name, source, .. } = row.rule;
        assert_eq!((kind.as_str(), name.as_str()), ("EnvoyFilter", "no-check"));
        assert_eq!(namespace.map(String::from).as_deref(), Some("shop"));
        assert_eq!(source, Some(SourceLocation { file: "mesh.yaml".into(), line: 7 }));
    }
}
