//! Locations of Tartan's files on this node, taken from the agent's configuration or from the defaults.

use std::env;
use std::fs;
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Deserialize;
use tartan_kernel::{Pins, netns, sysctl};
use tartan_store_etcd::EtcdFiles;

use crate::args::{CONFIG, Uninstall};
use crate::client::target::Shared;
use crate::commands::setup::podman;
use crate::input::usage::Usage;

/// Value of the `store` setting that selects the Kubernetes API.
pub(super) const KUBERNETES: &str = "kubernetes";
/// Name of the default SQLite store in the state directory.
pub(super) const DEFAULT_DATABASE: &str = "tartan.db";
const STATE: &str = "/var/lib/tartan";
const RUN: &str = "/run/tartan";
const CNI_CONFIG: &str = "/etc/cni/net.d";
const CNI_PLUGINS: &str = "/opt/cni/bin";
const DOCKER: &str = "/run/docker.sock";
/// Maximum size in bytes of a configuration file that an agent reads.
const MAX_FILE: u64 = 64 << 10;

/// The keys of the agent's configuration that uninstall needs to locate things. Other keys are ignored: the agent validates
/// them.
#[derive(Debug, Default, Deserialize)]
struct ConfigFile {
    store: Option<String>,
    state_dir: Option<PathBuf>,
    run_dir: Option<PathBuf>,
    bpf_dir: Option<PathBuf>,
    sysctl_dir: Option<PathBuf>,
    etcd_ca: Option<PathBuf>,
    etcd_cert: Option<PathBuf>,
    etcd_key: Option<PathBuf>,
    etcd_user: Option<String>,
    etcd_password_file: Option<PathBuf>,
    metrics_listen: Option<String>,
    cni_config_dir: Option<PathBuf>,
    docker_socket: Option<PathBuf>,
}

/// Locations of the agent's files, sockets and store on this node.
#[derive(Debug)]
pub(crate) struct AgentPaths {
    /// The agent's configuration file. Uninstall does not remove it.
    pub(crate) config: Option<PathBuf>,
    pub(crate) store: String,
    /// Certificates and credentials for etcd, if the store is etcd.
    pub(crate) etcd: EtcdFiles,
    pub(crate) state: PathBuf,
    pub(crate) run: PathBuf,
    /// Directory in which the agent's BPF programs are pinned.
    pub(crate) pins: Pins,
    /// Directory of the sysctl files.
    pub(crate) settings: PathBuf,
    /// Path of the metrics socket, if metrics are served on a Unix socket.
    pub(crate) metrics: Option<PathBuf>,
    pub(crate) cni_config: PathBuf,
    pub(crate) cni_plugins: PathBuf,
    /// True if the forwarding sysctls are not restored.
    pub(crate) keep_forwarding: bool,
    /// True if the SQLite store is kept even if no other node uses it.
    pub(crate) keep_store: bool,
    /// The root directory, if this is the machine's main agent (default run directory, not in a lab). Only that agent changes
    /// Docker's and podman's configuration.
    pub(crate) machine: Option<PathBuf>,
    /// Docker's socket, if the agent uses it.
    pub(crate) docker: Option<PathBuf>,
    /// Network namespace of the node, if it is a lab node.
    netns: Option<PathBuf>,
}

impl AgentPaths {
    /// Returns true if the configured store is Kubernetes, or if the last agent that used the state directory had that store.
    pub(crate) fn is_kubernetes_node(&self) -> bool {
        self.store == KUBERNETES || self.state.join(KUBERNETES).exists()
    }

    /// Resolves each location from flags, the environment and the configuration file, in this order, as the agent does.
    ///
    /// This command has no flags for the etcd credentials, the metrics address, or the BPF and sysctl directories. A user who
    /// passed those to the agent as flags must set the equivalent environment variables.
    pub(crate) fn find(shared: &Shared, args: &Uninstall) -> Result<AgentPaths> {
        if shared.socket.is_some() {
            let usage =
                "uninstall finds the agent through its configuration file: use --config, not --socket";
            return Err(Usage(usage.into()).into());
        }
        // Rejects `--lab` without `--node`, and the reverse.
        shared.socket()?;
        let lab = shared.lab.as_ref().zip(shared.node.as_ref()).map(|(lab, node)| in_lab(lab, node));
        let lab = lab.transpose()?;
        let (folder, netns) = lab.map_or((None, None), |(folder, netns)| (Some(folder), Some(netns)));
        let of_lab = |name: &str| folder.as_ref().map(|folder| folder.join(name));
        let named = args.config.clone().or_else(|| of_lab("tartand.toml"));
        let config = named.clone().or_else(|| Some(CONFIG.into()).filter(|path: &PathBuf| path.exists()));
        let configured =
            config.as_deref().map_or(Ok(ConfigFile::default()), |path| read(path, args.config.is_some()))?;
        let usual_store = |state: &Path| format!("sqlite://{}", state.join(DEFAULT_DATABASE).display());
        let state = args.state_dir.clone().or(configured.state_dir).unwrap_or_else(|| STATE.into());
        let run = args.run_dir.clone().or(configured.run_dir).unwrap_or_else(|| RUN.into());
        let store = args.store.clone().or(configured.store).unwrap_or_else(|| usual_store(Path::new(STATE)));
        let machine = (run == Path::new(RUN) && netns.is_none()).then(|| PathBuf::from("/"));
        let docker = machine.as_ref().filter(|_| store != KUBERNETES).map(|_| PathBuf::from(DOCKER));
        Ok(AgentPaths {
            keep_forwarding: args.keep_forwarding,
            keep_store: args.package,
            config: config.filter(|path| path.exists()),
            store,
            pins: Pins::new(&run, path_in("TARTAN_BPF_DIR").or(configured.bpf_dir)),
            settings: path_in("TARTAN_SYSCTL_DIR")
                .or(configured.sysctl_dir)
                .unwrap_or_else(|| sysctl::FOLDER.into()),
            run,
            cni_config: args
                .cni_config
                .clone()
                .or_else(|| path_in("TARTAN_CNI_CONFIG_DIR"))
                .or(configured.cni_config_dir)
                .or_else(|| of_lab("cni/net.d"))
                .unwrap_or_else(|| CNI_CONFIG.into()),
            cni_plugins: args
                .cni_plugins
                .clone()
                .or_else(|| of_lab("cni/bin"))
                .unwrap_or_else(|| CNI_PLUGINS.into()),
            etcd: EtcdFiles {
                ca: path_in("TARTAN_ETCD_CA").or(configured.etcd_ca),
                cert: path_in("TARTAN_ETCD_CERT").or(configured.etcd_cert),
                key: path_in("TARTAN_ETCD_KEY").or(configured.etcd_key),
                user: text_in("TARTAN_ETCD_USER")?.or(configured.etcd_user),
                password: path_in("TARTAN_ETCD_PASSWORD_FILE").or(configured.etcd_password_file),
            },
            machine,
            // An empty path means that the agent does not use Docker.
            docker: env::var_os("TARTAN_DOCKER_SOCKET")
                .map(PathBuf::from)
                .or(configured.docker_socket)
                .or(docker)
                .filter(|path| !path.as_os_str().is_empty()),
            metrics: text_in("TARTAN_METRICS_LISTEN")?.or(configured.metrics_listen).and_then(unix_socket),
            state,
            netns,
        })
    }

    /// Enters the network namespace of the lab node. Does nothing outside a lab.
    pub(crate) fn enter(&self) -> Result<()> {
        let Some(path) = &self.netns else { return Ok(()) };
        let netns = netns::open(path).context("cannot find the lab's node")?;
        netns::enter(netns.as_fd()).context("cannot enter the lab's node")
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.run.join("tartand.sock")
    }

    pub(crate) fn lock(&self) -> PathBuf {
        self.state.join("tartand.lock")
    }

    pub(crate) fn id(&self) -> PathBuf {
        self.state.join("node.json")
    }

    /// Returns the directory of podman's network definitions.
    pub(crate) fn podman_networks(&self) -> Option<PathBuf> {
        self.machine.as_ref().map(|root| root.join(podman::NETWORKS))
    }

    pub(crate) fn saved_settings(&self) -> PathBuf {
        self.state.join("sysctls.json")
    }

    /// Returns the path of the database file, if the store is SQLite.
    pub(crate) fn database(&self) -> Option<PathBuf> {
        self.store.strip_prefix("sqlite://").filter(|path| path.starts_with('/')).map(PathBuf::from)
    }
}

/// Returns the path in an environment variable. An empty variable counts as unset.
fn path_in(variable: &str) -> Option<PathBuf> {
    env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn text_in(variable: &str) -> Result<Option<String>, Usage> {
    let text = |path: PathBuf| path.into_os_string().into_string();
    let wrong = |_| Usage(format!("{variable}: invalid UTF-8; nothing was changed"));
    path_in(variable).map(text).transpose().map_err(wrong)
}

/// Returns the socket's path if the metrics address is a Unix socket: `unix:/PATH` or `/PATH`.
fn unix_socket(listen: String) -> Option<PathBuf> {
    let path = listen.strip_prefix("unix:").unwrap_or(&listen);
    path.starts_with('/').then(|| path.into())
}

fn in_lab(lab: &str, node: &str) -> Result<(PathBuf, PathBuf), Usage> {
    let usage = |error: &dyn std::fmt::Display| Usage(error.to_string());
    let lab: tartan_netlab::names::LabName = lab.parse().map_err(|error| usage(&error))?;
    let node: tartan_netlab::names::LabNode = node.parse().map_err(|error| usage(&error))?;
    let netns = Path::new(netns::DIRECTORY).join(lab.netns(node.as_str()));
    Ok((lab.files(&node).directory().to_path_buf(), netns))
}

/// Reads the agent's configuration file. A missing file is an error only if `must` is true, that is, if the user named the
/// file.
fn read(path: &Path, must: bool) -> Result<ConfigFile, Usage> {
    let wrong = |what: String| Usage(format!("{}: {what}; nothing was changed", path.display()));
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound && !must => return Ok(ConfigFile::default()),
        Err(error) => return Err(wrong(format!("cannot be read: {error}"))),
        Ok(file) if file.len() > MAX_FILE => {
            return Err(wrong(format!("larger than {MAX_FILE} bytes, the limit for a configuration file")));
        }
        Ok(_) => {}
    }
    let text = fs::read_to_string(path).map_err(|error| wrong(format!("cannot be read: {error}")))?;
    toml::from_str(&text).map_err(|error| {
        let before = text.get(..error.span().map_or(0, |span| span.start)).unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        Usage(format!(
            "{}:{line}: {}; nothing was changed",
            path.display(),
            error.message().replace('\n', "; ")
        ))
    })
}
