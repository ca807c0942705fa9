//! Pods and their interfaces, on this node and on the others.

pub(crate) mod claims;
pub(crate) mod names;
pub(crate) mod state;
