//! Tests that step the agent's event loop on a simulated kernel and an in-memory cluster.

mod add;
mod authorizer;
mod cluster;
mod containers;
mod del;
mod hosts;
mod leave;
mod plan;
mod podman;
mod repair;
mod restart;
mod tunnel;

use tartan_dataplane::policy::PolicyRow;
use tartan_dataplane::{Key, Row, Rows};
use tartan_model::{Cidr, Family, InterfaceAddress};
use tartan_sim::{MemoryCluster, TestAgent};

/// A network with routed pods and policy enforcement, so that the pods' interfaces are published.
const NETWORK: &str = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
    spec: {preset: canal}}";

fn cluster() -> MemoryCluster {
    let cluster = MemoryCluster::default();
    cluster.apply(NETWORK);
    cluster
}

/// Returns an agent that has claimed a block and can add pods.
fn agent() -> TestAgent {
    ready(&cluster(), 1)
}

fn ready(cluster: &MemoryCluster, number: u16) -> TestAgent {
    let mut agent = TestAgent::start(cluster, number);
    agent.settle();
    agent
}

fn agent_in_cluster() -> (MemoryCluster, TestAgent) {
    let cluster = cluster();
    let agent = ready(&cluster, 1);
    (cluster, agent)
}

/// Returns the node's kernel objects as text, except the policy table, whose epoch counter changes whenever pods do.
fn rows(agent: &TestAgent) -> Vec<String> {
    let rows = agent.kernel.rows();
    let lasting = rows.iter().filter(|row| !matches!(row, Row::Policy(PolicyRow::Table(_))));
    lasting.map(ToString::to_string).collect()
}

/// Returns the route to `dst` that has an output link, if there is one.
fn route(rows: &Rows, dst: Cidr) -> Option<&Row> {
    let is_it = |row: &&Row| matches!(row, Row::Route(route) if route.dst == dst);
    rows.iter().filter(is_it).find(|row| row.links().next().is_some())
}

/// Asserts that the pod's links, address and routes are set up, both on the node and in the pod's namespace.
#[track_caller]
fn assert_connected(agent: &TestAgent, pod: &str, address: InterfaceAddress) {
    let link = agent.host_link(pod).expect("the host's end is there");
    assert!(link.up);
    let rows = agent.kernel.rows();
    let to_pod = route(&rows, Cidr::host(address.address())).expect("the node has a route to the pod");
    assert!(to_pod.links().eq([&link.name]), "{to_pod}");
    let inside = agent.kernel.pod_rows(pod);
    let interface = "eth0".parse().unwrap();
    assert!(inside.link(&interface).is_some_and(|inside| inside.up && inside.mtu == link.mtu));
    assert!(inside.get(&Key::Address(interface, address)).is_some(), "the pod has its address");
    assert!(route(&inside, Cidr::everything(Family::Ipv4)).is_some(), "the pod has a default route");
}

/// Asserts that the pod has no link on the node, and that its namespace is empty.
#[track_caller]
fn assert_gone(agent: &TestAgent, pod: &str) {
    assert_eq!(agent.host_link(pod), None);
    assert_eq!(agent.kernel.pod_rows(pod).len(), 0);
}
