//! Helpers that run GoBGP and ExaBGP in a namespace, with one session per address family to the speaker in namespace 1.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use crate::daemons::WAIT_TIMEOUT;
use tartan_model::Family;
use tartan_testkit::wait_until;

use crate::daemons::Daemon;
use crate::kind::Kind;
use crate::lan::{Lan, addresses, prefixes};

/// The communities of the routers' own prefixes, in a syntax that both GoBGP and ExaBGP accept.
const COMMUNITY: &str = "65000:7";
const LARGE_COMMUNITY: &str = "4200000000:1:2";

/// Starts GoBGP and makes it announce the prefixes of its namespace. If it is not passive, it first connects after 5 s.
pub(crate) fn start_gobgp(lan: &Lan, number: u8, folder: &Path, kind: Kind, is_passive: bool) -> Daemon {
    let Kind { own_as, router_as } = kind;
    let [router_id, _] = addresses(number);
    let mut config = format!("[global.config]\n  as = {router_as}\n  router-id = \"{router_id}\"\n");
    for (family, neighbor) in Family::ALL.into_iter().zip(addresses(1)) {
        config += &format!(
            "[[neighbors]]\n  [neighbors.config]\n    neighbor-address = \"{neighbor}\"\n    peer-as = {own_as}\n  \
             [neighbors.timers.config]\n    hold-time = 9\n    connect-retry = 3\n  \
             [neighbors.transport.config]\n    passive-mode = {is_passive}\n  \
             [[neighbors.afi-safis]]\n    [neighbors.afi-safis.config]\n      afi-safi-name = \"{family}-unicast\"\n"
        );
    }
    let path = folder.join("gobgp.toml").display().to_string();
    fs::write(&path, config).unwrap();
    let words = ["gobgpd", "-f", &path, "--api-hosts", "127.0.0.1:50051", "--pprof-disable"];
    let daemon = Daemon::start(lan.command(number, &words).stdout(Stdio::null()));
    for (family, prefix) in Family::ALL.into_iter().zip(prefixes(number)) {
        let (family, prefix) = (family.to_string(), prefix.to_string());
        let tags = ["community", COMMUNITY, "large-community", LARGE_COMMUNITY];
        let words = [&["gobgp", "global", "rib", "add", "-a", &family, &prefix][..], &tags].concat();
        wait_until("GoBGP accepts a route", WAIT_TIMEOUT, || {
            lan.command(number, &words).output().unwrap().status.success()
        });
    }
    daemon
}

/// Returns the routes of the GoBGP instance in namespace `number`, as text.
pub(crate) fn gobgp_routes(lan: &Lan, number: u8) -> String {
    let show = |family: Family| {
        let family = family.to_string();
        let output = lan.command(number, &["gobgp", "global", "rib", "-a", &family]).output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    Family::ALL.map(show).concat()
}

/// Starts ExaBGP and makes it announce the prefixes of its namespace.
pub(crate) fn start_exabgp(lan: &Lan, number: u8, folder: &Path, kind: Kind) -> Daemon {
    let Kind { own_as, router_as } = kind;
    let file = updates_file(folder).display().to_string();
    let mut config = format!("process ear {{ run /bin/sh -c \"cat >> {file}\"; encoder json; }}\n");
    let [router_id, _] = addresses(number);
    let ends = addresses(1).into_iter().zip(addresses(number));
    for ((family, prefix), (neighbor, own)) in Family::ALL.into_iter().zip(prefixes(number)).zip(ends) {
        config += &format!(
            "neighbor {neighbor} {{\n  router-id {router_id}; local-address {own}; local-as {router_as}; peer-as {own_as};\n  \
             hold-time 9; family {{ {family} unicast; }}\n  \
             api {{ processes [ ear ]; receive {{ parsed; update; }} }}\n  \
             static {{ route {prefix} next-hop self community [{COMMUNITY}] large-community [{LARGE_COMMUNITY}]; }}\n}}\n"
        );
    }
    let path = folder.join("exabgp.conf").display().to_string();
    fs::write(&path, config).unwrap();
    let mut command = lan.command(number, &["exabgp", &path]);
    // By default, ExaBGP would drop the root privileges that it needs, log to syslog, and send acknowledgments to the API
    // process `ear`, which only records updates.
    command.env("exabgp.daemon.user", "root").env("exabgp.log.destination", "stdout");
    Daemon::start(command.env("exabgp.api.ack", "false").stdout(Stdio::null()))
}

/// Returns all updates received by the ExaBGP instance that was started with `folder`.
pub(crate) fn exabgp_updates(folder: &Path) -> String {
    fs::read_to_string(updates_file(folder)).unwrap_or_default()
}

fn updates_file(folder: &Path) -> PathBuf {
    folder.join("heard.json")
}
