//! A read-only observer of the kernel state of a node and of one of its pods.

use std::fmt::Write;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tartan_dataplane::{KernelState, LinkKind, Row, Rows, SysctlKey};
use tartan_kernel::{Kernel, Marks, netns};

use crate::Lab;

/// Maximum wait for a kernel event. Sysctls must be polled, because their changes cause no event.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The kernel state of a node, including links that are not Tartan's, and of one pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// The state of the node's network namespace.
    pub node: KernelState,
    /// The state of the pod's network namespace.
    pub inside: Rows,
}

/// Reads the kernel state of a node and of one of its pods, through its own sockets, independently of the agent.
pub struct KernelObserver {
    node: Kernel,
    pod: Kernel,
    settings: Vec<SysctlKey>,
}

impl KernelObserver {
    /// Creates an observer. `node` and `pod` are names as [`Lab::netns`] takes them.
    pub fn new(lab: &Lab, node: &str, pod: &str) -> KernelObserver {
        let open = |place: &str, marks| {
            let netns = netns::open(&lab.netns(place)).expect("the namespace");
            Kernel::open_in(netns.as_fd(), marks).expect("its kernel")
        };
        let inside = Marks::Pod("eth0".parse().expect("a name"));
        let mut witness =
            KernelObserver { node: open(node, Marks::Node), pod: open(pod, inside), settings: Vec::new() };
        witness.settings = settings(&witness.state().node);
        witness
    }

    /// Reads the current state.
    pub fn state(&mut self) -> State {
        let node = self.node.read(&self.settings).expect("the node's kernel");
        let inside = self.pod.read(&[]).expect("the pod's kernel").rows;
        State { node, inside }
    }

    /// Waits until the state equals `before`, and returns how long that took.
    ///
    /// # Errors
    /// Returns a description of the differences if the state still differs after `patience`.
    pub fn wait_for(&mut self, before: &State, patience: Duration) -> Result<Duration, String> {
        let start = Instant::now();
        loop {
            let now = self.state();
            if now == *before {
                return Ok(start.elapsed());
            }
            if start.elapsed() > patience {
                return Err(difference(before, &now));
            }
            let fds = self.node.event_fds().map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            let mut fds: Vec<PollFd<'_>> = fds.collect();
            // Ignore errors: an interrupted wait only causes one extra check.
            let _ =
                poll(&mut fds, PollTimeout::try_from(POLL_INTERVAL.as_millis()).unwrap_or(PollTimeout::MAX));
        }
    }
}

/// Returns the sysctls that could stop Tartan's links from carrying traffic.
fn settings(host: &KernelState) -> Vec<SysctlKey> {
    let mut keys = vec![SysctlKey::Ipv4Forward, SysctlKey::Ipv6Forward];
    for row in host.rows.iter() {
        let Row::Link(link) = row else { continue };
        let is_port = link.kind == LinkKind::Veth && link.master.is_some();
        if !is_port {
            keys.extend([
                SysctlKey::LinkForward(link.name.clone()),
                SysctlKey::DisableIpv6(link.name.clone()),
            ]);
        }
    }
    keys
}

/// Describes the missing and the unexpected rows, one per line.
fn difference(before: &State, now: &State) -> String {
    let mut text = String::new();
    let pairs = [(&before.node.rows, &now.node.rows), (&before.inside, &now.inside)];
    for ((old, new), place) in pairs.into_iter().zip(["node", "pod"]) {
        for row in old.iter().filter(|row| new.get(&row.key()) != Some(row)) {
            let _ = writeln!(text, "{place}: missing {row}");
        }
        for row in new.iter().filter(|row| old.get(&row.key()) != Some(row)) {
            let _ = writeln!(text, "{place}: unexpected {row}");
        }
    }
    if before.node.foreign != now.node.foreign {
        let _ = writeln!(text, "foreign links: {:?}, before {:?}", now.node.foreign, before.node.foreign);
    }
    text
}
