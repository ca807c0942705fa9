//! Helpers for entries of the shared cluster state. Each entry is stored as the [`Update`] that reports it to agents.

use tartan_decide::Update;
use tartan_store::{BlockKey, EntryKey};

/// Returns the key of the entry that an update describes, or `None` if the update does not describe an entry.
pub(super) fn key_of(update: &Update) -> Option<EntryKey> {
    Some(match update {
        Update::Node(id, _) => EntryKey::Node(*id),
        Update::Endpoint(id, key, _) => EntryKey::Endpoint(*id, key.clone()),
        Update::Block(network, block, _) => EntryKey::block(network, *block),
        _ => update.object_key()?.into(),
    })
}

/// Returns the update that reports the deletion of an entry.
pub(super) fn deletion_update(key: &EntryKey) -> Update {
    match key.clone() {
        EntryKey::EgressToNode(name) | EntryKey::Transport(name) => Update::Network(name, None),
        EntryKey::Node(id) => Update::Node(id, None),
        EntryKey::Endpoint(id, key) => Update::Endpoint(id, key, None),
        EntryKey::Block(BlockKey { network, block }) => Update::Block(network, block, None),
        EntryKey::Object(key) | EntryKey::Deleted(key) => Update::deleted(key),
    }
}
