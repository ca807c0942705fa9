//! Records sessions with the four routers, which `core/bgp/tests/integration/recorded.rs` replays:
//! `cargo test -p tartan-io-bgp --test routers record -- --ignored`.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use crate::daemons::WAIT_TIMEOUT;
use nix::sys::signal::Signal;
use tartan_bgp::{PeerConfig, SpeakerConfig, State};
use tartan_testkit::wait_until;
use tempfile::{TempDir, tempdir};

use crate::CHANNEL;
use crate::daemons::{Bird, Daemon, ask, ask_frr, bird_config, frr_config, start_frr};
use crate::driver::Driver;
use crate::kind::Kind;
use crate::lan::{Lan, config, sessions};
use crate::others::{start_exabgp, start_gobgp};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../core/bgp/tests/recorded");

/// A test setup with a router in namespace 2, and a speaker that records its sessions with the router.
struct Recorder {
    lan: Lan,
    folder: TempDir,
    driver: Driver,
}

impl Recorder {
    fn new(name: &str) -> Recorder {
        let lan = Lan::new(name, 2);
        let peer = PeerConfig { is_passive: true, ..PeerConfig::new(Kind::EXTERNAL.router_as, 100) };
        let peers: BTreeMap<IpAddr, PeerConfig> = sessions(2, &peer);
        let driver = Driver::new(&lan, 1, SpeakerConfig { restart_time: 120, ..config(1) }, &peers);
        Recorder { lan, folder: tempdir().unwrap(), driver }
    }

    fn wait_for_routes(&mut self) {
        wait_until("both sessions are up, and have a route", WAIT_TIMEOUT, || {
            self.driver.step();
            let peers = self.driver.peers();
            peers.iter().all(|peer| peer.state == State::Established && peer.received == 1)
        });
    }

    /// Runs until each session has had two periodic keepalives, then stops the router and writes the recording to a file.
    fn finish(mut self, name: &str, router: &Daemon, version: &str) {
        wait_until("keepalives have arrived", WAIT_TIMEOUT, || {
            self.driver.step();
            self.driver.recording.matches(" Keepalive").count() >= 6
        });
        router.signal(Signal::SIGTERM);
        wait_until("the router has ended its sessions", WAIT_TIMEOUT, || {
            self.driver.step();
            self.driver.connections().is_empty()
        });
        let version = version.lines().next().unwrap_or_default();
        fs::create_dir_all(FOLDER).unwrap();
        let path = Path::new(FOLDER).join(name).with_extension("txt");
        fs::write(path, format!("# {version}\n{}", self.driver.recording)).unwrap();
    }
}

#[test]
#[ignore = "writes a recording"]
fn bird() {
    let mut recorder = Recorder::new("xb");
    let config = bird_config(Kind::EXTERNAL, &[1], "graceful restart on;", CHANNEL);
    let bird = Bird::start(&recorder.lan, recorder.folder.path(), &config);
    recorder.wait_for_routes();
    bird.ask(&["reload", "all"]);
    recorder.finish("bird", &bird.daemon, &bird.ask(&["show", "status"]));
}

#[test]
#[ignore = "writes a recording"]
fn frr() {
    let mut recorder = Recorder::new("xf");
    let folder = recorder.folder.path().to_owned();
    let restart = format!("router bgp {}\n bgp graceful-restart\n", Kind::EXTERNAL.router_as);
    let config = restart + &frr_config(2, Kind::EXTERNAL, &[1], &[], false);
    let bgpd = start_frr(&recorder.lan, 2, &folder, "bgpd", &config, &["-Z"]);
    recorder.wait_for_routes();
    ask_frr(&folder, &["clear bgp * soft"]);
    recorder.finish("frr", &bgpd, &ask(&["/usr/lib/frr/bgpd", "--version"]));
}

#[test]
#[ignore = "writes a recording"]
fn gobgp() {
    let mut recorder = Recorder::new("xg");
    let gobgp = start_gobgp(&recorder.lan, 2, recorder.folder.path(), Kind::EXTERNAL, false);
    recorder.wait_for_routes();
    recorder.finish("gobgp", &gobgp, &ask(&["gobgpd", "--version"]));
}

#[test]
#[ignore = "writes a recording"]
fn exabgp() {
    let mut recorder = Recorder::new("xe");
    let exabgp = start_exabgp(&recorder.lan, 2, recorder.folder.path(), Kind::EXTERNAL);
    recorder.wait_for_routes();
    recorder.finish("exabgp", &exabgp, &ask(&["exabgp", "--version"]));
}
