//! Building blocks for the agent's threads: single jobs, workers with a loop, a command queue that wakes `poll(2)`, and a thread
//! with an async runtime.

pub mod inbox;
mod job;
mod runtime;
mod signal;
mod worker;

pub use job::Job;
pub use runtime::Runtime;
pub use signal::Signal;
pub use worker::{Mailbox, Worker};
