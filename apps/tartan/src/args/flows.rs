//! The arguments of the commands that read the flow log.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::Args;
use tartan_api::flows::Condition;
use tartan_flows::filter::{parse_range, parse_selector};
use tartan_model::{Cidr, Name, ProtocolNumber};

const DAY_SECONDS: u64 = 86_400;

/// The arguments of `flows`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tartan flows --since 5m -n shop
  tartan flows --denied --follow
  tartan flows --failed --last 20         # refused or unanswered
  tartan flows --workload shop/cart --exclude prometheus
  tartan flows --summary                  # sums by workload pair and port
  tartan flows --ssh root@h1 root@h2      # several machines
  tartan --lab lab flows                  # all nodes of a lab
  kubectl tartan flows -o json --follow   # all nodes, one object a line

On a terminal, the command shows the last 40 connections without working DNS lookups, unless you give --since or --last. A connection that two nodes saw is listed once. Standard error reports how far back the answer reaches, and how many events were lost. If a node does not answer, the others are shown and the exit code is 3.")]
pub(crate) struct FlowsArgs {
    /// Only connections that were open within this time, such as 5m, or since a time in UTC, such as 14:30 or
    /// 2026-12-28T14:30:00Z [default: all, or none with --follow]
    #[arg(long, value_name = "DURATION|TIME", value_parser = period)]
    pub(crate) since: Option<Duration>,
    /// Only denied connections
    #[arg(long)]
    pub(crate) denied: bool,
    /// Only connections that were allowed, but refused or not answered
    #[arg(long, conflicts_with = "denied")]
    pub(crate) failed: bool,
    /// Only allowed connections that staged policies would deny
    #[arg(long, conflicts_with = "denied")]
    pub(crate) staged: bool,
    /// Only the newest connections, at most this many
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), conflicts_with_all = ["follow", "summary"])]
    pub(crate) last: Option<u32>,
    /// Only connections from or to this workload
    #[arg(long, value_name = "[NAMESPACE/]NAME")]
    pub(crate) workload: Option<String>,
    /// Only connections from or to this address or range
    #[arg(long, value_name = "CIDR", value_parser = parse_range)]
    pub(crate) address: Option<Cidr>,
    /// Only connections from or to pods with these labels, such as app=web,tier!=cache
    #[arg(short = 'l', long, value_name = "SELECTOR", value_parser = parse_selector)]
    pub(crate) selector: Option<Condition>,
    /// Only this protocol: tcp, udp, sctp, icmp or a number
    #[arg(long)]
    pub(crate) protocol: Option<ProtocolNumber>,
    /// Omit the connections of this workload, pod, namespace, node, range or KEY=VALUE; can be repeated. Sums have no pod names
    #[arg(long, value_name = "NAME")]
    pub(crate) exclude: Vec<String>,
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
    /// Show the DNS names of outside servers in piped tables too
    #[arg(long, conflicts_with = "follow")]
    pub(crate) names: bool,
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

/// Options that select the observed traffic that a command analyzes.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ObservedArgs {
    /// Only use connections that were open within this time, such as 30m or 7d [default: all]
    #[arg(long, value_name = "DURATION", value_parser = period)]
    pub(crate) since: Option<Duration>,
    /// Also use collected records, as `tartan flows -o json` and the setting flow_file write them; can be repeated
    #[arg(long, value_name = "FILE|-")]
    pub(crate) flows: Vec<PathBuf>,
}

/// The arguments of `policy suggest`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tartan policy suggest -n shop --since 1h >shop.yaml
  tartan policy suggest --default-deny --staged >staged.yaml
  # a new workload under default deny
  tartan policy suggest --workload shop/search --allow-denied

Each workload with traffic gets a policy that allows its observed connections. Connections that did not occur in the period, such as a weekly backup, will be denied: review the output before you apply it. The exit code is 1 if the policies would deny an observed or established connection.")]
pub(crate) struct SuggestArgs {
    /// Only write policies for this namespace
    #[arg(short, long, value_name = "NAMESPACE")]
    pub(crate) namespace: Option<Name>,
    /// Only write the policy of this workload
    #[arg(long, value_name = "[NAMESPACE/]NAME")]
    pub(crate) workload: Option<String>,
    /// Also allow that workload's denied connections, with further policies for its peers where they need one
    #[arg(long, requires = "workload")]
    pub(crate) allow_denied: bool,
    /// Add a policy to each namespace that denies everything else, except DNS lookups
    #[arg(long, conflicts_with = "workload")]
    pub(crate) default_deny: bool,
    /// Write staged policies, which are not enforced until `tartan policy promote`
    #[arg(long)]
    pub(crate) staged: bool,
    /// Allow only the observed clients of published ports, instead of everyone
    #[arg(long)]
    pub(crate) seen_clients_only: bool,
    /// For removed containers without labels, allow all pods of their namespace
    #[arg(long)]
    pub(crate) whole_namespaces: bool,
    #[command(flatten)]
    pub(crate) observed: ObservedArgs,
}

/// The arguments of `policy promote`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tartan policy promote
  tartan policy promote -n shop --since 7d
  tartan policy promote --deny shop/recommender,platform/postgres

The command enforces the staged policies and deletes them, as one change. It changes nothing if they would deny observed traffic (exit code 1), or if the flow log of a node cannot be read (exit code 3).")]
pub(crate) struct PromoteArgs {
    /// Only promote these policies, each as NAME or NAMESPACE/NAME [default: all]
    #[arg(value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Only promote the policies of this namespace
    #[arg(short, long, value_name = "NAMESPACE")]
    pub(crate) namespace: Option<Name>,
    /// Deny this observed traffic on purpose, written as `denied --staged` lists it; can be repeated
    #[arg(long, value_name = "SOURCE,DESTINATION[,PORT]")]
    pub(crate) deny: Vec<String>,
    /// Do not check the policies against observed traffic
    #[arg(long, conflicts_with_all = ["since", "flows", "deny"])]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) observed: ObservedArgs,
}

/// The arguments of `policy lint` that concern the flow log.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("traffic").args(["since", "flows"]).multiple(true).requires("unused"))]
pub(crate) struct UnusedArgs {
    /// Instead, list the rules that no connection in the flow log needed
    #[arg(long, conflicts_with = "files")]
    pub(crate) unused: bool,
    #[command(flatten)]
    pub(crate) observed: ObservedArgs,
}

#[expect(clippy::disallowed_methods, reason = "the user names a time on the wall clock")]
pub(super) fn period(text: &str) -> Result<Duration, &'static str> {
    period_until(text, SystemTime::now())
}

/// Parses a duration, or a time as the duration since then. A time of day means its last occurrence.
fn period_until(text: &str, now: SystemTime) -> Result<Duration, &'static str> {
    let since_1970 =
        |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let of_day = |seconds: &str| humantime::parse_rfc3339(&format!("1970-01-01T{text:0>5}{seconds}Z")).ok();
    if let Some(time) = of_day("").or_else(|| of_day(":00")) {
        return Ok(Duration::from_secs((since_1970(now) + DAY_SECONDS - since_1970(time)) % DAY_SECONDS));
    }
    match tartan_flows::parse_time(text) {
        Some(time) => now.duration_since(time).map_err(|_| "that time is in the future; times are in UTC"),
        None => humantime::parse_duration(text).map_err(
            |_| "expected a number with a unit, such as 90s, 5m, 2h or 7d, or a time in UTC, such as 14:30",
        ),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_is_a_duration_or_the_time_since_a_moment() {
        let now = humantime::parse_rfc3339("2026-12-28T10:00:00Z").unwrap();
        for (text, seconds) in [
            ("5m", 300),
            ("9:30", 1800),
            ("09:59:50", 10),
            ("11:00", 82_800),
            ("2026-12-27T10:00:00Z", 86_400),
        ] {
            assert_eq!(period_until(text, now), Ok(Duration::from_secs(seconds)), "{text}");
        }
        assert!(["5", "25:00", "2027-01-01T00:00:00Z"].iter().all(|text| period_until(text, now).is_err()));
    }
}
