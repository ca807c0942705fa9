//! Locates earlier builds of Tartan, which `cargo xtask releases` stores in a cache.

use std::path::{Path, PathBuf};

use crate::package::PACKAGE;

/// The cache directory, relative to the home directory.
const CACHE: &str = ".cache/tartan-releases";

/// A build that users may upgrade from. If a file is not in the cache, the methods print that the test is skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EarlierBuild {
    Release0_1,
    /// A commit between releases 0.1.0 and 0.2.0, which has all four presets.
    FourPresets,
    Release0_2,
    Release0_3,
}

/// The names of a build's directories in the cache.
struct Folders {
    programs: &'static str,
    package: &'static str,
}

impl EarlierBuild {
    fn folders(self) -> Folders {
        match self {
            EarlierBuild::Release0_1 => Folders { programs: "0.1.0", package: "0.1.0" },
            EarlierBuild::FourPresets => Folders { programs: "54023dff", package: "54023dff" },
            EarlierBuild::Release0_2 => Folders { programs: "24696540", package: "24696540-package" },
            EarlierBuild::Release0_3 => Folders { programs: "0.3.0", package: "0.3.0-package" },
        }
    }

    /// Returns the directory with the programs.
    pub fn programs(self) -> Option<PathBuf> {
        cached(self.folders().programs, "tartand")
    }

    /// Returns the directory with the Debian package. Release 0.1.0 has none.
    pub fn package(self) -> Option<PathBuf> {
        cached(self.folders().package, PACKAGE)
    }

    /// Returns the container image. Only release 0.2.0 has one.
    pub fn image(self) -> Option<PathBuf> {
        Some(cached(self.folders().programs, "image.tar")?.join("image.tar"))
    }
}

fn cached(build: &str, file: &str) -> Option<PathBuf> {
    let home = std::env::var_os("HOME").unwrap_or_default();
    let folder = Path::new(&home).join(CACHE).join(build);
    if !folder.join(file).is_file() {
        println!("SKIPPED: no build of {build} in ~/{CACHE}: cargo xtask releases");
        return None;
    }
    Some(folder)
}
