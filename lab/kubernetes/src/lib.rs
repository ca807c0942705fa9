//! Kubernetes on one machine: a control plane and nodes in namespaces, real kubelets and container runtimes.
//!
//! [`Cluster`] is a kubeadm cluster, which `cargo xtask kubernetes up` starts and tests share. [`Agents`] runs agents without
//! kubelets, against the current or an older API server. Both reach the API through a [`proxy`] that can inject delays, wrong
//! responses and outages. A [`Node`] with a container runtime ([`Cri`]) can also run on its own. [`Cache`] holds the downloaded
//! programs. [`conformance`] runs Kubernetes' own network tests on a cluster.

mod agents;
mod cache;
mod cgroups;
mod cluster;
mod command;
pub mod conformance;
mod control;
pub mod cri;
mod daemon;
pub mod fetch;
mod image;
mod kubeadm;
mod node;
mod pki;
pub mod proxy;

use std::path::PathBuf;

use anyhow::{Context, Result};

pub use agents::{Agents, Setup};
pub use cache::{Cache, Release};
pub use cluster::{Cluster, NAMESPACE, RunningPod};
pub use command::{feed, run};
pub use control::{Control, ControlProgram, TOKENS};
pub use cri::Cri;
pub use image::PLAIN;
pub use kubeadm::{Families, Options, PODS, ProxyMode};
pub use node::{Node, WORKSPACE};

/// Returns the directory of the programs under test: `$TARTAN_PROGRAMS`, or the output directory of this build.
///
/// # Errors
/// Fails if the path of the current executable cannot be determined.
pub fn programs() -> Result<PathBuf> {
    if let Some(programs) = std::env::var_os("TARTAN_PROGRAMS") {
        return Ok(programs.into());
    }
    let program = std::env::current_exe().context("cannot determine the path of this program")?;
    // Cargo puts a program in `target/PROFILE`, and a test in `target/PROFILE/build/PACKAGE/HASH/out`.
    let is_test = program.parent().is_some_and(|folder| folder.ends_with("out"));
    let folder = program.ancestors().nth(if is_test { 5 } else { 1 });
    Ok(folder.context("this program is not in cargo's output directory")?.to_owned())
}
