//! Writes the CNI configuration for the container runtime.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tartan_api::conflist::{self, FILE};

use crate::args::SetupPaths;
use crate::client::target::Shared;

const DEFAULT_CONFIG_DIR: &str = "/etc/cni/net.d";
/// Directories to search for the runtimes' executables, relative to the root.
const PROGRAMS: [&str; 4] = ["usr/bin", "usr/sbin", "usr/local/bin", "usr/local/sbin"];

/// Returns the path of a runtime's executable, if it is installed.
pub(super) fn program(root: &Path, name: &str) -> Option<PathBuf> {
    PROGRAMS.iter().map(|folder| root.join(folder).join(name)).find(|path| path.exists())
}

/// The container runtime's directory of CNI configurations.
pub(super) struct Runtime {
    folder: PathBuf,
}

impl Runtime {
    pub(super) fn find(shared: &Shared, places: &SetupPaths) -> Result<Runtime> {
        let folder = places.cni_config.clone().or(shared.lab_file("cni/net.d")?);
        Ok(Runtime { folder: folder.unwrap_or_else(|| DEFAULT_CONFIG_DIR.into()) })
    }

    /// Writes the CNI configuration that makes the runtime call Tartan's plugin. Returns its path, or `None` if the file
    /// already exists.
    pub(super) fn describe(&self, network: &str, socket: &Path) -> Result<Option<PathBuf>> {
        let path = self.folder.join(FILE);
        if path.exists() {
            return Ok(None);
        }
        fs::create_dir_all(&self.folder)
            .and_then(|()| fs::write(&path, conflist::text(network, socket)))
            .with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Some(path))
    }

    /// Returns a warning for each CNI configuration whose name sorts before Tartan's, because Kubernetes runtimes use the first
    /// one.
    pub(super) fn others(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        let is_first = |name: &String| conflist::is_config(name) && name.as_str() < FILE;
        let mut first: Vec<String> = names.filter(is_first).collect();
        first.sort();
        let folder = self.folder.display();
        first
            .into_iter()
            .map(|name| {
                format!("Kubernetes runtimes use {folder}/{name}, not {FILE}: to use Tartan, move {name} out of that directory")
            })
            .collect()
    }
}
