//! Tests connection collisions (RFC 4271, section 6.8): when both sides connect simultaneously, the speaker keeps the same
//! connection as BIRD and FRR.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_bgp::{PeerConfig, State};
use tartan_testkit::wait_until;
use tempfile::tempdir;

use crate::CHANNEL;
use crate::daemons::{Bird, WAIT_TIMEOUT, bird_config, frr_config, start_frr};
use crate::driver::Driver;
use crate::kind::{Kind, with_both_kinds};
use crate::lan::{Lan, config, sessions};

#[test]
fn a_collision_leaves_one_connection() {
    with_both_kinds(connect_simultaneously);
}

/// Checks that the connection opened by the side with the higher BGP identifier survives. That is the router's connection for
/// the speaker in namespace 1, and the speaker's own in namespace 4.
fn connect_simultaneously(kind: Kind) {
    let (lan, folders) = (Lan::new(&format!("co-{kind}"), 4), [(); 2].map(|()| tempdir().unwrap()));
    let peer = PeerConfig { is_passive: true, ..PeerConfig::new(kind.router_as, 100) };
    let peers: BTreeMap<IpAddr, PeerConfig> =
        [2, 3].into_iter().flat_map(|number| sessions(number, &peer)).collect();
    let drivers = [1, 4].map(|number| Driver::new(&lan, number, config(number), &peers));
    let _bird = Bird::start(&lan, folders[0].path(), &bird_config(kind, &[1, 4], "", CHANNEL));
    let bgpd = frr_config(3, kind, &[1, 4], &[], false);
    let _bgpd = start_frr(&lan, 3, folders[1].path(), "bgpd", &bgpd, &["-Z"]);

    std::thread::scope(|scope| {
        for (driver, keeps_own) in drivers.into_iter().zip([false, true]) {
            let expected = peers.keys().map(|peer| (*peer, keeps_own)).collect();
            scope.spawn(|| collide(driver, expected));
        }
    });
}

/// Connects back to each router as soon as it connects, and waits until one connection per router is left. In `expected`,
/// `true` means that the speaker opened the surviving connection.
fn collide(mut driver: Driver, expected: Vec<(IpAddr, bool)>) {
    let mut called = BTreeSet::new();
    wait_until("each router has one connection left, and its session is up", WAIT_TIMEOUT, || {
        for (peer, theirs) in driver.accept() {
            assert!(called.insert(peer), "{peer} has closed both connections:\n{}", driver.recording);
            let ours = driver.connect(peer);
            // Wait until the router has sent its OPEN on both connections, so that neither has a head start.
            for stream in [&theirs, &ours] {
                stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
                assert!(stream.peek(&mut [0]).unwrap() > 0, "{peer} has closed a connection");
            }
            driver.begin(peer, theirs, false);
            driver.begin(peer, ours, true);
        }
        driver.exchange();
        let mut left = driver.connections();
        left.sort();
        left == expected && driver.peers().iter().all(|peer| peer.state == State::Established)
    });
}
