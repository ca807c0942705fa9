//! What publishing health costs the store. `TARTAN_HEALTH_AGENTS` sets the size of the larger cluster.

use std::env;

use tartan_dataplane::{Link, LinkKind};
use tartan_decide::PathState;
use tartan_model::{HealthState, IfName, Mac, Mtu, PathFault, SleeveEnd};
use tartan_sim::Simulation;
use tartand::tunnel::{PeerStatus, TunnelEvent, TunnelStatus};

const NETWORK: &str = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
    spec: {pools: [{cidr: 10.64.0.0/13, blockSize: 24}], paths: [sleeve, vxlan]}}";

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
    let many = env::var("TARTAN_HEALTH_AGENTS").map_or(60, |text| text.parse().expect("a number"));
    for agents in [10, many] {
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
