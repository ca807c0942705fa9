//! Answers the proxies of this node's pods: may this request be? They ask by a socket in the pod's network namespace.
//!
//! A thread of its own answers, from what the event loop has said about the connection before. What it does not know it asks the
//! event loop, which knows all policies; a change of these ends answers before the kernel hears of it.

mod cache;
mod refused;
mod thread;

use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Instant;

use tartan_decide::{CacheInvalidation, ProxyAnswer, ProxyQuestion, RefusedRequest};
use tartan_model::AttachmentKey;

pub use thread::AuthorizerThread;

/// Takes the event loop's answer to a question. It is dropped if the loop ends before.
pub type Answered = Box<dyn FnOnce(ProxyAnswer) + Send>;

/// Where the event loop takes questions; returns false if it has ended.
pub type QuestionSink = Arc<dyn Fn(ProxyQuestion, Answered) -> bool + Send + Sync>;

/// Answers proxies.
pub trait Authorizer: Send + Sync {
    /// Answers the proxy of a pod, which connects to this listener.
    ///
    /// # Errors
    /// When the system has no room for it.
    fn open(&self, pod: &AttachmentKey, listener: UnixListener) -> io::Result<()>;

    /// Answers the pod no more. Once this returns, nothing here keeps its network namespace.
    fn close(&self, pod: &AttachmentKey);

    /// Ends answers that depend on what has changed.
    fn forget(&self, touched: &CacheInvalidation);

    /// Whether the pod's proxy has asked anything since it is answered.
    fn has_asked(&self, pod: &AttachmentKey) -> bool;

    /// What was refused of late; times are counted from `start`.
    fn refused(&self, start: Instant) -> Vec<RefusedRequest>;
}
