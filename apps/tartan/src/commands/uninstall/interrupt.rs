//! Handles Ctrl-C during an uninstall.

use std::thread;

use anyhow::{Context, Result};
use nix::sys::signal::{SigSet, Signal, raise};

use crate::output::say;

/// Starts a thread that waits for Ctrl-C, tells the user how to finish the uninstall, and then lets the signal end the program.
///
/// # Errors
/// Fails if the signal cannot be blocked or the thread cannot be started.
pub(super) fn explain_interrupts() -> Result<()> {
    let signals = SigSet::from(Signal::SIGINT);
    // Threads that start later inherit the signal mask, so they block SIGINT too.
    signals.thread_block().context("cannot block signals")?;
    let wait = move || {
        if let Ok(signal) = signals.wait() {
            say(format_args!("interrupted halfway: run the same command again to remove the rest"));
            // If raising the signal fails, the program continues and finishes the uninstall.
            let _ = signals.thread_unblock().and_then(|()| raise(signal));
        }
    };
    thread::Builder::new().name("signals".into()).spawn(wait).context("cannot start a thread")?;
    Ok(())
}
