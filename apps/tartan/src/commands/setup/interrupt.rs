//! Holds back the signals by which people end a program, as long as a change may have to be taken back.

use anyhow::{Context, Result};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

/// While this lives, Ctrl-C does not end the program.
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

    /// Whether one has come since the last time.
    pub(super) fn has_come(&self) -> bool {
        self.queue.read_signal().is_ok_and(|signal| signal.is_some())
    }
}

impl Drop for Interrupts {
    fn drop(&mut self) {
        let _ = self.signals.thread_unblock();
    }
}
