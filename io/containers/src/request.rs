//! Builds requests to a container engine, and defines their errors.

use std::path::PathBuf;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use serde_json::Value;
use tartan_http::AnyError;
use thiserror::Error;

/// An error from a request to a container engine.
#[derive(Debug, Error)]
pub enum EngineError {
    /// The engine is not running, or uses a different socket.
    #[error("cannot connect to {}", socket.display())]
    Absent {
        /// The path of the socket that was tried.
        socket: PathBuf,
    },
    /// The engine responded with an error status.
    #[error("request {path} failed: {status} {message}")]
    Refused {
        /// The request's path.
        path: String,
        /// The HTTP status.
        status: u16,
        /// The engine's error message.
        message: String,
    },
    /// The engine describes a container that Tartan cannot handle.
    #[error("container {container}: {reason}")]
    Unsupported { container: String, reason: String },
    /// The response did not arrive, or could not be read.
    #[error("no valid response to request {path}")]
    Broken {
        /// The request's path.
        path: String,
        /// The underlying error.
        #[source]
        source: AnyError,
    },
}

pub(crate) fn request(
    method: Method,
    path: &str,
    body: Option<&Value>,
) -> Result<Request<Full<Bytes>>, EngineError> {
    let body = body.map(Value::to_string).unwrap_or_default();
    // Docker and podman ignore the Host header, but HTTP requires it.
    let request = Request::builder().method(method).uri(path).header(HOST, "localhost");
    let request = request.header(CONTENT_TYPE, "application/json").body(Full::new(Bytes::from(body)));
    request.map_err(|error| broken(path, error))
}

pub(crate) fn refused(path: &str, status: StatusCode, body: &[u8]) -> EngineError {
    let reason: Value = serde_json::from_slice(body).unwrap_or_default();
    let message = reason.get("message").and_then(Value::as_str).or(status.canonical_reason());
    EngineError::Refused {
        path: path.into(),
        status: status.as_u16(),
        message: message.unwrap_or_default().into(),
    }
}

pub(crate) fn broken(path: &str, source: impl Into<AnyError>) -> EngineError {
    EngineError::Broken { path: path.into(), source: source.into() }
}
