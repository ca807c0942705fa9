//! A simulation of many agents in one cluster. In each round, every agent with pending work ticks, then the cluster executes
//! their commands.

use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tartan_model::NodeId;

use crate::agent::TestAgent;
use crate::cluster::MemoryCluster;
use crate::random::Random;

/// Maximum number of rounds without advancing the clock. If agents are still busy after that, the test fails.
const MAX_SETTLE_ROUNDS: usize = 1000;
/// An agent skips a round with a probability of 1 in this number, so that it handles more events in one tick.
const SKIP_ONE_IN: u64 = 8;

/// Agents that share a cluster.
pub struct Simulation {
    /// The in-memory cluster state that all agents share.
    pub cluster: MemoryCluster,
    /// The agents, in the order of their node numbers, which start at 1.
    pub agents: Vec<TestAgent>,
    random: Random,
}

impl Simulation {
    /// Starts `count` agents. The seed determines the order in which agents tick, and which of them skip a round.
    pub fn start(count: u16, seed: u64) -> Simulation {
        allow_many_files();
        let cluster = MemoryCluster::default();
        let agents = (1..=count).map(|number| TestAgent::start(&cluster, number)).collect();
        Simulation { cluster, agents, random: Random::new(seed) }
    }

    /// Runs rounds, without advancing the clock, until all agents are idle.
    #[track_caller]
    pub fn settle(&mut self) {
        for _ in 0..MAX_SETTLE_ROUNDS {
            self.cluster.carry_out();
            if !self.run_round() {
                return;
            }
        }
        panic!("the agents never become idle");
    }

    /// Runs one round over the agents with pending work. Returns true if there were any.
    fn run_round(&mut self) -> bool {
        let mut due: Vec<&mut TestAgent> =
            self.agents.iter_mut().filter(|agent| agent.is_running() && agent.is_due()).collect();
        let is_busy = !due.is_empty();
        due.sort_by_cached_key(|_| self.random.number());
        for agent in due {
            if self.random.number().is_multiple_of(SKIP_ONE_IN) {
                agent.postpone();
            } else {
                agent.tick();
            }
        }
        is_busy
    }

    /// Advances the clock one second at a time, and runs the agents until they are idle after each step.
    #[track_caller]
    pub fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.cluster.advance(Duration::from_secs(1));
            self.settle();
        }
    }

    /// Returns the node IDs of the running agents.
    pub fn running(&self) -> Vec<NodeId> {
        self.agents.iter().filter(|agent| agent.is_running()).map(TestAgent::id).collect()
    }
}

/// Raises the open file limit. Each agent keeps some files open, and the default soft limit is 1024 (getrlimit(2)).
fn allow_many_files() {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).expect("the file limit is readable");
    setrlimit(Resource::RLIMIT_NOFILE, most, most).expect("the soft limit can rise to the hard limit");
}
