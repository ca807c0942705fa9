//! Tartan's interfaces to other programs: CNI, the Docker and netavark drivers, the agent's socket, and the JSON of every command.
//!
//! Field names here are stable.

mod bgp;
pub mod capability;
pub mod cni;
pub mod conflist;
pub mod container;
pub mod docker;
pub mod explain;
pub mod flows;
mod forecast;
pub mod mesh;
pub mod netavark;
pub mod prev;
mod request;
mod route;
pub mod rpc;
pub mod verb;

/// The version that every program of this release reports.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns what `--version` prints after the name of a program that was built from `commit`.
pub fn version_with_commit(commit: &str) -> String {
    format!("{VERSION} (commit {commit})")
}
