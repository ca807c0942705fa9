//! Tests of how many store writes health reporting causes. `TARTAN_HEALTH_AGENTS` sets the size of the larger cluster.

use std::env;

use tartan_dataplane::{Link, LinkKind};
use tartan_decide::PathState;
use tartan_model::{HealthState, IfName, Mac, Mtu, NodeId, PathFault, SleeveEnd};
use tartan_sim::{Simulation, TestAgent};
use tartand::tunnel::{PeerStatus, TunnelEvent, TunnelStatus};

const NETWORK: &str = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
    spec: {pools: [{cidr: 10.64.0.0/13, blockSize: 24}], paths: [sleeve, relay, vxlan]}}";

/// The number of nodes that fail together.
const RACK: usize = 40;

fn many() -> u16 {
    env::var("TARTAN_HEALTH_AGENTS").map_or(60, |text| text.parse().expect("a number"))
}

fn start(agents: u16) -> Simulation {
    let mut simulation = Simulation::start(agents, 7);
    simulation.cluster.apply(NETWORK);
    for agent in &mut simulation.agents {
        agent.kernel.add_link(Link {
            name: IfName::SLEEVE,
            kind: LinkKind::Tun,
            mac: Mac::from_bytes([0; 6]),
            mtu: Mtu::ETHERNET,
            up: true,
            master: None,
            hairpin_nat: false,
            in_segment: false,
            gso_max_size: None,
            alias: Box::default(),
            peer: None,
        });
        let end = Some(SleeveEnd { port: SleeveEnd::PORT, key: None });
        agent.report_tunnel(TunnelEvent::Status(TunnelStatus { end, ..TunnelStatus::default() }));
    }
    simulation.wait(30);
    simulation
}

/// Returns the number of writes to the store in the next minute.
fn writes_in_a_minute(simulation: &mut Simulation) -> usize {
    let before = simulation.cluster.traffic().commands;
    simulation.wait(60);
    simulation.cluster.traffic().commands - before
}

#[test]
fn health_is_written_only_when_it_changes_and_once_for_each_node_that_notices() {
    for agents in [40, many()] {
        let mut simulation = start(agents);
        assert_eq!(simulation.agents[1].status().state, HealthState::Healthy);
        assert_eq!(writes_in_a_minute(&mut simulation), 0, "{agents} idle agents");

        let (dead, others) = simulation.agents.split_first_mut().unwrap();
        dead.kill();
        let path = PathState { fault: Some(PathFault::NoAnswer), mtu: None };
        for agent in others {
            agent.report_tunnel(TunnelEvent::Peer(dead.id(), PeerStatus { path, ..PeerStatus::default() }));
        }
        assert_eq!(writes_in_a_minute(&mut simulation), usize::from(agents) - 1, "one of {agents} is down");
        assert_eq!(simulation.agents[1].status().state, HealthState::Degraded);
        assert_eq!(writes_in_a_minute(&mut simulation), 0, "one of {agents} stays down");
    }
}

#[test]
fn a_failed_rack_causes_no_write_that_all_agents_receive() {
    let agents = many();
    let mut simulation = start(agents);
    let before = simulation.cluster.broadcasts();
    let (dead, others) = simulation.agents.split_at_mut(RACK);
    dead.iter_mut().for_each(TestAgent::kill);
    let (dead, observer): (Vec<NodeId>, _) = (dead.iter().map(TestAgent::id).collect(), others[1].id());
    // Agents probe idle peers in turn, so they find the failed nodes a few at a time.
    let mut report = |fault, state| {
        for some in dead.chunks(5) {
            for agent in &mut simulation.agents[RACK..] {
                for peer in some {
                    let path = PathState { fault, mtu: None };
                    agent.report_tunnel(TunnelEvent::Peer(
                        *peer,
                        PeerStatus { path, ..PeerStatus::default() },
                    ));
                }
            }
            simulation.wait(5);
        }
        simulation.wait(30);
        let rows = simulation.agents[RACK].nodes();
        let row = |node: &NodeId| rows.iter().find(|row| row.id == *node).unwrap();
        assert!(dead.iter().map(row).all(|row| !row.alive && row.state == HealthState::Unknown));
        assert_eq!(row(&observer).state, state, "{:?}", row(&observer).conditions);
        assert_eq!(simulation.cluster.broadcasts(), before, "{RACK} of {agents} nodes, fault {fault:?}");
    };
    report(Some(PathFault::NoAnswer), HealthState::Degraded);
    report(None, HealthState::Healthy);
}
