//! The thread that relaxes conntrack entries when the flow cache asks for it. Until then, the kernel forwards the connection.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tartan_bpf::{AdoptedPorts, FollowedConnections, RelaxRequests};

use crate::KernelError;
use crate::conntrack::Conntrack;

/// The longest time until the thread notices that it must end.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// Requests are collected for this time after each batch, so that many connections cause few wakeups.
const BATCH_INTERVAL: Duration = Duration::from_millis(1);
/// The records of ended connections are deleted at the start, at this interval, and after this many requests.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(300);
const CLEANUP_REQUESTS: usize = 16_384;

/// Keeps the thread running.
#[derive(Debug)]
pub(super) struct Relaxer {
    _running: Arc<()>,
}

impl Relaxer {
    /// # Errors
    /// Fails if the thread cannot be started.
    pub(super) fn start(
        mut conntrack: Conntrack,
        requests: RelaxRequests,
        followed: FollowedConnections,
        mut adopted: AdoptedPorts,
    ) -> Result<Relaxer, KernelError> {
        let running = Arc::new(());
        let owner = Arc::downgrade(&running);
        let run = move || {
            let reader = match requests.open() {
                Ok(reader) => reader,
                Err(error) => return tracing::error!("the fast path cannot cache TCP: {error}"),
            };
            let (mut next_cleanup, mut count, mut has_failed) = (Instant::now(), 0, false);
            while owner.strong_count() > 0 {
                if count >= CLEANUP_REQUESTS || Instant::now() >= next_cleanup {
                    if let Err(error) = followed.clean_up(&mut adopted, |ends| conntrack.reply_ports(ends)) {
                        tracing::warn!("the fast path cannot forget ended connections: {error}");
                    }
                    (next_cleanup, count) = (Instant::now() + CLEANUP_INTERVAL, 0);
                }
                let batch = reader.wait(MAX_WAIT);
                match conntrack.relax(&batch) {
                    Err(error) if !has_failed => {
                        tracing::warn!("the fast path cannot cache some TCP connections: {error}");
                        has_failed = true;
                    }
                    _ => {}
                }
                count += batch.len();
                thread::sleep(BATCH_INTERVAL);
            }
        };
        thread::Builder::new().name("fast-path".into()).spawn(run).map_err(KernelError::Io)?;
        Ok(Relaxer { _running: running })
    }
}
