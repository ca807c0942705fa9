//! Tests policy changes on hosts where Tailscale and wg-quick copy conntrack marks to packets, and route by them.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use tartan_scenarios::policies::{add_pods, apply, only_from};
use tartan_scenarios::{Flood, Lab, Place, inside, lock, previous_release, programs};

use crate::{WAIT_TIMEOUT, sh};

const NODES: [&str; 2] = ["n1", "n2"];
const CHANGES: u64 = 600;
/// The uplink stands for the VPN. Packets whose mark asks to bypass it go to the link `bypass`.
const VPN_RULES: &str = "
ip link add bypass up type veth peer name beyond; ip link set beyond up
nft 'table inet leaks { counter left {}; chain out { type filter hook postrouting priority 500; oifname bypass meta l4proto { tcp, udp } counter name left; }; }'
sysctl -qw net.ipv4.conf.all.src_valid_mark=1
for family in -4 -6; do
  ip $family route add default dev bypass table 53
  ip $family rule add pref 5210 fwmark 0x80000/0xff0000 lookup 53
  ip $family rule add pref 5300 fwmark 51820 lookup 53
done
for tables in iptables-nft ip6tables-nft; do
  $tables -t mangle -A PREROUTING -p udp -j CONNMARK --restore-mark
  $tables -t mangle -A PREROUTING -m conntrack --ctstate ESTABLISHED,RELATED -j CONNMARK --restore-mark --nfmask 0xff0000 --ctmask 0xff0000
  $tables -t mangle -A OUTPUT -m conntrack --ctstate NEW -m mark ! --mark 0/0xff0000 -j CONNMARK --save-mark --nfmask 0xff0000 --ctmask 0xff0000
  $tables -t mangle -A POSTROUTING -p udp -m mark --mark 51820 -j CONNMARK --save-mark
  $tables -A FORWARD -m mark --mark 0x40000/0xff0000 -j ACCEPT
  $tables -t nat -A POSTROUTING -m mark --mark 0x40000/0xff0000 -j MASQUERADE
done";

/// Changes the verdict for a third pod, which starts a new epoch on both nodes.
fn change_policy(lab: &Lab, number: u64) {
    let clients: &[&str] = if number.is_multiple_of(2) { &["friend"] } else { &["friend", "guest"] };
    apply(lab, &["near", "far"].map(|server| only_from(server, clients)).join("---\n"));
}

fn epoch(lab: &Lab, node: &str) -> u64 {
    let listing = sh(lab, node, "nft list set inet tartan-policy now");
    listing.split_once("epoch ").unwrap().1.split('"').next().unwrap().parse().unwrap()
}

#[test]
fn no_policy_change_diverts_loses_or_leaks_a_packet() {
    let Some(old) = previous_release::programs() else { return };
    let _lock = lock();
    // Without the flow cache, every packet meets the rules.
    let options = "--preset canal --nodes 2 --pods 0 --family dual --set fastPath=off";
    let lab = Lab::by(&old, "t-vpn", &options.split(' ').collect::<Vec<_>>());
    add_pods(&lab, &["friend@n1", "foe@n1", "guest@n1", "near@n1", "far@n2"]);
    let listener = inside(&lab.netns("default_far"), || TcpListener::bind("[::]:7000")).unwrap();
    let mut connections = Vec::new();
    for number in 0..10 {
        change_policy(&lab, number);
        for address in lab.addresses("default/far") {
            let client =
                inside(&lab.netns("default_friend"), || TcpStream::connect((address, 7000))).unwrap();
            connections.push((client, listener.accept().unwrap().0));
        }
    }
    let has_bypass_mark =
        |node| sh(&lab, node, "cat /proc/net/nf_conntrack").contains(&format!("mark={} ", 0x80000));
    assert!(NODES.into_iter().any(has_bypass_mark), "the previous release has marked an idle connection");
    let flood =
        |during: &dyn Fn()| Flood::count(&lab, ["friend", "foe"], &["near", "far"], during).assert_exact();
    flood(&|| NODES.iter().for_each(|node| lab.restart_agent_of(&programs(), node)));
    NODES.iter().for_each(|node| drop(sh(&lab, node, VPN_RULES)));

    let first = NODES.map(|node| epoch(&lab, node));
    flood(&|| (0..CHANGES).for_each(|number| change_policy(&lab, number)));
    for (client, server) in &connections {
        for (mut from, mut to) in [(client, server), (server, client)] {
            to.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            from.write_all(b"x").unwrap();
            to.read_exact(&mut [0]).unwrap();
        }
    }
    for (node, first) in NODES.into_iter().zip(first) {
        assert!(epoch(&lab, node) >= first + CHANGES, "{node}");
        let leaks = sh(&lab, node, "nft list counter inet leaks left");
        assert!(leaks.contains("packets 0 "), "{node}: {leaks}");
    }
}

#[test]
fn restoring_the_whole_mark_does_not_cut_bridged_pods() {
    let lab = Lab::up(
        "t-restore",
        &["--preset", "canal", "--nodes", "1", "--pods", "0", "--set", "attachment=bridge"],
    );
    add_pods(&lab, &["client@n1", "server@n1"]);
    sh(&lab, "n1", "iptables-nft -t mangle -A FORWARD -j CONNMARK --restore-mark");
    assert!(Place::pod(&lab, "client").reaches(&Place::pod(&lab, "server"), 7000));
}
