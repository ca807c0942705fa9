//! A stream of events, one JSON object after the other. Each answer lasts for a moment only, and the next one begins where it
//! ended: Docker 26 waits for 5 s for requests that it serves before it stops anything.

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

/// How long the engine may take to begin: a daemon that starts takes connections long before it answers them.
const BEGINNING: Duration = Duration::from_secs(60);
/// How long an answer lasts at most, in seconds.
const SPAN: u64 = 2;
/// How long an event is waited for.
const QUIET: Duration = Duration::from_millis(500);
/// The longest event, and the longest reason of a refusal, in bytes.
const MAX_EVENT: usize = 1 << 20;

/// A stream that has begun.
pub(crate) struct Events {
    body: Incoming,
    /// When it ends, in seconds since 1970.
    until: u64,
    /// Asks for the next answer. A new connection could have systemd start an engine that has stopped (systemd.socket(5)).
    sender: SendRequest<Full<Bytes>>,
    /// The beginning of the next event.
    unread: Vec<u8>,
    /// Events that came together with the last one.
    ready: VecDeque<Value>,
}

impl Events {
    /// Asks for events from now on, and waits for the beginning of the answer.
    pub(crate) async fn begin(stream: UnixStream, path: &str) -> Result<Events, EngineError> {
        let connected = http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = connected.map_err(|error| broken(path, error))?;
        // Its errors are those of the body.
        tokio::spawn(connection);
        let (body, until) = ask(&mut sender, path, None).await?;
        Ok(Events { body, until, sender, unread: Vec::new(), ready: VecDeque::new() })
    }

    /// Waits for the next event; None if none comes. Breaks when the engine has closed the connection.
    pub(crate) async fn next(&mut self, path: &str) -> Result<ControlFlow<(), Option<Value>>, EngineError> {
        while self.ready.is_empty() {
            let Ok(frame) = timeout(QUIET, self.body.frame()).await else {
                return Ok(ControlFlow::Continue(None));
            };
            let Some(frame) = frame else {
                if self.sender.ready().await.is_err() {
                    return Ok(ControlFlow::Break(()));
                }
                (self.body, self.until) = match ask(&mut self.sender, path, Some(self.until)).await {
                    // It was closed just now.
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

/// Asks for the events since a time, in seconds since 1970, or else from now on. Returns the answer, and when it will end.
#[expect(clippy::disallowed_methods, reason = "the API selects events by their timestamps")]
async fn ask(
    sender: &mut SendRequest<Full<Bytes>>,
    path: &str,
    since: Option<u64>,
) -> Result<(Incoming, u64), EngineError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let until = now + SPAN;
    // With an end and no beginning, Docker also sends all events that it remembers (moby, `daemon/events/events.go`). It refuses
    // times in the wrong order, as when the clock was set back.
    let since = since.unwrap_or(now).min(now);
    let mark = if path.contains('?') { '&' } else { '?' };
    let request = request(Method::GET, &format!("{path}{mark}since={since}&until={until}"), None)?;
    let begun = timeout(BEGINNING, sender.send_request(request)).await;
    let answer = begun.map_err(|late| broken(path, late))?.map_err(|error| broken(path, error))?;
    let (head, body) = answer.into_parts();
    if head.status.is_success() {
        return Ok((body, until));
    }
    let reason = Limited::new(body, MAX_EVENT).collect().await;
    Err(refused(path, head.status, &reason.map(|body| body.to_bytes()).unwrap_or_default()))
}

/// Takes the values that have come whole, and leaves the beginning of the next one.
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
    fn values_are_taken_when_they_are_whole() {
        let mut bytes = b"{\"a\": 1}\n{\"a\": 2} {\"a\"".to_vec();
        assert_eq!(take_values(&mut bytes).unwrap(), [json!({"a": 1}), json!({"a": 2})]);
        assert!(take_values(&mut bytes).unwrap().is_empty());
        bytes.extend_from_slice(b": 3}\n");
        assert_eq!(take_values(&mut bytes).unwrap(), [json!({"a": 3})]);
        assert!(bytes.is_empty());
        assert!(take_values(&mut b"{\"a\"]".to_vec()).is_err());
    }
}
