//! Measures the startup time, CPU time and memory of an agent with thousands of peers.

use std::fmt;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::{Lab, figures};

/// Maximum time for an agent to become idle after it starts.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval over which CPU time is sampled to decide whether the agent is idle.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(300);

/// The state of a node's kernel before its agent starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelBefore {
    /// The kernel has no state for peers and policies, as after a reboot.
    Empty,
    /// The kernel has everything that the previous agent programmed.
    Complete,
}

impl KernelBefore {
    /// All variants, in the order in which they are measured.
    pub const ALL: [KernelBefore; 2] = [KernelBefore::Empty, KernelBefore::Complete];
}

impl fmt::Display for KernelBefore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            KernelBefore::Empty => "Start after a reboot",
            KernelBefore::Complete => "Restart",
        })
    }
}

/// The time and resources that one agent start used.
#[derive(Debug, Clone, Copy)]
pub struct Start {
    /// Time from the start of the process until its work was done.
    pub time: Duration,
    /// User and system CPU time that the process used until it became idle.
    pub cpu: Duration,
    /// Resident memory of the idle process, in KiB.
    pub resident_kib: u64,
}

impl Lab {
    /// Restarts a node's agent, and measures it until it is idle. `wait` must return when the agent's startup work is done.
    #[track_caller]
    pub fn measure_start(&self, node: &str, kernel: KernelBefore, wait: impl FnOnce()) -> Start {
        self.end_agent(node, Signal::SIGKILL);
        if kernel == KernelBefore::Empty {
            self.forget_kernel(node);
        }
        let begin = Instant::now();
        self.start_agent(node);
        wait();
        let time = begin.elapsed();
        self.wait_until_agent_is_idle(node);
        let pid = self.agent(node);
        Start { time, cpu: figures::cpu(pid), resident_kib: figures::resident_kib(pid) }
    }

    /// Asserts that a node's kernel matches the agent's desired state exactly.
    #[track_caller]
    pub fn assert_in_sync(&self, node: &str) {
        let plan = self.ask(node, &["plan"]);
        assert_eq!(plan["steps"].as_array().map(Vec::len), Some(0), "{plan}");
    }

    /// Waits until a node's agent is idle, which means that it uses less than 10 % of a core. An idle agent still probes its
    /// peers and logs those that do not answer, as simulated peers never do. That uses up to 5 % of a core on some machines.
    #[track_caller]
    pub fn wait_until_agent_is_idle(&self, node: &str) {
        let deadline = Instant::now() + IDLE_TIMEOUT;
        let mut before = figures::cpu(self.agent(node));
        loop {
            std::thread::sleep(SAMPLE_INTERVAL);
            let now = figures::cpu(self.agent(node));
            if now - before < SAMPLE_INTERVAL / 10 {
                return;
            }
            assert!(Instant::now() < deadline, "the agent did not become idle");
            before = now;
        }
    }
}
