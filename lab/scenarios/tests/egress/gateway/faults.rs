//! No packet leaves with another source under random faults, and traffic returns afterwards.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;
use tartan_scenarios::figures::promised;
use tartan_scenarios::gateways::FLOATING;
use tartan_scenarios::{Container, SeededRng};

use super::testbed::{NODES, Repeated, TIMEOUT, Testbed, gateway, watch};

const STEPS: [&str; 7] = ["pod", "cable", "partition", "one-way", "kill", "reboot", "candidates"];

/// A selected pod that has been sending since before it had an address.
struct Sender {
    _watched: Repeated,
    container: Container,
    node: &'static str,
}

struct Player {
    senders: Vec<Sender>,
    started: usize,
    killed: BTreeSet<&'static str>,
    testbed: Testbed,
}

impl Player {
    fn start_pod(&mut self, node: &'static str) {
        self.started += 1;
        let container = Container::make(&self.testbed.lab, node, self.started);
        let watched = watch(&container.netns());
        let labels = json!({"cni": {"labels": [{"key": "app", "value": "pay"}]}});
        container.call_with("ADD", &[("args", labels)]).ok();
        self.senders.push(Sender { _watched: watched, container, node });
    }

    fn heal(&mut self) {
        NODES.into_iter().for_each(|node| self.testbed.set_cable(node, true));
        self.testbed.lab.lab(&["fault", "clear"]).ok();
        self.killed.clear();
    }

    fn step(&mut self, step: &str, [node, next]: [&'static str; 2]) {
        let lab = &self.testbed.lab;
        match step {
            "pod" | "candidates" | "kill" if self.killed.contains(node) => {}
            "pod" => self.start_pod(node),
            "cable" => self.testbed.set_cable(node, false),
            "kill" => {
                lab.lab(&["fault", "add", step, node]).ok();
                self.killed.insert(node);
            }
            "candidates" => {
                let file = lab.file(node, "gateway.json");
                std::fs::write(&file, gateway(&[node, next], &FLOATING).to_string()).unwrap();
                lab.verb(node, &["apply", "-f", &file.display().to_string()]).ok();
            }
            "reboot" => {
                // The lab waits until the rebooted node reaches all others, and has no pod without a network namespace.
                self.heal();
                for sender in self.senders.extract_if(.., |sender| sender.node == node) {
                    sender.container.del();
                }
                self.testbed.lab.lab(&["node", "reboot", node]).ok();
                self.start_pod(node);
            }
            // This fails without effect if the fault exists already.
            _ => drop(lab.lab(&["fault", "add", step, node, next])),
        }
    }

    fn play(&mut self, seed: u64) {
        let mut chance = SeededRng::new(seed);
        NODES.into_iter().for_each(|node| self.start_pod(node));
        for _ in 0..4 + chance.below(3) {
            let first = chance.below(3) as usize;
            let nodes = [0, 1].map(|offset| NODES[(first + offset) % 3]);
            let step = STEPS[chance.below(STEPS.len() as u64) as usize];
            println!("seed {seed}: {step} {nodes:?}");
            self.step(step, nodes);
            sleep(Duration::from_millis(100 + chance.below(1700)));
        }
        let start = Instant::now();
        self.heal();
        for sender in &self.senders {
            self.testbed.wait_for_sources(&sender.container.netns(), FLOATING);
        }
        promised("traffic flows after the faults have healed", start.elapsed(), TIMEOUT);
        self.senders.drain(..).for_each(|sender| sender.container.del());
        self.testbed.assert_only(&FLOATING, &format!("seed {seed}"));
    }
}

/// Plays every fourth seed. The environment variable `TARTAN_GATEWAY_SEEDS` sets the number of seeds for all presets.
fn play(preset: &str, first: u64) {
    let seeds: u64 = std::env::var("TARTAN_GATEWAY_SEEDS").map_or(4, |count| count.parse().unwrap());
    let testbed = Testbed::up(&format!("--preset {preset}"));
    testbed.set_gateway(&["n1", "n2"], &FLOATING);
    let mut player = Player { senders: Vec::new(), started: 0, killed: BTreeSet::new(), testbed };
    (first..seeds).step_by(4).for_each(|seed| player.play(seed));
}

#[test]
fn no_packet_has_another_source_with_canal() {
    play("canal", 0);
}

#[test]
fn no_packet_has_another_source_with_calico() {
    play("calico", 1);
}

#[test]
fn no_packet_has_another_source_with_flannel() {
    play("flannel", 2);
}

#[test]
fn no_packet_has_another_source_with_weave() {
    play("weave", 3);
}
