//! Tests restarting the container runtime and the kubelet while pods are running.

use std::time::Duration;

use nix::sys::signal::Signal;
use tartan_kubernetes::cri::NewPod;
use tartan_kubernetes::{Node, run};
use tartan_scenarios::{Probe, wait_until};

use crate::common::{Shared, WAIT_TIMEOUT};

const INTERVAL: Duration = Duration::from_millis(1);

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn pods_outlive_their_runtime_and_kubelet() {
    let Some(cluster) = Shared::find() else { return };
    let pods = cluster.namespace("restarted");
    let [one, two] = <[_; 2]>::try_from(pods.pods(&["one@n1", "two@n2"])).unwrap();
    two.answer().unwrap();
    let probe = Probe::start(&one.netns, two.addresses[0], INTERVAL);
    let [node, _] = cluster.nodes();
    time_out_pod_creation(&cluster, &node);
    node.restart("containerd").unwrap();
    node.restart("kubelet").unwrap();
    // The runtime and the kubelet must work again, for both existing and new pods.
    let [three] = <[_; 1]>::try_from(pods.pods(&["three@n1"])).unwrap();
    three.answer().unwrap();
    assert_eq!(pods.running("one"), one);
    let outcome = probe.finish();
    assert!(outcome.lost.is_empty(), "{outcome:?}");
    pods.ok(&["delete", "pod", "one", "--timeout=60s"]);
    let routes = || run(&mut node.command(&["ip", "-4", "route"]).unwrap()).unwrap();
    wait_until("the route to the deleted pod is removed", WAIT_TIMEOUT, || {
        !routes().contains(&format!("{} ", one.addresses[0]))
    });
}

/// Pauses the agent so that the runtime times out and kills the CNI plugin, then checks that the pod is cleaned up. The test
/// calls the runtime directly, because a kubelet would wait four minutes.
fn time_out_pod_creation(cluster: &Shared, node: &Node) {
    let runtime = node.cri().unwrap();
    let pod = NewPod { namespace: "restarted".into(), name: "late".into(), ..NewPod::default() };
    node.signal("tartand", Signal::SIGSTOP).unwrap();
    let late = runtime.run_within(&pod, Duration::from_secs(3));
    node.signal("tartand", Signal::SIGCONT).unwrap();
    assert!(late.is_err(), "{late:?}");
    wait_until("the timed-out pod is cleaned up", WAIT_TIMEOUT, || {
        let endpoints = cluster.kubectl(&["tartan", "endpoints", "--node", node.name()]);
        endpoints.is_ok_and(|rows| rows.contains("restarted/one") && !rows.contains("restarted/late"))
            && runtime.list().unwrap().iter().all(|pod| pod.name != "late" || !pod.is_ready)
    });
}
