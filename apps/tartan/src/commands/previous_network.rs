//! `tartan previous-network`: the steps of `kubectl tartan migrate` that run in a pod on the node.

mod files;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use serde::{Deserialize, Serialize};
use tartan_api::rpc::{Request, SOCKET};
use tartan_api::verb::Status;
use tartan_kernel::{EchoSockets, HandBack, PreviousNetwork};
use tartan_model::{Cidr, IfName};
use tartan_objects::network::Preset;

use crate::client::agent::Agent;
use crate::commands::check::kernel;
use crate::commands::kubernetes::install_plugin;
use crate::input::usage::preset;
use crate::output::{json, print};
use files::Files;

/// The directory under which the pod mounts the node's `/run`, `/var/lib` and `/var/log`.
pub(crate) const HOST: &str = "/host";
const PLUGINS: &str = "/opt/cni/bin";
const CONFIGS: &str = "/etc/cni/net.d";
const BGP_PORT: u16 = 179;
const AGENT_POLL_INTERVAL: Duration = Duration::from_millis(50);
const PING_INTERVAL: Duration = Duration::from_millis(250);

/// A migration step that runs on the node.
#[derive(Debug, Subcommand)]
pub(crate) enum Step {
    /// Report what the previous network has on this node, and what prevents a migration
    Inspect {
        /// The preset whose kernel features the node needs
        #[arg(long, value_parser = preset)]
        preset: Preset,
        /// The previous network runs BIRD, which the agent will replace
        #[arg(long)]
        bird: bool,
        /// The ranges of the cluster's pods
        ranges: Vec<Cidr>,
    },
    /// Let the previous network delete pods, but add none
    Pause,
    /// Undo `pause`
    Resume,
    /// Wait until the agent has registered, and then do as `remove`
    TakeOver {
        /// The ranges of the cluster's pods
        ranges: Vec<Cidr>,
    },
    /// Give Tartan's tunnels and routes to the previous network, and refuse new pods until Tartan is uninstalled
    HandBack {
        /// The name of a VXLAN device, and its new name
        #[arg(long, value_name = "OLD=NEW", value_parser = renaming)]
        tunnel: Vec<(IfName, IfName)>,
        /// A range whose routes BIRD installs
        #[arg(long)]
        bird_range: Vec<Cidr>,
        /// The ranges of the cluster's pods
        ranges: Vec<Cidr>,
    },
    /// Remove the previous network's links, routes, rules and files
    Remove {
        /// The ranges of the cluster's pods
        ranges: Vec<Cidr>,
    },
    /// Report the addresses that do not answer a ping
    Ping {
        /// How long to wait for the answers
        #[arg(long, default_value_t = 60)]
        seconds: u64,
        /// The addresses
        targets: Vec<IpAddr>,
    },
}

fn renaming(text: &str) -> Result<(IfName, IfName)> {
    let (old, new) = text.split_once('=').context("expected OLD=NEW")?;
    Ok((old.parse()?, new.parse()?))
}

/// The result of a step.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct StepReport {
    /// The previous network's objects that were found or removed.
    pub(crate) objects: Vec<String>,
    /// True if the previous network still has pods or a CNI configuration on this node.
    pub(crate) is_in_use: bool,
    /// The reasons why the migration must stop.
    pub(crate) problems: Vec<String>,
    /// True if the node has tables of `iptables-legacy`, whose rules Tartan can neither check nor remove.
    pub(crate) has_legacy_rules: bool,
    /// The chained CNI plugins that Tartan's configuration does not take over.
    #[serde(default)]
    pub(crate) chained_plugins: BTreeSet<String>,
    /// The addresses that have not answered a ping.
    pub(crate) silent: BTreeSet<IpAddr>,
}

/// Runs a step, and prints its report as JSON.
///
/// # Errors
/// Fails if the node's kernel or files cannot be read or changed.
pub(crate) fn run(step: &Step) -> Result<()> {
    let mut report = StepReport::default();
    match step {
        Step::Inspect { preset, bird, ranges } => report = check(*preset, *bird, ranges)?,
        Step::Pause => {
            install_plugin(Path::new(PLUGINS))?;
            find_files()?.set_paused(true)?;
        }
        Step::Resume => find_files()?.set_paused(false)?,
        Step::TakeOver { ranges } => {
            wait_for_agent(ranges);
            report = remove(ranges)?;
        }
        Step::Remove { ranges } => {
            report = inspect(&find_files()?, ranges)?.0;
            if report.problems.is_empty() {
                report = remove(ranges)?;
                let left = inspect(&find_files()?, ranges)?.0.objects;
                ensure!(left.is_empty(), "another program has restored: {}", left.join(", "));
            }
        }
        Step::HandBack { tunnel, bird_range, ranges } => {
            install_plugin(Path::new(PLUGINS))?;
            files::hold_pods(Path::new(CONFIGS))?;
            HandBack { tunnels: tunnel, ranges, bird_ranges: bird_range }.run()?;
        }
        Step::Ping { seconds, targets } => {
            report.silent = ping(targets, Duration::from_secs(*seconds))?;
            report.problems =
                report.silent.iter().map(|target| format!("{target} does not answer")).collect();
        }
    }
    print(&json(&report)?)
}

fn find_files() -> Result<Files> {
    Files::find(Path::new(CONFIGS), Path::new(PLUGINS), Path::new(HOST))
}

fn agent_status() -> Option<Status> {
    Agent::Socket(SOCKET.into()).ask(&Request::Status).ok()
}

/// Returns once the agent has a block in each family. From then on, other nodes send their packets to the agent's tunnel device.
fn wait_for_agent(ranges: &[Cidr]) {
    loop {
        let networks = agent_status().into_iter().flat_map(|status| status.networks);
        let blocks: Vec<Cidr> = networks.flat_map(|network| network.blocks).collect();
        if ranges.iter().all(|range| blocks.iter().any(|block| block.family() == range.family())) {
            return;
        }
        sleep(AGENT_POLL_INTERVAL);
    }
}

fn check(preset: Preset, has_bird: bool, ranges: &[Cidr]) -> Result<StepReport> {
    let (mut report, network) = inspect(&find_files()?, ranges)?;
    report.problems.extend(kernel::test(Some(preset))?.iter().filter_map(kernel::FeatureRow::problem));
    if has_bird && network.has_learned_default_route {
        report.problems.push("the node learns its default route by BGP, which Tartan does not do; add a static one, and filter the learned one".into());
    }
    let needs_port = preset == Preset::Calico && !has_bird && agent_status().is_none();
    if needs_port && let Err(error) = TcpListener::bind((Ipv4Addr::UNSPECIFIED, BGP_PORT)) {
        report.problems.push(format!("the agent needs TCP port {BGP_PORT} for BGP: {error}"));
    }
    Ok(report)
}

fn remove(ranges: &[Cidr]) -> Result<StepReport> {
    let files = find_files()?;
    let (mut report, network) = inspect(&files, ranges)?;
    // Remove the CNI configuration after the links and rules. While it exists, it prevents new pods from starting.
    network.remove()?;
    files.remove()?;
    report.objects.extend(PreviousNetwork::remove_ip_sets()?);
    Ok(report)
}

fn inspect(files: &Files, ranges: &[Cidr]) -> Result<(StepReport, PreviousNetwork)> {
    let network = PreviousNetwork::find(ranges, &files.network_names())?;
    let report = StepReport {
        objects: network.objects().into_iter().chain(files.objects()).collect(),
        has_legacy_rules: ["ip", "ip6"].iter().any(|family| {
            std::fs::read(format!("/proc/net/{family}_tables_names")).is_ok_and(|names| !names.is_empty())
        }),
        is_in_use: network.pods > 0 || files.has_config(),
        problems: network.passes.iter().map(ToString::to_string).chain(files.problems.clone()).collect(),
        chained_plugins: files.chained_plugins(),
        silent: BTreeSet::new(),
    };
    Ok((report, network))
}

/// Returns the targets that have not answered in time.
fn ping(targets: &[IpAddr], timeout: Duration) -> Result<BTreeSet<IpAddr>> {
    // Echo requests with the identifier 1 and no payload. The kernel computes the checksum only for IPv6 (RFC 3542, section 3.1).
    const IPV4: [u8; 8] = [8, 0, 0xf7, 0xfe, 0, 1, 0, 0];
    const IPV6: [u8; 8] = [128, 0, 0, 0, 0, 1, 0, 0];
    let (sockets, start) = (EchoSockets::open(1).context("cannot open an ICMP socket")?, Instant::now());
    let mut silent: BTreeSet<IpAddr> = targets.iter().copied().collect();
    while !silent.is_empty() && start.elapsed() < timeout {
        for target in &silent {
            let (any, request): (IpAddr, _) = if target.is_ipv4() {
                (Ipv4Addr::UNSPECIFIED.into(), IPV4)
            } else {
                (Ipv6Addr::UNSPECIFIED.into(), IPV6)
            };
            // Connecting a UDP socket selects the source address, and sends nothing.
            let local = UdpSocket::bind((any, 0))
                .and_then(|it| it.connect((*target, 9)).and_then(|()| it.local_addr()));
            // Ignore send errors. A target without a route is reported as not answering.
            let _ = local.and_then(|local| sockets.send(local.ip(), *target, &request));
        }
        sleep(PING_INTERVAL);
        for (_, reply) in sockets.replies() {
            silent.remove(&reply.from);
        }
    }
    Ok(silent)
}
