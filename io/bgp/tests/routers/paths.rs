//! Tests receiving several paths to one prefix from one peer (ADD-PATH, RFC 7911). BIRD originates two paths itself, and FRR
//! forwards the paths of two other speakers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::daemons::WAIT_TIMEOUT;
use tartan_bgp::PeerConfig;
use tartan_io_bgp::Desired;
use tartan_model::{Cidr, Family};
use tartan_testkit::wait_until;
use tempfile::tempdir;

use crate::daemons::{Bird, bird_config, frr_config, start_frr};
use crate::kind::{Kind, with_both_kinds};
use crate::lan::{Lan, Speaker, addresses, prefixes, sessions};

/// The numbers of the namespaces that are next hops for the shared prefixes.
const NEXT_HOPS: [u8; 2] = [3, 4];

/// Returns one prefix per family that is reachable through several routers.
pub(crate) fn shared() -> [Cidr; 2] {
    prefixes(8)
}

/// Waits until the next hops of the shared prefixes are exactly the routers with these numbers.
pub(crate) fn wait_until_reached_by(speaker: &mut Speaker, numbers: &[u8]) {
    for (family, prefix) in shared().into_iter().enumerate() {
        let next_hops: BTreeSet<IpAddr> = numbers.iter().map(|number| addresses(*number)[family]).collect();
        let what = format!("{prefix} has the next hops {next_hops:?}");
        wait_until(&what, WAIT_TIMEOUT, || speaker.next_hops(&prefix) == next_hops);
    }
}

#[test]
fn bird_announces_two_paths() {
    with_both_kinds(announce_by_bird);
}

fn announce_by_bird(kind: Kind) {
    let (lan, folder) = (Lan::new(&format!("pb-{kind}"), 2), tempdir().unwrap());
    let channel = "import none; export where source = RTS_STATIC; add paths tx;";
    let mut config = bird_config(kind, &[1], "", channel);
    for number in NEXT_HOPS {
        for ((family, prefix), next_hop) in Family::ALL.into_iter().zip(shared()).zip(addresses(number)) {
            config += &format!(
                "protocol static {family}_by_{number} {{ {family}; route {prefix} via {next_hop}; }}\n"
            );
        }
    }
    let bird = Bird::start(&lan, folder.path(), &config);
    let peers = sessions(2, &PeerConfig::new(kind.router_as, 100));
    let mut speaker = lan.speak(1, Desired { peers, ..Desired::default() });
    wait_until_reached_by(&mut speaker, &NEXT_HOPS);
    for family in Family::ALL {
        bird.ask(&["disable", &format!("{family}_by_{}", NEXT_HOPS[0])]);
    }
    wait_until_reached_by(&mut speaker, &NEXT_HOPS[1..]);
}

#[test]
fn frr_forwards_two_paths() {
    with_both_kinds(forward_through_frr);
}

fn forward_through_frr(kind: Kind) {
    let (lan, folder) = (Lan::new(&format!("pf-{kind}"), 4), tempdir().unwrap());
    // zebra reports to bgpd which next hops are reachable.
    let _zebra = start_frr(&lan, 2, folder.path(), "zebra", "hostname zebra\n", &[]);
    let mut config = frr_config(2, kind, &[1, 3, 4], &[], kind.is_internal());
    config += &format!("router bgp {}\n", kind.router_as);
    // With eBGP, the speakers would reject each other's routes as loops, because they share one AS. The next hops must stay
    // unchanged, because they distinguish the paths.
    let settings: &[&str] =
        if kind.is_internal() { &[] } else { &["as-override", "attribute-unchanged next-hop"] };
    for (family, neighbor) in Family::ALL.into_iter().zip(addresses(1)) {
        config += &format!(" address-family {family} unicast\n");
        for setting in [&["addpath-tx-all-paths"][..], settings].concat() {
            config += &format!("  neighbor {neighbor} {setting}\n");
        }
        config += " exit-address-family\n";
    }
    let _bgpd = start_frr(&lan, 2, folder.path(), "bgpd", &config, &[]);
    let speak = |number, own| {
        let peers = sessions(2, &PeerConfig::new(kind.router_as, 100));
        lan.speak(number, Desired { peers, own, ..Desired::default() })
    };
    let mut speaker = speak(1, BTreeMap::new());
    let [first, _second] =
        NEXT_HOPS.map(|number| speak(number, shared().map(|prefix| (prefix, Vec::new())).into()));
    wait_until_reached_by(&mut speaker, &NEXT_HOPS);
    first.server.leave();
    wait_until_reached_by(&mut speaker, &NEXT_HOPS[1..]);
}
