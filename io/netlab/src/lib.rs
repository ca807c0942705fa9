//! A complete cluster in network namespaces, with the real kernel and the real programs, but without Kubernetes.
//!
//! This crate implements all of `tartan lab`. The command line only parses arguments and prints results, and tests use the same
//! API. A lab has a state file, but its namespaces are found by name and its processes by namespace, so it can be torn down
//! even if its files are lost.

pub mod agent;
pub mod cni;
pub mod demo;
pub mod down;
pub mod error;
pub mod exec;
pub mod fault;
pub mod label;
pub mod machine;
pub mod matrix;
pub mod names;
pub mod nat;
pub mod network;
pub mod node;
pub mod parallel;
pub mod pod;
mod probe;
pub mod process;
pub mod programs;
mod progress;
pub mod racks;
mod random;
pub mod respond;
pub mod rootless;
pub mod router;
mod shared;
pub mod state;
pub mod status;
pub mod store;
#[allow(unsafe_code, reason = "inherited descriptors are plain numbers")]
mod sys;
pub mod up;
pub mod wire;
