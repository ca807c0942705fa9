//! Tests of pods that move to another node and keep their addresses and connections.

use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_scenarios::streams::{Kind, Stream};
use tartan_scenarios::{Outcome, Probe, Wire, figures, wait_until};

use crate::mesh;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for which a pod may be unreachable after its move has completed.
const MAX_GAP_AFTER_MOVE: Duration = Duration::from_secs(1);
/// Interval between probe packets.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

#[test]
fn moved_pod_is_reachable_in_time_and_keeps_its_connections() {
    for encryption in ["off", "required"] {
        let lab = mesh(3, &["--pods", "1", "--family", "dual", "--set", &format!("encryption={encryption}")]);
        assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
        let wire = Wire::listen(&lab, 3);
        let [client, server] = ["p1", "p2"].map(|pod| lab.netns(&format!("default_{pod}")));
        let addresses = lab.addresses("default/p2");
        let mac = || {
            let link = lab.in_pod("p2", &["ip", "-j", "link", "show", "eth0"]);
            serde_json::from_str::<Value>(&link).unwrap()[0]["address"].as_str().unwrap().to_owned()
        };
        let first_mac = mac();
        let streams: Vec<Stream> = (82..)
            .zip(&addresses)
            .map(|(port, address)| Stream::start(Kind::Ask, &client, &server, *address, port))
            .collect();
        let probe = |from: &str| {
            let netns = lab.netns(&format!("default_{from}"));
            addresses.iter().map(|address| Probe::start(&netns, *address, PROBE_INTERVAL)).collect::<Vec<_>>()
        };
        let probes: Vec<Probe> = ["p1", "p3"].into_iter().flat_map(probe).collect();
        let mut moved = Vec::new();
        // Move the server to a third node, then to the client's node, and then back.
        for node in ["n3", "n1", "n2"] {
            let start = Instant::now();
            lab.lab(&["pod", "move", "p2", "--node", node]).ok();
            moved.push((node, Instant::now()));
            assert_eq!((&lab.addresses("default/p2"), &mac()), (&addresses, &first_mac));
            wait_until("the connections resume", WAIT_TIMEOUT, || streams.iter().all(Stream::lives));
            let stood = format!("{:.1} s", start.elapsed().as_secs_f64());
            figures::row(
                &format!("a pod moves to {node}: its connections stand, with encryption {encryption}"),
                &stood,
                "-",
            );
            // The connections cover only the client's node. The other node may learn of the move later.
            assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "all pods reach each other");
        }
        let outcomes: Vec<Outcome> = probes.into_iter().map(Probe::finish).collect();
        for (node, moment) in moved {
            let gap = outcomes.iter().map(|outcome| outcome.gap_after(moment, PROBE_INTERVAL)).max().unwrap();
            figures::promised(
                &format!("a pod moves to {node}: all others follow, with encryption {encryption}"),
                gap,
                MAX_GAP_AFTER_MOVE,
            );
        }
        let heard = wire.end();
        assert!(heard.frames > 0 && (encryption == "off" || heard.secrets == 0), "{heard:?}");
    }
}
