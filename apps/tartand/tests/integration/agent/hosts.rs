//! Tests that a HostEndpoint creates nftables entries only on its own node, and that deleting it removes them.

use tartan_dataplane::Row;
use tartan_objects::object::{ObjectKey, PolicyObjectKind};
use tartan_sim::{MemoryCluster, TestAgent};

use super::ready;

const NETWORK: &str = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
    spec: {preset: flannel, pools: [{cidr: 10.244.0.0/16, blockSize: 24}]}}";
const ENDPOINT: &str = "{apiVersion: projectcalico.org/v3, kind: HostEndpoint, metadata: {name: edge}, \
    spec: {node: n1, interfaceName: eth0}}";

fn policies(agent: &TestAgent) -> Vec<String> {
    let rows = agent.kernel.rows();
    let rows = rows.iter().filter(|row| matches!(row, Row::Policy(_)));
    rows.map(ToString::to_string).collect()
}

#[test]
fn a_host_endpoint_is_enforced_only_on_its_node() {
    let cluster = MemoryCluster::default();
    cluster.apply(NETWORK);
    let mut agents = [1, 2].map(|number| ready(&cluster, number));
    let web = agents[0].add("web");
    agents[0].settle();
    web.ok();
    assert_eq!(policies(&agents[0]), [""; 0], "no policy is enforced here");
    cluster.apply(ENDPOINT);
    agents.iter_mut().for_each(|agent| assert!(agent.settle().is_none()));
    let rows = policies(&agents[0]);
    let has = |start: &str| rows.iter().any(|row| row.starts_with(start));
    assert!(has("policy local ingress dev eth0 ") && has("policy local egress dev eth0 "), "{rows:#?}");
    assert!(has("policy open from 0.0.0.0/0 protocol 6 port 22"), "{rows:#?}");
    // Host policy does not apply to pod traffic, so an nftables entry exempts the pod's address.
    assert!(has("policy own 10.244."), "{rows:#?}");
    assert_eq!(policies(&agents[1]), [""; 0]);
    cluster.delete(&ObjectKey::global(PolicyObjectKind::HostEndpoint.into(), "edge".parse().unwrap()).into());
    agents.iter_mut().for_each(|agent| assert!(agent.settle().is_none()));
    assert_eq!(policies(&agents[0]), [""; 0]);
}
