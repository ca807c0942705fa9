//! How long an agent takes to start in a cluster of Kubernetes with thousands of nodes, and how much memory it has then. Run by
//! `cargo xtask bench`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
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

/// The one node that is there, and the range of its pods.
const NODE: &str = "n1";
const RANGE: &str = "10.244.1.0/24";
/// The usual pool has room for only 256 nodes. This one must not overlap the range of Services.
const POOLS: &str = "pools=[{cidr: 10.128.0.0/9, blockSize: 24}]";
/// How long the agent may take, also if it was compiled without optimization.
const PATIENCE: Duration = Duration::from_secs(120);
/// How often it is asked whether it is healthy: each answer costs it some milliseconds.
const LOOK: Duration = Duration::from_millis(100);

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
             The preset is `canal`. The rows marked plain set `policy: false` and `flowLog: false`."
        ),
    );
    [true, false].into_iter().for_each(|has_policy| measure(&cache, version, has_policy));
    println!("BENCH-END");
}

/// Creates a cluster, and prints its rows.
fn measure(cache: &Cache, version: Release, has_policy: bool) {
    let (variant, settings, max_memory_mb): (&str, &[&str], f64) = match has_policy {
        true => ("", &[POOLS], 60.0),
        false => (", plain", &[POOLS, "policy=false", "flowLog=false"], 45.0),
    };
    let name = format!("scale-{}", std::process::id()).parse().unwrap();
    let setup = Setup { version, ranges: &[&[RANGE]], settings };
    let agents = Agents::up(&name, cache, setup).unwrap_or_else(|error| panic!("{error:#}"));
    let lab = Lab::borrowed(&agents.name().to_string());
    // It would follow every object while they are written.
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
        // It was healthy only because all of them are.
        lab.wait_for_blocks(NODE, NODES as usize, Duration::ZERO);
        lab.assert_in_sync(NODE);
    }
}

/// Has the agent ask the API server itself, as the proxy before it takes processor time from both. Paths are not probed: no other
/// node is there to answer.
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

/// A client that is the cluster's administrator, beside the API server.
fn client(agents: &Agents, lab: &Lab) -> KubeClient {
    let config = KubeConfig::File(agents.control().folder().join("admin.conf"));
    inside(&lab.netns("control"), || KubeClient::open(&config).unwrap())
}

fn wait_until_healthy(lab: &Lab) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let status = lab.verb(NODE, &["status"]);
        if status.code == 0 {
            return;
        }
        assert!(Instant::now() < deadline, "the agent is not healthy: {}", status.stdout);
        sleep(LOOK);
    }
}
