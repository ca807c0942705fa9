//! A proxy before an API server, which clients take for the server. It delays, refuses, forgets and hangs up when a test says so.
//!
//! It is a program of its own (`tartan-kubernetes proxy`), and takes orders at a Unix socket: a line of JSON, answered by one.

mod orders;
pub mod serve;

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The proxy's socket for orders, beside its certificates.
const SOCKET: &str = "proxy.sock";
/// How long it may take to carry one out.
const PATIENCE: Duration = Duration::from_secs(10);

/// What becomes of requests. Nothing of it is the default: they are passed on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Faults {
    /// Every connection is closed at once.
    pub is_away: bool,
    /// How long requests wait before they are passed on.
    pub delay: Duration,
    /// What they are answered with instead.
    pub refusal: Option<Refusal>,
    /// A bearer token that is answered with 401, as one that has expired.
    pub expired_token: Option<String>,
    /// What lists have.
    pub lists: Lists,
    /// Only requests are concerned whose path contains this.
    pub only: String,
}

/// An answer of the server's that refuses a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The HTTP status, such as 429, 500 or 504.
    pub status: u16,
    /// Seconds until the client may ask again.
    pub retry_after: Option<u32>,
}

/// What lists have. Lists that come as the beginning of a watch are refused unless all is as it should be, as older servers do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lists {
    /// All that there is.
    #[default]
    Complete,
    /// What there was at this resource version.
    AsOf(String),
    /// Nothing.
    Empty,
}

/// A request that came.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// Its method.
    pub method: String,
    /// Its path and query.
    pub path: String,
    /// When it came, after the proxy's start.
    pub at: Duration,
}

/// What the proxy is told.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Order {
    /// What becomes of requests from now on; as before if it does not say.
    faults: Option<Faults>,
    /// Whether running requests are ended, and watches with them.
    hangs_up: bool,
}

/// A proxy that runs.
#[derive(Debug, Clone)]
pub struct Proxy(PathBuf);

impl Proxy {
    /// The proxy whose files are in this folder.
    pub fn at(folder: &Path) -> Proxy {
        Proxy(folder.join(SOCKET))
    }

    /// Says what becomes of requests from now on, and ends those that run. Gives the requests since the last order.
    ///
    /// # Errors
    /// When the proxy does not answer.
    pub fn set(&self, faults: Faults) -> Result<Vec<Seen>> {
        self.order(&Order { faults: Some(faults), hangs_up: true })
    }

    /// Ends all requests that run: clients lose their watches.
    ///
    /// # Errors
    /// When the proxy does not answer.
    pub fn hang_up(&self) -> Result<Vec<Seen>> {
        self.order(&Order { faults: None, hangs_up: true })
    }

    /// The requests since the last order.
    ///
    /// # Errors
    /// When the proxy does not answer.
    pub fn seen(&self) -> Result<Vec<Seen>> {
        self.order(&Order::default())
    }

    fn order(&self, order: &Order) -> Result<Vec<Seen>> {
        let mut stream =
            UnixStream::connect(&self.0).with_context(|| format!("no proxy at {}", self.0.display()))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        writeln!(stream, "{}", serde_json::to_string(order)?)?;
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer)?;
        serde_json::from_str(&answer).context("the proxy has ended")
    }
}
