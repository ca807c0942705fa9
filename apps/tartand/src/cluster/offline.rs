//! Reads the cluster's last known state from the disk, without an agent or its configuration.

use std::path::Path;

use anyhow::anyhow;
use tartan_decide::{Update, World};
use tartan_store::EntryKey;

use super::entry::EntryReader;
use super::{gossip, kv, saved};
use crate::config::StoreUrl;

/// Returns the state that the last agent has saved, or `None` if it has saved none. In Kubernetes, it has no entries.
///
/// # Errors
/// Fails if the copy is damaged, or has an entry that this release cannot read.
pub(crate) fn last_world(state_dir: &Path) -> anyhow::Result<Option<World>> {
    let Some((file, owner)) = saved::read(state_dir)? else { return Ok(None) };
    let mut updates = vec![Update::OwnLabels(owner.labels.clone())];
    let entries = if owner.store == StoreUrl::Gossip.to_string() {
        updates.push(Update::GossipsAt(owner.mesh_port));
        gossip::saved_records(state_dir, &owner)?
    } else {
        file.list(kv::COPY_PREFIX)?.into_iter().map(|entry| (entry.key, entry.value)).collect()
    };
    let mut reader = EntryReader::default();
    for (key, value) in entries {
        if let Some(key) = EntryKey::parse(&key) {
            updates.extend(reader.update(key, Some(&value))?);
        }
    }
    let mut world = World::new(owner.id, owner.name);
    for update in updates {
        world.apply(update).map_err(|refused| anyhow!("{refused}"))?;
    }
    Ok(Some(world))
}
