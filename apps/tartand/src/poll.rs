//! The descriptors and deadlines that the event loop waits for. Each component registers its own.

use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// Sleep time if no component has a deadline.
const IDLE_SLEEP: Duration = Duration::from_secs(600);

/// The descriptors and deadlines for one call of poll(2).
#[derive(Default)]
pub(crate) struct PollSet<'a> {
    /// Each descriptor, with a flag that is true if it triggers a full event loop iteration when it is readable.
    fds: Vec<(BorrowedFd<'a>, bool)>,
    tick_at: Option<Instant>,
    wake_at: Option<Instant>,
}

/// The reason why the event loop woke up.
pub(crate) struct Wakeup {
    /// True if a full iteration of the event loop is due.
    pub(crate) is_tick_due: bool,
    readable: Vec<RawFd>,
}

impl Wakeup {
    pub(crate) fn is_readable(&self, fd: BorrowedFd<'_>) -> bool {
        self.readable.contains(&fd.as_raw_fd())
    }
}

impl<'a> PollSet<'a> {
    /// Requests a full iteration of the event loop when `fd` is readable.
    pub(crate) fn tick_on(&mut self, fd: BorrowedFd<'a>) {
        self.fds.push((fd, true));
    }

    /// Wakes the loop when `fd` is readable, but requests no full iteration. The component reads the descriptor itself.
    pub(crate) fn wake_on(&mut self, fd: BorrowedFd<'a>) {
        self.fds.push((fd, false));
    }

    /// Requests a full iteration of the event loop no later than `at`.
    pub(crate) fn tick_at(&mut self, at: impl IntoIterator<Item = Instant>) {
        self.tick_at = self.tick_at.into_iter().chain(at).min();
    }

    /// Wakes the loop no later than `at`, but requests no full iteration.
    pub(crate) fn wake_at(&mut self, at: impl IntoIterator<Item = Instant>) {
        self.wake_at = self.wake_at.into_iter().chain(at).min();
    }

    /// Sleeps until a descriptor is readable or a deadline passes.
    pub(crate) fn wait(self) -> anyhow::Result<Wakeup> {
        let now = Instant::now();
        let wake_at = self.tick_at.into_iter().chain(self.wake_at).min().unwrap_or(now + IDLE_SLEEP);
        // Round up to whole milliseconds, so that the loop does not wake just before the deadline.
        let left = wake_at.saturating_duration_since(now).as_millis() + 1;
        let timeout = if wake_at <= now {
            PollTimeout::ZERO
        } else {
            PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX)
        };
        let mut fds: Vec<PollFd<'_>> =
            self.fds.iter().map(|(fd, _)| PollFd::new(*fd, PollFlags::POLLIN)).collect();
        match poll(&mut fds, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error).context("cannot wait for events"),
        }
        let mut is_tick_due = self.tick_at.is_some_and(|at| Instant::now() >= at);
        let mut readable = Vec::new();
        for (polled, (fd, ticks)) in fds.iter().zip(&self.fds) {
            if polled.any() == Some(true) {
                is_tick_due |= *ticks;
                readable.push(fd.as_raw_fd());
            }
        }
        Ok(Wakeup { is_tick_due, readable })
    }
}
