//! A single gRPC call: its resource limits, its request message and its response (gRPC, "gRPC over HTTP2").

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

/// Maximum size of a request message, in bytes.
pub const MAX_MESSAGE: usize = 1 << 20;
/// Maximum number of concurrent calls per pod. Further calls are rejected.
pub const MAX_CALLS: usize = 1000;
const CALLS: Limit = Limit { guaranteed: 64, pod: MAX_CALLS, node: 8 * MAX_CALLS };
/// Limits on the total size of the messages of all open calls, in bytes.
const BYTES: Limit = Limit { guaranteed: MAX_MESSAGE / 8, pod: 8 * MAX_MESSAGE, node: 32 * MAX_MESSAGE };

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// The gRPC error with which a call fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    InvalidArgument,
    ResourceExhausted,
    Unimplemented,
    Unavailable,
}

impl Failure {
    /// Returns the gRPC status code.
    fn status(self) -> HeaderValue {
        HeaderValue::from_static(match self {
            Failure::InvalidArgument => "3",
            Failure::ResourceExhausted => "8",
            Failure::Unimplemented => "12",
            Failure::Unavailable => "14",
        })
    }
}

/// The quotas for a pod's open calls: their number, and the size of their messages.
#[derive(Debug)]
pub(crate) struct CallQuotas {
    calls: Quota,
    bytes: Quota,
}

/// The quota that one call holds. It is released when the call ends.
pub(crate) struct CallClaim {
    _call: Claim,
    bytes: Claim,
}

impl Default for CallQuotas {
    fn default() -> CallQuotas {
        CallQuotas { calls: Quota::new(CALLS), bytes: Quota::new(BYTES) }
    }
}

impl CallQuotas {
    /// Returns the quotas for another pod, which share the node-wide limits with these.
    pub(crate) fn sibling(&self) -> CallQuotas {
        CallQuotas { calls: self.calls.sibling(), bytes: self.bytes.sibling() }
    }

    /// Reserves quota for a new call. Fails if too many calls are open.
    pub(crate) fn begin(&self) -> Result<CallClaim, Failure> {
        // Use UNAVAILABLE because the overload is brief, and proxies retry only calls with that status.
        let call = self.calls.take_one().ok_or(Failure::Unavailable)?;
        Ok(CallClaim { _call: call, bytes: self.bytes.claim() })
    }
}

impl CallClaim {
    /// Reads and decodes the proxy's request, charging its size to the quota.
    pub(crate) async fn read(&mut self, mut body: Incoming) -> Result<Check, Failure> {
        let mut bytes = Vec::new();
        while let Some(frame) = body.frame().await {
            // A read error means that the proxy has canceled the call.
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

/// The response body: either a message followed by trailers with the gRPC status, or empty.
pub(crate) type Body =
    Either<WithTrailers<Full<Bytes>, Ready<Option<Result<HeaderMap, Infallible>>>>, Empty<Bytes>>;

/// Builds the gRPC response. On failure, the status is in the headers and the body is empty.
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

/// Encodes a message with the gRPC prefix: a 1-byte compression flag and a 4-byte length.
fn frame(message: &CheckResponse) -> Bytes {
    let message = message.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [[0].as_slice(), &length.to_be_bytes(), &message].concat().into()
}

/// Strips the gRPC prefix. Returns `None` unless `bytes` holds exactly one uncompressed message.
fn unframe(bytes: &[u8]) -> Option<&[u8]> {
    let (&[is_compressed, ref length @ ..], message) = bytes.split_first_chunk::<5>()?;
    let is_whole = u32::from_be_bytes(*length) as usize == message.len();
    (is_compressed == 0 && is_whole).then_some(message)
}
