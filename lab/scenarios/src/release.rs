//! Locates earlier builds of Tartan, which `cargo xtask releases` stores in a cache.

use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// The cache directory, relative to the home directory.
const CACHE: &str = ".cache/tartan-releases";

/// Returns the directory with the programs of release 0.1.0. If they were not built, prints that the test is skipped.
pub fn release_0_1_0() -> Option<PathBuf> {
    cached("0.1.0", "tartand")
}

/// Returns the directory with the programs of commit 24696540. If they were not built, prints that the test is skipped.
pub fn programs_of_24696540() -> Option<PathBuf> {
    cached("24696540", "tartand")
}

/// Returns the container image of commit 24696540. If it was not built, prints that the test is skipped.
pub fn image_of_24696540() -> Option<PathBuf> {
    cached("24696540", "image.tar").map(|folder| folder.join("image.tar"))
}

/// Returns the directory with the Debian package of commit 24696540. If it was not built, prints that the test is skipped.
pub fn package_24696540() -> Option<PathBuf> {
    cached("24696540-package", crate::package::PACKAGE)
}

/// Returns the directory with the Debian package of commit 54023dff. If it was not built, prints that the test is skipped.
pub fn package_54023dff() -> Option<PathBuf> {
    cached("54023dff", crate::package::PACKAGE)
}

/// Returns a directory with the programs of commit 54023dff, unpacked from its package.
pub fn programs_of_54023dff() -> Option<TempDir> {
    let package = package_54023dff()?.join(crate::package::PACKAGE);
    // /tmp may be mounted with `noexec`.
    let folder = tempfile::tempdir_in(crate::programs()).expect("a directory");
    crate::run_command(Command::new("dpkg-deb").arg("-x").arg(package).arg(folder.path())).ok();
    for program in ["usr/bin/tartan", "usr/sbin/tartand", "usr/lib/cni/tartan-cni"].map(Path::new) {
        let name = program.file_name().expect("a name");
        std::fs::rename(folder.path().join(program), folder.path().join(name)).expect("the program");
    }
    Some(folder)
}

fn cached(build: &str, file: &str) -> Option<PathBuf> {
    let folder = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(CACHE).join(build));
    let built = folder.filter(|folder| folder.join(file).is_file());
    if built.is_none() {
        println!("SKIPPED: no build of {build} in ~/{CACHE}: cargo xtask releases");
    }
    built
}
