//! `tartan serve-metrics`: the sidecar container that serves the agent's metrics over HTTPS.

use std::net::{IpAddr, SocketAddr};
use std::thread;

use anyhow::{Context, Result};
use clap::Args;
use nix::sys::signal::{SigSet, Signal};
use tartan_kube_incluster::{ApiServer, MetricsServer};

use crate::output::say;

/// Arguments of `tartan serve-metrics`.
#[derive(Debug, Args)]
pub(crate) struct ServeMetrics {
    /// The pod's address
    #[arg(long, value_name = "ADDRESS")]
    address: IpAddr,
    /// The port
    #[arg(long)]
    port: u16,
    /// Where the agent serves its metrics
    #[arg(long, value_name = "ADDRESS:PORT")]
    from: SocketAddr,
}

/// Serves metrics until a signal ends the process.
///
/// # Errors
/// Fails if the process does not run in a pod, or if the port is in use.
pub(crate) fn serve_metrics(args: &ServeMetrics) -> Result<()> {
    exit_on_signal()?;
    let address = SocketAddr::new(args.address, args.port);
    let server = MetricsServer::bind(address, args.from, ApiServer::of_this_pod()?)?;
    say(format_args!("serving the metrics of {} at https://{address}/metrics", args.from));
    match server.run()? {}
}

/// Makes the process exit on SIGTERM and SIGINT. PID 1 of a container has no default action for these signals
/// (pid_namespaces(7)), so the kubelet would have to wait for the grace period.
fn exit_on_signal() -> Result<()> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    // Threads that start later inherit this signal mask.
    signals.thread_block().context("cannot block signals")?;
    let wait = move || {
        if signals.wait().is_ok() {
            std::process::exit(0);
        }
    };
    thread::Builder::new().name("signals".into()).spawn(wait).context("cannot start a thread")?;
    Ok(())
}
