//! A thread with a loop of its own, which exchanges its latest inputs and results with an event loop.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;

use crate::Signal;

struct Shared<I, R> {
    /// New inputs, which the thread takes.
    inputs: Option<I>,
    results: R,
    must_stop: bool,
}

/// The event loop's handle on the thread. Dropping it waits until the thread has ended.
pub struct Worker<I, R> {
    shared: Arc<Mutex<Shared<I, R>>>,
    thread: Option<JoinHandle<()>>,
}

/// The thread's handle on the event loop.
pub struct Mailbox<I, R> {
    shared: Arc<Mutex<Shared<I, R>>>,
    has_results: Signal,
}

impl<I: Send + 'static, R: Clone + Send + 'static> Worker<I, R> {
    /// Calls `run` in a thread with this name. `results` hold until the thread reports others, and raises `has_results`.
    ///
    /// # Errors
    /// Fails if the thread cannot be created.
    pub fn start(
        name: &str,
        results: R,
        has_results: Signal,
        run: impl FnOnce(&Mailbox<I, R>) + Send + 'static,
    ) -> io::Result<Worker<I, R>> {
        let shared = Arc::new(Mutex::new(Shared { inputs: None, results, must_stop: false }));
        let mailbox = Mailbox { shared: shared.clone(), has_results };
        let thread = thread::Builder::new().name(name.into()).spawn(move || run(&mailbox))?;
        Ok(Worker { shared, thread: Some(thread) })
    }

    /// Replaces the inputs that the thread has not taken yet.
    pub fn send(&self, inputs: I) {
        self.shared.lock().inputs = Some(inputs);
    }

    pub fn results(&self) -> R {
        self.shared.lock().results.clone()
    }
}

impl<I, R> Drop for Worker<I, R> {
    fn drop(&mut self) {
        self.shared.lock().must_stop = true;
        if let Some(thread) = self.thread.take() {
            // A panic in the thread was already printed when it happened.
            thread.join().ok();
        }
    }
}

impl<I, R: PartialEq> Mailbox<I, R> {
    /// Reports the current results, and returns new inputs if there are any. Returns `Break` if the thread must end.
    pub fn exchange(&self, results: R) -> ControlFlow<(), Option<I>> {
        let mut shared = self.shared.lock();
        if shared.must_stop {
            return ControlFlow::Break(());
        }
        if shared.results != results {
            shared.results = results;
            self.has_results.raise();
        }
        ControlFlow::Continue(shared.inputs.take())
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::sync::mpsc::{TryRecvError, channel};

    use nix::poll::{PollFd, PollFlags, poll};

    use super::*;

    #[test]
    fn only_changed_results_raise_the_signal_and_a_drop_ends_the_thread() {
        let signal = Signal::new().unwrap();
        let (alive, has_ended) = channel::<()>();
        let double = move |mailbox: &Mailbox<u8, u8>| {
            let _alive = alive;
            let mut result = 0;
            while let ControlFlow::Continue(input) = mailbox.exchange(result) {
                result = input.map_or(result, |input| input * 2);
                thread::yield_now();
            }
        };
        let worker = Worker::start("test", 0, signal.clone(), double).unwrap();
        worker.send(21);
        assert_eq!(poll(&mut [PollFd::new(signal.as_fd(), PollFlags::POLLIN)], 10_000_u16), Ok(1));
        assert_eq!((signal.take(), worker.results()), (true, 42));
        drop(worker);
        assert_eq!((signal.take(), has_ended.try_recv()), (false, Err(TryRecvError::Disconnected)));
    }
}
