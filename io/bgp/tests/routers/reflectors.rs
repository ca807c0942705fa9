//! Tests route reflection (RFC 4456), with the speaker as a reflector and as a client of BIRD and FRR. All are in one AS.

use crate::daemons::WAIT_TIMEOUT;
use tartan_bgp::{Export, PeerConfig};
use tartan_io_bgp::Desired;
use tartan_testkit::wait_until;

use crate::CHANNEL;
use crate::daemons::{Bird, bird_config, frr_config, frr_routes, start_frr};
use crate::kind::Kind;
use crate::lan::{Lan, OWN_AS, addresses, prefixes, sessions};

/// Starts two speakers that peer only with the router in namespace 2. Asserts that each learns the other's prefixes, with the
/// other speaker as the next hop.
fn assert_reflected(lan: &Lan) {
    let mut speakers = [1, 3].map(|number| {
        let own = prefixes(number).map(|prefix| (prefix, Vec::new())).into();
        let peers = sessions(2, &PeerConfig::new(OWN_AS, 100));
        lan.speak(number, Desired { peers, own, ..Desired::default() })
    });
    for (speaker, other) in speakers.iter_mut().zip([3, 1]) {
        wait_until("the other speaker's routes are known", WAIT_TIMEOUT, || speaker.count_known(other) == 2);
    }
}

#[test]
fn bird_reflects() {
    let (lan, folder) = (Lan::new("br", 3), tempfile::tempdir().unwrap());
    let config = bird_config(Kind::INTERNAL, &[1, 3], "rr client;", "import all; export all;");
    let _bird = Bird::start(&lan, folder.path(), &config);
    assert_reflected(&lan);
}

#[test]
fn frr_reflects() {
    let (lan, folder) = (Lan::new("fr", 3), tempfile::tempdir().unwrap());
    // zebra reports to bgpd which next hops are reachable.
    let _zebra = start_frr(&lan, 2, folder.path(), "zebra", "hostname zebra\n", &[]);
    let config = frr_config(2, Kind::INTERNAL, &[1, 3], &[], true);
    let _bgpd = start_frr(&lan, 2, folder.path(), "bgpd", &config, &[]);
    assert_reflected(&lan);
}

#[test]
fn the_speaker_reflects_for_bird_and_frr() {
    let (lan, folder) = (Lan::new("sr", 3), tempfile::tempdir().unwrap());
    let bird = Bird::start(&lan, folder.path(), &bird_config(Kind::INTERNAL, &[1], "", CHANNEL));
    let frr = tempfile::tempdir().unwrap();
    let config = frr_config(3, Kind::INTERNAL, &[1], &[], false);
    let _bgpd = start_frr(&lan, 3, frr.path(), "bgpd", &config, &["-Z"]);
    let client = PeerConfig { is_client: true, advertise: Export::All, ..PeerConfig::new(OWN_AS, 100) };
    let peers = [2, 3].into_iter().flat_map(|number| sessions(number, &client)).collect();
    let _speaker = lan.speak(1, Desired { peers, ..Desired::default() });
    // True if `routes` contains the prefixes and next hops of router `number`.
    let shows = |routes: &str, number: u8| {
        let words = prefixes(number).map(|prefix| prefix.to_string());
        let next_hops = addresses(number).map(|address| address.to_string());
        words.iter().chain(&next_hops).all(|word| routes.contains(word))
    };
    wait_until("BIRD knows the routes of FRR", WAIT_TIMEOUT, || shows(&bird.routes(), 3));
    wait_until("FRR knows the routes of BIRD", WAIT_TIMEOUT, || shows(&frr_routes(frr.path()), 2));
}
