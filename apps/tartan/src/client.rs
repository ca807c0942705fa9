//! Reaches agents: by their socket, through `kubectl`, or through `ssh`.

pub(crate) mod agent;
pub(crate) mod fleet;
pub(crate) mod kubectl;
pub(crate) mod older_agent;
pub(crate) mod ssh;
pub(crate) mod subprocess;
pub(crate) mod target;
