//! Ctrl-C while things are being removed.

use std::thread;

use anyhow::{Context, Result};
use nix::sys::signal::{SigSet, Signal, raise};

use crate::output::say;

/// From now on Ctrl-C says what is left to do, and then ends the program as before.
///
/// # Errors
/// When the signal cannot be waited for.
pub(super) fn explain_interrupts() -> Result<()> {
    let signals = SigSet::from(Signal::SIGINT);
    // Threads that start later block it, too.
    signals.thread_block().context("cannot block signals")?;
    let wait = move || {
        if let Ok(signal) = signals.wait() {
            say(format_args!("interrupted halfway: run the same command again to remove the rest"));
            // If that fails, the program goes on and removes the rest itself.
            let _ = signals.thread_unblock().and_then(|()| raise(signal));
        }
    };
    thread::Builder::new().name("signals".into()).spawn(wait).context("cannot start a thread")?;
    Ok(())
}
