//! `cargo xtask conformance`: builds Tartan, and lets `tartan-kubernetes` run Kubernetes' own network tests.

use std::os::unix::process::CommandExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{debian, kubernetes, machine, run};

const EXAMPLES: &str = "\
Examples:
  cargo xtask conformance                      all tests, with dual-stack canal and without kube-proxy
  cargo xtask conformance --resume             only the tests that have not passed yet
  cargo xtask conformance --list               the tests, and the reasons for skips
  cargo xtask conformance --preset flannel --proxy iptables --focus Conformance
  cargo xtask conformance --preset calico --family ipv6 --focus Netpol
  cargo xtask conformance -- --help            all flags";

/// The Debian packages with the programs that tests run in pods.
const POD_PACKAGES: &[&str] = &["bind9-dnsutils", "curl", "netcat-openbsd", "wget"];

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Flags for `tartan-kubernetes conformance`.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAG")]
    flags: Vec<String>,
}

/// Builds Tartan's image, and replaces this process with the test runner, which handles signals and sets the exit code.
///
/// # Errors
/// Fails without root or Go, or if a build fails.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    machine::require_root("`cargo xtask conformance`")?;
    let has_go = run::works(&mut run::command("go", root, &["version"]));
    ensure!(has_go, "the suites need Go 1.25 or later; install it, and put it in PATH");
    debian::ensure(&[debian::TO_BUILD, kubernetes::NODE_PACKAGES, POD_PACKAGES].concat())?;
    run::shown(&mut run::cargo(root, &kubernetes::BUILD))?;
    kubernetes::build_image(root)?;
    let mut runner = kubernetes::program(root)?;
    runner.arg("conformance").arg("--module").arg(root.join("lab/kubernetes/conformance"));
    runner.arg("--output").arg(machine::target_directory(root)?.join("conformance"));
    Err(runner.args(&options.flags).exec()).context("cannot start tartan-kubernetes")
}
