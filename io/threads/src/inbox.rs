//! Commands for a thread that sleeps until a descriptor is ready.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};

/// Sends commands to a thread, and wakes it.
#[derive(Debug)]
pub struct Commands<T> {
    sender: Sender<T>,
    wake: Arc<EventFd>,
}

/// The thread's end.
#[derive(Debug)]
pub struct Inbox<T> {
    receiver: Receiver<T>,
    wake: Arc<EventFd>,
}

/// Makes both ends.
///
/// # Errors
/// When there is no descriptor for it.
pub fn open<T>() -> io::Result<(Commands<T>, Inbox<T>)> {
    let wake = EventFd::from_value_and_flags(0, EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
    let (wake, (sender, receiver)) = (Arc::new(wake), channel());
    Ok((Commands { sender, wake: wake.clone() }, Inbox { receiver, wake }))
}

impl<T> Commands<T> {
    /// Sends a command. A thread that has ended takes no more.
    pub fn send(&self, command: T) {
        if self.sender.send(command).is_ok() {
            let _ = self.wake.write(1);
        }
    }
}

impl<T> Inbox<T> {
    /// Waits until there is a command, one of the descriptors is ready, or the time is over, if there is a limit.
    ///
    /// # Errors
    /// When the kernel cannot wait for them.
    pub fn wait<'a>(&'a self, descriptors: &mut Vec<PollFd<'a>>, limit: Option<Duration>) -> io::Result<()> {
        descriptors.push(PollFd::new(self.wake.as_fd(), PollFlags::POLLIN));
        let timeout = limit.map_or(PollTimeout::NONE, |time| {
            // Rounded up, so as not to wake just before.
            PollTimeout::try_from(time.as_millis() + 1).unwrap_or(PollTimeout::MAX)
        });
        match poll(descriptors, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        // Most wake-ups are of packets, for which this call would be a large part of the work.
        if descriptors.last().is_some_and(|wake| wake.any() != Some(false)) {
            let _ = self.wake.read();
        }
        Ok(())
    }

    /// Returns the next command; None if there is none.
    pub fn take(&self) -> Option<T> {
        self.receiver.try_recv().ok()
    }
}
