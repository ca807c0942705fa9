//! The tunnel thread, which coordinates the data path, the handshakes and the password file.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};

use anyhow::Context;
use parking_lot::Mutex;
use tartan_decide::SleeveSetup;
use tartan_model::NodeId;
use tracing::error;

use crate::cluster::ClusterBackend;
use crate::reply::Reply;
use crate::tunnel::worker::{Input, TunnelConfig, Worker};
use crate::tunnel::{PasswordTrial, TunnelBackend, TunnelCounters, TunnelSink};

/// Maximum number of further inputs that are handled in one batch, before their results are sent out.
const BATCH: usize = 256;

/// The handle of the tunnel thread. Dropping it stops the thread, but keeps the TUN device and routes.
pub struct TunnelThread {
    inputs: Sender<Input>,
    counters: Arc<Mutex<TunnelCounters>>,
    thread: Option<JoinHandle<()>>,
}

impl TunnelThread {
    /// Starts the thread. If the previous agent ran the tunnel, packets are forwarded again by the time this returns.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(config: TunnelConfig, sink: TunnelSink) -> anyhow::Result<TunnelThread> {
        let (inputs, received) = channel();
        let counters = Arc::default();
        let mut worker = Worker::new(config, sink, inputs.clone(), Arc::clone(&counters));
        worker.resume();
        let run = move || run(worker, &received);
        let thread = thread::Builder::new().name("tunnel".into()).spawn(run);
        let thread = Some(thread.context("cannot start a thread")?);
        Ok(TunnelThread { inputs, counters, thread })
    }

    /// Passes the cluster backend to the thread, which needs the cluster ID to derive keys.
    pub fn join(&self, cluster: Arc<dyn ClusterBackend>) {
        self.send(Input::Join(cluster));
    }

    fn send(&self, input: Input) {
        if self.inputs.send(input).is_err() {
            error!("the sleeve tunnel's thread has exited");
        }
    }
}

impl TunnelBackend for TunnelThread {
    fn set(&self, setup: Option<SleeveSetup>) {
        self.send(Input::Set(setup));
    }

    fn confirm(&self, peer: NodeId, revision: u64) {
        self.send(Input::Confirm(peer, revision));
    }

    fn renew(&self, peer: NodeId) {
        self.send(Input::Renew(peer));
    }

    fn confirm_withdrawal(&self) {
        self.send(Input::KeysEnded);
    }

    fn counters(&self) -> TunnelCounters {
        self.counters.lock().clone()
    }

    fn test_passwords(&self, reply: Reply<PasswordTrial>) {
        self.send(Input::TestPasswords(reply));
    }
}

impl Drop for TunnelThread {
    fn drop(&mut self) {
        // Sending fails only if the thread has panicked, which `join` reports below.
        let _ = self.inputs.send(Input::End);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            error!("the sleeve tunnel's thread panicked");
        }
    }
}

fn run(mut worker: Worker, inputs: &Receiver<Input>) {
    loop {
        let first = match inputs.recv_timeout(worker.wait()) {
            Ok(input) => Some(input),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        for input in first.into_iter().chain(inputs.try_iter().take(BATCH)) {
            if matches!(input, Input::End) {
                worker.save();
                return;
            }
            worker.handle(input);
        }
        worker.advance();
    }
}
