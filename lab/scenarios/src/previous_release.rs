//! Locates the build of the previous release, which `cargo xtask releases` stores in a cache.
//!
//! If the cache lacks the build, the functions print that the test is skipped, and return `None`.

use std::path::{Path, PathBuf};

/// The version of the previous release. `xtask/src/releases.rs` names the same version.
pub const VERSION: &str = "0.4.0";
/// The cache directory, relative to the home directory.
const CACHE: &str = ".cache/tartan-releases";

/// Returns the directory with the programs and the Debian package.
pub fn programs() -> Option<PathBuf> {
    let home = std::env::var_os("HOME").unwrap_or_default();
    let folder = Path::new(&home).join(CACHE).join(VERSION);
    if !folder.is_dir() {
        println!("SKIPPED: no build of {VERSION} in ~/{CACHE}: cargo xtask releases");
        return None;
    }
    Some(folder)
}

/// Returns the container image.
pub fn image() -> Option<PathBuf> {
    Some(programs()?.join("image.tar"))
}
