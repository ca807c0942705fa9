//! The global flags, which select the agents to query and the output format.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use serde::Serialize;
use tartan_model::NetworkName;

use crate::client::kubectl::Kubectl;
use crate::client::ssh::SshHost;
use crate::input::suggest::did_you_mean;
use crate::input::usage::Usage;
use crate::output::{Output, json, print, print_text};

/// The help heading of the global flags.
pub(crate) const GLOBAL: &str = "Global options";

/// The environment variable that names the agent's socket.
const SOCKET_VARIABLE: &str = "TARTAN_SOCKET";
/// The environment variable with the default hosts of `--ssh`, separated by spaces or commas.
const SSH_VARIABLE: &str = "TARTAN_SSH";

/// The global flags, which are accepted before or after any subcommand.
#[derive(Debug, Clone, Args)]
pub(crate) struct Shared {
    /// Output format; yaml is for commands that print objects
    #[arg(short, long, global = true, help_heading = GLOBAL, value_enum, value_name = "FORMAT", default_value_t)]
    pub(crate) output: Output,
    /// The agent's socket [env: TARTAN_SOCKET] [default: /run/tartan/tartand.sock]
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "PATH")]
    pub(crate) socket: Option<PathBuf>,
    /// Query the agents of this lab, or with --node one of them
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "LAB")]
    pub(crate) lab: Option<String>,
    /// The lab node whose agent to query
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "NODE")]
    pub(crate) node: Option<String>,
    /// Query the agents of these machines with ssh; put it after the command and its arguments [env: TARTAN_SSH]
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "HOST", num_args = 1..)]
    pub(crate) ssh: Vec<SshHost>,
    /// The Kubernetes cluster to query. Set only if the program runs as a kubectl plugin.
    #[arg(skip)]
    pub(crate) cluster: Option<Kubectl>,
}

impl Shared {
    /// Returns true if the flags select the agents of a whole lab, of a whole cluster, or of hosts that `ssh` reaches.
    pub(crate) fn selects_many(&self) -> bool {
        !self.ssh.is_empty()
            || self.node.is_none() && self.socket.is_none() && (self.lab.is_some() || self.cluster.is_some())
    }

    /// Returns these flags with the hosts of `TARTAN_SSH`, or `None` if it is not set or the flags select other agents.
    ///
    /// # Errors
    /// Fails if a host is not valid.
    pub(crate) fn with_default_hosts(&self) -> Result<Option<Shared>, Usage> {
        let is_chosen = self.names_socket() || self.node.is_some() || self.cluster.is_some();
        let text = std::env::var(SSH_VARIABLE).ok().filter(|_| !is_chosen).unwrap_or_default();
        let hosts = text.split([' ', ',']).filter(|host| !host.is_empty()).map(str::parse);
        let ssh: Vec<SshHost> =
            hosts.collect::<Result<_, _>>().map_err(|error| Usage(format!("{SSH_VARIABLE}: {error}")))?;
        Ok((!ssh.is_empty()).then(|| Shared { ssh, ..self.clone() }))
    }

    /// Returns a copy of the flags without `--node`, so that it selects all nodes of the lab or the Kubernetes cluster.
    pub(crate) fn for_all_nodes(&self) -> Shared {
        let has_others = self.lab.is_some() || self.cluster.is_some();
        Shared { node: self.node.clone().filter(|_| !has_others), ..self.clone() }
    }

    /// Prints `value` as JSON if `-o json` is given. Otherwise prints the result of `text`.
    pub(crate) fn show(&self, value: &impl Serialize, text: impl FnOnce() -> String) -> Result<()> {
        match self.output {
            Output::Json => print(&json(value)?),
            Output::Table | Output::Wide | Output::Yaml => print_text(&text()),
        }
    }

    /// Returns true if an agent is selected explicitly, with `--socket`, `--lab`, `--ssh` or `TARTAN_SOCKET`.
    pub(crate) fn names_socket(&self) -> bool {
        self.socket.is_some() || self.lab.is_some() || !self.ssh.is_empty() || named_socket().is_some()
    }

    /// Moves this process to the user's own labs if the flags select a lab's agent. Call this before any thread starts.
    ///
    /// # Errors
    /// Fails if the labs' namespaces cannot be entered.
    pub(crate) fn enter_lab(&self) -> Result<()> {
        if self.lab.is_some()
            || self.ssh.is_empty() && self.socket().is_ok_and(|path| path.starts_with(tartan_rpc::LABS))
        {
            tartan_netlab::rootless::enter()?;
        }
        Ok(())
    }

    /// Returns the path of a file in the selected lab node's directory, or `None` if no lab node is selected.
    ///
    /// # Errors
    /// Fails if the lab or node name is invalid, or if the lab has no such node.
    pub(crate) fn lab_file(&self, name: &str) -> Result<Option<PathBuf>, Usage> {
        let Some((lab, node)) = self.lab.as_ref().zip(self.node.as_ref()) else { return Ok(None) };
        Ok(Some(socket_in_lab(lab, node)?.with_file_name(name)))
    }

    /// Returns the socket path of the selected agent.
    ///
    /// # Errors
    /// Fails if the flags do not select exactly one agent.
    pub(crate) fn socket(&self) -> Result<PathBuf, Usage> {
        let usage = |text: &str| Err(Usage(text.into()));
        match (&self.socket, &self.lab, &self.node) {
            (Some(_), Some(_), _) => usage("--socket and --lab both select an agent: use only one of them"),
            (Some(socket), None, None) => Ok(socket.clone()),
            (None, Some(lab), Some(node)) => socket_in_lab(lab, node),
            (None, Some(_), None) => usage("--lab requires a node: add --node NODE"),
            (_, None, Some(_)) => usage("--node requires a lab: add --lab LAB"),
            (None, None, None) => Ok(named_socket().unwrap_or_else(|| tartan_api::rpc::SOCKET.into())),
        }
    }
}

fn named_socket() -> Option<PathBuf> {
    std::env::var_os(SOCKET_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}

pub(crate) fn socket_in_lab(lab: &str, node: &str) -> Result<PathBuf, Usage> {
    let part = |text: &str| text.parse::<NetworkName>().map_err(|error| Usage(error.to_string()));
    let folder = Path::new(tartan_rpc::LABS).join(part(lab)?.as_str());
    let of_node = folder.join(part(node)?.as_str());
    // A permission error is ignored here. Connecting to the socket reports it later.
    if of_node.try_exists().is_ok_and(|exists| !exists) && folder.is_dir() {
        let nodes = nodes_of_lab(lab).unwrap_or_default();
        return Err(Usage(format!("lab {lab} has no node {node}{}", did_you_mean(node, nodes))));
    }
    Ok(of_node.join("tartand.sock"))
}

/// Returns the names of a lab's nodes.
pub(crate) fn nodes_of_lab(lab: &str) -> Result<BTreeSet<String>, Usage> {
    let name = lab.parse::<NetworkName>().map_err(|error| Usage(error.to_string()))?;
    let entries =
        fs::read_dir(Path::new(tartan_rpc::LABS).join(name.as_str())).map_err(|error| {
            match error.kind() {
                ErrorKind::NotFound => {
                    Usage(format!("there is no lab {lab}; `tartan lab list` lists the labs"))
                }
                _ => Usage(format!("cannot read lab {lab}: {error}; run the command as root")),
            }
        })?;
    // Count an unreadable directory as a node. Connecting to its agent reports the permission error later.
    let nodes = entries.flatten().filter(|entry| {
        entry.path().is_dir() && entry.path().join("tartand.toml").try_exists().unwrap_or(true)
    });
    Ok(nodes.filter_map(|entry| entry.file_name().into_string().ok()).collect())
}
