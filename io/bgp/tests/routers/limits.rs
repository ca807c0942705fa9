//! Tests prefix limits in the speaker, BIRD and FRR. A peer that exceeds a limit gets a notification and loses the session.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::daemons::WAIT_TIMEOUT;
use tartan_bgp::PeerConfig;
use tartan_io_bgp::Desired;
use tartan_model::{Cidr, Family};
use tartan_testkit::wait_until;
use tempfile::tempdir;

use crate::CHANNEL;
use crate::daemons::{Bird, bird_config, frr_config, start_frr};
use crate::kind::{Kind, with_both_kinds};
use crate::lan::{Lan, Speaker, addresses, sessions};

#[test]
fn too_many_prefixes_end_a_session() {
    with_both_kinds(exceed_prefix_limits);
}

/// Exceeds prefix limits in both directions. The speaker in namespace 1 accepts no prefixes from the routers. The routers
/// accept only two prefixes from the speaker in namespace 4, which announces more.
fn exceed_prefix_limits(kind: Kind) {
    let (lan, folders) = (Lan::new(&format!("mp-{kind}"), 4), [(); 2].map(|()| tempdir().unwrap()));
    let speak = |number, max_prefixes, own: Vec<Cidr>| {
        // The speaker is passive, because a new connection attempt would overwrite the session's last error.
        let peer = PeerConfig { is_passive: true, ..PeerConfig::new(kind.router_as, max_prefixes) };
        let peers = [2, 3].into_iter().flat_map(|router| sessions(router, &peer)).collect();
        let own = own.into_iter().map(|prefix| (prefix, Vec::new())).collect();
        lan.speak(number, Desired { peers, own, ..Desired::default() })
    };
    let many = (1..=5).flat_map(|number| [format!("10.40.{number}.0/24"), format!("fd40:{number}::/64")]);
    let many = many.map(|prefix| prefix.parse().unwrap()).collect();
    let (strict, chatty) = (speak(1, 0, Vec::new()), speak(4, 100, many));

    let channel = format!("{CHANNEL} import limit 2 action disable;");
    let _bird = Bird::start(&lan, folders[0].path(), &bird_config(kind, &[1, 4], "", &channel));
    let mut bgpd = frr_config(3, kind, &[1, 4], &[], false) + &format!("router bgp {}\n", kind.router_as);
    for (family, neighbor) in Family::ALL.into_iter().zip(addresses(4)) {
        let limit = format!("neighbor {neighbor} maximum-prefix 2");
        bgpd += &format!(" address-family {family} unicast\n  {limit}\n exit-address-family\n");
    }
    let _bgpd = start_frr(&lan, 3, folders[1].path(), "bgpd", &bgpd, &["-Z"]);

    wait_until_refused(&strict, "it announces more prefixes than the 0 allowed");
    wait_until_refused(&chatty, "the peer ended the session: too many prefixes");
}

/// Waits until each of the four sessions has reported `reason` as its last error at least once.
fn wait_until_refused(speaker: &Speaker, reason: &str) {
    let mut refused: BTreeSet<IpAddr> = BTreeSet::new();
    wait_until(reason, WAIT_TIMEOUT, || {
        let peers = speaker.server.peers().unwrap();
        let is_refused = peers.iter().filter(|peer| peer.last_error.as_deref() == Some(reason));
        refused.extend(is_refused.map(|peer| peer.address));
        refused.len() == 4
    });
}
