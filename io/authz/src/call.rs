//! One call of gRPC: what it may take, its message, and the answer (gRPC, "gRPC over HTTP2").

use std::convert::Infallible;
use std::future::{Ready, ready};

use http_body_util::combinators::WithTrailers;
use http_body_util::{BodyExt, Either, Empty, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{HeaderMap, Response};
use prost::Message;

use crate::message::{CheckRequest, CheckResponse};
use crate::quota::{Claim, Limit, Quota};
use crate::{Answer, Check};

/// The longest message in bytes.
pub const MAX_MESSAGE: usize = 1 << 20;
/// Calls of one pod that are open at once; more are refused.
pub const MAX_CALLS: usize = 1000;
const CALLS: Limit = Limit { guaranteed: 64, pod: MAX_CALLS, node: 8 * MAX_CALLS };
/// What their messages take together.
const BYTES: Limit = Limit { guaranteed: MAX_MESSAGE / 8, pod: 8 * MAX_MESSAGE, node: 32 * MAX_MESSAGE };

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Why a call has no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    InvalidArgument,
    ResourceExhausted,
    Unimplemented,
    Unavailable,
}

impl Failure {
    /// Its number in the protocol.
    fn status(self) -> HeaderValue {
        HeaderValue::from_static(match self {
            Failure::InvalidArgument => "3",
            Failure::ResourceExhausted => "8",
            Failure::Unimplemented => "12",
            Failure::Unavailable => "14",
        })
    }
}

/// What the open calls of a pod take.
#[derive(Debug)]
pub(crate) struct Load {
    calls: Quota,
    bytes: Quota,
}

/// The part of one call, given back at its end.
pub(crate) struct Share {
    _call: Claim,
    bytes: Claim,
}

impl Default for Load {
    fn default() -> Load {
        Load { calls: Quota::new(CALLS), bytes: Quota::new(BYTES) }
    }
}

impl Load {
    /// The load of another pod of the same node.
    pub(crate) fn sibling(&self) -> Load {
        Load { calls: self.calls.sibling(), bytes: self.bytes.sibling() }
    }

    /// Begins a call, if there is room for another.
    pub(crate) fn begin(&self) -> Result<Share, Failure> {
        // There is room again in a moment, and proxies only repeat what is unavailable.
        let call = self.calls.take_one().ok_or(Failure::Unavailable)?;
        Ok(Share { _call: call, bytes: self.bytes.claim() })
    }
}

impl Share {
    /// Reads what the proxy says.
    pub(crate) async fn read(&mut self, mut body: Incoming) -> Result<Check, Failure> {
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            // The proxy has given up.
            let frame = frame.map_err(|_| Failure::Unavailable)?;
            if let Ok(data) = frame.into_data() {
                self.take(data.len())?;
                bytes.extend_from_slice(&data);
            }
        }
        let request = unframe(&bytes).and_then(|message| CheckRequest::decode(message).ok());
        request.map(Check::from).ok_or(Failure::InvalidArgument)
    }

    fn take(&mut self, length: usize) -> Result<(), Failure> {
        if self.bytes.amount() + length > MAX_MESSAGE {
            return Err(Failure::ResourceExhausted);
        }
        if self.bytes.grow(length) { Ok(()) } else { Err(Failure::Unavailable) }
    }
}

/// A message with its status behind it, or nothing.
pub(crate) type Body =
    Either<WithTrailers<Full<Bytes>, Ready<Option<Result<HeaderMap, Infallible>>>>, Empty<Bytes>>;

/// The response for an answer. Where there is none, the status stands in the head and nothing follows.
pub(crate) fn response(answer: Result<Answer, Failure>) -> Response<Body> {
    let message = answer.and_then(|answer| match answer {
        Answer::Allow(rule) => Ok(CheckResponse::new(true, rule)),
        Answer::Deny(rule) => Ok(CheckResponse::new(false, rule)),
        Answer::Unavailable => Err(Failure::Unavailable),
    });
    let (status, body) = match message {
        Ok(message) => {
            let trailers = HeaderMap::from_iter([(STATUS, HeaderValue::from_static("0"))]);
            (None, Either::Left(Full::new(frame(&message)).with_trailers(ready(Some(Ok(trailers))))))
        }
        Err(failure) => (Some(failure.status()), Either::Right(Empty::new())),
    };
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response.headers_mut().extend(status.map(|status| (STATUS, status)));
    response
}

/// A message as it is sent: behind a byte that says whether it is compressed, and its length in four.
fn frame(message: &CheckResponse) -> Bytes {
    let message = message.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [[0].as_slice(), &length.to_be_bytes(), &message].concat().into()
}

/// The message of a call; None if it is compressed, or not exactly one.
fn unframe(bytes: &[u8]) -> Option<&[u8]> {
    let (&[is_compressed, ref length @ ..], message) = bytes.split_first_chunk::<5>()?;
    let is_whole = u32::from_be_bytes(*length) as usize == message.len();
    (is_compressed == 0 && is_whole).then_some(message)
}
