//! Measures the gossip traffic per node, and the time that a new node takes to join a mesh.

use std::time::Duration;

use tartan_sim::{MeshNode, MeshSimulation};

const SECOND: Duration = Duration::from_secs(1);

/// The measurements for a mesh of one size.
pub(crate) struct Cost {
    /// Bytes per second that each node sends while the mesh is idle.
    pub(crate) bytes: usize,
    /// Time until all nodes know a new node, and the new node knows all of them and owns a part of the address range.
    pub(crate) joining: Duration,
}

impl Cost {
    pub(crate) fn of(nodes: usize) -> Cost {
        let mut mesh = MeshSimulation::found(1);
        for number in 1..nodes {
            mesh.join();
            if number.is_multiple_of(nodes / 4) {
                mesh.run(3 * SECOND);
            }
        }
        mesh.run(30 * SECOND);
        let before = mesh.bytes;
        mesh.run(10 * SECOND);
        let bytes = (mesh.bytes - before) / 10 / nodes;

        let newcomer = mesh.join();
        mesh.claim(newcomer);
        let key = format!("node/{}", mesh.nodes[newcomer].own.node);
        let is_one = |mesh: &MeshSimulation| {
            let (newcomer, has_heard) = (&mesh.nodes[newcomer], |node: &MeshNode| knows(node, &key, 1));
            newcomer.waiting() == 0 && knows(newcomer, "node/", nodes + 1) && mesh.nodes.iter().all(has_heard)
        };
        let joining = mesh.wait(20 * SECOND, is_one).expect("all nodes know the new node");
        Cost { bytes, joining }
    }
}

/// True if the node has exactly `records` records whose keys start with `prefix`.
fn knows(node: &MeshNode, prefix: &str, records: usize) -> bool {
    node.mesh().records(prefix).count() == records
}

#[test]
#[ignore = "minutes: cargo xtask soak"]
fn meshes_of_ten_to_a_thousand_nodes() {
    let costs = [10, 100, 1000].map(|nodes| (nodes, Cost::of(nodes)));
    // Traffic per node may grow with the logarithm of the node count.
    let most = |logarithm: usize| logarithm * costs[0].1.bytes;
    for (logarithm, (nodes, Cost { bytes, joining })) in (1..).zip(&costs) {
        let (most, joining) = (most(logarithm), joining.as_secs_f64());
        println!(
            "SOAK-ROW | {nodes} simulated nodes: bytes per second of an idle node | {bytes} | at most {most} | |"
        );
        println!(
            "SOAK-ROW | {nodes} simulated nodes: time until all know a new node | {joining:.2} s | < 5 s | |"
        );
    }
    for (logarithm, (nodes, cost)) in (1..).zip(&costs) {
        assert!(cost.bytes <= most(logarithm), "{nodes} nodes: {} bytes", cost.bytes);
        assert!(cost.joining < 5 * SECOND, "{nodes} nodes: {:?}", cost.joining);
    }
}
