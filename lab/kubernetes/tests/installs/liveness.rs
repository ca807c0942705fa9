//! Tests that the kubelet restarts an agent whose event loop hangs, but not one that is only slow.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_kubernetes::{NAMESPACE, Options, run};
use tartan_scenarios::wait_until;

use crate::common::Shared;

const CHURN_TIME: Duration = Duration::from_secs(600);
/// Maximum time for the agent's stall limit, six failed probes and the grace period.
const RESTART_TIMEOUT: Duration = Duration::from_secs(180);
const HANG_SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/installs/hang.c");

/// Returns the agents' pods.
fn agents(cluster: &Shared) -> Vec<Value> {
    let list = cluster.json(&["get", "pods", "--namespace", NAMESPACE]);
    let mut pods = list["items"].as_array().unwrap().clone();
    pods.retain(|pod| pod["metadata"]["ownerReferences"][0]["kind"] == "DaemonSet");
    pods
}

fn restarts(cluster: &Shared) -> u64 {
    let of_pod = |pod: &Value| pod["status"]["containerStatuses"][0]["restartCount"].as_u64().unwrap();
    agents(cluster).iter().map(of_pod).sum()
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn only_an_agent_that_hangs_is_restarted() {
    let Some(cluster) = Shared::bare(Options::default()) else { return };
    cluster.installed(&["--preset", "canal", "--set", "resources.limits.cpu=100m"]);
    let limits = agents(&cluster)
        .into_iter()
        .map(|pod| pod["spec"]["containers"][0]["resources"]["limits"]["cpu"].clone());
    assert_eq!(Vec::from_iter(limits), ["100m"; 3]);

    let namespace = cluster.namespace("churn");
    let names: Vec<String> = (0..12).map(|number| format!("p{number}@n{}", number % 2 + 1)).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let start = Instant::now();
    let mut started = 0;
    while start.elapsed() < CHURN_TIME {
        started += namespace.pods(&names).len();
        namespace.ok(&["delete", "pods", "--all", "--timeout=120s"]);
    }
    println!("{started} pods were started and deleted");
    assert_eq!(restarts(&cluster), 0);

    let folder = tempfile::tempdir().unwrap();
    let hang = folder.path().join("hang");
    run(Command::new("cc").arg(HANG_SOURCE).arg("-o").arg(&hang)).unwrap();
    let [node, _] = cluster.nodes();
    let [agent] = <[_; 1]>::try_from(node.processes("tartand").unwrap()).unwrap();
    let mut tracer = Command::new(hang).arg(agent.to_string()).spawn().unwrap();
    wait_until("the kubelet restarts the agent", RESTART_TIMEOUT, || restarts(&cluster) == 1);
    assert!(tracer.wait().unwrap().success());
}
