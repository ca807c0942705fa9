//! This node's saved mesh state. `mesh.db` holds the records and the allocation of address blocks, and `mesh.key` holds
//! the mesh secret.
//!
//! A file in the run directory, which a reboot clears, records the database's latest revision. This detects a reboot or
//! a database restored from a backup, after which the saved state may be out of date.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};
use tartan_gossip::{Charter, Start};
use tartan_store::{Durability, Sqlite, Store, StoreError};
use tracing::warn;
use zeroize::Zeroizing;

use crate::cluster::gossip::admission::Secret;
use crate::cluster::gossip::backlog::{Backlog, Entry};

pub(super) const DATABASE: &str = "mesh.db";
const SECRET: &str = "mesh.key";
const PROGRESS: &str = "mesh";
const BACKLOG: &str = "unsaved";
/// Database key of a [`SavedAdmission`]. The entry is needed only until the node has saved state in the new mesh.
pub(super) const ADMISSION: &str = "admission";

pub(super) struct Files {
    database: Sqlite,
    place: PathBuf,
    secret: PathBuf,
    progress: PathBuf,
    backlog: RefCell<Backlog>,
    boot: Option<String>,
}

/// The database's revision after the latest durable write, and the boot in which that write happened.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Progress {
    boot: Option<String>,
    revision: u64,
}

/// The saved result of a successful handshake: the data that this node needs to join a mesh.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedAdmission {
    pub(super) charter: Charter,
    /// The address of the member that admitted this node.
    pub(super) contact: SocketAddr,
    pub(super) secret: [u8; 32],
}

/// The node's mesh membership at startup, according to its files.
pub(super) enum SavedState {
    /// The node is already a member. Holds its saved state and the mesh secret.
    Member(Start, Secret),
    /// A member has admitted the node, but the node has no saved state in that mesh yet.
    Admitted(SavedAdmission),
    /// The node belongs to no mesh.
    NoMesh,
}

impl Files {
    /// Opens the database, creating it and the run directory if they are missing. `boot` is the kernel's boot ID.
    pub(super) fn open(state_dir: &Path, run_dir: &Path, boot: Option<String>) -> anyhow::Result<Files> {
        let made = DirBuilder::new().recursive(true).mode(0o755).create(run_dir);
        made.with_context(|| format!("cannot create the directory {}", run_dir.display()))?;
        let place = state_dir.join(DATABASE);
        Ok(Files {
            database: Sqlite::open(&place)?,
            place,
            secret: state_dir.join(SECRET),
            progress: run_dir.join(PROGRESS),
            backlog: RefCell::new(Backlog::resume(run_dir.join(BACKLOG))),
            boot,
        })
    }

    /// Returns the database's path, for error messages.
    pub(super) fn place(&self) -> String {
        self.place.display().to_string()
    }

    /// Reads the state that the previous agent saved.
    pub(super) fn read(&self) -> anyhow::Result<SavedState> {
        let listing = self.database.list("").context("cannot read this node's mesh state")?;
        let mut entries: Vec<(String, Vec<u8>)> =
            listing.entries.into_iter().map(|entry| (entry.key, entry.value)).collect();
        let admission = entries.extract_if(.., |(key, _)| key == ADMISSION).next();
        if entries.is_empty() {
            self.backlog.borrow_mut().clear();
            let Some((_, value)) = admission else { return Ok(SavedState::NoMesh) };
            let admission =
                serde_json::from_slice(&value).context("cannot read the saved mesh join request")?;
            return Ok(SavedState::Admitted(admission));
        }
        if admission.is_some() {
            // The node has joined, so the admission is obsolete. If deleting it fails, the next start tries again.
            let _ = self.write(&[(ADMISSION.into(), None)], false);
        }
        let Some(secret) = self.secret()? else {
            warn!("{} is missing: this node joins its mesh again", self.secret.display());
            self.forget()?;
            return Ok(SavedState::NoMesh);
        };
        let is_same_boot = self.is_same_boot(listing.revision.0);
        let mut entries: BTreeMap<_, _> = entries.into_iter().map(|(key, it)| (key, Some(it))).collect();
        entries.extend(self.backlog.borrow().with(&[], false).0);
        let entries = entries.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        Ok(SavedState::Member(Start::Resume { entries, is_same_boot }, secret))
    }

    /// Returns true if the machine has not rebooted and the database is not older than the previous agent left it.
    fn is_same_boot(&self, revision: u64) -> bool {
        let text = fs::read(&self.progress).ok();
        let progress = text.and_then(|text| serde_json::from_slice::<Progress>(&text).ok());
        let is_current = |progress: Progress| progress.boot == self.boot && progress.revision <= revision;
        self.boot.is_some() && progress.is_some_and(is_current)
    }

    /// Writes entries to the database. If `is_durable` is true, they survive a power loss once this returns.
    ///
    /// # Errors
    /// Fails if the disk write fails. The entries are then kept, and the next call writes them too.
    pub(super) fn save(&self, entries: &[Entry], is_durable: bool) -> Result<(), StoreError> {
        let mut backlog = self.backlog.borrow_mut();
        let (all, is_any_durable) = backlog.with(entries, is_durable);
        let written = self.write(&all, is_any_durable);
        match written {
            Ok(()) => backlog.clear(),
            Err(_) => backlog.add(entries, is_durable),
        }
        written
    }

    /// Queues entries for the next [`Files::save`]. Returns false if an agent restart would lose records.
    pub(super) fn defer(&self, entries: &[Entry], is_durable: bool) -> bool {
        let mut backlog = self.backlog.borrow_mut();
        backlog.add(entries, is_durable);
        !backlog.is_volatile()
    }

    fn write(&self, entries: &[Entry], is_durable: bool) -> Result<(), StoreError> {
        let durability = if is_durable { Durability::Power } else { Durability::Crash };
        self.database.write_all_as(entries, durability)?;
        if is_durable { self.note_progress() } else { Ok(()) }
    }

    fn note_progress(&self) -> Result<(), StoreError> {
        let revision = self.database.list(ADMISSION)?.revision.0;
        let progress = Progress { boot: self.boot.clone(), revision };
        let new = self.progress.with_extension("new");
        let text = serde_json::to_vec(&progress).unwrap_or_default();
        let written = fs::write(&new, text).and_then(|()| fs::rename(&new, &self.progress));
        written.map_err(|error| StoreError::Unavailable {
            store: self.progress.display().to_string(),
            source: Box::new(error),
        })
    }

    fn secret(&self) -> anyhow::Result<Option<Secret>> {
        match fs::read(&self.secret).map(Zeroizing::new) {
            Ok(bytes) => match <[u8; 32]>::try_from(bytes.as_slice()) {
                Ok(secret) => Ok(Some(Secret::new(secret))),
                Err(_) => bail!(
                    "{} is not a valid secret: expected 32 bytes; remove the file",
                    self.secret.display()
                ),
            },
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", self.secret.display())),
        }
    }

    /// Writes the mesh secret to `mesh.key`, readable only by its owner.
    pub(super) fn save_secret(&self, secret: &Secret) -> anyhow::Result<()> {
        tartan_files::replace(&self.secret, secret.as_slice(), 0o600)
            .with_context(|| format!("cannot write {}", self.secret.display()))
    }

    /// Atomically replaces all state of the previous mesh with the admission to a new mesh.
    pub(super) fn move_to(&self, admission: &SavedAdmission) -> anyhow::Result<()> {
        let mut entries = self.deletions_of_all_keys()?;
        entries.push((ADMISSION.into(), Some(serde_json::to_vec(admission)?)));
        self.write(&entries, true).context("cannot save the mesh join request")?;
        self.backlog.borrow_mut().clear();
        Ok(())
    }

    /// Deletes all saved mesh state, including the secret.
    pub(super) fn forget(&self) -> anyhow::Result<()> {
        self.write(&self.deletions_of_all_keys()?, true).context("cannot remove this node's mesh state")?;
        self.backlog.borrow_mut().clear();
        match fs::remove_file(&self.secret) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", self.secret.display()))
            }
            _ => Ok(()),
        }
    }

    fn deletions_of_all_keys(&self) -> anyhow::Result<Vec<Entry>> {
        let listing = self.database.list("").context("cannot read this node's mesh state")?;
        Ok(listing.entries.into_iter().map(|entry| (entry.key, None)).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use tartan_gossip::MeshId;

    use super::*;

    fn open(folder: &tempfile::TempDir, boot: &str) -> Files {
        Files::open(folder.path(), folder.path(), Some(boot.into())).unwrap()
    }

    /// Returns `is_same_boot` and the number of saved entries, or `None` if the files hold no membership.
    fn resumed(files: &Files) -> Option<(bool, usize)> {
        match files.read().unwrap() {
            SavedState::Member(Start::Resume { entries, is_same_boot }, _) => {
                Some((is_same_boot, entries.len()))
            }
            _ => None,
        }
    }

    fn entry(key: &str) -> Entry {
        (key.to_owned(), Some(b"x".to_vec()))
    }

    #[test]
    fn agent_restart_is_distinguished_from_reboot_and_restored_database() {
        let folder = tempfile::tempdir().unwrap();
        let files = open(&folder, "a");
        assert!(matches!(files.read().unwrap(), SavedState::NoMesh));
        files.save_secret(&Secret::new([2; 32])).unwrap();
        files.save(&[entry("ring")], true).unwrap();
        files.save(&[entry("record/node/1")], false).unwrap();
        assert_eq!(resumed(&open(&folder, "a")), Some((true, 2)));
        assert_eq!(resumed(&open(&folder, "b")), Some((false, 2)));
        // Simulate a restore from a backup: the database is two revisions older than the progress file says.
        let progress = folder.path().join(PROGRESS);
        let before: Progress = serde_json::from_slice(&fs::read(&progress).unwrap()).unwrap();
        let later = Progress { revision: before.revision + 2, ..before };
        fs::write(&progress, serde_json::to_vec(&later).unwrap()).unwrap();
        assert_eq!(resumed(&open(&folder, "a")), Some((false, 2)));
    }

    #[test]
    fn a_node_that_moves_to_another_mesh_keeps_nothing_of_the_first() {
        let folder = tempfile::tempdir().unwrap();
        let files = open(&folder, "a");
        files.save(&[entry("ring")], true).unwrap();
        let charter = Charter { id: MeshId([1; 16]), founder: "n1".parse().unwrap(), founded_ms: 1 };
        let contact = "192.0.2.1:8474".parse().unwrap();
        let admission = SavedAdmission { charter: charter.clone(), contact, secret: [2; 32] };
        files.move_to(&admission).unwrap();
        let SavedState::Admitted(found) = open(&folder, "a").read().unwrap() else { panic!("not admitted") };
        assert_eq!((found.charter, found.contact, found.secret), (charter, contact, [2; 32]));
        files.save_secret(&Secret::new(found.secret)).unwrap();
        let mode = fs::metadata(folder.path().join(SECRET)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        files.save(&[entry("ring")], true).unwrap();
        assert_eq!(resumed(&files), Some((true, 1)));
        assert_eq!(files.database.list("").unwrap().entries.len(), 1, "the admission entry is deleted");
    }

    #[test]
    fn a_node_without_its_secret_joins_again() {
        let folder = tempfile::tempdir().unwrap();
        let files = open(&folder, "a");
        files.save(&[entry("ring")], true).unwrap();
        assert!(matches!(files.read().unwrap(), SavedState::NoMesh));
        assert!(files.database.list("").unwrap().entries.is_empty());
    }
}
