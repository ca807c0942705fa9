//! The arguments of `init`, `join` and `network`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use tartan_model::{Cidr, IfName, NetworkName};
use tartan_objects::network::{FastPath, Preset};

use crate::input::usage::preset;

/// The arguments of `tartan init`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # a network for containers on this machine
  tartan init
  # with network policy, and a range of your choice
  tartan init --preset canal --pool 10.7.0.0/16
  tartan init --store etcd://HOST --pool 10.7.0.0/16 --pool fd00:7::/56
  # the first of several machines, without a store
  tartan init --preset weave

The agent must be running. An existing network is not changed.")]
pub(crate) struct Init {
    /// The network's preset: flannel; canal, with routed pods; calico, with BGP routing; or weave, one
    /// encrypted segment over all machines, without a store [default: flannel]
    #[arg(long, value_parser = preset)]
    pub(crate) preset: Option<Preset>,
    /// An address range for pods; repeat it to add a range, for example for IPv6 [default: 10.244.0.0/16, and 10.32.0.0/12
    /// for weave]
    #[arg(long = "pool", value_name = "CIDR")]
    pub(crate) pools: Vec<Cidr>,
    /// Whether nodes cache established flows: auto, with which most packets bypass other programs' rules, or off [default: auto]
    #[arg(long, value_name = "MODE")]
    pub(crate) fast_path: Option<FastPath>,
    /// The cluster's store; written to the agent's configuration [default: the store configured there, and gossip for weave]
    #[arg(long, value_name = "URL")]
    pub(crate) store: Option<String>,
    /// The interface that leads to the other machines, such as a VPN's; written to the agent's configuration
    #[arg(long, value_name = "NAME")]
    pub(crate) interface: Option<IfName>,
    /// Do not ask for confirmation if a pool overlaps a route on this machine
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Open firewalld or ufw for Tartan without asking
    #[arg(long)]
    pub(crate) open_firewall: bool,
    #[command(flatten)]
    pub(crate) places: SetupPaths,
}

/// The arguments of `tartan join`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # on a machine of the cluster: print the join command
  tartan join
  # on the new machine: join the cluster
  tartan join etcd://HOST
  # join a mesh, which needs no store, through any of its machines
  tartan join gossip://192.0.2.1

Passwords and keys are not printed: first copy their files to the new machine, and set their paths in its /etc/tartan/tartand.toml.")]
pub(crate) struct Join {
    /// Machines of a mesh, as [gossip://]HOST[:PORT][,…], or the URL of the cluster's store
    #[arg(value_name = "URL")]
    pub(crate) store: Option<String>,
    /// The interface that leads to the other machines, such as a VPN's; written to the agent's configuration
    #[arg(long, value_name = "NAME", requires = "store")]
    pub(crate) interface: Option<IfName>,
    /// Leave this machine's current mesh; its pods keep their addresses
    #[arg(long, requires = "store")]
    pub(crate) leave_mine: bool,
    /// The etcd user; its password is read from etcd_password_file in the agent's configuration
    #[arg(long, value_name = "NAME", requires = "store")]
    pub(crate) etcd_user: Option<String>,
    /// The CA certificate for etcd, as `tartan join` prints it
    #[arg(long, value_name = "TEXT", requires = "store")]
    pub(crate) etcd_ca_text: Option<String>,
    /// Open firewalld or ufw for Tartan without asking
    #[arg(long, requires = "store")]
    pub(crate) open_firewall: bool,
    #[command(flatten)]
    pub(crate) places: SetupPaths,
}

/// The subcommands of `tartan network`.
#[derive(Debug, Subcommand)]
pub(crate) enum NetworkVerb {
    /// List the networks
    #[command(alias = "list", after_help = "Example:\n  tartan network ls")]
    Ls,
    /// Create a network that is isolated from the others
    ///
    /// The network gets the settings of the network default, a free VNI, and a free range unless you name one. If default is a
    /// segment, the new network is routed, because a cluster has only one segment. The command prints
    /// how to register it with Docker and podman. An existing network is not changed.
    #[command(
        after_help = "Examples:\n  tartan network create back\n  tartan network create back --pool 10.7.0.0/16"
    )]
    Create {
        /// The name of the new ClusterNetwork
        name: NetworkName,
        /// An address range for containers; can be repeated [default: a free /16, trying 10.245.0.0/16 first]
        #[arg(long = "pool", value_name = "CIDR")]
        pools: Vec<Cidr>,
        /// Do not ask for confirmation if a pool overlaps a route on this machine
        #[arg(short, long)]
        yes: bool,
    },
}

/// Paths of the files that `init` and `join` write.
#[derive(Debug, Args)]
pub(crate) struct SetupPaths {
    /// The agent's configuration [default: /etc/tartan/tartand.toml]
    #[arg(long, env = "TARTAN_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// The directory of the container runtime's network configuration [default: /etc/cni/net.d]
    #[arg(long, value_name = "DIR")]
    pub(crate) cni_config: Option<PathBuf>,
}
