//! Tests BGP roles (RFC 9234). BIRD and FRR are providers, and require the speaker to announce the customer role.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::daemons::WAIT_TIMEOUT;
use tartan_bgp::{PeerConfig, Role};
use tartan_io_bgp::Desired;
use tartan_testkit::wait_until;
use tempfile::tempdir;

use crate::CHANNEL;
use crate::daemons::{Bird, bird_config, frr_config, start_frr};
use crate::kind::Kind;
use crate::lan::{Lan, prefixes, sessions};

const ROUTER_AS: u32 = Kind::EXTERNAL.router_as;

fn desired(role: Role) -> Desired {
    // The speaker is passive, because a new connection attempt would overwrite the session's last error.
    let peer = PeerConfig { role: Some(role), is_passive: true, ..PeerConfig::new(ROUTER_AS, 100) };
    Desired {
        peers: [2, 3].into_iter().flat_map(|number| sessions(number, &peer)).collect(),
        own: prefixes(1).map(|prefix| (prefix, Vec::new())).into(),
        ..Desired::default()
    }
}

#[test]
fn providers_accept_only_the_customer_role() {
    let (lan, folders) = (Lan::new("ro", 3), [(); 2].map(|()| tempdir().unwrap()));
    let options = "local role provider; require roles on;";
    let _bird = Bird::start(&lan, folders[0].path(), &bird_config(Kind::EXTERNAL, &[1], options, CHANNEL));
    let bgpd = frr_config(3, Kind::EXTERNAL, &[1], &["local-role provider strict-mode"], false);
    let _bgpd = start_frr(&lan, 3, folders[1].path(), "bgpd", &bgpd, &["-Z"]);

    let mut speaker = lan.speak(1, desired(Role::Customer));
    wait_until("the routers' routes are known", WAIT_TIMEOUT, || {
        speaker.count_known(2) + speaker.count_known(3) == 4
    });
    for path in speaker.server.ask_paths(None, 100).recv().unwrap() {
        assert_eq!(path.attributes.only_to_customer, Some(ROUTER_AS), "{path:?}");
    }
    speaker.server.set(desired(Role::Peer));
    let mut refused: BTreeSet<IpAddr> = BTreeSet::new();
    wait_until("each session was refused for its role", WAIT_TIMEOUT, || {
        let peers = speaker.server.peers().unwrap().into_iter();
        let is_role = |error: &str| error.contains("roles do not match");
        refused.extend(peers.filter(|it| it.last_error.as_deref().is_some_and(is_role)).map(|it| it.address));
        refused.len() == 4
    });
}
