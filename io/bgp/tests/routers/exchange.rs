//! Tests the speaker against BIRD, FRR, GoBGP and ExaBGP at once, each with one session per address family.

use crate::daemons::WAIT_TIMEOUT;
use tartan_bgp::{PeerConfig, SpeakerConfig};
use tartan_io_bgp::Desired;
use tartan_model::Cidr;
use tartan_testkit::wait_until;
use tempfile::tempdir;

use crate::CHANNEL;
use crate::daemons::{Bird, ROUTER_TAGS, ask_frr, bird_config, frr_config, frr_routes, start_frr};
use crate::kind::Kind;
use crate::lan::{Lan, OWN_AS, OWN_TAGS, config, prefixes, sessions};
use crate::others::{exabgp_updates, gobgp_routes, start_exabgp, start_gobgp};

const ROUTERS: [&str; 4] = ["BIRD", "FRR", "GoBGP", "ExaBGP"];

#[test]
fn routes_are_exchanged_over_ibgp() {
    assert_all_exchange("ri", 4_200_000_001, [4_200_000_001; 4]);
}

#[test]
fn routes_are_exchanged_over_ebgp() {
    assert_all_exchange("re", OWN_AS, [4_200_000_002, 4_200_000_003, 4_200_000_004, 4_200_000_005]);
}

/// Checks that routes and their communities are exchanged in both directions, are sent again on a route refresh, and are
/// withdrawn when the speaker leaves.
fn assert_all_exchange(name: &str, own_as: u32, router_ases: [u32; 4]) {
    let (lan, folders) = (Lan::new(name, 5), [(); 4].map(|()| tempdir().unwrap()));
    let [bird, frr, gobgp, exabgp] = folders.each_ref().map(|folder| folder.path());
    let peers = (2..).zip(router_ases).flat_map(|(number, asn)| sessions(number, &PeerConfig::new(asn, 100)));
    let own = prefixes(1).map(|prefix| (prefix, OWN_TAGS.to_vec())).into();
    let desired = Desired { peers: peers.collect(), own, ..Desired::default() };
    let mut speaker = lan.start(1, SpeakerConfig { asn: own_as, ..config(1) }, false, desired);
    let kinds = router_ases.map(|router_as| Kind { own_as, router_as });
    let _exabgp = start_exabgp(&lan, 5, exabgp, kinds[3]);
    let bird = Bird::start(&lan, bird, &bird_config(kinds[0], &[1], "", CHANNEL));
    let _bgpd = start_frr(&lan, 3, frr, "bgpd", &frr_config(3, kinds[1], &[1], &[], false), &["-Z"]);
    // GoBGP is passive, because in a connection collision it closes the connection that the speaker keeps (RFC 4271, section
    // 6.8).
    let _gobgp = start_gobgp(&lan, 4, gobgp, kinds[2], true);

    for (number, router) in (2..).zip(ROUTERS) {
        wait_until(&format!("the routes of {router} are known"), WAIT_TIMEOUT, || {
            speaker.count_known(number) == 2
        });
    }
    let paths = speaker.server.ask_paths(None, 100).recv().unwrap();
    assert_eq!(paths.len(), 8);
    for path in paths {
        assert!(ROUTER_TAGS.iter().all(|tag| path.attributes.has(*tag)), "{path:?}");
    }
    let details = |prefix: Cidr| ask_frr(frr, &[&format!("show bgp {} unicast {prefix}", prefix.family())]);
    wait_until("BIRD knows the speaker's routes", WAIT_TIMEOUT, || has_own(&bird.routes()));
    wait_until("FRR knows the speaker's routes", WAIT_TIMEOUT, || {
        has_own(&prefixes(1).map(details).concat())
    });
    wait_until("GoBGP knows the speaker's routes", WAIT_TIMEOUT, || has_own(&gobgp_routes(&lan, 4)));
    wait_until("ExaBGP knows the speaker's routes", WAIT_TIMEOUT, || has_own(&exabgp_updates(exabgp)));

    let in_bird = || sum_after(&bird.ask(&["show", "protocols", "all"]), "Import updates:");
    let in_frr = || sum_after(&ask_frr(frr, &["show bgp neighbors json"]), "\"updatesRecv\":");
    let (by_bird, by_frr, reported) = (in_bird(), in_frr(), speaker.reported(2));
    speaker.take_lost();
    bird.ask(&["reload", "in", "all"]);
    ask_frr(frr, &["clear bgp * soft in"]);
    wait_until("BIRD gets all routes again", WAIT_TIMEOUT, || in_bird() > by_bird);
    wait_until("FRR gets all routes again", WAIT_TIMEOUT, || in_frr() > by_frr);
    bird.ask(&["reload", "out", "all"]);
    wait_until("BIRD announces its routes again", WAIT_TIMEOUT, || {
        speaker.reported(2).into_iter().zip(reported).all(|(now, before)| now > before)
    });
    let lost = speaker.take_lost();
    assert!(prefixes(2).iter().all(|prefix| !lost.contains(prefix)), "{lost:?}");

    speaker.server.leave();
    wait_until("the routers have forgotten the speaker's routes", WAIT_TIMEOUT, || {
        let shown = [bird.routes(), frr_routes(frr), gobgp_routes(&lan, 4)].concat();
        prefixes(1).iter().all(|prefix| !shown.contains(&prefix.to_string()))
    });
}

/// Returns true if a router's output has the speaker's prefixes and communities. Brackets are ignored, because each router
/// formats communities differently.
fn has_own(shown: &str) -> bool {
    let shown = shown.replace(['(', ')', '[', ']', ' '], "").replace(',', ":");
    let prefixes = prefixes(1).map(|prefix| prefix.to_string());
    prefixes.iter().map(String::as_str).chain(["65001:7", "4200000001:1:2"]).all(|part| shown.contains(part))
}

/// Returns the sum of the numbers that follow each occurrence of `words`.
fn sum_after(text: &str, words: &str) -> u32 {
    let number = |rest: &str| rest.split_whitespace().next()?.trim_matches(',').parse::<u32>().ok();
    text.split(words).skip(1).filter_map(number).sum()
}
