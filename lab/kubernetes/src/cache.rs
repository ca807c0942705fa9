//! The cache of downloaded Kubernetes programs, in `~/.cache/tartan-kubernetes`.

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::Result;

/// A release of Kubernetes. Each one has its own directory in the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// Everything for a cluster: Kubernetes, Helm, containerd, runc, etcd, and the images of the system pods.
    Current,
    /// The API server of the oldest release that Tartan supports.
    Oldest,
    /// The first API server with CRD validation rules. Its cost estimate rejects some rules that later releases accept.
    FirstWithRules,
}

/// The cache of downloaded programs.
#[derive(Debug, Clone)]
pub struct Cache(PathBuf);

impl Release {
    /// All releases.
    pub const ALL: [Release; 3] = [Release::Current, Release::Oldest, Release::FirstWithRules];

    /// Returns the version as conda-forge names it.
    pub fn version(self) -> &'static str {
        match self {
            Release::Current => "1.34.3",
            Release::Oldest => "1.20.3",
            Release::FirstWithRules => "1.25.3",
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kubernetes {}", self.version())
    }
}

impl Cache {
    /// Returns this user's cache, which may be empty.
    ///
    /// # Errors
    /// Fails if the user has no home directory.
    pub fn of_user() -> Result<Cache> {
        tartan_vm::folder_of_user("tartan-kubernetes").map(Cache)
    }

    /// Returns the reason why clusters cannot run here, or `None` if the cache is complete.
    pub fn lacks(&self) -> Option<String> {
        Release::ALL.into_iter().find_map(|release| self.lacks_path(release, &self.directory(release)))
    }

    /// Returns the reason why a release's API server cannot run here. It also needs the current etcd and kubectl.
    pub fn lacks_api_server(&self, release: Release) -> Option<String> {
        [Release::Current, release]
            .into_iter()
            .find_map(|release| self.lacks_path(release, &self.program(release, "kube-apiserver")))
    }

    fn lacks_path(&self, release: Release, path: &Path) -> Option<String> {
        if path.exists() {
            return None;
        }
        Some(format!(
            "{release} is not in {}; download it, with micromamba in PATH: cargo xtask kubernetes fetch",
            self.0.display()
        ))
    }

    pub(crate) fn root(&self) -> &Path {
        &self.0
    }

    pub(crate) fn directory(&self, release: Release) -> PathBuf {
        self.0.join(format!("v{}", release.version()))
    }

    /// Returns the directory with only the current API server, etcd and kubectl. It serves until the whole release is there.
    pub(crate) fn api_server_directory(&self) -> PathBuf {
        self.0.join(format!("api-server-v{}", Release::Current.version()))
    }

    /// Returns the path of a program of a release.
    pub fn program(&self, release: Release, name: &str) -> PathBuf {
        let mut directory = self.directory(release);
        if release == Release::Current && !directory.is_dir() {
            directory = self.api_server_directory();
        }
        directory.join("bin").join(name)
    }

    /// Returns the archive of an image, such as `plain` or `kube-proxy`.
    pub fn image(&self, name: &str) -> PathBuf {
        self.directory(Release::Current).join(format!("images/{name}.tar"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_is_complete_only_with_every_release() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache(folder.path().to_owned());
        for release in Release::ALL {
            let reason = cache.lacks().unwrap();
            assert!(reason.contains(release.version()) && reason.contains("kubernetes fetch"), "{reason}");
            std::fs::create_dir(cache.directory(release)).unwrap();
        }
        assert_eq!(cache.lacks(), None);
    }
}
