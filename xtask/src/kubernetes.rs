//! `cargo xtask kubernetes`: runs real Kubernetes clusters on this machine, for manual use and for tests.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Subcommand;

use crate::testing::Split;
use crate::{debian, image, machine, run};

const EXAMPLES: &str = "\
Examples:
  cargo xtask kubernetes up                    a control plane and two workers, with Tartan
  cargo xtask kubernetes up --family dual --proxy nftables
  cargo xtask kubernetes up --preset calico    any flag of `tartan manifest` may follow
  cargo xtask kubernetes fault --delay 3       slow down the API server; run without flags to restore it
  cargo xtask kubernetes down";

/// The Debian packages that nodes and their images need, in addition to the cached downloads.
pub(crate) const NODE_PACKAGES: &[&str] =
    &["iproute2", "iptables", "nftables", "busybox-static", "debian-archive-keyring"];
/// The exit code of `tartan-kubernetes fetch` if micromamba is missing.
const NO_MICROMAMBA: i32 = 2;
/// Cargo arguments that build the programs. They include one test target, because cargo would otherwise recompile all
/// dependencies with different features.
pub(crate) const BUILD: [&str; 5] = ["build", "--workspace", "--bins", "--test", "uninstall"];

/// The environment variable that holds the name of the cluster that tests share.
pub(crate) const SHARED_CLUSTER_VARIABLE: &str = "TARTAN_KUBERNETES";
/// The test programs that use the shared cluster.
const SHARED_CLUSTER_PROGRAMS: [&str; 4] = ["cluster", "kube_proxy", "policy", "uninstall"];

#[derive(Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum Verb {
    /// Download Kubernetes and a container runtime into ~/.cache/tartan-kubernetes. `up` and the tests do this automatically.
    #[command(alias = "build")]
    Fetch,
    /// Bring up a cluster in network namespaces, and install Tartan on it (root).
    Up {
        /// Flags for `tartan-kubernetes up`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAG")]
        flags: Vec<String>,
    },
    /// Make the API server unreachable, slow or faulty for the agents (root).
    Fault {
        /// Flags for `tartan-kubernetes fault`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAG")]
        flags: Vec<String>,
    },
    /// Cut a node's power, and boot it again (root).
    Reboot {
        /// Arguments for `tartan-kubernetes reboot`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "NODE")]
        flags: Vec<String>,
    },
    /// Take a cluster down, or remove its leftovers (root).
    Down {
        /// Flags for `tartan-kubernetes down`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAG")]
        flags: Vec<String>,
    },
}

/// Runs a subcommand of `cargo xtask kubernetes`.
///
/// # Errors
/// Fails if a build fails or the cluster does not start.
pub(crate) fn run(root: &Path, verb: &Verb) -> Result<()> {
    debian::ensure(&[debian::TO_BUILD, NODE_PACKAGES].concat())?;
    if let Verb::Up { .. } = verb {
        machine::require_root("`cargo xtask kubernetes up`")?;
    }
    run::shown(&mut run::cargo(root, &BUILD))?;
    if let Verb::Up { .. } = verb {
        build_image(root)?;
    }
    let (word, flags) = match verb {
        Verb::Fetch => ("fetch", &[][..]),
        Verb::Up { flags } => ("up", flags.as_slice()),
        Verb::Fault { flags } => ("fault", flags.as_slice()),
        Verb::Reboot { flags } => ("reboot", flags.as_slice()),
        Verb::Down { flags } => ("down", flags.as_slice()),
    };
    run::shown(program(root)?.arg(word).args(flags))
}

/// Starts the shared cluster, calls `tests`, and takes the cluster down. Starts no cluster if none of the `selected` tests needs
/// one.
///
/// # Errors
/// Fails if the cluster does not start, a test fails, or the cluster cannot be removed completely.
pub(crate) fn with_cluster(root: &Path, selected: &Split, tests: impl FnOnce() -> Result<()>) -> Result<()> {
    let is_needed = selected.running().any(|test| SHARED_CLUSTER_PROGRAMS.contains(&test.target.as_str()));
    // Build the programs that the nodes run.
    run::shown(&mut run::cargo(root, &BUILD))?;
    if !selected.exceeds_default_run {
        download(root, &["--api-server-only"])?;
        return tests();
    }
    if !prepare(root)? || !is_needed {
        return tests();
    }
    let name = shared_name();
    let up =
        run::shown(program(root)?.args(["up", "--name", &name, "--family", "dual", "--preset", "canal"]));
    let tested = up.and_then(|()| tests());
    tested.and(run::shown(program(root)?.args(["down", "--name", &name])))
}

/// Downloads Kubernetes into its cache.
pub(crate) fn fetch(root: &Path) -> Result<()> {
    run(root, &Verb::Fetch)
}

/// Downloads and builds everything that a cluster needs. Returns false if micromamba is missing. The cluster tests are then
/// skipped.
///
/// # Errors
/// Fails if a download fails or the image cannot be built.
pub(crate) fn prepare(root: &Path) -> Result<bool> {
    if !download(root, &[])? {
        return Ok(false);
    }
    build_image(root)?;
    Ok(true)
}

/// Fills the cache. Returns false if micromamba is missing.
fn download(root: &Path, flags: &[&str]) -> Result<bool> {
    debian::ensure(NODE_PACKAGES)?;
    let fetched =
        program(root)?.arg("fetch").args(flags).status().context("cannot start tartan-kubernetes")?;
    if fetched.code() == Some(NO_MICROMAMBA) {
        return Ok(false);
    }
    ensure!(fetched.success(), "cannot download Kubernetes; to retry, run: cargo xtask kubernetes fetch");
    Ok(true)
}

/// Returns the name of the cluster that the tests of this run share.
pub(crate) fn shared_name() -> String {
    format!("tests-{}", std::process::id())
}

/// Builds the image that nodes run, and stores it where `tartan-kubernetes` expects it. The image contains the programs of the
/// test build, because a static build would take longer than the tests.
pub(crate) fn build_image(root: &Path) -> Result<()> {
    let folder = programs(root)?;
    let to = Some(folder.join("image"));
    image::run(root, &image::Options { programs: Some(folder), to })
}

/// Returns a command that runs `tartan-kubernetes` from the test build.
pub(crate) fn program(root: &Path) -> Result<Command> {
    Ok(run::command(programs(root)?.join("tartan-kubernetes"), root, &[]))
}

/// Returns the directory of the test build.
pub(crate) fn programs(root: &Path) -> Result<PathBuf> {
    Ok(machine::target_directory(root)?.join("debug"))
}
