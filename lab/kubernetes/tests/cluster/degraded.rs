//! Tests that other nodes become degraded when one node stops answering probes, without changing the NodeState objects that all
//! agents watch.

use tartan_kubernetes::{NAMESPACE, run};
use tartan_scenarios::holds_within;

use crate::common::{Restore, Shared, WAIT_TIMEOUT};

#[test]
fn degraded_nodes_are_listed_and_leave_their_node_states_alone() {
    let Some(cluster) = Shared::find() else { return };
    cluster.wait_until_healthy_cluster();
    let ignore_probes = |value: u8| {
        let script = format!(
            "cd /proc/sys/net; echo {value} > ipv4/icmp_echo_ignore_all; echo {value} > ipv6/icmp/echo_ignore_all"
        );
        let [_, node] = cluster.nodes();
        run(&mut node.command(&["sh", "-ec", &script]).unwrap()).unwrap();
    };
    let leases = || {
        cluster
            .ok(&["get", "leases", "--namespace", NAMESPACE, "--output=name"])
            .matches("/degraded-")
            .count()
    };
    let degraded = || {
        let nodes = cluster.json(&["tartan", "nodes"]);
        let is_degraded = |node: &&serde_json::Value| {
            node["state"] == "degraded" && node["conditions"].to_string().contains("PeerNotAnswering")
        };
        nodes.as_array().unwrap().iter().filter(is_degraded).count()
    };
    let others = cluster.all_nodes().len() - 1;

    let restore = Restore(|| ignore_probes(0));
    ignore_probes(1);
    assert!(holds_within(WAIT_TIMEOUT, || degraded() >= others && leases() >= others), "{} Leases", leases());
    let states = cluster.ok(&["get", "nodestates", "--output=json"]);
    assert!(states.contains("omitsDegradations") && !states.contains("PeerNotAnswering"), "{states}");

    drop(restore);
    assert!(holds_within(WAIT_TIMEOUT, || leases() == 0 && degraded() == 0), "{} Leases", leases());
    cluster.wait_until_healthy_cluster();
}
