//! The proxy's control socket, and the state that all of its connections share.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

use super::{ControlCommand, Faults, Seen};

/// Maximum number of requests recorded between two commands.
const MAX_SEEN: usize = 100_000;

/// The proxy's shared state: the current faults, and the requests received since the last command.
pub(super) struct ControlState {
    faults: Mutex<Faults>,
    seen: Mutex<Vec<Seen>>,
    start: Instant,
    /// Incremented to make all open connections close.
    hang_up: watch::Sender<u64>,
}

impl ControlState {
    pub(super) fn new() -> ControlState {
        ControlState {
            faults: Mutex::default(),
            seen: Mutex::default(),
            start: Instant::now(),
            hang_up: watch::Sender::new(0),
        }
    }

    /// Records a request, and returns the faults that apply to its path.
    pub(super) fn receive(&self, method: &str, path: &str) -> Faults {
        let mut seen = self.seen.lock();
        if seen.len() < MAX_SEEN {
            seen.push(Seen { method: method.into(), path: path.into(), at: self.start.elapsed() });
        }
        let faults = self.faults.lock();
        if path.contains(&faults.only) { faults.clone() } else { Faults::default() }
    }

    pub(super) fn is_away(&self) -> bool {
        self.faults.lock().is_away
    }

    /// Returns a receiver that notifies a connection when it must close.
    pub(super) fn hang_up(&self) -> watch::Receiver<u64> {
        self.hang_up.subscribe()
    }

    /// Serves the control socket, one command at a time.
    pub(super) async fn take(&self, socket: &Path) -> Result<()> {
        let listener =
            UnixListener::bind(socket).with_context(|| format!("cannot listen on {}", socket.display()))?;
        loop {
            let (stream, _) = listener.accept().await?;
            if let Err(error) = self.handle_command(stream).await {
                eprintln!("cannot handle a control command: {error:#}");
            }
        }
    }

    async fn handle_command(&self, stream: UnixStream) -> Result<()> {
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let order: ControlCommand = serde_json::from_str(&line)?;
        let seen = std::mem::take(&mut *self.seen.lock());
        if let Some(faults) = order.faults {
            *self.faults.lock() = faults;
        }
        if order.hangs_up {
            self.hang_up.send_modify(|count| *count += 1);
        }
        stream.write_all(format!("{}\n", serde_json::to_string(&seen)?).as_bytes()).await?;
        Ok(())
    }
}
