//! `cargo xtask`: commands that build, test, benchmark and release this workspace.
//!
//! Each command is one module. Programs are started directly, never through a shell.

mod bench;
mod bless;
mod chart;
mod conformance;
mod crates;
mod debian;
mod deny;
mod dist;
mod envoy;
mod image;
mod kernels;
mod kubernetes;
mod lock;
mod machine;
mod release;
mod releases;
mod run;
mod soak;
mod stop;
mod target;
mod test;
mod testing;
mod tidy;
mod try_files;
mod try_lab;
mod web;
mod workflows;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

const EXAMPLES: &str = "\
Examples:
  cargo xtask try                     a cluster of three nodes on this machine, with a connectivity check
  cargo xtask try --family dual       the same with IPv4 and IPv6
  cargo xtask test                    the lints and the default tests
  cargo xtask test --only unit        one step of it
  cargo xtask tidy                    only the lints for the workspace, a second or two
  cargo xtask bless                   accept the new snapshots, then read the diff";

/// Build, try, check and measure Tartan.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    command: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Start a lab of three nodes and six pods, and show its status and connectivity.
    Try(try_lab::Options),
    /// Run the lints and tests, and end with one line `N passed, N failed, N skipped`.
    Test(test::Options),
    /// Check the workspace: layers, names, unsafe code, the agent's structure, decisions.
    #[command(
        after_help = "Each violation is one line: path, what, which lint. Exit code 1 when there is any."
    )]
    Tidy,
    /// Run the tests, update every snapshot to the current output, and show what changed.
    #[command(after_help = "Example:\n  cargo xtask bless && git diff        read before you commit")]
    Bless,
    /// Build a Debian package, and an archive of static programs for other systems.
    Dist(dist::Options),
    /// Build an OCI image of static programs for Kubernetes.
    Image(image::Options),
    /// Build a release for amd64 and arm64: packages, archives, images, manifest, Helm chart and checksums.
    Release(release::Options),
    /// Build the previous release into ~/.cache/tartan-releases, for tests of upgrades; takes minutes.
    Releases,
    /// Fill ~/.cache/tartan-vm with Debian's kernels and the tools to boot them, for VM tests; takes minutes (root).
    Kernels,
    /// Download Envoy into ~/.cache/tartan-envoy, for tests of HTTP policy rules.
    Envoy,
    /// Run Kubernetes on this machine: real kubelets and container runtimes in network namespaces.
    #[command(subcommand)]
    Kubernetes(kubernetes::Verb),
    /// Run Kubernetes' sig-network and ClusterNetworkPolicy tests on a new cluster (root, Go).
    Conformance(conformance::Options),
    /// Run the benchmarks and write bench/RESULTS.md (root).
    Bench(bench::Options),
    /// Run the long tests (random faults, killed agents, thousands of pods) and print their results (root).
    Soak(soak::Options),
    /// Fail unless a lab could run in a user namespace.
    #[command(hide = true)]
    ProbeUserNamespace,
}

fn main() -> ExitCode {
    match workspace_root().and_then(|root| dispatch(Cli::parse().command, &root)) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn dispatch(verb: Verb, root: &std::path::Path) -> Result<ExitCode> {
    match verb {
        Verb::Try(options) => try_lab::run(root, &options)?,
        Verb::Test(options) => return test::run(root, &options),
        Verb::ProbeUserNamespace => tartan_privileges::enter_user_namespace()?,
        Verb::Tidy => tidy::run(root)?,
        Verb::Bless => bless::run(root)?,
        Verb::Dist(options) => dist::run(root, &options)?,
        Verb::Image(options) => image::run(root, &options)?,
        Verb::Release(options) => release::run(root, &options)?,
        Verb::Releases => releases::run(root)?,
        Verb::Kernels => kernels::run(root)?,
        Verb::Envoy => envoy::run(root)?,
        Verb::Kubernetes(verb) => kubernetes::run(root, &verb)?,
        Verb::Conformance(options) => conformance::run(root, &options)?,
        Verb::Bench(options) => bench::run(root, &options)?,
        Verb::Soak(options) => soak::run(root, &options)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the workspace root, which is the parent directory of this crate. Reads the path from cargo at run time, so that a
/// moved checkout still works.
fn workspace_root() -> Result<PathBuf> {
    let manifest =
        std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    let root =
        PathBuf::from(manifest).parent().map(PathBuf::from).context("the xtask directory has no parent")?;
    anyhow::ensure!(
        root.join("Cargo.toml").is_file(),
        "no Cargo.toml in {}: run `cargo xtask`",
        root.display()
    );
    Ok(root)
}
