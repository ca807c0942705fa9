//! Tests that policy is on by default in an Ethernet segment, and is enforced although no router is between the pods.

use std::time::Duration;

use tartan_scenarios::{Place, policies, wait_until};

use crate::mesh;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// A pod port that nothing else uses.
const PORT: u16 = 9000;

#[test]
fn policies_hold_in_both_families_on_a_node_and_between_nodes() {
    let lab = mesh(2, &["--pods", "0", "--family", "dual"]);
    policies::add_pods(&lab, &["server@n1", "friend@n1", "ally@n2", "foe@n1", "stranger@n2"]);
    let places = |pod: &str| -> Vec<Place> {
        let netns = lab.netns(&format!("default_{pod}"));
        let addresses = lab.addresses(&format!("default/{pod}")).into_iter();
        addresses.map(|address| Place { netns: netns.clone(), address }).collect()
    };
    let server = places("server");
    let (friends, foes) = (["friend", "ally"].map(places), ["foe", "stranger"].map(places));
    let all_reach = |pods: &[Vec<Place>]| pods.iter().all(|pod| families(pod, &server) == 2);
    wait_until("all reach the server", WAIT_TIMEOUT, || all_reach(&friends) && all_reach(&foes));
    policies::apply(&lab, &policies::only_from("server", &["friend", "ally"]));
    assert_eq!(foes.map(|pod| families(&pod, &server)), [0, 0], "on the server's node, and on the other one");
    wait_until("only friends reach the server", WAIT_TIMEOUT, || all_reach(&friends));
}

/// Returns the number of address families in which one pod reaches another.
fn families(from: &[Place], to: &[Place]) -> usize {
    from.iter().zip(to).filter(|(from, to)| from.reaches(to, PORT)).count()
}
