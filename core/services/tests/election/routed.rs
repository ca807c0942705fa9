//! Runs the election among nodes that exchange only echo requests and replies.

use std::collections::BTreeMap;
use std::time::Duration;

use tartan_model::{Name, NodeId};
use tartan_services::election::{Ballot, RoutedElection, Seat, Seats, TICK};

struct Node {
    agent: Option<RoutedElection>,
    is_connected: bool,
    /// The holders that the last agent knew.
    saved: BTreeMap<Name, NodeId>,
}

/// A cluster with one seat.
struct Net {
    nodes: Vec<Node>,
    candidates: Vec<usize>,
    max_absence: Option<Duration>,
    /// The nodes that cannot reach each other.
    partitioned: Vec<usize>,
    revision: u32,
    now: Duration,
    requests: usize,
}

fn id(node: usize) -> NodeId {
    NodeId::from_bytes([node as u8 + 1; 16])
}

fn name() -> Name {
    "payments".parse().unwrap()
}

impl Net {
    /// Starts a cluster whose first three nodes are candidates, and returns it with the holder.
    fn settled(size: usize, max_absence: Option<Duration>) -> (Net, usize) {
        let node = |_| Node { agent: None, is_connected: true, saved: BTreeMap::new() };
        let nodes = (0..size).map(node).collect();
        let mut net = Net {
            nodes,
            candidates: vec![0, 1, 2],
            max_absence,
            partitioned: Vec::new(),
            revision: 0,
            now: Duration::ZERO,
            requests: 0,
        };
        (0..size).for_each(|node| net.start(node));
        net.run(8.0);
        let holder = net.agreed().unwrap();
        (net, holder)
    }

    fn inputs(&self, node: usize) -> Seats {
        let names: Vec<String> = self.candidates.iter().map(|node| format!("n{node}")).collect();
        let candidates = self.candidates.iter().zip(&names).map(|(node, name)| (id(*node), name.as_str()));
        let mut ballot = Ballot::new(Seat::key(&name()), id(node), candidates.collect());
        ballot.revision = self.revision;
        let seats = BTreeMap::from([(name(), Seat { ballot, max_absence: self.max_absence })]);
        let peers = (0..self.nodes.len()).filter(|other| *other != node).map(id).collect();
        Seats { own: id(node), seats, peers, is_current: true }
    }

    fn start(&mut self, node: usize) {
        self.nodes[node].agent =
            Some(RoutedElection::new(self.inputs(node), &self.nodes[node].saved, self.now));
    }

    fn apply_changes(&mut self) {
        for node in 0..self.nodes.len() {
            let inputs = self.inputs(node);
            if let Some(agent) = &mut self.nodes[node].agent {
                agent.set_inputs(inputs, self.now);
            }
        }
    }

    fn run(&mut self, seconds: f64) {
        let end = self.now + Duration::from_secs_f64(seconds);
        while self.now < end {
            self.now += TICK;
            (0..self.nodes.len()).for_each(|node| self.step(node));
        }
    }

    fn step(&mut self, from: usize) {
        let node = &mut self.nodes[from];
        let Some(agent) = &mut node.agent else { return };
        let requests = agent.poll(self.now);
        node.saved = agent.elected().clone();
        self.requests += requests.len();
        for (to, payload) in requests {
            let to = usize::from(to.bytes()[0]) - 1;
            let is_partitioned = self.partitioned.contains(&from) && self.partitioned.contains(&to);
            if is_partitioned || !self.nodes[from].is_connected || !self.nodes[to].is_connected {
                continue;
            }
            if let Some(agent) = &mut self.nodes[to].agent {
                agent.receive_request(id(from), &payload, self.now);
            }
            self.nodes[from].agent.as_mut().unwrap().receive_reply(id(to), &payload, self.now);
        }
    }

    /// Returns the holder, if all connected nodes with an agent know the same one.
    fn agreed(&self) -> Option<usize> {
        let agents =
            self.nodes.iter().filter(|node| node.is_connected).filter_map(|node| node.agent.as_ref());
        let views: Vec<Option<&NodeId>> = agents.map(|agent| agent.elected().get(&name())).collect();
        (0..self.nodes.len()).find(|node| views.iter().all(|view| *view == Some(&id(*node))))
    }

    #[track_caller]
    fn assert_stays(&mut self, holder: usize, seconds: u32) {
        for _ in 0..seconds * 10 {
            self.run(0.1);
            assert_eq!(self.agreed(), Some(holder), "at {:?}", self.now);
        }
    }

    #[track_caller]
    fn successor_of(&self, holder: usize) -> usize {
        let successor = self.agreed().unwrap();
        assert!(successor != holder && self.candidates.contains(&successor), "{successor} follows {holder}");
        successor
    }
}

#[test]
fn all_nodes_learn_a_disconnected_holders_successor_which_then_stays() {
    for size in [4, 100] {
        let (mut net, holder) = Net::settled(size, None);
        net.nodes[holder].is_connected = false;
        net.run(1.6);
        let successor = net.successor_of(holder);
        net.run(5.0);
        net.nodes[holder].is_connected = true;
        net.run(3.0);
        net.assert_stays(successor, 20);
    }
}

#[test]
fn a_follower_reports_holders_that_cannot_reach_each_other() {
    let conflicts = |net: &Net| net.nodes[3].agent.as_ref().unwrap().lasting_conflicts();
    for size in [4, 100] {
        let (mut net, holder) = Net::settled(size, None);
        net.partitioned = vec![0, 1, 2];
        net.run(2.0);
        assert_eq!(conflicts(&net), BTreeMap::new());
        net.run(8.0);
        assert!(conflicts(&net)[&name()].contains(&id(holder)));
        net.partitioned.clear();
        net.run(3.0);
        assert_eq!(conflicts(&net), BTreeMap::new());
    }
}

#[test]
fn a_candidate_that_was_cut_off_does_not_take_the_seat() {
    let (mut net, holder) = Net::settled(4, None);
    for standby in (0..3).filter(|node| *node != holder) {
        net.nodes[standby].is_connected = false;
        net.assert_stays(holder, 5);
        net.nodes[standby].is_connected = true;
        net.run(3.0);
        net.assert_stays(holder, 6);
    }
}

#[test]
fn restarts_of_agents_change_nothing() {
    let (mut net, holder) = Net::settled(4, None);
    for node in 0..4 {
        net.nodes[node].agent = None;
        net.assert_stays(holder, 15);
        net.start(node);
        net.assert_stays(holder, 5);
    }
}

#[test]
fn a_holder_without_an_agent_is_replaced_once_it_misses_a_change() {
    let (mut net, holder) = Net::settled(4, None);
    net.nodes[holder].agent = None;
    net.assert_stays(holder, 5);
    net.revision += 1;
    net.apply_changes();
    net.run(9.0);
    let successor = net.successor_of(holder);
    net.run(10.0);
    net.start(holder);
    net.run(2.0);
    net.assert_stays(successor, 10);
}

#[test]
fn a_seat_that_needs_an_agent_moves_when_it_stops() {
    let (mut net, holder) = Net::settled(4, Some(Duration::ZERO));
    net.nodes[holder].agent = None;
    net.run(1.6);
    let successor = net.successor_of(holder);
    net.assert_stays(successor, 10);
}

#[test]
fn a_seat_moves_after_the_longest_absence_of_its_agent() {
    let (mut net, holder) = Net::settled(4, Some(Duration::from_secs(20)));
    net.nodes[holder].agent = None;
    net.assert_stays(holder, 18);
    net.run(5.0);
    let successor = net.successor_of(holder);
    net.assert_stays(successor, 10);
}

#[test]
fn a_rebooted_holder_and_a_former_candidate_are_replaced() {
    let (mut net, holder) = Net::settled(4, None);
    net.nodes[holder].saved.clear();
    net.start(holder);
    net.run(2.0);
    let holder = net.agreed().unwrap();
    net.candidates.retain(|node| *node != holder);
    net.apply_changes();
    net.run(4.0);
    net.successor_of(holder);
    net.candidates.clear();
    net.apply_changes();
    net.run(1.0);
    assert!(net.nodes.iter().all(|node| node.saved.is_empty()));
}

#[test]
fn the_idle_traffic_does_not_grow_with_the_cluster() {
    let rates = [50, 200].map(|size| {
        let (mut net, holder) = Net::settled(size, None);
        net.requests = 0;
        net.assert_stays(holder, 10);
        net.requests / 10
    });
    assert!(rates.iter().all(|rate| *rate < 250), "{rates:?} requests a second");
}

#[test]
fn beacons_count_whatever_the_first_byte_of_the_senders_id() {
    for holder in 1..usize::from(u8::MAX) {
        let inputs = |node: usize, peer: usize| {
            let ballot = Ballot::new(Seat::key(&name()), id(node), [(id(holder), "holder")].into());
            let seats = BTreeMap::from([(name(), Seat { ballot, max_absence: None })]);
            Seats { own: id(node), seats, peers: vec![id(peer)], is_current: true }
        };
        let [mut candidate, mut follower] = [inputs(holder, 0), inputs(0, holder)]
            .map(|inputs| RoutedElection::new(inputs, &BTreeMap::new(), Duration::ZERO));
        for now in (1..=160).map(|tick| TICK * tick) {
            for (_, payload) in candidate.poll(now) {
                follower.receive_request(id(holder), &payload, now);
                candidate.receive_reply(id(0), &payload, now);
            }
            follower.poll(now);
        }
        assert_eq!(follower.elected().get(&name()), Some(&id(holder)));
    }
}
