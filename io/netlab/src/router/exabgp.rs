//! Configuration and command line of ExaBGP. It announces the configured routes, has no routing table, and writes every
//! received message to a file as JSON.

use std::process::Command;

use anyhow::Result;
use tartan_model::Family;

use super::{Daemon, Setup};

pub(super) const PROGRAM: &str = "/usr/sbin/exabgp";
/// Name of the file that holds the received messages, one per line.
const RECEIVED: &str = "received.json";

pub(super) fn daemons(setup: &Setup<'_>) -> Result<Vec<Daemon>> {
    let config = setup.write("exabgp.conf", &config(setup))?;
    let addresses: Vec<String> = setup.router.addresses.iter().map(ToString::to_string).collect();
    let mut command = Command::new(PROGRAM);
    command.arg(config).env("exabgp_tcp_bind", addresses.join(" ")).envs([
        ("exabgp_daemon_user", "root"),
        ("exabgp_log_destination", "stdout"),
        // Disable the CLI: its named pipes are shared by the whole machine, not private to this router.
        ("exabgp_api_cli", "false"),
    ]);
    Ok(vec![Daemon { command, socket: None, startup_commands: Vec::new() }])
}

/// Returns ExaBGP's configuration. ExaBGP is passive: the nodes open the sessions. Each node must be listed by address, so
/// nodes that are added later get no session.
pub(super) fn config(setup: &Setup<'_>) -> String {
    let (asn, node_as, id) = (setup.router.asn, setup.node_as, setup.router_id());
    let file = setup.folder.join(RECEIVED);
    let mut text =
        format!("process received {{ run /bin/sh -c \"cat >> {}\"; encoder json; }}\n", file.display());
    for ((family, _), own) in setup.families().zip(&setup.router.addresses) {
        let routes = setup.behind(family, |network| format!(" route {network} next-hop self;"));
        for node in setup.nodes.iter().filter(|node| Family::of(**node) == family) {
            text += &format!(
                "neighbor {node} {{\n  \
                 router-id {id}; local-address {own}; local-as {asn}; peer-as {node_as}; passive;\n  \
                 family {{ {family} unicast; }}\n  static {{{routes} }}\n  \
                 api {{ processes [ received ]; receive {{ parsed; open; update; refresh; notification; keepalive; }} }}\n\
                 }}\n"
            );
        }
    }
    text
}
