//! The files that flannel, Canal, Calico and their CNI plugins keep on a node.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tartan_api::conflist::{FILE, PLUGIN, is_config};

use crate::client::kubectl::{items, text};

/// The CNI network names in the standard manifests of flannel and Calico. Rules with these names may remain after the
/// configuration files are gone.
const NETWORK_NAMES: [&str; 2] = ["cbr0", "k8s-pod-network"];
const PLUGINS: [&str; 3] = ["flannel", "calico", "calico-ipam"];
/// The chained plugins whose work Tartan's plugin does.
const REPLACED_PLUGINS: [&str; 2] = ["portmap", "bandwidth"];
/// State directories, relative to the node's root.
const STATE: [&str; 4] = ["run/flannel", "var/lib/cni/flannel", "var/lib/calico", "var/log/calico"];
/// The directory of Calico's sockets and locks. Calico may have mounted the cgroup file system at `cgroup` in it, which must stay.
const CALICO_RUN: &str = "run/calico";
/// Directories that are removed only if they are empty.
const SHARED: [&str; 3] = ["run/calico/cgroup", CALICO_RUN, "run/nodeagent"];
/// A CNI configuration that sorts before those of both networks, and refuses new pods.
const HOLD: &str = "00-tartan-hold.conflist";

fn pause_entry() -> Value {
    json!({"type": PLUGIN, "paused": true})
}

fn write_config(path: &Path, config: &Value) -> Result<()> {
    tartan_files::replace(path, format!("{config:#}\n").as_bytes(), 0o644)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Refuses new pods even after the previous network has installed its plugin. Calico's plugin would add pods before Felix enforces
/// their policies.
pub(super) fn hold_pods(configs: &Path) -> Result<()> {
    write_config(
        &configs.join(HOLD),
        &json!({"cniVersion": "0.3.1", "name": "tartan", "plugins": [pause_entry()]}),
    )
}

/// The previous network's files on this node.
#[derive(Debug, Default)]
pub(super) struct Files {
    configs: Vec<(PathBuf, Value)>,
    others: Vec<PathBuf>,
    root: PathBuf,
    /// A message for each CNI configuration that the migration cannot handle.
    pub(super) problems: Vec<String>,
}

impl Files {
    /// Finds the previous network's files in the CNI configuration directory, in the CNI plugin directory, and under the node's
    /// `root`.
    pub(super) fn find(configs: &Path, plugins: &Path, root: &Path) -> Result<Files> {
        let mut files = Files { root: root.into(), ..Files::default() };
        for entry in fs::read_dir(configs).with_context(|| format!("cannot read {}", configs.display()))? {
            let path = entry?.path();
            if !path.is_file() || !is_config(&path.to_string_lossy()) {
                continue;
            }
            let bytes = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            let config: Value = serde_json::from_slice(&bytes).unwrap_or_default();
            let types: Vec<&str> =
                items(&config, "/plugins").chain([&config]).filter_map(|it| text(it, "/type")).collect();
            let name = path.file_name().unwrap_or_default().display();
            if types.iter().any(|name| name.starts_with("multus")) {
                files.problems.push(format!(
                    "{name} configures Multus; migrate this node by hand (docs/guides/moving-from-flannel.md)"
                ));
            } else if text(&config, "/type").is_some_and(|name| PLUGINS.contains(&name)) {
                files
                    .problems
                    .push(format!("{name} is not a list of plugins; upgrade flannel's manifest first"));
            } else if types.iter().any(|name| PLUGINS.contains(name)) {
                files.configs.push((path, config));
            } else if path < configs.join(FILE) && !types.contains(&PLUGIN) {
                files.problems.push(format!("{name} sorts before {FILE}, so new pods would get another network; remove it from the node"));
            }
        }
        let leases =
            files.network_names().into_iter().map(|name| root.join("var/lib/cni/networks").join(name));
        let others =
            leases.chain(STATE.map(|path| root.join(path))).chain(PLUGINS.map(|name| plugins.join(name)));
        let sockets = fs::read_dir(root.join(CALICO_RUN)).into_iter().flatten().flatten();
        files.others = others
            .chain(sockets.map(|entry| entry.path()).filter(|path| !path.ends_with("cgroup")))
            .chain(["calico-kubeconfig", HOLD].map(|name| configs.join(name)))
            .filter(|it| it.symlink_metadata().is_ok())
            .collect();
        Ok(files)
    }

    pub(super) fn has_config(&self) -> bool {
        !self.configs.is_empty()
    }

    /// Returns the chained plugins that new pods lose with the previous network's configuration.
    pub(super) fn chained_plugins(&self) -> BTreeSet<String> {
        let entries = self.configs.iter().flat_map(|(_, config)| items(config, "/plugins"));
        let is_lost =
            |name: &&str| *name != PLUGIN && !PLUGINS.contains(name) && !REPLACED_PLUGINS.contains(name);
        entries.filter_map(|entry| text(entry, "/type")).filter(is_lost).map(String::from).collect()
    }

    /// Returns the CNI network names under which the previous network's plugins store their rules and address leases.
    pub(super) fn network_names(&self) -> Vec<&str> {
        let named = self.configs.iter().filter_map(|(_, config)| text(config, "/name"));
        // Reject unsafe names, because a name becomes part of a path that is deleted.
        let is_valid = |name: &&str| name.starts_with(char::is_alphanumeric) && !name.contains('/');
        named.filter(|name| is_valid(name) && !NETWORK_NAMES.contains(name)).chain(NETWORK_NAMES).collect()
    }

    fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.others.iter().chain(self.configs.iter().map(|(path, _)| path))
    }

    /// Returns a description of each file, with its path on the node.
    pub(super) fn objects(&self) -> impl Iterator<Item = String> {
        let on_node = |path: &PathBuf| Path::new("/").join(path.strip_prefix(&self.root).unwrap_or(path));
        self.paths().map(move |path| format!("file {}", on_node(path).display()))
    }

    /// Inserts a plugin that rejects new pods at the start of each CNI configuration, or removes it. The configuration must
    /// stay in place, because runtimes need it to fully delete the remaining pods, including their host port rules.
    pub(super) fn set_paused(mut self, is_paused: bool) -> Result<()> {
        for (path, config) in &mut self.configs {
            let Some(plugins) = config.get_mut("plugins").and_then(Value::as_array_mut) else { continue };
            if plugins.contains(&pause_entry()) == is_paused {
                continue;
            }
            if is_paused {
                plugins.insert(0, pause_entry());
            } else {
                plugins.retain(|plugin| *plugin != pause_entry());
            }
            write_config(path, config)?;
        }
        Ok(())
    }

    /// Deletes all files. The CNI configurations are deleted last.
    pub(super) fn remove(&self) -> Result<()> {
        self.paths().try_for_each(|path| {
            let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.with_context(|| format!("cannot remove {}", path.display()))
        })?;
        for directory in SHARED {
            // This fails for a directory that is missing or in use.
            let _ = fs::remove_dir(self.root.join(directory));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_previous_networks_files_are_paused_and_removed() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            path
        };
        let find = || Files::find(&root.path().join("net.d"), &root.path().join("bin"), root.path()).unwrap();
        let canal = write(
            "net.d/10-canal.conflist",
            r#"{"name": "..", "plugins": [{"type": "calico"}, {"type": "portmap"}]}"#,
        );
        let old = [
            "bin/calico",
            "net.d/calico-kubeconfig",
            "run/flannel/subnet.env",
            "run/calico/bird.ctl",
            "net.d/00-tartan-hold.conflist",
            "var/lib/cni/networks/cbr0/10.244.1.2",
        ];
        let old = old.map(|path| write(path, ""));
        let others = [
            "bin/portmap",
            "run/calico/cgroup/cgroup.procs",
            "net.d/87-podman.conflist",
            "var/lib/cni/networks/podman/lock",
        ]
        .map(|path| write(path, "{}"));
        find().set_paused(true).unwrap();
        find().set_paused(true).unwrap();
        let paused: Value = serde_json::from_slice(&fs::read(&canal).unwrap()).unwrap();
        assert_eq!(
            paused["plugins"],
            json!([{"type": PLUGIN, "paused": true}, {"type": "calico"}, {"type": "portmap"}])
        );
        find().set_paused(false).unwrap();
        assert!(!fs::read_to_string(&canal).unwrap().contains(PLUGIN));
        find().remove().unwrap();
        assert!(
            !canal.exists()
                && !old.iter().any(|path| path.exists())
                && others.iter().all(|path| path.exists())
        );
        assert_eq!((find().objects().count(), find().problems.len()), (0, 0));
        write("net.d/00-multus.conf", r#"{"type": "multus-shim"}"#);
        assert_eq!(find().problems.len(), 1);
    }

    #[test]
    fn dormant_configurations_and_chained_plugins_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, types: &[&str]| {
            let plugins: Vec<Value> = types.iter().map(|name| json!({"type": name})).collect();
            write_config(&root.path().join(name), &json!({"plugins": plugins})).unwrap();
        };
        let find = || Files::find(root.path(), root.path(), root.path()).unwrap();
        write("10-calico.conflist", &[PLUGIN, "calico", "portmap", "istio-cni"]);
        write("87-podman.conflist", &["bridge", "tuning"]);
        hold_pods(root.path()).unwrap();
        assert_eq!(find().problems, [""; 0]);
        assert_eq!(Vec::from_iter(find().chained_plugins()), ["istio-cni"]);
        write("10-containerd-net.conflist", &["bridge"]);
        assert!(find().problems.concat().starts_with("10-containerd-net.conflist"));
    }
}
