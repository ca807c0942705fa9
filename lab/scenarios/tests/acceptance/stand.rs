//! The lab that the acceptance checks share: three dual-stack nodes with one pod each.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use tartan_scenarios::{Lab, Run, holds_within};

/// Maximum time to repair damage: five times the target.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

/// The shared lab. Each acceptance check must leave it in its original state.
pub(crate) struct TestBed {
    pub(crate) lab: Lab,
}

impl TestBed {
    pub(crate) fn up() -> TestBed {
        let args = ["--store", "etcd", "--nodes", "3", "--pods", "1", "--family", "dual"];
        TestBed { lab: Lab::up("t-accept", &args) }
    }

    /// Asserts that all pods reach each other, all agents are healthy, and no agent has pending changes.
    pub(crate) fn is_whole(&self, after: &str) {
        let full = self.lab.full_within(REPAIR_TIMEOUT);
        if full.is_none() {
            let nodes = ["n1", "n2", "n3"].map(|node| {
                ["status", "ipam", "routes"].map(|verb| self.lab.verb(node, &[verb]).stdout).join("\n")
            });
            panic!(
                "after {after}:\n{}\n{}",
                self.lab.lab(&["matrix"]).stdout + &self.lab.lab(&["status"]).stdout,
                nodes.join("\n")
            );
        }
        self.lab.wait_until_healthy(&["n1", "n2", "n3"]);
        for node in ["n1", "n2", "n3"] {
            let rests = || self.lab.ask(node, &["plan"])["steps"].as_array().is_some_and(Vec::is_empty);
            assert!(holds_within(REPAIR_TIMEOUT, rests), "after {after} {node} has pending changes");
        }
    }

    /// Runs a command on a node and returns its output. `command` is split at spaces.
    pub(crate) fn node(&self, node: &str, command: &str) -> String {
        self.lab.on_node(node, &command.split(' ').collect::<Vec<_>>())
    }

    /// Runs a command in a pod. The command is allowed to fail.
    pub(crate) fn pod(&self, pod: &str, command: &str) -> Run {
        let words: Vec<&str> = command.split(' ').collect();
        self.lab.lab(&[&["exec", pod, "--"], words.as_slice()].concat())
    }

    /// Adds a fault. `fault` holds the arguments of `fault add`, separated by spaces.
    pub(crate) fn fault(&self, fault: &str) {
        let words: Vec<&str> = fault.split(' ').collect();
        self.lab.lab(&[&["fault", "add"], words.as_slice()].concat()).ok();
    }

    /// Removes all faults, and restarts the agents that were stopped or killed.
    pub(crate) fn heal(&self) {
        self.lab.lab(&["fault", "clear"]).ok();
    }

    /// Returns a node's address blocks, sorted, as its own agent reports them.
    pub(crate) fn blocks(&self, node: &str) -> Vec<String> {
        let mut blocks = self.lab.blocks(node, node);
        blocks.sort();
        blocks
    }

    /// Returns the addresses of a pod in the namespace `default`.
    pub(crate) fn addresses(&self, pod: &str) -> Vec<IpAddr> {
        self.lab.addresses(&format!("default/{pod}"))
    }

    /// Waits until `holds` returns true, and returns the elapsed time as text. Panics after `REPAIR_TIMEOUT`.
    pub(crate) fn until(&self, what: &str, holds: impl FnMut() -> bool) -> String {
        let start = Instant::now();
        assert!(holds_within(REPAIR_TIMEOUT, holds), "not within {REPAIR_TIMEOUT:?}: {what}");
        format!("{} ms", start.elapsed().as_millis())
    }

    /// Makes a node leave the cluster, and removes it from the lab.
    pub(crate) fn leave(&self, node: &str) {
        self.lab.verb(node, &["node", "leave"]).ok();
        self.lab.lab(&["node", "rm", node]).ok();
    }
}
