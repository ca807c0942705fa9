//! A server for Envoy's external authorization API (`envoy.service.auth.v3`). A proxy sends a check for each request, and a
//! [`Judge`] allows or denies it.
//!
//! One thread serves the listeners of all pods. gRPC is implemented by hand, because there is only one unary method. Every
//! failure is reported to Envoy as an error and never as a verdict, so that a proxy can distinguish "forbidden" from
//! "unavailable".

mod call;
mod connection;
mod forwarded;
mod message;
mod quota;
mod reply;
mod server;

use std::net::SocketAddr;

use tartan_objects::http::HttpRequest;

pub use call::{MAX_CALLS, MAX_MESSAGE};
pub use reply::{Answer, Reply};
pub use server::{MAX_CONNECTIONS, Server};

/// Evaluates the authorization checks that proxies send.
pub trait Judge: Send + Sync + 'static {
    /// Evaluates a check from a proxy in the pod with the number `pod`. This runs on the server's thread and must not block.
    /// The reply may be sent later, from any thread.
    fn judge(&self, pod: u64, check: Check, reply: Reply);
}

/// A proxy's description of an HTTP request, or of a TCP connection when its first byte arrives.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Check {
    /// The client's address and port, or `None` if it is not an IP address.
    pub client: Option<SocketAddr>,
    /// The address and port that the client connected to.
    pub server: Option<SocketAddr>,
    /// The identity in the client's certificate. Empty if there is no certificate.
    pub principal: String,
    /// The identity in the proxy's own certificate. Empty if there is no certificate.
    pub own_principal: String,
    /// The client's URI as forwarded by a waypoint proxy, from the last element of `x-forwarded-client-cert`. Do not trust it
    /// from a sidecar, to which any client can send that header.
    pub forwarded: String,
    /// The HTTP request, or `None` for a TCP connection.
    pub http: Option<HttpRequest>,
}
