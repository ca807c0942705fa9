//! Errors of the agent's socket, for both the server and its clients.

use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use tartan_api::rpc::MAX_MESSAGE;
use thiserror::Error;

use crate::{LAB_LOG, LABS};

/// An error from serving the socket, or from a call that got no response.
#[derive(Debug, Error)]
pub enum RpcError {
    /// The connection to the agent's socket failed.
    #[error("cannot reach the agent at {}: {}; {}", path.display(), reason.desc(), advice(path, *reason))]
    Unreachable {
        /// The socket's path.
        path: PathBuf,
        /// The error from connecting.
        reason: Errno,
    },
    /// The agent accepted the connection but did not respond in time.
    #[error(
        "the agent at {} did not respond within {seconds} s; check its log with `{}`",
        path.display(), show_log(path)
    )]
    Timeout {
        /// The socket's path.
        path: PathBuf,
        /// The timeout that expired.
        seconds: u64,
    },
    /// The connection was closed before the response was complete.
    #[error(
        "the agent at {} closed the connection before responding ({}); check its log with `{}`",
        path.display(), reason.desc(), show_log(path)
    )]
    Broken {
        /// The socket's path.
        path: PathBuf,
        /// The error that ended the connection.
        reason: Errno,
    },
    /// The response cannot be parsed.
    #[error(
        "invalid response from the agent at {}; check that the agent and this program are the same release",
        path.display()
    )]
    Answer {
        /// The socket's path.
        path: PathBuf,
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
    /// The response exceeds the maximum message size.
    #[error("the agent at {} sent a response of over {MAX_MESSAGE} bytes", path.display())]
    LongAnswer {
        /// The socket's path.
        path: PathBuf,
    },
    /// The request exceeds the maximum message size.
    #[error("the request has {bytes} bytes, but the agent's limit is {MAX_MESSAGE}; send it in parts")]
    LongRequest {
        /// The size of the encoded request.
        bytes: usize,
    },
    /// The request cannot be encoded as JSON.
    #[error("the request cannot be encoded as JSON")]
    Request {
        /// The encoding error.
        #[source]
        source: serde_json::Error,
    },
    /// Another process is already listening on the socket.
    #[error("another agent is listening at {}; stop it first, or give this one a different run_dir", path.display())]
    InUse {
        /// The socket's path.
        path: PathBuf,
    },
    /// A file that is not a socket exists at the socket's path.
    #[error("{} exists and is not a socket; move it away", path.display())]
    NotASocket { path: PathBuf },
    /// The path has no parent directory or no file name.
    #[error("{:?} is not a valid socket path: expected a file in a directory", path.display())]
    Path { path: PathBuf },
    /// A file operation failed.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The operation that failed.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

fn advice(socket: &Path, reason: Errno) -> String {
    match (reason, lab_of(socket)) {
        (Errno::EACCES | Errno::EPERM, _) => "only root may connect: try again with sudo".into(),
        (Errno::EAGAIN, _) => "it is too busy to accept a connection: try again in a moment".into(),
        (_, Some(lab)) => {
            format!("see the lab's nodes, and whether their agents run: tartan lab status --lab {lab}")
        }
        (_, None) => {
            "is tartand running? start it with `systemctl start tartand`, or select another agent with --socket or --lab"
                .into()
        }
    }
}

/// Returns the shell command that shows the log of the agent with this socket.
fn show_log(socket: &Path) -> String {
    match lab_of(socket) {
        Some(_) => format!("tail {}", socket.with_file_name(LAB_LOG).display()),
        None => "journalctl -u tartand".into(),
    }
}

/// Returns the name of the lab that a socket belongs to, if any. Lab agents do not run under systemd, so they need different
/// advice.
fn lab_of(socket: &Path) -> Option<&str> {
    socket.strip_prefix(LABS).ok()?.iter().next()?.to_str()
}
