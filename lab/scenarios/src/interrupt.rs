//! Ctrl-C handling for tests: takes down this process's labs before the process exits.

use std::collections::BTreeSet;
use std::io::Read;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::{Mutex, Once, RwLock, RwLockReadGuard};
use std::thread;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::low_level::pipe;

use crate::programs;

/// The conventional exit code after SIGINT (128 + 2).
const INTERRUPTED: i32 = 130;

/// The names of the labs that this process has brought up, which may still be running.
static LABS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
/// Read-locked by every operation that changes a lab. The cleanup after a signal takes the write lock.
static LAB_OPERATIONS: RwLock<()> = RwLock::new(());
static WATCHED: Once = Once::new();

/// Returns a guard that delays the cleanup after a signal until the guard is dropped. Once the cleanup has started, this blocks
/// forever.
pub(crate) fn defer_cleanup() -> RwLockReadGuard<'static, ()> {
    LAB_OPERATIONS.read().expect("the lock should not be poisoned")
}

/// Registers a lab to be taken down when the process receives SIGINT, SIGTERM or SIGHUP.
pub(crate) fn take_down_on_signal(lab: &str) {
    WATCHED.call_once(|| {
        let (mut heard, told) = UnixStream::pair().expect("a pair of sockets");
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            pipe::register(signal, told.try_clone().expect("a descriptor"))
                .expect("to register a signal handler");
        }
        thread::spawn(move || {
            if heard.read(&mut [0]).is_ok() {
                end();
            }
        });
    });
    LABS.lock().expect("the lock should not be poisoned").insert(lab.into());
}

/// Waits for running lab operations and blocks new ones, takes down all labs, and exits.
fn end() -> ! {
    let _all = LAB_OPERATIONS.write();
    for lab in LABS.lock().iter().flat_map(|labs| labs.iter()) {
        let mut down = Command::new(programs().join("tartan"));
        // Use a separate process group, so that a second Ctrl-C does not interrupt the cleanup.
        down.args(["lab", "down", "--name", lab]).stdin(Stdio::null()).process_group(0);
        if !down.status().is_ok_and(|status| status.success()) {
            eprintln!("lab {lab} is not down; try: tartan lab down --name {lab}");
        }
    }
    std::process::exit(INTERRUPTED)
}
