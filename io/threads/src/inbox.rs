//! A command queue for a thread that sleeps in `poll(2)`.

use std::io;
use std::os::fd::AsFd;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::Signal;

/// The sending end of the queue. Sending a command wakes the receiving thread.
#[derive(Debug)]
pub struct Commands<T> {
    sender: Sender<T>,
    wake: Signal,
}

/// The receiving end of the queue, owned by the worker thread.
#[derive(Debug)]
pub struct Inbox<T> {
    receiver: Receiver<T>,
    wake: Signal,
}

/// Creates a queue, and returns its sending and receiving ends.
///
/// # Errors
/// Fails if the eventfd cannot be created.
pub fn open<T>() -> io::Result<(Commands<T>, Inbox<T>)> {
    let wake = Signal::new()?;
    let (sender, receiver) = channel();
    Ok((Commands { sender, wake: wake.clone() }, Inbox { receiver, wake }))
}

impl<T> Commands<T> {
    /// Sends a command. The command is dropped if the receiving thread has exited.
    pub fn send(&self, command: T) {
        if self.sender.send(command).is_ok() {
            self.wake.raise();
        }
    }
}

impl<T> Inbox<T> {
    /// Waits until a command arrives, one of `descriptors` is ready, or the optional timeout `limit` expires.
    ///
    /// # Errors
    /// Fails if poll(2) fails.
    pub fn wait<'a>(&'a self, descriptors: &mut Vec<PollFd<'a>>, limit: Option<Duration>) -> io::Result<()> {
        descriptors.push(PollFd::new(self.wake.as_fd(), PollFlags::POLLIN));
        let timeout = limit.map_or(PollTimeout::NONE, |time| {
            // Round up, so that the thread does not wake just before the deadline.
            PollTimeout::try_from(time.as_millis() + 1).unwrap_or(PollTimeout::MAX)
        });
        match poll(descriptors, timeout) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        // Read the eventfd only if it is ready. Most wake-ups are for packets, where an extra system call would be a large part
        // of the cost.
        if descriptors.last().is_some_and(|wake| wake.any() != Some(false)) {
            self.wake.take();
        }
        Ok(())
    }

    /// Returns the next command without blocking, or None if the queue is empty.
    pub fn take(&self) -> Option<T> {
        self.receiver.try_recv().ok()
    }
}
