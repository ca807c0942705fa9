//! The arguments of the commands that read the flow log.

use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use tartan_model::Name;

/// The arguments of `flows`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tartan flows --since 5m -n shop
  tartan flows --denied --follow
  tartan flows --summary                  # sums by workload pair and port
  tartan flows --ssh root@h1 root@h2      # several machines
  tartan --lab lab flows                  # all nodes of a lab
  kubectl tartan flows -o json --follow   # all nodes, one object a line

A connection that two nodes saw is listed once. Standard error reports how far back the answer reaches, and how many events were lost. If a node does not answer, the others are shown and the exit code is 3.")]
pub(crate) struct FlowsArgs {
    /// Only connections that were open within this time, such as 90s, 5m or 2h [default: all, or none with --follow]
    #[arg(long, value_name = "DURATION", value_parser = period)]
    pub(crate) since: Option<Duration>,
    /// Only denied connections
    #[arg(long)]
    pub(crate) denied: bool,
    /// Only connections from or to this namespace
    #[arg(short, long, value_name = "NAMESPACE")]
    pub(crate) namespace: Option<Name>,
    /// Only connections from or to this pod
    #[arg(long, value_name = "[NAMESPACE/]POD", value_parser = pod)]
    pub(crate) pod: Option<(Option<Name>, Name)>,
    /// Only connections to this port of a server or of a Service
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: Option<u16>,
    /// Keep printing new connections until Ctrl-C. One that is still open is printed again when it ends
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Print sums by workload pair and port, which reach further back than single connections
    #[arg(long, conflicts_with_all = ["follow", "pod"])]
    pub(crate) summary: bool,
}

/// The arguments of `ui`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tartan ui                          # this machine
  tartan ui --ssh root@h1 root@h2    # several machines
  tartan --lab lab ui                # all nodes of a lab
  kubectl tartan ui                  # all nodes in Kubernetes

The first line of the output is the page's URL. Anyone on this machine who knows it can read the page until you press Ctrl-C.")]
pub(crate) struct UiArgs {
    /// The loopback address and port to listen on; port 0 picks a free one
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:0", value_parser = loopback)]
    pub(crate) listen: SocketAddr,
    /// Do not open a browser
    #[arg(long)]
    pub(crate) no_open: bool,
}

/// The arguments of `policy suggest`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tartan policy suggest -n shop --since 1h >shop.yaml
  tartan plan -f shop.yaml

Each workload with traffic gets a policy that allows its observed connections. Connections that did not occur in the period, such as a weekly backup, will be denied: review the output before you apply it. The exit code is 1 if the policies would deny an observed or established connection.")]
pub(crate) struct SuggestArgs {
    /// Only write policies for this namespace
    #[arg(short, long, value_name = "NAMESPACE")]
    pub(crate) namespace: Option<Name>,
    /// Only use connections that were open within this time, such as 30m or 7d [default: all]
    #[arg(long, value_name = "DURATION", value_parser = period)]
    pub(crate) since: Option<Duration>,
}

/// The arguments of `policy lint` that concern the flow log.
#[derive(Debug, Args)]
pub(crate) struct UnusedArgs {
    /// Instead, list the rules that no connection in the flow log needed
    #[arg(long, conflicts_with = "files")]
    pub(crate) unused: bool,
    /// With --unused, only use connections that were open within this time, such as 7d [default: all]
    #[arg(long, value_name = "DURATION", value_parser = period, requires = "unused")]
    pub(crate) since: Option<Duration>,
}

fn period(text: &str) -> Result<Duration, &'static str> {
    humantime::parse_duration(text).map_err(|_| "expected a number with a unit, such as 90s, 5m, 2h or 7d")
}

fn pod(text: &str) -> Result<(Option<Name>, Name), String> {
    let name = |text: &str| text.parse::<Name>().map_err(|error| error.to_string());
    match text.split_once('/') {
        Some((namespace, pod)) => Ok((Some(name(namespace)?), name(pod)?)),
        None => Ok((None, name(text)?)),
    }
}

fn loopback(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text.parse::<SocketAddr>().ok().filter(|address| address.ip().is_loopback());
    address.ok_or("expected 127.0.0.1:PORT or [::1]:PORT; to use the page from another machine, forward the port with ssh -L")
}
