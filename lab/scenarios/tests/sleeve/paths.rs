//! Tests that each peer is reached over the best working path.

use std::thread;
use std::time::Duration;

use serde_json::json;
use tartan_scenarios::{Capture, Lab, Place, figures, lock, wait_until};

use crate::encryption::listen_to_encrypted;
use crate::transfer::Transfer;
use crate::{
    MAX_TRANSFER_STALL, PROBE_INTERVAL, QUIET, WAIT_TIMEOUT, fault, lab, peer, probe, remove_fault, set,
    wait_for_failover, wait_for_path,
};

/// Maximum duration of packet loss when VXLAN is blocked. `MAX_RESTART_GAP` is the same limit for a killed agent. No other tests run
/// at the same time (`alone` in Cargo.toml), so the limits measure only the agents.
const MAX_FAILOVER_GAP: Duration = Duration::from_secs(3);
const MAX_RESTART_GAP: Duration = Duration::from_millis(500);
/// Maximum duration of packet loss when an agent restarts with encryption on. The new agent must first derive a key from the
/// password and negotiate session keys with each peer. This limit allows for slow CI machines; `cargo xtask soak` asserts
/// [`MAX_RESTART_GAP`] for this case too.
const MAX_ENCRYPTED_RESTART_GAP: Duration = Duration::from_secs(2);
/// Maximum time without data on a connection that is opened after the MTU has shrunk.
const NEW_CONNECTION_LIMIT: Duration = Duration::from_secs(6);
/// A capture filter for a [`probe`]'s datagrams in VXLAN: the inner frame has IPv4, UDP and the destination port 80. That frame
/// starts 16 bytes after the start of the outer UDP header (RFC 7348, section 5).
const STREAM_IN_VXLAN: &str = "udp dst port 8472 and udp[28:2] = 0x0800 and udp[39] = 17 and udp[52:2] = 80";
/// Network variants to test: the pod attachment, the pods' address families and the nodes' address family.
const NETWORKS: [[&str; 3]; 6] = [
    ["bridge", "dual", "ipv4"],
    ["routed", "dual", "ipv6"],
    ["bridge", "ipv4", "ipv6"],
    ["routed", "ipv4", "ipv4"],
    ["bridge", "ipv6", "ipv4"],
    ["routed", "ipv6", "ipv6"],
];
/// Number of entries of `NETWORKS` that are tested by default. `cargo xtask soak` sets the environment variable `MORE_NETWORKS`
/// to test all of them.
const DEFAULT_NETWORK_COUNT: usize = 2;
const MORE_NETWORKS: &str = "TARTAN_SLEEVE_NETWORKS";

#[test]
fn a_peer_is_reached_by_the_sleeve_while_vxlan_loses_packets() {
    let lab = lab(&["--nodes", "3", "--pods", "1", "--family", "dual", "--set", "paths=[vxlan, sleeve]"]);
    for pair in [["n1", "n2"], ["n1", "n3"], ["n2", "n3"]] {
        wait_for_path(&lab, pair, "vxlan");
    }
    let stream = probe(&lab, "p1", "p2");
    fault(&lab, "block-udp 8472 n1 n2");
    wait_for_failover(&lab, ["n1", "n2"], "sleeve");
    lab.assert_full(3, &["--family", "ipv4"]);
    lab.assert_full(3, &["--family", "ipv6"]);
    let gap = stream.finish().longest_gap(PROBE_INTERVAL);
    figures::row("VXLAN is blocked: sleeve after", &format!("{:.1} s", gap.as_secs_f64()), "3 s");
    assert!(gap < MAX_FAILOVER_GAP, "{gap:?}");
    assert_eq!(peer(&lab, "n1", "n2")["blocked"][0]["code"], "PathNotAnswering");
    assert_eq!(peer(&lab, "n1", "n3")["path"], "vxlan", "other peers keep their path");
    heals_without_a_loss(&lab, "block-udp 8472 n1 n2");

    // Drop packets in one direction only. Both directions must fail over, because replies travel in the opposite direction.
    fault(&lab, "one-way-udp 8472 n2 n1");
    wait_for_failover(&lab, ["n1", "n2"], "sleeve");
    lab.assert_full(3, &[]);
    heals_without_a_loss(&lab, "one-way-udp 8472 n2 n1");

    let [p1, p2] = ["p1", "p2"].map(|pod| Place::pod(&lab, pod));
    let transfer = Transfer::start(&p1, &p2);
    thread::sleep(QUIET);
    fault(&lab, "mtu n1 n2 1300");
    transfer.wait_until_flowing();
    wait_for_path(&lab, ["n1", "n2"], "sleeve");
    wait_until("the sleeve has found the path MTU", WAIT_TIMEOUT, || {
        peer(&lab, "n1", "n2")["mtu"].as_u64().is_some_and(|mtu| mtu < 1300)
    });
    let gap = transfer.finish();
    let stood = format!("{:.1} s", gap.as_secs_f64());
    figures::row("MTU shrinks without ICMP: a transfer stands", &stood, "4 s");
    assert!(gap < MAX_TRANSFER_STALL, "{gap:?}");
}

/// Removes a fault, and checks that packets return to VXLAN in both directions.
#[track_caller]
fn heals_without_a_loss(lab: &Lab, fault: &str) {
    let captures = ["n1", "n2"].map(|node| {
        let filter = format!("dst host {} and {STREAM_IN_VXLAN}", Place::node(lab, node).address);
        Capture::start(&lab.netns_name(node), &["-p", &filter])
    });
    let streams = [probe(lab, "p1", "p2"), probe(lab, "p2", "p1")];
    remove_fault(lab, fault);
    wait_until("both streams arrive by VXLAN", WAIT_TIMEOUT, || {
        captures.iter().all(|capture| !capture.text().is_empty())
    });
    wait_for_path(lab, ["n1", "n2"], "vxlan");
    lab.wait_until_healthy(&["n1", "n2", "n3"]);
    for stream in streams {
        let outcome = stream.finish();
        assert!(outcome.lost.is_empty(), "{outcome:?}");
    }
}

/// When a transfer's connection opens, relative to the fault.
#[derive(Debug, Clone, Copy)]
enum Opens {
    Before,
    After,
}

#[test]
fn tcp_fails_over_without_a_query_when_large_packets_are_lost() {
    let _lock = lock();
    let cases = [
        ("auto", Opens::Before, MAX_TRANSFER_STALL),
        ("off", Opens::Before, MAX_TRANSFER_STALL),
        ("auto", Opens::After, NEW_CONNECTION_LIMIT),
        ("off", Opens::After, NEW_CONNECTION_LIMIT),
    ];
    // All labs are up before the first measurement starts, and stay until the last one has ended.
    let labs = thread::scope(|scope| {
        let threads = cases.map(|(fast_path, opens, _)| scope.spawn(move || canal(fast_path, opens)));
        threads.map(|thread| thread.join().unwrap())
    });
    let silences: Vec<Duration> = thread::scope(|scope| {
        let mut threads = Vec::new();
        for (lab, (_, opens, _)) in labs.iter().zip(cases) {
            // A panic names its thread.
            let builder = thread::Builder::new().name(lab.name().into());
            threads.push(builder.spawn_scoped(scope, move || silence_after_mtu_fault(lab, opens)).unwrap());
        }
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let mut missed = Vec::new();
    for ((fast_path, opens, limit), silence) in cases.into_iter().zip(silences) {
        let what = format!("MTU shrinks, no query, fastPath {fast_path}, opens {opens:?}: longest silence");
        figures::row(&what, &format!("{:.1} s", silence.as_secs_f64()), &format!("{} s", limit.as_secs()));
        if silence >= limit {
            missed.push(format!("{what} {silence:?}"));
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

/// Brings up two nodes that use VXLAN and can fall back to the sleeve. The caller holds the lock.
fn canal(fast_path: &str, opens: Opens) -> Lab {
    let name = format!("t-mtu-{fast_path}-{opens:?}").to_lowercase();
    let fast_path = format!("fastPath={fast_path}");
    let network = ["--preset", "canal", "--set", "paths=[vxlan, sleeve]", "--set", &fast_path];
    let lab = Lab::beside(&name, &[&["--nodes", "2", "--pods", "1"][..], &network].concat());
    wait_for_path(&lab, ["n1", "n2"], "vxlan");
    lab
}

/// Drops large packets between the nodes, and returns the longest silence of a transfer. The pods send nothing else, because
/// other traffic would make the probes full-sized.
fn silence_after_mtu_fault(lab: &Lab, opens: Opens) -> Duration {
    let [p1, p2] = ["p1", "p2"].map(|pod| Place::pod(lab, pod));
    let running = matches!(opens, Opens::Before).then(|| Transfer::start(&p1, &p2));
    thread::sleep(QUIET);
    fault(lab, "mtu n1 n2 1300");
    let silence = running.unwrap_or_else(|| Transfer::start(&p1, &p2)).finish();
    wait_for_path(lab, ["n1", "n2"], "sleeve");
    silence
}

#[test]
fn check_reports_a_firewall_that_blocks_the_sleeve() {
    let lab = lab(&["--nodes", "2", "--pods", "1"]);
    // Block the port before enabling the sleeve, because an idle peer that has answered once is probed only every 25 s.
    fault(&lab, "block-udp 8473 n1 n2");
    let checks = |text: &str| lab.verb("n1", &["check"]).stdout.contains(text);
    set(&lab, "paths", json!(["vxlan", "sleeve"]));
    wait_until("the port is named while VXLAN works", WAIT_TIMEOUT, || {
        checks("its UDP port 8473, which the sleeve")
    });
    set(&lab, "paths", json!(["sleeve"]));
    wait_until("the port is named without another path", WAIT_TIMEOUT, || {
        checks("a firewall blocks UDP port 8473")
    });
}

#[test]
fn sleeve_as_only_path_supports_restarts_encryption_and_policies() {
    let tried = std::env::var(MORE_NETWORKS).map_or(DEFAULT_NETWORK_COUNT, |number| number.parse().unwrap());
    for [attachment, families, underlay] in NETWORKS.into_iter().take(tried) {
        let attachment = format!("attachment={attachment}");
        let size = ["--nodes", "3", "--pods", "2", "--family", families, "--underlay", underlay];
        let network = ["--set", "paths=[sleeve]", "--set", "policy=true", "--set", &attachment];
        let lab = lab(&[&size[..], &network].concat());
        let assert_full = || {
            let used = ["ipv4", "ipv6"].into_iter().filter(|family| [*family, "dual"].contains(&families));
            used.for_each(|family| lab.assert_full(6, &["--family", family]));
        };
        assert_full();
        assert_eq!(peer(&lab, "n1", "n2")["path"], "sleeve");
        let devices = lab.on_node("n1", &["ip", "-o", "link"]);
        assert!(devices.contains("tartan-sl") && !devices.contains("tartan.1"), "{devices}");

        restarts_within(&lab, "the agent is killed and started", MAX_RESTART_GAP);
        let wire = listen_to_encrypted(&lab);
        restarts_within(&lab, "the same with encryption", MAX_ENCRYPTED_RESTART_GAP);
        assert!(lab.full_within(WAIT_TIMEOUT).is_some());
        assert_full();
        guards_and_policy_hold(&lab);
        let heard = wire.end();
        assert!(heard.frames > 100 && heard.secrets == 0, "{heard:?}");
    }
}

/// Checks that a packet with a forged source address does not leave its node, and that traffic denied by a policy does not
/// reach a pod.
fn guards_and_policy_hold(lab: &Lab) {
    let pod = lab.addresses("default/p2")[0];
    let to = pod.to_string();
    let (forged, length) = if pod.is_ipv4() { ("10.99.0.1", 32) } else { ("fd00:99::1", 128) };
    let range = format!("{forged}/{length}");
    // IPv4 has no duplicate address detection, so `ip` ignores `nodad` for it.
    lab.in_pod("p1", &["ip", "addr", "add", &range, "dev", "eth0", "nodad"]);
    let ping = ["exec", "p1", "--", "ping", "-c", "2", "-W", "1", "-I", forged, &to];
    assert_ne!(lab.lab(&ping).code, 0);
    let denied = lab.ask("n1", &["denied"]);
    assert!(denied.as_array().is_some_and(|rows| !rows.is_empty()), "{denied}");
    lab.in_pod("p1", &["ip", "addr", "del", &range, "dev", "eth0"]);

    lab.lab(&["pod", "add", "closed", "--node", "n2", "-l", "run=closed"]).ok();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("closed.yaml");
    let text = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}, \
        spec: {podSelector: {matchLabels: {run: closed}}, policyTypes: [Ingress, Egress]}}";
    std::fs::write(&file, text).unwrap();
    lab.verb("n1", &["apply", "--wait", "-f", file.to_str().unwrap()]).ok();
    let cut = ["p1", "p2", "p3", "p4", "p5", "p6"].map(|pod| ("closed", pod));
    lab.assert_cut(&cut, &[]);
}

/// Kills and restarts the agent of `n1`, and asserts that packets are lost for less than `most`. The sleeve runs inside the
/// agent, so a new agent starts forwarding packets before it does anything else.
fn restarts_within(lab: &Lab, what: &str, most: Duration) {
    let stream = probe(lab, "p1", "p3");
    lab.end_agent("n1", nix::sys::signal::Signal::SIGKILL);
    lab.start_agent("n1");
    wait_until("the agent knows its peers", WAIT_TIMEOUT, || peer(lab, "n1", "n2")["health"] == "works");
    let gap = stream.finish().longest_gap(PROBE_INTERVAL);
    figures::promised(&format!("{what}: no packets for {gap:.0?}"), gap, MAX_RESTART_GAP);
    assert!(gap < most, "{what}: {gap:?}");
}
