//! Errors of requests to the API server.

use std::error::Error as StdError;
use std::fmt;
use std::time::Duration;

use thiserror::Error;

/// The reason why a request failed.
#[derive(Debug, Error)]
pub enum KubeError {
    /// The connection could not be established, or it broke.
    #[error("the API server cannot be reached")]
    Unreachable(#[source] Box<dyn StdError + Send + Sync>),
    /// The server did not respond in time.
    #[error("the API server has not answered within {} s", .0.as_secs())]
    Silent(Duration),
    /// The server responded with an error.
    #[error("the API server returned: {0}")]
    Refused(Refusal),
    /// The response is not valid JSON, or lacks a required field.
    #[error("invalid response from the API server")]
    Answer(#[from] serde_json::Error),
    /// The request cannot be built.
    #[error("cannot build a request to the API server")]
    Request(#[from] http::Error),
    /// The server returned an older `resourceVersion` than it did before.
    #[error(
        "the API server went back to resourceVersion {found} of {kind}, from {known}: its data is ignored \
         until it has caught up; if it was restored from a backup, restart this agent"
    )]
    Older {
        /// The kind of the affected objects.
        kind: &'static str,
        /// The `resourceVersion` that the server returned now.
        found: u64,
        /// The newer `resourceVersion` that was seen before.
        known: u64,
    },
    /// The server now belongs to a different cluster than when the agent started.
    #[error(
        "the API server belongs to another cluster than when this agent started, or has lost all data; its \
         data is ignored: if this is intended, restart this agent"
    )]
    OtherCluster,
    /// Many known objects are missing from the server, and it does not confirm that they were deleted.
    #[error(
        "{gone} of {known} {kind} have disappeared from the API server, but their deletion is unconfirmed: \
         {why}; they stay in force"
    )]
    UnconfirmedDeletions {
        /// The kind of the affected objects.
        kind: &'static str,
        /// Number of missing objects.
        gone: usize,
        /// Number of objects that were known before.
        known: usize,
        /// Why the deletion is considered unconfirmed.
        why: &'static str,
    },
    /// The client's thread has stopped.
    #[error("the agent is stopping")]
    Ended,
}

/// An error response from the API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The HTTP status, such as 403.
    pub code: u16,
    /// The machine-readable reason, such as `Forbidden`. Empty if there is none.
    pub reason: String,
    /// The human-readable error message.
    pub message: String,
    /// How long the server asks the client to wait before retrying.
    pub retry_after: Option<Duration>,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.message.as_str() {
            "" => write!(f, "{} {}", self.code, self.reason),
            message => write!(f, "{message} ({})", self.code),
        }
    }
}

impl From<kube::Error> for KubeError {
    /// Treats every `kube` error as a connection failure. HTTP error responses never take this path, because this crate parses
    /// them itself.
    fn from(error: kube::Error) -> KubeError {
        KubeError::Unreachable(match error {
            kube::Error::Service(cause) => cause,
            error => Box::new(error),
        })
    }
}

impl KubeError {
    /// Returns the server's error response, if this error is one.
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            KubeError::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// Returns true if the server could not be reached or did not respond.
    pub fn is_away(&self) -> bool {
        matches!(self, KubeError::Unreachable(_) | KubeError::Silent(_))
    }
}
