//! Generates the schema of the Helm chart's values from the definition of a ClusterNetwork. Without a schema, Helm accepts any
//! key: it would ignore `--set preset=canal` and install a network that enforces no policies.

use serde_json::{Value, json};
use tartan_docs::assert_generated_file;

use super::schemas::schemas;
use super::values::{MAX_SECRET, OBSOLETE_KEY, defaults};

/// Returns a schema that refuses unknown keys at any depth, without the keywords that only Kubernetes knows.
fn closed(mut schema: Value) -> Value {
    let keywords = schema.as_object_mut().unwrap();
    keywords.retain(|word, _| {
        !word.starts_with("x-") && !["format", "description", "anyOf"].contains(&word.as_str())
    });
    if let Some(items) = keywords.get_mut("items") {
        *items = closed(items.take());
    }
    if let Some(Value::Object(properties)) = keywords.get_mut("properties") {
        properties.values_mut().for_each(|property| *property = closed(property.take()));
        keywords.insert("additionalProperties".into(), false.into());
    }
    schema
}

fn values_schema() -> Value {
    let mut network = closed(schemas()["tartan.dev/ClusterNetwork"]["properties"]["spec"].clone());
    network["properties"]["mtu"] =
        json!({"anyOf": [{"const": "auto"}, {"type": "integer", "minimum": 576, "maximum": 65535}]});
    let port = json!({"type": "integer", "minimum": 1, "maximum": 65535});
    let directory = json!({"type": "string", "pattern": "^/"});
    json!({
        "$comment": "`cargo xtask bless` generates this file.",
        "type": "object",
        "additionalProperties": false,
        "properties": {
            "image": {"type": "string", "minLength": 1},
            "interface": {"type": "string"},
            "secrets": {"type": "array", "uniqueItems": true, "items": {"type": "string", "maxLength": MAX_SECRET}},
            "changeFeed": {"type": "boolean"},
            "metrics": {"type": "boolean"},
            "flowMetrics": {"type": "boolean"},
            "flowFile": {"type": "boolean"},
            "imagePullSecrets": {"type": "array", "items": {"type": ["string", "object"]}},
            "cniBinDir": directory,
            "cniConfDir": directory,
            "apiServerHost": {"type": "string", "pattern": "^[-.:0-9A-Za-z]*$"},
            "apiServerPort": port,
            "kubeletConfigDir": directory,
            "nodePortAddresses": {"type": "string"},
            "externalIpRanges": {"type": "string"},
            "healthPort": port,
            "metricsPort": port,
            "sleevePort": port,
            "wireguardPort": port,
            "admissionPolicy": {"type": ["boolean", "null"]},
            "loadBalancers": {"type": "boolean"},
            "arpRateLimit": {"type": ["integer", "null"], "minimum": 1, "maximum": 65_535},
            "log": {"enum": ["error", "warn", "info", "debug", "trace", null]},
            "guards": {"enum": ["bpf", "nftables", null]},
            "cipher": {"enum": ["aes-256-gcm", "chacha20-poly1305", "secretbox", null]},
            "probes": {"type": ["boolean", "null"]},
            "installerTtlSeconds": {"type": "integer", "minimum": -1},
            "resources": {"type": "object"},
            "tolerations": {"type": "array", "items": {"type": "object"}},
            "network": network,
            OBSOLETE_KEY: {},
            // A parent chart passes these keys to its dependencies.
            "global": {},
            "enabled": {},
        },
    })
}

#[test]
fn the_chart_has_the_schema_of_its_values() {
    let schema = values_schema();
    assert!(defaults().unwrap().keys().all(|key| schema["properties"].get(key).is_some()));
    let text = serde_json::to_string_pretty(&schema).unwrap() + "\n";
    assert_generated_file("deploy/chart/values.schema.json", &text);
}
