//! Benchmarks of a node with a large policy state: 1,000 policies and 10,000 remote pods, optionally with many network sets.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;
use serde_json::json;
use tartan_dataplane::Row;
use tartan_dataplane::policy::PolicyRow;
use tartan_kernel::{Kernel, Marks, netns};
use tartan_scenarios::{CROWD_POOLS, Container, Lab, figures, holds_within, pod_of_peer, policies};

use crate::{sets, times};

const PEERS: usize = 100;
/// Number of pods on each peer.
const PODS: usize = 100;
const POLICIES: usize = 1_000;
/// Number of applications among the local pods. The same number of policies selects each application.
const APPS: usize = 100;
/// Number of local pods that are added in sequence.
const ADDS: usize = 200;
/// Number of remote pods that are written to the store in sequence.
const REMOTE: usize = 200;
/// Number of measured agent restarts.
const RESTARTS: usize = 5;
const NEW_POD_AIMS: [(u8, f64); 2] = [(50, 5.0), (99, 20.0)];
const NO_AIM_WITH_SETS: &str = " New local pods have no aim: half of them load two network sets, and writing those to the kernel \
    takes longer than the 5 ms that other pods aim for.";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A lab whose store contains the benchmark's policies and remote pods.
pub(crate) struct State {
    lab: Lab,
    crowd: Crowd,
}

/// How the policies apply to remote pods.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Crowd {
    /// NetworkPolicies select all remote pods, so this node also checks what its pods send to them.
    Isolated,
    /// Tiered Calico policies select only local pods, and allow remote pods and network sets as sources.
    InTiers,
}

impl State {
    pub(crate) fn lab(&self) -> &Lab {
        &self.lab
    }

    pub(crate) fn down(self) {
        self.lab.down();
    }

    pub(crate) fn begin_table(&self) {
        let (title, note) = match self.crowd {
            Crowd::Isolated => ("NetworkPolicies that select all pods".into(), ""),
            Crowd::InTiers => (sets::described(), NO_AIM_WITH_SETS),
        };
        let setup = format!(
            "{} remote pods. Preset `canal`, dual stack, with larger pools.{note}",
            times(PEERS) * PODS
        );
        figures::table(&format!("{POLICIES} {title}"), &setup);
    }
}

/// Starts one node, and waits until it has written all routes and policies to the kernel.
pub(crate) fn up(crowd: Crowd) -> State {
    let dual = ["--nodes", "1", "--pods", "0", "--family", "dual"];
    let sets = ["--set", CROWD_POOLS, "--preset", "canal"];
    let lab = Lab::up("bench-policies", &[&dual[..], &sets].concat());
    let peers = times(PEERS);
    lab.add_crowd(0..peers);
    let pod = |number: usize| {
        let labels = labels_of(number, crowd);
        pod_of_peer(number / PODS, number % PODS, Some(&labels))
    };
    let pods = (0..peers * PODS).map(pod);
    lab.write_entries(&pods.collect::<Vec<_>>());
    let policy = |number: usize| match crowd {
        Crowd::Isolated => policies::entry(&format!("policy-{number}"), &app(number), Some(&role(number))),
        Crowd::InTiers => sets::policy(number, &app(number), &role(number)),
    };
    if crowd == Crowd::InTiers {
        lab.write_entries(&sets::entries());
    }
    lab.write_entries(&(0..POLICIES).map(policy).collect::<Vec<_>>());
    lab.wait_for_routes("n1", peers, WAIT_TIMEOUT);
    lab.wait_until_healthy(&["n1"]);
    State { lab, crowd }
}

fn labels_of(number: usize, crowd: Crowd) -> String {
    match crowd {
        Crowd::InTiers => role(number),
        Crowd::Isolated => format!("{},{}", role(number), app(number)),
    }
}

fn role(number: usize) -> String {
    format!("role=r{}", number % POLICIES)
}

fn app(number: usize) -> String {
    format!("app=a{}", number % APPS)
}

/// Adds local pods that policies select, and measures the latency. The pods exist until the returned containers are dropped.
pub(crate) fn pods(state: &State) -> Vec<Container> {
    let lab = state.lab();
    let containers: Vec<Container> =
        (0..times(ADDS)).map(|number| Container::make(lab, "n1", number)).collect();
    let mut kernel = kernel(lab);
    let mut add = |(number, container): (usize, &Container)| {
        let label = app(number);
        let (key, value) = label.split_once('=').unwrap();
        let args = json!({"cni": {"labels": [{"key": key, "value": value}]}});
        kernel.poll_events();
        let start = Instant::now();
        std::thread::scope(|scope| {
            let call = scope.spawn(|| {
                container.call_with("ADD", &[("args", args)]).ok();
                start.elapsed()
            });
            let judged = time_until_table_changes(&mut kernel, start);
            (judged, call.join().unwrap())
        })
    };
    let (judged, whole): (Vec<Duration>, Vec<Duration>) = containers.iter().enumerate().map(&mut add).unzip();
    let aims: &[(u8, f64)] = if state.crowd == Crowd::Isolated { &NEW_POD_AIMS } else { &[] };
    figures::spread("New local pod, until its rules are in the kernel", judged, aims);
    figures::spread("CNI ADD", whole, &[]);
    containers
}

/// Waits for a change to the policy table, and returns the time since `start`. Only the benchmark causes changes in this lab.
pub(crate) fn time_until_table_changes(kernel: &mut Kernel, start: Instant) -> Duration {
    let patience = PollTimeout::try_from(WAIT_TIMEOUT).unwrap();
    loop {
        let mut fds: Vec<PollFd<'_>> =
            kernel.event_fds().map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        assert_ne!(poll(&mut fds, patience), Ok(0), "nothing has changed in the table");
        let heard = start.elapsed();
        if kernel.poll_events().policy_stale {
            return heard;
        }
    }
}

/// Adds remote pods, and measures the time from each store write until the kernel is updated.
pub(crate) fn remote_pods(state: &State) {
    let lab = state.lab();
    let mut kernel = kernel(lab);
    let members = |kernel: &mut Kernel| {
        let rows = kernel.read_policy().expect("to read");
        rows.iter().filter(|row| matches!(row, Row::Policy(PolicyRow::PeerSetEntry(_)))).count()
    };
    let before = members(&mut kernel);
    let mut taken = Vec::new();
    let remote = times(REMOTE);
    let store = lab.open_store();
    for number in 0..remote {
        kernel.poll_events();
        let labels = labels_of(number % times(ADDS).min(APPS), state.crowd);
        let written = [pod_of_peer(number % times(PEERS), PODS + number / times(PEERS), Some(&labels))];
        let start = Instant::now();
        store.write_all(&written).expect("to write");
        taken.push(time_until_table_changes(&mut kernel, start));
    }
    // Each pod adds two set entries: it has one address per family, and one policy of one identity matches it.
    let now = || members(&mut self::kernel(lab));
    assert_eq!(now() - before, 2 * remote, "members");
    figures::spread("New remote pod, from the store to the kernel", taken, &NEW_POD_AIMS);
}

/// Measures the agent's memory, and agent restarts while the kernel is already up to date.
pub(crate) fn memory_and_restarts(state: &State) {
    let lab = state.lab();
    figures::memory("Resident memory", figures::resident_kib(lab.agent("n1")), 60.0);
    let mut starts = Vec::new();
    for _ in 0..RESTARTS {
        lab.end_agent("n1", Signal::SIGKILL);
        let start = Instant::now();
        lab.start_agent("n1");
        assert!(
            holds_within(WAIT_TIMEOUT, || lab.verb("n1", &["status"]).code == 0),
            "the agent is not healthy"
        );
        starts.push(start.elapsed());
        lab.assert_in_sync("n1");
    }
    figures::spread("Restart: time until healthy", starts, &[(100, 1000.0)]);
}

pub(crate) fn kernel(lab: &Lab) -> Kernel {
    let node = netns::open(&lab.netns("n1")).expect("the node's namespace");
    Kernel::open_in(node.as_fd(), Marks::Node).expect("its kernel")
}
