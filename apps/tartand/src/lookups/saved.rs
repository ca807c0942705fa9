//! The file in which the next agent finds the names of pods' lookups. The kernel keeps only their addresses.

use std::fs;
use std::path::PathBuf;

use tartan_lookups::SavedClient;
use tracing::warn;

use super::learner::Learner;

/// The file must not survive a reboot, because its times count from the last one.
#[derive(Clone)]
pub(super) struct SavedLookups(pub(super) PathBuf);

impl SavedLookups {
    pub(super) fn load(&self) -> Vec<SavedClient> {
        let Ok(bytes) = fs::read(&self.0) else { return Vec::new() };
        let saved = serde_json::from_slice(&bytes);
        saved.inspect_err(|error| warn!("{} is ignored: {error}", self.0.display())).unwrap_or_default()
    }

    pub(super) fn save(&self, learner: &Learner) {
        let clients = learner.lock().table.save();
        if clients.is_empty() {
            fs::remove_file(&self.0).ok();
            return;
        }
        let bytes = serde_json::to_vec(&clients).map_err(std::io::Error::from);
        if let Err(error) = bytes.and_then(|bytes| tartan_files::replace(&self.0, &bytes, 0o600)) {
            warn!(
                "the next agent will not know the names that pods have looked up: {}: {error}",
                self.0.display()
            );
        }
    }
}
