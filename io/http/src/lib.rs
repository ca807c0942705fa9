//! HTTP on unix sockets that only root may use, and on loopback: for those who watch the agent, and for Docker, whose plugin the
//! agent is.
//!
//! A server is a thread of its own with a small runtime; nobody else of the agent waits for it. What a client may cost has a
//! bound ([`Limits`]). [`exchange`] is the other side: one request and its answer.

mod exchange;
mod listen;
mod server;

pub use exchange::{AnyError, exchange};
pub use listen::{Listen, NotLocal};
pub use server::{
    Handler, Head, HttpError, Limits, MAX_CONNECTIONS, MAX_HEAD, Reply, Serving, serve, serve_on,
    serve_within,
};
