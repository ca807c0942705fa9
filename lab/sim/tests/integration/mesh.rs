//! Tests of the gossip mesh with many nodes: no fault causes a duplicate address, and the cost per node stays low as the mesh
//! grows.

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use tartan_gossip::{Answer, Input, MemberState, Refusal};
use tartan_model::NetworkName;
use tartan_sim::{MeshNode, MeshSimulation, NodeEvent};

use crate::costs::Cost;

const SECOND: Duration = Duration::from_secs(1);
/// Number of network partitions in each randomized run.
const PARTITIONS: usize = 10;
const MAX_NODES: usize = 7;

/// Returns the number of randomized runs. `TARTAN_MESH_RUNS=1000` raises it, for a total of 10,000 partitions.
fn runs() -> u64 {
    std::env::var("TARTAN_MESH_RUNS").map_or(100, |runs| runs.parse().unwrap())
}

/// Returns the number of nodes in a large mesh. Set `TARTAN_MESH_NODES=1000` for a larger one.
fn many() -> usize {
    std::env::var("TARTAN_MESH_NODES").map_or(200, |nodes| nodes.parse().unwrap())
}

/// Calls `run` for each seed below `runs`, in parallel on all CPUs. `TARTAN_SEED=N` runs only seed N.
fn for_each_seed(runs: u64, run: impl Fn(u64) + Sync) {
    if let Ok(seed) = std::env::var("TARTAN_SEED") {
        return run(seed.parse().expect("a number"));
    }
    let next = AtomicU64::new(0);
    let processors = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    thread::scope(|scope| {
        for _ in 0..processors {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= runs {
                        return;
                    }
                    run(seed);
                }
            });
        }
    });
}

/// Returns a mesh of `nodes` nodes that all have pods and know each other.
pub(crate) fn mesh(nodes: usize, seed: u64) -> MeshSimulation {
    let mut mesh = MeshSimulation::found(seed);
    for _ in 1..nodes {
        mesh.join();
    }
    (0..nodes).for_each(|node| mesh.claim(node));
    let is_whole = |mesh: &MeshSimulation| {
        mesh.nodes.iter().all(|node| {
            let members = node.mesh().status().members;
            let living = members.iter().filter(|member| member.state == MemberState::Alive).count();
            node.waiting() == 0 && living == nodes
        })
    };
    assert!(mesh.wait(10 * SECOND, is_whole).is_some(), "seed {seed}: the nodes do not find each other");
    mesh
}

#[track_caller]
fn check(mesh: &MeshSimulation, seed: u64) {
    if let Some(duplicate) = mesh.duplicate() {
        panic!("seed {seed}: {duplicate}");
    }
}

/// Applies a random action to a random node: claim or release a number, kill the agent, cut the power, add a node, or restart.
fn apply_random_action(mesh: &mut MeshSimulation) {
    let node = mesh.random.below(mesh.nodes.len());
    let is_running = mesh.nodes[node].mesh.is_some();
    match mesh.random.below(20) {
        0..8 => mesh.claim(node),
        8..10 => mesh.release(node),
        10..13 if is_running => {
            let outputs = mesh.random.below(6);
            mesh.kill_after(node, outputs);
        }
        13 if is_running => mesh.lose_power(node),
        14 if mesh.nodes.len() < MAX_NODES => {
            mesh.join();
        }
        _ if !is_running => mesh.start(node),
        _ => {}
    }
}

/// Makes the mesh lose one node's state, by forgetting the node, wiping its disk or restoring a backup. It may take a backup
/// instead. Only one node is affected at a time, after all others know each other.
fn lose(mesh: &mut MeshSimulation) {
    let is_running = |mesh: &MeshSimulation, node: usize| mesh.nodes[node].mesh.is_some();
    let nodes = 0..mesh.nodes.len();
    // Only nodes whose pods are gone are forgotten here.
    let dead = nodes.clone().find(|node| !is_running(mesh, *node) && mesh.nodes[*node].pods.is_empty());
    mesh.calm();
    for node in nodes.clone().filter(|node| Some(*node) != dead) {
        if !is_running(mesh, node) {
            mesh.start(node);
        }
    }
    mesh.run(4 * SECOND);
    let others: Vec<usize> = nodes.filter(|node| Some(*node) != dead).collect();
    if !others.iter().all(|node| mesh.nodes[*node].is_member()) {
        return;
    }
    let Some(node) = mesh.random.pick(&others) else { return };
    match (mesh.random.below(4), dead) {
        (_, Some(dead)) => mesh.forget(node, dead, false),
        (0, None) => {
            let keeps_id = mesh.random.percent(50);
            mesh.lose_disk(node, keeps_id);
            mesh.start(node);
        }
        (1, None) => {
            mesh.restore(node);
            mesh.start(node);
        }
        _ => mesh.back_up(node),
    }
    mesh.run(4 * SECOND);
}

/// Runs one random sequence of faults and partitions, and checks that no address is duplicated and all claims are answered in
/// the end. If `is_wild`, nodes are also forgotten by force.
fn run_random_faults(seed: u64, is_wild: bool) {
    let mut mesh = MeshSimulation::found(seed);
    for node in 0..4 {
        mesh.claim(node);
        mesh.join();
    }
    mesh.run(2 * SECOND);
    mesh.trouble = 3;
    for _ in 0..PARTITIONS {
        let sides: Vec<bool> = (0..MAX_NODES).map(|_| mesh.random.percent(40)).collect();
        mesh.divide(&sides);
        for _ in 0..5 {
            apply_random_action(&mut mesh);
            if is_wild && mesh.random.percent(10) {
                let [by, node] = [(); 2].map(|()| mesh.random.below(mesh.nodes.len()));
                if mesh.nodes[by].mesh.is_some() {
                    mesh.forget(by, node, true);
                }
            }
            let time = mesh.random.time(SECOND / 20, SECOND * 2 / 3);
            mesh.run(time);
            check(&mesh, seed);
        }
        mesh.heal();
        mesh.run(2 * SECOND);
        check(&mesh, seed);
        if !is_wild && mesh.random.percent(50) {
            lose(&mut mesh);
            check(&mesh, seed);
        }
    }
    mesh.trouble = 0;
    mesh.calm();
    for node in 0..mesh.nodes.len() {
        if mesh.nodes[node].mesh.is_none() {
            mesh.start(node);
        }
        mesh.claim(node);
    }
    let has_all = |mesh: &MeshSimulation| mesh.nodes.iter().all(|node| node.waiting() == 0);
    let is_served = mesh.wait(120 * SECOND, has_all).is_some();
    check(&mesh, seed);
    if !is_served {
        let notes: Vec<_> = mesh.nodes.iter().map(|node| (node.waiting(), node.mesh().notes())).collect();
        panic!("seed {seed}: some claims are never answered: {notes:#?}");
    }
}

#[test]
fn no_address_is_allocated_twice() {
    for_each_seed(runs(), |seed| run_random_faults(seed, false));
}

#[test]
fn no_address_is_allocated_twice_among_nodes_never_forgotten() {
    for_each_seed(runs() / 2, |seed| run_random_faults(seed, true));
}

/// Returns the codes of the notes that a node shows to the user.
pub(crate) fn codes(mesh: &MeshSimulation, node: usize) -> Vec<&'static str> {
    mesh.nodes[node].mesh().notes().iter().map(|note| note.code.as_str()).collect()
}

/// Returns the value of a record as the given node sees it.
pub(crate) fn value(mesh: &MeshSimulation, node: usize, key: &str) -> Option<String> {
    let value = mesh.nodes[node].mesh().records(key).next().map(|(_, value)| value.to_vec());
    value.map(|value| String::from_utf8(value).unwrap())
}

pub(crate) fn put(mesh: &mut MeshSimulation, node: usize, key: &str, value: Option<&str>) {
    mesh.input(node, Input::Put { key: key.into(), value: value.map(Into::into) });
}

#[test]
fn a_write_conflict_after_a_partition_keeps_one_version_and_is_reported() {
    let mut mesh = mesh(5, 1);
    put(&mut mesh, 0, "network/blue", Some("0"));
    mesh.run(SECOND);
    mesh.divide(&[true, true, false, false, false]);
    mesh.run(60 * SECOND);
    put(&mut mesh, 0, "network/blue", Some("1"));
    put(&mut mesh, 0, "network/red", Some("1"));
    put(&mut mesh, 4, "network/blue", Some("4"));
    put(&mut mesh, 4, "network/green", Some("4"));
    mesh.run(SECOND);
    mesh.heal();
    let is_one = |mesh: &MeshSimulation| {
        let names = ["network/blue", "network/green", "network/red"];
        let values = |node: usize| names.map(|name| value(mesh, node, name));
        (0..5).all(|node| values(node) == values(0) && values(node).iter().all(Option::is_some))
    };
    let time = mesh.wait(20 * SECOND, is_one).expect("the mesh converges again");
    assert!(time < 5 * SECOND, "{time:?}");
    assert!((0..5).any(|node| codes(&mesh, node).contains(&"ObjectOverwritten")));
    put(&mut mesh, 2, "network/blue", Some("2"));
    mesh.run(SECOND);
    assert!((0..5).all(|node| codes(&mesh, node).is_empty()), "a new write clears the note");
}

#[test]
fn a_node_that_was_off_for_a_week_does_not_restore_deleted_objects() {
    let mut mesh = mesh(3, 1);
    // A node's own writes are durable, so they survive the power loss.
    put(&mut mesh, 2, "policy/a/b", Some("x"));
    mesh.run(SECOND);
    mesh.lose_power(2);
    put(&mut mesh, 0, "policy/a/b", None);
    put(&mut mesh, 0, "policy/a/c", Some("x"));
    mesh.run(SECOND);
    // Advance the clocks by eight days instead of simulating them. The other nodes then drop the deletion record.
    (0..3).for_each(|node| mesh.skip_days(node, 8));
    mesh.run(700 * SECOND);
    mesh.start(2);
    assert_eq!(value(&mesh, 2, "policy/a/b").as_deref(), Some("x"));
    mesh.run(5 * SECOND);
    assert_eq!([0, 1, 2].map(|node| value(&mesh, node, "policy/a/b")), [None, None, None]);
    assert_eq!(value(&mesh, 2, "policy/a/c").as_deref(), Some("x"));
}

#[test]
fn a_record_with_an_invalid_key_is_not_stored() {
    let mut mesh = mesh(2, 1);
    let longest = format!("policy/{}", "x".repeat(498));
    put(&mut mesh, 0, &longest, Some("x"));
    for key in [format!("{longest}x"), "policy/\n".to_owned(), "policy/\u{e4}".to_owned()] {
        put(&mut mesh, 0, &key, Some("x"));
        assert_eq!(value(&mesh, 0, &key), None, "{key:?}");
    }
    mesh.run(SECOND);
    assert!(value(&mesh, 1, &longest).is_some());
}

#[test]
fn all_members_are_alive_again_after_a_partition() {
    fn pause(mesh: &mut MeshSimulation, max_ms: usize) {
        let ms = mesh.random.below(max_ms);
        mesh.run(Duration::from_millis(ms as u64));
    }
    fn states(mesh: &MeshSimulation) -> Vec<MemberState> {
        let members = mesh.nodes.iter().flat_map(|node| node.mesh().status().members);
        members.map(|member| member.state).collect()
    }
    for_each_seed(10 * runs(), |seed| {
        let mut mesh = mesh(5, seed);
        // The links fail and return one at a time.
        let mut cuts = vec![(0, 2), (0, 3), (0, 4), (1, 2), (1, 3), (1, 4)];
        for (one, other) in &cuts {
            mesh.cut(*one, *other);
            pause(&mut mesh, 200);
        }
        pause(&mut mesh, 16_000);
        while cuts.pop().is_some() {
            mesh.heal();
            cuts.iter().for_each(|(one, other)| mesh.cut(*one, *other));
            pause(&mut mesh, 200);
        }
        let are_alive = |mesh: &MeshSimulation| states(mesh).iter().all(|state| *state == MemberState::Alive);
        assert!(mesh.wait(15 * SECOND, are_alive).is_some(), "seed {seed}: {:?}", states(&mesh));
    });
}

#[test]
fn a_second_machine_with_a_name_that_is_taken_is_refused() {
    let mut mesh = mesh(3, 1);
    let namesake = mesh.join_as("n1");
    mesh.claim(namesake);
    mesh.run(10 * SECOND);
    assert_eq!(codes(&mesh, namesake), ["NameInUse"]);
    assert_eq!((mesh.nodes[namesake].waiting(), mesh.nodes[namesake].is_member()), (1, false));
    assert!(mesh.nodes[1].is_member() && !mesh.nodes[1].reported_events.contains(&NodeEvent::NameTaken));
    // The second machine gets the name when the first one is down.
    mesh.lose_power(1);
    mesh.run(15 * SECOND);
    assert!(mesh.nodes[namesake].is_member() && mesh.nodes[namesake].waiting() == 0);
}

#[test]
fn a_recount_includes_nodes_that_are_not_directly_connected() {
    let mut mesh = mesh(4, 1);
    mesh.cut(0, 2);
    mesh.lose_power(3);
    mesh.run(10 * SECOND);
    mesh.forget(0, 3, false);
    let is_counted = |mesh: &MeshSimulation| {
        [0, 2].into_iter().all(|end| {
            let members = mesh.nodes[end].mesh().status().members;
            let members = members.iter().filter(|member| member.state != MemberState::Forgotten);
            members.map(|member| member.owned).sum::<u16>() == tartan_gossip::NUMBERS
        })
    };
    assert!(!is_counted(&mesh));
    assert!(mesh.wait(20 * SECOND, is_counted).is_some(), "{:?}", codes(&mesh, 0));
}

#[test]
fn a_node_does_not_reclaim_lost_blocks_from_stale_records_of_its_peers() {
    for loses_disk in [false, true] {
        let mut mesh = mesh(3, 1);
        // Claim a second number, because a node keeps its home number even after a power loss.
        mesh.claim(1);
        mesh.run(SECOND);
        let (number, _) = mesh.nodes[1].pods.last_key_value().unwrap();
        let key = format!("block/pods/{number}");
        assert!((0..3).all(|node| value(&mesh, node, &key).is_some()));
        if loses_disk {
            mesh.lose_disk(1, true);
        } else {
            mesh.lose_power(1);
        }
        mesh.start(1);
        let is_withdrawn = |mesh: &MeshSimulation| (0..3).all(|node| value(mesh, node, &key).is_none());
        assert!(mesh.wait(10 * SECOND, is_withdrawn).is_some(), "{loses_disk}");
        mesh.run(5 * SECOND);
        assert!(is_withdrawn(&mesh), "{loses_disk}");
    }
}

#[test]
fn a_forgotten_node_comes_back_and_its_pods_stay() {
    for is_alive in [false, true] {
        let mut mesh = mesh(4, 1);
        let number = *mesh.nodes[3].pods.keys().next().unwrap();
        if !is_alive {
            mesh.kill(3);
            mesh.run(10 * SECOND);
        }
        mesh.forget(0, 3, false);
        let refusal = mesh.nodes[0].reported_events.last().unwrap().clone();
        assert_eq!(matches!(refusal, NodeEvent::Answered(_, Err(Refusal::Alive(_)))), is_alive);
        if is_alive {
            mesh.forget(0, 3, true);
        } else {
            // Wait until gossip about the forgotten node has stopped before restarting it.
            mesh.run(10 * SECOND);
            mesh.start(3);
        }
        mesh.run(3 * SECOND);
        let node = &mesh.nodes[3];
        assert!(node.is_member() && node.pods.get(&number) == Some(&false), "another node owns the number");
        mesh.claim(3);
        mesh.run(40 * SECOND);
        assert_eq!(mesh.nodes[3].waiting(), 0);
        assert_eq!(value(&mesh, 0, &format!("node/{}", mesh.nodes[3].own.node)).as_deref(), Some("n3"));
        check(&mesh, 1);
    }
}

#[test]
fn a_waiting_claim_is_granted_soon_after_another_node_releases_a_number() {
    const TICKET: u64 = 1 << 40;
    let claim = Input::Claim { ticket: TICKET, wanted: 0, below: 4 };
    let is_served = |mesh: &MeshSimulation, node: usize| {
        let mut reported_events = mesh.nodes[node].reported_events.iter();
        reported_events.any(|it| matches!(it, NodeEvent::Answered(TICKET, Ok(Answer::Number(..4)))))
    };
    for leaves in [false, true] {
        let mut mesh = mesh(3, 1);
        if leaves {
            mesh.input(2, claim.clone());
            assert!(mesh.wait(SECOND, |mesh| is_served(mesh, 2)).is_some());
        }
        // The first node claims all remaining numbers of this small pool.
        let most = if leaves { 3 } else { 4 };
        (1..most).for_each(|_| mesh.claim(0));
        assert!(mesh.nodes[0].pods.keys().copied().eq(0..most));
        mesh.input(1, claim.clone());
        // After 40 seconds, the waiting node retries only once a minute.
        mesh.run(40 * SECOND);
        assert!(!is_served(&mesh, 1));
        if leaves {
            mesh.input(2, Input::Leave { ticket: TICKET + 1 });
        } else {
            // Release twice, because the first number is the first node's home number, which it never gives away.
            [0, 0].into_iter().for_each(|node| mesh.release(node));
        }
        assert!(mesh.wait(15 * SECOND, |mesh| is_served(mesh, 1)).is_some(), "{leaves}");
    }
}

#[test]
fn forgetting_a_dead_node_removes_its_records() {
    let mut mesh = mesh(3, 1);
    let key = format!("node/{}", mesh.nodes[2].own.node);
    mesh.lose_power(2);
    mesh.run(10 * SECOND);
    assert!(value(&mesh, 0, &key).is_some(), "the node may return");
    mesh.forget(0, 2, false);
    mesh.run(40 * SECOND);
    assert_eq!([0, 1].map(|node| value(&mesh, node, &key)), [None, None]);
}

#[test]
fn old_records_are_removed_when_a_node_returns_with_an_empty_disk() {
    let mut mesh = mesh(3, 1);
    let key = format!("node/{}", mesh.nodes[2].own.node);
    assert!((0..3).all(|node| value(&mesh, node, &key).is_some()));
    mesh.lose_disk(2, false);
    mesh.start(2);
    let is_gone = |mesh: &MeshSimulation| (0..3).all(|node| value(mesh, node, &key).is_none());
    assert!(mesh.wait(10 * SECOND, is_gone).is_some());
    mesh.run(40 * SECOND);
    assert!(is_gone(&mesh), "the records stay deleted");
    let members = mesh.nodes[0].mesh().status().members;
    assert_eq!(members.iter().filter(|member| member.name.as_str() == "n2").count(), 1);
}

#[test]
fn a_node_detects_that_it_is_isolated() {
    let mut mesh = mesh(3, 1);
    let alone = |mesh: &MeshSimulation| [0, 1, 2].map(|node| mesh.nodes[node].mesh().is_isolated_from_mesh());
    assert_eq!(alone(&mesh), [false; 3]);
    mesh.divide(&[true, false, false]);
    mesh.run(20 * SECOND);
    assert_eq!(alone(&mesh), [true, false, false]);
    mesh.heal();
    assert!(mesh.wait(20 * SECOND, |mesh| alone(mesh) == [false; 3]).is_some());
}

#[test]
fn claims_succeed_after_a_power_cut_once_the_missing_node_is_forgotten() {
    let mut mesh = mesh(5, 1);
    (0..5).for_each(|node| mesh.lose_power(node));
    (0..4).for_each(|node| mesh.start(node));
    let has_all = |mesh: &MeshSimulation| mesh.nodes[..4].iter().all(|node| node.waiting() == 0);
    (0..4).for_each(|node| mesh.claim(node));
    assert!(mesh.wait(5 * SECOND, has_all).is_some(), "each has its home number");
    mesh.forget(0, 4, false);
    (0..4).for_each(|node| mesh.claim(node));
    assert!(mesh.wait(120 * SECOND, has_all).is_some(), "{:?}", codes(&mesh, 0));
    assert!(mesh.nodes[..4].iter().all(MeshNode::is_member));
    check(&mesh, 1);
}

#[test]
fn an_address_is_lent_and_given_back() {
    let mut mesh = mesh(3, 1);
    let number = *mesh.nodes[1].pods.keys().next().unwrap();
    let (network, address): (NetworkName, _) = ("pods".parse().unwrap(), "10.32.0.9".parse().unwrap());
    let borrow = |ticket| Input::Borrow { ticket, number, network: network.clone(), address };
    for (ticket, is_granted) in [(1 << 40, false), (1 << 41, true)] {
        mesh.input(2, borrow(ticket));
        mesh.run(SECOND / 10);
        let Some(NodeEvent::LoanAsked(loan)) = mesh.nodes[1].reported_events.last().cloned() else {
            panic!("the owner was not asked")
        };
        mesh.input(1, Input::Lend { loan, is_granted });
        mesh.run(SECOND / 10);
        let Some(NodeEvent::Answered(of, answer)) = mesh.nodes[2].reported_events.last() else {
            panic!("there is no answer")
        };
        assert_eq!((*of, answer == &Ok(Answer::Done)), (ticket, is_granted));
    }
    // The borrower never used the lent address, so the loan ends.
    let ended = NodeEvent::LoanEnded(address);
    let is_back = |mesh: &MeshSimulation| mesh.nodes[1].reported_events.contains(&ended);
    assert!(mesh.wait(90 * SECOND, is_back).is_some());
    mesh.nodes[1].reported_events.clear();
    mesh.input(2, borrow(1 << 42));
    mesh.run(SECOND / 10);
    let Some(NodeEvent::LoanAsked(loan)) = mesh.nodes[1].reported_events.last().cloned() else {
        panic!("the owner was not asked")
    };
    mesh.input(1, Input::Lend { loan, is_granted: true });
    mesh.run(SECOND / 10);
    // After a restart, the owner's agent is notified of the loan again, and later of its end.
    mesh.kill(1);
    mesh.start(1);
    assert!(matches!(mesh.nodes[1].reported_events.last(), Some(NodeEvent::LoanAsked(_))));
    mesh.input(2, Input::Return { number, network, address });
    mesh.run(12 * SECOND);
    assert!(is_back(&mesh));
}

#[test]
fn an_address_that_two_nodes_ask_for_at_once_is_lent_to_one() {
    let mut mesh = mesh(4, 1);
    let number = *mesh.nodes[1].pods.keys().next().unwrap();
    let (network, address): (NetworkName, _) = ("pods".parse().unwrap(), "10.32.0.9".parse().unwrap());
    for node in [2, 3] {
        mesh.input(node, Input::Borrow { ticket: 1 << 40, number, network: network.clone(), address });
    }
    mesh.run(SECOND / 10);
    let loan = |happening: &NodeEvent| match happening {
        NodeEvent::LoanAsked(loan) => Some(*loan),
        _ => None,
    };
    let loans: Vec<u64> = mesh.nodes[1].reported_events.iter().filter_map(loan).collect();
    assert_eq!(loans.len(), 2);
    loans.into_iter().for_each(|loan| mesh.input(1, Input::Lend { loan, is_granted: true }));
    mesh.run(SECOND / 10);
    let answer = NodeEvent::Answered(1 << 40, Ok(Answer::Done));
    let having = [2, 3].into_iter().filter(|node| mesh.nodes[*node].reported_events.contains(&answer));
    assert_eq!(having.count(), 1);
}

#[test]
fn a_barrier_ends_when_every_living_member_has_the_objects() {
    let mut mesh = mesh(5, 1);
    mesh.cut(0, 4);
    put(&mut mesh, 0, "network/blue", Some("0"));
    mesh.input(0, Input::Barrier { ticket: 1 << 40 });
    mesh.run(3 * SECOND);
    let answer = NodeEvent::Answered(1 << 40, Ok(Answer::Done));
    assert!(mesh.nodes[0].reported_events.contains(&answer));
    assert!((0..5).all(|node| value(&mesh, node, "network/blue").is_some()));
}

#[test]
fn a_node_that_leaves_is_no_member_and_its_numbers_come_back() {
    let mut mesh = mesh(3, 1);
    mesh.input(2, Input::Leave { ticket: 1 << 40 });
    mesh.run(SECOND);
    assert!(mesh.nodes[2].reported_events.contains(&NodeEvent::Answered(1 << 40, Ok(Answer::Done))));
    let members = mesh.nodes[0].mesh().status().members;
    let left = members.iter().find(|member| member.name.as_str() == "n2").unwrap();
    assert_eq!(left.state, MemberState::Forgotten);
}

#[test]
fn a_large_mesh_has_low_traffic_per_node_and_fast_joins() {
    let [few, many] = [10, many()].map(Cost::of);
    // Twice the traffic is a strict limit: the logarithm of the node count more than doubles.
    assert!(many.bytes < 2 * few.bytes, "{} bytes a second with 10 nodes, {}", few.bytes, many.bytes);
    assert!(many.joining < 5 * SECOND, "{:?}", many.joining);
}
