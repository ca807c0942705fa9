//! Work that runs once in a thread of its own, and wakes an event loop with its result.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use crate::Signal;

/// Runs one piece of work at a time. The descriptor is readable while a result waits for [`Job::take`].
#[derive(Debug)]
pub struct Job<T> {
    finished: Signal,
    running: Option<Receiver<T>>,
}

impl<T: Send + 'static> Job<T> {
    /// Creates a job that is not running.
    ///
    /// # Errors
    /// Fails if the eventfd cannot be created.
    pub fn new() -> io::Result<Job<T>> {
        Ok(Job { finished: Signal::new()?, running: None })
    }

    /// Returns true from [`Job::start`] until the result is taken.
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Runs `work` in a thread with this name.
    ///
    /// # Errors
    /// Fails if the job is running, or if the thread cannot be created.
    pub fn start(&mut self, name: &str, work: impl FnOnce() -> T + Send + 'static) -> io::Result<()> {
        if self.is_running() {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        let (sender, receiver) = channel();
        let finished = self.finished.clone();
        thread::Builder::new().name(name.into()).spawn(move || {
            // Sending fails only if the job was dropped.
            sender.send(work()).ok();
            finished.raise();
        })?;
        self.running = Some(receiver);
        Ok(())
    }

    /// Returns the result, once the work has finished.
    pub fn take(&mut self) -> Option<T> {
        if !self.is_running() || !self.finished.take() {
            return None;
        }
        self.running.take()?.try_recv().ok()
    }
}

impl<T> AsFd for Job<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.finished.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use nix::poll::{PollFd, PollFlags, poll};

    use super::*;

    fn is_readable(job: &Job<u8>, timeout_ms: u16) -> bool {
        poll(&mut [PollFd::new(job.as_fd(), PollFlags::POLLIN)], timeout_ms).unwrap() == 1
    }

    #[test]
    fn one_job_runs_at_a_time_and_wakes_the_caller_once() {
        let mut job = Job::new().unwrap();
        for number in [1, 2] {
            let (release, released) = channel();
            job.start("test", move || released.recv().unwrap()).unwrap();
            assert!(job.start("test", || 0).is_err());
            assert_eq!((job.take(), is_readable(&job, 0)), (None, false));
            release.send(number).unwrap();
            assert!(is_readable(&job, 10_000));
            assert_eq!(job.take(), Some(number));
            assert!(!job.is_running() && !is_readable(&job, 0));
        }
    }
}
