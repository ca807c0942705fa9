//! Bringing up agents for a test, and asking pods.

use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tartan_kubernetes::{Agents, Cache, Release, Setup};
use tartan_netlab::matrix::{self, Protocol, Question};
use tartan_scenarios::{inside, lock, wait_until};

/// How long the answer to one datagram is waited for, and how many are sent: on a busy machine one may be late.
const ANSWER: Duration = Duration::from_millis(50);
const QUESTIONS: usize = 5;
/// How long agents may take until they have what was written, beside the clusters of other tests.
pub(crate) const CATCH_UP: Duration = Duration::from_secs(20);
/// Ranges that a cluster gives two nodes for their pods.
pub(crate) const RANGES: [&[&str]; 2] = [&["10.244.1.0/24"], &["10.244.2.0/24"]];

/// Runs a test on the current API server.
pub(crate) fn on_newest(name: &str, ranges: &[&[&str]], settings: &[&str], test: impl Fn(&Agents)) {
    run(name, Setup { version: Release::Current, ranges, settings }, test);
}

/// Runs a test on the API server of Kubernetes 1.20.
pub(crate) fn on_1_20(name: &str, ranges: &[&[&str]], test: impl Fn(&Agents)) {
    run(name, Setup { version: Release::Oldest, ranges, settings: &[] }, test);
}

/// Runs a test on an API server with agents.
pub(crate) fn run(name: &str, setup: Setup<'_>, test: impl Fn(&Agents)) {
    let cache = Cache::of_user().unwrap();
    if let Some(why) = cache.lacks() {
        println!("SKIPPED: {why}");
        return;
    }
    let _lock = lock();
    // `cargo xtask test` finds it by our number if we are killed.
    let lab = format!("{name}-{}", std::process::id()).parse().unwrap();
    test(&Agents::up(&lab, &cache, setup).unwrap_or_else(|error| panic!("{error:#}")));
}

/// Waits until every pod reaches every one.
#[track_caller]
pub(crate) fn wait_until_full(agents: &Agents) {
    let question = Question { protocol: Protocol::Tcp, port: 80, family: None, network: None };
    wait_until("the matrix is full", CATCH_UP, || {
        matrix::of_lab(agents.name(), &question).unwrap().is_full()
    });
}

/// The network namespace of a pod of the namespace `default`, as a file.
pub(crate) fn netns(agents: &Agents, pod: &str) -> PathBuf {
    let pod = format!("default/{pod}").parse().unwrap();
    Path::new(tartan_kernel::netns::DIRECTORY).join(agents.name().pod_netns(&pod))
}

/// Whether a pod answers another, or a node, within a moment.
pub(crate) fn answers(from: &Path, to: IpAddr) -> bool {
    inside(from, || {
        let any: IpAddr = if to.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() };
        let socket = UdpSocket::bind((any, 0)).unwrap();
        socket.set_read_timeout(Some(ANSWER)).unwrap();
        socket.connect((to, 80)).unwrap();
        // A route may be missing yet.
        let is_answered = |_| socket.send(b"?").is_ok() && socket.recv(&mut [0; 512]).is_ok();
        (0..QUESTIONS).any(is_answered)
    })
}
