//! Address sets: the non-pod addresses that match a group of peer conditions. Peer sets with the same conditions share
//! one address set, so adding a range to a network set adds one kernel set element instead of one per policy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crate::definition::PeerDefinition;
use crate::network_sets::NetworkSets;
use crate::ranges::AddressRanges;
use crate::stable_id::{self, IdWidth};

/// ID of an address set: a hash of the peer conditions that define it.
pub(crate) type AddressSetId = u64;
/// Alternative peer conditions, of which at least one must match.
pub(crate) type PeerDefinitions = BTreeSet<Arc<PeerDefinition>>;

/// The address sets in use, with reference counts.
#[derive(Debug, Clone, Default)]
pub(crate) struct AddressSets(BTreeMap<AddressSetId, AddressSet>);

#[derive(Debug, Clone)]
struct AddressSet {
    peers: PeerDefinitions,
    users: usize,
    addresses: AddressRanges,
}

impl AddressSets {
    /// Takes a reference to the set for these conditions, creating it if needed. Returns its ID and whether it was
    /// created.
    pub(crate) fn acquire<K: Clone + Ord>(
        &mut self,
        peers: &PeerDefinitions,
        sets: &NetworkSets<K>,
    ) -> (AddressSetId, bool) {
        let id = stable_id::assign(peers, IdWidth::Full, |id| Some(self.0.get(&id)?.peers == *peers));
        if let Some(set) = self.0.get_mut(&id) {
            set.users += 1;
            return (id, false);
        }
        self.0.insert(id, AddressSet { peers: peers.clone(), users: 1, addresses: union(peers, sets) });
        (id, true)
    }

    /// Drops a reference to a set. Returns true if that removed the set.
    pub(crate) fn release(&mut self, id: AddressSetId) -> bool {
        let Some(set) = self.0.get_mut(&id) else { return false };
        set.users -= 1;
        set.users == 0 && self.0.remove(&id).is_some()
    }

    /// Recomputes a set from the current network sets. Returns true if its addresses changed.
    pub(crate) fn refresh<K: Clone + Ord>(&mut self, id: AddressSetId, sets: &NetworkSets<K>) -> bool {
        let Some(set) = self.0.get_mut(&id) else { return false };
        let now = union(&set.peers, sets);
        let has_changed = now != set.addresses;
        set.addresses = now;
        has_changed
    }

    /// Returns the sorted address ranges of a set.
    pub(crate) fn ranges(&self, id: AddressSetId) -> Option<&Arc<[(IpAddr, IpAddr)]>> {
        self.0.get(&id).map(|set| set.addresses.shared())
    }

    pub(crate) fn contains(&self, id: AddressSetId, address: IpAddr) -> bool {
        self.0.get(&id).is_some_and(|set| set.addresses.contains(address))
    }

    /// Returns the IDs of all sets in use.
    pub(crate) fn ids(&self) -> impl Iterator<Item = AddressSetId> {
        self.0.keys().copied()
    }
}

fn union<K: Clone + Ord>(peers: &PeerDefinitions, sets: &NetworkSets<K>) -> AddressRanges {
    let all: Vec<AddressRanges> = peers.iter().map(|peer| addresses(peer, sets)).collect();
    AddressRanges::union(&all)
}

/// Returns the addresses that match a peer condition, assuming that none of them belongs to a pod.
fn addresses<K: Clone + Ord>(peer: &PeerDefinition, sets: &NetworkSets<K>) -> AddressRanges {
    let PeerDefinition { remote, port, not_ports } = peer;
    if remote.pods_only && (remote.selector.is_some() || port.is_some()) {
        return AddressRanges::default();
    }
    let matched = remote.selector.as_ref().map(|selector| sets.matched(selector));
    let with_named_port = port.as_ref().map(|port| sets.with_named_port(remote.selector.as_ref(), port));
    let nets = remote.nets.as_ref().map(|nets| AddressRanges::of(nets.iter().copied()));
    let conditions = [matched, with_named_port, nets].into_iter().flatten();
    let all = conditions.reduce(|all, one| all.intersection(&one)).unwrap_or_else(AddressRanges::everything);
    let mut excluded = vec![AddressRanges::of(remote.not_nets.iter().copied())];
    if !remote.pods_only {
        excluded.extend(remote.not_selector.as_ref().map(|selector| sets.matched(selector)));
        excluded.extend(not_ports.iter().map(|port| sets.with_named_port(remote.selector.as_ref(), port)));
    }
    all.without(&AddressRanges::union(&excluded))
}
