//! Shared helpers for the scenario tests: a machine-wide lock, labs that clean up after themselves, probes and traces.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "test helpers panic on failure"
)]

mod agents;
pub mod applications;
pub mod before;
pub mod booted_hosts;
pub mod calls;
mod capture;
mod cluster;
mod daemon;
mod datagrams;
mod echo;
pub mod envoy;
mod etcd;
mod fault_sequence;
pub mod figures;
pub mod fill;
pub mod first_packet;
mod flood;
mod fresh_host;
pub mod gateways;
mod guards;
pub mod installed_hosts;
mod interrupt;
mod kernel_observer;
mod leftovers;
pub mod lookups;
pub mod metrics;
mod nat;
mod outside;
pub mod package;
mod plugin;
pub mod policies;
pub mod policy_traffic;
pub mod previous_release;
mod probe;
pub mod recording;
pub mod runtime_hosts;
mod settings;
mod simulated_peers;
mod small_disk;
mod starts;
pub mod streams;
mod traces;
pub mod traffic;
mod wire;

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;

use nix::fcntl::{Flock, FlockArg};
use tartan_kernel::netns;

pub use capture::Capture;
pub use cluster::{Lab, Run, programs, run, run_command};
pub use daemon::Daemon;
pub use datagrams::Place;
pub use echo::Echo;
pub use fault_sequence::{FaultSequence, SeededRng};
pub use flood::Flood;
pub use fresh_host::{Host, IN_ANOTHER_ROOT, Seen};
pub use guards::{require_bpf_guards, wait_for_pod_qdiscs};
pub use kernel_observer::{KernelObserver, State};
pub use leftovers::left_of_pods;
pub use outside::outside_address;
pub use plugin::{Container, run_plugin, start_plugin};
pub use probe::{Outcome, Probe, Probes};
pub use settings::with_absent_keys;
pub use simulated_peers::{CROWD_POOLS, PER_PEER, entries_of_peer, pod_of_peer};
pub use small_disk::Small;
pub use starts::{KernelBefore, Start};
pub use tartan_testkit::{holds_within, wait_until, wait_until_traced};
pub use traces::ResourceSnapshot;
pub use wire::{Heard, SECRET, Wire};

/// The environment variable that `cargo xtask test` sets when it holds the lock on behalf of its tests, either shared among
/// several labs or exclusively for one.
const LOCK_HELD: &str = "TARTAN_TEST_LOCK_HELD";

/// A guard for the machine-wide test lock. While it exists, no other test runs, except those that `cargo xtask test` schedules
/// in parallel.
pub struct Lock {
    _file: Option<Flock<File>>,
}

/// Takes the machine-wide lock, waiting until no other test uses the network. Returns immediately if the parent process holds
/// the lock.
pub fn lock() -> Lock {
    if std::env::var_os(LOCK_HELD).is_some() {
        return Lock { _file: None };
    }
    // Try to open first: if another user owns the file, even root cannot open it with `O_CREAT` (`fs.protected_regular`,
    // proc_sys_fs(5)).
    let path = "/run/lock/tartan-test";
    let file = File::open(path).or_else(|_| File::create(path)).expect("/run/lock can be written");
    let locked = Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, error)| error);
    Lock { _file: Some(locked.expect("a lock")) }
}

/// Runs a closure in the network namespace at the path `netns`, and returns its result.
pub fn inside<T: Send>(netns: &Path, run: impl FnOnce() -> T + Send) -> T {
    let netns = netns::open(netns).expect("the namespace");
    netns::run_in(netns.as_fd(), run).expect("to enter the namespace")
}
