//! A blocking client for the API of a container engine.

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper::body::Bytes;
use hyper::{Method, Response};
use serde_json::Value;
use tartan_http::exchange;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::events::Events;
use crate::request::{EngineError, broken, refused, request};

/// A client for Docker or podman, which connects through the engine's Unix socket.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: PathBuf,
}

impl Engine {
    /// Creates a client for the engine that listens on `socket`. Does not connect until a request is made.
    pub fn new(socket: &Path) -> Engine {
        Engine { socket: socket.into() }
    }

    /// Sends a GET request. `path` includes the query and must already be percent-encoded.
    ///
    /// # Errors
    /// Fails if there is no response within `time`, or the engine returns an error.
    pub fn get(&self, path: &str, time: Duration) -> Result<Value, EngineError> {
        self.ask(Method::GET, path, None, time)
    }

    /// Sends a POST request with a JSON body.
    ///
    /// # Errors
    /// Fails if there is no response within `time`, or the engine returns an error.
    pub fn post(&self, path: &str, body: &Value, time: Duration) -> Result<Value, EngineError> {
        self.ask(Method::POST, path, Some(body), time)
    }

    /// Sends a DELETE request.
    ///
    /// # Errors
    /// Fails if there is no response within `time`, or the engine returns an error.
    pub fn delete(&self, path: &str, time: Duration) -> Result<Value, EngineError> {
        self.ask(Method::DELETE, path, None, time)
    }

    /// Passes each event of a stream to the callback `event`, until it returns `Break` or the engine closes the connection. The
    /// callback gets `None` when the engine first responds, and after every 500 ms without an event.
    ///
    /// # Errors
    /// Fails if the engine returns an error or does not start the stream within a minute, or if the stream cannot be read.
    pub fn follow(
        &self,
        path: &str,
        mut event: impl FnMut(Option<Value>) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        let runtime = runtime(path)?;
        let mut events = runtime.block_on(async {
            let stream = self.connect(path).await?;
            Events::begin(stream, path).await
        })?;
        let mut news = None;
        // The callback may send requests, which start another runtime, so it must be called outside `block_on`.
        while event(news).is_continue() {
            news = match runtime.block_on(events.next(path))? {
                ControlFlow::Continue(next) => next,
                ControlFlow::Break(()) => break,
            };
        }
        Ok(())
    }

    fn ask(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        time: Duration,
    ) -> Result<Value, EngineError> {
        let request = request(method, path, body)?;
        let answer = runtime(path)?.block_on(async {
            let stream = self.connect(path).await?;
            let answer = timeout(time, exchange(stream, request)).await;
            answer.unwrap_or_else(|late| Err(late.into())).map_err(|error| broken(path, error))
        })?;
        read(path, &answer)
    }

    async fn connect(&self, path: &str) -> Result<UnixStream, EngineError> {
        let connected = UnixStream::connect(&self.socket).await;
        connected.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                EngineError::Absent { socket: self.socket.clone() }
            }
            _ => broken(path, error),
        })
    }
}

/// Creates a single-threaded runtime. That is enough, because requests are rare and each one blocks until its response.
fn runtime(path: &str) -> Result<Runtime, EngineError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build();
    runtime.map_err(|error| broken(path, error))
}

fn read(path: &str, answer: &Response<Bytes>) -> Result<Value, EngineError> {
    if !answer.status().is_success() {
        return Err(refused(path, answer.status(), answer.body()));
    }
    // Some responses have no body, such as those with status 204.
    if answer.body().is_empty() {
        return Ok(Value::Null);
    }
    serde_json::from_slice(answer.body()).map_err(|error| broken(path, error))
}
