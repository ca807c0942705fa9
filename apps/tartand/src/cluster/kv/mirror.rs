//! Keeps the store's entries in the node's [copy](SavedCopy).

use tartan_store::{Change, ENDPOINTS, Entry, EntryKey, History, Listing, NODES, Revision};

use super::refill::MARKER;
use crate::cluster::saved::{SavedCopy, Urgency};

/// The prefix of the store's entries in the copy.
pub(in crate::cluster) const PREFIX: &str = "entry/";
/// The key of the store's ID. No listing has a key that begins with `~`.
const STORE_ID: &str = "~id";

/// Returns the listing that the previous agent has saved.
pub(super) fn load(copy: &SavedCopy) -> Option<Listing> {
    let mut entries = copy.list(PREFIX);
    let id = entries.pop_if(|entry| entry.key == STORE_ID)?;
    let history = History { store: String::from_utf8(id.value).ok()?, epoch: 0 };
    Some(Listing { entries, revision: id.revision, history })
}

pub(super) fn save_listing(copy: &SavedCopy, listing: &Listing) {
    let id =
        Entry { key: STORE_ID.into(), value: listing.history.store.clone().into(), revision: Revision(0) };
    let entries = listing.entries.iter().filter(|entry| is_saved(&entry.key)).cloned();
    copy.replace(PREFIX, entries.chain([id]));
}

pub(super) fn save_changes(copy: &SavedCopy, changes: &[Change]) {
    let mut writes = Vec::new();
    for change in changes.iter().filter(|change| is_saved(change.key())) {
        let value = match change {
            Change::Put(entry) => Some((entry.value.clone(), entry.revision)),
            Change::Delete { .. } => None,
        };
        writes.push((format!("{PREFIX}{}", change.key()), value));
    }
    if !writes.is_empty() {
        copy.write(writes, Urgency::Later);
    }
}

/// Writes the saved changes at once if the agent is about to apply objects or blocks. So a change of many objects costs one write.
pub(super) fn note_applied(copy: &SavedCopy, changes: &[Change]) {
    let is_urgent = |key: &str| is_saved(key) && !key.starts_with(ENDPOINTS) && !key.starts_with(NODES);
    if changes.iter().any(|change| is_urgent(change.key())) {
        copy.write([], Urgency::Now);
    }
}

fn is_saved(key: &str) -> bool {
    key == MARKER || EntryKey::parse(key).is_some()
}
