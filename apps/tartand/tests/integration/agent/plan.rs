//! Tests of the steps that `tartan plan -f` shows for a change to a network.

use tartan_sim::MemoryCluster;

use super::ready;

fn network(preset: &str) -> String {
    format!(
        "{{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {{name: default}}, \
         spec: {{preset: {preset}, pools: [{{cidr: 10.244.0.0/16, blockSize: 24}}]}}}}"
    )
}

#[test]
fn a_change_to_bgp_replaces_the_tunnel_by_plain_routes() {
    let cluster = MemoryCluster::default();
    cluster.apply(&network("canal"));
    let (mut agent, other) = (ready(&cluster, 1), ready(&cluster, 2));
    agent.settle();
    let block = cluster.blocks_of(&other.id())[0];
    let steps = agent.plan(&network("calico")).steps;
    let has = |start: String| steps.iter().any(|step| step.starts_with(&start));
    assert!(has(format!("+ route {block} via 192.168.0.2 ")), "{steps:?}");
    assert!(has("- link tartan.1 ".into()), "{steps:?}");
}
