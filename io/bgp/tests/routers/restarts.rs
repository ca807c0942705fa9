//! Tests which routes survive restarts and resets: graceful restart with BIRD and FRR (RFC 4724), and graceful notifications
//! and hard resets with FRR (RFC 8538).

use crate::daemons::WAIT_TIMEOUT;
use tartan_bgp::{PeerConfig, State};
use tartan_io_bgp::Desired;
use tartan_testkit::wait_until;
use tempfile::tempdir;

use crate::CHANNEL;
use crate::daemons::{Bird, ask_frr, bird_config, frr_config, frr_routes, start_frr};
use crate::kind::{Kind, with_both_kinds};
use crate::lan::{Lan, Speaker, config, prefixes, sessions};

/// Returns the speaker's configuration, with sessions to BIRD in namespace 2 and FRR in namespace 3.
fn desired(kind: Kind) -> Desired {
    let peer = PeerConfig { restart_time: Some(120), ..PeerConfig::new(kind.router_as, 100) };
    Desired {
        peers: [2, 3].into_iter().flat_map(|number| sessions(number, &peer)).collect(),
        own: prefixes(1).map(|prefix| (prefix, Vec::new())).into(),
        ..Desired::default()
    }
}

fn wait_until_up(speaker: &mut Speaker) {
    wait_until("all sessions are up", WAIT_TIMEOUT, || {
        let peers = speaker.server.peers().unwrap();
        peers.iter().all(|peer| peer.state == State::Established)
    });
    wait_until("all routes are known", WAIT_TIMEOUT, || speaker.count_known(2) + speaker.count_known(3) == 4);
}

/// Waits until a router has announced both its routes again. `before` holds the earlier announcement count of each route.
fn wait_until_reannounced(speaker: &mut Speaker, number: u8, before: [usize; 2]) {
    wait_until(&format!("router {number} has announced its routes again"), WAIT_TIMEOUT, || {
        speaker.reported(number).into_iter().zip(before).all(|(now, before)| now > before)
    });
}

#[test]
fn restarts_keep_routes_and_hard_resets_remove_them() {
    with_both_kinds(restart_and_reset);
}

fn restart_and_reset(kind: Kind) {
    let (lan, folders) = (Lan::new(&format!("gr-{kind}"), 3), [(); 2].map(|()| tempdir().unwrap()));
    let [in_bird, in_frr] = folders.each_ref().map(|folder| folder.path());
    let bird = bird_config(kind, &[1], "graceful restart on;", CHANNEL);
    let in_bgp = format!("router bgp {}", kind.router_as);
    // FRR accepts these settings only before neighbors are configured. Without `preserve-fw-state`, its routes would be removed
    // when it reconnects. Without the last line, every reset would be a hard reset.
    let restart = format!(
        "{in_bgp}\n bgp graceful-restart\n bgp graceful-restart preserve-fw-state\n \
         no bgp hard-administrative-reset\n"
    );
    let bgpd = restart + &frr_config(3, kind, &[1], &[], false);
    let start = |options: &[&str]| {
        let bird = Bird::start_with(&lan, in_bird, &bird, options);
        (bird, start_frr(&lan, 3, in_frr, "bgpd", &bgpd, &["-Z"]))
    };

    // Kill and restart the routers.
    let routers = start(&[]);
    let mut speaker = lan.start(1, config(1), false, desired(kind));
    wait_until_up(&mut speaker);
    speaker.take_lost();
    let before = [2, 3].map(|number| speaker.reported(number));
    drop(routers);
    wait_until("the speaker notices", WAIT_TIMEOUT, || {
        let peers = speaker.server.peers().unwrap();
        peers.iter().all(|peer| peer.state < State::Established)
    });
    let (bird, _bgpd) = start(&["-R"]);
    for (number, before) in [2, 3].into_iter().zip(before) {
        wait_until_reannounced(&mut speaker, number, before);
    }
    wait_until_up(&mut speaker);
    assert!(speaker.take_lost().is_empty());

    // Stop the speaker without a notification, and restart it.
    let has_routes = || {
        let shown = [bird.routes(), frr_routes(in_frr)];
        shown.iter().all(|shown| prefixes(1).iter().all(|prefix| shown.contains(&prefix.to_string())))
    };
    wait_until("the routers know its routes", WAIT_TIMEOUT, has_routes);
    drop(speaker);
    wait_until("the routers notice", WAIT_TIMEOUT, || {
        let is_up = ask_frr(in_frr, &["show bgp summary json"]).contains("\"state\":\"Established\"");
        !is_up && !bird.ask(&["show", "protocols"]).contains("Established")
    });
    assert!(has_routes(), "while the speaker is down");
    let mut speaker = lan.start(1, config(1), true, desired(kind));
    wait_until_up(&mut speaker);
    assert!(has_routes(), "after the speaker has restarted");

    // FRR resets its sessions twice: first gracefully, which both sides allow with the N bit, then with a hard reset, which
    // removes the routes.
    speaker.take_lost();
    let before = speaker.reported(3);
    ask_frr(in_frr, &["clear bgp *"]);
    wait_until_reannounced(&mut speaker, 3, before);
    assert!(speaker.take_lost().is_empty());
    ask_frr(in_frr, &["configure terminal", &in_bgp, "bgp hard-administrative-reset"]);
    ask_frr(in_frr, &["clear bgp *"]);
    let mut lost = speaker.take_lost();
    wait_until("FRR's routes are removed temporarily", WAIT_TIMEOUT, || {
        lost.append(&mut speaker.take_lost());
        prefixes(3).iter().all(|prefix| lost.contains(prefix))
    });
}
