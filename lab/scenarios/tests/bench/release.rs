//! Compares the CNI ADD and DEL times with those of release 0.1.0.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tartan_scenarios::figures::{quantile, spread};
use tartan_scenarios::{Container, EarlierBuild, Lab, programs, run_plugin, wait_until};

use crate::EQUAL;

/// Number of pods that a node adds and deletes in one round. `TURNS` is the number of rounds.
const PODS: usize = 50;
const TURNS: usize = 10;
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

/// Two nodes run the current build. The difference between them shows the noise.
#[test]
#[ignore = "a comparison of two builds: bench/BUILD.md"]
fn pods_beside_release_0_1_0() {
    let Some(old) = EarlierBuild::Release0_1.programs() else { return };
    let dual = ["--nodes", "3", "--pods", "0", "--family", "dual", "--set", "attachment=routed"];
    let lab = Lab::up("bench", &dual);
    lab.restart_agent_of(&old, "n1");
    let new = programs();
    let mut nodes = [
        Node::new(&lab, "n1", &old, 0),
        Node::new(&lab, "n2", &new, PODS),
        Node::new(&lab, "n3", &new, 2 * PODS),
    ];
    for turn in 0..=TURNS {
        for place in 0..nodes.len() {
            // Each round starts with a different node, and every second round reverses the order.
            let place = if turn.is_multiple_of(2) { place } else { nodes.len() - 1 - place };
            let next = (turn + place) % nodes.len();
            nodes[next].add_and_delete(&lab);
        }
        if turn == 0 {
            // Discard the warm-up round.
            nodes.iter_mut().for_each(|node| node.times = Default::default());
        }
    }
    println!("BENCH-BEGIN\n| {} pods, {PODS} at a turn | figure | aim |\n|---|---|---|", PODS * TURNS);
    let mut slower = Vec::new();
    for (number, command) in COMMANDS.iter().enumerate() {
        let [old, new, again] = nodes.each_ref().map(|node| node.times[number].clone());
        let [before, now, control] = [&old, &new, &again].map(|times| quantile(&mut times.clone(), 0.5));
        spread(&format!("{command}, release 0.1.0"), old, &[]);
        spread(&format!("{command}, today"), new, &[]);
        spread(&format!("{command}, today, on another node: A/A control"), again, &[]);
        let noise = (control / now).max(now / control);
        if now > before * noise.max(EQUAL) {
            slower.push(format!("{command} takes {now:.2} ms, and {before:.2} ms in release 0.1.0"));
        }
    }
    println!("BENCH-END");
    assert!(slower.is_empty(), "{slower:?}");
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
