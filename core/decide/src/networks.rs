//! Pod networks: their effective settings, their conflicts, and the NAT rules that follow from them.

pub(crate) mod conflict;
pub(crate) mod egress;
pub(crate) mod pools;
pub(crate) mod sources;
pub(crate) mod state;
