//! Runs agents against in-memory kernels and an in-memory cluster, without root, background threads or the real clock.
//!
//! A [`TestAgent`] is a node with its agent. Its kernel ([`FakeNode`]) applies changes as Linux does, and can inject faults.
//! All agents share a [`MemoryCluster`], which also provides the clock. [`Simulation`] runs many agents in rounds.
//!
//! [`MeshSimulation`] runs only the gossip mesh of many nodes, on a network that drops, delays and duplicates messages and can
//! be partitioned.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests panic on failure")]

mod agent;
mod authorizer;
mod cluster;
mod kernel;
mod mesh;
mod random;
mod simulation;
mod tunnel;

pub use agent::{Answer, TestAgent};
pub use authorizer::FakeAuthorizer;
pub use cluster::{Connection, MemoryCluster, Traffic};
pub use kernel::{FakeKernel, FakeNode};
pub use mesh::{MeshNode, MeshSimulation, NodeEvent};
pub use random::Random;
pub use simulation::Simulation;
pub use tunnel::FakeTunnel;
