//! The labels that a node publishes, in a form that takes little memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};

/// A node's labels, sorted by key. Most keys and values are the same on thousands of nodes, which can share them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<String, String>")]
pub struct NodeLabels(Box<[(Arc<str>, Arc<str>)]>);

impl NodeLabels {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn to_map(&self) -> BTreeMap<String, String> {
        self.0.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
    }

    /// Replaces the keys and values that another node also has by that node's copies.
    pub fn share_with(&mut self, other: &NodeLabels) {
        for (key, value) in &mut self.0 {
            let found = other.0.binary_search_by(|(other_key, _)| other_key.cmp(key));
            let Some((other_key, other_value)) = found.ok().and_then(|at| other.0.get(at)) else { continue };
            *key = other_key.clone();
            if value == other_value {
                *value = other_value.clone();
            }
        }
    }
}

impl From<BTreeMap<String, String>> for NodeLabels {
    fn from(labels: BTreeMap<String, String>) -> NodeLabels {
        NodeLabels(labels.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
    }
}

impl Serialize for NodeLabels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sharing_saves_memory_and_changes_no_label() {
        let text = r#"{"host":"n1","os":"linux","rack":"r1"}"#;
        let mut labels: NodeLabels = serde_json::from_str(text).unwrap();
        let other: NodeLabels = serde_json::from_str(r#"{"os":"linux","host":"n2"}"#).unwrap();
        labels.share_with(&other);
        assert_eq!(serde_json::to_string(&labels).unwrap(), text);
        let users: Vec<_> = other.0.iter().map(|(key, value)| [key, value].map(Arc::strong_count)).collect();
        assert_eq!(users, [[2, 1], [2, 2]]);
    }
}
