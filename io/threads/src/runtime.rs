//! A thread that runs a Tokio runtime for synchronous callers.

use std::future::Future;
use std::io;
use std::sync::mpsc::sync_channel;
use std::thread::{self, JoinHandle};

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A thread with its own Tokio runtime. Dropping this value stops the thread.
pub struct Runtime {
    handle: Handle,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Runtime {
    /// Starts the runtime on a new thread with this name.
    ///
    /// # Errors
    /// Fails if the system cannot create the thread or the runtime's file descriptors.
    pub fn start(name: &str) -> io::Result<Runtime> {
        // DNS lookups run on short-lived blocking threads.
        let runtime =
            Builder::new_current_thread().enable_io().enable_time().max_blocking_threads(2).build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel::<()>();
        let run = move || {
            // A dropped sender also means stop.
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        };
        let thread = thread::Builder::new().name(name.into()).spawn(run)?;
        Ok(Runtime { handle, stop: Some(stop), thread: Some(thread) })
    }

    /// Runs `work` on the runtime's thread, and blocks until it finishes. Returns None if the thread has exited.
    pub fn wait<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let (done, outcome) = sync_channel(1);
        self.handle.spawn(async move {
            // Sending fails only if the caller is gone.
            let _ = done.send(work.await);
        });
        outcome.recv().ok()
    }

    /// Runs `work` on the runtime's thread in the background. The returned handle can abort it.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) -> tokio::task::AbortHandle {
        self.handle.spawn(work).abort_handle()
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // A panic in the thread was already printed when it happened.
            let _ = thread.join();
        }
    }
}
