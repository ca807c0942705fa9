//! References from objects to passwords. Each node reads the passwords from local files.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tartan_model::Name;
use thiserror::Error;

/// The directory with the password files on each node. A file's path within it is `NAME/KEY`.
pub const FOLDER: &str = "/etc/tartan/secrets";
/// The file with the cluster's password, which nodes use for key exchange. It is the key `password` of the Secret
/// `encryption`.
pub const CLUSTER_PASSWORD: &str = "/etc/tartan/secrets/encryption/password";

/// A reference to a password, in the format of Calico's BGPPeer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PasswordSource {
    pub secret_key_ref: SecretKeyRef,
}

/// A reference to one key of a Secret.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretKeyRef {
    pub name: Name,
    pub key: SecretKey,
}

impl SecretKeyRef {
    /// Returns the path of the value's file in a directory of Secrets. The names are validated, so the path cannot
    /// escape that directory.
    pub fn path(&self, folder: &Path) -> PathBuf {
        folder.join(self.name.as_str()).join(&self.key.0)
    }
}

/// The name of a key in a Secret, validated by Kubernetes' rules.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SecretKey(String);

/// The error for a string that is not a valid Secret key.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "{0:?} is not a valid Secret key: use at most 253 letters, digits, '-', '_' and '.', and not two dots at \
     the beginning"
)]
pub struct SecretKeyError(String);

impl TryFrom<String> for SecretKey {
    type Error = SecretKeyError;
    fn try_from(text: String) -> Result<Self, SecretKeyError> {
        // IsConfigMapKey in k8s.io/apimachinery/pkg/util/validation.
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let is_path = text == "." || text.starts_with("..");
        if text.is_empty() || text.len() > 253 || is_path || !text.chars().all(is_allowed) {
            return Err(SecretKeyError(text.chars().take(40).collect()));
        }
        Ok(SecretKey(text))
    }
}

impl From<SecretKey> for String {
    fn from(key: SecretKey) -> String {
        key.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(name: &str, key: &str) -> Option<PathBuf> {
        let text = serde_json::json!({"secretKeyRef": {"name": name, "key": key}}).to_string();
        let source: PasswordSource = serde_json::from_str(&text).ok()?;
        Some(source.secret_key_ref.path(Path::new(FOLDER)))
    }

    #[test]
    fn secret_names_cannot_escape_the_directory() {
        assert_eq!(path("bgp", "r1.example_A"), Some("/etc/tartan/secrets/bgp/r1.example_A".into()));
        let long = "x".repeat(254);
        for (name, key) in [
            ("..", "r1"),
            ("", "r1"),
            ("/etc", "shadow"),
            ("a/../..", "r1"),
            ("bgp", ".."),
            ("bgp", "."),
            ("bgp", "..data"),
            ("bgp", "../r1"),
            ("bgp", "/etc/shadow"),
            ("bgp", "a\0"),
            ("bgp", ""),
            ("bgp", long.as_str()),
        ] {
            assert_eq!(path(name, key), None, "{name:?} {key:?}");
        }
    }
}
