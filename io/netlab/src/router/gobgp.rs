//! Configuration and command line of GoBGP. Without zebra it installs no routes in the kernel, so the router does not forward
//! by them.

use std::process::Command;

use anyhow::Result;

use super::{Daemon, Setup};

pub(super) const PROGRAM: &str = "/usr/bin/gobgpd";
/// GoBGP's command-line client.
const CLIENT: &str = "/usr/bin/gobgp";

pub(super) fn daemons(setup: &Setup<'_>) -> Result<Vec<Daemon>> {
    let config = setup.write("gobgp.toml", &config(setup))?;
    let socket = setup.folder.join("gobgp.sock");
    let place = format!("unix://{}", socket.display());
    let mut command = Command::new(PROGRAM);
    command.arg("-f").arg(config).args(["--pprof-disable", "--log-plain", "--api-hosts", &place]);
    // GoBGP's configuration file cannot contain routes, so they are added with the client.
    let startup_commands = setup.router.networks.iter().map(|own| {
        let mut order = Command::new(CLIENT);
        order.args(["--target", &place, "global", "rib", "add"]);
        order.args([own.network().to_string(), "-a".into(), own.family().to_string()]);
        order
    });
    Ok(vec![Daemon { command, startup_commands: startup_commands.collect(), socket: Some(socket) }])
}

/// Returns GoBGP's configuration. By default, each session carries only the routes of its own address family.
pub(super) fn config(setup: &Setup<'_>) -> String {
    let (asn, node_as, id) = (setup.router.asn, setup.node_as, setup.router_id());
    let mut text = format!(
        "[global.config]\n  as = {asn}\n  router-id = \"{id}\"\n\
         [[peer-groups]]\n  [peer-groups.config]\n    peer-group-name = \"nodes\"\n    peer-as = {node_as}\n"
    );
    for (_, link) in setup.families() {
        text += &format!(
            "[[dynamic-neighbors]]\n  [dynamic-neighbors.config]\n    prefix = \"{link}\"\n    peer-group = \"nodes\"\n"
        );
    }
    text
}
