//! Finds the secrets on this machine, and removes them from text that may be shared.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use tartan_objects::secret;

/// Keys in the agent's configuration whose values are safe to show. For all other keys, only the name is shown.
const SHOWN: [&str; 21] = [
    "node_name",
    "store",
    "peers",
    "mesh_port",
    "interface",
    "address",
    "public_address",
    "state_dir",
    "run_dir",
    "log",
    "metrics_listen",
    "flow_metrics",
    "flow_file",
    "probes",
    "cipher",
    "sleeve_port",
    "wireguard_port",
    "guards",
    "docker_socket",
    "podman_socket",
    "names",
];
/// Configuration keys whose value is the path of a file that contains a secret.
const SECRET_FILES: [&str; 2] = ["password_file", "etcd_password_file"];
/// Substrings that mark an environment variable or a configuration key as secret.
const SECRET_NAMES: [&str; 5] = ["PASSWORD", "SECRET", "TOKEN", "CREDENTIAL", "KEY"];
/// Text that replaces a removed secret.
const REMOVED: &str = "(removed)";
/// Minimum length of a secret to remove. Shorter strings would match too much unrelated text.
const MIN_SECRET_LENGTH: usize = 4;
/// Minimum length of a secret from an environment variable. It is higher, because most variables are unrelated to Tartan.
const MIN_ENV_SECRET_LENGTH: usize = 8;

/// The secrets found on this machine, longest first.
pub(crate) struct Secrets(Vec<String>);

impl Secrets {
    /// Collects secrets from the agent's configuration file, from the secret files that objects refer to, and from this
    /// process's environment.
    pub(crate) fn of(config: &Path) -> Secrets {
        let mut found = Vec::new();
        let text = fs::read_to_string(config).unwrap_or_default();
        if let Ok(table) = text.parse::<toml::Table>() {
            for (key, value) in &table {
                let value = value.as_str().unwrap_or_default();
                if SECRET_FILES.contains(&key.as_str()) {
                    found.push(fs::read_to_string(value).unwrap_or_default());
                }
                if is_secret(key) {
                    found.push(value.into());
                }
                found.extend(
                    user_infos(value).map(|(from, to)| value.get(from..to).unwrap_or_default().into()),
                );
            }
        }
        // Add the password files that objects refer to.
        let folders = fs::read_dir(secret::FOLDER).into_iter().flatten().flatten();
        let files = folders.flat_map(|folder| fs::read_dir(folder.path())).flatten().flatten();
        found.extend(files.filter_map(|file| fs::read_to_string(file.path()).ok()));
        let variables = std::env::vars_os().filter(|(name, _)| is_secret(&name.to_string_lossy()));
        let values = variables.map(|(_, value)| value.to_string_lossy().into_owned());
        found.extend(values.filter(|value| value.len() >= MIN_ENV_SECRET_LENGTH));
        // For a `user:password` pair, also remove the password where it appears alone.
        let passwords: Vec<String> =
            found.iter().filter_map(|one| Some(one.split_once(':')?.1.to_owned())).collect();
        found.extend(passwords);
        // A file may contain one password per line. Strip a byte-order mark, as the agent does.
        let lines = found.iter().flat_map(|one| one.lines());
        let bare = |one: &str| one.trim_start_matches('\u{feff}').trim().to_owned();
        let mut found: Vec<String> = lines.map(bare).collect();
        found.retain(|one| one.len() >= MIN_SECRET_LENGTH && !one.starts_with('/'));
        // Replace the longest secrets first, because one secret may contain another.
        found.sort_by_key(|one| std::cmp::Reverse(one.len()));
        found.dedup();
        Secrets(found)
    }

    /// Returns `text` with all known secrets removed, as well as the user and password of every URL.
    pub(crate) fn without(&self, text: &str) -> String {
        let mut text = without_user_infos(text);
        for secret in &self.0 {
            text = text.replace(secret, REMOVED);
            // Also remove the JSON-escaped form of the secret.
            let quoted = serde_json::Value::from(secret.as_str()).to_string();
            if let Some(inner) = quoted.get(1..quoted.len().saturating_sub(1)).filter(|inner| inner != secret)
            {
                text = text.replace(inner, REMOVED);
            }
        }
        text
    }
}

/// Returns the agent's configuration for display. Only the keys in [`SHOWN`] include their values.
///
/// # Errors
/// Fails if the file cannot be read or is not valid TOML. An invalid file is not shown, because it may contain secrets
/// anywhere.
pub(crate) fn configuration(path: &Path) -> Result<String> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let table = text.parse::<toml::Table>();
    // Drop the parse error, because it would quote the file's contents.
    let table = table
        .ok()
        .with_context(|| format!("{} is not valid TOML; its contents are omitted", path.display()))?;
    let line = |(key, value): (&String, &toml::Value)| {
        if SHOWN.contains(&key.as_str()) {
            format!("{key} = {value}\n")
        } else {
            format!("# {key} is set; its value is omitted\n")
        }
    };
    Ok(table.iter().map(line).collect())
}

fn is_secret(name: &str) -> bool {
    let name = name.to_uppercase();
    SECRET_NAMES.iter().any(|part| name.contains(part)) && !name.ends_with("_FILE")
}

fn without_user_infos(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut done = 0;
    for (from, to) in user_infos(text) {
        out.push_str(text.get(done..from).unwrap_or_default());
        out.push_str(REMOVED);
        done = to;
    }
    out.push_str(text.get(done..).unwrap_or_default());
    out
}

/// Returns the byte range of the user and password in each URL in `text`: from `://` to the URL's last `@` (RFC 3986, section
/// 3.2). In a comma-separated list of hosts, the range extends to the credentials of the last host that has any.
fn user_infos(text: &str) -> impl Iterator<Item = (usize, usize)> {
    let starts = text.match_indices("://").map(|(place, mark)| place + mark.len());
    starts.flat_map(|start| {
        let rest = text.get(start..).unwrap_or_default();
        let end = rest.find(|c: char| c.is_whitespace() || "\"'<>`|".contains(c)).unwrap_or(rest.len());
        let authority = rest.get(..end).unwrap_or_default();
        // A password may contain a slash that is not escaped as %2F, so treat everything up to the last `@` as credentials.
        authority.rfind('@').map(|at| (start, start + at)).filter(|(from, to)| from < to)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_credentials_are_removed_from_urls() {
        let cases = [
            ("store etcd://user:pw@host:2379,b: down", "store etcd://(removed)@host:2379,b: down"),
            ("\"https://a:b/c@d@host/x\" y@z", "\"https://(removed)@host/x\" y@z"),
            ("sqlite:///var/lib/tartan.db and a@b", "sqlite:///var/lib/tartan.db and a@b"),
            ("etcd://u:p@a,v:q@b/x", "etcd://(removed)@b/x"),
            ("://", "://"),
        ];
        for (text, clean) in cases {
            assert_eq!(without_user_infos(text), clean);
        }
    }

    #[test]
    fn only_keys_that_are_known_to_hold_no_secret_are_shown() {
        let folder = tempfile::tempdir().unwrap();
        let (config, password) = (folder.path().join("t.toml"), folder.path().join("password"));
        fs::write(&password, "\u{feff}planted-in-a-file\r\n").unwrap();
        let text = format!(
            "node_name = \"n1\"\nstore = \"etcd://user:planted-in-url@host\"\netcd_password_file = {password:?}\netcd_password = \"planted-in-key\"\n"
        );
        fs::write(&config, text).unwrap();
        let secrets = Secrets::of(&config);
        let shown = secrets.without(&configuration(&config).unwrap());
        assert!(shown.contains("node_name = \"n1\"") && shown.contains("etcd://(removed)@host"), "{shown}");
        assert!(shown.contains("# etcd_password is set") && !shown.contains("planted"), "{shown}");
        let log = secrets.without("used planted-in-a-file, planted-in-url and planted-in-key");
        assert_eq!(log, "used (removed), (removed) and (removed)");
        fs::write(&config, "planted = [").unwrap();
        assert!(!format!("{:#}", configuration(&config).unwrap_err()).contains("planted"));
    }
}
