//! Builds the Debian package from the binaries under test.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::{programs, run_command};

/// The file name of the built package.
pub const PACKAGE: &str = "tartan.deb";
/// A script that installs the binaries from `$1` into the current directory, and builds the package `$2`. The unit is not
/// `Type=notify`, because the 0.1.0 agent does not notify systemd.
const PACK_0_1_0: &str = r#"
umask 022; chmod 755 .
install -Ds "$1/tartand" usr/sbin/tartand
install -Ds "$1/tartan" usr/bin/tartan
install -Ds "$1/tartan-cni" usr/lib/cni/tartan-cni
mkdir -p DEBIAN usr/lib/systemd/system
printf '[Service]\nExecStart=/usr/sbin/tartand\nRestart=on-failure\n[Install]\nWantedBy=multi-user.target\n' \
  >usr/lib/systemd/system/tartand.service
printf 'Package: tartan\nVersion: 0.1.0~\nArchitecture: all\nMaintainer: Tartan\nDescription: release 0.1.0\n' >DEBIAN/control
dpkg-deb --build --root-owner-group -Znone . "$2"
"#;

/// Builds the package from the binaries in `programs_in`, and returns the directory that contains it.
#[track_caller]
pub fn pack(programs_in: &Path) -> TempDir {
    let to = tempfile::tempdir().expect("a folder");
    run_command(dist(to.path()).arg("--programs").arg(programs_in)).ok();
    let package = fs::read_dir(to.path()).expect("the folder").next().expect("a package").expect("an entry");
    fs::rename(package.path(), to.path().join(PACKAGE)).expect("a new name");
    to
}

/// Builds a package from the binaries of release 0.1.0, which shipped without one, using the current install paths. Returns the
/// directory that contains the package.
#[track_caller]
pub fn pack_0_1_0(programs_in: &Path) -> TempDir {
    let (tree, to) = (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("a folder"));
    let mut command = Command::new("sh");
    command.args(["-euc", PACK_0_1_0, "sh"]).arg(programs_in).arg(to.path().join(PACKAGE));
    run_command(command.current_dir(tree.path())).ok();
    to
}

/// Returns a command that runs `cargo xtask dist` with the output directory `to`.
pub fn dist(to: &Path) -> Command {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().expect("the workspace");
    let mut command = Command::new(programs().join("xtask"));
    command.env("CARGO_MANIFEST_DIR", root.join("xtask")).args(["dist", "--to"]).arg(to);
    command
}
