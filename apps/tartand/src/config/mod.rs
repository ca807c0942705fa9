//! The node's configuration. Flags override environment variables, which override the configuration file.

mod containers;
#[cfg(test)]
mod documentation;
mod labels;
mod manifest;
mod peers;
mod store_url;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::Write;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;

use clap::{CommandFactory, Parser, ValueEnum};
use serde::Deserialize;
use tartan_decide::ServiceSettings;
use tartan_http::{Listen, NotLocal};
use tartan_kernel::sysctl;
use tartan_model::{ChoiceError, Cidr, Cipher, NodeName, Port, SleeveEnd, UplinkChoice, WireGuardEnd};
use tartan_objects::secret;

pub use containers::ContainerConfig;
pub use manifest::ManifestVariables;
pub use peers::{PeerAddress, PeerAddresses};
pub use store_url::{EtcdKeys, StoreUrl};

use crate::machine::MachineFlags;
use containers::{ContainerKeys, RUN_DIR};
use labels::NodeLabels;

/// The configuration file that is read if `--config` is not given.
const DEFAULT_FILE: &str = "/etc/tartan/tartand.toml";
const STATE_DIR: &str = "/var/lib/tartan";
/// Maximum size of the configuration file: 64 KiB.
const MAX_FILE: u64 = 64 << 10;

/// The Tartan node agent.
///
/// It sets up and maintains the addresses, interfaces and routes of local pods.
/// It runs in the foreground and logs to standard error.
/// The package installs the documentation named below in /usr/share/doc/tartan.
///
/// Example: tartand --node-name n1 --interface eth1
#[derive(Debug, Parser)]
#[command(name = "tartand", version, verbatim_doc_comment)]
struct Flags {
    /// The configuration file; its keys are these flags, with `_` instead of `-` [default: /etc/tartan/tartand.toml, if it
    /// exists]
    #[arg(long, env = "TARTAN_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// The node's name, unique in the cluster [default: the host name in lower case, at the time when the node joined]
    #[arg(long, env = "TARTAN_NODE_NAME")]
    node_name: Option<NodeName>,
    /// Where the cluster's state is stored: `sqlite:///PATH`, `etcd://HOST[:PORT][,…][/PREFIX]`, `kubernetes` or `gossip`
    /// (docs/operations/stores.md) [default: `sqlite:///var/lib/tartan/tartan.db`]
    #[arg(long, env = "TARTAN_STORE", value_name = "URL")]
    store: Option<StoreUrl>,
    #[command(flatten)]
    etcd: EtcdKeys,
    /// The kubeconfig for the store `kubernetes` [default: the service account of the agent's pod]
    #[arg(long, env = "TARTAN_KUBECONFIG", value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Up to 32 other nodes of the mesh for the store `gossip`, each `HOST[:PORT]`: a list in the file, separated by commas
    /// as a flag. A node with no peers and no saved state creates a new mesh (docs/guides/mesh.md) [default: none]
    #[arg(long, env = "TARTAN_PEERS", value_name = "HOST[:PORT][,…]")]
    peers: Option<PeerAddresses>,
    /// The gossip port, UDP and TCP. If it is not the default, other nodes must include it in their `peers` entry for this
    /// node [default: 8474]
    #[arg(long, env = "TARTAN_MESH_PORT", value_name = "PORT")]
    mesh_port: Option<Port>,
    #[command(flatten)]
    machine: MachineFlags,
    /// The interface that connects to the other nodes (the uplink): a name, a name pattern (`en[op]*`), a CIDR that
    /// contains its address, or `can-reach=ADDRESS` (docs/operations/hosts.md#the-uplink) [default: the interface of the
    /// default route]
    #[arg(long, env = "TARTAN_INTERFACE", value_name = "NAME|PATTERN|CIDR|can-reach=ADDRESS")]
    interface: Option<Interface>,
    /// The node's address on the uplink [default: chosen automatically]
    #[arg(long, env = "TARTAN_ADDRESS")]
    address: Option<IpAddr>,
    /// The address at which other nodes reach this node if it is behind NAT; a mesh does not need it. A list may have one
    /// address per IP family, written `IPV4,IPV6` as a flag (docs/guides/paths.md#nodes-behind-nat) [default: none]
    #[arg(long, env = "TARTAN_PUBLIC_ADDRESS", value_name = "ADDRESS[,ADDRESS]")]
    public_address: Option<PublicAddresses>,
    /// The node's labels, by which BGPPeers select it: `{rack = "r1", zone = "a"}`, or `rack=r1,zone=a` as a flag. Labels
    /// set with `tartan node label` take precedence [default: none]
    #[arg(long, env = "TARTAN_LABELS", value_name = "KEY=VALUE[,KEY=VALUE]")]
    labels: Option<NodeLabels>,
    /// The directory for state that must survive a reboot: the node's ID, pod records and original kernel settings
    /// [default: `/var/lib/tartan`]
    #[arg(long, env = "TARTAN_STATE_DIR", value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// The directory for the agent's sockets: `tartand.sock`, and `docker.sock` for Docker unless the store is `kubernetes`
    /// [default: `/run/tartan`]
    #[arg(long, env = "TARTAN_RUN_DIR", value_name = "DIR")]
    run_dir: Option<PathBuf>,
    /// The directory for pinned BPF programs, on an already mounted BPF file system, such as `/sys/fs/bpf/tartan`. The
    /// agent creates the directory, mounts nothing, and removes only its own pins [default: `bpf` in `run_dir`, where the
    /// agent mounts a BPF file system]
    #[arg(long, env = "TARTAN_BPF_DIR", value_name = "DIR")]
    bpf_dir: Option<PathBuf>,
    /// The sysctl directory, which contains `net/ipv4` and `net/ipv6`. In a container, mount the host's `/proc/sys/net`
    /// there as `net` (docs/reference/configuration.md#in-a-container) [default: `/proc/sys`]
    #[arg(long, env = "TARTAN_SYSCTL_DIR", value_name = "DIR")]
    sysctl_dir: Option<PathBuf>,
    /// The level of the log on standard error: `error`, `warn`, `info`, `debug` or `trace` [default: `info`]
    #[arg(long, env = "TARTAN_LOG", value_name = "LEVEL")]
    log: Option<String>,
    /// Where `/metrics`, `/healthz` and `/readyz` are served: `unix:/PATH`, `127.0.0.1:PORT` or `[::1]:PORT` [default:
    /// none]
    #[arg(long, env = "TARTAN_METRICS_LISTEN", value_name = "PLACE")]
    metrics_listen: Option<Listen>,
    /// Whether `/metrics` has counters of connections and bytes for up to 500 pairs of workloads
    /// (docs/guides/flow-log.md#metrics) [default: `false`]
    #[arg(long, env = "TARTAN_FLOW_METRICS", value_name = "BOOL", action = clap::ArgAction::Set)]
    flow_metrics: Option<bool>,
    /// A file to which the agent appends one line of JSON for each connection. It is rotated at 64 MiB
    /// (docs/guides/flow-log.md#collect-records) [default: none]
    #[arg(long, env = "TARTAN_FLOW_FILE", value_name = "FILE")]
    flow_file: Option<PathBuf>,
    /// The ranges in which this node's addresses have node ports: a list in the file, separated by commas as a flag
    /// (docs/guides/services.md#node-ports) [default: all addresses; in Kubernetes, all but 127.0.0.0/8]
    #[arg(long, env = "TARTAN_NODE_PORT_ADDRESSES", value_name = "CIDR[,…]", value_delimiter = ',')]
    node_port_addresses: Option<Vec<Cidr>>,
    /// The ranges that the `externalIPs` of Services must be in (docs/guides/services.md#external-ips) [default: any address]
    #[arg(long, env = "TARTAN_EXTERNAL_IP_RANGES", value_name = "CIDR[,…]", value_delimiter = ',')]
    external_ip_ranges: Option<Vec<Cidr>>,
    /// Maximum number of ARP frames, and of NDP frames, that the agent sends for LoadBalancer and egress addresses in a second
    /// (docs/guides/load-balancers.md#switches) [default: `200`]
    #[arg(long, env = "TARTAN_ARP_RATE_LIMIT", value_name = "NUMBER")]
    arp_rate_limit: Option<NonZeroU16>,
    /// Whether the agent probes the paths to other nodes, by ICMP echo (docs/operations/health.md#probes) [default: `true`]
    #[arg(long, env = "TARTAN_PROBES", value_name = "BOOL", action = clap::ArgAction::Set)]
    probes: Option<bool>,
    /// The file with the password for encrypting traffic between nodes. The agent rereads it every second
    /// (docs/guides/encryption.md) [default: `/etc/tartan/secrets/encryption/password`]
    #[arg(long, env = "TARTAN_PASSWORD_FILE", value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Restricts the sleeve (userspace tunnel) to one cipher: `aes-256-gcm`, `chacha20-poly1305` or `secretbox`. The nodes
    /// at both ends must have one in common (docs/guides/paths.md#the-sleeve) [default: the fastest that both nodes
    /// support]
    #[arg(long, env = "TARTAN_CIPHER")]
    cipher: Option<Cipher>,
    /// The UDP port for the sleeve (userspace tunnel) and for encryption handshakes. It may differ between nodes [default:
    /// 8473]
    #[arg(long, env = "TARTAN_SLEEVE_PORT", value_name = "PORT")]
    sleeve_port: Option<Port>,
    /// The UDP port for the path `wireguard`. It may differ between nodes [default: 8477]
    #[arg(long, env = "TARTAN_WIREGUARD_PORT", value_name = "PORT")]
    wireguard_port: Option<Port>,
    /// The backend of the anti-spoofing guards. `bpf`: BPF programs where the kernel supports them (since Linux 6.4),
    /// nftables rules elsewhere. `nftables`: always nftables rules. [default: `bpf`]
    #[arg(long, env = "TARTAN_GUARDS", value_enum, value_name = "BACKEND")]
    guards: Option<Guards>,
    /// The container runtime's CNI configuration directory. The agent writes `10-tartan.conflist` there as soon as it can
    /// add pods, which makes a Kubernetes node ready. The file remains when the agent exits [default: none]
    #[arg(long, env = "TARTAN_CNI_CONFIG_DIR", value_name = "DIR")]
    cni_config_dir: Option<PathBuf>,
    #[command(flatten)]
    containers: ContainerKeys,
    #[command(flatten)]
    manifest: ManifestVariables,
    /// Take over the node's name and address blocks from another node that still holds them
    #[arg(long)]
    take_over: bool,
    /// Only check the configuration and the files that it names, and exit with 0 or 2
    #[arg(long)]
    validate: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    node_name: Option<NodeName>,
    store: Option<StoreUrl>,
    etcd_ca: Option<PathBuf>,
    etcd_cert: Option<PathBuf>,
    etcd_key: Option<PathBuf>,
    etcd_user: Option<String>,
    etcd_password_file: Option<PathBuf>,
    kubeconfig: Option<PathBuf>,
    peers: Option<PeerAddresses>,
    mesh_port: Option<Port>,
    interface: Option<Interface>,
    address: Option<IpAddr>,
    public_address: Option<PublicAddresses>,
    labels: Option<NodeLabels>,
    state_dir: Option<PathBuf>,
    run_dir: Option<PathBuf>,
    bpf_dir: Option<PathBuf>,
    sysctl_dir: Option<PathBuf>,
    log: Option<String>,
    metrics_listen: Option<MetricsListen>,
    flow_metrics: Option<bool>,
    flow_file: Option<PathBuf>,
    node_port_addresses: Option<Vec<Cidr>>,
    external_ip_ranges: Option<Vec<Cidr>>,
    arp_rate_limit: Option<NonZeroU16>,
    probes: Option<bool>,
    password_file: Option<PathBuf>,
    cipher: Option<Cipher>,
    sleeve_port: Option<Port>,
    wireguard_port: Option<Port>,
    guards: Option<Guards>,
    cni_config_dir: Option<PathBuf>,
    docker_socket: Option<String>,
    podman_socket: Option<String>,
    names: Option<bool>,
}

/// The implementation of the anti-spoofing filters, which stop pods from forging their source address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Guards {
    /// BPF programs where the kernel supports them, nftables otherwise.
    #[default]
    Bpf,
    /// Filter with nftables rules, even if the kernel supports the BPF programs.
    Nftables,
}

#[derive(Debug)]
pub struct Config {
    pub node_name: NodeName,
    /// True if no name is configured, so that `node_name` is the host name.
    pub is_named_by_host: bool,
    /// The store that holds the cluster's state.
    pub store: StoreUrl,
    /// The TLS files and credentials for etcd.
    pub etcd: EtcdKeys,
    /// The other nodes to contact, if the store is `gossip`.
    pub peers: Vec<PeerAddress>,
    /// The UDP and TCP port for gossip.
    pub mesh_port: Port,
    /// Overrides for the machine's IDs, for test clusters whose nodes share one machine.
    pub machine: MachineFlags,
    /// The rule that selects the uplink, the link to the other nodes.
    pub interface: UplinkChoice,
    /// The node's address on the uplink, or `None` to choose it automatically.
    pub address: Option<IpAddr>,
    /// The addresses at which other nodes reach this node if it is behind NAT.
    pub public_addresses: Vec<IpAddr>,
    pub labels: BTreeMap<String, String>,
    /// The directory for state that must survive a reboot.
    pub state_dir: PathBuf,
    /// The directory for the agent's sockets.
    pub run_dir: PathBuf,
    /// The directory for pinned BPF programs, or `None` for a directory in `run_dir`.
    pub bpf_dir: Option<PathBuf>,
    /// The root of the sysctl tree, normally `/proc/sys`.
    pub sysctl_dir: PathBuf,
    pub log: String,
    /// The address on which metrics are served, or `None` if they are disabled.
    pub metrics_listen: Option<Listen>,
    /// True if the metrics count traffic by workload pair.
    pub flow_metrics: bool,
    /// The file to which connection records are appended.
    pub flow_file: Option<PathBuf>,
    pub services: ServiceSettings,
    /// True if the agent probes the paths to other nodes.
    pub probes: bool,
    /// The file with the password for encrypting traffic between nodes.
    pub password_file: PathBuf,
    /// The only cipher that the userspace tunnel may use, or `None` for the fastest one that both nodes support.
    pub cipher: Option<Cipher>,
    /// The UDP port of the sleeve, the userspace tunnel.
    pub sleeve_port: Port,
    /// The UDP port of the WireGuard device.
    pub wireguard_port: Port,
    /// The backend of the anti-spoofing guards.
    pub guards: Guards,
    /// The directory to which the agent writes its CNI configuration, or `None` if it writes none.
    pub cni_config_dir: Option<PathBuf>,
    /// The settings for containers outside Kubernetes.
    pub containers: ContainerConfig,
    /// The environment variables that the Kubernetes manifest has set.
    pub manifest: ManifestVariables,
    /// True if this node takes over its name and address blocks from another node that still holds them.
    pub take_over: bool,
    /// True if the program only checks this configuration.
    pub only_validates: bool,
}

/// Writes a line to standard error. Ignores failures, so that a closed pipe or a full disk cannot change the exit code.
pub fn print_error(message: &dyn Display) {
    let _ = writeln!(std::io::stderr(), "tartand: {message}");
}

/// The reason why the configuration could not be loaded.
pub enum LoadError {
    /// The command line is invalid, or requests the help or the version.
    Usage(clap::Error),
    /// The configuration file cannot be read, or a setting is invalid.
    Invalid(String),
}

impl Display for LoadError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            LoadError::Usage(error) => error.fmt(f),
            LoadError::Invalid(message) => message.fmt(f),
        }
    }
}

impl LoadError {
    /// Prints the error, and returns the exit code. For a command-line error, clap exits the process itself.
    pub fn exit(self) -> ExitCode {
        match self {
            LoadError::Usage(error) => error.exit(),
            LoadError::Invalid(message) => {
                print_error(&message);
                ExitCode::from(2)
            }
        }
    }
}

/// Prints the man page for the package to standard output.
pub fn print_man_page() -> ExitCode {
    let page = clap_mangen::Man::new(Flags::command()).section("8");
    match page.render(&mut std::io::stdout()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&error);
            ExitCode::FAILURE
        }
    }
}

impl Config {
    /// Loads the configuration from the flags, the environment and the configuration file.
    pub fn load(version: &'static str) -> Result<Config, LoadError> {
        let matches = Flags::command().version(version).try_get_matches();
        let flags = matches.and_then(|matches| <Flags as clap::FromArgMatches>::from_arg_matches(&matches));
        let flags = flags.map_err(LoadError::Usage)?;
        let usual = Path::new(DEFAULT_FILE);
        let file = match &flags.config {
            Some(path) => File::read(path).map_err(LoadError::Invalid)?,
            None if usual.exists() => File::read(usual).map_err(LoadError::Invalid)?,
            None => File::default(),
        };
        Config::merge(flags, file).map_err(LoadError::Invalid)
    }

    /// Returns the state directory, even if other keys of the configuration file are invalid.
    pub(crate) fn find_state_dir() -> PathBuf {
        let file = std::env::var_os("TARTAN_CONFIG").unwrap_or_else(|| DEFAULT_FILE.into());
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let in_line = |line: &str| toml::from_str::<File>(line).ok()?.state_dir;
        let given = std::env::var_os("TARTAN_STATE_DIR").map(PathBuf::from);
        given.or_else(|| text.lines().find_map(in_line)).unwrap_or_else(|| STATE_DIR.into())
    }

    pub fn socket(&self) -> PathBuf {
        self.run_dir.join("tartand.sock")
    }

    fn merge(flags: Flags, file: File) -> Result<Config, String> {
        let is_named_by_host = flags.node_name.is_none() && file.node_name.is_none();
        let node_name = match flags.node_name.or(file.node_name) {
            Some(name) => name,
            None => host_name()?,
        };
        let log = flags.log.or(file.log).unwrap_or_else(|| "info".into());
        if !["error", "warn", "info", "debug", "trace"].contains(&log.as_str()) {
            return Err(format!("log = {log:?} is not a log level; use error, warn, info, debug or trace"));
        }
        let etcd = flags.etcd.or(EtcdKeys {
            etcd_ca: file.etcd_ca,
            etcd_cert: file.etcd_cert,
            etcd_key: file.etcd_key,
            etcd_user: file.etcd_user,
            etcd_password_file: file.etcd_password_file,
        });
        let store = flags.store.or(file.store);
        let store = store.unwrap_or_else(|| StoreUrl::Sqlite("/var/lib/tartan/tartan.db".into()));
        let store = store.with_kubeconfig(flags.kubeconfig.or(file.kubeconfig))?;
        etcd.check(&store)?;
        let run_dir = flags.run_dir.or(file.run_dir).unwrap_or_else(|| RUN_DIR.into());
        let containers = flags.containers.or(ContainerKeys {
            docker_socket: file.docker_socket,
            podman_socket: file.podman_socket,
            names: file.names,
        });
        let containers = containers.resolve(&run_dir, &store)?;
        let peers = flags.peers.or(file.peers).unwrap_or_default();
        peers.check(&store)?;
        let address = flags.address.or(file.address);
        let node_ip = flags.manifest.node_ip().filter(|_| address.is_none());
        let usual_uplink = node_ip.map_or(UplinkChoice::DefaultRoute, UplinkChoice::OfNode);
        Ok(Config {
            node_name,
            is_named_by_host,
            store,
            etcd,
            peers: peers.into(),
            mesh_port: flags.mesh_port.or(file.mesh_port).unwrap_or(PeerAddress::PORT),
            machine: flags.machine,
            interface: flags.interface.or(file.interface).map_or(usual_uplink, |i| i.0),
            address,
            public_addresses: flags.public_address.or(file.public_address).map(|p| p.0).unwrap_or_default(),
            labels: flags.labels.or(file.labels).unwrap_or_default().texts(),
            state_dir: flags.state_dir.or(file.state_dir).unwrap_or_else(|| STATE_DIR.into()),
            run_dir,
            bpf_dir: flags.bpf_dir.or(file.bpf_dir),
            sysctl_dir: flags.sysctl_dir.or(file.sysctl_dir).unwrap_or_else(|| sysctl::FOLDER.into()),
            log,
            metrics_listen: flags.metrics_listen.or(file.metrics_listen.map(|listen| listen.0)),
            flow_metrics: flags.flow_metrics.or(file.flow_metrics).unwrap_or(false),
            flow_file: flags.flow_file.or(file.flow_file),
            services: ServiceSettings {
                node_port_ranges: flags.node_port_addresses.or(file.node_port_addresses),
                external_ip_ranges: flags.external_ip_ranges.or(file.external_ip_ranges),
                arp_rate_limit: flags.arp_rate_limit.or(file.arp_rate_limit),
            },
            probes: flags.probes.or(file.probes).unwrap_or(true),
            password_file: flags
                .password_file
                .or(file.password_file)
                .unwrap_or_else(|| secret::CLUSTER_PASSWORD.into()),
            cipher: flags.cipher.or(file.cipher),
            sleeve_port: flags.sleeve_port.or(file.sleeve_port).unwrap_or(SleeveEnd::PORT),
            wireguard_port: flags.wireguard_port.or(file.wireguard_port).unwrap_or(WireGuardEnd::PORT),
            guards: flags.guards.or(file.guards).unwrap_or_default(),
            cni_config_dir: flags.cni_config_dir.or(file.cni_config_dir),
            containers,
            manifest: flags.manifest,
            take_over: flags.take_over,
            only_validates: flags.validate,
        })
    }
}

impl File {
    fn read(path: &Path) -> Result<File, String> {
        let cannot = |error: std::io::Error| {
            format!("cannot read {}: {error}; specify another file with --config", path.display())
        };
        if std::fs::metadata(path).map_err(cannot)?.len() > MAX_FILE {
            return Err(format!(
                "{}: longer than {MAX_FILE} bytes; too large for a configuration file",
                path.display()
            ));
        }
        let text = std::fs::read_to_string(path).map_err(cannot)?;
        toml::from_str(&text).map_err(|error| {
            let (line, column) = position(&text, error.span().map_or(0, |span| span.start));
            format!("{}:{line}:{column}: {}", path.display(), error.message().replace('\n', "; "))
        })
    }
}

/// Returns the line and column of a byte offset, both counted from 1.
fn position(text: &str, offset: usize) -> (usize, usize) {
    let before = text.get(..offset).unwrap_or_default();
    let line = before.matches('\n').count() + 1;
    (line, before.chars().rev().take_while(|c| *c != '\n').count() + 1)
}

fn host_name() -> Result<NodeName, String> {
    let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    name.to_ascii_lowercase()
        .parse()
        .map_err(|error| format!("cannot use the host name: {error}; set node_name"))
}

/// The addresses at which other nodes reach this node through NAT, at most one per IP family.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "OneOrMore")]
struct PublicAddresses(Vec<IpAddr>);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected an address, or a list with one address per IP family")]
enum OneOrMore {
    One(String),
    More(Vec<String>),
}

impl PublicAddresses {
    fn parse<'a>(texts: impl Iterator<Item = &'a str>) -> Result<Self, String> {
        let mut found: Vec<IpAddr> = Vec::new();
        for text in texts {
            let address: IpAddr = text
                .trim()
                .parse()
                .map_err(|_| format!("{text:?} is not an IP address; expected one such as 203.0.113.5"))?;
            if address.is_unspecified() || address.is_multicast() || address.is_loopback() {
                return Err(format!("{address} is not an address that other nodes can reach"));
            }
            if let Some(other) = found.iter().find(|other| other.is_ipv4() == address.is_ipv4()) {
                return Err(format!(
                    "{other} and {address} are in the same IP family; specify at most one per family"
                ));
            }
            found.push(address);
        }
        if found.is_empty() {
            Err("expected at least one address".into())
        } else {
            Ok(PublicAddresses(found))
        }
    }
}

impl FromStr for PublicAddresses {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        PublicAddresses::parse(text.split(','))
    }
}

impl TryFrom<OneOrMore> for PublicAddresses {
    type Error = String;
    fn try_from(written: OneOrMore) -> Result<Self, String> {
        match written {
            OneOrMore::One(text) => text.parse(),
            OneOrMore::More(texts) => PublicAddresses::parse(texts.iter().map(String::as_str)),
        }
    }
}

/// The value of the key `interface`, which selects the uplink.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
struct Interface(UplinkChoice);

impl FromStr for Interface {
    type Err = ChoiceError;
    fn from_str(text: &str) -> Result<Self, ChoiceError> {
        text.parse().map(Interface)
    }
}

impl TryFrom<String> for Interface {
    type Error = ChoiceError;
    fn try_from(text: String) -> Result<Self, ChoiceError> {
        text.parse()
    }
}

/// The value of the key `metrics_listen`.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
struct MetricsListen(Listen);

impl TryFrom<String> for MetricsListen {
    type Error = NotLocal;
    fn try_from(text: String) -> Result<Self, NotLocal> {
        text.parse().map(MetricsListen)
    }
}
