//! Reads an engine's event stream, which is a sequence of JSON objects. Each request covers only a short interval, and the next
//! one continues where it ended. This is because Docker 26, when it shuts down, waits up to 5 s for open requests before it
//! stops anything.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http_body_util::{BodyExt, Full, Limited};
use hyper::Method;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use serde_json::{Deserializer, Value};
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::request::{EngineError, broken, refused, request};

/// Timeout for the start of a response. A daemon that is starting accepts connections long before it responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time that one response stays open, in seconds.
const REQUEST_SPAN_SECONDS: u64 = 2;
/// How long [`Events::next`] waits for an event.
const EVENT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum size of an event or of an error response, in bytes.
const MAX_EVENT: usize = 1 << 20;

/// An open event stream.
pub(crate) struct Events {
    body: Incoming,
    /// The time at which the current response ends, in seconds since the Unix epoch.
    until: u64,
    /// Sends the next request on the same connection. A new connection could make systemd restart an engine that has stopped
    /// (systemd.socket(5)).
    sender: SendRequest<Full<Bytes>>,
    /// The bytes of an event that has not arrived completely.
    unread: Vec<u8>,
    /// Events that have been parsed but not yet returned.
    ready: VecDeque<Value>,
}

impl Events {
    /// Requests the events from now on, and waits for the response to start.
    pub(crate) async fn begin(stream: UnixStream, path: &str) -> Result<Events, EngineError> {
        let connected = http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = connected.map_err(|error| broken(path, error))?;
        // Connection errors are reported when the body is read, so the task's result can be ignored.
        tokio::spawn(connection);
        let (body, until) = ask(&mut sender, path, None).await?;
        Ok(Events { body, until, sender, unread: Vec::new(), ready: VecDeque::new() })
    }

    /// Waits for the next event. Returns `Continue(None)` on timeout, and `Break` if the engine has closed the connection.
    pub(crate) async fn next(&mut self, path: &str) -> Result<ControlFlow<(), Option<Value>>, EngineError> {
        while self.ready.is_empty() {
            let Ok(frame) = timeout(EVENT_TIMEOUT, self.body.frame()).await else {
                return Ok(ControlFlow::Continue(None));
            };
            let Some(frame) = frame else {
                if self.sender.ready().await.is_err() {
                    return Ok(ControlFlow::Break(()));
                }
                (self.body, self.until) = match ask(&mut self.sender, path, Some(self.until)).await {
                    // The engine closed the connection after the check above.
                    Err(EngineError::Broken { .. }) => return Ok(ControlFlow::Break(())),
                    next => next?,
                };
                continue;
            };
            let frame = frame.map_err(|error| broken(path, error))?;
            self.unread.extend_from_slice(&frame.into_data().unwrap_or_default());
            self.ready.extend(take_values(&mut self.unread).map_err(|error| broken(path, error))?);
            if self.unread.len() > MAX_EVENT {
                return Err(broken(path, format!("an event is longer than {MAX_EVENT} bytes")));
            }
        }
        Ok(ControlFlow::Continue(self.ready.pop_front()))
    }
}

/// Requests the events since `since` (in seconds since the Unix epoch), or from now on. Returns the response body and the time
/// at which it will end.
#[expect(clippy::disallowed_methods, reason = "the API selects events by their timestamps")]
async fn ask(
    sender: &mut SendRequest<Full<Bytes>>,
    path: &str,
    since: Option<u64>,
) -> Result<(Incoming, u64), EngineError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let until = now + REQUEST_SPAN_SECONDS;
    // Given `until` without `since`, Docker also sends all past events that it has stored (moby, `daemon/events/events.go`). It
    // rejects a `since` later than `until`, which could happen if the clock was set back.
    let since = since.unwrap_or(now).min(now);
    let mark = if path.contains('?') { '&' } else { '?' };
    let request = request(Method::GET, &format!("{path}{mark}since={since}&until={until}"), None)?;
    let begun = timeout(RESPONSE_TIMEOUT, sender.send_request(request)).await;
    let answer = begun.map_err(|late| broken(path, late))?.map_err(|error| broken(path, error))?;
    let (head, body) = answer.into_parts();
    if head.status.is_success() {
        return Ok((body, until));
    }
    let reason = Limited::new(body, MAX_EVENT).collect().await;
    Err(refused(path, head.status, &reason.map(|body| body.to_bytes()).unwrap_or_default()))
}

/// Removes the complete JSON values from `bytes` and returns them. An incomplete value stays in `bytes`.
fn take_values(bytes: &mut Vec<u8>) -> Result<Vec<Value>, serde_json::Error> {
    let mut stream = Deserializer::from_slice(bytes).into_iter();
    let mut values = Vec::new();
    loop {
        match stream.next() {
            Some(Ok(value)) => values.push(value),
            Some(Err(error)) if !error.is_eof() => return Err(error),
            _ => break,
        }
    }
    let read = stream.byte_offset();
    bytes.drain(..read);
    Ok(values)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_complete_values_are_taken() {
        let mut bytes = b"{\"a\": 1}\n{\"a\": 2} {\"a\"".to_vec();
        assert_eq!(take_values(&mut bytes).unwrap(), [json!({"a": 1}), json!({"a": 2})]);
        assert!(take_values(&mut bytes).unwrap().is_empty());
        bytes.extend_from_slice(b": 3}\n");
        assert_eq!(take_values(&mut bytes).unwrap(), [json!({"a": 3})]);
        assert!(bytes.is_empty());
        assert!(take_values(&mut b"{\"a\"]".to_vec()).is_err());
    }
}
