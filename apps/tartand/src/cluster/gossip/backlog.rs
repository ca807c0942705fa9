//! Writes that the disk has refused so far.
//!
//! The records among them are copied to the run folder, which is in memory. An agent that restarts while the disk is still full
//! therefore keeps enforcing the policies that it has confirmed.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use tartan_gossip::SAVED_RECORDS;

/// An entry to write, or to delete.
pub(super) type Entry = (String, Option<Vec<u8>>);

/// The latest unwritten value of each key.
pub(super) struct Backlog {
    copy: PathBuf,
    entries: BTreeMap<String, Option<Vec<u8>>>,
    is_durable: bool,
    /// The copy lacks records, as it could not be written either.
    is_volatile: bool,
}

impl Backlog {
    /// Takes over what an earlier agent has left in the file `copy`.
    pub(super) fn resume(copy: PathBuf) -> Backlog {
        let entries = fs::read(&copy).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Backlog { copy, entries: entries.unwrap_or_default(), is_durable: false, is_volatile: false }
    }

    /// The waiting entries followed by these, and whether any of them has to survive a loss of power.
    pub(super) fn with(&self, entries: &[Entry], is_durable: bool) -> (Vec<Entry>, bool) {
        let mut all = self.entries.clone();
        all.extend(entries.iter().cloned());
        (all.into_iter().collect(), self.is_durable || is_durable)
    }

    /// Keeps entries for a later attempt.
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

    /// Whether a restart of the agent would lose records.
    pub(super) fn is_volatile(&self) -> bool {
        self.is_volatile
    }

    /// Forgets the waiting entries: they are on the disk, or no longer wanted.
    pub(super) fn clear(&mut self) {
        if !self.entries.is_empty() {
            // The copy does not exist if no record was waiting.
            let _ = fs::remove_file(&self.copy);
        }
        self.entries.clear();
        (self.is_durable, self.is_volatile) = (false, false);
    }
}
