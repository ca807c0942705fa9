//! Polling for states that send no notification.

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls a condition, and returns true if it holds before the timeout.
pub fn holds_within(timeout: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        if holds() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Polls a condition, and panics with the description `what` if it does not hold before the timeout.
#[track_caller]
pub fn wait_until(what: &str, timeout: Duration, holds: impl FnMut() -> bool) {
    assert!(holds_within(timeout, holds), "not within {timeout:?}: {what}");
}

/// Waits until a tracer such as `strace -p` has attached to a process.
#[track_caller]
pub fn wait_until_traced(pid: i32) {
    let is_traced = || {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is there");
        status.lines().any(|line| line.starts_with("TracerPid:") && !line.ends_with("\t0"))
    };
    wait_until("strace has attached", Duration::from_secs(10), is_traced);
}
