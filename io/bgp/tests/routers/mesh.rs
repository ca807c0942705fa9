//! Tests how quickly all nodes of a full mesh learn each other's routes.

use std::time::{Duration, Instant};

use crate::daemons::WAIT_TIMEOUT;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tartan_bgp::PeerConfig;
use tartan_io_bgp::Desired;
use tartan_testkit::wait_until;

use crate::lan::{Lan, OWN_AS, Speaker, addresses, prefixes};

const NODES: u8 = 50;
/// Maximum time from the start of the first speaker until all routes are learned.
const MAX_CONVERGENCE_TIME: Duration = Duration::from_secs(10);

#[test]
fn fifty_nodes_know_all_routes_within_ten_seconds() {
    // Raise the open file limit: both ends of all 1225 connections are in this process.
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
    let lan = Lan::in_one("fm", NODES);
    let start = Instant::now();
    let speak = |number: u8| {
        let others = (1..=NODES).filter(|other| *other != number);
        let peers = others.map(|other| (addresses(other)[0], PeerConfig::new(OWN_AS, 100))).collect();
        let own = prefixes(number).map(|prefix| (prefix, Vec::new())).into();
        lan.speak(number, Desired { peers, own, ..Desired::default() })
    };
    let mut speakers: Vec<Speaker> = (1..=NODES).map(speak).collect();
    for (number, speaker) in (1..).zip(&mut speakers) {
        for other in (1..=NODES).filter(|other| *other != number) {
            wait_until(&format!("{number} knows the routes of {other}"), WAIT_TIMEOUT, || {
                speaker.count_known(other) == 2
            });
        }
    }
    let time = start.elapsed();
    assert!(time < MAX_CONVERGENCE_TIME, "{time:?}");
}
