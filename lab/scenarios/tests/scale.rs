//! Benchmarks with many peers: adding a pod, starting the agent, and the cost of changes to other programs' interfaces. Run by
//! `cargo xtask bench`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests panic on failure"
)]

use std::os::fd::AsFd;
use std::time::Duration;

use tartan_kernel::{Rtnl, netns};
use tartan_scenarios::{CROWD_POOLS, Container, KernelBefore, Lab, figures, pod_of_peer};

/// Number of pods that are added and deleted one after another.
const PODS: usize = 200;
/// Number of endpoint entries in the store for pods on other nodes.
const ENDPOINTS: usize = 10_000;
/// Number of times that another program's link is set up and down.
const TURNS: u32 = 2_500;
/// Maximum time for an agent to program the routes to all its peers.
const PATIENCE: Duration = Duration::from_secs(30);

#[test]
#[ignore = "a benchmark: cargo xtask bench"]
fn scale() {
    figures::table(
        "Thousands of nodes",
        "One real agent; its peers exist only in the store. Dual stack, with larger pools and `attachment: routed`.",
    );
    for peers in [1_000, 5_000] {
        let lab = lab_with(peers);
        for kernel in KernelBefore::ALL {
            cold_start(&lab, peers, kernel);
        }
        if peers == 5_000 {
            publish_endpoints(&lab, peers);
            adds(&lab, peers);
            foreign_links(&lab);
        }
    }
    println!("BENCH-END");
}

/// Starts a lab with one real node, and writes entries for `peers` other nodes to its store.
fn lab_with(peers: usize) -> Lab {
    let dual = ["--nodes", "1", "--pods", "0", "--family", "dual"];
    let lab = Lab::up("bench", &[&dual[..], &["--set", CROWD_POOLS, "--set", "attachment=routed"]].concat());
    lab.add_crowd(0..peers);
    lab.wait_for_routes("n1", peers, PATIENCE);
    lab
}

/// Writes endpoint entries for the peers' pods to the store, as peers do when policies are enforced.
fn publish_endpoints(lab: &Lab, peers: usize) {
    let endpoint = |n: usize| pod_of_peer(n % peers, n / peers, Some("app=web"));
    lab.write_entries(&(0..ENDPOINTS).map(endpoint).collect::<Vec<_>>());
    lab.wait_until_at_rest("n1");
}

fn adds(lab: &Lab, peers: usize) {
    let containers: Vec<Container> = (0..PODS).map(|n| Container::make(lab, "n1", n)).collect();
    // VERSION measures the start of the plugin process. STATUS adds one request to the agent. Any further time in ADD is the
    // cost of ADD itself.
    let quick: &[(u8, f64)] = &[(50, 2.0)];
    for (command, aim) in [("VERSION", &[][..]), ("STATUS", &[]), ("ADD", quick), ("DEL", quick)] {
        let times = containers.iter().map(|container| {
            let (run, time) = container.call(command);
            run.ok();
            time
        });
        let what = format!("CNI {command}, {peers} peers and {ENDPOINTS} remote pods");
        figures::spread(&what, times.collect(), aim);
    }
}

/// Measures the agent's CPU time for kernel notifications about links that Tartan does not own.
fn foreign_links(lab: &Lab) {
    let node = netns::open(&lab.netns("n1")).expect("the node's namespace");
    let mut rtnl = Rtnl::open_in(node.as_fd()).expect("a netlink socket");
    let link = "foreign0".parse().unwrap();
    rtnl.add_bridge(&link, 1500.try_into().unwrap()).expect("a bridge");
    lab.wait_until_at_rest("n1");
    let before = figures::cpu(lab.agent("n1"));
    for _ in 0..TURNS {
        rtnl.set_up(&link).expect("up");
        rtnl.set_down(&link).expect("down");
    }
    lab.wait_until_at_rest("n1");
    let used = figures::cpu(lab.agent("n1")) - before;
    rtnl.delete_link(&link).expect("to delete the bridge");
    let thousand = used.as_secs_f64() * 1e3 / f64::from(2 * TURNS) * 1e3;
    figures::row(
        "CPU time for 1,000 changes to other programs' interfaces",
        &format!("{thousand:.1} ms"),
        "",
    );
}

/// Measures the agent from the start of its process until the routes to all peers are programmed.
fn cold_start(lab: &Lab, peers: usize, kernel: KernelBefore) {
    let start = lab.measure_start("n1", kernel, || lab.wait_for_routes("n1", peers, PATIENCE));
    let what = |figure: &str| format!("{kernel}, {peers} peers: {figure}");
    figures::below(&what("time until all routes exist"), start.time.as_secs_f64(), 2.0, "s");
    figures::below(&what("CPU time"), start.cpu.as_secs_f64(), 1.0, "s");
    figures::memory(&what("resident memory"), start.resident_kib, 45.0);
    lab.assert_in_sync("n1");
}
