//! The userspace tunnel's saved state, which lets a restarted agent resume it before it reaches the cluster. Session
//! keys are never written to disk.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use tartan_decide::SleeveSetup;
use tartan_model::{NodeId, PublicKey};
use tracing::warn;

use crate::tunnel::withdrawal::UsedPasswords;

const STATE_FILE: &str = "sleeve.json";
/// The temporary file that is written first and then renamed.
const TEMPORARY_FILE: &str = "sleeve.json.new";

/// The contents of `sleeve.json`: the state from which the next agent resumes the tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SavedState {
    pub(super) cluster: Option<String>,
    /// The tunnel's last configuration.
    pub(super) setup: Option<SleeveSetup>,
    /// Each peer's public key, pinned at first contact (trust on first use).
    pub(super) pins: BTreeMap<NodeId, PublicKey>,
    /// Fingerprints of the passwords in use. They allow offline guessing, so only the file's owner may read them.
    pub(super) passwords: UsedPasswords,
}

impl SavedState {
    /// Reads the saved state. If it is missing or invalid, returns the default, and the tunnel starts only once the
    /// agent has synced with the cluster.
    pub(super) fn read(state_dir: &Path) -> SavedState {
        let path = state_dir.join(STATE_FILE);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return SavedState::default(),
            Err(error) => {
                warn!("cannot read {}: {error}", path.display());
                return SavedState::default();
            }
        };
        serde_json::from_slice(&text).unwrap_or_else(|error| {
            warn!("cannot parse {}: {error}", path.display());
            SavedState::default()
        })
    }

    /// Writes the state without syncing it to disk, so a power loss may lose the file.
    pub(super) fn write(&self, state_dir: &Path) -> anyhow::Result<()> {
        let (path, new) = (state_dir.join(STATE_FILE), state_dir.join(TEMPORARY_FILE));
        let text = serde_json::to_vec(self)?;
        // Remove any leftover temporary file, because reusing it would keep its old permissions.
        let _ = fs::remove_file(&new);
        let file = File::options().write(true).create_new(true).mode(0o600).open(&new);
        let written = file.and_then(|mut file| file.write_all(&text)).and_then(|()| fs::rename(&new, &path));
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    /// Writes the state durably, so that no agent reads the previous state again, even after a power loss or on a full
    /// disk.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The previous file is then removed, if possible.
    pub(super) fn supersede(&self, state_dir: &Path) -> anyhow::Result<()> {
        let (path, text) = (state_dir.join(STATE_FILE), serde_json::to_vec(self)?);
        let write = || tartan_files::replace(&path, &text, 0o600);
        // If the write fails, remove the previous file and retry. The removal may also free enough disk space.
        let written =
            write().or_else(|error| fs::remove_file(&path).map_err(|_| error).and_then(|()| write()));
        written.with_context(|| format!("cannot write {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_state_round_trips_and_an_invalid_file_is_ignored() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(SavedState::read(folder.path()), SavedState::default());
        let pins = [(NodeId::from_bytes([7; 16]), PublicKey::from_bytes([8; 32]))].into();
        let memory = SavedState { cluster: Some("example".into()), pins, ..SavedState::default() };
        memory.write(folder.path()).unwrap();
        assert_eq!(SavedState::read(folder.path()), memory);
        fs::write(folder.path().join(STATE_FILE), "{").unwrap();
        assert_eq!(SavedState::read(folder.path()), SavedState::default());
    }
}
