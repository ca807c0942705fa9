//! `tartan previous-network`: the steps of `kubectl tartan migrate` that run in a pod on the node.

mod files;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use serde::{Deserialize, Serialize};
use tartan_kernel::{EchoSockets, PreviousNetwork};
use tartan_model::Cidr;
use tartan_objects::network::Preset;

use crate::commands::check::kernel;
use crate::commands::kubernetes::install_plugin;
use crate::input::usage::preset;
use crate::output::{json, print};
use files::Files;

/// The directory under which the pod mounts the node's `/run` and `/var/lib`.
pub(crate) const HOST: &str = "/host";
const PLUGINS: &str = "/opt/cni/bin";
/// How long other nodes may take to learn this node's new tunnel address.
const PING_TIMEOUT: Duration = Duration::from_secs(60);
const PING_INTERVAL: Duration = Duration::from_millis(250);

/// A migration step that runs on the node.
#[derive(Debug, Subcommand)]
pub(crate) enum Step {
    /// Report what flannel or Canal has on this node, and what prevents a migration
    Inspect {
        /// The preset whose kernel features the node needs
        #[arg(long, value_parser = preset)]
        preset: Preset,
        /// The ranges of the cluster's pods
        ranges: Vec<Cidr>,
    },
    /// Let the previous network delete pods, but add none
    Pause,
    /// Remove the previous network's links, routes, rules and files
    Remove {
        /// The ranges of the cluster's pods
        ranges: Vec<Cidr>,
    },
    /// Report the addresses that do not answer a ping
    Ping {
        /// The addresses
        targets: Vec<IpAddr>,
    },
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
}

/// Runs a step, and prints its report as JSON.
///
/// # Errors
/// Fails if the node's kernel or files cannot be read or changed.
pub(crate) fn run(step: &Step) -> Result<()> {
    let files = || Files::find(Path::new("/etc/cni/net.d"), Path::new(PLUGINS), Path::new(HOST));
    let report = match step {
        Step::Inspect { preset, ranges } => {
            let mut report = inspect(&files()?, ranges)?.0;
            report
                .problems
                .extend(kernel::test(Some(*preset))?.iter().filter_map(kernel::FeatureRow::problem));
            report
        }
        Step::Pause => {
            install_plugin(Path::new(PLUGINS))?;
            files()?.pause()?;
            StepReport::default()
        }
        Step::Remove { ranges } => {
            let found = files()?;
            let (report, network) = inspect(&found, ranges)?;
            if report.problems.is_empty() {
                // Remove the CNI configuration last. While it exists, it prevents new pods from starting.
                network.remove()?;
                found.remove()?;
                let left = inspect(&files()?, ranges)?.0.objects;
                ensure!(left.is_empty(), "another program has restored: {}", left.join(", "));
            }
            report
        }
        Step::Ping { targets } => {
            let problems =
                ping(targets)?.into_iter().map(|target| format!("{target} does not answer")).collect();
            StepReport { problems, ..StepReport::default() }
        }
    };
    print(&json(&report)?)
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
    };
    Ok((report, network))
}

/// Returns the targets that have not answered within [`PING_TIMEOUT`].
fn ping(targets: &[IpAddr]) -> Result<BTreeSet<IpAddr>> {
    // Echo requests with the identifier 1 and no payload. The kernel computes the checksum only for IPv6 (RFC 3542, section 3.1).
    const IPV4: [u8; 8] = [8, 0, 0xf7, 0xfe, 0, 1, 0, 0];
    const IPV6: [u8; 8] = [128, 0, 0, 0, 0, 1, 0, 0];
    let (sockets, start) = (EchoSockets::open(1).context("cannot open an ICMP socket")?, Instant::now());
    let mut silent: BTreeSet<IpAddr> = targets.iter().copied().collect();
    while !silent.is_empty() && start.elapsed() < PING_TIMEOUT {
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
