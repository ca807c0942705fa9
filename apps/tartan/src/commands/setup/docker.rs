//! Edits the `dns` list in Docker's `daemon.json`, so that containers query the node's DNS server first.

use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};
use tartan_api::docker::DAEMON_CONFIG;

/// Files that list the host's DNS resolvers, in the order in which they are tried. The first may list only a loopback stub,
/// which containers cannot reach. The second lists that stub's upstream servers (systemd-resolved(8)).
const RESOLVERS: [&str; 2] = ["etc/resolv.conf", "run/systemd/resolve/resolv.conf"];

/// The contents of Docker's `daemon.json`.
pub(crate) struct DaemonConfig {
    path: PathBuf,
    keys: Map<String, Value>,
    /// The host's DNS resolvers, without loopback addresses, which containers cannot reach.
    resolvers: Vec<String>,
}

impl DaemonConfig {
    /// Reads `daemon.json` under `root`. A missing file is treated as empty.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is not a JSON object.
    pub(crate) fn read(root: &Path) -> Result<DaemonConfig> {
        let path = root.join(DAEMON_CONFIG);
        let keys = match fs::read(&path) {
            Ok(text) => serde_json::from_slice(&text)
                .with_context(|| format!("{} is not a JSON object", path.display()))?,
            Err(error) if error.kind() == ErrorKind::NotFound => Map::new(),
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        Ok(DaemonConfig { path, keys, resolvers: resolvers(root) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns true if `server` is in the `dns` list.
    pub(crate) fn names(&self, server: IpAddr) -> bool {
        self.servers().contains(&server.to_string())
    }

    /// Puts `server` first in the `dns` list, followed by the servers that containers use now. These remain as a fallback, so
    /// that name resolution works while the agent is down.
    pub(crate) fn add(&mut self, server: IpAddr) {
        let others = Some(self.servers()).filter(|servers| !servers.is_empty());
        let others = others.unwrap_or_else(|| self.resolvers.clone());
        let servers: Vec<String> = [server.to_string()].into_iter().chain(others).collect();
        self.keys.insert("dns".into(), json!(servers));
    }

    /// Removes `server` from the `dns` list. Removes the whole list if only the host's resolvers remain, because Docker uses
    /// those by default.
    pub(crate) fn remove(&mut self, server: IpAddr) {
        let mut servers = self.servers();
        servers.retain(|other| *other != server.to_string());
        if servers.is_empty() || servers == self.resolvers {
            self.keys.remove("dns");
        } else {
            self.keys.insert("dns".into(), json!(servers));
        }
    }

    /// Writes `daemon.json`. If the configuration is empty, deletes the file instead, unless it is a symlink.
    ///
    /// # Errors
    /// Fails if the file cannot be written or deleted.
    pub(crate) fn write(&self) -> Result<()> {
        let written = if self.keys.is_empty() && !self.path.is_symlink() {
            fs::remove_file(&self.path)
        } else {
            tartan_files::rewrite(&self.path, format!("{:#}\n", json!(self.keys)).as_bytes())
        };
        written.with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Returns the `"dns": [...]` entry as it would appear in the file.
    pub(super) fn dns(&self) -> String {
        format!("\"dns\": {}", json!(self.servers()))
    }

    fn servers(&self) -> Vec<String> {
        let servers = self.keys.get("dns").and_then(Value::as_array).into_iter().flatten();
        servers.filter_map(Value::as_str).map(str::to_owned).collect()
    }
}

/// Returns true if the running dockerd was started with `--dns`. Docker refuses to start if both that flag and the `dns` key
/// are set.
pub(super) fn has_flag(root: &Path) -> bool {
    let pid = fs::read_to_string(root.join("run/docker.pid")).unwrap_or_default();
    let words = fs::read(root.join("proc").join(pid.trim()).join("cmdline")).unwrap_or_default();
    words.split(|byte| *byte == 0).any(|word| word == b"--dns" || word.starts_with(b"--dns="))
}

fn resolvers(root: &Path) -> Vec<String> {
    let read = |file: &str| -> Vec<String> {
        let text = fs::read_to_string(root.join(file)).unwrap_or_default();
        let named = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
        let addresses = named.filter_map(|address| address.trim().parse::<IpAddr>().ok());
        addresses.filter(|address| !address.is_loopback()).map(|address| address.to_string()).collect()
    };
    RESOLVERS.into_iter().map(read).find(|servers| !servers.is_empty()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: &str = "169.254.1.53";

    fn write(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn changed(root: &Path, change: fn(&mut DaemonConfig, IpAddr)) -> Value {
        let mut config = DaemonConfig::read(root).unwrap();
        change(&mut config, SERVER.parse().unwrap());
        config.write().unwrap();
        fs::read(root.join(DAEMON_CONFIG)).map_or(Value::Null, |text| serde_json::from_slice(&text).unwrap())
    }

    #[test]
    fn node_dns_server_is_added_first_and_removed_cleanly() {
        let root = tempfile::tempdir().unwrap();
        write(root.path(), RESOLVERS[0], "# a stub\nnameserver 127.0.0.53\noptions edns0\n");
        write(root.path(), RESOLVERS[1], "nameserver 192.0.2.1\nnameserver 2001:db8::1\n");
        let usual = json!({"dns": [SERVER, "192.0.2.1", "2001:db8::1"]});
        assert_eq!(changed(root.path(), DaemonConfig::add), usual);
        assert!(DaemonConfig::read(root.path()).unwrap().names(SERVER.parse().unwrap()));
        assert_eq!(changed(root.path(), DaemonConfig::remove), Value::Null);
        // Settings that the user wrote are preserved.
        write(root.path(), DAEMON_CONFIG, r#"{"live-restore": true, "dns": ["198.51.100.1"]}"#);
        let added = json!({"live-restore": true, "dns": [SERVER, "198.51.100.1"]});
        assert_eq!(changed(root.path(), DaemonConfig::add), added);
        let own = json!({"live-restore": true, "dns": ["198.51.100.1"]});
        assert_eq!(changed(root.path(), DaemonConfig::remove), own);
        write(root.path(), DAEMON_CONFIG, "{live-restore}");
        assert!(DaemonConfig::read(root.path()).is_err());
    }

    #[test]
    fn dns_flag_of_running_dockerd_is_detected() {
        let root = tempfile::tempdir().unwrap();
        assert!(!has_flag(root.path()));
        write(root.path(), "run/docker.pid", "77\n");
        write(root.path(), "proc/77/cmdline", "/usr/sbin/dockerd\0--dns-opt=edns0\0");
        assert!(!has_flag(root.path()));
        write(root.path(), "proc/77/cmdline", "/usr/sbin/dockerd\0--dns\x00192.0.2.1\0");
        assert!(has_flag(root.path()));
    }
}
