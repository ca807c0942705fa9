//! Reads the cluster's last known state from the disk, without an agent or its configuration.

use std::path::Path;

use tartan_decide::{Update, World};
use tartan_store::EntryKey;
use tracing::warn;

use super::entry::EntryReader;
use super::{gossip, kv, saved};
use crate::config::StoreUrl;

/// Returns the state that the last agent has saved, or `None` if it has saved none. In Kubernetes, it has no entries.
///
/// # Errors
/// Fails if the copy is damaged. An invalid entry is skipped, because the other rules still protect the host.
pub(crate) fn last_world(state_dir: &Path) -> anyhow::Result<Option<World>> {
    let Some((file, owner)) = saved::read(state_dir)? else { return Ok(None) };
    let mut updates = vec![Update::OwnLabels(owner.labels.clone())];
    if let Ok(StoreUrl::Etcd(url)) = owner.store.parse() {
        let servers = url.endpoints().iter().filter_map(|server| server.parse().ok());
        updates.push(Update::StoreServers(servers.collect()));
    }
    let entries = if owner.store == StoreUrl::Gossip.to_string() {
        updates.push(Update::GossipsAt(owner.mesh_port));
        gossip::saved_records(state_dir, &owner)?
    } else {
        file.list(kv::COPY_PREFIX)?.into_iter().map(|entry| (entry.key, entry.value)).collect()
    };
    let mut reader = EntryReader::default();
    for (key, value) in entries {
        if let Some(key) = EntryKey::parse(&key) {
            updates.extend(
                reader.update(key, Some(&value)).inspect_err(|error| warn!("{error}")).ok().flatten(),
            );
        }
    }
    let mut world = World::new(owner.id, owner.name);
    for update in updates {
        if let Err(refused) = world.apply(update) {
            warn!("{refused}");
        }
    }
    Ok(Some(world))
}
