//! Benchmark of an agent's startup time and memory use in a Kubernetes cluster with thousands of nodes. Run by `cargo xtask
//! bench`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

mod crowd;

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tartan_kubernetes::{Agents, Cache, Release, Setup};
use tartan_scenarios::{KernelBefore, Lab, figures, inside, lock};
use tartan_store_kube::{KubeClient, KubeConfig};

use crowd::{NODES, PODS};

/// The name of the only real node, and its pod CIDR.
const NODE: &str = "n1";
const RANGE: &str = "10.244.1.0/24";
/// A larger pool, because the default one has room for only 256 nodes. It must not overlap the Service CIDR.
const POOLS: &str = "pools=[{cidr: 10.128.0.0/9, blockSize: 24}]";
/// Maximum time for the agent to become healthy, even in a debug build.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between health queries. Each query costs the agent a few milliseconds, so polling faster would distort the result.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn scale() {
    let cache = Cache::of_user().unwrap();
    let version = Release::Current;
    if let Some(why) = cache.lacks() {
        println!("SKIPPED: {why}");
        return;
    }
    let _lock = lock();
    figures::table(
        "A large Kubernetes cluster",
        &format!(
            "One real agent, with a larger pool and `probes = false`. The API server ({version}) has {NODES} nodes and {PODS} pods. \
             The preset is `canal`. The rows marked plain set `policy: false` and `flowLog: false`. The aims for memory allow for \
             the program's code and a record of every node. Policy and the flow log also need a record of every pod."
        ),
    );
    [true, false].into_iter().for_each(|has_policy| measure(&cache, version, has_policy));
    println!("BENCH-END");
}

/// Creates a cluster, measures the agent's start, and prints the table rows.
fn measure(cache: &Cache, version: Release, has_policy: bool) {
    let (variant, settings, max_memory_mb): (&str, &[&str], f64) = match has_policy {
        true => ("", &[POOLS], 90.0),
        false => (", plain", &[POOLS, "policy=false", "flowLog=false"], 55.0),
    };
    let name = format!("scale-{}", std::process::id()).parse().unwrap();
    let setup = Setup { version, ranges: &[&[RANGE]], settings };
    let agents = Agents::up(&name, cache, setup).unwrap_or_else(|error| panic!("{error:#}"));
    let lab = Lab::borrowed(&agents.name().to_string());
    // Stop the agent, which would otherwise process every object as it is written.
    lab.end_agent(NODE, Signal::SIGTERM);
    configure(&agents, &lab);
    crowd::write(&client(&agents, &lab), has_policy).unwrap_or_else(|error| panic!("{error:#}"));
    for kernel in KernelBefore::ALL {
        let start = lab.measure_start(NODE, kernel, || wait_until_healthy(&lab));
        figures::below(&format!("{kernel}{variant}: time until healthy"), start.time.as_secs_f64(), 5.0, "s");
        figures::row(
            &format!("{kernel}{variant}: CPU time"),
            &format!("{:.2} s", start.cpu.as_secs_f64()),
            "",
        );
        figures::memory(&format!("{kernel}{variant}: resident memory"), start.resident_kib, max_memory_mb);
        // Verify that the agent had programmed the routes to all nodes when it reported healthy.
        lab.wait_for_blocks(NODE, NODES as usize, Duration::ZERO);
        lab.assert_in_sync(NODE);
    }
}

/// Connects the agent directly to the API server, because the fault proxy would take CPU time from both. Also disables path
/// probes, because the simulated nodes cannot answer them.
fn configure(agents: &Agents, lab: &Lab) {
    let control = agents.control();
    let [proxy, server] = [control.proxy(), control.server()].map(|address| address.unwrap().to_string());
    edit(&lab.file(NODE, "api.conf"), |text| text.replace(&proxy, &server));
    edit(&lab.file(NODE, "tartand.toml"), |text| text + "probes = false\n");
}

fn edit(file: &Path, change: impl FnOnce(String) -> String) {
    let text = fs::read_to_string(file).unwrap();
    fs::write(file, change(text)).unwrap();
}

/// Returns a client with administrator credentials, opened in the API server's network namespace.
fn client(agents: &Agents, lab: &Lab) -> KubeClient {
    let config = KubeConfig::File(agents.control().folder().join("admin.conf"));
    inside(&lab.netns("control"), || KubeClient::open(&config).unwrap())
}

fn wait_until_healthy(lab: &Lab) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let status = lab.verb(NODE, &["status"]);
        if status.code == 0 {
            return;
        }
        assert!(Instant::now() < deadline, "the agent is not healthy: {}", status.stdout);
        sleep(POLL_INTERVAL);
    }
}
