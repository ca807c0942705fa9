//! An IPAM stress test: three nodes fill a pool that has a single block, while their agents are killed at random.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::{Lab, SeededRng, holds_within};

/// The `pools` setting for a network with a single address block.
pub const ONE_BLOCK: &str = "pools=[{cidr: 10.9.0.0/27, blockSize: 27}]";
/// The number of pod addresses in the block. Its first two addresses and its last one are reserved.
const CAPACITY: usize = 29;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The pool-filling test, on a lab with the pool [`ONE_BLOCK`] and no pods.
pub struct Fill<'a> {
    pub lab: &'a Lab,
    /// The nodes that get pods, each with the directory of its Tartan binaries.
    pub nodes: &'a [(&'a str, &'a Path)],
    /// A function of a node name and a pod name that adds the pod, and returns true on success.
    pub add: &'a (dyn Fn(&str, &str) -> bool + Sync),
}

impl Fill<'_> {
    /// Fills the pool, empties it, and fills it again from the last node. Returns how many agents were killed.
    ///
    /// Asserts that no address is assigned twice, that none is lost, and that all pods reach each other.
    pub fn check(&self, seed: u64) -> usize {
        let nodes: Vec<&str> = self.nodes.iter().map(|(node, _)| *node).collect();
        let kills = self.fill_while_killing("a", &nodes, seed);
        let pods = self.assert_full();
        let hosts: BTreeSet<&str> = pods.iter().map(|(_, node, _)| node.as_str()).collect();
        assert_eq!(hosts.len(), nodes.len(), "some node got no address: {pods:?}");
        for (pod, ..) in &pods {
            self.lab.lab(&["pod", "rm", pod]).ok();
        }
        // Refilling from one node fails if another node has not returned a borrowed address.
        self.fill("b", &nodes[nodes.len() - 1..]);
        self.assert_full();
        kills
    }

    fn fill_while_killing(&self, prefix: &str, nodes: &[&str], seed: u64) -> usize {
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            let killer = scope.spawn(|| {
                let (mut chance, mut kills) = (SeededRng::new(seed), 0);
                while !is_done.load(Ordering::Relaxed) {
                    thread::sleep(Duration::from_millis(20 + chance.below(200)));
                    let (node, programs) = self.nodes[chance.below(self.nodes.len() as u64) as usize];
                    self.lab.end_agent(node, Signal::SIGKILL);
                    self.lab.start_agent_of(programs, node);
                    kills += 1;
                }
                kills
            });
            let filled = scope.spawn(|| self.fill(prefix, nodes)).join();
            is_done.store(true, Ordering::Relaxed);
            let kills = killer.join().expect("agents start again");
            assert!(filled.is_ok(), "seed {seed}: the pool was not filled");
            kills
        })
    }

    /// Adds an equal share of pods to each node concurrently. Like a kubelet, it retries after a failure.
    fn fill(&self, prefix: &str, nodes: &[&str]) {
        let attempts = &AtomicUsize::new(0);
        thread::scope(|scope| {
            for (position, node) in nodes.iter().enumerate() {
                scope.spawn(move || {
                    for _ in (position..CAPACITY).step_by(nodes.len()) {
                        let add = || {
                            (self.add)(node, &format!("{prefix}{}", attempts.fetch_add(1, Ordering::Relaxed)))
                        };
                        assert!(
                            holds_within(TIMEOUT, add),
                            "{node} gets no address:\n{}",
                            self.lab.verb(node, &["ipam"]).stdout
                        );
                    }
                });
            }
        });
    }

    /// Asserts that every address is assigned exactly once and that all pods reach each other. Returns each pod's name, node
    /// and address.
    fn assert_full(&self) -> Vec<(String, String, IpAddr)> {
        let status = self.lab.lab(&["status", "-o", "json"]).ok().json();
        let text = |value: &serde_json::Value| value.as_str().expect("text").to_owned();
        let pods = status["pods"].as_array().expect("a list").iter();
        let pods: Vec<(String, String, IpAddr)> = pods
            .map(|pod| {
                (
                    text(&pod["name"]),
                    text(&pod["node"]),
                    text(&pod["addresses"][0]).parse().expect("an address"),
                )
            })
            .collect();
        let addresses: BTreeSet<IpAddr> = pods.iter().map(|(.., address)| *address).collect();
        assert_eq!((pods.len(), addresses.len()), (CAPACITY, CAPACITY), "{pods:?}");
        self.lab.full_within(TIMEOUT);
        self.lab.assert_full(CAPACITY, &[]);
        pods
    }
}
