//! Builds the Debian package from the binaries under test.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::{programs, run_command};

/// The file name of the built package.
pub const PACKAGE: &str = "tartan.deb";

/// Builds the package from the binaries in `programs_in`, and returns the directory that contains it.
#[track_caller]
pub fn pack(programs_in: &Path) -> TempDir {
    let to = tempfile::tempdir().expect("a folder");
    run_command(dist(to.path()).arg("--programs").arg(programs_in)).ok();
    let package = fs::read_dir(to.path()).expect("the folder").next().expect("a package").expect("an entry");
    fs::rename(package.path(), to.path().join(PACKAGE)).expect("a new name");
    to
}

/// Returns a command that runs `cargo xtask dist` with the output directory `to`.
pub fn dist(to: &Path) -> Command {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().expect("the workspace");
    let mut command = Command::new(programs().join("xtask"));
    command.env("CARGO_MANIFEST_DIR", root.join("xtask")).args(["dist", "--to"]).arg(to);
    command
}
