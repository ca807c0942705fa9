//! Configuration and command lines of FRRouting: bgpd, bfdd for BFD, and zebra, which installs the routes in the kernel.

use std::os::unix::fs::chown;
use std::process::Command;

use anyhow::{Context, Result, bail};
use nix::unistd::User;

use super::{Daemon, Neighbor, Setup};
use crate::error::Usage;
use crate::rootless;

pub(super) const PROGRAM: &str = "/usr/lib/frr/bgpd";
const BFDD: &str = "/usr/lib/frr/bfdd";
const ZEBRA: &str = "/usr/lib/frr/zebra";
/// Configuration of bfdd. With its default interval of 300 ms, nodes would take nearly a second to detect a failure.
const BFD: &str = "bfd\n profile nodes\n  transmit-interval 200\n  receive-interval 200\n";

pub(super) fn daemons(setup: &Setup<'_>) -> Result<Vec<Daemon>> {
    if rootless::is_inside() {
        bail!(Usage("FRR runs as the user frr, which a lab without root lacks: use --software bird, or start the lab as root".into()));
    }
    // FRR's daemons drop root privileges before they create their files, so the user `frr` must own the directory.
    let user = User::from_name("frr")?.context("user frr does not exist; FRR needs it to run")?;
    chown(setup.folder, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
    let mut bfdd = daemon(setup, BFDD, "bfdd", BFD, "bfdd.vty")?;
    bfdd.command.arg("--bfdctl").arg(setup.folder.join("bfdd.sock"));
    // Start zebra first, because the other daemons communicate through it. A daemon that cannot reach zebra waits 10 s before
    // it retries (lib/zclient.c).
    Ok(vec![
        daemon(setup, ZEBRA, "zebra", "hostname zebra\n", "zserv.api")?,
        bfdd,
        daemon(setup, PROGRAM, "bgpd", &config(setup), "bgpd.vty")?,
    ])
}

fn daemon(setup: &Setup<'_>, program: &str, name: &str, config: &str, socket: &str) -> Result<Daemon> {
    let config = setup.write(&format!("{name}.conf"), config)?;
    let mut command = Command::new(program);
    command.arg("-f").arg(config).arg("-i").arg(setup.folder.join(format!("{name}.pid")));
    command.arg("-z").arg(setup.folder.join("zserv.api")).arg("--vty_socket").arg(setup.folder);
    command.args(["-A", "127.0.0.1", "--log", "stdout"]);
    Ok(Daemon { command, socket: Some(setup.folder.join(socket)), startup_commands: Vec::new() })
}

/// Returns bgpd's configuration. As with BIRD, each session carries only the routes of its own address family.
pub(super) fn config(setup: &Setup<'_>) -> String {
    let (asn, node_as, id) = (setup.router.asn, setup.node_as, setup.router_id());
    let mut text = format!(
        "router bgp {asn}\n bgp router-id {id}\n no bgp ebgp-requires-policy\n \
         no bgp network import-check\n no bgp default ipv4-unicast\n bgp listen limit 1000\n"
    );
    for (family, link) in setup.families() {
        let networks = setup.behind(family, |network| format!("  network {network}\n"));
        let mut relaying = String::new();
        if setup.reflects() {
            relaying += &format!(
                "  neighbor nodes-{family} route-reflector-client\n  neighbor nodes-{family} next-hop-self\n"
            );
        }
        for Neighbor { asn, address, .. } in setup.neighbors(family) {
            text += &format!(" neighbor {address} remote-as {asn}\n neighbor {address} timers connect 2\n");
            relaying += &format!("  neighbor {address} activate\n");
        }
        text += &format!(
            " neighbor nodes-{family} peer-group\n neighbor nodes-{family} remote-as {node_as}\n \
             neighbor nodes-{family} bfd profile nodes\n \
             neighbor nodes-{family} bfd check-control-plane-failure\n \
             bgp listen range {link} peer-group nodes-{family}\n \
             address-family {family} unicast\n{networks}  neighbor nodes-{family} activate\n{relaying} \
             exit-address-family\n"
        );
    }
    text
}
