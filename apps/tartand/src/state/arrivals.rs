//! Records when this node learned of other nodes' pods, so that the flow log does not attribute older connections to them.

use tartan_decide::{Update, World};
use tartan_model::{AttachmentKey, NodeId};
use tartan_objects::endpoint::PublishedEndpoint;

/// Sets `since_ms` of the remote interfaces in an update. Nodes publish that time only in a segment, together with a MAC address.
/// It stays 0 for interfaces that are older than the initial sync.
pub(super) fn stamp(update: &mut Update, world: &World, now_ms: impl Fn() -> u64) {
    let stamp = |node: &NodeId, key: &AttachmentKey, new: &mut PublishedEndpoint| {
        if *node != world.local.id() && new.mac.is_none() {
            new.since_ms = match world.workloads.published_at(node, key) {
                Some(known) if known.addresses == new.addresses => known.since_ms,
                _ if world.local.in_sync() => now_ms(),
                _ => 0,
            };
        }
    };
    match update {
        Update::Endpoint(node, key, Some(new)) => stamp(node, key, new),
        Update::Endpoints(node, all) => all.iter_mut().for_each(|(key, new)| stamp(node, key, new)),
        _ => {}
    }
}
