//! The setting `spec.fastPath` of a ClusterNetwork.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tartan_model::NotServed;

/// Whether nodes forward established flows through their flow cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", try_from = "Written")]
pub enum FastPath {
    /// Each node uses the flow cache if it can.
    Auto,
    /// All packets take the kernel's normal forwarding path.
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
    use serde_json::json;

    use super::*;

    #[test]
    fn other_values_are_refused() {
        for value in [json!(true), json!("on"), json!(1)] {
            let error = serde_json::from_value::<FastPath>(value).unwrap_err().to_string();
            assert!(error.contains("auto or off"), "{error}");
        }
    }
}
