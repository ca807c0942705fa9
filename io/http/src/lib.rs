//! An HTTP server and client for root-only Unix sockets and loopback addresses. The agent uses them for monitoring endpoints
//! and for its Docker plugin.
//!
//! Each server has its own thread and a small runtime, so it never blocks the rest of the agent. [`Limits`] bounds the
//! resources that clients can use. [`exchange`] is the client: it sends one request and returns the response.

mod exchange;
mod listen;
mod server;

pub use exchange::{AnyError, exchange};
pub use listen::{Listen, NotLocal};
pub use server::{
    Handler, Head, HttpError, Limits, MAX_CONNECTIONS, MAX_HEAD, Reply, Serving, serve, serve_on,
    serve_with_limits,
};
