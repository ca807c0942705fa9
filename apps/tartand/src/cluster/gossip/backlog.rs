//! Buffers mesh database writes that have failed, for example because the disk is full.
//!
//! Buffered mesh records are also copied to the run directory, which is in memory. An agent that restarts while the
//! disk is still full therefore keeps enforcing the policies that it has confirmed.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use tartan_gossip::SAVED_RECORDS;

/// A database key with its new value, or with `None` to delete the key.
pub(super) type Entry = (String, Option<Vec<u8>>);

/// The latest unwritten value of each key.
pub(super) struct Backlog {
    copy: PathBuf,
    entries: BTreeMap<String, Option<Vec<u8>>>,
    is_durable: bool,
    /// True if writing the fallback file also failed, so some records exist only in this process.
    is_volatile: bool,
}

impl Backlog {
    /// Loads the unwritten records that the previous agent left in the file `copy`.
    pub(super) fn resume(copy: PathBuf) -> Backlog {
        let entries = fs::read(&copy).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Backlog { copy, entries: entries.unwrap_or_default(), is_durable: false, is_volatile: false }
    }

    /// Returns the buffered entries merged with `entries`, and whether any of them must survive a power loss.
    pub(super) fn with(&self, entries: &[Entry], is_durable: bool) -> (Vec<Entry>, bool) {
        let mut all = self.entries.clone();
        all.extend(entries.iter().cloned());
        (all.into_iter().collect(), self.is_durable || is_durable)
    }

    /// Buffers entries for the next write attempt, and copies the mesh records to a fallback file.
    pub(super) fn add(&mut self, entries: &[Entry], is_durable: bool) {
        self.entries.extend(entries.iter().cloned());
        self.is_durable |= is_durable;
        if !self.is_volatile && !entries.iter().any(|(key, _)| key.starts_with(SAVED_RECORDS)) {
            return;
        }
        let records: BTreeMap<_, _> =
            self.entries.iter().filter(|(key, _)| key.starts_with(SAVED_RECORDS)).collect();
        let (new, text) = (self.copy.with_extension("new"), serde_json::to_vec(&records).unwrap_or_default());
        self.is_volatile = fs::write(&new, text).and_then(|()| fs::rename(&new, &self.copy)).is_err();
    }

    /// Returns true if an agent restart would lose records.
    pub(super) fn is_volatile(&self) -> bool {
        self.is_volatile
    }

    /// Discards the buffered entries, after they were written or have become obsolete.
    pub(super) fn clear(&mut self) {
        if !self.entries.is_empty() {
            // The file does not exist if no mesh record was buffered.
            let _ = fs::remove_file(&self.copy);
        }
        self.entries.clear();
        (self.is_durable, self.is_volatile) = (false, false);
    }
}
