//! Measures CNI ADD and DEL with the plugin of any build.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tartan_scenarios::{Container, Lab, run_plugin, wait_until};

/// Number of pods that a node adds and deletes in one round.
const PODS: usize = 50;
const COMMANDS: [&str; 2] = ["ADD", "DEL"];
/// Maximum time until the links of deleted pods are gone.
const LINK_REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A node that runs the programs of one build, with its measured times.
pub(crate) struct Node {
    name: &'static str,
    plugin: PathBuf,
    containers: Vec<Container>,
    /// The number of links on the node when it has no pods.
    links: usize,
    /// The measured durations of ADD and of DEL.
    pub(crate) times: [Vec<Duration>; 2],
}

impl Node {
    /// Creates the node's containers, numbered from `first`.
    pub(crate) fn new(lab: &Lab, name: &'static str, programs: &Path, first: usize) -> Node {
        Node {
            name,
            plugin: programs.join("tartan-cni"),
            containers: (first..first + PODS).map(|number| Container::make(lab, name, number)).collect(),
            links: links(lab, name),
            times: Default::default(),
        }
    }

    /// Runs ADD for all containers sequentially, then DEL, and waits until their links are gone.
    pub(crate) fn add_and_delete(&mut self, lab: &Lab) {
        for (command, times) in COMMANDS.iter().zip(&mut self.times) {
            times.extend(self.containers.iter().map(|container| call(&self.plugin, container, command)));
        }
        wait_until("links of deleted pods are gone", LINK_REMOVAL_TIMEOUT, || {
            links(lab, self.name) <= self.links
        });
    }
}

fn links(lab: &Lab, node: &str) -> usize {
    lab.on_node(node, &["ip", "-o", "link"]).lines().count()
}

/// Runs the given CNI plugin, and returns how long it took, including process startup.
fn call(plugin: &Path, container: &Container, command: &str) -> Duration {
    let today = container.command(command);
    let environment = today.get_envs().filter_map(|(name, value)| Some((name, value?)));
    let (run, took) = run_plugin(Command::new(plugin).env_clear().envs(environment), &container.conf());
    run.ok();
    took
}
