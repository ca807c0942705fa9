//! Tests of sandboxes that get a CNI ADD but never a DEL, because another plugin fails.

use tartan_kubernetes::PLAIN;
use tartan_scenarios::wait_until;

use crate::common::{Shared, WAIT_TIMEOUT};

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn addresses_of_abandoned_sandboxes_are_released() {
    let Some(cluster) = Shared::find() else { return };
    let pods = cluster.namespace("sandboxes");
    let [_, node] = cluster.nodes();
    let has_address = || cluster.ok(&["tartan", "endpoints", "--node", "n2"]).contains("sandboxes/failed");
    for reboots in [false, true] {
        node.shell("rm /opt/cni/bin/loopback").unwrap();
        pods.ok(&["run", "failed", "--image", PLAIN, r#"--overrides={"spec":{"nodeName":"n2"}}"#]);
        wait_until("a failed sandbox has an address", WAIT_TIMEOUT, has_address);
        pods.ok(&["delete", "pod", "failed", "--force"]);
        if reboots {
            cluster.reboot(&node).unwrap();
        } else {
            // Delete the network namespaces while the agent is running and the loopback plugin is still missing.
            node.shell("ip -all netns delete").unwrap();
            wait_until("the address is released", WAIT_TIMEOUT, || !has_address());
            cluster.replace_agent("n2");
        }
        cluster.wait_until_healthy_cluster();
        assert!(!has_address());
    }
}
