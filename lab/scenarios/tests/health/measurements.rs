//! Tests what peer probes measure, and how much traffic they cause.

use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tartan_scenarios::{Lab, Place, Probe, wait_until};

use crate::{
    REPORT_TIMEOUT, assert_has, eventually, fault, on_n1, peer, up, wait_until_all_peers_answer, with_file,
};

/// Maximum number of bytes per second that an idle node with two peers may send and receive.
const IDLE_BYTES: f64 = 2544.0;

#[test]
fn the_largest_packet_is_found_and_the_advice_helps() {
    let lab = up("--nodes 3 --pods 1");
    fault(&lab, "mtu n1 n3 1300");
    assert_has(&on_n1(&lab, "check connectivity n3"), 1, &["1250 bytes pass", "set `mtu: 1250`"]);
    eventually(&lab, "status", 0, &["degraded", "peer n3", "1250 bytes pass"]);
    assert_eq!(peer(&lab, "n1", "n3")["path_mtu"], 1250);
    assert_has(&on_n1(&lab, "explain p1 p3:80 --probe"), 1, &["large packets are lost"]);
    wait_until("a third node knows of it", REPORT_TIMEOUT, || {
        lab.verb("n2", &["explain", "p1", "p3:80"]).code == 1
    });
    lab.apply("default", "{mtu: 1250}").ok();
    eventually(&lab, "check connectivity", 0, &["1250"]);
}

#[test]
fn loss_is_shown_and_ipv6_gets_no_advice_that_it_cannot_follow() {
    let lab = up("--nodes 3 --pods 1 --family dual");
    fault(&lab, "mtu n1 n3 1300");
    assert_has(&on_n1(&lab, "check connectivity n3"), 1, &["1250 bytes pass", "IPv6 needs 1280"]);

    fault(&lab, "loss n1 n2 20");
    eventually(&lab, "status", 0, &["degraded", "% of the probes through vxlan are lost"]);
    assert!(peer(&lab, "n1", "n2")["loss"].as_f64().unwrap() > 0.05);
    eventually(&lab, "check connectivity n2", 1, &["of 20 probes are lost"]);
}

#[test]
fn a_blocked_port_is_distinguished_from_a_dead_link() {
    let lab = up("--nodes 3 --pods 0");
    fault(&lab, "block-udp 8472 n1 n2");
    eventually(&lab, "status", 0, &["peer n2", "the node answers ping: a firewall blocks UDP port 8472"]);
    fault(&lab, "partition n1 n2");
    eventually(&lab, "status", 0, &["peer n2", "does not answer ping either"]);
}

#[test]
fn the_port_of_an_overlay_for_calicos_pools_is_named() {
    let lab = up("--preset calico --nodes 2 --pods 1");
    fault(&lab, "block-udp 8472");
    let pool = "{apiVersion: projectcalico.org/v3, kind: IPPool, metadata: {name: pods}, \
        spec: {cidr: 10.244.0.0/16, ipipMode: Always}}";
    assert_has(&with_file(&lab, "apply", pool), 0, &["UDP port 8472"]);
    eventually(&lab, "status", 1, &["UDP port 8472"]);
}

#[test]
fn the_round_trip_does_not_include_pauses_of_the_agent() {
    let lab = up("--nodes 2 --pods 0");
    wait_until_all_peers_answer(&lab);
    let agent = Pid::from_raw(lab.agent("n1"));
    // The round-trip time is smoothed, and on a busy machine the first probe can be slow.
    let round_trip = || peer(&lab, "n1", "n2")["rtt_ms"].as_f64().unwrap();
    let before = round_trip();
    for _ in 0..100 {
        kill(agent, Signal::SIGSTOP).unwrap();
        sleep(Duration::from_millis(40));
        kill(agent, Signal::SIGCONT).unwrap();
    }
    let after = round_trip();
    assert!(after < before + 15.0, "{before} ms, then {after} ms");
}

#[test]
fn traffic_moves_from_a_lossy_link_to_a_relay() {
    let lab = up("--preset weave --nodes 3 --pods 1");
    wait_until_all_peers_answer(&lab);
    let stream =
        || Probe::start(&lab.netns("default_p1"), lab.addresses("default/p2")[0], Duration::from_millis(10));
    let [p1, p2] = ["p1", "p2"].map(|pod| Place::pod(&lab, pod));
    let traffic = stream();
    fault(&lab, "loss n1 n2 20");
    // A query changes how an agent probes, so send none until the loss has ended. The lossy link passes 50 datagrams in a row
    // only once in 70,000 attempts.
    wait_until("no datagram is lost in either direction", 3 * REPORT_TIMEOUT, || {
        (0..50).all(|_| p1.reaches(&p2, 9000) && p2.reaches(&p1, 9000))
    });
    for (node, other) in [("n1", "n2"), ("n2", "n1")] {
        wait_until("n3 relays", 3 * REPORT_TIMEOUT, || peer(&lab, node, other)["via"] == "n3");
    }
    traffic.finish();
    assert_has(&on_n1(&lab, "status"), 0, &["degraded", "relay", "%"]);
    let outcome = stream().finish_after(200);
    assert!(outcome.longest_gap(Duration::from_millis(10)) < Duration::from_secs(1));
    assert_eq!(outcome.lost.len(), 0);
}

fn uplink_bytes(lab: &Lab) -> f64 {
    lab.on_node("n2", &["awk", "/eth0/ {print $2 + $10}", "/proc/net/dev"]).trim().parse().unwrap()
}

#[test]
fn an_idle_node_sends_little() {
    let lab = up("--preset weave --nodes 3 --pods 0");
    wait_until_all_peers_answer(&lab);
    // Wait until the MTU is known and the losses during startup are measured. Polling would make the agents probe more often.
    sleep(Duration::from_secs(20));
    let (start, before) = (Instant::now(), uplink_bytes(&lab));
    // Measure long enough to include the full-sized probes.
    sleep(Duration::from_secs(27));
    let rate = (uplink_bytes(&lab) - before) / start.elapsed().as_secs_f64();
    println!("{rate:.0} bytes a second");
    assert!(rate <= IDLE_BYTES, "{rate:.0} bytes a second");
}
