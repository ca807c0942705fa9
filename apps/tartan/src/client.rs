//! Clients that reach agents through a local socket, `kubectl` or `ssh`.

pub(crate) mod agent;
pub(crate) mod fleet;
pub(crate) mod kubectl;
pub(crate) mod ssh;
pub(crate) mod subprocess;
pub(crate) mod target;
