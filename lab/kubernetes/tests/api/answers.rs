//! Tests of how agents handle API responses that are late, stale or empty, or that are errors.

use std::net::IpAddr;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tartan_kubernetes::proxy::{Faults, Lists, Refusal, Seen};
use tartan_kubernetes::{Agents, ControlProgram, feed, programs, run};
use tartan_scenarios::figures::promised;
use tartan_scenarios::{holds_within, wait_until};

use crate::stage::{RANGES, SYNC_TIMEOUT, answers, netns, on_1_20, on_newest, wait_until_full};

/// How long a fault stays active after the agents have encountered it. It exceeds the one second after which agents accept the
/// deletion of a custom resource.
const FAULT_DURATION: Duration = Duration::from_millis(1500);
/// The request path at which agents list and watch NetworkPolicies.
const POLICIES: &str = "/apis/networking.k8s.io/v1/networkpolicies?";
/// The request path of the NodeEndpoints objects, in which each node publishes its pods.
const NODE_ENDPOINTS: &str = "/apis/tartan.dev/v1alpha1/nodeendpoints?";
/// Maximum time until other nodes know a new pod, and also the minimum interval between a node's writes of its NodeEndpoints.
const SECOND: Duration = Duration::from_secs(1);
/// Maximum time after the API server recovers until agents apply the changes made during the fault.
const RECOVERY_LIMIT: Duration = Duration::from_secs(5);
/// Number of pods that are started in a burst.
const PODS: usize = 20;

/// The labels of the pod `again`, which is restarted during each fault.
const RESTARTED_POD_LABELS: [(&str, &str); 1] = [("app", "friend")];

/// Returns a NetworkPolicy that allows ingress to the `web` pods only from pods whose `app` label has the given value.
pub(crate) fn only_from(app: &str) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "to-web", "namespace": "default"},
        "spec": {
            "podSelector": {"matchLabels": {"app": "web"}},
            "policyTypes": ["Ingress"],
            "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": app}}}]}],
        },
    })
}

/// Returns the API server's current global resource version.
fn version(agents: &Agents) -> String {
    let list = run(&mut agents.control().kubectl(&["get", "--raw", "/api/v1/pods?limit=1"])).unwrap();
    let list: Value = serde_json::from_str(&list).unwrap();
    list["metadata"]["resourceVersion"].as_str().unwrap().to_owned()
}

/// Restarts the API server. The new server has no history, so a watch that resumes from an earlier version gets 410 Gone, and
/// its client must list again.
fn restart_api_server(agents: &Agents) {
    let metadata = json!({"name": "newer", "namespace": "default", "labels": {"than": version(agents)}});
    agents.write(&[json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})]).unwrap();
    let control = agents.control();
    control.end(ControlProgram::ApiServer, Signal::SIGKILL).unwrap();
    control.start(ControlProgram::ApiServer).unwrap();
    control.wait().unwrap();
    agents.proxy().hang_up().unwrap();
}

/// Returns the output of `tartan explain` on both nodes for connections from the pods `friend` and `foe` to `web`.
fn explained(agents: &Agents) -> String {
    let tartan = programs().unwrap().join("tartan");
    let lab = agents.name().to_string();
    let ask = |node: &str, pod: &str| {
        let words = ["--lab", &lab, "--node", node, "explain", &format!("default/{pod}"), "default/web:80"];
        run(Command::new(&tartan).args(words)).unwrap_or_else(|error| format!("{error:#}\n"))
    };
    [("n1", "friend"), ("n1", "foe"), ("n2", "friend"), ("n2", "foe")]
        .map(|(node, pod)| ask(node, pod))
        .concat()
}

/// Runs CNI DEL and ADD for a pod that the agent already knows, and checks that policies still match the pod's labels.
fn restart_pod_and_check_access(agents: &Agents, web: IpAddr, is_allowed: bool, what: &str) {
    agents.end_pod("again").unwrap_or_else(|error| panic!("DEL with {what}: {error:#}"));
    let again = agents.add_pod("n1", "again", &RESTARTED_POD_LABELS);
    let again = again.unwrap_or_else(|error| panic!("ADD with {what}: {error:#}")).addresses[0];
    wait_until(
        &format!("the pod has connectivity and the expected access with {what}"),
        SYNC_TIMEOUT,
        || {
            let passes = answers(&netns(agents, "again"), web);
            assert!(is_allowed || !passes, "the pod has more access than its labels allow with {what}");
            answers(&netns(agents, "foe"), again) && passes == is_allowed
        },
    );
}

fn check_api_faults(agents: &Agents) {
    let nothing = version(agents);
    let web = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
    agents.add_pod("n2", "friend", &[("app", "friend")]).unwrap();
    agents.add_pod("n2", "foe", &[("app", "foe")]).unwrap();
    agents.add_pod("n1", "again", &RESTARTED_POD_LABELS).unwrap();
    wait_until_full(agents);
    agents.write(&[only_from("friend")]).unwrap();
    let verdicts = || ["friend", "foe"].map(|pod| answers(&netns(agents, pod), web));
    let mut expected = [true, false];
    wait_until("the policy is enforced", SYNC_TIMEOUT, || verdicts() == expected);

    let refused =
        |status, retry_after| Faults { refusal: Some(Refusal { status, retry_after }), ..Faults::default() };
    let faults = [
        Faults { lists: Lists::Empty, ..Faults::default() },
        Faults { lists: Lists::AsOf(nothing), ..Faults::default() },
        refused(500, None),
        refused(504, None),
        refused(429, Some(1)),
    ];
    for fault in faults {
        let (what, is_refusal) = (format!("{fault:?}"), fault.refusal.is_some());
        agents.proxy().set(fault).unwrap();
        restart_api_server(agents);
        // Faults in lists do not affect watches, so count watch requests only if the proxy refuses every request.
        let met = |asked: &[Seen], path: &str| {
            let meets =
                |seen: &&Seen| seen.path.starts_with(path) && (is_refusal || !seen.path.contains("watch="));
            asked.iter().filter(meets).count()
        };
        let mut asked = Vec::new();
        wait_until(&format!("both agents encounter {what}"), 3 * SYNC_TIMEOUT, || {
            assert_eq!(verdicts(), expected, "{what}");
            asked.extend(agents.proxy().seen().unwrap());
            // For custom resources, an API server that has just started tells agents to retry after 10 s.
            met(&asked, POLICIES) >= 2 && met(&asked, NODE_ENDPOINTS) >= 4
        });
        let begin = Instant::now();
        while begin.elapsed() < FAULT_DURATION {
            assert_eq!(verdicts(), expected, "{what}, {:?} later", begin.elapsed());
            sleep(Duration::from_millis(100));
        }
        asked.extend(agents.proxy().seen().unwrap());
        restart_pod_and_check_access(agents, web, expected[0], &what);
        // Agents must not flood the server: each of the two has about 40 watches, and each watch retries once or twice a
        // second.
        assert!(!is_refusal || asked.len() < 1000, "{what}: {} requests", asked.len());
        expected.reverse();
        agents.write(&[only_from(if expected[0] { "friend" } else { "foe" })]).unwrap();
        agents.proxy().set(Faults::default()).unwrap();
        let well = Instant::now();
        let holds = holds_within(SYNC_TIMEOUT, || verdicts() == expected);
        assert!(
            holds,
            "after {what} the verdicts are {:?} instead of {expected:?}:\n{}",
            verdicts(),
            explained(agents)
        );
        promised(&format!("a policy is enforced after {what}"), well.elapsed(), RECOVERY_LIMIT);
    }
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn api_faults_keep_policies_in_force_and_agents_recover() {
    on_newest("answers", &RANGES, &[], check_api_faults);
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn api_faults_keep_policies_in_force_on_kubernetes_1_20() {
    on_1_20("answers", &RANGES, check_api_faults);
}

/// Some GitOps tools delete and recreate CRDs. Deleting a CRD also deletes all objects of its kind.
#[test]
fn pods_stay_connected_while_the_definitions_are_replaced() {
    on_newest("kinds", &RANGES, &["mtu=1400"], |agents| {
        let web = agents.add_pod("n1", "web", &[]).unwrap().addresses[0];
        agents.add_pod("n2", "friend", &[]).unwrap();
        wait_until_full(agents);
        let specs = |kind: &str| -> Option<Vec<Value>> {
            let list = run(&mut agents.control().kubectl(&["get", kind, "--output=json"])).ok()?;
            let list: Value = serde_json::from_str(&list).ok()?;
            Some(list["items"].as_array()?.iter().map(|item| item["spec"].clone()).collect())
        };
        let networks = specs("clusternetworks").unwrap();
        assert_eq!(networks.len(), 1);
        let manifest = run(Command::new(programs().unwrap().join("tartan")).arg("manifest")).unwrap();
        let is_definition = |object: &&str| object.contains("kind: CustomResourceDefinition");
        let definitions: Vec<&str> = manifest.split("\n---\n").filter(is_definition).collect();
        let replace = ["replace", "--force", "--validate=false", "--filename=-"];
        feed(&mut agents.control().kubectl(&replace), &definitions.join("\n---\n")).unwrap();
        wait_until("the agents have written their objects again", 3 * SYNC_TIMEOUT, || {
            assert!(answers(&netns(agents, "friend"), web));
            let nodes = specs("nodestates").map_or(0, |nodes| nodes.len());
            nodes == 2 && specs("clusternetworks").as_ref() == Some(&networks)
        });
        wait_until_full(agents);
    });
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn new_pod_is_published_within_a_second_and_writes_are_batched() {
    on_newest("writes", &RANGES, &[], |agents| {
        let web: IpAddr = agents.add_pod("n1", "web", &[("app", "web")]).unwrap().addresses[0];
        agents.write(&[only_from("friend")]).unwrap();
        agents.add_pod("n2", "foe", &[("app", "foe")]).unwrap();
        wait_until("the policy is enforced", SYNC_TIMEOUT, || !answers(&netns(agents, "foe"), web));
        // After a quiet period, a node publishes its next change immediately.
        sleep(2 * SECOND);
        agents.add_pod("n2", "friend", &[("app", "friend")]).unwrap();
        wait_until("the new pod is allowed", SECOND, || answers(&netns(agents, "friend"), web));

        agents.proxy().seen().unwrap();
        let begin = Instant::now();
        for number in 0..PODS {
            agents.add_pod("n2", &format!("p{number}"), &[("app", "friend")]).unwrap();
        }
        wait_until("the last pod is allowed", SYNC_TIMEOUT, || {
            answers(&netns(agents, &format!("p{}", PODS - 1)), web)
        });
        let took = begin.elapsed();
        let seen = agents.proxy().seen().unwrap();
        let is_write = |seen: &&Seen| seen.method != "GET" && seen.path.contains("/nodeendpoints/n2");
        let writes = seen.iter().filter(is_write).count();
        assert!(writes > 0 && writes <= took.as_secs() as usize + 2, "{writes} writes in {took:?}");
    });
}
