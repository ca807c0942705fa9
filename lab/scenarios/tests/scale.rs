//! Benchmarks with many peers: adding a pod, and starting the agent. `cargo xtask bench` runs them.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

use std::time::Duration;

use tartan_scenarios::{CROWD_POOLS, Container, KernelBefore, Lab, figures, pod_of_peer};

/// Number of pods that are added and deleted one after another.
const PODS: usize = 200;
/// Number of endpoint entries in the store for pods on other nodes.
const ENDPOINTS: usize = 10_000;
/// Maximum time for an agent to program the routes to all its peers.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn scale() {
    figures::table(
        "Thousands of nodes",
        "One real agent; its peers exist only in the store. Preset `canal`, dual stack, with larger pools. The aims for memory \
         allow for the program's code and for each peer's record and routes. CNI calls have the same aim as in a small cluster.",
    );
    for peers in [1_000, 5_000] {
        let lab = lab_with(peers);
        for kernel in KernelBefore::ALL {
            cold_start(&lab, peers, kernel);
        }
        if peers == 5_000 {
            publish_endpoints(&lab, peers);
            adds(&lab, peers);
        }
    }
    println!("BENCH-END");
}

/// Starts a lab with one real node, and writes entries for `peers` other nodes to its store.
fn lab_with(peers: usize) -> Lab {
    let dual = ["--nodes", "1", "--pods", "0", "--family", "dual"];
    let lab = Lab::up("bench", &[&dual[..], &["--set", CROWD_POOLS, "--preset", "canal"]].concat());
    lab.add_crowd(0..peers);
    lab.wait_for_routes("n1", peers, ROUTES_TIMEOUT);
    lab
}

/// Writes endpoint entries for the peers' pods to the store, as peers do when policies are enforced.
fn publish_endpoints(lab: &Lab, peers: usize) {
    let endpoint = |n: usize| pod_of_peer(n % peers, n / peers, Some("app=web"));
    lab.write_entries(&(0..ENDPOINTS).map(endpoint).collect::<Vec<_>>());
    lab.wait_until_agent_is_idle("n1");
}

fn adds(lab: &Lab, peers: usize) {
    let containers: Vec<Container> = (0..PODS).map(|n| Container::make(lab, "n1", n)).collect();
    for command in ["ADD", "DEL"] {
        let times = containers.iter().map(|container| {
            let (run, time) = container.call(command);
            run.ok();
            time
        });
        let what = format!("CNI {command}, {peers} peers and {ENDPOINTS} remote pods");
        figures::spread(&what, times.collect(), &[(50, 10.0)]);
    }
}

/// Measures the agent from the start of its process until the routes to all peers are programmed.
fn cold_start(lab: &Lab, peers: usize, kernel: KernelBefore) {
    let start = lab.measure_start("n1", kernel, || lab.wait_for_routes("n1", peers, ROUTES_TIMEOUT));
    let what = |figure: &str| format!("{kernel}, {peers} peers: {figure}");
    figures::below(&what("time until all routes exist"), start.time.as_secs_f64(), 2.0, "s");
    figures::below(&what("CPU time"), start.cpu.as_secs_f64(), 1.0, "s");
    let max_memory_mb = if peers <= 1_000 { 45.0 } else { 55.0 };
    figures::memory(&what("resident memory"), start.resident_kib, max_memory_mb);
    lab.assert_in_sync("n1");
}
