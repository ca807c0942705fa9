//! Catches termination signals such as Ctrl-C, so that this program can clean up before it exits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// A shared flag that is set when SIGINT, SIGTERM or SIGHUP arrives.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stop(Arc<AtomicBool>);

impl Stop {
    /// Installs handlers for SIGINT, SIGTERM and SIGHUP. These signals then set the flag instead of terminating the process.
    ///
    /// # Errors
    /// Fails if a signal handler cannot be installed.
    pub(crate) fn on_signals() -> Result<Stop> {
        let stop = Stop::default();
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&stop.0)).context("cannot catch signals")?;
        }
        Ok(stop)
    }

    /// Returns true if a termination signal has arrived.
    pub(crate) fn is_requested(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn request(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
