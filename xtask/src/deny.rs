//! Checks the licenses and sources of all dependencies, and that no banned crate is among them (`deny.toml`).

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::{dist, machine, run};

const VERSION: &str = "0.19.0";
const PROGRAM: &str = "cargo-deny";

/// Runs cargo-deny, and installs it into a cache first if it is missing.
///
/// # Errors
/// Fails if the program cannot be installed or finds a violation.
pub(crate) fn run(root: &Path) -> Result<()> {
    let program =
        find_or_install(root).context("cannot install cargo-deny; try `cargo install cargo-deny`")?;
    run::shown(&mut run::command(program, root, &["--locked", "check", "bans", "licenses", "sources"]))
}

fn find_or_install(root: &Path) -> Result<PathBuf> {
    let is_installed = |program: &str| run::works(&mut run::command(program, root, &["--version"]));
    if is_installed(PROGRAM) {
        return Ok(PROGRAM.into());
    }
    let prefix = machine::cache("tartan-tools")?.join(format!("{PROGRAM}-{VERSION}"));
    let (program, prefix) = (prefix.join("bin").join(PROGRAM), dist::text(&prefix)?);
    if program.is_file() {
        return Ok(program);
    }
    // conda-forge has a prebuilt program. Compiling it takes minutes.
    let package = format!("{PROGRAM}={VERSION}");
    let download = ["create", "--yes", "--quiet", "--prefix", prefix, "--channel", "conda-forge", &package];
    if !is_installed("micromamba") || run::shown(&mut run::command("micromamba", root, &download)).is_err() {
        let compile = ["install", "--locked", "--debug", "--root", prefix, "--version", VERSION, PROGRAM];
        run::shown(&mut run::cargo(root, &compile))?;
    }
    Ok(program)
}
