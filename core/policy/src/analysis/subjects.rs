//! Finds the pods whose own policies differ between two rulebooks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_objects::istio::is_waypoint;

use crate::Rulebook;
use crate::engine::Key;

/// Returns the addresses of the endpoints that a new, changed or deleted policy selects. Returns `None` if the rules of one of
/// the host endpoints may change.
pub fn changed_subjects<K: Key>(
    rulebooks: [&Rulebook<K>; 2],
    addresses: impl Iterator<Item = IpAddr>,
    hosts: &[K],
) -> Option<BTreeSet<IpAddr>> {
    let engines @ [before, after] = rulebooks.map(Rulebook::engine);
    let [old, new] =
        engines.map(|engine| BTreeMap::from_iter(engine.enforced_policies().map(|it| (&it.id, it))));
    let changed =
        Vec::from_iter(old.values().chain(new.values()).filter(|it| old.get(&it.id) != new.get(&it.id)));
    let is_selected = |(slot, _)| {
        after.labels_of(slot).is_some_and(|labels| changed.iter().any(|it| labels.matches(&it.selector)))
    };
    // In Istio's mesh, a connection also depends on the policies of waypoints.
    if !changed.is_empty() && after.pods().any(|(_, pod)| is_waypoint(&pod.labels))
        || !before.profiles().eq(after.profiles())
        || hosts.iter().filter_map(|key| after.with_slot(key)).any(is_selected)
    {
        return None;
    }
    Some(addresses.filter(|address| after.endpoints_at(*address).any(is_selected)).collect())
}
