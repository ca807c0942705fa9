//! Building blocks for the agent's worker threads: a command queue that wakes `poll(2)`, and a thread with an async runtime.

pub mod inbox;
mod runtime;

pub use runtime::Runtime;
