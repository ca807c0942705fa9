//! Blocks SIGINT and SIGTERM while a configuration change may still need to be reverted.

use anyhow::{Context, Result};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

/// Guard that blocks SIGINT and SIGTERM until it is dropped, so that Ctrl-C does not terminate the program.
pub(super) struct Interrupts {
    signals: SigSet,
    queue: SignalFd,
}

impl Interrupts {
    pub(super) fn hold() -> Result<Interrupts> {
        let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
        let queue = SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC);
        let queue = queue.context("cannot wait for signals")?;
        signals.thread_block().context("cannot block signals")?;
        Ok(Interrupts { signals, queue })
    }

    /// Returns true if a signal has arrived since the last call.
    pub(super) fn was_signaled(&self) -> bool {
        self.queue.read_signal().is_ok_and(|signal| signal.is_some())
    }
}

impl Drop for Interrupts {
    fn drop(&mut self) {
        let _ = self.signals.thread_unblock();
    }
}
