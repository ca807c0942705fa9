//! The command-line arguments and subcommands of `tartan`.

mod flows;
mod migrate;
mod policy;
mod setup;

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use tartan_model::{AddressError, Cidr, Name, NetworkName, NodeName};
use tartan_objects::label::LabelChange;
use tartan_objects::network::Preset;
use tartan_objects::object::ObjectKind;

use crate::client::target::Shared;
use crate::commands::get::Listing;
use crate::commands::kubernetes::{CreateNetwork, InstallCni, Manifest, ServeMetrics};
use crate::commands::lab::Lab;
use crate::commands::mesh::{EncryptionVerb, MeshVerb};
use crate::input::suggest::did_you_mean;
use crate::input::usage::{Usage, preset};

pub(crate) use flows::{FlowsArgs, ObservedArgs, PromoteArgs, SuggestArgs, UiArgs, UnusedArgs};
pub(crate) use migrate::Migrate;
pub(crate) use policy::{ExplainArgs, Offline, PlanArgs, PolicyVerb, icmp};
pub(crate) use setup::{Init, Join, NetworkVerb, SetupPaths};

/// Default path of the agent's configuration file.
pub(crate) const CONFIG: &str = "/etc/tartan/tartand.toml";

/// Inspect and configure the container network of this node and its cluster.
#[derive(Debug, Parser)]
#[command(
    name = "tartan",
    version,
    max_term_width = 100,
    after_help = "\
Examples:
  tartan status                          # show this node's health
  tartan peers                           # list the paths to other nodes
  tartan check connectivity              # probe with small and large packets
  tartan apply -f network.yaml           # write the cluster's configuration
  tartan --lab lab --node n2 endpoints   # query an agent in a lab

Exit codes: 0 success, 1 failure or negative result, 2 invalid usage or input, 3 the agent or the store is unreachable, a node did not confirm, or a check is incomplete."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) shared: Shared,
    #[command(subcommand)]
    pub(crate) verb: Verb,
}

/// The subcommands of `tartan`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show this node's health, and what is wrong
    ///
    /// The exit code is 0 if the node is healthy or degraded, and 1 if it is not healthy.
    #[command(after_help = "Example:\n  tartan status && echo this node is healthy")]
    Status,
    /// List the nodes of the cluster with their health
    #[command(after_help = "Example:\n  tartan nodes -o json")]
    Nodes,
    /// List the paths to the other nodes, with loss and latency
    #[command(after_help = "Example:\n  tartan peers")]
    Peers,
    /// List the pods' interfaces on this node
    #[command(after_help = "Examples:\n  tartan endpoints -o wide\n  tartan endpoints --all")]
    Endpoints {
        /// List the endpoints of all nodes, with their addresses and labels
        #[arg(short = 'A', long)]
        all: bool,
    },
    /// List the pods and containers of all nodes
    #[command(alias = "ps", after_help = "Examples:\n  tartan pods\n  tartan pods -n shop")]
    Pods {
        /// Only pods in this namespace
        #[arg(short, long)]
        namespace: Option<Name>,
    },
    /// List denied packets: who sent them, why, and how many
    #[command(after_help = "\
Examples:
  tartan denied            # guard counters and denied connections
  tartan denied --follow   # new denials as they happen
  tartan denied --staged   # traffic that staged policies would deny

Guards (built-in anti-spoofing filters) deny packets for these reasons:
  mac, ipv4, ipv6      the source address is not the pod's
  arp, nd              the pod claims an address that is not its own
  ra, redirect, dhcp   only routers and servers send these
  tunnel               VXLAN from a pod or an unknown host
  agent-port           a pod connects to an agent
  unknown-protocol     neither IP nor ARP, or with a VLAN tag
  plain                unencrypted although encryption is required

A guard's counter disappears a day after its last packet.

Denials by policies are sampled at 100 packets a second in each direction. 4,096 connections are kept, at most 512 per source; the metric tartan_policy_denied_packets_total has the total. The policy shown is the one that denies the connection now; `by default` means that no rule allows it. Traffic to pods on other nodes is denied on the client's node, so run this command there, too. `tartan explain` shows every rule that was evaluated.

HTTP requests that a pod's proxy denied have their own table on the server's node, with the last 1,024 paths, at most 128 per client.")]
    Denied {
        /// Keep showing newly denied packets, once a second, until Ctrl-C
        #[arg(long, short_alias = 'f')]
        follow: bool,
        /// List the observed traffic and the established connections that staged policies would deny if they were enforced
        #[arg(long, conflicts_with = "follow")]
        staged: bool,
        /// With --staged, only use connections that were open within this time, such as 30m or 7d [default: all]
        #[arg(long, value_name = "DURATION", value_parser = flows::period, requires = "staged")]
        since: Option<std::time::Duration>,
    },
    /// List the pods' connections, with verdicts and bytes
    Flows(FlowsArgs),
    /// Serve a live map of the cluster's traffic to a browser
    Ui(UiArgs),
    /// Show whether a connection works, and which rule decides
    ///
    /// The exit code is 1 if it is denied or known not to work, and 2 if SRC or DST is unknown.
    Explain(ExplainArgs),
    /// List the MAC addresses of the cluster-wide segment
    #[command(after_help = "Example:\n  tartan macs")]
    Macs,
    /// List the address blocks, their nodes, and how full they are
    #[command(after_help = "Example:\n  tartan ipam")]
    Ipam,
    /// List Tartan's routes on this node
    #[command(after_help = "Example:\n  tartan routes")]
    Routes,
    /// List Services with their addresses, ports and endpoints
    #[command(after_help = "Examples:\n  tartan services\n  tartan services -n shop -o json")]
    Services {
        /// Only Services in this namespace
        #[arg(short, long)]
        namespace: Option<Name>,
    },
    /// Remove the rules that a stopped kube-proxy has left
    #[command(after_help = "Example:\n  kubectl tartan remove-kube-proxy-rules")]
    RemoveKubeProxyRules,
    /// Show BGP sessions and routes, or print a router's configuration
    #[command(after_help = "Examples:\n  tartan bgp peers\n  tartan bgp config --for bird")]
    Bgp {
        /// What to show
        #[command(subcommand)]
        verb: BgpVerb,
    },
    /// Show and change the members of a gossip mesh
    #[command(after_help = "Examples:\n  tartan mesh status\n  tartan mesh connect 192.0.2.7")]
    Mesh {
        /// What to do
        #[command(subcommand)]
        verb: MeshVerb,
    },
    /// Create or change the password that encrypts traffic between nodes
    #[command(after_help = "Examples:\n  tartan encryption password\n  tartan encryption rotate")]
    Encryption {
        /// What to do
        #[command(subcommand)]
        verb: EncryptionVerb,
    },
    /// Show the effects of a change without making it
    Plan(PlanArgs),
    /// Check, graph or suggest policies
    #[command(after_help = "Examples:\n  tartan policy lint\n  tartan policy graph --svg policies.svg")]
    Policy {
        /// What to do
        #[command(subcommand)]
        verb: PolicyVerb,
    },
    /// Write objects to the store
    ///
    /// Nothing is written if any file has an error. Objects of kinds that Tartan does not use are skipped and listed.
    #[command(after_help = "\
Examples:
  tartan apply -f network.yaml
  tartan apply -n shop -f policies/ -f extra.yaml
  kubectl get netpol -A -o yaml | tartan apply -f -")]
    Apply {
        /// A file, a directory with .yaml, .yml and .json files, or - for standard input; can be repeated
        #[arg(short, long = "file", value_name = "FILE|DIR|-", required = true)]
        files: Vec<PathBuf>,
        /// Wait until every node has applied this and all earlier changes. Exits with 3 if a node does not confirm
        #[arg(long)]
        wait: bool,
        /// The namespace for objects that do not specify one
        #[arg(short, long, value_name = "NAMESPACE")]
        namespace: Option<Name>,
        /// Reject files that contain kinds that Tartan does not use
        #[arg(long)]
        strict: bool,
        /// Write nothing, and show what `tartan plan` shows
        #[arg(long, conflicts_with = "wait")]
        dry_run: bool,
        /// Do not ask for confirmation if the change would cut traffic
        #[arg(short, long)]
        yes: bool,
    },
    /// Show objects in the store
    #[command(after_help = "\
Examples:
  tartan get clusternetwork
  tartan get clusternetwork default -o yaml
  # a backup of all objects
  tartan get all -o yaml >objects.yaml
  # the NetworkPolicies of all namespaces
  tartan get netpol
  # the NetworkPolicies of namespace shop
  tartan get netpol -n shop
  # one NetworkPolicy; the namespace is default unless given
  tartan get netpol shop/web")]
    Get {
        #[arg(help = kinds_help() + "; `policies` for all kinds of policies; or `all`", value_parser = listing)]
        kind: Listing,
        /// Only the object with this name
        #[arg(value_name = "[NAMESPACE/]NAME")]
        name: Option<String>,
        /// Only objects in this namespace
        #[arg(short, long, value_name = "NAMESPACE")]
        namespace: Option<Name>,
        /// List the objects of all namespaces, which is the default
        #[arg(short = 'A', long, conflicts_with_all = ["namespace", "name"])]
        all_namespaces: bool,
    },
    /// Delete objects from the store
    #[command(after_help = "\
Examples:
  tartan delete clusternetwork default
  tartan delete netpol shop/web
  tartan delete netpol --all -n shop
  tartan delete -f policies/            # the objects in these files")]
    Delete {
        #[arg(help = kinds_help(), value_parser = kind, required_unless_present = "files")]
        kind: Option<ObjectKind>,
        /// The object's name; the namespace is default unless given
        #[arg(value_name = "[NAMESPACE/]NAME", required_unless_present_any = ["files", "all"])]
        name: Option<String>,
        /// Delete all objects of the kind; if it has namespaces, those in the namespace given with -n, or in default
        #[arg(long, conflicts_with_all = ["name", "files"])]
        all: bool,
        /// With --all, delete the objects of all namespaces
        #[arg(short = 'A', long, requires = "all", conflicts_with_all = ["namespace", "name", "files"])]
        all_namespaces: bool,
        /// Delete the objects in a file, a directory, or - for standard input; can be repeated
        #[arg(short, long = "file", value_name = "FILE|DIR|-", conflicts_with_all = ["kind", "name"])]
        files: Vec<PathBuf>,
        /// The namespace for objects that do not specify one
        #[arg(short, long, value_name = "NAMESPACE")]
        namespace: Option<Name>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Create the network, and configure this machine's container runtime
    Init(Init),
    /// Join this machine to a cluster, or print the join command
    Join(Join),
    /// Add or list networks for containers
    #[command(after_help = "Example:\n  tartan network create back")]
    Network {
        /// What to do
        #[command(subcommand)]
        verb: NetworkVerb,
    },
    /// Print the manifest that installs Tartan in a Kubernetes cluster
    Manifest(Manifest),
    /// Convert another network plugin's configuration to Tartan objects
    #[command(
        after_help = "Examples:\n  tartan import flannel net-conf.json\n  tartan import calico export/\n  tartan import metallb metallb.yaml"
    )]
    Import {
        /// The network plugin to import from
        #[command(subcommand)]
        verb: ImportVerb,
    },
    /// Move Kubernetes nodes from flannel, Canal or Calico, or back
    Migrate(Migrate),
    /// Label nodes, or remove them from the cluster
    #[command(after_help = "Examples:\n  tartan node label n1 rack=r1\n  tartan node leave")]
    Node {
        /// What to do with the node
        #[command(subcommand)]
        verb: NodeVerb,
    },
    /// Remove Tartan from this node, after showing what will be done
    Uninstall(Uninstall),
    /// Check this node, or probe the paths to other nodes
    ///
    /// The exit code is 1 if something is wrong.
    #[command(after_help = "\
Examples:
  # this node's own state
  tartan check
  # probe every other node now: IPv4 and IPv6, small and full-size packets
  tartan check connectivity
  # only these nodes
  tartan check connectivity n2 n3
  # before the installation
  tartan check kernel")]
    Check {
        #[command(subcommand)]
        what: Option<Check>,
    },
    /// Write a support archive, without secrets
    #[command(after_help = "\
Examples:
  tartan bundle                      # tartan-bundle.tar.gz in this directory
  tartan bundle /tmp/n1.tar.gz       # works even if the agent is not running

It contains names and addresses of nodes, pods and networks. Before you share it, review it with `tar xzOf FILE | less`.")]
    Bundle {
        /// The archive to write, which must not exist yet, or - for standard output
        #[arg(default_value = "tartan-bundle.tar.gz")]
        file: PathBuf,
        /// The agent's configuration
        #[arg(long, env = "TARTAN_CONFIG", default_value = CONFIG)]
        config: PathBuf,
        /// The agent's log, if it is in a file
        #[arg(long, value_name = "FILE")]
        log: Option<PathBuf>,
    },
    /// Print the completion script for a shell
    #[command(after_help = "\
Examples:
  tartan completion bash >/etc/bash_completion.d/tartan
  source <(tartan completion zsh)

The package installs these scripts.")]
    Completion {
        /// The shell
        #[arg(value_enum)]
        shell: Shell,
    },
    /// Write the man pages to a directory
    #[command(hide = true)]
    ManPages {
        /// The directory, which must exist
        folder: PathBuf,
    },
    /// Copy the plugin to the node, from its container
    #[command(hide = true)]
    InstallCni(InstallCni),
    /// Pass the kubelet's address of the API server on to the agent
    #[command(hide = true)]
    FindApiServer(crate::commands::kubernetes::FindApiServer),
    /// Create the cluster's first ClusterNetwork
    #[command(hide = true)]
    CreateNetwork(CreateNetwork),
    /// Serve the agent's metrics to authorized clients
    #[command(hide = true)]
    ServeMetrics(ServeMetrics),
    /// Run a step of a migration on this node
    #[command(hide = true)]
    PreviousNetwork {
        /// The step
        #[command(subcommand)]
        step: crate::commands::previous_network::Step,
    },
    /// Pass a request from standard input to the agent
    #[command(hide = true)]
    Relay,
    /// Show the version of this program
    #[command(after_help = "Example:\n  tartan version -o json")]
    Version,
    /// Build a whole cluster on this machine, in network namespaces
    Lab(Lab),
}

/// The subcommands of `tartan bgp`.
#[derive(Debug, Subcommand)]
pub(crate) enum BgpVerb {
    /// List the routers that this node exchanges routes with, and why a session is not up
    #[command(after_help = "Example:\n  tartan bgp peers")]
    Peers,
    /// List the paths that peers announce: which are in use, and why the others are not
    #[command(after_help = "\
Examples:
  tartan bgp routes
  tartan bgp routes 198.51.100.0/24   # only this prefix and its subnets
  tartan bgp routes 198.51.100.7      # the prefixes that contain this address")]
    Routes {
        /// Only paths to this prefix and its subnets, or to the prefixes that contain this address
        #[arg(value_name = "PREFIX|ADDRESS", value_parser = prefix_or_address)]
        prefix: Option<Cidr>,
    },
    /// Print the configuration that your router needs to peer with the nodes
    #[command(after_help = "\
Examples:
  tartan bgp config --for bird >>/etc/bird/bird.conf
  # a router with two addresses
  tartan bgp config --for frr --router 192.0.2.254 --router 2001:db8::254

The output contains no passwords: replace PASSWORD with yours. Regenerate it after you add nodes or pools.")]
    Config {
        /// The router's BGP software
        #[arg(long = "for", value_enum, value_name = "SOFTWARE")]
        software: RouterSoftware,
        /// The router's address that nodes peer with; can be repeated [default: the only configured router]
        #[arg(long = "router", value_name = "ADDRESS")]
        routers: Vec<IpAddr>,
    },
}

/// The router software for which `tartan bgp config` can generate a configuration.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum RouterSoftware {
    /// BIRD 2
    Bird,
    /// FRRouting
    Frr,
}

/// The subcommands of `tartan import`.
#[derive(Debug, Subcommand)]
pub(crate) enum ImportVerb {
    /// Convert Flannel's net-conf.json, or the value of /coreos.com/network/config in its etcd
    #[command(after_help = "\
Examples:
  tartan import flannel net-conf.json | tartan apply -f -
  kubectl -n kube-flannel get configmap kube-flannel-cfg -o jsonpath='{.data.net-conf\\.json}' | tartan import flannel
  etcdctl get --print-value-only /coreos.com/network/config | tartan import flannel

Keys that Tartan ignores or interprets differently are listed on standard error. docs/guides/moving-from-flannel.md has the details.")]
    Flannel {
        /// A file, or - for standard input
        #[arg(value_name = "FILE|-", default_value = "-")]
        file: PathBuf,
        /// The name of the network
        #[arg(long, default_value = "default")]
        name: NetworkName,
    },
    /// Convert an export of a Calico cluster to a ClusterNetwork
    #[command(after_help = "\
Examples:
  tartan import calico export/ > network.yaml
  kubectl get installations,ippools,felixconfigurations -o yaml | tartan import calico

Standard error reports each setting as kept, changed or without effect, and lists the ports to open. docs/guides/moving-from-calico.md has the details.")]
    Calico {
        /// A file, a directory, or - for standard input
        #[arg(value_name = "FILE|DIR|-", default_value = "-")]
        path: PathBuf,
    },
    /// Convert MetalLB's pools, advertisements and peers to IPPools and BGP objects
    #[command(after_help = "\
Examples:
  tartan import metallb pools.yaml advertisements.yaml | kubectl apply -f -

Standard error names each field that is changed or without effect. docs/guides/moving-from-metallb.md has the details.")]
    Metallb {
        /// Files, directories, or - for standard input
        #[arg(value_name = "FILE|DIR|-", default_value = "-")]
        paths: Vec<PathBuf>,
    },
}

/// The arguments of `tartan uninstall`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # show what would be done
  tartan uninstall --dry-run
  # asks for confirmation
  tartan uninstall
  tartan uninstall --yes
  # in Kubernetes: from ALL nodes, unless --node names one
  kubectl tartan uninstall

A running agent leaves the cluster and exits; a stopped agent does not need to be started first. The agent's configuration, programs and systemd unit are kept: they belong to the package, or to you.")]
pub(crate) struct Uninstall {
    /// Only show what would be done
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// The agent's configuration [default: /etc/tartan/tartand.toml, if it exists]
    #[arg(long, env = "TARTAN_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// The agent's state directory, if it is not in the configuration
    #[arg(long, env = "TARTAN_STATE_DIR", value_name = "DIR")]
    pub(crate) state_dir: Option<PathBuf>,
    /// The directory of the agent's socket, if it is not in the configuration
    #[arg(long, env = "TARTAN_RUN_DIR", value_name = "DIR")]
    pub(crate) run_dir: Option<PathBuf>,
    /// The cluster's store, if it is not in the configuration
    #[arg(long, env = "TARTAN_STORE", value_name = "URL")]
    pub(crate) store: Option<String>,
    /// The directory of the container runtime's network configuration [default: /etc/cni/net.d]
    #[arg(long, value_name = "DIR")]
    pub(crate) cni_config: Option<PathBuf>,
    /// The directory of the container runtime's network plugins [default: /opt/cni/bin]
    #[arg(long, value_name = "DIR")]
    pub(crate) cni_plugins: Option<PathBuf>,
    /// Keep the store. Change nothing if the agent runs in a container or outside this chroot, and so is not this package's
    #[arg(long, hide = true)]
    pub(crate) package: bool,
    /// Leave IP forwarding on, because another pod network has taken over
    #[arg(long, hide = true)]
    pub(crate) keep_forwarding: bool,
}

/// The subcommands of `tartan node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeVerb {
    /// Change a node's labels, which BGPPeer selectors match; other labels are kept
    #[command(after_help = "\
Examples:
  tartan node label n1 rack=r1 zone=a
  tartan node label n1 zone-
  tartan nodes -o json                  # all labels of all nodes")]
    Label {
        /// The node
        #[arg(id = "labelled", value_name = "NODE")]
        name: NodeName,
        /// The labels to set (KEY=VALUE) or to remove (KEY-)
        #[arg(required = true, value_name = "KEY=VALUE|KEY-")]
        changes: Vec<LabelChange>,
    },
    /// Remove a node from the cluster, and release its address blocks and name. Its agent removes Tartan's state
    /// from the kernel and exits; if it is started again, the node joins again
    #[command(
        visible_alias = "delete",
        after_help = "\
Examples:
  # this node; refused while pods are on it
  tartan node leave
  # removes the interfaces of its pods first
  tartan node leave --force
  # a node whose agent is down, by name or ID
  tartan node leave n3"
    )]
    Leave {
        /// Another node, whose agent must be down [default: this node]
        #[arg(id = "leaving", value_name = "NODE")]
        name: Option<String>,
        /// Leave even if pods are on the node: their interfaces are removed
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

/// The subcommands of `tartan check`.
#[derive(Debug, Subcommand)]
pub(crate) enum Check {
    /// Probe the data path to the other nodes now, over IPv4 and IPv6, with small and full-size packets
    Connectivity {
        /// Only these nodes [default: all]
        #[arg(value_name = "NODE")]
        nodes: Vec<NodeName>,
    },
    /// Test whether this machine's kernel has the features that Tartan uses; needs root, but no agent
    #[command(after_help = "Example:\n  tartan check kernel --preset canal")]
    Kernel {
        /// Require only the features of this preset [default: all presets]
        #[arg(long, value_parser = preset)]
        preset: Option<Preset>,
    },
}

impl Verb {
    /// Rejects commands that do not work through `kubectl tartan`, or that need `--node` there.
    ///
    /// # Errors
    /// Returns a usage error that says what to do instead.
    pub(crate) fn check_for_cluster(&self, shared: &Shared) -> Result<(), Usage> {
        let instead = match self {
            Verb::Init(_) | Verb::Join(_) => {
                "in Kubernetes, set up the nodes by applying the output of kubectl tartan manifest"
            }
            Verb::Check { what: Some(Check::Kernel { .. }) } => {
                "this command tests the machine that it runs on: run `tartan check kernel` on a node, or in a privileged pod there"
            }
            Verb::Migrate(_) if shared.node.is_some() => {
                "name the nodes without --node: kubectl tartan migrate NODE..."
            }
            Verb::Network { verb: NetworkVerb::Create { .. } } => {
                "write a ClusterNetwork, and apply it with kubectl"
            }
            Verb::Encryption { verb: EncryptionVerb::Rotate } => {
                "nodes read the password from a Secret: change it there, and wait for each change to reach all nodes"
            }
            Verb::Denied { follow: true, .. }
            | Verb::Bundle { .. }
            | Verb::Node { verb: NodeVerb::Leave { name: None, .. } }
                if shared.node.is_none() =>
            {
                "this command applies to one node: specify it with --node"
            }
            _ => return Ok(()),
        };
        Err(Usage(instead.into()))
    }

    /// Rejects commands that cannot run on a whole lab or on the hosts of `--ssh`, instead of picking a node for them.
    pub(crate) fn check_for_many(&self, shared: &Shared) -> Result<(), Usage> {
        let error = match self {
            Verb::Denied { follow: true, .. }
            | Verb::Node { verb: NodeVerb::Leave { .. } }
            | Verb::Mesh { verb: MeshVerb::Connect { .. } | MeshVerb::Forget { .. } }
            | Verb::Encryption { verb: EncryptionVerb::Rotate } => match shared.ssh.len() {
                0 => "--lab requires a node for this command: add --node NODE",
                1 => return Ok(()),
                _ => "this command applies to one node: name only one host after --ssh",
            },
            Verb::Init(_)
            | Verb::Join(_)
            | Verb::Network { verb: NetworkVerb::Create { .. } }
            | Verb::Uninstall(_)
            | Verb::Bundle { .. }
            | Verb::Check { what: Some(Check::Kernel { .. }) }
            | Verb::Encryption { verb: EncryptionVerb::Password(_) }
            | Verb::Lab(_)
            | Verb::Import { .. }
            | Verb::Manifest(_)
            | Verb::Completion { .. }
            | Verb::ManPages { .. }
            | Verb::Migrate(_)
            | Verb::InstallCni(_)
            | Verb::FindApiServer(_)
            | Verb::CreateNetwork(_)
            | Verb::ServeMetrics(_)
            | Verb::PreviousNetwork { .. }
            | Verb::Relay
            | Verb::Version
                if !shared.ssh.is_empty() =>
            {
                "this command works only on this machine: omit --ssh, or log in to the host and run it there"
            }
            _ => return Ok(()),
        };
        Err(Usage(error.into()))
    }
}

/// Parses a prefix, or a single address as a /32 or /128 prefix.
fn prefix_or_address(text: &str) -> Result<Cidr, String> {
    let prefix: Result<Cidr, AddressError> =
        text.parse::<IpAddr>().map_or_else(|_| text.parse(), |address| Ok(Cidr::host(address)));
    prefix.map_err(|error| match error {
        AddressError::Cidr { text } => {
            format!("{text:?} is neither a prefix nor an address: write 198.51.100.0/24 or 198.51.100.7")
        }
        other => other.to_string(),
    })
}

/// Returns the help text that lists all kinds with their abbreviations: Tartan's and Kubernetes' kinds first, then the others.
fn kinds_help() -> String {
    const MAX_ABBREVIATION: usize = 6;
    let mut kinds = ObjectKind::ALL;
    kinds.sort_by_key(|kind| {
        let in_group = |prefix: &str| kind.api_version().starts_with(prefix);
        (in_group("projectcalico.org") || in_group("security.istio.io"), in_group("policy."))
    });
    let listed = kinds.map(|kind| match kind.words() {
        [word, _, short, ..] if short.len() <= MAX_ABBREVIATION => format!("{word} ({short})"),
        words => words.first().copied().unwrap_or_default().to_owned(),
    });
    format!("The kind: {}", listed.join(", "))
}

fn kind(word: &str) -> Result<ObjectKind, String> {
    ObjectKind::from_word(word).ok_or_else(|| {
        let words = ObjectKind::ALL.into_iter().flat_map(|kind| kind.words()).chain(&["policies"]);
        match did_you_mean(&word.to_lowercase(), words) {
            suggestion if suggestion.is_empty() => {
                "there is no such kind; `tartan get --help` lists them".into()
            }
            suggestion => format!("there is no such kind{suggestion}"),
        }
    })
}

fn listing(word: &str) -> Result<Listing, String> {
    match word {
        "all" => Ok(Listing::All),
        "policies" | "policy" => Ok(Listing::Policies),
        _ => kind(word).map(Listing::Kind),
    }
}
