//! A fault-injecting proxy that clients use in place of the API server. Tests can make it delay or reject requests, return
//! wrong lists, and close connections.
//!
//! The proxy runs as a separate process (`tartan-kubernetes proxy`). It is controlled through a Unix socket, where each command
//! and each response is one line of JSON.

mod control;
pub mod serve;

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The file name of the proxy's control socket, in the directory with its certificates.
const SOCKET: &str = "proxy.sock";
/// Maximum time to wait for the proxy's response to a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The faults that the proxy injects. By default there are none, and requests are forwarded unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Faults {
    /// If true, every connection is closed immediately.
    pub is_away: bool,
    /// Delay before each request is handled.
    pub delay: Duration,
    /// An error response to send instead of forwarding the request.
    pub refusal: Option<Refusal>,
    /// A bearer token to treat as expired. Requests with this token get a 401 response.
    pub expired_token: Option<String>,
    /// How list requests are answered.
    pub lists: Lists,
    /// Limits the faults, except `is_away`, to requests whose path contains this text.
    pub only: String,
}

/// An injected HTTP error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The HTTP status, such as 429, 500 or 504.
    pub status: u16,
    /// The `Retry-After` header, in seconds.
    pub retry_after: Option<u32>,
}

/// How the proxy answers list requests. In every mode except `Complete` it also rejects streaming lists, as older servers do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lists {
    /// Lists are passed through unchanged.
    #[default]
    Complete,
    /// Lists are stale: they show the state at this resource version.
    AsOf(String),
    /// Lists contain no items.
    Empty,
}

/// A request that the proxy received.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// The HTTP method.
    pub method: String,
    /// The path and query string.
    pub path: String,
    /// The arrival time, measured from the start of the proxy.
    pub at: Duration,
}

/// A command sent to the proxy's control socket.
#[derive(Debug, Default, Serialize, Deserialize)]
struct ControlCommand {
    /// The faults to inject from now on. None keeps the current faults.
    faults: Option<Faults>,
    /// Whether to close all open connections, which ends running requests and watches.
    hangs_up: bool,
}

/// A handle for controlling a running proxy.
#[derive(Debug, Clone)]
pub struct Proxy(PathBuf);

impl Proxy {
    /// Returns a handle to the proxy whose control socket is in `folder`.
    pub fn at(folder: &Path) -> Proxy {
        Proxy(folder.join(SOCKET))
    }

    /// Sets the faults to inject, and closes all open connections. Returns the requests received since the previous command.
    ///
    /// # Errors
    /// Fails if the proxy does not respond.
    pub fn set(&self, faults: Faults) -> Result<Vec<Seen>> {
        self.order(&ControlCommand { faults: Some(faults), hangs_up: true })
    }

    /// Closes all open connections, so that clients lose their watches. Returns the requests received since the previous
    /// command.
    ///
    /// # Errors
    /// Fails if the proxy does not respond.
    pub fn hang_up(&self) -> Result<Vec<Seen>> {
        self.order(&ControlCommand { faults: None, hangs_up: true })
    }

    /// Returns the requests received since the previous command.
    ///
    /// # Errors
    /// Fails if the proxy does not respond.
    pub fn seen(&self) -> Result<Vec<Seen>> {
        self.order(&ControlCommand::default())
    }

    fn order(&self, order: &ControlCommand) -> Result<Vec<Seen>> {
        let mut stream =
            UnixStream::connect(&self.0).with_context(|| format!("no proxy at {}", self.0.display()))?;
        stream.set_read_timeout(Some(COMMAND_TIMEOUT))?;
        writeln!(stream, "{}", serde_json::to_string(order)?)?;
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer)?;
        serde_json::from_str(&answer).context("the proxy exited without a valid response")
    }
}
