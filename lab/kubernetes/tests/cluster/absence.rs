//! Tests an upgrade to a nonexistent image, which leaves a node without its agent.

use std::time::{Duration, Instant};

use serde_json::json;
use tartan_kubernetes::NAMESPACE;
use tartan_scenarios::{Probe, holds_within};

use crate::common::{Restore, Shared};

/// The environment variable that sets how long the agent stays down, in seconds (default 60). Kubernetes evicts pods after 300
/// s.
const ABSENCE_VARIABLE: &str = "TARTAN_ABSENCE";

#[test]
fn a_node_without_its_agent_keeps_its_pods_and_is_listed() {
    let Some(cluster) = Shared::find() else { return };
    let pods = cluster.namespace("absence");
    let [one, two] = <[_; 2]>::try_from(pods.pods(&["one@n1", "two@n2"])).unwrap();
    two.answer().unwrap();
    let probes: Vec<Probe> = two
        .addresses
        .iter()
        .map(|address| Probe::start(&one.netns, *address, Duration::from_millis(10)))
        .collect();
    // Use the `OnDelete` strategy, so that the test chooses which node's agent is replaced.
    let agents = |words: &[&str]| cluster.ok(&[&["--namespace", NAMESPACE], words].concat());
    let set_strategy = |kind: &str| {
        let patch = json!({"spec": {"updateStrategy": {"type": kind}}}).to_string();
        agents(&["patch", "daemonset/tartan", "--patch", &patch]);
    };
    let image =
        agents(&["get", "daemonset/tartan", "--output=jsonpath={.spec.template.spec.containers[0].image}"]);
    set_strategy("OnDelete");
    agents(&["set", "image", "daemonset/tartan", "*=tartan.test/tartan:missing"]);
    let policy = json!({"spec": {"template": {"spec": {"initContainers": [{"name": "install-cni", "imagePullPolicy": "Never"}]}}}});
    agents(&["patch", "daemonset/tartan", "--patch", &policy.to_string()]);
    let restore = Restore(|| {
        agents(&["set", "image", "daemonset/tartan", &format!("*={image}")]);
        agents(&[
            "patch",
            "daemonset/tartan",
            "--patch",
            &policy.to_string().replace("Never", "IfNotPresent"),
        ]);
        set_strategy("RollingUpdate");
    });
    cluster.replace_agent("n1");
    let begin = Instant::now();

    let (is_healthy, reason) = cluster.condition("n1", "AgentNotRunning");
    assert!(!is_healthy, "{reason}");
    let term =
        Duration::from_secs(std::env::var(ABSENCE_VARIABLE).map_or(60, |seconds| seconds.parse().unwrap()));
    let is_tainted = holds_within(term.saturating_sub(begin.elapsed()), || {
        std::thread::sleep(Duration::from_secs(1));
        cluster.ok(&["get", "node", "n1", "--output=jsonpath={.spec.taints}"]).contains("NoExecute")
    });
    let status = cluster.control().kubectl(&["tartan", "status"]).output().unwrap();
    let checked = cluster.kubectl(&["tartan", "check", "connectivity"]);
    let nodes: serde_json::Value =
        serde_json::from_str(&cluster.ok(&["tartan", "nodes", "-o", "json"])).unwrap();

    drop(restore);
    cluster.wait_for_network().unwrap();
    assert!(!is_tainted);
    assert!(
        nodes[1]["state"] == "unknown" && nodes[1]["conditions"][0]["code"] == "AgentNotRunning",
        "{nodes}"
    );
    assert_ne!(nodes[0]["state"], "unknown", "{nodes}");
    let table = String::from_utf8_lossy(&status.stdout);
    let row = table.lines().find(|row| row.starts_with("n1 ")).unwrap_or_default();
    assert!(row.contains("ErrImageNeverPull") && table.lines().count() == 4, "{table}");
    assert!(!status.status.success() && checked.is_err(), "{checked:?}");
    assert_eq!(pods.all(), [one, two]);
    for outcome in probes.into_iter().map(Probe::finish) {
        assert!(outcome.sent > 1_000 && outcome.lost.is_empty(), "{outcome:?}");
    }
}
