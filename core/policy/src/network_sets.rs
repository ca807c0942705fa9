//! What has labels and addresses and is no pod: network sets, host endpoints as others see them, and backends of Services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Name, ObjectName};
use tartan_objects::label::Labels;
use tartan_objects::object::PolicyObjectKind;

use crate::Selector;
use crate::form::NamedPort;
use crate::index::{Index, SelectorId, Slot};
use crate::labels::{EndpointLabels, Namespaces};
use crate::ranges::AddressRanges;
use crate::slab::Slab;

/// What a set is known by; `K` tells host endpoints apart.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SetKey<K> {
    /// An object of a kind.
    Object(PolicyObjectKind, ObjectName),
    /// Backends of a Service, by protocol and port.
    Backends(ObjectName, u8, Option<u16>),
    /// A host endpoint.
    Host(K),
    /// All that pods get addresses from.
    Pools,
}

/// Addresses that have labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NetworkSet {
    pub(crate) namespace: Option<Name>,
    pub(crate) labels: Arc<Labels>,
    /// The Service whose backends these are, or [`POOLS`](crate::labels::POOLS).
    pub(crate) backends: Option<String>,
    /// Names of ports, which only hosts have.
    pub(crate) ports: Vec<NamedPort>,
    pub(crate) addresses: AddressRanges,
}

/// All of them.
#[derive(Debug, Clone)]
pub(crate) struct NetworkSets<K> {
    slots: BTreeMap<SetKey<K>, Slot>,
    sets: Slab<NetworkSet>,
    index: Index,
    /// Those of single addresses, as hosts and backends are: there may be thousands.
    by_address: BTreeMap<IpAddr, BTreeSet<Slot>>,
    /// All others.
    by_range: BTreeSet<Slot>,
}

/// What is another after a change of sets.
#[derive(Debug, Clone, Default)]
pub(crate) struct SetChange {
    /// The addresses of which something else is known.
    pub(crate) addresses: AddressRanges,
    /// The selectors that pick something else there, or pick other addresses.
    pub(crate) selectors: BTreeSet<SelectorId>,
    /// Names of ports are among what has changed.
    pub(crate) is_about_ports: bool,
}

/// What is known of an address beside the pods that have it.
#[derive(Debug, Clone, Default)]
pub(crate) struct SetsAt<'a> {
    /// The selectors that pick one of its sets, in order.
    pub(crate) picked_by: Vec<SelectorId>,
    /// Names for ports, of each who has some, with the selectors that pick it.
    pub(crate) callers: Vec<(Vec<SelectorId>, &'a [NamedPort])>,
}

impl<K> Default for NetworkSets<K> {
    fn default() -> Self {
        NetworkSets {
            slots: BTreeMap::new(),
            sets: Slab::default(),
            index: Index::default(),
            by_address: BTreeMap::new(),
            by_range: BTreeSet::new(),
        }
    }
}

impl NetworkSet {
    /// Its addresses one by one; None if they are ranges.
    fn single_addresses(&self) -> Option<Vec<IpAddr>> {
        self.addresses.iter().map(|(first, last)| (first == last).then_some(first)).collect()
    }

    /// All its labels.
    pub(crate) fn labels<'a>(&'a self, namespaces: &'a Namespaces) -> EndpointLabels<'a> {
        EndpointLabels {
            own: &self.labels,
            namespace: self.namespace.as_ref(),
            of_namespace: self.namespace.as_ref().and_then(|namespace| namespaces.get(namespace)),
            account: None,
            of_account: None,
            is_pod: false,
            backends: self.backends.as_deref(),
        }
    }
}

impl<K: Clone + Ord> NetworkSets<K> {
    /// Learns a set, or that it is gone; None if nothing has changed.
    pub(crate) fn put(
        &mut self,
        namespaces: &Namespaces,
        key: &SetKey<K>,
        set: Option<NetworkSet>,
    ) -> Option<SetChange> {
        let slot = self.slots.get(key).copied();
        let before = slot.and_then(|slot| self.sets.get(slot)).cloned();
        if before == set {
            return None;
        }
        let picked = |index: &Index, slot: Option<Slot>| -> BTreeSet<SelectorId> {
            slot.into_iter().flat_map(|slot| index.picked_by(slot)).collect()
        };
        let picked_before = picked(&self.index, slot);
        if let Some((slot, before)) = slot.zip(before.as_ref()) {
            self.leave(slot, before);
        }
        let now = match &set {
            Some(set) => {
                let slot = slot.unwrap_or_else(|| self.sets.reserve());
                self.index.look(slot, Some(set.labels(namespaces)));
                self.slots.insert(key.clone(), slot);
                self.enter(slot, set);
                self.sets.put(slot, set.clone());
                Some(slot)
            }
            None => {
                let slot = slot?;
                self.index.look(slot, None);
                self.slots.remove(key);
                self.sets.release(slot);
                None
            }
        };
        let mut selectors = picked(&self.index, now);
        let ports = |set: &Option<NetworkSet>| set.as_ref().map(|set| set.ports.clone()).unwrap_or_default();
        let is_about_ports = !(ports(&before).is_empty() && ports(&set).is_empty());
        let addresses = |set: Option<NetworkSet>| set.map(|set| set.addresses).unwrap_or_default();
        // With the same labels something else is known only of addresses that are new or gone.
        let is_same = selectors == picked_before && ports(&before) == ports(&set);
        let (old, new) = (addresses(before), addresses(set));
        let addresses = if is_same { old.difference(&new) } else { AddressRanges::union([&old, &new]) };
        selectors.extend(picked_before);
        Some(SetChange { addresses, selectors, is_about_ports })
    }

    /// Has a set found by its addresses.
    fn enter(&mut self, slot: Slot, set: &NetworkSet) {
        match set.single_addresses() {
            Some(addresses) => {
                for address in addresses {
                    self.by_address.entry(address).or_default().insert(slot);
                }
            }
            None => {
                self.by_range.insert(slot);
            }
        }
    }

    fn leave(&mut self, slot: Slot, set: &NetworkSet) {
        self.by_range.remove(&slot);
        for address in set.single_addresses().into_iter().flatten() {
            if let Some(slots) = self.by_address.get_mut(&address) {
                slots.remove(&slot);
                if slots.is_empty() {
                    self.by_address.remove(&address);
                }
            }
        }
    }

    /// Looks at the sets of a namespace again: its labels have changed.
    pub(crate) fn look_again(&mut self, namespaces: &Namespaces, namespace: &Name) -> SetChange {
        let mut all = SetChange::default();
        for (slot, set) in self.sets.iter() {
            if set.namespace.as_ref() != Some(namespace) {
                continue;
            }
            let changed = self.index.look(slot, Some(set.labels(namespaces)));
            if !changed.is_empty() {
                all.addresses = AddressRanges::union([&all.addresses, &set.addresses]);
                all.selectors.extend(changed);
            }
        }
        all
    }

    /// Uses a selector once more.
    pub(crate) fn acquire(&mut self, namespaces: &Namespaces, selector: &Selector) -> SelectorId {
        let sets = &self.sets;
        self.index.acquire(selector, |slot| Some(sets.get(slot)?.labels(namespaces)))
    }

    /// Uses a selector once less.
    pub(crate) fn release(&mut self, id: SelectorId) {
        self.index.release(id);
    }

    /// The place of a selector in use.
    pub(crate) fn find(&self, selector: &Selector) -> Option<SelectorId> {
        self.index.find(selector)
    }

    /// Whether a selector in use picks any set.
    pub(crate) fn picks(&self, id: SelectorId) -> bool {
        self.index.picked(id).next().is_some()
    }

    /// The addresses of all sets that a selector in use picks.
    pub(crate) fn picked(&self, selector: &Selector) -> AddressRanges {
        let slots = self.find(selector).into_iter().flat_map(|id| self.index.picked(id));
        AddressRanges::union(slots.filter_map(|slot| self.sets.get(slot)).map(|set| &set.addresses))
    }

    /// The addresses of all that call a port so, of these only those that a selector in use picks if there is one.
    pub(crate) fn calling(&self, selector: Option<&Selector>, port: &NamedPort) -> AddressRanges {
        let picked = selector.map(|selector| self.find(selector));
        let is_picked = |slot| picked.is_none_or(|id| self.index.picked_by(slot).any(|by| Some(by) == id));
        let calling = self.sets.iter().filter(|(slot, set)| set.ports.contains(port) && is_picked(*slot));
        AddressRanges::union(calling.map(|(_, set)| &set.addresses))
    }

    /// Every set.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &NetworkSet> {
        self.sets.iter().map(|(_, set)| set)
    }

    /// The sets that have an address.
    pub(crate) fn with(&self, address: IpAddr) -> impl Iterator<Item = (Slot, &NetworkSet)> {
        let single = self.by_address.get(&address).into_iter().flatten();
        let sets = single.chain(&self.by_range).filter_map(|slot| Some((*slot, self.sets.get(*slot)?)));
        sets.filter(move |(_, set)| set.addresses.contains(address))
    }

    /// What is known of an address.
    pub(crate) fn at(&self, address: IpAddr) -> SetsAt<'_> {
        let mut at = SetsAt::default();
        for (slot, set) in self.with(address) {
            at.picked_by.extend(self.index.picked_by(slot));
            if !set.ports.is_empty() {
                at.callers.push((self.index.picked_by(slot).collect(), &set.ports));
            }
        }
        at.picked_by.sort_unstable();
        at.picked_by.dedup();
        at
    }
}
