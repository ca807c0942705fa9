//! Tests graceful shutdown (RFC 8326), which BIRD signals through its configuration and FRR through a command.

use std::fs;

use tartan_bgp::PeerConfig;
use tartan_io_bgp::Desired;
use tartan_model::Family;
use tempfile::tempdir;

use crate::CHANNEL;
use crate::daemons::{Bird, ask_frr, bird_config, frr_config, start_frr};
use crate::kind::{Kind, with_both_kinds};
use crate::lan::{Lan, sessions};
use crate::paths::{shared, wait_until_reached_by};

/// Returns a BIRD configuration that announces the shared prefixes with `community`.
fn bird(kind: Kind, community: &str) -> String {
    let mut config = bird_config(kind, &[1], "", CHANNEL);
    for (family, prefix) in Family::ALL.into_iter().zip(shared()) {
        let tag = format!("bgp_community.add({community});");
        let route = format!("route {prefix} blackhole {{ {tag} }};");
        config += &format!("protocol static shared_{family} {{ {family}; {route} }}\n");
    }
    config
}

#[test]
fn router_in_graceful_shutdown_is_avoided() {
    with_both_kinds(shut_down_each_router);
}

fn shut_down_each_router(kind: Kind) {
    let (lan, folders) = (Lan::new(&format!("gs-{kind}"), 3), [(); 2].map(|()| tempdir().unwrap()));
    let [in_bird, in_frr] = folders.each_ref().map(|folder| folder.path());
    let router = Bird::start(&lan, in_bird, &bird(kind, "(65000, 7)"));
    let in_bgp = format!("router bgp {}", kind.router_as);
    let mut bgpd = frr_config(3, kind, &[1], &[], false) + &in_bgp + "\n";
    for (family, prefix) in Family::ALL.into_iter().zip(shared()) {
        bgpd += &format!(" address-family {family} unicast\n  network {prefix}\n exit-address-family\n");
    }
    let _bgpd = start_frr(&lan, 3, in_frr, "bgpd", &bgpd, &["-Z"]);
    let peer = PeerConfig::new(kind.router_as, 100);
    let peers = [2, 3].into_iter().flat_map(|number| sessions(number, &peer)).collect();
    let mut speaker = lan.speak(1, Desired { peers, ..Desired::default() });
    wait_until_reached_by(&mut speaker, &[2, 3]);

    let set_frr = |setting| {
        ask_frr(in_frr, &["configure terminal", &in_bgp, setting]);
    };
    set_frr("bgp graceful-shutdown");
    wait_until_reached_by(&mut speaker, &[2]);
    set_frr("no bgp graceful-shutdown");
    wait_until_reached_by(&mut speaker, &[2, 3]);

    fs::write(in_bird.join("bird.conf"), bird(kind, "(65535, 0)")).unwrap();
    router.ask(&["configure"]);
    wait_until_reached_by(&mut speaker, &[3]);
}
