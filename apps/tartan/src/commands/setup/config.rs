//! Edits the agent's configuration file line by line, so that comments and other keys are preserved.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Deserialize;
use tartan_objects::secret;
use toml_edit::{DocumentMut, Item, TomlError};

use crate::args::{CONFIG, SetupPaths};
use crate::client::target::Shared;
use crate::commands::mesh;
use crate::input::usage::Usage;

/// The agent's configuration file, with the contents that it had when it was read.
pub(super) struct AgentConfig {
    path: PathBuf,
    text: String,
}

/// The configuration file before a change, used to undo it. `text` is `None` if the file was missing or empty.
pub(super) struct PreviousConfig<'a> {
    path: &'a Path,
    text: Option<&'a str>,
}

/// The configuration keys that `tartan init` and `tartan join` read.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Keys {
    pub(super) store: Option<String>,
    pub(super) interface: Option<toml::Value>,
    etcd_ca: Option<PathBuf>,
    etcd_user: Option<String>,
    password_file: Option<PathBuf>,
}

impl AgentConfig {
    pub(super) fn find(shared: &Shared, places: &SetupPaths) -> Result<AgentConfig> {
        let named = places.config.clone().or(shared.lab_file("tartand.toml")?);
        let path = named.unwrap_or_else(|| CONFIG.into());
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        Ok(AgentConfig { path, text })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Sets keys to string values and writes the file. Returns the previous contents, or `None` if the file already has these
    /// values.
    pub(super) fn set(&self, keys: &[(&str, &str)]) -> Result<Option<PreviousConfig<'_>>> {
        let text = with_keys(&self.text, keys)
            .map_err(|error| Usage(format!("{}: {error}", self.path.display())))?;
        if text == self.text {
            return Ok(None);
        }
        write(&self.path, &text)?;
        let is_new = self.text.is_empty();
        Ok(Some(PreviousConfig { path: &self.path, text: (!is_new).then_some(self.text.as_str()) }))
    }

    /// Restores the contents that the file had when it was read.
    pub(super) fn restore(&self) -> Result<()> {
        write(&self.path, &self.text)
    }

    /// Writes etcd's CA certificate next to the configuration file, and returns its path. Never overwrites another cluster's
    /// certificate, because the agent needs it again if the join fails.
    pub(super) fn write_authority(&self, text: &str) -> Result<PathBuf> {
        let lines = text.as_bytes().chunks(64).map(|line| String::from_utf8_lossy(line) + "\n");
        let pem =
            format!("-----BEGIN CERTIFICATE-----\n{}-----END CERTIFICATE-----\n", lines.collect::<String>());
        let is_of_other =
            |path: &Path| path.exists() && !fs::read(path).is_ok_and(|old| old == pem.as_bytes());
        let (mut path, mut number) = (self.path.with_file_name("etcd-ca.pem"), 1_u32);
        while is_of_other(&path) {
            number += 1;
            path = self.path.with_file_name(format!("etcd-ca-{number}.pem"));
        }
        write(&path, &pem)?;
        Ok(path)
    }

    /// Parses the keys that setup needs from the file.
    pub(super) fn keys(&self) -> Result<Keys, Usage> {
        toml::from_str(&self.text)
            .map_err(|error| Usage(format!("{}: {}", self.path.display(), error.message())))
    }

    /// Returns the path of the password file for encryption between nodes.
    pub(super) fn password_file(&self) -> Result<PathBuf> {
        Ok(self.keys()?.password_file.unwrap_or_else(|| secret::CLUSTER_PASSWORD.into()))
    }

    /// Generates the password for encryption between nodes, unless the file already exists. Returns the file's path if it was
    /// created.
    pub(super) fn make_password(&self) -> Result<Option<PathBuf>> {
        let file = self.password_file()?;
        if file.exists() {
            return Ok(None);
        }
        mesh::password(Some(file.clone()), false)?;
        Ok(Some(file))
    }

    /// Returns the command that joins another machine to the cluster.
    pub(super) fn join_command(&self) -> Result<String> {
        let keys = self.keys()?;
        let Some(store) = keys.store.filter(|store| !store.starts_with("sqlite:")) else {
            let what = "this cluster's store supports one machine only; use etcd: tartan init --store \
             etcd://HOST, or a mesh: tartan init --store gossip";
            return Err(Usage(what.into()).into());
        };
        let mut command = format!("tartan join {store}");
        if let Some(user) = keys.etcd_user {
            command += &format!(" --etcd-user {user}");
        }
        if let Some(path) = keys.etcd_ca {
            let text =
                fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
            command += &format!(
                " --etcd-ca-text {}",
                certificate(&text).with_context(|| {
                    format!(
                        "{} is not a single certificate: copy the file to the new machine, and set etcd_ca there",
                        path.display()
                    )
                })?
            );
        }
        Ok(command)
    }
}

impl PreviousConfig<'_> {
    pub(super) fn put_back(&self) -> Result<()> {
        match self.text {
            Some(text) => write(self.path, text),
            None => {
                fs::remove_file(self.path).with_context(|| format!("cannot remove {}", self.path.display()))
            }
        }
    }
}

/// Returns the base64 body of a PEM certificate without whitespace, or `None` unless `pem` has exactly one certificate.
fn certificate(pem: &str) -> Option<String> {
    let (_, rest) = pem.split_once("-----BEGIN CERTIFICATE-----")?;
    let (text, rest) = rest.split_once("-----END CERTIFICATE-----")?;
    (!rest.contains("-----BEGIN")).then(|| text.split_whitespace().collect())
}

/// Returns the TOML text with the keys set to these values. Everything else stays as it was written.
fn with_keys(text: &str, keys: &[(&str, &str)]) -> Result<String, TomlError> {
    let mut document: DocumentMut = text.parse()?;
    for (key, value) in keys {
        let item = document.entry(key).or_insert(Item::None);
        if item.as_str() != Some(value) {
            *item = toml_edit::value(*value);
        }
    }
    Ok(document.to_string())
}

fn write(path: &Path, text: &str) -> Result<()> {
    tartan_files::rewrite(path, text.as_bytes()).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_key(text: &str, key: &str, value: &str) -> String {
        with_keys(text, &[(key, value)]).unwrap()
    }

    #[test]
    fn a_list_of_several_lines_is_replaced_whole() {
        let text = "peers = [\n  \"a\",\n  \"b\",\n]\nlog = \"debug\"\n";
        assert_eq!(with_key(text, "peers", "c"), "peers = \"c\"\nlog = \"debug\"\n");
    }

    #[test]
    fn a_key_is_set_and_everything_else_stays() {
        let text = "# where\nstore = \"sqlite:///x\"  # old\nlog = \"debug\"\n";
        assert_eq!(with_key(text, "store", "etcd://a"), "# where\nstore = \"etcd://a\"\nlog = \"debug\"\n");
        assert_eq!(with_key("", "store", "a\"b"), "store = 'a\"b'\n");
        assert_eq!(with_key("a = 1\n[b]\nstore = 2\n", "c", "d"), "a = 1\nc = \"d\"\n[b]\nstore = 2\n");
    }

    #[test]
    fn another_clusters_certificate_is_not_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let config = AgentConfig { path: folder.path().join("tartand.toml"), text: String::new() };
        let name = |text: &str| config.write_authority(text).unwrap().display().to_string();
        let [first, second, again] = ["a", "b", "a"].map(name);
        assert!(first.ends_with("/etcd-ca.pem") && second.ends_with("/etcd-ca-2.pem"), "{first} {second}");
        assert_eq!(again, first);
    }

    #[test]
    fn join_command_contains_no_password() {
        let folder = tempfile::tempdir().unwrap();
        let authority = folder.path().join("ca.pem");
        fs::write(&authority, "-----BEGIN CERTIFICATE-----\nabc\ndef=\n-----END CERTIFICATE-----\n").unwrap();
        let password = folder.path().join("password");
        fs::write(&password, "secret").unwrap();
        let text = format!("etcd_ca = {authority:?}\netcd_password_file = {password:?}\n");
        let text = text + "store = \"etcd://a,b\"\netcd_user = \"t\"\n";
        let config = AgentConfig { path: folder.path().join("tartand.toml"), text };
        let line = "tartan join etcd://a,b --etcd-user t --etcd-ca-text abcdef=";
        assert_eq!(config.join_command().unwrap(), line);
    }

    #[test]
    fn certificate_is_extracted_without_whitespace() {
        let pem = "x\n-----BEGIN CERTIFICATE-----\nabc\ndef=\n-----END CERTIFICATE-----\n";
        assert_eq!(certificate(pem).as_deref(), Some("abcdef="));
        assert_eq!(certificate(&pem.repeat(2)), None);
    }
}
