//! `tartan-kubernetes` runs a Kubernetes cluster on this machine. `cargo xtask kubernetes` builds the required programs and
//! runs it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand, value_parser};
use tartan_kubernetes::proxy::{Faults, Lists, Proxy, Refusal};
use tartan_kubernetes::{Cache, Cluster, Options, PLAIN, conformance, fetch, proxy};
use tartan_netlab::error::{Usage, exit_code};
use tartan_netlab::names::LabName;

const EXAMPLES: &str = "\
Examples:
  tartan-kubernetes up --family dual --proxy nftables --preset calico
  tartan-kubernetes fault --refuse 500
  tartan-kubernetes fault                   clear all faults
  tartan-kubernetes down";

/// Run Kubernetes in namespaces of this machine: a kubeadm cluster with a control plane node and two workers
#[derive(Parser)]
#[command(name = "tartan-kubernetes", after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Download the programs that the cache lacks; exit code 2 if micromamba is missing
    #[command(alias = "build")]
    Fetch {
        /// Download only what tests without kubelets need
        #[arg(long)]
        api_server_only: bool,
    },
    /// Start a cluster and install Tartan on it
    Up {
        /// The cluster's name
        #[arg(long, default_value = "kubernetes")]
        name: LabName,
        /// Do not install Tartan; the nodes have no pod network
        #[arg(long)]
        bare: bool,
        #[command(flatten)]
        options: Options,
        /// Flags for `tartan manifest`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAG")]
        manifest: Vec<String>,
    },
    /// Stop and remove a cluster, or the remains of one
    Down {
        /// The cluster's name
        #[arg(long, default_value = "kubernetes")]
        name: LabName,
    },
    /// Cut a node's power, and boot it again
    Reboot {
        /// The cluster's name
        #[arg(long, default_value = "kubernetes")]
        name: LabName,
        /// The node's name
        node: String,
    },
    /// Make the API server unreachable, slow or faulty for agents; without flags, clear all faults
    Fault {
        /// The cluster's name
        #[arg(long, default_value = "kubernetes")]
        name: LabName,
        #[command(flatten)]
        flags: FaultFlags,
    },
    /// Run Kubernetes' sig-network and ClusterNetworkPolicy tests on a new cluster
    #[command(override_usage = "cargo xtask conformance [OPTIONS]")]
    Conformance(conformance::Flags),
    /// Run the fault-injecting proxy in front of an API server
    #[command(hide = true)]
    Proxy {
        /// The address to listen on
        #[arg(long)]
        listen: SocketAddr,
        /// The address of the API server
        #[arg(long)]
        server: SocketAddr,
        /// The directory with the server and CA certificates
        #[arg(long)]
        folder: PathBuf,
    },
}

/// The faults to inject between the agents and the API server.
#[derive(Args)]
struct FaultFlags {
    /// Close every connection immediately
    #[arg(long)]
    away: bool,
    /// Delay every request by this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    delay: u64,
    /// Respond with this HTTP error status, such as 429 or 500
    #[arg(long, value_name = "STATUS", value_parser = value_parser!(u16).range(400..600))]
    refuse: Option<u16>,
    /// Return stale lists, as they were at this resource version
    #[arg(long, value_name = "VERSION")]
    lists_of: Option<String>,
}

impl From<FaultFlags> for Faults {
    fn from(FaultFlags { away, delay, refuse, lists_of }: FaultFlags) -> Faults {
        Faults {
            is_away: away,
            delay: Duration::from_secs(delay),
            refusal: refuse.map(|status| Refusal { status, retry_after: None }),
            lists: lists_of.map_or(Lists::Complete, Lists::AsOf),
            ..Faults::default()
        }
    }
}

fn main() -> ExitCode {
    match run(Cli::parse().verb) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(exit_code(&error))
        }
    }
}

fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Fetch { api_server_only: true } => fetch::api_server(&Cache::of_user()?),
        Verb::Fetch { api_server_only: false } => fetch::fill(&Cache::of_user()?),
        Verb::Up { name, bare, options, manifest } => up(&name, bare, options, &manifest),
        Verb::Down { name } => {
            let was_up = Cluster::down(&name)?;
            println!("{name} {}", if was_up { "is down" } else { "was not up" });
            Ok(())
        }
        Verb::Reboot { name, node } => {
            let cluster = find(&name)?;
            let found = cluster.all_nodes().into_iter().find(|it| it.name() == node);
            cluster.reboot(&found.ok_or_else(|| Usage(format!("{name} has no node {node}")))?)
        }
        Verb::Fault { name, flags } => {
            Proxy::at(&find(&name)?.control().folder()).set(flags.into()).map(drop)
        }
        Verb::Conformance(flags) => conformance::run(&flags),
        Verb::Proxy { listen, server, folder } => proxy::serve::run(listen, server, &folder),
    }
}

fn find(name: &LabName) -> Result<Cluster> {
    Ok(Cluster::find(name, &Cache::of_user()?).ok_or_else(|| Usage(format!("{name} is not up")))?)
}

fn up(name: &LabName, bare: bool, options: Options, flags: &[String]) -> Result<()> {
    let begin = Instant::now();
    let step = |what: &str| println!("{:>4.0} s: {what}", begin.elapsed().as_secs_f64());
    let cache = Cache::of_user()?;
    fetch::fill(&cache)?;
    step("starting the control plane and two workers");
    let cluster = Cluster::up(name, &cache, options)?;
    if bare {
        step("up; the nodes wait for a network");
    } else {
        step("installing Tartan");
        let installed = cluster.install(&flags.iter().map(String::as_str).collect::<Vec<_>>());
        installed.with_context(|| {
            format!("the cluster is left running for inspection; remove it with: cargo xtask kubernetes down --name {name}")
        })?;
        step("up");
    }
    let folder = name.directory();
    let kubectl = folder.join("kubectl");
    let kubectl = kubectl.display();
    println!("\n{}", cluster.kubectl(&["get", "nodes", "--output=wide"])?);
    println!("Try next:");
    println!("  {kubectl} get pods --all-namespaces --output=wide");
    if bare {
        println!("  import Tartan's image, and install it: docs/guides/kubernetes-lab.md#import-an-image");
    } else {
        println!(
            "  {kubectl} create deployment web --image={PLAIN} --replicas=4   # no other image is there"
        );
        println!("  {kubectl} exec deployment/web -- ip address");
    }
    println!("  ls {}/*/*.log", folder.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_flags_are_parsed() {
        let faults = |flags: &[&str]| {
            let words = [&["tartan-kubernetes", "fault"][..], flags].concat();
            match Cli::try_parse_from(words).map(|cli| cli.verb) {
                Ok(Verb::Fault { flags, .. }) => Some(Faults::from(flags)),
                _ => None,
            }
        };
        assert_eq!(faults(&[]), Some(Faults::default()));
        let refusal = Some(Refusal { status: 429, retry_after: None });
        assert_eq!(faults(&["--refuse", "429"]), Some(Faults { refusal, ..Faults::default() }));
        assert_eq!(faults(&["--refuse", "200"]), None);
    }
}
