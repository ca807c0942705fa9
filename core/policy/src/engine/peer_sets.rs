//! Peer sets in use, and the sets of addresses that they ask for.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{Changes, Engine, Key, PeerSetId, labels};
use crate::address_sets::{AddressSetId, Parts};
use crate::definition::Definition;
use crate::index::{SelectorId, Slot};
use crate::network_sets::SetChange;
use crate::peer_set::{CompiledPeerSet, Others, Plan};
use crate::slab::Slab;
use crate::stable_id;

impl<K: Key> Engine<K> {
    /// What follows from a change of network sets. Only pods with an address in the difference are looked at again.
    pub(super) fn follow_sets(&mut self, change: &SetChange, changes: &mut Changes<K>) {
        let users = change.selectors.iter().filter_map(|id| self.set_users.get(*id)).flatten();
        let by_name = change.is_about_ports.then_some(&self.by_name).into_iter().flatten();
        let affected: BTreeSet<PeerSetId> = users.chain(by_name).copied().collect();
        let mut asked: BTreeSet<AddressSetId> = BTreeSet::new();
        for id in &affected {
            self.refresh_peer_set(*id, changes);
            if let Some(set) = self.peer_sets.get(id) {
                asked.extend(set.others.address_sets());
            }
        }
        for id in asked {
            if self.address_sets.refresh(id, &self.sets) {
                changes.address_sets.insert(id);
            }
        }
        let pods = self.pods_within(&change.addresses);
        for slot in &pods {
            let touched = self.touched_by(*slot).into_iter().filter(|(id, _)| affected.contains(id));
            changes.peer_set_entries.extend(touched);
        }
        // Those that only tell pods of this node have entries for all that are in a network set, or were.
        for id in affected.into_iter().filter(|id| self.tells_only_local(*id)) {
            self.note_members(id, pods.intersection(&self.local).copied().collect(), changes);
        }
        if change.selectors.iter().any(|id| self.own.set_selectors.contains_key(id)) {
            self.identify(pods.into_iter().chain(self.hosts.keys().copied()).collect(), changes);
        }
    }

    /// Looks at the network sets that remotes ask for: whether there are any makes a difference.
    fn refresh_peer_set(&mut self, id: PeerSetId, changes: &mut Changes<K>) {
        let Some(mut set) = self.peer_sets.remove(&id) else { return };
        if set.look(&self.sets) {
            let others = self.acquire_others(&set, changes);
            let before = std::mem::replace(&mut set.others, others);
            self.release_address_sets(&before, changes);
            if before != set.others {
                changes.peer_sets.insert(id);
                self.note_members(id, self.slots_of(&set), changes);
            }
        }
        self.peer_sets.insert(id, set);
    }

    /// What becomes of addresses without a pod, with the sets of addresses for that in use.
    fn acquire_others(&mut self, set: &CompiledPeerSet, changes: &mut Changes<K>) -> Others {
        let tiers = match set.plan() {
            Plan::Ranges(others) => return others,
            Plan::Tiers(tiers) => tiers,
        };
        let mut acquire = |parts: &Parts| {
            let (id, is_new) = self.address_sets.acquire(parts, &self.sets);
            if is_new {
                changes.address_sets.insert(id);
            }
            id
        };
        let tiers = tiers.into_iter().map(|tier| tier.with_ids(&mut acquire)).collect();
        Others { ranges: Vec::new(), otherwise: set.after(), tiers }
    }

    fn release_address_sets(&mut self, others: &Others, changes: &mut Changes<K>) {
        for id in others.address_sets() {
            if self.address_sets.release(id) {
                changes.address_sets.insert(id);
            }
        }
    }

    /// Whether only pods of this node are judged by these remotes.
    pub fn tells_only_local(&self, id: PeerSetId) -> bool {
        self.peer_sets.get(&id).is_some_and(|set| set.definition.from_here)
    }

    /// The endpoints that remotes may judge by more than their address.
    pub(super) fn slots_of(&self, remotes: &CompiledPeerSet) -> BTreeSet<Slot> {
        let mut slots: BTreeSet<Slot> = remotes.selectors().flat_map(|id| self.index.picked(id)).collect();
        if remotes.looks_at_names() {
            let named = self.endpoints.iter().filter(|(_, known)| !known.endpoint.ports.is_empty());
            slots.extend(named.map(|(slot, _)| slot));
        }
        if remotes.definition.from_here && remotes.asks_sets() {
            slots.extend(&self.local);
        }
        slots.retain(|slot| self.endpoints.get(*slot).is_some_and(|known| remotes.tells(&known.endpoint)));
        slots
    }

    pub(super) fn acquire_peer_set(&mut self, definition: Definition, changes: &mut Changes<K>) -> PeerSetId {
        let id = stable_id::assign(&definition, |id| Some(self.peer_sets.get(&id)?.definition == definition));
        if let Some(remotes) = self.peer_sets.get_mut(&id) {
            remotes.users += 1;
            return id;
        }
        let (namespaces, accounts, endpoints) = (&self.namespaces, &self.accounts, &self.endpoints);
        let (index, sets) = (&mut self.index, &mut self.sets);
        let mut remotes = CompiledPeerSet::new(
            definition,
            |selector| {
                let of = |slot| Some(labels(namespaces, accounts, &endpoints.get(slot)?.endpoint));
                index.acquire(selector, of)
            },
            |selector| sets.acquire(namespaces, selector),
        );
        use_selectors(&mut self.users, remotes.selectors(), id);
        use_selectors(&mut self.set_users, remotes.set_selectors(), id);
        if remotes.looks_at_names() {
            self.by_name.insert(id);
        }
        remotes.look(&self.sets);
        remotes.others = self.acquire_others(&remotes, changes);
        let slots = self.slots_of(&remotes);
        self.note_members(id, slots, changes);
        self.peer_sets.insert(id, remotes);
        changes.peer_sets.insert(id);
        id
    }

    pub(super) fn release_peer_set(&mut self, id: PeerSetId, changes: &mut Changes<K>) {
        let Some(remotes) = self.peer_sets.get_mut(&id) else { return };
        remotes.users -= 1;
        if remotes.users > 0 {
            return;
        }
        let Some(remotes) = self.peer_sets.remove(&id) else { return };
        let slots = self.slots_of(&remotes);
        self.note_members(id, slots, changes);
        self.release_address_sets(&remotes.others, changes);
        self.by_name.remove(&id);
        leave_selectors(&mut self.users, remotes.selectors(), id);
        leave_selectors(&mut self.set_users, remotes.set_selectors(), id);
        for selector in remotes.selectors() {
            self.index.release(selector);
        }
        for selector in remotes.set_selectors() {
            self.sets.release(selector);
        }
        changes.peer_sets.insert(id);
    }

    fn note_members(&self, id: PeerSetId, slots: BTreeSet<Slot>, changes: &mut Changes<K>) {
        let addresses: Vec<IpAddr> = slots.into_iter().flat_map(|slot| self.addresses(slot)).collect();
        changes.peer_set_entries.extend(addresses.into_iter().map(|address| (id, address)));
    }
}

fn use_selectors(
    users: &mut Slab<BTreeSet<PeerSetId>>,
    selectors: impl Iterator<Item = SelectorId>,
    id: PeerSetId,
) {
    for selector in selectors {
        if let Some(users) = users.or_default(selector) {
            users.insert(id);
        }
    }
}

fn leave_selectors(
    users: &mut Slab<BTreeSet<PeerSetId>>,
    selectors: impl Iterator<Item = SelectorId>,
    id: PeerSetId,
) {
    for selector in selectors {
        let Some(of_selector) = users.get_mut(selector) else { continue };
        of_selector.remove(&id);
        if of_selector.is_empty() {
            users.take(selector);
        }
    }
}
