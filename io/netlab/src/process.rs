//! Terminates a lab's processes, which need not be children of this one. Processes outside the lab are never signaled.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use tartan_kernel::netns::{self, NetnsId};

/// Interval between checks in [`wait_until`].
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time for a process to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Terminates all other processes in these namespaces: sends SIGTERM, then SIGKILL after the timeout `patience`. Returns the
/// processes that are still running.
pub(crate) fn end_all(namespaces: &[NetnsId], patience: Duration) -> Vec<Pid> {
    signal_all(namespaces, Signal::SIGTERM);
    if wait_until_empty(namespaces, patience).is_empty() {
        return Vec::new();
    }
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        // Repeat the signal in each round, because a process may have just forked.
        signal_all(namespaces, Signal::SIGKILL);
        let left = wait_until_empty(namespaces, Duration::from_millis(100));
        if left.is_empty() || Instant::now() > deadline {
            return left;
        }
    }
}

/// Terminates a process if it is in `namespace`: sends the signal `first`, then SIGKILL after the timeout `patience`. Returns
/// false if the process is still running.
pub fn end(pid: Pid, namespace: NetnsId, first: Signal, patience: Duration) -> bool {
    for (signal, patience) in [(first, patience), (Signal::SIGKILL, KILL_TIMEOUT)] {
        if !is_in(pid, namespace) {
            break;
        }
        // The process may have exited since the check.
        kill(pid, signal).ok();
        wait_until(patience, || has_ended(pid, namespace));
    }
    let has_ended = wait_until(KILL_TIMEOUT, || has_ended(pid, namespace));
    reap(pid);
    has_ended
}

/// Returns true if the process has exited completely, so that it holds no lock or socket. Checking the namespace is not enough:
/// an exiting thread leaves its namespace before its files are closed (`do_exit`, kernel/exit.c). A PID in another namespace
/// has been reused, and counts as exited.
fn has_ended(pid: Pid, namespace: NetnsId) -> bool {
    let is_another = |thread: &Path| namespace_of(thread).is_some_and(|other| other != namespace);
    threads(pid).all(|thread| thread_has_exited(&thread) || is_another(&thread))
}

/// Returns true if a thread has exited: its state is Z (zombie) or X (dead), or its `stat` file is gone (proc_pid_stat(5)).
fn thread_has_exited(thread: &Path) -> bool {
    let Ok(stat) = fs::read_to_string(thread.join("stat")) else { return true };
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['Z', 'X']))
}

/// Returns true if the process is alive and in `namespace`. The namespace check guards against reused PIDs. All threads are
/// checked, because the main thread may exit first while the others keep the files open.
pub fn is_in(pid: Pid, namespace: NetnsId) -> bool {
    threads(pid).any(|thread| namespace_of(&thread) == Some(namespace))
}

/// Returns the `/proc` directories of a process's threads.
fn threads(pid: Pid) -> impl Iterator<Item = PathBuf> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.map(|thread| thread.path())
}

fn namespace_of(thread: &Path) -> Option<NetnsId> {
    let file = fs::metadata(thread.join("ns/net")).ok()?;
    Some((file.dev(), file.ino()))
}

/// Polls until the condition holds or the timeout expires. Returns true if the condition holds.
pub fn wait_until(patience: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + patience;
    loop {
        if holds() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL);
    }
}

fn signal_all(namespaces: &[NetnsId], signal: Signal) {
    for pid in others_in(namespaces) {
        // The process may have exited since it was listed.
        kill(pid, signal).ok();
    }
}

fn wait_until_empty(namespaces: &[NetnsId], patience: Duration) -> Vec<Pid> {
    let mut left = Vec::new();
    wait_until(patience, || {
        left = others_in(namespaces);
        left.is_empty()
    });
    left
}

fn others_in(namespaces: &[NetnsId]) -> Vec<Pid> {
    let me = Pid::this();
    netns::processes_in(namespaces).into_iter().filter(|pid| *pid != me).collect()
}

/// Reaps an exited child process. Does nothing for a process that an earlier command started, because it is not our child.
fn reap(pid: Pid) {
    waitpid(pid, Some(WaitPidFlag::WNOHANG)).ok();
}
