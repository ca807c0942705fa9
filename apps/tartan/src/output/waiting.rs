//! Tells the user what a slow command is waiting for.

use std::io::{self, IsTerminal};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use crate::output::say;

/// Time after which a command prints what it is waiting for.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Runs `work`. If it takes longer than a second and standard error is a terminal, prints "waiting for `what`" there.
pub(crate) fn waiting_for<T>(what: &str, work: impl FnOnce() -> T) -> T {
    if !io::stderr().is_terminal() {
        return work();
    }
    if_longer_than(NOTICE_DELAY, || say(format_args!("waiting for {what}")), work)
}

/// Runs `work`, and calls `tell` once if it takes longer than `time`.
fn if_longer_than<T>(time: Duration, tell: impl FnOnce() + Send, work: impl FnOnce() -> T) -> T {
    let (working, end) = channel::<()>();
    thread::scope(|scope| {
        // The new thread inherits this thread's signal mask (pthread_sigmask(3)). If it cannot be started, the work runs
        // without a notice.
        let _ = thread::Builder::new().name("waiting".into()).spawn_scoped(scope, move || {
            if end.recv_timeout(time) == Err(RecvTimeoutError::Timeout) {
                tell();
            }
        });
        let outcome = work();
        drop(working);
        outcome
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn only_slow_work_prints_a_notice() {
        let is_told = AtomicBool::new(false);
        let tell = || is_told.store(true, Ordering::Relaxed);
        assert_eq!(if_longer_than(Duration::from_secs(600), tell, || 7), 7);
        assert!(!is_told.load(Ordering::Relaxed));
        if_longer_than(Duration::ZERO, tell, || {
            while !is_told.load(Ordering::Relaxed) {
                thread::yield_now();
            }
        });
    }
}
