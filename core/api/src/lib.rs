//! Tartan's interfaces to other programs: CNI, the Docker and netavark drivers, the agent's socket, and the JSON output
//! of every command.
//!
//! The JSON field names are a stable interface.

pub mod api_servers;
mod bgp;
pub mod capability;
pub mod cni;
pub mod conflist;
pub mod container;
pub mod docker;
pub mod explain;
pub mod flows;
mod forecast;
pub mod gateways;
pub mod mesh;
pub mod netavark;
pub mod prev;
mod request;
mod route;
pub mod rpc;
pub mod services;
pub mod verb;
pub mod workload;

/// The version that every program of this release reports.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns the text that `--version` prints after the program's name, for a build of `commit`.
pub fn version_with_commit(commit: &str) -> String {
    format!("{VERSION} (commit {commit})")
}
