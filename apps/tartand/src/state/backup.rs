//! A copy of the node's ID and of its journal in the run directory, which lasts until the next boot, as pods do. With it, a
//! Kubernetes node that has lost its state directory keeps its running pods (docs/decisions/0006-lost-state-fails-closed.md).

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use tracing::warn;

use crate::node::ID;

/// A key of the journal with its new value, or with `None` if it is deleted.
pub(super) type Write = (String, Option<Vec<u8>>);

/// The file to which a record is written before it gets its name.
const UNFINISHED: &str = "new";

/// A directory with one file for each record.
pub(crate) struct Backup {
    folder: PathBuf,
    /// The file with the node's ID in the state directory.
    id_file: PathBuf,
}

impl Backup {
    pub(crate) fn new(run_dir: &Path, state_dir: &Path) -> Backup {
        Backup { folder: run_dir.join("backup"), id_file: state_dir.join(ID) }
    }

    /// Returns all records. Returns none if the state directory belongs to another node.
    pub(super) fn read(&self) -> io::Result<Vec<Write>> {
        let id = fs::read(self.folder.join(ID))?;
        if fs::read(&self.id_file).is_ok_and(|current| current != id) {
            return Ok(Vec::new());
        }
        let mut records = Vec::new();
        for file in fs::read_dir(&self.folder)? {
            let file = file?;
            let name = file.file_name().to_string_lossy().into_owned();
            if name != ID && name != UNFINISHED {
                records.push((name.replace(' ', "/"), Some(fs::read(file.path())?)));
            }
        }
        Ok(records)
    }

    pub(super) fn restore_id(&self) -> io::Result<()> {
        tartan_files::replace(&self.id_file, &fs::read(self.folder.join(ID))?, 0o644)
    }

    /// Replaces all records. The ID is written last, and marks the copy as complete.
    pub(super) fn replace<'a>(&self, records: impl Iterator<Item = &'a Write>) -> io::Result<()> {
        ignore_missing(fs::remove_dir_all(&self.folder))?;
        if let Some(run_dir) = self.folder.parent() {
            fs::create_dir_all(run_dir)?;
        }
        DirBuilder::new().mode(0o700).create(&self.folder)?;
        for record in records {
            self.write(record)?;
        }
        self.write(&(ID.into(), Some(fs::read(&self.id_file)?)))
    }

    /// Changes one record. After a failure, the copy is removed, because it would be incomplete.
    pub(super) fn update(&self, record: &Write) {
        if let Err(error) = ignore_missing(self.write(record)) {
            warn!("cannot keep a copy of the pods' records in {}: {error}", self.folder.display());
            fs::remove_dir_all(&self.folder).ok();
        }
    }

    fn write(&self, (key, value): &Write) -> io::Result<()> {
        let file = self.folder.join(key.replace('/', " "));
        let Some(value) = value else { return fs::remove_file(file) };
        let unfinished = self.folder.join(UNFINISHED);
        fs::write(&unfinished, value)?;
        fs::rename(unfinished, file)
    }
}

fn ignore_missing(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}
