//! LoadBalancer addresses on links that are not ideal: blocked ports, ARP suppression, ARP inspection, and new MAC addresses.

use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;
use tartan_scenarios::figures::promised;
use tartan_scenarios::policies::apply;
use tartan_scenarios::{Capture, Lab, wait_until};

use crate::announcing::{answers, holders};
use crate::holders::{HOLDER, assert_moves, held_by_n3};
use crate::testbed::{
    NODES, ON_LINK, PORT, TIMEOUT, add_pools, load_balancer, mac_of, port_of, set_cable, shell, up,
    wait_for_pods,
};

/// Blocks a node's switch port while `action` runs. The node keeps its carrier.
pub(crate) fn block(lab: &Lab, node: &str, action: impl FnOnce()) {
    shell(lab, "wire", &format!("bridge link set dev {} state 0", port_of(node)));
    action();
    shell(lab, "wire", &format!("bridge link set dev {} state 3", port_of(node)));
}

/// Returns true if an address has one holder, and the client's cache names it.
fn client_knows_holder(lab: &Lab, address: IpAddr) -> bool {
    let [holder] = holders(lab, address)[..] else { return false };
    shell(lab, "wire", &format!("ip neigh show {address} dev wire")).contains(&mac_of(lab, holder))
}

#[test]
fn the_node_that_served_the_clients_wins_after_a_partition() {
    let (lab, targets) = held_by_n3("");
    block(&lab, HOLDER, || assert_moves(&lab, &targets, "an address leaves a blocked port", || {}));
    wait_until("the conflict ends", TIMEOUT, || targets.iter().all(|it| client_knows_holder(&lab, it.ip())));
    assert!(targets.iter().all(|it| holders(&lab, it.ip()) != [HOLDER]));
    for target in targets {
        // The previous cut may have hit this address's holder, too.
        wait_until("the address has one holder", TIMEOUT, || client_knows_holder(&lab, target.ip()));
        let winner = holders(&lab, target.ip())[0];
        let start = Instant::now();
        set_cable(&lab, winner, false);
        wait_until("the address answers again", TIMEOUT, || answers(&lab, target));
        promised("an address survives the winner of a conflict", start.elapsed(), Duration::from_secs(20));
        set_cable(&lab, winner, true);
    }
}

#[test]
fn answers_from_a_switchs_cache_do_not_prevent_a_failover() {
    let (lab, targets) = held_by_n3("");
    // The switch's own neighbor table is its cache, so the client must be another host.
    let outside = lab.netns_name("outside");
    shell(
        &lab,
        "wire",
        &format!("ip link add plug type veth peer name lan netns {outside}; ip link set plug master wire up"),
    );
    shell(
        &lab,
        "outside",
        "ip address add 172.30.99.1/16 dev lan; ip address add fd00:30::99:1/64 dev lan nodad; ip link set lan up",
    );
    let mac = mac_of(&lab, HOLDER);
    shell(&lab, "wire", &format!("bridge link set dev {} neigh_suppress on", port_of(HOLDER)));
    for target in &targets {
        shell(
            &lab,
            "wire",
            &format!("ip neigh replace {} lladdr {mac} dev wire nud noarp extern_learn", target.ip()),
        );
    }
    let all_answer = || targets.iter().for_each(|it| wait_for_pods(&lab, "outside", *it, &["web1", "web2"]));
    all_answer();
    let capture =
        Capture::start(&lab.netns_name("n1"), &["-Q", "in", &format!("ether src {mac} and (arp or icmp6)")]);
    let start = Instant::now();
    shell(&lab, HOLDER, "tc qdisc replace dev eth0 root pfifo limit 0");
    all_answer();
    promised(
        "an address leaves a hung node for which the switch answers",
        start.elapsed(),
        Duration::from_secs(20),
    );
    assert!(
        targets.iter().all(|it| capture.text().contains(&it.ip().to_string())),
        "the switch has not answered"
    );
    shell(&lab, "outside", "ip neigh flush dev lan");
    all_answer();
}

#[test]
fn a_new_mac_address_is_announced() {
    let (lab, targets) = held_by_n3("");
    let start = Instant::now();
    shell(&lab, HOLDER, "ip link set eth0 address 02:11:22:33:44:55");
    wait_until("the client has the new address", TIMEOUT, || {
        targets.iter().all(|it| client_knows_holder(&lab, it.ip()) && answers(&lab, *it))
    });
    promised("a new MAC address is announced", start.elapsed(), Duration::from_secs(2));
    assert!(targets.iter().all(|it| holders(&lab, it.ip()) == [HOLDER]));
}

/// Capture filters for all ARP frames, and for requests and announcements. The latter omit the kernel's answers.
const ALL_FRAMES: &str = "arp";
const AGENTS_FRAMES: &str = "arp[6:2] = 1";

/// Returns the most ARP frames for LoadBalancer addresses that a node sends in one second while `action` runs.
fn peak_arp_rate(lab: &Lab, frames: &str, action: impl FnOnce()) -> usize {
    let captures = NODES.map(|node| {
        Capture::start(
            &lab.netns_name(node),
            &["-tt", "-s128", "-Q", "out", frames, "and arp net", ON_LINK[0]],
        )
    });
    action();
    let mut peak = 0;
    for capture in captures {
        let times: Vec<f64> =
            capture.text().lines().filter_map(|line| line.split(' ').next()?.parse().ok()).collect();
        for (index, start) in times.iter().enumerate() {
            peak = peak.max(times[index..].partition_point(|at| *at < start + 1.0));
        }
    }
    peak
}

#[test]
fn a_hundred_addresses_stay_below_the_limits_of_arp_inspection() {
    let lab = up("--preset canal");
    add_pools(&lab, ON_LINK);
    let services: Vec<String> =
        (0..100).map(|it| load_balancer(&format!("s{it}"), PORT, &json!({}))).collect();
    apply(&lab, &services.join("\n---\n"));
    shell(&lab, "wire", "echo 1200 >/proc/sys/net/ipv4/neigh/wire/base_reachable_time");
    for last in 1..=100 {
        wait_until("the address answers", TIMEOUT, || {
            answers(&lab, SocketAddr::from(([172, 30, 200, last], PORT)))
        });
    }
    // The announcements are repeated for 7 s.
    sleep(Duration::from_secs(8));
    let idle = peak_arp_rate(&lab, ALL_FRAMES, || sleep(Duration::from_secs(3)));
    assert!((1..=10).contains(&idle), "{idle} frames a second");

    let fail_over = |node: &str| {
        let mac = mac_of(&lab, node);
        let start = Instant::now();
        set_cable(&lab, node, false);
        wait_until("the client has new holders", TIMEOUT, || {
            !shell(&lab, "wire", &format!("ip neigh show {}", ON_LINK[0])).contains(&mac)
        });
        start.elapsed()
    };
    let unlimited = peak_arp_rate(&lab, ALL_FRAMES, || {
        promised("a third of 100 addresses move", fail_over("n3"), Duration::from_secs(2))
    });
    lab.configure("n1", "arp_rate_limit = 10");
    lab.configure("n2", "arp_rate_limit = 10");
    let limited = peak_arp_rate(&lab, AGENTS_FRAMES, || {
        println!("half of 100 addresses move at 10 frames a second in {:?}", fail_over("n2"))
    });
    println!(
        "ARP frames a second: {idle} while idle, {unlimited} in a failover, {limited} with a limit of 10"
    );
    assert!((8..=12).contains(&limited), "{limited} frames a second");
}
