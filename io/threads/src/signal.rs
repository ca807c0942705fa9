//! A descriptor by which one thread wakes another that sleeps in `poll(2)`.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use nix::sys::eventfd::{EfdFlags, EventFd};

/// An eventfd that is readable from [`Signal::raise`] until [`Signal::take`]. Clones share it.
#[derive(Debug, Clone)]
pub struct Signal(Arc<EventFd>);

impl Signal {
    /// Creates a signal that is not raised.
    ///
    /// # Errors
    /// Fails if the eventfd cannot be created.
    pub fn new() -> io::Result<Signal> {
        Ok(Signal(Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?)))
    }

    pub fn raise(&self) {
        // The write fails only if the counter is full, and the descriptor is readable then.
        self.0.write(1).ok();
    }

    /// Returns true if the signal was raised, and lowers it.
    pub fn take(&self) -> bool {
        self.0.read().is_ok()
    }
}

impl AsFd for Signal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
