//! Command-line arguments of `tartan lab`, which runs a cluster on this machine. [`tartan_netlab`] implements the lab.

mod fault;
mod run;
mod show;

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};
use tartan_model::{Cidr, Family, Name, NetworkName, PodName};
use tartan_netlab::matrix::Protocol;
use tartan_netlab::names::{LabName, LabNode, LabelError};
use tartan_netlab::router;
use tartan_objects::label::LabelChange;

use fault::FaultVerb;
pub(crate) use run::run;

const EXAMPLES: &str = "\
Examples:
  tartan lab up                            # three nodes with two pods each
  tartan lab matrix                        # test pod-to-pod connectivity
  tartan lab exec p1 -- ip address         # a command in a pod
  tartan lab node exec n1 -- ip route      # a command on a node
  tartan --lab lab --node n1 peers         # query a node's agent
  tartan lab up --lab blue --nodes 5       # start a second lab
  tartan lab down --all                    # remove all labs";

/// A cluster on this machine: real agents and pods in network namespaces, no Kubernetes
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Lab {
    /// The lab's name; --lab does the same [default: lab]
    #[arg(long, global = true, value_name = "LAB")]
    name: Option<LabName>,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Bring a lab up, and wait until it works
    #[command(after_help = "\
Examples:
  tartan lab up --nodes 5 --pods 1 --family dual
  tartan lab up --demo                                 # traffic for `tartan ui`
  tartan lab up --store etcd --etcd-members 3
  tartan lab up --preset weave --nodes 5               # a mesh without a store
  tartan lab up --set attachment=routed --set vxlan.port=4789
  tartan lab up --lab small --set 'pools=[{cidr: 10.9.0.0/16, blockSize: 28}]'")]
    Up(Up),
    /// Stop a lab and remove it completely
    #[command(after_help = "\
Examples:
  tartan lab down --lab blue
  tartan lab down --all")]
    Down {
        /// Remove all labs on this machine
        #[arg(long)]
        all: bool,
    },
    /// List the labs on this machine
    #[command(after_help = "Example: tartan lab list -o json")]
    List,
    /// Show a lab's nodes and pods, with their addresses and the agents' health
    #[command(after_help = "Example: tartan lab status --lab blue")]
    Status,
    /// Add, reboot or remove a node, or run a command on one
    #[command(subcommand, after_help = "Example: tartan lab node add n4")]
    Node(NodeVerb),
    /// Add a router with a real BGP daemon, or remove it
    #[command(subcommand, after_help = "Example: tartan lab router add r1 --software bird --as 65000")]
    Router(RouterVerb),
    /// Add, label, move or remove a pod
    #[command(subcommand, after_help = "Example: tartan lab pod add web --node n2 -n shop -l app=web")]
    Pod(PodVerb),
    /// Label a namespace of pods
    #[command(subcommand, after_help = "Example: tartan lab namespace label shop team=blue")]
    Namespace(NamespaceVerb),
    /// Run a command in a pod's network namespace
    #[command(after_help = "\
Examples:
  tartan lab exec p1 -- ip address
  tartan lab exec -n shop web -- sh")]
    Exec {
        /// The pod, as NAME or NAMESPACE/NAME
        pod: String,
        /// The pod's namespace [default: default]
        #[arg(short, long)]
        namespace: Option<Name>,
        /// The command
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
    /// Show which pods reach each other and themselves; exit code 1 unless all do
    #[command(after_help = "\
Examples:
  tartan lab matrix
  tartan lab matrix --protocol udp --port 81 --family ipv6
  tartan lab matrix -o json | jq '.\"default/p1\"'")]
    Matrix(MatrixFlags),
    /// Inject or clear faults: break the network between nodes, or stop agents
    #[command(subcommand, after_help = fault::EXAMPLES)]
    Fault(FaultVerb),
    /// Stop, start or wipe the lab's etcd
    #[command(
        subcommand,
        after_help = "\
Examples:
  tartan lab up --store etcd
  tartan lab store stop
  tartan lab store start
  tartan lab store wipe"
    )]
    Store(StoreVerb),
    /// Run the workload of a demo pod
    #[command(hide = true)]
    Demo {
        /// The pod
        #[arg(long)]
        pod: PodName,
    },
    /// Keep the namespaces of a lab without root
    #[command(hide = true)]
    Hold,
    /// Answer connectivity probes in a pod
    #[command(hide = true)]
    Respond {
        /// The pod
        #[arg(long)]
        pod: PodName,
    },
}

#[derive(Debug, Args)]
struct Up {
    /// The network's preset: flannel; canal, with routed pods; calico, with BGP routing; or weave, one encrypted
    /// segment over all nodes. With --demo, the default is canal
    #[arg(long, default_value = "flannel", default_value_if("demo", "true", "canal"))]
    preset: String,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_name = "N")]
    nodes: u32,
    /// Number of node subnets, joined by a router; nodes are assigned to them round-robin
    #[arg(long, default_value_t = 1, value_name = "N")]
    links: u8,
    /// Number of interfaces per node: eth0, eth1 and so on, each on separate subnets
    #[arg(long, default_value_t = 1, value_name = "N")]
    uplinks: u8,
    /// Number of racks, each with its own subnet, AS and BGP router (tor1, tor2 and so on); for --preset calico
    #[arg(long, value_name = "N", conflicts_with_all = ["links", "uplinks"])]
    racks: Option<u8>,
    /// The BGP software of the racks' routers: bird or frr [default: bird]
    #[arg(long, value_enum, requires = "racks", hide_possible_values = true)]
    software: Option<Software>,
    /// Put the nodes of all racks into one AS
    #[arg(long, requires = "racks")]
    one_as: bool,
    /// Number of pods per node. With --demo, the default is 0
    #[arg(long, default_value_t = 2, default_value_if("demo", "true", "0"), value_name = "N")]
    pods: u32,
    /// The pods' IP families
    #[arg(long, value_enum, default_value_t = Families::Ipv4)]
    family: Families,
    /// The nodes' IP families [default: same as --family, but ipv4 for dual unless the preset is calico]
    #[arg(long, value_enum)]
    underlay: Option<Families>,
    /// The store for the cluster's state; gossip keeps it on each node [default: sqlite, or gossip for weave]
    #[arg(long, value_enum)]
    store: Option<Store>,
    /// Number of etcd members, 1 to 5; for `--store etcd` [default: 1]
    #[arg(long, value_name = "N")]
    etcd_members: Option<u32>,
    /// Set a field under `spec` of the ClusterNetwork; the value is YAML; can be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Add a small shop in three namespaces, with policies, steady traffic and one denied client
    #[arg(long)]
    demo: bool,
    /// Keep a lab that fails to come up
    #[arg(long)]
    keep: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Families {
    Ipv4,
    Ipv6,
    Dual,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum OneFamily {
    Ipv4,
    Ipv6,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Store {
    Sqlite,
    Etcd,
    Gossip,
}

#[derive(Debug, Clone, Copy, Subcommand)]
enum StoreVerb {
    /// Stop etcd; its data is kept
    #[command(after_help = "Example: tartan lab store stop")]
    Stop,
    /// Start etcd, and wait until it answers
    #[command(after_help = "Example: tartan lab store start")]
    Start,
    /// Delete all etcd data; if etcd is running, it is restarted empty
    #[command(after_help = "Example: tartan lab store wipe")]
    Wipe,
}

#[derive(Debug, Subcommand)]
enum NodeVerb {
    /// Add a node, and wait until all nodes reach each other
    #[command(after_help = "Examples:\n  tartan lab node add n4\n  tartan lab node add n5 --behind-nat home")]
    Add {
        /// The node's name
        #[arg(id = "lab-node", value_name = "NODE")]
        node: LabNode,
        /// Put a mesh node behind a NAT router; nodes that name the same router share it
        #[arg(long, value_name = "ROUTER")]
        behind_nat: Option<LabNode>,
        /// Make the router choose a random source port for each connection
        #[arg(long, requires = "behind_nat")]
        random_ports: bool,
    },
    /// Remove a node with its pods
    #[command(
        name = "delete",
        visible_alias = "rm",
        alias = "remove",
        after_help = "Example: tartan lab node delete n4"
    )]
    Rm {
        /// The node's name
        #[arg(id = "lab-node", value_name = "NODE")]
        node: LabNode,
    },
    /// Reboot a node as after a power failure: its pods disappear without a CNI DEL
    #[command(after_help = "Example: tartan lab node reboot n1")]
    Reboot {
        /// The node's name
        #[arg(id = "lab-node", value_name = "NODE")]
        node: LabNode,
    },
    /// Run a command in a node's network namespace; `outside` is a host beyond the router
    #[command(after_help = "\
Examples:
  tartan lab node exec n1 -- ip route
  tartan lab node exec outside -- sh")]
    Exec {
        /// The node's name
        #[arg(id = "lab-node", value_name = "NODE")]
        node: String,
        /// The command
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
}

#[derive(Debug, Subcommand)]
enum RouterVerb {
    /// Add a router, make it a BGP peer of all nodes, and wait until routes are exchanged
    #[command(after_help = "\
Examples:
  tartan lab up --preset calico
  tartan lab router add r1 --software bird --as 65000
  # ping a network that the router announces
  tartan lab exec p1 -- ping 198.18.3.1
  # show the pod routes that the router has learned
  tartan lab node exec r1 -- ip route

Only bird and frr forward packets. exabgp writes every message that it receives into received.json in the router's directory, /run/tartan-lab/LAB/ROUTER.")]
    Add {
        /// The router's name
        router: LabNode,
        /// The router's BGP software
        #[arg(long, value_enum)]
        software: Software,
        /// The router's AS number
        #[arg(long = "as", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        asn: u32,
        /// The node interface whose subnet the router joins: 0 for eth0, 1 for eth1
        #[arg(long, value_name = "N", default_value_t = 0)]
        uplink: u8,
        /// An additional prefix to announce, which other routers may announce, too; can be repeated
        #[arg(long = "network", value_name = "CIDR")]
        networks: Vec<Cidr>,
    },
    /// Remove a router
    #[command(
        name = "delete",
        visible_alias = "rm",
        alias = "remove",
        after_help = "Example: tartan lab router delete r1"
    )]
    Rm {
        /// The router's name
        router: LabNode,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Software {
    Bird,
    Frr,
    Gobgp,
    Exabgp,
}

impl From<Software> for router::Software {
    fn from(software: Software) -> router::Software {
        match software {
            Software::Bird => router::Software::Bird,
            Software::Frr => router::Software::Frr,
            Software::Gobgp => router::Software::Gobgp,
            Software::Exabgp => router::Software::Exabgp,
        }
    }
}

#[derive(Debug, Subcommand)]
enum PodVerb {
    /// Add a pod through the CNI plugin
    #[command(after_help = "Example: tartan lab pod add web --node n2 -n shop -l app=web")]
    Add {
        /// The pod's name
        pod: Name,
        /// The node to run the pod on
        // This flag must have the same name and type as the global `--node` flag, because clap treats the two as one argument.
        #[arg(long, value_parser = node)]
        node: String,
        /// The pod's namespace
        #[arg(short, long, default_value = "default")]
        namespace: Name,
        /// A label
        #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = label)]
        labels: Vec<(String, String)>,
        /// The pod's ClusterNetwork
        #[arg(long, default_value = "default")]
        network: NetworkName,
    },
    /// Change a pod's labels: writes a Pod object as `tartan apply` does; other labels are kept
    #[command(after_help = "\
Examples:
  tartan lab pod label web -n shop app=web tier=front
  tartan lab pod label shop/web tier-")]
    Label {
        /// The pod, as NAME or NAMESPACE/NAME
        pod: String,
        /// The pod's namespace [default: default]
        #[arg(short, long)]
        namespace: Option<Name>,
        /// The labels to set (KEY=VALUE) or to remove (KEY-)
        #[arg(required = true, value_name = "KEY=VALUE|KEY-")]
        changes: Vec<LabelChange>,
    },
    /// Move a pod to another node, where it keeps its addresses and connections; for the preset weave
    #[command(after_help = "Example: tartan lab pod move p1 --node n2")]
    Move {
        /// The pod, as NAME or NAMESPACE/NAME
        pod: String,
        /// The node to move the pod to
        #[arg(long, value_parser = node)]
        node: String,
        /// The pod's namespace [default: default]
        #[arg(short, long)]
        namespace: Option<Name>,
    },
    /// Remove a pod through the CNI plugin
    #[command(
        name = "delete",
        visible_alias = "rm",
        alias = "remove",
        after_help = "Example: tartan lab pod delete web -n shop"
    )]
    Rm {
        /// The pod, as NAME or NAMESPACE/NAME
        pod: String,
        /// The pod's namespace [default: default]
        #[arg(short, long)]
        namespace: Option<Name>,
    },
}

#[derive(Debug, Subcommand)]
enum NamespaceVerb {
    /// Change a namespace's labels: writes a Namespace object as `tartan apply` does; other labels are kept
    #[command(after_help = "\
Examples:
  tartan lab namespace label shop team=blue
  tartan lab namespace label shop team-")]
    Label {
        /// The namespace
        // The argument ID cannot be `name`, because the lab's `--name` flag already uses it.
        #[arg(id = "labelled", value_name = "NAMESPACE")]
        namespace: Name,
        /// The labels to set (KEY=VALUE) or to remove (KEY-)
        #[arg(required = true, value_name = "KEY=VALUE|KEY-")]
        changes: Vec<LabelChange>,
    },
}

#[derive(Debug, Args)]
struct MatrixFlags {
    /// The destination port: 80 or 81
    #[arg(long, default_value_t = 80)]
    port: u16,
    /// The protocol to test
    #[arg(long, value_enum, default_value_t = ProbeProtocol::Tcp)]
    protocol: ProbeProtocol,
    /// Test only this family [default: every family that both pods have must work]
    #[arg(long, value_enum)]
    family: Option<OneFamily>,
    /// Only pods in this ClusterNetwork
    #[arg(long)]
    network: Option<NetworkName>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ProbeProtocol {
    Tcp,
    Udp,
    Icmp,
}

impl Families {
    fn list(self) -> Vec<Family> {
        match self {
            Families::Ipv4 => vec![Family::Ipv4],
            Families::Ipv6 => vec![Family::Ipv6],
            Families::Dual => Family::ALL.to_vec(),
        }
    }

    /// Returns the IP family that nodes use to reach each other. Dual-stack nodes use IPv4.
    fn first(self) -> Family {
        match self {
            Families::Ipv4 | Families::Dual => Family::Ipv4,
            Families::Ipv6 => Family::Ipv6,
        }
    }
}

impl From<Family> for Families {
    fn from(family: Family) -> Families {
        match family {
            Family::Ipv4 => Families::Ipv4,
            Family::Ipv6 => Families::Ipv6,
        }
    }
}

impl From<OneFamily> for Family {
    fn from(family: OneFamily) -> Family {
        match family {
            OneFamily::Ipv4 => Family::Ipv4,
            OneFamily::Ipv6 => Family::Ipv6,
        }
    }
}

impl From<ProbeProtocol> for Protocol {
    fn from(ask: ProbeProtocol) -> Protocol {
        match ask {
            ProbeProtocol::Tcp => Protocol::Tcp,
            ProbeProtocol::Udp => Protocol::Udp,
            ProbeProtocol::Icmp => Protocol::Icmp,
        }
    }
}

fn node(text: &str) -> Result<String, LabelError> {
    text.parse::<LabNode>().map(String::from)
}

fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.into(), value.into())),
        _ => Err("write KEY=VALUE, as in app=web".into()),
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::args::{self, Cli};
    use crate::output::Output;

    fn parse(line: &str) -> (Lab, Output) {
        let words = ["tartan", "lab"].into_iter().chain(line.split_whitespace());
        let Cli { shared, verb: args::Verb::Lab(lab) } = Cli::try_parse_from(words).unwrap() else {
            panic!()
        };
        (lab, shared.output)
    }

    #[test]
    fn the_labs_name_and_the_format_go_anywhere_before_the_command() {
        let lines = [
            "--name x -o json exec p1 -- ls",
            "exec --name x -o json p1 -- ls",
            "exec p1 -o json --name x -- ls",
        ];
        for line in lines {
            let (lab, output) = parse(line);
            assert_eq!((lab.name.unwrap().to_string(), output), ("x".into(), Output::Json), "{line}");
        }
        let Verb::Exec { command, .. } = parse("exec p1 -- ls --name y -o json").0.verb else { panic!() };
        assert_eq!(command, ["ls", "--name", "y", "-o", "json"]);
    }

    #[test]
    fn pod_add_parses_its_node_and_labels() {
        let (lab, _) = parse("pod add web --node n2 -n shop -l app=web -l tier=");
        let Verb::Pod(PodVerb::Add { node, labels, .. }) = lab.verb else { panic!() };
        assert_eq!(node, "n2");
        assert_eq!(labels, [("app".into(), "web".into()), ("tier".into(), String::new())]);
    }

    #[test]
    fn label_commands_parse_for_pods_and_namespaces() {
        let (lab, _) = parse("namespace label --name x shop team=blue old-");
        let Verb::Namespace(NamespaceVerb::Label { namespace, changes }) = lab.verb else { panic!() };
        let name = lab.name.unwrap().to_string();
        assert_eq!((name.as_str(), namespace.as_str(), changes.len()), ("x", "shop", 2));
        let (lab, _) = parse("pod label web -n shop team=blue");
        let Verb::Pod(PodVerb::Label { pod, namespace, changes }) = lab.verb else { panic!() };
        assert_eq!((pod.as_str(), namespace.unwrap().as_str(), changes.len()), ("web", "shop", 1));
    }

    #[test]
    fn clap_definitions_are_valid() {
        Cli::command().debug_assert();
    }
}
