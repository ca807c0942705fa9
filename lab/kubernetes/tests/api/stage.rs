//! Test helpers that start agents and check connectivity between pods.

use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tartan_kubernetes::{Agents, Cache, Release, Setup};
use tartan_netlab::matrix::{self, Protocol, Question};
use tartan_scenarios::{Lab, inside, lock, programs, wait_until};

/// Timeout for the reply to one datagram, and (below) the number of attempts. On a busy machine a single reply may be late.
const REPLY_TIMEOUT: Duration = Duration::from_millis(50);
const MAX_ATTEMPTS: usize = 5;
/// Maximum time for agents to apply a change in the API, while the clusters of other tests run in parallel.
pub(crate) const SYNC_TIMEOUT: Duration = Duration::from_secs(20);
/// The pod CIDRs of two nodes.
pub(crate) const RANGES: [&[&str]; 2] = [&["10.244.1.0/24"], &["10.244.2.0/24"]];

/// Runs a test on the current API server.
pub(crate) fn on_newest(name: &str, ranges: &[&[&str]], settings: &[&str], test: impl Fn(&Agents)) {
    run(name, Setup { version: Release::Current, ranges, settings }, test);
}

/// Runs a test on the API server of Kubernetes 1.20.
pub(crate) fn on_1_20(name: &str, ranges: &[&[&str]], test: impl Fn(&Agents)) {
    run(name, Setup { version: Release::Oldest, ranges, settings: &[] }, test);
}

/// Runs a test on an API server with agents.
pub(crate) fn run(name: &str, setup: Setup<'_>, test: impl Fn(&Agents)) {
    let cache = Cache::of_user().unwrap();
    if let Some(why) = cache.lacks_api_server(setup.version) {
        println!("SKIPPED: {why}");
        return;
    }
    let _lock = lock();
    // The name includes the process ID, so that `cargo xtask test` can clean up the lab if this process is killed.
    let lab = format!("{name}-{}", std::process::id()).parse().unwrap();
    test(&Agents::up(&lab, &cache, setup).unwrap_or_else(|error| panic!("{error:#}")));
}

/// Waits until every pod can reach every other pod.
#[track_caller]
pub(crate) fn wait_until_full(agents: &Agents) {
    let question = Question { protocol: Protocol::Tcp, port: 80, family: None, network: None };
    wait_until("the matrix is full", SYNC_TIMEOUT, || {
        matrix::of_lab(agents.name(), &question).unwrap().is_full()
    });
}

/// Returns the path of the network namespace of a pod in the Kubernetes namespace `default`.
pub(crate) fn netns(agents: &Agents, pod: &str) -> PathBuf {
    let pod = format!("default/{pod}").parse().unwrap();
    Path::new(tartan_kernel::netns::DIRECTORY).join(agents.name().pod_netns(&pod))
}

/// Returns true if `to` promptly answers a UDP datagram sent to port 80 from the network namespace `from`.
pub(crate) fn answers(from: &Path, to: IpAddr) -> bool {
    inside(from, || {
        let any: IpAddr = if to.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() };
        let socket = UdpSocket::bind((any, 0)).unwrap();
        socket.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
        socket.connect((to, 80)).unwrap();
        // Sending can fail because the route may not exist yet.
        let is_answered = |_| socket.send(b"?").is_ok() && socket.recv(&mut [0; 512]).is_ok();
        (0..MAX_ATTEMPTS).any(is_answered)
    })
}

/// Waits until a node reports a condition. Returns whether the node is healthy, and the condition's messages.
#[track_caller]
pub(crate) fn wait_for_condition(lab: &Lab, node: &str, code: &str) -> (bool, String) {
    let mut found = (false, String::new());
    wait_until(&format!("{node} reports {code}"), SYNC_TIMEOUT, || {
        let status = lab.verb(node, &["status", "-o", "json"]).json();
        let conditions = status["conditions"].as_array().unwrap().iter().filter(|it| it["code"] == code);
        found = (status["healthy"] == true, conditions.filter_map(|it| it["message"].as_str()).collect());
        !found.1.is_empty()
    });
    found
}

/// Restarts the agents of these nodes with a shared password.
pub(crate) fn share_password(lab: &Lab, nodes: &[&str]) {
    let file = lab.file("n1", "shared-password");
    let mut tartan = Command::new(programs().join("tartan"));
    tartan_kubernetes::run(tartan.args(["encryption", "password"]).arg(&file)).unwrap();
    for node in nodes {
        lab.configure(node, &format!("password_file = \"{}\"", file.display()));
    }
}

/// Returns the ClusterNetwork `default`.
pub(crate) fn network(spec: &Value) -> Value {
    json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork", "metadata": {"name": "default"}, "spec": spec})
}

/// Stops the agents, deletes all of Tartan's objects, calls `create`, and starts the agents again. No pod may exist.
pub(crate) fn replace_network(agents: &Agents, nodes: &[&str], create: impl FnOnce()) {
    let lab = Lab::borrowed(&agents.name().to_string());
    for node in nodes {
        lab.end_agent(node, Signal::SIGTERM);
    }
    delete_tartans_objects(agents);
    create();
    for node in nodes {
        lab.start_agent_of(agents.programs(), node);
    }
}

pub(crate) fn delete_tartans_objects(agents: &Agents) {
    let kinds = "clusternetworks,nodestates,nodeendpoints,addressblocks";
    tartan_kubernetes::run(&mut agents.control().kubectl(&["delete", kinds, "--all"])).unwrap();
}
