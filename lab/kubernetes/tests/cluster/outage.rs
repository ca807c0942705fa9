//! Tests that agents keep working while the API server is down, slow or failing, and apply the missed changes soon after it
//! recovers.

use std::time::{Duration, Instant};

use tartan_kubernetes::proxy::{Faults, Proxy, Refusal};
use tartan_kubernetes::{RunningPod, run};
use tartan_scenarios::policies::only_from;
use tartan_scenarios::{Probe, wait_until};

use crate::common::{Namespace, Shared, WAIT_TIMEOUT, ask};

/// The environment variable that sets the minimum duration of each fault, in seconds. `cargo xtask soak` sets a longer one.
const OUTAGE_VARIABLE: &str = "TARTAN_OUTAGE";
/// Maximum time after a fault ends until a node has applied all changes.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn pods_restart_and_stop_during_an_api_outage() {
    let Some(cluster) = Shared::find() else { return };
    let pods = cluster.namespace("outage");
    let names = ["web@n1", "friend@n2", "other@n1", "again@n2"];
    let [web, friend, other, _] = <[_; 4]>::try_from(pods.pods(&names)).unwrap();
    web.answer().unwrap();
    other.answer().unwrap();
    let term =
        Duration::from_secs(std::env::var(OUTAGE_VARIABLE).map_or(3, |seconds| seconds.parse().unwrap()));
    let proxy = Proxy::at(&cluster.control().folder());
    let refusal = Some(Refusal { status: 500, retry_after: None });
    let faults = [
        Faults { is_away: true, ..Faults::default() },
        Faults { delay: Duration::from_secs(3), ..Faults::default() },
        Faults { refusal, ..Faults::default() },
    ];
    let last = faults.len() - 1;
    for (number, fault) in faults.into_iter().enumerate() {
        let (what, begin) = (format!("{fault:?}"), Instant::now());
        let probe = Probe::start(&friend.netns, other.addresses[0], Duration::from_millis(1));
        proxy.set(fault).unwrap();
        // This works during the fault, because kubelets reach the API server directly and not through the fault proxy.
        restart_sandbox(&cluster, &pods, "again");
        if number == last {
            pods.ok(&["delete", "pod", "again", "--timeout=60s"]);
        }
        let is_allowed = number % 2 == 1;
        let policy = only_from("web", &[if is_allowed { "friend" } else { "nobody" }]);
        cluster.apply(&policy.replace("{name: to-web}", "{name: to-web, namespace: outage}")).unwrap();
        std::thread::sleep(term.saturating_sub(begin.elapsed()));
        proxy.set(Faults::default()).unwrap();
        wait_until(&format!("the policy is enforced after {what}"), RECOVERY_TIMEOUT, || {
            ask(&friend.netns, web.addresses[0], 80).is_some() == is_allowed
        });
        let outcome = probe.finish();
        assert!(outcome.lost.is_empty(), "{what}: {outcome:?}");
    }
}

/// Kills the sandbox process of a pod. The kubelet then recreates the sandbox, which calls the CNI plugin for a pod that the
/// agent already knows.
fn restart_sandbox(cluster: &Shared, pods: &Namespace<'_>, name: &str) {
    let before = pods.running(name);
    let [_, node] = cluster.nodes();
    let runtime = node.cri().unwrap();
    let sandboxes = runtime.list().unwrap();
    let sandbox = sandboxes.iter().find(|pod| pod.name == name && pod.is_ready).unwrap();
    let kill = format!("kill -KILL {}", runtime.details(&sandbox.id).unwrap().pid);
    run(&mut node.command(&["sh", "-c", &kill]).unwrap()).unwrap();
    let is_new = |pod: &RunningPod| pod.name == before.name && pod.netns != before.netns;
    wait_until("the pod runs again", WAIT_TIMEOUT, || {
        // Listing pods can fail while the old sandbox is terminating.
        cluster.running(before.name.namespace.as_str()).is_ok_and(|pods| pods.iter().any(is_new))
    });
}
