//! Tests with hundreds of simulated agents in one cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_api::rpc::Leave;
use tartan_dataplane::{Row, Rows};
use tartan_model::Cidr;
use tartan_sim::{Simulation, TestAgent, Traffic};
use tartan_store::EntryKey;

const SEED: u64 = 7;
/// A network with 512 blocks, so that agents that choose a block at the same time sometimes collide.
const NETWORK: &str = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
    spec: {pools: [{cidr: 10.64.0.0/15, blockSize: 24}]}}";

fn start(count: u16) -> Simulation {
    let mut simulation = Simulation::start(count, SEED);
    simulation.cluster.apply(NETWORK);
    simulation.settle();
    simulation
}

/// Returns the destinations of the node's routes that have an outgoing link.
fn reached(rows: &Rows) -> BTreeSet<Cidr> {
    let routes = rows.iter().filter_map(|row| match row {
        Row::Route(route) if route.links().next().is_some() => Some(route.dst),
        _ => None,
    });
    routes.collect()
}

/// Asserts that each node has one block, and that every running agent's kernel has routes to the blocks of all nodes.
#[track_caller]
fn assert_all_reach_all(simulation: &Simulation) {
    let cluster = &simulation.cluster;
    let nodes = simulation.agents.iter().map(TestAgent::id).filter(|id| cluster.has(&EntryKey::Node(*id)));
    let blocks: BTreeMap<_, _> = nodes.map(|id| (id, cluster.blocks_of(&id))).collect();
    assert!(blocks.values().all(|blocks| blocks.len() == 1), "each node has one block");
    let expected: BTreeSet<Cidr> = blocks.into_values().flatten().collect();
    for agent in simulation.agents.iter().filter(|agent| agent.is_running()) {
        assert_eq!(reached(&agent.kernel.rows()), expected, "node {}", agent.id());
    }
}

/// Adds a pod to every node, and returns the pods' addresses.
fn add_everywhere(simulation: &mut Simulation, pod: &str) -> Vec<IpAddr> {
    let answers: Vec<_> = simulation.agents.iter_mut().map(|agent| agent.add(pod)).collect();
    simulation.settle();
    answers.into_iter().map(|added| added.ok().ips[0].address.address()).collect()
}

/// Returns the expected store traffic of a barrier: one event and one command per agent, at any cluster size.
fn cost_of_barrier(agents: usize) -> Traffic {
    Traffic { events: agents, commands: agents }
}

/// Runs a barrier until all agents have acknowledged it, and returns the store traffic that this caused.
fn barrier(simulation: &mut Simulation) -> Traffic {
    let before = simulation.cluster.traffic();
    let barrier = simulation.cluster.begin_barrier();
    simulation.settle();
    let answers = simulation.cluster.answers(&barrier);
    assert_eq!(answers.keys().copied().collect::<Vec<_>>(), simulation.running());
    assert!(answers.values().all(|ack| ack.reasons.is_empty()));
    let after = simulation.cluster.traffic();
    Traffic { events: after.events - before.events, commands: after.commands - before.commands }
}

#[test]
fn two_hundred_nodes_reach_each_other_through_an_outage_and_a_departure() {
    let mut simulation = start(200);
    let mut addresses = add_everywhere(&mut simulation, "web");
    addresses.extend(add_everywhere(&mut simulation, "db"));
    assert_eq!(addresses.iter().collect::<BTreeSet<_>>().len(), 400, "all addresses are unique");
    assert_all_reach_all(&simulation);
    assert_eq!(barrier(&mut simulation), cost_of_barrier(200));

    simulation.cluster.fail("the disk is full");
    simulation.settle();
    simulation.agents.iter_mut().step_by(20).for_each(TestAgent::restart);
    simulation.settle();
    assert_all_reach_all(&simulation);
    simulation.cluster.recover();
    simulation.settle();
    assert_all_reach_all(&simulation);

    let left = simulation.agents[4].leave(Leave { force: true, ..Leave::default() });
    simulation.settle();
    assert_eq!(left.ok().blocks.len(), 1);
    assert_eq!(simulation.running().len(), 199);
    assert_all_reach_all(&simulation);
}

#[test]
fn the_cost_of_a_barrier_grows_linearly_with_the_number_of_agents() {
    assert_eq!(barrier(&mut start(50)), cost_of_barrier(50));
    assert_eq!(barrier(&mut start(100)), cost_of_barrier(100));
}
