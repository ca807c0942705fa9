//! The agent's Unix socket: the server for the agent, and [`call`] for its clients.
//!
//! Each connection carries one request and one response, each a line of JSON ([`tartan_api::rpc`]). A request may carry one
//! file descriptor. The code is blocking and uses plain threads, because the CNI plugin links it and must start fast.

mod address;
mod client;
mod del_queue;
mod error;
mod server;
mod slots;
#[allow(unsafe_code, reason = "descriptors arrive as plain numbers")]
mod sys;
mod wire;

pub use client::call;
pub use del_queue::DelQueue;
pub use error::RpcError;
pub use server::{Client, DRAIN, Handler, MAX_CONNECTIONS, REQUEST_TIMEOUT, Server, Serving, SocketName};

/// The directory in which lab agents keep their sockets and logs, under `LAB/NODE`.
pub const LABS: &str = "/run/tartan-lab";
/// File name of a lab agent's log, which is next to its socket.
pub const LAB_LOG: &str = "tartand.log";
