//! Tests of objects and deletions in a mesh whose nodes are partitioned or offline for more than a week.

use std::time::Duration;

use tartan_sim::MeshSimulation;

use crate::mesh::{codes, mesh, put, value};

const SECOND: Duration = Duration::from_secs(1);
/// Long enough for a node to run its periodic cleanup once, and to record that all members are alive.
const CLEANUP_TIME: Duration = Duration::from_secs(750);

fn a_week_passes(mesh: &mut MeshSimulation) {
    (0..mesh.nodes.len()).for_each(|node| mesh.skip_days(node, 8));
    mesh.run(CLEANUP_TIME);
}

#[test]
fn changes_on_both_sides_survive_a_long_partition() {
    for sides in [[true, false].as_slice(), &[true, false, false], &[true, true, false, false]] {
        for restarts in [false, true] {
            let (mut mesh, last) = (mesh(sides.len(), 1), sides.len() - 1);
            ["policy/a/one", "policy/a/two"].iter().for_each(|key| put(&mut mesh, 0, key, Some("old")));
            mesh.run(CLEANUP_TIME);
            mesh.divide(sides);
            mesh.run(20 * SECOND);
            for (node, deleted, early) in
                [(0, "policy/a/one", "policy/a/x"), (last, "policy/a/two", "policy/a/y")]
            {
                put(&mut mesh, node, deleted, None);
                put(&mut mesh, node, early, Some("new"));
            }
            a_week_passes(&mut mesh);
            put(&mut mesh, 0, "policy/a/z", Some("new"));
            if restarts {
                mesh.kill(0);
                mesh.start(0);
            }
            mesh.heal();
            mesh.run(120 * SECOND);
            for (node, member) in mesh.nodes.iter().enumerate() {
                let keys: Vec<&str> = member.mesh().records("policy/").map(|(key, _)| key).collect();
                assert_eq!(keys, ["policy/a/x", "policy/a/y", "policy/a/z"], "{sides:?} {restarts} {node}");
            }
        }
    }
}

/// Nodes keep no deletion records for a forgotten node. When that node returns, it removes its stale objects and reports their
/// names.
#[test]
fn a_node_names_the_objects_that_it_removes_after_a_long_absence() {
    let mut mesh = mesh(3, 1);
    put(&mut mesh, 2, "policy/a/b", Some("x"));
    mesh.run(2 * CLEANUP_TIME);
    mesh.kill(2);
    mesh.forget(0, 2, true);
    put(&mut mesh, 0, "policy/a/b", None);
    mesh.run(CLEANUP_TIME);
    a_week_passes(&mut mesh);
    mesh.start(2);
    mesh.run(20 * SECOND);
    assert_eq!([0, 1, 2].map(|node| value(&mesh, node, "policy/a/b")), [None, None, None]);
    assert_eq!(codes(&mesh, 2), ["ObjectsRemoved"]);
    assert!(mesh.nodes[2].mesh().notes()[0].message.ends_with(": policy/a/b"));
}
