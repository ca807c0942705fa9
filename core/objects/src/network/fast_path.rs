//! The setting `spec.fastPath` of a ClusterNetwork.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tartan_model::NotServed;

/// Whether nodes forward established flows through their flow cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", try_from = "Written")]
pub enum FastPath {
    /// Each node uses the flow cache if it can.
    Auto,
    /// All packets take the kernel's normal forwarding path. This is the default for a network that was stored without
    /// the setting.
    #[default]
    Off,
}

/// YAML 1.1 reads a bare `off` as a boolean (yaml.org/type/bool.html), and so does kubectl.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected auto or off")]
enum Written {
    Flag(bool),
    Word(String),
}

impl TryFrom<Written> for FastPath {
    type Error = NotServed;
    fn try_from(written: Written) -> Result<FastPath, NotServed> {
        match written {
            Written::Flag(false) => Ok(FastPath::Off),
            Written::Flag(true) => "true".parse(),
            Written::Word(word) => word.parse(),
        }
    }
}

impl FromStr for FastPath {
    type Err = NotServed;
    fn from_str(word: &str) -> Result<FastPath, NotServed> {
        match word {
            "auto" => Ok(FastPath::Auto),
            "off" => Ok(FastPath::Off),
            _ => Err(NotServed::new("fastPath", word, "auto or off")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::network::ClusterNetwork;

    fn network(spec: Value) -> ClusterNetwork {
        let object = json!({
            "apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork", "metadata": {"name": "default"}, "spec": spec,
        });
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn only_new_networks_get_the_fast_path_by_default() {
        let (auto, off) = (json!({"fastPath": "auto"}), json!({"fastPath": false}));
        for (written, stored, expected) in [
            (json!({}), None, FastPath::Auto),
            (off.clone(), None, FastPath::Off),
            (json!({}), Some(json!({})), FastPath::Off),
            (json!({}), Some(off), FastPath::Off),
            (json!({}), Some(auto.clone()), FastPath::Auto),
            (auto, Some(json!({})), FastPath::Auto),
        ] {
            let mut applied = network(written.clone());
            applied.record_defaults(stored.clone().map(network).as_ref());
            assert_eq!(applied.resolve().unwrap().fast_path, expected, "{written} over {stored:?}");
        }
    }

    #[test]
    fn only_new_networks_get_the_flow_log_by_default() {
        let on = json!({"flowLog": true});
        for (stored, expected) in [(None, true), (Some(json!({})), false), (Some(on), true)] {
            let mut applied = network(json!({}));
            applied.record_defaults(stored.clone().map(network).as_ref());
            assert_eq!(applied.resolve().unwrap().flow_log, expected, "over {stored:?}");
        }
    }

    #[test]
    fn other_values_are_refused() {
        for value in [json!(true), json!("on"), json!(1)] {
            let error = serde_json::from_value::<FastPath>(value).unwrap_err().to_string();
            assert!(error.contains("auto or off"), "{error}");
        }
    }
}
