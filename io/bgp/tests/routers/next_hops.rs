//! Tests sessions that carry both address families. In the session over IPv6 the speaker has no IPv4 address, so IPv4 routes
//! have IPv6 next hops (RFC 8950).

use std::collections::BTreeSet;

use crate::daemons::WAIT_TIMEOUT;
use tartan_bgp::{PeerConfig, SpeakerConfig};
use tartan_io_bgp::Desired;
use tartan_testkit::wait_until;
use tempfile::tempdir;

use crate::CHANNEL;
use crate::daemons::{Bird, ask_frr, bird_config, frr_config, frr_routes, start_frr};
use crate::kind::{Kind, with_both_kinds};
use crate::lan::{Lan, addresses, config, prefixes};

#[test]
fn ipv4_session_carries_both_families() {
    with_both_kinds(exchange_over_ipv4);
}

fn exchange_over_ipv4(kind: Kind) {
    let (lan, folders) = (Lan::new(&format!("bf-{kind}"), 3), [(); 2].map(|()| tempdir().unwrap()));
    let [in_bird, in_frr] = folders.each_ref().map(|folder| folder.path());
    let [own, _] = addresses(1);
    let channel = format!("ipv6 {{ {CHANNEL} }};");
    let bird = Bird::start(&lan, in_bird, &bird_config(kind, &[1], &channel, CHANNEL));
    // zebra provides the router's IPv6 address to bgpd.
    let _zebra = start_frr(&lan, 3, in_frr, "zebra", "hostname zebra\n", &[]);
    let more = format!(
        "router bgp {}\n address-family ipv6 unicast\n  neighbor {own} activate\n exit-address-family\n",
        kind.router_as
    );
    let bgpd = frr_config(3, kind, &[1], &[], false) + &more;
    let _bgpd = start_frr(&lan, 3, in_frr, "bgpd", &bgpd, &[]);

    let peers = [2, 3].map(|number| (addresses(number)[0], PeerConfig::new(kind.router_as, 100))).into();
    let own_routes = prefixes(1).map(|prefix| (prefix, Vec::new())).into();
    let mut speaker = lan.speak(1, Desired { peers, own: own_routes, ..Desired::default() });
    for number in [2, 3] {
        wait_until(&format!("both routes of router {number} are known"), WAIT_TIMEOUT, || {
            speaker.count_known(number) == 2
        });
    }
    let has_own = |shown: &str| prefixes(1).iter().all(|prefix| shown.contains(&prefix.to_string()));
    wait_until("BIRD knows the speaker's routes", WAIT_TIMEOUT, || has_own(&bird.routes()));
    wait_until("FRR knows the speaker's routes", WAIT_TIMEOUT, || has_own(&frr_routes(in_frr)));
}

#[test]
fn ipv4_routes_use_ipv6_next_hops() {
    with_both_kinds(exchange_over_ipv6);
}

fn exchange_over_ipv6(kind: Kind) {
    let (lan, folders) = (Lan::new(&format!("nh-{kind}"), 3), [(); 2].map(|()| tempdir().unwrap()));
    let [in_bird, in_frr] = folders.each_ref().map(|folder| folder.path());
    let [_, own] = addresses(1);
    let channel = format!("ipv4 {{ {CHANNEL} extended next hop on; }};");
    let bird = Bird::start(&lan, in_bird, &bird_config(kind, &[1], &channel, CHANNEL));
    let more = format!(
        "router bgp {}\n neighbor {own} capability extended-nexthop\n \
         address-family ipv4 unicast\n  neighbor {own} activate\n exit-address-family\n",
        kind.router_as
    );
    let bgpd = frr_config(3, kind, &[1], &[], false) + &more;
    let _bgpd = start_frr(&lan, 3, in_frr, "bgpd", &bgpd, &["-Z"]);

    let peers = [2, 3].map(|number| (addresses(number)[1], PeerConfig::new(kind.router_as, 100))).into();
    let own_routes = prefixes(1).map(|prefix| (prefix, Vec::new())).into();
    let by_ipv6 = SpeakerConfig { addresses: BTreeSet::from([own]), ..config(1) };
    let desired = Desired { peers, own: own_routes, ..Desired::default() };
    let mut speaker = lan.start(1, by_ipv6, false, desired);
    for number in [2, 3] {
        let next_hops = BTreeSet::from([addresses(number)[1]]);
        wait_until(&format!("both routes of router {number} have an IPv6 next hop"), WAIT_TIMEOUT, || {
            prefixes(number).iter().all(|prefix| speaker.next_hops(prefix) == next_hops)
        });
    }
    let [prefix, _] = prefixes(1).map(|prefix| prefix.to_string());
    wait_until("BIRD knows the speaker's route", WAIT_TIMEOUT, || {
        bird.ask(&["show", "route", &prefix, "all"]).contains(&format!("BGP.next_hop: {own}"))
    });
    wait_until("FRR knows the speaker's route", WAIT_TIMEOUT, || {
        let shown = ask_frr(in_frr, &[&format!("show bgp ipv4 unicast {prefix} json")]);
        shown.contains(&format!("\"ip\":\"{own}\""))
    });
}
