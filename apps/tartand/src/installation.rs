//! Checks how Tartan is installed: the node's CNI directories, its credentials, and the network that a manifest defines.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use tartan_api::conflist::{FILE, LOOPBACK, PLUGIN, is_config};
use tartan_decide::World;
use tartan_model::{Authentication, Code, Encryption, Names, Port, Severity, SleeveEnd};
use tartan_objects::network::Settings;
use tracing::warn;

use crate::config::{Config, Guards, StoreUrl};
use crate::monitor::{Conditions, Context, Monitored, Report};

/// The path at which the manifest mounts the node's directory of CNI plugins.
const PLUGINS: &str = "/opt/cni/bin";

/// The parts of an installation that the agent checks.
#[derive(Debug, Clone, Default)]
pub struct Installation {
    /// The directory of CNI configuration files, if the agent writes such a file.
    configs: Option<Directory>,
    /// The directory of CNI plugins, if it is mounted in the agent's container.
    plugins: Option<Directory>,
    /// The settings that the manifest specifies for the network `default`.
    settings: Settings,
    password_file: PathBuf,
    sleeve_port: Option<Port>,
    /// True if the store is etcd, and the agent connects to it without TLS.
    is_store_unprotected: bool,
    /// True if the kernel's lockdown forbids the BPF anti-spoofing programs that the configuration asks for.
    is_locked_down: bool,
    /// Checks the configuration with which the agent would start again.
    check_next_start: Option<fn() -> anyhow::Result<()>>,
    /// The error from the last attempt to write Tartan's CNI configuration. Clones share it.
    write_failure: Arc<Mutex<Option<String>>>,
}

#[derive(Debug, Clone)]
struct Directory {
    /// The path in the agent's container.
    mounted: PathBuf,
    /// The path on the node, for messages.
    on_node: PathBuf,
}

impl Installation {
    pub fn of(config: &Config, check_next_start: fn() -> anyhow::Result<()>) -> Installation {
        let manifest = &config.manifest;
        let configs = config.cni_config_dir.clone().map(|mounted| Directory {
            on_node: manifest.host_cni_conf_dir.clone().unwrap_or_else(|| mounted.clone()),
            mounted,
        });
        let plugins =
            manifest.host_cni_bin_dir.clone().map(|on_node| Directory { mounted: PLUGINS.into(), on_node });
        let read = |path: &Path| {
            let text = fs::read_to_string(path).map_err(|error| error.to_string());
            let settings = text.and_then(|text| Settings::from_yaml(&text));
            settings.inspect_err(|error| warn!("cannot read {}: {error}", path.display())).ok()
        };
        let settings = manifest.manifest_network.as_deref().and_then(read).unwrap_or_default();
        let (password_file, sleeve_port) = (config.password_file.clone(), Some(config.sleeve_port));
        let is_locked_down = config.guards == Guards::Bpf && tartan_kernel::is_locked_down();
        Installation {
            configs,
            plugins,
            settings,
            password_file,
            sleeve_port,
            is_store_unprotected: matches!(config.store, StoreUrl::Etcd(_)) && config.etcd.etcd_ca.is_none(),
            is_locked_down,
            check_next_start: Some(check_next_start),
            write_failure: Arc::default(),
        }
    }

    /// Returns true if the password file exists and is not empty. The tunnel reads it only while a network needs it.
    pub(crate) fn has_password(&self) -> bool {
        fs::metadata(&self.password_file).is_ok_and(|file| file.len() > 0)
    }

    /// Adds the warnings about a cluster that encrypts with node keys.
    fn node_key_warnings(&self, world: &World, out: &mut Conditions) {
        let unmigrated =
            Names::of(world.peers.iter().filter(|peer| peer.is_unmigrated()).map(|peer| &peer.name));
        if unmigrated.count() > 0 {
            let message = format!(
                "traffic to {unmigrated} is not encrypted, because nodes that have not migrated have no keys; finish the migration"
            );
            out.add(Code::NodesLackNodeKeys, message);
        } else if self.has_password() {
            let message = format!(
                "the password in {} is not used, because nodes authenticate by their keys; remove it, or set \
                 `authentication: password`",
                self.password_file.display()
            );
            out.add(Code::PasswordUnused, message);
        }
        if self.is_store_unprotected {
            let message = "nodes get each other's keys from etcd without TLS, so an attacker on the network can replace them; \
                           set etcd_ca, or set `authentication: password`";
            out.add(Code::StoreWithoutTls, message);
        }
    }

    pub(crate) fn is_locked_down(&self) -> bool {
        self.is_locked_down
    }

    pub(crate) fn sleeve_port(&self) -> Port {
        self.sleeve_port.unwrap_or(SleeveEnd::PORT)
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the paths on the node of the CNI configuration and plugin directories, if they are known.
    pub(crate) fn directories(&self) -> impl Iterator<Item = &Path> {
        [&self.configs, &self.plugins].into_iter().flatten().map(|directory| directory.on_node.as_path())
    }

    /// Returns the time since Tartan's configuration was written, or `None` if there is no such file.
    #[allow(clippy::disallowed_methods, reason = "files have only wall-clock times")]
    pub(crate) fn config_age(&self) -> Option<Duration> {
        let file = fs::metadata(self.configs.as_ref()?.mounted.join(FILE)).ok()?;
        Some(file.modified().ok()?.elapsed().unwrap_or(Duration::MAX))
    }

    /// Records the error from writing Tartan's CNI configuration, or `None` on success. Returns true on a change.
    pub(crate) fn set_write_failure(&self, failure: Option<String>) -> bool {
        let mut known = self.write_failure.lock();
        std::mem::replace(&mut *known, failure) != *known
    }

    /// Returns the path of Tartan's configuration on the node, and why it cannot be written.
    pub(crate) fn unwritten_config(&self) -> Option<(PathBuf, String)> {
        let failure = self.write_failure.lock().clone()?;
        Some((self.configs.as_ref()?.on_node.join(FILE), failure))
    }

    /// Returns the path of a CNI configuration that sorts before Tartan's and does not call Tartan. Runtimes use the
    /// first file by name.
    pub(crate) fn foreign_config(&self) -> Option<PathBuf> {
        let directory = self.configs.as_ref()?;
        let entries = fs::read_dir(&directory.mounted).ok()?.flatten().filter(|entry| !entry.path().is_dir());
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let first = names.filter(|name| is_config(name)).min().filter(|first| first.as_str() < FILE)?;
        let text = fs::read_to_string(directory.mounted.join(&first)).unwrap_or_default();
        // Multus delegates to the configuration that its file names, or by default to the next file in the directory.
        let is_multus = plugins_in(&text).iter().any(|name| name.starts_with("multus"));
        let names_delegate = ["\"delegates\"", "\"clusterNetwork\""].iter().any(|key| text.contains(key));
        let leads_here = text.contains(PLUGIN) || (is_multus && (!names_delegate || text.contains("tartan")));
        (!leads_here).then(|| directory.on_node.join(first))
    }

    /// Returns the plugins that Tartan installs and that are missing.
    pub(crate) fn missing_plugins(&self) -> Vec<PathBuf> {
        self.missing([PLUGIN, LOOPBACK].map(String::from))
    }

    /// Returns the missing plugins that other programs have added to Tartan's configuration. The runtime may still find
    /// them in another directory.
    pub(crate) fn missing_chained_plugins(&self) -> Vec<PathBuf> {
        let text =
            self.configs.as_ref().and_then(|directory| fs::read_to_string(directory.mounted.join(FILE)).ok());
        self.missing(plugins_in(&text.unwrap_or_default()).into_iter().filter(|name| name != PLUGIN))
    }

    fn missing(&self, names: impl IntoIterator<Item = String>) -> Vec<PathBuf> {
        let Some(Directory { mounted, on_node }) = &self.plugins else { return Vec::new() };
        // Do not follow symbolic links: their target may be in a directory that is not mounted in this container.
        let missing = names.into_iter().filter(|name| mounted.join(name).symlink_metadata().is_err());
        missing.map(|name| on_node.join(name)).collect()
    }
}

/// Returns the `type` of each plugin in a network configuration.
fn plugins_in(text: &str) -> Vec<String> {
    let config: Value = serde_json::from_str(text).unwrap_or_default();
    let plugins = config.get("plugins").and_then(Value::as_array).into_iter().flatten().chain([&config]);
    plugins.filter_map(|plugin| Some(plugin.get("type")?.as_str()?.to_owned())).collect()
}

impl Monitored for Installation {
    fn conditions(&self, Context { world, .. }: &Context<'_>, out: &mut Conditions) {
        if !out.includes(Severity::Unhealthy) {
            return;
        }
        if let Some(path) = self.foreign_config() {
            let message = format!(
                "new pods get another network, and none of Tartan's policies: the container runtime uses {}, which sorts before \
                 Tartan's file; remove it from this node, and replace the pods that started with it. During a migration, \
                 `kubectl tartan migrate NODE` does both",
                path.display()
            );
            out.add(Code::ForeignCniConfig, message);
        }
        for path in self.missing_plugins() {
            let message = format!(
                "no pod can start: the CNI plugin {} is missing; delete this node's agent pod to install it again",
                path.display()
            );
            out.add(Code::CniPluginMissing, message);
        }
        if let Some((path, error)) = self.unwritten_config() {
            out.add(
                Code::CniConfigMissing,
                format!("no pod can start: cannot write {}: {error}", path.display()),
            );
        }
        if !out.includes(Severity::Warning) {
            return;
        }
        if let Some(check) = self.check_next_start
            && let Err(error) = check()
        {
            let message = format!(
                "the agent would not start again, and still runs with its previous settings: {error:#}"
            );
            out.add(Code::ConfigurationInvalid, message);
        }
        for path in self.missing_chained_plugins() {
            let message = format!(
                "Tartan's conflist refers to the CNI plugin {}, which is missing; no pod starts unless the runtime \
                 finds it elsewhere",
                path.display()
            );
            out.push(Report::new(Code::CniPluginMissing, message).at(Severity::Warning));
        }
        if world.networks.authentication() == Authentication::NodeKeys
            && world.networks.encryption() != Encryption::Off
        {
            self.node_key_warnings(world, out);
        }
        if self.is_locked_down() {
            let message = "the kernel runs with lockdown=confidentiality, which forbids Tartan's BPF programs: guards use nftables, \
                           and there is no fast path; lockdown=integrity allows both";
            out.add(Code::KernelLockedDown, message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Installation {
        pub(crate) fn with_configs(folder: &Path) -> Installation {
            installation(folder)
        }
    }

    fn installation(folder: &Path) -> Installation {
        let directory = |on_node: &str| Some(Directory { mounted: folder.into(), on_node: on_node.into() });
        Installation {
            configs: directory("/net.d"),
            plugins: directory("/bin"),
            settings: Settings::default(),
            ..Installation::default()
        }
    }

    #[test]
    fn only_an_earlier_config_that_bypasses_tartan_is_foreign() {
        for (name, text, is_foreign) in [
            ("10-flannel.conflist", r#"{"plugins": [{"type": "flannel"}]}"#, true),
            ("05-broken.conf", "{", true),
            ("99-loopback.conf", r#"{"type": "loopback"}"#, false),
            ("10-calico.conflist.bak", r#"{"plugins": [{"type": "calico"}]}"#, false),
            ("00-multus.conf", r#"{"type": "multus-shim"}"#, false),
            ("00-multus.conf", r#"{"type": "multus", "clusterNetwork": "/host/10-tartan.conflist"}"#, false),
            ("00-multus.conf", r#"{"type": "multus", "delegates": [{"type": "calico"}]}"#, true),
            (
                "02-istio-cni.conflist",
                r#"{"plugins": [{"type": "tartan-cni"}, {"type": "istio-cni"}]}"#,
                false,
            ),
        ] {
            let folder = tempfile::tempdir().unwrap();
            fs::write(folder.path().join(name), text).unwrap();
            let expected = is_foreign.then(|| Path::new("/net.d").join(name));
            assert_eq!(installation(folder.path()).foreign_config(), expected, "{name}");
        }
    }

    #[test]
    fn missing_plugins_are_named_by_their_path_on_the_node() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(PLUGIN), "").unwrap();
        fs::write(folder.path().join(FILE), r#"{"plugins": [{"type": "tartan-cni"}, {"type": "sbr"}]}"#)
            .unwrap();
        let installation = installation(folder.path());
        assert_eq!(installation.missing_plugins(), [Path::new("/bin/loopback")]);
        assert_eq!(installation.missing_chained_plugins(), [Path::new("/bin/sbr")]);
    }
}
