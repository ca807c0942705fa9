//! Test helper: a store in a temporary directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tartan_store::{Sqlite, Store};
use tartan_testkit::store_suite::Shared;

/// A temporary directory, and the path of the database file in it.
pub(crate) struct Place {
    pub(crate) folder: tempfile::TempDir,
    pub(crate) file: PathBuf,
}

impl Place {
    pub(crate) fn new() -> Place {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("tartan.db");
        Place { folder, file }
    }

    /// Opens another store instance on the same file, as another agent would.
    pub(crate) fn open(&self) -> Sqlite {
        Sqlite::open(&self.file).unwrap()
    }

    /// Returns the directory that holds the watchers' notification sockets.
    pub(crate) fn watcher_directory(&self) -> PathBuf {
        self.folder.path().join("tartan.db.watch")
    }
}

impl Shared for Place {
    fn instance(&self) -> Box<dyn Store> {
        Box::new(self.open())
    }

    /// Returns a short lease duration that is still longer than a few store calls take on a busy machine.
    fn brief(&self) -> Duration {
        Duration::from_secs(1)
    }
}

/// Returns the file names in a directory.
pub(crate) fn names(folder: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(folder).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}
