//! Human-readable output: kubectl-style tables, and a node status of about ten lines.

mod bgp;
mod calico;
mod cell;
mod denied;
mod explain;
mod fields;
mod flows;
mod forecast;
mod gateways;
mod layout;
mod mesh;
mod nodes;
mod objects;
mod policies;
mod services;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;

use tartan_api::verb::{
    Action, AgentState, Applied, ClusterEndpointRow, EndpointRow, FastPathStatus, Guards, IpamRow,
    LeaveResult, NextHopRow, NodeRow, PeerHealth, PeerRow, Plan, RouteRow, Setting, Status, UninstallPlan,
    Uninstalled, UplinkStatus,
};
use tartan_model::{Attachment, HealthState, HostPort};

use crate::output::terminal::{Terminal, Tone};

use cell::{clean, list, some};
use denied::reason_word;
use layout::{flowed, lines, when};

pub(crate) use cell::yes;
pub(crate) use denied::{DeniedLines, denied};
pub(crate) use explain::explanation;
pub(crate) use flows::{breakage, edges, flow_header, flow_line, flows, is_staged_denial};
pub(crate) use forecast::{changed_verdicts, ending, ports};
pub(crate) use gateways::gateways_with_state;
pub(crate) use layout::{Layout, Rows, render};
pub(crate) use mesh::mesh;
pub(crate) use nodes::{by_node, cluster_uninstall_plan, cluster_uninstalled, parts, statuses};
pub(crate) use objects::{nodes_with_objects, objects, pods_with_objects};

/// Maximum number of a container's published ports that are listed individually.
const MAX_PORTS: usize = 8;

impl Rows for NodeRow {
    const HEADER: &[&str] =
        &["NAME", "ALIVE", "THIS", "ADDRESSES", "SOURCE FOR PODS", "BLOCKS", "ID", "STATE", "REASON"];
    const BRIEF: &[&str] = &["NAME", "STATE", "ALIVE", "THIS", "ADDRESSES", "BLOCKS"];
    const NOTES: &[&str] = &["REASON"];
    const PLURAL: &str = "nodes";
    fn cells(&self) -> Vec<String> {
        let this = if self.this { "*" } else { "" };
        vec![
            self.name.to_string(),
            if self.alive_known { yes(self.alive) } else { "unknown".into() },
            this.into(),
            list(&self.addresses),
            list(&self.calls_pods_from),
            list(&self.blocks),
            self.id.to_string(),
            self.state.to_string(),
            match self.conditions.as_slice() {
                [] => "-".into(),
                [only] => only.message.clone(),
                [first, more @ ..] => format!("{} (and {} more)", first.message, more.len()),
            },
        ]
    }
}

impl Rows for PeerRow {
    const HEADER: &[&str] = &[
        "NODE",
        "ADDRESS",
        "PATH",
        "ENCRYPTED",
        "HEALTH",
        "MTU",
        "RTT",
        "SINCE",
        "BLOCKS",
        "REJECTED PATHS",
        "LOSS",
        "PATH MTU",
        "REASON",
    ];
    const BRIEF: &[&str] = &["NODE", "HEALTH", "PATH", "ENCRYPTED", "LOSS", "RTT", "MTU", "SINCE"];
    const NOTES: &[&str] = &["REASON", "REJECTED PATHS"];
    const PLURAL: &str = "peers";
    fn cells(&self) -> Vec<String> {
        let rejected = self.blocked.iter().map(|rejected| format!("{}: {}", rejected.path, rejected.reason));
        vec![
            self.node.to_string(),
            some(self.address),
            path(self),
            some(self.cipher),
            health(self),
            some(self.mtu),
            some(self.rtt_ms.map(|rtt| format!("{rtt:.2} ms"))),
            some(self.since.as_ref()),
            list(&self.blocks),
            some(Some(rejected.collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())),
            percent(self.loss),
            some(self.path_mtu),
            some(self.reason.as_ref()),
        ]
    }
}

impl Rows for EndpointRow {
    const HEADER: &[&str] = &[
        "POD",
        "NETWORK",
        "ADDRESSES",
        "PORTS",
        "READY",
        "DENIED",
        "ATTACHMENT",
        "LINK",
        "MAC",
        "CONTAINER",
        "INTERFACE",
        "LABELS",
    ];
    const BRIEF: &[&str] = &["POD", "READY", "ADDRESSES", "LABELS", "PORTS", "DENIED"];
    const PLURAL: &str = "endpoints";
    fn cells(&self) -> Vec<String> {
        vec![
            self.pod.to_string(),
            self.network.to_string(),
            list(&self.addresses),
            match self.host_ports.as_slice() {
                // Container runtimes publish a port range as individual ports, so the list can be long.
                ports if ports.len() > MAX_PORTS => format!("{} ports", ports.len()),
                ports => list(&ports.iter().map(published).collect::<Vec<_>>()),
            },
            yes(self.ready),
            by_reason(&self.denied),
            attachment(self.attachment).into(),
            self.link.to_string(),
            self.mac.to_string(),
            // Container runtimes also shorten IDs to twelve characters. `-o json` has the full ID.
            self.container.as_str().chars().take(12).collect(),
            self.interface.to_string(),
            label_list(&self.labels),
        ]
    }
}

impl Rows for ClusterEndpointRow {
    const HEADER: &[&str] = &["POD", "NODE", "NETWORK", "ADDRESSES", "LABELS"];
    const BRIEF: &[&str] = &["POD", "NODE", "ADDRESSES", "LABELS"];
    const PLURAL: &str = "endpoints";
    fn cells(&self) -> Vec<String> {
        let ClusterEndpointRow { pod, node, network, addresses, labels, .. } = self;
        vec![pod.to_string(), node.clone(), network.to_string(), list(addresses), label_list(labels)]
    }
}

fn label_list(labels: &BTreeMap<String, String>) -> String {
    list(&labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>())
}

/// Returns a fraction as a percentage.
pub(crate) fn percent(fraction: Option<f64>) -> String {
    some(fraction.map(|fraction| format!("{:.0}%", fraction * 100.0)))
}

/// Formats a published port as Docker and podman do, such as `8080->80/tcp`.
fn published(port: &HostPort) -> String {
    let HostPort { protocol, port, address, to } = port;
    let port = match address {
        Some(address) => SocketAddr::new(*address, port.get()).to_string(),
        None => port.to_string(),
    };
    format!("{port}->{to}/{protocol}")
}

impl Rows for IpamRow {
    const HEADER: &[&str] = &["NETWORK", "POOL", "BLOCK", "NODE", "USED", "CAPACITY"];
    const BRIEF: &[&str] = &["NETWORK", "BLOCK", "NODE", "USED", "CAPACITY"];
    const PLURAL: &str = "blocks";
    fn cells(&self) -> Vec<String> {
        vec![
            self.network.to_string(),
            self.pool.to_string(),
            self.block.to_string(),
            self.node.clone(),
            some(self.used),
            self.capacity.to_string(),
        ]
    }
}

impl Rows for RouteRow {
    const HEADER: &[&str] = &["DESTINATION", "VIA", "DEV", "FOR", "INSTALLED"];
    const PLURAL: &str = "routes";
    fn cells(&self) -> Vec<String> {
        let (via, dev) = match self.next_hops.as_slice() {
            [] | [_] => (some(self.via), some(self.dev.as_ref())),
            several => (
                list(&several.iter().map(weighted).collect::<Vec<_>>()),
                list(&several.iter().map(|hop| &hop.dev).collect::<Vec<_>>()),
            ),
        };
        let purpose = match self.sources.as_slice() {
            [] => self.purpose.clone(),
            sources => format!("{} from {}", self.purpose, sources.join(", ")),
        };
        vec![self.dst.to_string(), via, dev, purpose, yes(self.installed)]
    }
}

/// Formats a next hop's gateway, with its weight if that is not 1.
fn weighted(hop: &NextHopRow) -> String {
    match hop.weight {
        1 => hop.gateway.to_string(),
        weight => format!("{} (weight {weight})", hop.gateway),
    }
}

/// Returns one line that says whether an object was created, configured, unchanged or deleted.
pub(crate) fn applied(applied: &Applied) -> String {
    let action = match applied.action {
        Action::Created => "created",
        Action::Configured => "configured",
        Action::Unchanged => "unchanged",
        Action::Deleted => "deleted",
    };
    format!("{}/{} {action}\n", applied.kind.to_string().to_lowercase(), clean(&applied.name))
}

/// Maximum number of items listed in each section of an uninstall plan or result.
const MAX_LISTED: usize = 12;

/// Describes what an uninstall will do.
pub(crate) fn uninstall_plan(plan: &UninstallPlan) -> String {
    if plan.is_empty() {
        return "nothing to remove: Tartan is not set up on this node\n".into();
    }
    let mut text = String::from("This is what will be done to this node:\n");
    match plan.agent {
        AgentState::Running => {
            text += "  the agent releases its address blocks, leaves the cluster and exits\n"
        }
        AgentState::Silent => text += "  nothing: an agent is running but does not respond; stop it first\n",
        AgentState::Stopped => text.extend(plan.store.iter().map(|store| format!("  the store: {store}\n"))),
    }
    text += &listed_section("pods lose their network", &plan.pods);
    text += &listed_section("will be removed from the kernel", &plan.kernel);
    let settings: Vec<String> = plan.settings.iter().map(setting).collect();
    text += &listed_section("settings will be restored", &settings);
    text += &listed_section("files will be removed", &plan.files);
    text += &listed_section("are kept", &plan.kept);
    text
}

/// Describes the result of an uninstall.
pub(crate) fn uninstalled(outcome: &Uninstalled) -> String {
    let blocks: Vec<String> =
        outcome.blocks.iter().map(|left| format!("{} of network {}", left.block, left.network)).collect();
    let settings: Vec<String> = outcome.restored.iter().map(setting).collect();
    let mut text = String::new();
    text += &listed_section("blocks were released", &blocks);
    text += &listed_section("were removed", &outcome.removed);
    text += &listed_section("settings were restored", &settings);
    text += &listed_section("are kept", &outcome.kept);
    text += &listed_section("failed", &outcome.failed);
    let done = if outcome.failed.is_empty() {
        "Tartan is removed from this node"
    } else {
        "the uninstall is incomplete; fix the failures, then run this command again"
    };
    text + done + "\n"
}

fn setting(setting: &Setting) -> String {
    format!("{}: {} -> {}", setting.key, setting.now, setting.then)
}

fn listed_section(what: &str, all: &[String]) -> String {
    let mut text = String::new();
    if !all.is_empty() {
        text += &format!("  {what} ({}):\n", all.len());
    }
    for one in all.iter().take(MAX_LISTED) {
        text += &format!("    {one}\n");
    }
    if all.len() > MAX_LISTED {
        text += &format!("    and {} more (-o json lists all)\n", all.len() - MAX_LISTED);
    }
    text
}

/// Describes the result of `tartan node leave`.
pub(crate) fn left(left: &LeaveResult) -> String {
    let mut text = format!("node {} has left the cluster\n", left.node);
    for block in &left.blocks {
        text += &format!("block {} of network {} was released\n", block.block, block.network);
    }
    for pod in &left.pods {
        text += &format!("the interface of pod {pod} was removed\n");
    }
    if let Some(reason) = &left.store {
        text += &format!("the store could not be updated: {reason}\n");
    }
    for stays in &left.stays {
        text += &format!("still in the kernel: {}\n", clean(stays));
    }
    if !left.stays.is_empty() {
        text += "remove the rest with: tartan uninstall\n";
    }
    text
}

/// Formats a plan, with its effects first. If `lists_steps` is true, each kernel change is listed too.
pub(crate) fn plan(plan: &Plan, lists_steps: bool) -> String {
    let mut text = String::new();
    text.extend(
        plan.outages
            .iter()
            .map(|outage| format!("{} {}\n", Tone::Bad.paint("outage:"), clean(&outage.message))),
    );
    text.extend(plan.changes.iter().map(|change| clean(change) + "\n"));
    text.extend(plan.notes.iter().map(|note| format!("note: {}\n", clean(note))));
    let connections = forecast::connections(plan);
    let has_effects = !(plan.outages.is_empty() && plan.changes.is_empty() && connections.is_empty());
    let mut text = (flowed(&text) + &connections).trim_start().to_owned();
    if has_effects {
        text += "\n";
    }
    text + &match plan.steps.len() {
        0 if has_effects => "no change in this node's kernel\n".into(),
        0 if !plan.objects.is_empty() => {
            let objects = tartan_model::Names::first(5, plan.objects.iter());
            format!("{objects} would change; no effect on verdicts or on this node's kernel was found\n")
        }
        0 => "nothing to change\n".into(),
        _ if lists_steps => flowed(&plan.steps.iter().map(|step| clean(step) + "\n").collect::<String>()),
        1 => "1 change in this node's kernel; --verbose lists it\n".into(),
        count => format!("{count} changes in this node's kernel; --verbose lists them\n"),
    }
}

/// Describes how the differences between two sets of policy files affect connections.
pub(crate) fn comparison(plan: &Plan) -> String {
    let text = forecast::connections(plan);
    match text.trim_start() {
        "" => "no verdict would change\n".into(),
        text => text.into(),
    }
}

/// Formats the node's status in about ten lines.
pub(crate) fn status(status: &Status) -> String {
    let mut rows = vec![
        row("node", format!("{} ({})", status.node, status.id)),
        row(
            "health",
            match status.state {
                _ if !status.healthy => "not healthy",
                HealthState::Degraded => "degraded",
                _ => "healthy",
            },
        ),
    ];
    rows.extend(status.reasons.iter().map(|reason| row("", reason)));
    rows.extend(status.warnings.iter().map(|warning| row("warning", warning)));
    let connected = if status.store.connected { "connected" } else { "not connected" };
    let since = if Terminal::get().is_some() { "started" } else { "since" };
    rows.push(row("agent", format!("{}, {since} {}", status.version, when(&status.since))));
    rows.push(row("store", format!("{}, {connected}", status.store.kind)));
    rows.push(row("fabric", &status.fabric));
    rows.push(row("uplink", status.uplink.as_ref().map_or_else(|| "-".into(), uplink)));
    for (number, network) in status.networks.iter().enumerate() {
        let (mtu, blocks) = (some(network.mtu), list(&network.blocks));
        let attachment = attachment(network.attachment);
        let text = format!("{}: {attachment}, MTU {mtu}, blocks {blocks}", network.name);
        rows.push(row(if number == 0 { "networks" } else { "" }, text));
    }
    rows.push(row("peers", format!("{} of {} up", status.peers.up, status.peers.total)));
    let guards = match status.guards {
        Guards::Programs => "BPF",
        Guards::Rules => "nftables",
    };
    rows.push(row("pods", format!("{}, guarded by {guards}", status.endpoints)));
    rows.push(row("policies", status.policies));
    rows.extend(status.fast_path.iter().map(|status| row("fast path", fast_path(status))));
    let flow_log_problem =
        status.flow_log.iter().filter(|log| log.enabled).filter_map(|log| log.reason.as_ref());
    rows.extend(flow_log_problem.map(|reason| row("flow log", format!("inactive: {reason}"))));
    if !status.name_servers.is_empty() {
        rows.push(row("names", format!("*.tartan at {}", list(&status.name_servers))));
    }
    let time = status.last_error_at.as_deref().map(|time| format!("{}: ", when(time))).unwrap_or_default();
    rows.push(row("last error", time + status.last_error.as_deref().unwrap_or("none")));
    lines(&[], rows.into_iter())
}

fn fast_path(status: &FastPathStatus) -> String {
    if let Some(reason) = &status.reason {
        return format!("inactive: {reason}");
    }
    let share = status.hits.saturating_mul(100) / status.hits.saturating_add(status.misses).max(1);
    let FastPathStatus { entries, capacity, skipped_links, .. } = status;
    let except =
        if skipped_links.is_empty() { String::new() } else { format!(" except on {}", list(skipped_links)) };
    format!("active{except}, {share}% of packets cached, {entries} of {capacity} entries used")
}

fn uplink(uplink: &UplinkStatus) -> String {
    format!("{}, MTU {}, {}", uplink.interface, uplink.mtu, list(&uplink.addresses))
}

fn row(name: &str, value: impl Display) -> Vec<String> {
    vec![name.into(), value.to_string()]
}

/// Formats the counts of denied packets as a list of `reason:count`.
fn by_reason(denied: &BTreeMap<String, u64>) -> String {
    let reasons: Vec<String> =
        denied.iter().map(|(reason, packets)| format!("{}:{packets}", reason_word(reason))).collect();
    list(&reasons)
}

/// Formats the path to a peer, with the relay node if there is one.
fn path(peer: &PeerRow) -> String {
    let via = peer.via.as_ref().map(|relay| format!(" via {relay}"));
    some(peer.path) + &via.unwrap_or_default()
}

fn health(peer: &PeerRow) -> String {
    let word = match peer.health {
        PeerHealth::Works => "reachable",
        PeerHealth::Unknown => "-",
        PeerHealth::LargePacketsLost => "large packets lost",
        PeerHealth::OneWay => "one way",
        PeerHealth::Dead => "dead",
    };
    word.into()
}

fn attachment(attachment: Attachment) -> &'static str {
    match attachment {
        Attachment::Routed => "routed",
        Attachment::Bridge => "bridge",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_ports_are_written_as_runtimes_write_them() {
        let written = ["null", "\"192.0.2.1\"", "\"::1\""].map(|address| {
            let port = format!(r#"{{"protocol": "tcp", "port": 8080, "address": {address}, "to": 80}}"#);
            published(&serde_json::from_str(&port).unwrap())
        });
        assert_eq!(written, ["8080->80/tcp", "192.0.2.1:8080->80/tcp", "[::1]:8080->80/tcp"]);
    }

    #[test]
    fn what_stays_in_the_kernel_is_shown() {
        let mut left: LeaveResult =
            serde_json::from_str(r#"{"node": "n1", "blocks": [], "pods": [], "store": null}"#).unwrap();
        assert_eq!(super::left(&left), "node n1 has left the cluster\n");
        left.stays.push("link tartan.1 stays: busy".into());
        assert!(super::left(&left).contains("still in the kernel: link tartan.1 stays: busy\n"));
    }
}
