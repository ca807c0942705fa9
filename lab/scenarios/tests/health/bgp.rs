//! Tests that metrics and `explain` reflect the state of BGP sessions.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use serde_json::Value;
use tartan_scenarios::metrics::assert_complete;
use tartan_scenarios::{Lab, wait_until};

use crate::{fault, lab, metrics, socket};

/// Maximum time for sessions to be established, also after a partition.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// BGPConfiguration specs that each end the sessions between nodes. The second refers to a password that no node has.
const NO_SESSIONS: [&str; 2] =
    ["nodeToNodeMeshEnabled: false", "nodeMeshPassword: {secretKeyRef: {name: t-health, key: absent}}"];

#[test]
fn metrics_and_answers_follow_the_sessions() {
    let lab = lab(&["--preset", "calico", "--nodes", "3", "--pods", "1", "--family", "dual"]);
    // Both other nodes announce a block of each family.
    let complete = [
        ("peers{state=\"established\"}", 2.0),
        ("peers{state=\"idle\"}", 0.0),
        ("bfd_sessions{state=\"up\"}", 2.0),
        ("routes_received", 4.0),
        ("routes_used", 4.0),
        ("routes_announced", 4.0),
    ];
    let is_so = |expected: &[(&str, f64)]| {
        let now: BTreeMap<String, f64> = metrics(&lab, "n1");
        expected.iter().all(|(name, value)| now.get(&format!("tartan_bgp_{name}")) == Some(value))
    };
    wait_until("n1 has sessions with both peers", SESSION_TIMEOUT, || is_so(&complete));
    assert_complete(&socket(&lab, "n1"), "tartan_bgp_");
    assert_plan_lists_removed_learned_routes(&lab);
    let explain = || lab.verb("n1", &["explain", "p1", "p2:80", "-o", "json"]).json();
    wait_until("the learned route is explained", SESSION_TIMEOUT, || {
        explain()["route"]["sources"][0].is_string()
    });
    let fine = explain();
    assert_eq!((&fine["problem"], &fine["mtu"]), (&Value::Null, &1500.into()), "{fine}");
    assert_eq!(fine["route"]["via"], "172.30.0.2");

    let ended = || metrics(&lab, "n1")["tartan_bgp_sessions_ended_total"];
    let before = ended();
    fault(&lab, "partition n1 n2");
    let one_left = [
        ("peers{state=\"established\"}", 1.0),
        ("bfd_sessions{state=\"up\"}", 1.0),
        ("routes_received", 2.0),
        ("routes_used", 2.0),
    ];
    wait_until("one session has ended", SESSION_TIMEOUT, || is_so(&one_left));
    assert!(ended() > before);
    wait_until("the problem is named", SESSION_TIMEOUT, || explain()["problem"].is_string());
    wait_until("the route is gone", SESSION_TIMEOUT, || explain()["route"].is_null());
    lab.lab(&["fault", "clear"]).ok();
    wait_until("n1 has sessions with both peers again", SESSION_TIMEOUT, || is_so(&complete));
    wait_until("the problem is cleared", SESSION_TIMEOUT, || explain()["problem"].is_null());
}

fn assert_plan_lists_removed_learned_routes(lab: &Lab) {
    let is_done = || lab.ask("n1", &["plan"])["steps"] == serde_json::json!([]);
    wait_until("nothing is left to change", SESSION_TIMEOUT, is_done);
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("alone.yaml");
    let head = "apiVersion: projectcalico.org/v3, kind: BGPConfiguration, metadata: {name: default}";
    for spec in NO_SESSIONS {
        fs::write(&file, format!("{{{head}, spec: {{{spec}}}}}")).expect("to write");
        let plan = lab.ask("n1", &["plan", "-f", file.to_str().expect("text")]);
        let is_removal = |step: &Value| {
            let step = step.as_str().expect("text");
            step.starts_with("- route ") && step.contains(" via 172.30.0.2 ")
        };
        assert!(plan["steps"].as_array().expect("a list").iter().any(is_removal), "{plan}");
    }
}
