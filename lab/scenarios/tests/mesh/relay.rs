//! Tests in which two nodes cannot reach each other directly, and another node relays their packets.
//!
//! These tests run alone, so they can assert the documented time limits. A query changes an agent's probes, so they query no
//! agent between a fault and the moment at which packets show the new path. Looking up an address is such a query, too.

use std::env;
use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_scenarios::{Capture, Lab, Place, Probe, Wire, figures, wait_until};

use crate::mesh;

/// Timeout for waits whose duration is not measured.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time until a relay carries the packets, and until the direct path is used again after it recovers.
const MAX_TIME_TO_RELAY: Duration = Duration::from_secs(3);
const MAX_TIME_TO_DIRECT: Duration = Duration::from_secs(10);
/// Interval between probe packets.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// The port for single datagrams.
const PORT: u16 = 9000;
/// The size of marker datagrams in bytes, and the maximum overhead of tunnel headers. No other pod traffic has this size.
const MARKER: usize = 650;
const MAX_OVERHEAD: usize = 250;
/// Number of marker-sized packets that prove that a path is in use. Path MTU discovery may also send a few of this size.
const MIN_MARKERS: usize = 20;
/// Environment variable with which `cargo xtask soak` runs every test with each encryption mode. In CI, each test uses one
/// mode.
const EACH_ENCRYPTION: &str = "TARTAN_EACH_ENCRYPTION";

#[test]
fn a_third_node_relays_within_three_seconds() {
    with_encryption("preferred", 3, |lab| {
        let streams = probes(lab, ["p1", "p3"]);
        cut(lab, "add", ["n1", "n3"]);
        wait_for_relay(lab, ["n1", "n3"]);
        assert_eq!(peer(lab, "n1", "n3")["via"], "n2");
        let gap = longest_gap(streams);
        figures::row("two nodes are cut off: relayed after", &format!("{:.1} s", gap.as_secs_f64()), "3 s");
        assert!(gap < MAX_TIME_TO_RELAY, "{gap:?}");
    });
}

#[test]
fn another_relay_takes_over() {
    with_encryption("required", 4, |lab| {
        cut(lab, "add", ["n1", "n4"]);
        wait_for_relay(lab, ["n1", "n4"]);
        let relay = peer(lab, "n1", "n4")["via"].as_str().unwrap().to_owned();
        let [p1, p4] = ["p1", "p4"].map(|pod| Place::pod(lab, pod));
        let streams = probes(lab, ["p1", "p4"]);
        lab.lab(&["fault", "add", "kill", &relay]).ok();
        wait_until("packets pass again", WAIT_TIMEOUT, || p1.reaches(&p4, PORT) && p4.reaches(&p1, PORT));
        let other = if relay == "n2" { "n3" } else { "n2" };
        wait_until("the other node relays", WAIT_TIMEOUT, || {
            [["n1", "n4"], ["n4", "n1"]].iter().all(|[node, of]| peer(lab, node, of)["via"] == other)
        });
        let gap = longest_gap(streams);
        figures::row("a relay dies: another after", &format!("{:.1} s", gap.as_secs_f64()), "3 s");
        assert!(gap < MAX_TIME_TO_RELAY, "{gap:?}");
    });
}

#[test]
fn the_direct_path_returns_without_packet_loss() {
    with_encryption("required", 3, |lab| {
        cut(lab, "add", ["n1", "n3"]);
        wait_for_relay(lab, ["n1", "n3"]);
        let [p1, p3] = ["p1", "p3"].map(|pod| Place::pod(lab, pod));
        let captures = [["n1", "n3"], ["n3", "n1"]].map(|ends| capture_markers(lab, ends));
        let streams = probes(lab, ["p1", "p3"]);
        cut(lab, "rm", ["n1", "n3"]);
        let start = Instant::now();
        wait_until("packets use the direct path again", WAIT_TIMEOUT, || {
            p1.send(&p3, PORT, 1, MARKER);
            p3.send(&p1, PORT, 1, MARKER);
            captures.iter().all(|capture| capture.text().lines().count() >= MIN_MARKERS)
        });
        wait_until("both agents report the direct path", WAIT_TIMEOUT, || {
            [["n1", "n3"], ["n3", "n1"]].iter().all(|[node, of]| peer(lab, node, of)["path"] != "relay")
        });
        let took = start.elapsed();
        let figure = format!("{:.1} s", took.as_secs_f64());
        figures::row("two nodes reach each other again: straight after", &figure, "10 s");
        assert!(took < MAX_TIME_TO_DIRECT, "{took:?}");
        for stream in streams {
            let outcome = stream.finish();
            assert!(outcome.lost.is_empty(), "{outcome:?}");
        }
    });
}

/// Runs `holds` in a mesh with the encryption mode `usual`, or with both modes if `EACH_ENCRYPTION` is set. With `required`,
/// also asserts that no plaintext appears on the wire.
fn with_encryption(usual: &str, nodes: u32, holds: impl Fn(&Lab)) {
    let is_each = env::var_os(EACH_ENCRYPTION).is_some();
    for encryption in ["preferred", "required"].into_iter().filter(|one| is_each || *one == usual) {
        let set = format!("encryption={encryption}");
        let lab = mesh(nodes, &["--pods", "1", "--family", "dual", "--set", &set]);
        assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
        let wire = Wire::listen(&lab, nodes as usize);
        holds(&lab);
        let heard = wire.end();
        assert!(heard.frames > 100 && (encryption == "preferred" || heard.secrets == 0), "{heard:?}");
    }
}

fn cut(lab: &Lab, verb: &str, [one, other]: [&str; 2]) {
    lab.lab(&["fault", verb, "partition", one, other]).ok();
}

/// Returns the row for the peer `of` in the output of `tartan peers` on `node`.
fn peer(lab: &Lab, node: &str, of: &str) -> Value {
    let peers = lab.ask(node, &["peers"]);
    peers.as_array().unwrap().iter().find(|row| row["node"] == of).expect("the peer").clone()
}

/// Captures the marker-sized packets that arrive directly from a node, without a relay. Ignores the mesh port, 8474.
fn capture_markers(lab: &Lab, [from, to]: [&str; 2]) -> Capture {
    let (source, largest) = (Place::node(lab, from).address, MARKER + MAX_OVERHEAD);
    let filter = format!("src host {source} and greater {MARKER} and less {largest} and not port 8474");
    Capture::start(&lab.netns_name(to), &["-p", "-q", &filter])
}

/// Waits until all pods reach each other again, and then until both agents report a relay.
#[track_caller]
fn wait_for_relay(lab: &Lab, [one, other]: [&str; 2]) {
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "no relay carries packets between {one} and {other}");
    wait_until(&format!("another node relays between {one} and {other}"), WAIT_TIMEOUT, || {
        [peer(lab, one, other), peer(lab, other, one)].iter().all(|peer| peer["path"] == "relay")
    });
}

/// Starts UDP probes between two pods, in both directions and each address family.
fn probes(lab: &Lab, [one, other]: [&str; 2]) -> Vec<Probe> {
    let start = |(from, to): (&str, &str)| -> Vec<Probe> {
        let netns = lab.netns(&format!("default_{from}"));
        let addresses = lab.addresses(&format!("default/{to}"));
        addresses.iter().map(|address| Probe::start(&netns, *address, PROBE_INTERVAL)).collect()
    };
    [(one, other), (other, one)].into_iter().flat_map(start).collect()
}

/// Stops the probes, and returns the longest time for which any of them got no reply.
fn longest_gap(probes: Vec<Probe>) -> Duration {
    probes.into_iter().map(|probe| probe.finish().longest_gap(PROBE_INTERVAL)).max().unwrap()
}
