//! Tests which block numbers the nodes of a mesh own after a reboot.

use std::time::Duration;

use tartan_gossip::{Answer, Input, NUMBERS};
use tartan_sim::{MeshSimulation, NodeEvent};

use crate::mesh::mesh;

const SECOND: Duration = Duration::from_secs(1);
/// A ticket that the simulation's own claims do not reach.
const TICKET: u64 = 1 << 40;

/// Claims a block of a pool that has `blocks` blocks. Returns its number, or `None` if the claim waits for two minutes.
fn claim(mesh: &mut MeshSimulation, node: usize, blocks: u16) -> Option<u16> {
    let granted = |mesh: &MeshSimulation| {
        mesh.nodes[node].reported_events.iter().find_map(|event| match event {
            NodeEvent::Answered(TICKET, Ok(Answer::Number(number))) => Some(*number),
            _ => None,
        })
    };
    mesh.nodes[node].reported_events.clear();
    mesh.input(node, Input::Claim { ticket: TICKET, wanted: NUMBERS, below: blocks });
    mesh.wait(120 * SECOND, |mesh| granted(mesh).is_some());
    granted(mesh)
}

/// Cuts the power of all nodes, and boots only `node`.
fn boot_alone(mesh: &mut MeshSimulation, node: usize) {
    for other in 0..mesh.nodes.len() {
        mesh.lose_power(other);
    }
    mesh.start(node);
}

#[test]
fn a_rebooted_node_regains_enough_blocks_to_grow_during_a_partition() {
    let mut mesh = mesh(3, 1);
    mesh.lose_power(2);
    mesh.start(2);
    assert!(claim(&mut mesh, 2, NUMBERS).is_some());
    mesh.run(10 * SECOND);

    mesh.divide(&[true, true, false]);
    for claimed in 0..NUMBERS / 16 {
        assert!(claim(&mut mesh, 2, NUMBERS).is_some(), "the node had only {claimed} spare blocks");
    }
    assert_eq!(mesh.duplicate(), None);
}

#[test]
fn a_node_that_boots_alone_has_its_block_of_each_pool() {
    let mut mesh = mesh(3, 1);
    let in_large_pool = *mesh.nodes[2].pods.keys().next().unwrap();
    assert!(in_large_pool >= 16);
    let in_small_pool = claim(&mut mesh, 2, 16).unwrap();

    boot_alone(&mut mesh, 2);
    assert_eq!(claim(&mut mesh, 2, NUMBERS), Some(in_large_pool));
    assert_eq!(claim(&mut mesh, 2, 16), Some(in_small_pool));
}

#[test]
fn a_block_that_a_node_keeps_across_reboots_is_never_transferred() {
    let mut mesh = mesh(3, 1);
    let kept = claim(&mut mesh, 2, 4).unwrap();
    mesh.release(2);
    assert!(!mesh.nodes[2].pods.contains_key(&kept));

    while let Some(number) = claim(&mut mesh, 1, 4) {
        assert_ne!(number, kept);
    }
    boot_alone(&mut mesh, 2);
    assert_eq!(claim(&mut mesh, 2, 4), Some(kept));
}

#[test]
fn an_unclaimed_block_with_a_local_pod_is_not_transferred() {
    let mut mesh = mesh(2, 1);
    mesh.input(0, Input::Guests([(1, "10.32.1.53".parse().unwrap())].into()));
    assert_eq!(claim(&mut mesh, 1, 2), None);

    mesh.input(0, Input::Guests([].into()));
    assert!(mesh.wait(120 * SECOND, |mesh| mesh.nodes[1].pods.contains_key(&1)).is_some());
}
