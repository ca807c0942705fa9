//! Kubernetes on one machine: a control plane and nodes in namespaces, real kubelets and container runtimes.
//!
//! [`Cluster`] is what `cargo xtask kubernetes up` brings up, and what tests share. [`Agents`] are without kubelets, on any version of
//! the API server. Both have a proxy before it that makes it slow, wrong or silent ([`proxy`]). A [`Node`] with a container runtime
//! ([`Cri`]) can be had by itself. [`Cache`] has the programs.

mod agents;
pub mod build;
mod cache;
mod cluster;
mod command;
mod control;
pub mod cri;
mod daemon;
mod groups;
mod image;
mod kubelet;
mod node;
mod pki;
pub mod proxy;

use std::path::PathBuf;

use anyhow::{Context, Result};

pub use agents::{Agents, Setup};
pub use cache::{Cache, Containerd, Part};
pub use cluster::{Cluster, NAMESPACE, RunningPod};
pub use command::{feed, run};
pub use control::{Control, ControlProgram, PODS, TOKENS};
pub use cri::Cri;
pub use image::PLAIN;
pub use kubelet::NodeProgram;
pub use node::{Node, WORKSPACE};

/// The folder of the workspace's programs: that of this one, or above it if this is a test.
///
/// # Errors
/// When this program has no path.
pub fn programs() -> Result<PathBuf> {
    let program = std::env::current_exe().context("cannot tell where this program is")?;
    let folder = program.parent().context("this program is in no folder")?;
    let is_of_tests = folder.file_name().is_some_and(|name| name == "deps");
    Ok(if is_of_tests { folder.parent().unwrap_or(folder) } else { folder }.to_owned())
}
