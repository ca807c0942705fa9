//! Tests the BGP speaker against real routers in network namespaces. Each capability is tested in both address families, and
//! with two of BIRD, FRR, GoBGP and ExaBGP if two of them support it.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on unexpected results"
)]

mod collisions;
mod daemons;
mod driver;
mod exchange;
mod kind;
mod lan;
mod limits;
mod mesh;
mod next_hops;
mod others;
mod paths;
mod record;
mod reflectors;
mod restarts;
mod roles;
mod shutdown;

use std::num::NonZeroU8;
use std::time::{Duration, Instant};

use crate::daemons::WAIT_TIMEOUT;
use nix::sys::signal::Signal;
use tartan_bgp::bfd::{self, Timing, Watch};
use tartan_bgp::{Password, PeerConfig, State};
use tartan_io_bgp::Desired;
use tartan_testkit::wait_until;

use daemons::{Bird, Daemon, ask_frr, bird_config, frr_config, frr_routes, start_frr};
use kind::{Kind, with_both_kinds};
use lan::{Lan, Speaker, addresses, prefixes, sessions};

/// Maximum time for BFD to detect a hung router. BFD takes about 1 s, whereas BGP alone takes the hold time of 9 s.
const MAX_DETECTION_TIME: Duration = Duration::from_secs(3);
/// BIRD channel options that export the static routes and import all routes.
const CHANNEL: &str = "import all; export where source = RTS_STATIC; next hop self;";

/// The security settings of one side of a session: TCP MD5 password and TTL security.
#[derive(Debug, Clone, Copy, Default)]
struct Security {
    password: Option<&'static str>,
    ttl: bool,
}

const BOTH: Security = Security { password: Some("s3cret"), ttl: true };

impl Security {
    /// Returns the settings as BIRD session options.
    fn bird_options(self) -> String {
        let password = self.password.map(|password| format!("password \"{password}\"; "));
        password.unwrap_or_default() + if self.ttl { "ttl security on;" } else { "" }
    }

    /// Returns the settings as FRR neighbor settings.
    fn frr_settings(self) -> Vec<String> {
        let password = self.password.map(|password| format!("password {password}"));
        password.into_iter().chain(self.ttl.then(|| "ttl-security hops 1".into())).collect()
    }
}

/// Returns the speaker's configuration: its own prefixes, and a BFD-monitored session with the router in each family.
fn desired(kind: Kind, security: Security) -> Desired {
    let peer = PeerConfig {
        password: security.password.and_then(|password| Password::new(password.as_bytes())),
        ttl_security: security.ttl.then_some(NonZeroU8::MIN),
        ..PeerConfig::new(kind.router_as, 100)
    };
    let timing = Timing { interval: Duration::from_millis(200), multiplier: NonZeroU8::new(3).unwrap() };
    Desired {
        peers: sessions(2, &peer),
        own: prefixes(1).map(|prefix| (prefix, Vec::new())).into(),
        bfd: addresses(2).map(|address| (address, Watch { timing, probes_kernel: false })).into(),
    }
}

/// Asserts that the speaker and the router each learn the other's two prefixes. `shown` returns the router's routes.
fn assert_exchanged(mut speaker: Speaker, mut shown: impl FnMut() -> String) {
    wait_until("the router's routes are known", WAIT_TIMEOUT, || speaker.count_known(2) == 2);
    wait_until("the router knows the speaker's routes", WAIT_TIMEOUT, || {
        let shown = shown();
        shown.contains("10.1.0.0/24") && shown.contains("fd01::/64")
    });
    wait_until("both sessions are up", WAIT_TIMEOUT, || {
        let peers = speaker.server.peers().unwrap();
        peers.iter().all(|peer| peer.state == State::Established && peer.received == 1)
    });
    speaker.server.leave();
    wait_until("the router has removed the speaker's routes", WAIT_TIMEOUT, || {
        !shown().contains("10.1.0.0/24")
    });
}

/// Asserts that the routes of a hung router are removed promptly, and are learned again when the router resumes.
fn assert_hang_detected(mut speaker: Speaker, daemons: &[&Daemon]) {
    wait_until("BFD is up", WAIT_TIMEOUT, || {
        let states = speaker.server.bfd_states().unwrap().into_values();
        states.eq([bfd::State::Up; 2])
    });
    wait_until("the router's routes are known", WAIT_TIMEOUT, || speaker.count_known(2) == 2);
    // Until its next packet, a router whose session has just come up may announce an interval of a second (RFC 5880,
    // section 6.8.3). The detection time would then be 3 s.
    std::thread::sleep(Duration::from_millis(1100));
    daemons.iter().for_each(|daemon| daemon.signal(Signal::SIGSTOP));
    let start = Instant::now();
    wait_until("the router's routes are removed", WAIT_TIMEOUT, || speaker.count_known(2) == 0);
    let time = start.elapsed();
    daemons.iter().for_each(|daemon| daemon.signal(Signal::SIGCONT));
    assert!(time < MAX_DETECTION_TIME, "{time:?}");
    wait_until("the router's routes are learned again", WAIT_TIMEOUT, || speaker.count_known(2) == 2);
}

#[test]
fn bfd_detects_hung_bird() {
    with_both_kinds(|kind| {
        let (lan, folder) = (Lan::new(&format!("bb-{kind}"), 2), tempfile::tempdir().unwrap());
        let config = bird_config(kind, &[1], "bfd on; connect retry time 1;", CHANNEL);
        let bird = Bird::start(&lan, folder.path(), &config);
        assert_hang_detected(lan.speak(1, desired(kind, Security::default())), &[&bird.daemon]);
    });
}

#[test]
fn bfd_detects_hung_frr() {
    with_both_kinds(|kind| {
        let (lan, folder) = (Lan::new(&format!("fb-{kind}"), 2), tempfile::tempdir().unwrap());
        let start = |name: &str, config: &str, options: &[&str]| {
            start_frr(&lan, 2, folder.path(), name, config, options)
        };
        // The other FRR daemons communicate through zebra. Start it first, because they wait 10 s before they retry connecting.
        let _zebra = start("zebra", "hostname zebra\n", &[]);
        let control = folder.path().join("bfdd.sock").display().to_string();
        let bfdd = start("bfdd", "hostname bfdd\n", &["--bfdctl", &control]);
        let bgpd = start("bgpd", &frr_config(2, kind, &[1], &[], false), &[]);
        let mut speaker = lan.speak(1, desired(kind, Security::default()));
        // Enable BFD only after the BGP sessions are up. Otherwise FRR would restart BFD when they come up.
        wait_until("the router's routes are known", WAIT_TIMEOUT, || speaker.count_known(2) == 2);
        let in_bgp = format!("router bgp {}", kind.router_as);
        let watch = addresses(1).map(|own| format!("neighbor {own} bfd"));
        ask_frr(folder.path(), &["configure terminal", &in_bgp, &watch[0], &watch[1]]);
        assert_hang_detected(speaker, &[&bfdd, &bgpd]);
    });
}

#[test]
fn bird_with_a_password_and_ttl_security() {
    with_both_kinds(|kind| {
        let (lan, folder) = (Lan::new(&format!("bs-{kind}"), 2), tempfile::tempdir().unwrap());
        let config = bird_config(kind, &[1], &BOTH.bird_options(), CHANNEL);
        let bird = Bird::start(&lan, folder.path(), &config);
        assert_exchanged(lan.speak(1, desired(kind, BOTH)), || bird.routes());
    });
}

#[test]
fn frr_with_a_password_and_ttl_security() {
    with_both_kinds(|kind| {
        let (lan, folder) = (Lan::new(&format!("fs-{kind}"), 2), tempfile::tempdir().unwrap());
        let settings = BOTH.frr_settings();
        let settings: Vec<&str> = settings.iter().map(String::as_str).collect();
        let config = frr_config(2, kind, &[1], &settings, false);
        let _bgpd = start_frr(&lan, 2, folder.path(), "bgpd", &config, &["-Z"]);
        assert_exchanged(lan.speak(1, desired(kind, BOTH)), || frr_routes(folder.path()));
    });
}

/// With mismatched settings the kernels silently drop each other's packets, so the speaker must report the likely cause. A
/// changed password takes effect immediately.
#[test]
fn mismatched_security_settings_are_reported() {
    let (lan, folder) = (Lan::new("no", 2), tempfile::tempdir().unwrap());
    let (kind, right) = (Kind::EXTERNAL, Security { ttl: false, ..BOTH });
    let bird = Bird::start(&lan, folder.path(), &bird_config(kind, &[1], &right.bird_options(), CHANNEL));
    let wrong = Security { password: Some("another"), ttl: false };
    let speaker = lan.speak(1, desired(kind, wrong));
    for (settings, reason) in [(wrong, "the passwords differ"), (BOTH, "without TTL security")] {
        speaker.server.set(desired(kind, settings));
        wait_until(reason, WAIT_TIMEOUT, || {
            let says_why = |error: &String| error.contains(reason);
            let peers = speaker.server.peers().unwrap();
            peers.iter().all(|peer| peer.last_error.as_ref().is_some_and(says_why))
        });
    }
    speaker.server.set(desired(kind, right));
    assert_exchanged(speaker, || bird.routes());
}
