//! Creates, updates and releases peer sets and the address sets that they look up. Both are reference-counted.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_model::{Cidr, Family};

use super::{Changes, Engine, Key, PeerSetId, labels};
use crate::address_sets::{AddressSetId, PeerDefinitions};
use crate::definition::PeerSetDefinition;
use crate::index::{SelectorId, Slot};
use crate::network_sets::SetChange;
use crate::peer_set::{CompiledPeerSet, NonPodVerdicts, VerdictPlan};
use crate::ranges::AddressRanges;
use crate::slab::Slab;
use crate::stable_id;

impl<K: Key> Engine<K> {
    /// Updates peer sets, address sets and identities after network sets changed. Only pods with an address in the
    /// changed ranges are evaluated again.
    pub(super) fn apply_set_change(&mut self, change: &SetChange, changes: &mut Changes<K>) {
        let users =
            change.selectors.iter().filter_map(|id| self.peer_sets_by_set_selector.get(*id)).flatten();
        let named_port_peer_sets =
            change.has_named_ports.then_some(&self.named_port_peer_sets).into_iter().flatten();
        let affected: BTreeSet<PeerSetId> = users.chain(named_port_peer_sets).copied().collect();
        let mut to_refresh: BTreeSet<AddressSetId> = BTreeSet::new();
        for id in &affected {
            self.refresh_peer_set(*id, changes);
            if let Some(set) = self.peer_sets.get(id) {
                to_refresh.extend(set.non_pod.address_sets());
            }
        }
        for id in to_refresh {
            if self.address_sets.refresh(id, &self.sets) {
                changes.address_sets.insert(id);
            }
        }
        let pods = self.pods_within(&change.addresses);
        for slot in &pods {
            let touched = self.affected_entries(*slot).into_iter().filter(|(id, _)| affected.contains(id));
            changes.peer_set_entries.extend(touched);
        }
        // A peer set that is evaluated only for local pods has no address sets. Update its entry for each local pod
        // that is, or was, in a changed network set.
        for id in affected.into_iter().filter(|id| self.has_only_local_peers(*id)) {
            self.mark_entries_changed(id, pods.intersection(&self.local).copied().collect(), changes);
        }
        if change.selectors.iter().any(|id| self.own_conditions.set_selectors.contains_key(id)) {
            self.update_identities(pods.into_iter().chain(self.hosts.keys().copied()).collect(), changes);
        }
    }

    /// Recomputes a peer set's verdicts for non-pod addresses if one of its conditions started or stopped matching any
    /// network set.
    fn refresh_peer_set(&mut self, id: PeerSetId, changes: &mut Changes<K>) {
        let Some(mut set) = self.peer_sets.remove(&id) else { return };
        if set.refresh_scopes(&self.sets) && self.recompute_defaults(&mut set, changes) {
            changes.peer_sets.insert(id);
            self.mark_entries_changed(id, self.entry_candidates(&set), changes);
        }
        self.peer_sets.insert(id, set);
    }

    /// Sets the ranges from which pods get their addresses. They never affect a verdict, but save entries: in the
    /// policies of remote pods, the verdict for the first address of a family's first range is the default.
    pub(crate) fn set_pod_ranges(&mut self, ranges: &[Cidr]) -> Changes<K> {
        self.sets.set_pod_ranges(AddressRanges::of(ranges.iter().copied()));
        let first_of = |family| ranges.iter().find(|range| range.family() == family).map(Cidr::first);
        let typical: Vec<IpAddr> = Family::ALL.into_iter().filter_map(first_of).collect();
        let mut changes = Changes::none();
        if std::mem::replace(&mut self.typical_addresses, typical) == self.typical_addresses {
            return changes;
        }
        for id in self.cidr_peer_sets.clone() {
            let Some(mut set) = self.peer_sets.remove(&id) else { continue };
            if self.recompute_defaults(&mut set, &mut changes) {
                changes.peer_sets.insert(id);
                self.mark_entries_changed(id, self.local.clone(), &mut changes);
            }
            self.peer_sets.insert(id, set);
        }
        changes
    }

    /// Recomputes a peer set's verdicts for addresses without an entry. Returns true if they changed.
    fn recompute_defaults(&mut self, set: &mut CompiledPeerSet, changes: &mut Changes<K>) -> bool {
        let non_pod = self.acquire_non_pod_verdicts(set, changes);
        let before = std::mem::replace(&mut set.non_pod, non_pod);
        self.release_address_sets(&before, changes);
        before != set.non_pod
    }

    /// Computes a peer set's verdicts for non-pod addresses, and takes references to the address sets that they need.
    fn acquire_non_pod_verdicts(
        &mut self,
        set: &CompiledPeerSet,
        changes: &mut Changes<K>,
    ) -> NonPodVerdicts {
        let tiers = match set.plan() {
            VerdictPlan::Ranges(by_cidr) if set.definition.is_remote_ingress() => {
                return by_cidr.uniform_like(&self.typical_addresses);
            }
            VerdictPlan::Ranges(non_pod) => return non_pod,
            VerdictPlan::Tiers(tiers) => tiers,
        };
        let mut acquire = |peers: &PeerDefinitions| {
            let (id, is_new) = self.address_sets.acquire(peers, &self.sets);
            if is_new {
                changes.address_sets.insert(id);
            }
            id
        };
        let tiers = tiers.into_iter().map(|tier| tier.with_ids(&mut acquire)).collect();
        NonPodVerdicts { ranges: Vec::new(), otherwise: set.default_verdict(), tiers }
    }

    fn release_address_sets(&mut self, non_pod: &NonPodVerdicts, changes: &mut Changes<K>) {
        for id in non_pod.address_sets() {
            if self.address_sets.release(id) {
                changes.address_sets.insert(id);
            }
        }
    }

    /// Returns true if the peer set is evaluated only for peers that are pods on this node.
    pub fn has_only_local_peers(&self, id: PeerSetId) -> bool {
        self.peer_sets.get(&id).is_some_and(|set| set.definition.local_peers_only)
    }

    /// Returns the pods that may need their own entry in the peer set.
    pub(super) fn entry_candidates(&self, peer_set: &CompiledPeerSet) -> BTreeSet<Slot> {
        let mut slots: BTreeSet<Slot> = BTreeSet::new();
        for selector in peer_set.selectors() {
            // A selector may match every pod of the cluster, so search the local pods if only they count.
            let is_matched = |slot: &&Slot| self.index.matched_by(**slot).any(|id| id == selector);
            if peer_set.definition.local_peers_only
                && self.index.matched(selector).nth(self.local.len()).is_some()
            {
                slots.extend(self.local.iter().filter(is_matched));
            } else {
                slots.extend(self.index.matched(selector));
            }
        }
        if peer_set.matches_by_named_port() {
            let named = self.endpoints.iter().filter(|(_, entry)| !entry.endpoint.ports.is_empty());
            slots.extend(named.map(|(slot, _)| slot));
        }
        if peer_set.definition.local_peers_only && peer_set.uses_sets() {
            slots.extend(&self.local);
        } else if peer_set.has_cidr_entries() {
            let needs_entry = |slot: &&Slot| {
                let addresses =
                    self.endpoints.get(**slot).into_iter().flat_map(|it| it.endpoint.addresses.iter());
                addresses.copied().any(|address| peer_set.needs_cidr_entry(address))
            };
            slots.extend(self.local.iter().filter(needs_entry));
        }
        slots.retain(|slot| {
            self.endpoints.get(*slot).is_some_and(|entry| peer_set.can_have_entry(&entry.endpoint))
        });
        slots
    }

    pub(super) fn acquire_peer_set(
        &mut self,
        definition: PeerSetDefinition,
        changes: &mut Changes<K>,
    ) -> PeerSetId {
        let is_same = |id| Some(self.peer_sets.get(&id)?.definition == definition);
        let id = stable_id::assign(&definition, definition.id_width(), is_same);
        if let Some(peer_set) = self.peer_sets.get_mut(&id) {
            peer_set.users += 1;
            return id;
        }
        let (namespaces, accounts, endpoints) = (&self.namespaces, &self.accounts, &self.endpoints);
        let (index, sets) = (&mut self.index, &mut self.sets);
        let mut peer_set = CompiledPeerSet::new(
            definition,
            |selector| {
                let of = |slot| Some(labels(namespaces, accounts, &endpoints.get(slot)?.endpoint));
                index.acquire(selector, of)
            },
            |selector| sets.acquire(namespaces, selector),
        );
        add_selector_user(self.selector_index_of(&peer_set), peer_set.selectors(), id);
        add_selector_user(&mut self.peer_sets_by_set_selector, peer_set.set_selectors(), id);
        if peer_set.matches_by_named_port() {
            self.named_port_peer_sets.insert(id);
        }
        if peer_set.has_cidr_entries() {
            self.cidr_peer_sets.insert(id);
        }
        peer_set.refresh_scopes(&self.sets);
        peer_set.non_pod = self.acquire_non_pod_verdicts(&peer_set, changes);
        let slots = self.entry_candidates(&peer_set);
        self.mark_entries_changed(id, slots, changes);
        self.peer_sets.insert(id, Box::new(peer_set));
        changes.peer_sets.insert(id);
        id
    }

    pub(super) fn release_peer_set(&mut self, id: PeerSetId, changes: &mut Changes<K>) {
        let Some(peer_set) = self.peer_sets.get_mut(&id) else { return };
        peer_set.users -= 1;
        if peer_set.users > 0 {
            return;
        }
        let Some(peer_set) = self.peer_sets.remove(&id) else { return };
        let slots = self.entry_candidates(&peer_set);
        self.mark_entries_changed(id, slots, changes);
        self.release_address_sets(&peer_set.non_pod, changes);
        self.named_port_peer_sets.remove(&id);
        self.cidr_peer_sets.remove(&id);
        remove_selector_user(self.selector_index_of(&peer_set), peer_set.selectors(), id);
        remove_selector_user(&mut self.peer_sets_by_set_selector, peer_set.set_selectors(), id);
        for selector in peer_set.selectors() {
            self.index.release(selector);
        }
        for selector in peer_set.set_selectors() {
            self.sets.release(selector);
        }
        changes.peer_sets.insert(id);
    }

    fn selector_index_of(&mut self, peer_set: &CompiledPeerSet) -> &mut Slab<BTreeSet<PeerSetId>> {
        match peer_set.definition.local_peers_only {
            true => &mut self.local_peer_sets_by_selector,
            false => &mut self.peer_sets_by_selector,
        }
    }

    /// Returns the peer sets that use a selector, without those that only local pods affect unless `slot` is one.
    pub(super) fn peer_sets_using(
        &self,
        selector: SelectorId,
        slot: Slot,
    ) -> impl Iterator<Item = &PeerSetId> {
        let of_local_pods =
            self.local_peer_sets_by_selector.get(selector).filter(|_| self.local.contains(&slot));
        self.peer_sets_by_selector.get(selector).into_iter().chain(of_local_pods).flatten()
    }

    fn mark_entries_changed(&self, id: PeerSetId, slots: BTreeSet<Slot>, changes: &mut Changes<K>) {
        let addresses: Vec<IpAddr> = slots.into_iter().flat_map(|slot| self.addresses(slot)).collect();
        changes.peer_set_entries.extend(addresses.into_iter().map(|address| (id, address)));
    }
}

fn add_selector_user(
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

fn remove_selector_user(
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
