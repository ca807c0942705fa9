//! `tartan serve-metrics`: the container beside the agent that passes its metrics on.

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
/// When this is no pod, or the port is taken.
pub(crate) fn serve_metrics(args: &ServeMetrics) -> Result<()> {
    end_on_signal()?;
    let address = SocketAddr::new(args.address, args.port);
    let server = MetricsServer::bind(address, args.from, ApiServer::of_this_pod()?)?;
    say(format_args!("serving the metrics of {} at https://{address}/metrics", args.from));
    match server.run()? {}
}

/// Has signals end the process. The first process of a container has no default for them (pid_namespaces(7)), and the kubelet would
/// wait for it.
fn end_on_signal() -> Result<()> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    // Threads that start later block them, too.
    signals.thread_block().context("cannot block signals")?;
    let wait = move || {
        if signals.wait().is_ok() {
            std::process::exit(0);
        }
    };
    thread::Builder::new().name("signals".into()).spawn(wait).context("cannot start a thread")?;
    Ok(())
}
