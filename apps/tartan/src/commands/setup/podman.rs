//! Configures podman. From release 4.4, podman supports netavark plugins instead of CNI, so setup defines a podman network
//! `tartan` that uses Tartan's plugin.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use tartan_api::netavark::{FILE, network_file};
use toml::Table;

use super::runtime;
use crate::client::subprocess;
use crate::input::prompt::Prompt;

/// Directory of podman's network definitions, relative to the root.
pub(crate) const NETWORKS: &str = "etc/containers/networks";
/// The podman configuration key for plugin directories. If the podman binary does not contain this string, it does not support
/// plugins.
const KEY: &[u8] = b"netavark_plugin_dirs";
/// podman's configuration files. The last file that sets a key wins (containers.conf(5)). The files in [`MORE_CONFIGS`] are
/// read after these.
const CONFIGS: [&str; 2] = ["usr/share/containers/containers.conf", "etc/containers/containers.conf"];
const MORE_CONFIGS: &str = "etc/containers/containers.conf.d";
/// File in which podman records the network backend that it chose on its first run. podman prefers netavark to CNI if netavark
/// is installed (containers/common, `libnetwork/network/interface.go`).
const DEFAULT_BACKEND_FILE: &str = "var/lib/containers/storage/defaultNetworkBackend";
const NETAVARK: [&str; 2] = ["usr/lib/podman/netavark", "usr/libexec/podman/netavark"];

/// Writes the podman network definition that uses Tartan's plugin. Returns its path, or `None` if the file already exists or
/// podman does not support plugins.
pub(super) fn describe(root: &Path, network: &str, socket: &Path) -> Result<Option<PathBuf>> {
    let path = root.join(NETWORKS).join(FILE);
    if path.exists() || !supports_plugins(root) {
        return Ok(None);
    }
    fs::create_dir_all(root.join(NETWORKS))
        .and_then(|()| fs::write(&path, network_file(network, socket)))
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(Some(path))
}

pub(super) const SOCKET_ENABLED: &str =
    "podman.socket was enabled, because the agent reads containers' labels through it";

/// Enables podman's API socket, unless it exists or systemd does not run. Returns true if it did.
///
/// # Errors
/// Fails if the user declines, or if `systemctl` fails.
pub(super) fn enable_socket(root: &Path, prompt: Prompt) -> Result<bool> {
    if root.join("run/podman/podman.sock").exists() || !root.join("run/systemd/system").exists() {
        return Ok(false);
    }
    let failure = "cannot enable podman.socket, so policies would miss the labels of podman's containers; repair it, and run \
                   this command again";
    let question =
        "Network policies need the labels of podman's containers, so podman.socket will be enabled.";
    anyhow::ensure!(
        prompt.confirm(|| Some(question.into())).is_ok(),
        "podman.socket stays disabled, so the setup is incomplete"
    );
    let mut enable = Command::new("systemctl");
    subprocess::output(enable.args(["enable", "--now", "podman.socket"]), &[], "systemctl")
        .context(failure)?;
    Ok(true)
}

/// Returns a warning if podman supports no plugins and does not use CNI. The user must switch the backend manually, because
/// podman then no longer sees the networks of its previous backend.
pub(super) fn warning(root: &Path) -> Option<String> {
    let has_no_way = !supports_plugins(root) && !uses_cni(root);
    has_no_way.then(|| {
        format!(
            "this podman version supports Tartan only through CNI, but uses netavark: set network_backend = \
             \"cni\" under [network] in /{MORE_CONFIGS}/tartan.conf; podman will then no longer see its netavark \
             networks"
        )
    })
}

fn uses_cni(root: &Path) -> bool {
    match configured_backend(root).or_else(|| fs::read_to_string(root.join(DEFAULT_BACKEND_FILE)).ok()) {
        Some(backend) => backend == "cni",
        None => !NETAVARK.iter().any(|program| root.join(program).exists()),
    }
}

fn configured_backend(root: &Path) -> Option<String> {
    let more = fs::read_dir(root.join(MORE_CONFIGS)).into_iter().flatten().flatten();
    let mut more: Vec<PathBuf> = more.map(|entry| entry.path()).collect();
    more.sort();
    let files = CONFIGS.map(|file| root.join(file)).into_iter().chain(more);
    let tables = files.filter_map(|file| fs::read_to_string(file).ok()?.parse::<Table>().ok());
    let backend = |table: Table| Some(table.get("network")?.get("network_backend")?.as_str()?.to_owned());
    tables.filter_map(backend).rfind(|backend| !backend.is_empty())
}

fn supports_plugins(root: &Path) -> bool {
    let program = runtime::program(root, "podman").and_then(|path| fs::read(path).ok());
    program.is_some_and(|bytes| bytes.windows(KEY.len()).any(|part| part == KEY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_is_written_only_if_podman_supports_plugins() {
        let root = tempfile::tempdir().unwrap();
        let describe = || describe(root.path(), "blue", Path::new("/s")).unwrap();
        assert_eq!(describe(), None);
        let program = root.path().join("usr/bin/podman");
        fs::create_dir_all(program.parent().unwrap()).unwrap();
        fs::write(&program, "cni_plugin_dirs").unwrap();
        assert_eq!(describe(), None);
        fs::write(&program, "\0toml:\"netavark_plugin_dirs,omitempty\"\0").unwrap();
        let file = root.path().join("etc/containers/networks/tartan.json");
        assert_eq!(describe(), Some(file.clone()));
        assert_eq!(fs::read_to_string(file).unwrap(), network_file("blue", Path::new("/s")));
        // An existing file is not overwritten, because the user may have edited it.
        assert_eq!(describe(), None);
    }

    #[test]
    fn a_podman_without_plugins_has_to_use_cni() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let is_warned = || warning(root.path()).is_some();
        write("usr/bin/podman", "cni_plugin_dirs");
        assert!(!is_warned(), "it uses CNI where there is no netavark");
        write(NETAVARK[0], "");
        assert!(is_warned());
        write(DEFAULT_BACKEND_FILE, "cni");
        assert!(!is_warned());
        write(CONFIGS[1], "[network]\nnetwork_backend = \"netavark\"\n");
        assert!(is_warned());
        write("etc/containers/containers.conf.d/tartan.conf", "[network]\nnetwork_backend = \"cni\"\n");
        assert!(!is_warned());
        write("etc/containers/containers.conf.d/tartan.conf", "");
        write("usr/bin/podman", "netavark_plugin_dirs");
        assert!(!is_warned(), "it has plugins");
    }
}
