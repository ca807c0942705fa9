//! Tests of static pods, which the kubelet reads from a file. The API has mirror pods for them, whose UIDs differ from those in
//! the runtime.

use std::fs;

use tartan_kubernetes::{PLAIN, RunningPod};
use tartan_scenarios::policies::only_from;
use tartan_scenarios::wait_until;

use crate::common::{Shared, WAIT_TIMEOUT, ask};

/// The manifest of the static pod, in the directory that the kubelet watches.
const FILE: &str = "/etc/kubernetes/manifests/web.yaml";

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn policies_match_static_pods_by_label() {
    let Some(cluster) = Shared::find() else { return };
    let pods = cluster.namespace("fixed");
    let policy = only_from("web", &["friend"]);
    cluster.apply(&policy.replace("{name: to-web}", "{name: to-web, namespace: fixed}")).unwrap();
    let pod = format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: web, namespace: fixed, labels: {{app: web}}}}\nspec:\n  \
         terminationGracePeriodSeconds: 5\n  containers: [{{name: c, image: '{PLAIN}'}}]\n"
    );
    let [node, _] = cluster.nodes();
    let file = node.file(FILE).unwrap();
    fs::write(&file, pod).unwrap();
    let [friend, foe] = <[_; 2]>::try_from(pods.pods(&["friend@n2", "foe@n2"])).unwrap();
    // The kubelet appends the node's name to the name of a static pod.
    let is_it = |pod: &RunningPod| pod.name.name.as_str() == "web-n1";
    // Listing pods can fail while a pod is terminating.
    let runs = || cluster.running("fixed").ok().map(|pods| pods.iter().any(is_it));
    wait_until("the static pod runs", WAIT_TIMEOUT, || runs() == Some(true));
    let web = pods.running("web-n1");
    web.answer().unwrap();
    let verdicts = || [&friend, &foe].map(|pod| ask(&pod.netns, web.addresses[0], 80).is_some());
    wait_until("the policy is enforced", WAIT_TIMEOUT, || verdicts() == [true, false]);
    // Remove the static pod first, or its namespace cannot be deleted.
    fs::remove_file(file).unwrap();
    wait_until("the static pod has ended", WAIT_TIMEOUT, || runs() == Some(false));
}
