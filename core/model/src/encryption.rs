//! The settings `encryption` and `authentication` of a network.

use serde::{Deserialize, Serialize};

use crate::NotServed;

/// Whether traffic between nodes is encrypted. Values are ordered by strictness; with several networks the strictest applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", try_from = "Written")]
pub enum Encryption {
    /// Traffic is not encrypted.
    #[default]
    Off,
    /// Traffic is encrypted with peers that support it, and sent unencrypted to other peers.
    Preferred,
    /// Traffic that cannot be encrypted is dropped.
    Required,
}

/// How nodes prove their identity to each other before they encrypt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Authentication {
    /// By a password that all nodes share.
    #[default]
    Password,
    /// By the public key that each node publishes in the store.
    NodeKeys,
}

impl Authentication {
    /// Returns the cluster's authentication mode, given the setting of each network. Networks without a setting are ignored.
    /// `Password` wins if the networks disagree.
    pub fn of_cluster(networks: impl IntoIterator<Item = Option<Authentication>>) -> Authentication {
        networks.into_iter().flatten().min_by_key(|it| *it != Authentication::Password).unwrap_or_default()
    }
}

/// The raw value of `encryption`. It can be a boolean, because YAML 1.1 (yaml.org/type/bool.html) and kubectl parse an unquoted
/// `off` as false.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected off, preferred or required")]
enum Written {
    Flag(bool),
    Word(String),
}

impl TryFrom<Written> for Encryption {
    type Error = NotServed;
    fn try_from(written: Written) -> Result<Encryption, NotServed> {
        let word = match &written {
            Written::Flag(false) => "off",
            Written::Flag(true) => "true",
            Written::Word(word) => word,
        };
        match word {
            "off" => Ok(Encryption::Off),
            "preferred" => Ok(Encryption::Preferred),
            "required" => Ok(Encryption::Required),
            _ => Err(NotServed::new("encryption", word, "off, preferred or required")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_cluster_uses_node_keys_only_if_a_network_asks_for_them_and_none_for_a_password() {
        let [password, keys] = [Authentication::Password, Authentication::NodeKeys];
        assert_eq!(Authentication::of_cluster([None, None]), password);
        assert_eq!(Authentication::of_cluster([None, Some(keys)]), keys);
        assert_eq!(Authentication::of_cluster([Some(keys), Some(password), None]), password);
    }

    #[test]
    fn boolean_false_parses_as_off() {
        for (written, is) in [
            (json!("off"), Some(Encryption::Off)),
            (json!(false), Some(Encryption::Off)),
            (json!("preferred"), Some(Encryption::Preferred)),
            (json!("required"), Some(Encryption::Required)),
            (json!(true), None),
            (json!("on"), None),
        ] {
            assert_eq!(serde_json::from_value(written.clone()).ok(), is, "{written}");
        }
        assert!(Encryption::Off < Encryption::Preferred && Encryption::Preferred < Encryption::Required);
    }
}
