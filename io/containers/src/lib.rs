//! A client for the Docker and podman APIs, which use HTTP and JSON over a Unix socket.
//!
//! All calls block, so callers should make them from a dedicated thread.

mod engine;
mod events;
mod request;

pub use engine::Engine;
pub use request::EngineError;
