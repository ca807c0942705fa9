//! Tests with two nodes and two paths between them: how each node detects a faulty path, and when it uses that path again.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tartan_model::{Family, IfName, NodeId, Path, PathFault};
use tartan_probe::{Engine, Moment, PathSet, Probe, ProbeTarget, Reply, decode, encode};

const STEP: Duration = Duration::from_millis(10);

/// The simulated condition of the VXLAN path in one direction. The sleeve always works.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wire {
    Whole,
    Cut,
    Narrow,
}

struct Node {
    engine: Engine,
    address: IpAddr,
    /// The condition of the VXLAN path from this node to the other node.
    wire: Wire,
    fault: Option<PathFault>,
    changes: Vec<(Moment, Option<PathFault>)>,
}

struct Pair {
    nodes: [Node; 2],
    now: Moment,
    nonce: u64,
}

impl Node {
    fn new(number: u8) -> Node {
        let address = IpAddr::V4(Ipv4Addr::new(10, 244, number, 0));
        Node { engine: Engine::new(), address, wire: Wire::Whole, fault: None, changes: Vec::new() }
    }

    /// Returns the path that this node's traffic currently uses.
    fn path(&self) -> Path {
        if self.fault.is_some() { Path::Sleeve } else { Path::Vxlan }
    }

    /// Sets the probe targets: the path in use and, while that path is the sleeve, also VXLAN through its device.
    fn set_targets(&mut self, other: IpAddr, now: Moment) {
        let target = |path, device: Option<IfName>| ProbeTarget {
            vxlan: None,
            network: "default".parse().unwrap(),
            path,
            local: self.address,
            remote: other,
            full: 1450.try_into().unwrap(),
            device,
            underlay: None,
        };
        let mut targets = vec![target(self.path(), None)];
        if self.path() == Path::Sleeve {
            targets.push(target(Path::Vxlan, "tartan.1".parse().ok()));
        }
        self.engine.set(NodeId::from_bytes([1; 16]), targets, now);
    }

    fn passes(&self, path: Path, is_large: bool) -> bool {
        path == Path::Sleeve || self.wire == Wire::Whole || self.wire == Wire::Narrow && !is_large
    }
}

impl Pair {
    fn new() -> Pair {
        let mut pair = Pair { nodes: [1, 2].map(Node::new), now: Moment::ZERO, nonce: 0 };
        pair.set_targets(0);
        pair.set_targets(1);
        pair.run(5);
        assert_eq!(pair.faults(), [None, None]);
        pair
    }

    fn set_targets(&mut self, at: usize) {
        let (other, now) = (self.nodes[1 - at].address, self.now);
        self.nodes[at].set_targets(other, now);
    }

    fn faults(&self) -> [Option<PathFault>; 2] {
        [self.nodes[0].fault, self.nodes[1].fault]
    }

    fn run(&mut self, seconds: u64) {
        self.run_until(seconds, |_| false);
    }

    /// Runs the simulation until `holds` returns true, and returns the elapsed time. Returns `None` if `seconds` elapse first.
    fn run_until(&mut self, seconds: u64, holds: impl Fn(&Pair) -> bool) -> Option<Duration> {
        let start = self.now;
        while self.now < start + Duration::from_secs(seconds) {
            self.now += STEP;
            (0..2).for_each(|at| self.tick(at));
            if holds(self) {
                return Some(self.now - start);
            }
        }
        None
    }

    fn tick(&mut self, at: usize) {
        let now = self.now;
        if self.nodes[at].engine.due().is_some_and(|due| due <= now) {
            let nonce = &mut self.nonce;
            let probes = self.nodes[at].engine.tick(now, &mut || {
                *nonce += 1;
                *nonce
            });
            probes.iter().for_each(|probe| self.carry(at, probe));
        }
        for change in self.nodes[at].engine.take_path_changes() {
            assert_eq!(change.path, Path::Vxlan);
            self.nodes[at].fault = change.fault;
            self.nodes[at].changes.push((now, change.fault));
            self.set_targets(at);
        }
    }

    /// Delivers a probe to the other node, whose kernel replies over the path that that node currently uses.
    fn carry(&mut self, at: usize, probe: &Probe) {
        let is_large = probe.length.is_some();
        let path = if probe.device.is_some() { Path::Vxlan } else { self.nodes[at].path() };
        if !self.nodes[at].passes(path, is_large) {
            return;
        }
        let (from, now) = (self.nodes[at].address, self.now);
        let other = &mut self.nodes[1 - at];
        other.engine.heard(from, &decode(Family::Ipv4, &encode(probe, 0)).unwrap(), now);
        if other.passes(other.path(), is_large) {
            let reply = Reply { from: other.address, nonce: probe.nonce };
            self.nodes[at].engine.answered(reply, now);
        }
    }
}

#[test]
fn both_nodes_abandon_a_path_that_loses_packets_in_one_direction() {
    for (there, back) in [(Wire::Cut, Wire::Cut), (Wire::Cut, Wire::Whole), (Wire::Whole, Wire::Cut)] {
        let mut pair = Pair::new();
        (pair.nodes[0].wire, pair.nodes[1].wire) = (there, back);
        let left = pair.run_until(3, |pair| pair.faults().iter().all(Option::is_some));
        assert!(left.is_some(), "{there:?} {back:?}: {:?}", pair.faults());
        pair.run(60);
        assert!(pair.faults().iter().all(Option::is_some), "{there:?} {back:?}: {:?}", pair.faults());
        assert!(
            pair.nodes.iter().all(|node| node.changes.len() < 4),
            "no node may return to the faulty path"
        );

        pair.nodes.iter_mut().for_each(|node| node.wire = Wire::Whole);
        let back = pair.run_until(6, |pair| pair.faults() == [None, None]);
        assert!(back.is_some(), "{:?}", pair.faults());
    }
}

#[test]
fn a_path_that_loses_large_packets_is_abandoned() {
    let mut pair = Pair::new();
    pair.nodes[1].wire = Wire::Narrow;
    let traffic = pair.now + Duration::from_secs(1);
    pair.nodes[1].engine.used(NodeId::from_bytes([1; 16]), traffic, traffic);
    let left = pair.run_until(3, |pair| pair.faults().iter().all(Option::is_some));
    assert!(left.is_some(), "{:?}", pair.faults());
    assert!(pair.faults().contains(&Some(PathFault::LargePacketsLost)), "{:?}", pair.faults());
}

#[test]
fn hold_time_grows_when_a_path_fails_repeatedly() {
    let mut pair = Pair::new();
    let mut times = Vec::new();
    for _ in 0..4 {
        pair.nodes[0].wire = Wire::Cut;
        pair.run_until(10, |pair| pair.faults().iter().all(Option::is_some)).unwrap();
        pair.nodes[0].wire = Wire::Whole;
        times.push(pair.run_until(100, |pair| pair.faults() == [None, None]).unwrap());
    }
    assert!(times[0] < Duration::from_secs(5), "{times:?}");
    assert!(times.is_sorted_by(|a, b| a < b) && times[3] > Duration::from_secs(60), "{times:?}");
}

#[test]
fn removing_a_peer_clears_its_path_faults() {
    let mut pair = Pair::new();
    pair.nodes[0].wire = Wire::Cut;
    pair.run_until(10, |pair| pair.faults().iter().all(Option::is_some)).unwrap();
    let now = pair.now;
    let engine = &mut pair.nodes[0].engine;
    engine.set(NodeId::from_bytes([1; 16]), Vec::new(), now);
    let change = engine.take_path_changes().pop().unwrap();
    assert_eq!((change.path, change.fault), (Path::Vxlan, None));
}

#[test]
fn a_restored_fault_lasts_until_the_path_passes_probes() {
    let mut pair = Pair::new();
    let (other, now) = (pair.nodes[1].address, pair.now);
    let node = &mut pair.nodes[0];
    (node.engine, node.fault) = (Engine::new(), Some(PathFault::NoAnswer));
    node.engine.remember(NodeId::from_bytes([1; 16]), Path::Vxlan, PathFault::NoAnswer);
    node.set_targets(other, now);
    assert!(node.engine.take_path_changes().is_empty());
    let back = pair.run_until(5, |pair| pair.faults() == [None, None]).unwrap();
    assert!(back > Duration::from_secs(1), "{back:?}");
}

#[test]
fn a_path_set_contains_exactly_its_members() {
    let set = PathSet::from_iter([Path::Direct, Path::Sleeve]);
    assert_eq!(PathSet::from_bits(set.bits()), set);
    assert_eq!([Path::Direct, Path::Vxlan, Path::Sleeve].map(|path| set.contains(path)), [true, false, true]);
}
