//! [`Lab`] methods that stop, start, wait for and query the lab's agents.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use tartan_netlab::names::{LabName, LabNode};
use tartan_netlab::programs::Programs;
use tartan_netlab::{agent, machine};

use crate::{Lab, Run, holds_within};

/// Maximum time for an agent to answer or become healthy.
const AGENT_TIMEOUT: Duration = Duration::from_secs(30);

impl Lab {
    /// Sends a signal to a node's agent, and waits until the agent has exited.
    #[track_caller]
    pub fn end_agent(&self, node: &str, signal: Signal) {
        let (lab, node) = self.names(node);
        agent::end(&lab, &node, signal).expect("the agent should exit");
    }

    /// Gives the node's machine identity to an agent command, for tests that start the agent themselves.
    pub fn identify(&self, node: &str, agent: &mut Command) {
        let (lab, node) = self.names(node);
        machine::identify(&lab, &node, agent);
    }

    /// Starts a node's agent and waits until it answers, whether it is healthy or not.
    #[track_caller]
    pub fn start_agent(&self, node: &str) {
        self.start_agent_of(self.programs(), node);
    }

    /// Restarts a node's agent with the binaries in `folder`, and waits until it is healthy.
    #[track_caller]
    pub fn restart_agent_of(&self, folder: &Path, node: &str) {
        self.end_agent(node, Signal::SIGTERM);
        self.start_agent_of(folder, node);
        self.wait_until_healthy(&[node]);
    }

    /// Starts a node's agent with the binaries in `folder`, and waits until it answers.
    #[track_caller]
    pub fn start_agent_of(&self, folder: &Path, node: &str) {
        self.start_agent_by(&Programs::within(folder).expect("all programs").tartand(), node);
    }

    /// Starts a node's agent with `program`, which is `tartand` or a wrapper that executes it, and waits until the agent
    /// answers.
    #[track_caller]
    pub fn start_agent_by(&self, program: &Path, node: &str) {
        let (lab, node) = self.names(node);
        agent::start_by(&lab, &node, program).expect("the agent should start");
        agent::wait_for_answer(&lab, &node, AGENT_TIMEOUT, &|| Ok(())).expect("the agent should answer");
    }

    /// Starts a node's agent and waits until it is healthy.
    #[track_caller]
    pub fn start_healthy(&self, node: &str) {
        self.start_agent(node);
        self.wait_until_healthy(&[node]);
    }

    /// Adds a line to an agent's configuration, replacing any line with the same key, and restarts the agent.
    #[track_caller]
    pub fn configure(&self, node: &str, line: &str) {
        self.lab(&["fault", "add", "stop", node]).ok();
        let file = self.file(node, "tartand.toml");
        let text = std::fs::read_to_string(&file).expect("a configuration");
        let key = line.split(' ').next().expect("a key");
        let others: Vec<&str> = text.lines().filter(|other| !other.starts_with(&format!("{key} "))).collect();
        std::fs::write(&file, format!("{}\n{line}\n", others.join("\n"))).expect("to write");
        self.lab(&["fault", "rm", "stop", node]).ok();
    }

    /// Waits until the agents of these nodes are healthy. Panics on timeout.
    #[track_caller]
    pub fn wait_until_healthy(&self, nodes: &[&str]) {
        for node in nodes {
            let is_healthy = holds_within(AGENT_TIMEOUT, || self.verb(node, &["status"]).code == 0);
            assert!(is_healthy, "{node} is not healthy: {}", self.verb(node, &["status"]).stdout);
        }
    }

    /// Adds a node with one pod, and asserts that all pods reach each other. `pods` is the expected total number of pods.
    #[track_caller]
    pub fn join(&self, node: &str, pod: &str, pods: usize) {
        self.lab(&["node", "add", node]).ok();
        self.lab(&["pod", "add", pod, "--node", node]).ok();
        assert!(self.full_within(AGENT_TIMEOUT).is_some(), "{pod} on {node} is not reached");
        self.assert_full(pods, &[]);
    }

    /// Returns the address blocks of `node`, in order, as reported by the agent on `asked`.
    #[track_caller]
    pub fn blocks(&self, asked: &str, node: &str) -> Vec<String> {
        let rows = self.ask(asked, &["ipam"]);
        let mine = rows.as_array().expect("a list").iter().filter(|row| row["node"] == node);
        mine.map(|row| row["block"].as_str().expect("text").to_owned()).collect()
    }

    /// Returns a node's routes, permanent neighbors and VXLAN FDB entries as sorted text, for comparing its paths to peers.
    #[track_caller]
    pub fn ways(&self, node: &str) -> String {
        let commands: [&[&str]; 4] = [
            &["ip", "route"],
            &["ip", "-6", "route"],
            &["ip", "neigh", "show", "nud", "permanent"],
            &["bridge", "fdb", "show", "dev", "tartan.1"],
        ];
        // Sort the lines: the kernel lists neighbors in hash table order, which changes as the table shared by all namespaces
        // grows.
        let sorted = |command| {
            let text = self.on_node(node, command);
            let mut lines: Vec<&str> = text.lines().collect();
            lines.sort_unstable();
            lines.join("\n")
        };
        commands.map(sorted).join("\n\n")
    }

    /// Applies a ClusterNetwork through the agent on `n1`, and waits until every agent has applied it.
    pub fn apply(&self, name: &str, spec: &str) -> Run {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("network.yaml");
        let text = format!(
            "apiVersion: tartan.dev/v1alpha1\nkind: ClusterNetwork\nmetadata: {{name: {name}}}\nspec: {spec}\n"
        );
        std::fs::write(&file, text).expect("a file");
        self.verb("n1", &["apply", "--wait", "-f", file.to_str().expect("text")])
    }

    fn names(&self, node: &str) -> (LabName, LabNode) {
        (self.name().parse().expect("a lab's name"), node.parse().expect("a node's name"))
    }
}
