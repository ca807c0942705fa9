//! Envoy's external authorization (`envoy.service.auth.v3`): a proxy asks about each request, and a [`Judge`] answers.
//!
//! One thread serves the listeners of all pods. It speaks gRPC by hand, as there is one method with one message each way.
//! Whatever goes wrong is an error to Envoy and never an answer, so that a proxy can tell "forbidden" from "nobody there".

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

/// Decides about what proxies ask.
pub trait Judge: Send + Sync + 'static {
    /// Answers a proxy of the pod that has this number. It runs on the server's thread, and must not wait there: the reply may
    /// be sent later, and from elsewhere.
    fn judge(&self, pod: u64, check: Check, reply: Reply);
}

/// What a proxy says of a request, or of a TCP connection at its first byte.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Check {
    /// The client's end of the connection; None if that is no IP address.
    pub client: Option<SocketAddr>,
    /// The end that the client called.
    pub server: Option<SocketAddr>,
    /// Whom the client's certificate names; empty without one.
    pub principal: String,
    /// The same of the proxy's own certificate.
    pub own_principal: String,
    /// The client's URI as a waypoint forwards it: of the last element of `x-forwarded-client-cert`. Anybody can send that
    /// header to a sidecar.
    pub forwarded: String,
    /// The request; None for a TCP connection.
    pub http: Option<HttpRequest>,
}
