//! Answers authorization requests from the proxies of this node's pods. Each proxy connects to a socket in its pod's
//! network namespace.
//!
//! A separate thread answers from a cache. On a cache miss it queries the event loop, which knows all policies. A
//! policy change invalidates the cached answers before it is applied to the kernel.

mod asked;
mod cache;
mod refused;
mod thread;

use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Instant;

use tartan_decide::{CacheInvalidation, ProxyAnswer, ProxyQuestion, RefusedRequest};
use tartan_model::AttachmentKey;

pub use asked::AskedRequests;
pub use thread::AuthorizerThread;

/// The callback that receives the event loop's answer to a query. It is dropped without a call if the loop ends first.
pub type AnswerCallback = Box<dyn FnOnce(ProxyAnswer) + Send>;

/// The callback that sends a query to the event loop. It returns false if the loop has ended.
pub type QuestionSink = Arc<dyn Fn(ProxyQuestion, AnswerCallback) -> bool + Send + Sync>;

/// A server for the authorization requests of pods' proxies.
pub trait Authorizer: Send + Sync {
    /// Starts to serve a pod's proxy on `listener`.
    fn open(&self, pod: &AttachmentKey, listener: UnixListener) -> io::Result<()>;

    /// Stops serving a pod. When this returns, no socket of the server keeps the pod's network namespace alive.
    fn close(&self, pod: &AttachmentKey);

    /// Invalidates the cached answers that depend on the changes in `touched`.
    fn forget(&self, touched: &CacheInvalidation);

    /// Returns true if the pod's proxy has sent a request since [`Authorizer::open`].
    fn has_asked(&self, pod: &AttachmentKey) -> bool;

    /// Returns the requests since the last call.
    fn take_asked(&self) -> AskedRequests;

    /// Returns the recently denied requests. Their times are relative to `start`.
    fn refused(&self, start: Instant) -> Vec<RefusedRequest>;
}
