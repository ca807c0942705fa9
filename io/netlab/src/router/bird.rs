//! Configuration and command line of BIRD 2.

use std::process::Command;

use anyhow::Result;

use super::{Daemon, Neighbor, Setup};

pub(super) const PROGRAM: &str = "/usr/sbin/bird";

pub(super) fn daemons(setup: &Setup<'_>) -> Result<Vec<Daemon>> {
    let config = setup.write("bird.conf", &config(setup))?;
    let socket = setup.folder.join("bird.ctl");
    let mut command = Command::new(PROGRAM);
    command.arg("-f").arg("-c").arg(config).arg("-s").arg(&socket);
    Ok(vec![Daemon { command, socket: Some(socket), startup_commands: Vec::new() }])
}

/// Returns BIRD's configuration. BIRD is passive: the nodes open the sessions. Two defaults are overridden: BIRD would refuse
/// sessions for a minute after an error, and with its BFD multiplier of 5, nodes would take a second to detect a failure.
pub(super) fn config(setup: &Setup<'_>) -> String {
    let (asn, node_as, id) = (setup.router.asn, setup.node_as, setup.router_id());
    let mut text = format!(
        "log stderr all;\nrouter id {id};\nprotocol device {{}}\n\
         protocol bfd {{ interface \"*\" {{ interval 200 ms; multiplier 3; }}; }}\n"
    );
    let export =
        if setup.relays() { "export all; next hop self ebgp;" } else { "export where source = RTS_STATIC;" };
    let client = if setup.reflects() { " rr client;" } else { "" };
    for (family, link) in setup.families() {
        let routes = setup.behind(family, |network| format!(" route {network} blackhole;"));
        text += &format!(
            "protocol static {{ {family};{routes} }}\n\
             protocol kernel {{ {family} {{ import none; export where source = RTS_BGP; }}; }}\n\
             protocol bgp nodes_{family} {{\n  \
             local as {asn}; neighbor range {link} as {node_as}; direct;\n  \
             passive on; error wait time 1, 3; bfd graceful;{client}\n  \
             {family} {{ import all; {export} }};\n}}\n"
        );
        for Neighbor { rack, asn: other, address, .. } in setup.neighbors(family) {
            text += &format!(
                "protocol bgp rack{rack}_{family} {{\n  \
                 local as {asn}; neighbor {address} as {other};\n  \
                 connect delay time 1; connect retry time 2; error wait time 1, 3;\n  \
                 {family} {{ import all; export all; }};\n}}\n"
            );
        }
    }
    text
}
