//! Labeled sets of addresses that are not pods: Calico network sets, host endpoints in their role as peers, Service
//! backends, and the pod IP pools. Selectors match all of these in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Cidr, DomainPattern, Name, ObjectName};
use tartan_objects::label::Labels;
use tartan_objects::object::PolicyObjectKind;

use crate::Selector;
use crate::form::NamedPort;
use crate::index::{Index, SelectorId, Slot};
use crate::labels::{EndpointLabels, NODES, Namespaces};
use crate::ranges::AddressRanges;
use crate::slab::Slab;

/// Identifies a network set. `K` is the key type of host endpoints.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SetKey<K> {
    /// A NetworkSet or GlobalNetworkSet object.
    Object(PolicyObjectKind, ObjectName),
    /// The backends of a Service for one protocol and port.
    Backends(ObjectName, u8, Option<u16>),
    /// The addresses of a host endpoint.
    Host(K),
    /// The addresses of the node with this name.
    Node(String),
    /// The IP pools from which pods get their addresses.
    Pools,
}

/// A set of addresses with labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NetworkSet {
    pub(crate) namespace: Option<Name>,
    pub(crate) labels: Arc<Labels>,
    /// For Service backends, the Service and port. For the pod IP pools, [`POOLS`](crate::labels::POOLS).
    pub(crate) backends: Option<String>,
    /// Named ports. Only host endpoints have any.
    pub(crate) ports: Vec<NamedPort>,
    pub(crate) addresses: AddressRanges,
    /// The names of `allowedEgressDomains`.
    pub(crate) domains: Vec<DomainPattern>,
}

/// All network sets, indexed by selector and by address.
#[derive(Debug, Clone)]
pub(crate) struct NetworkSets<K> {
    slots: BTreeMap<SetKey<K>, Slot>,
    sets: Slab<NetworkSet>,
    index: Index,
    /// Sets that consist only of single addresses, such as host endpoints and Service backends. There can be thousands,
    /// so they are indexed by address.
    by_address: BTreeMap<IpAddr, BTreeSet<Slot>>,
    /// Sets that contain address ranges. These are searched linearly.
    by_range: BTreeSet<Slot>,
    /// The ranges from which pods get their addresses, and the sets in `by_range` that overlap them. Most lookups are for pods,
    /// and most sets have only outside addresses.
    pod_ranges: AddressRanges,
    by_pod_range: BTreeSet<Slot>,
}

/// The effects of a change to network sets.
#[derive(Debug, Clone, Default)]
pub(crate) struct SetChange {
    /// The addresses whose set membership, matching selectors or named ports changed.
    pub(crate) addresses: AddressRanges,
    /// The selectors whose matching addresses may have changed.
    pub(crate) selectors: BTreeSet<SelectorId>,
    /// True if the changed set has or had named ports.
    pub(crate) has_named_ports: bool,
}

/// Summary of the network sets that contain one address.
#[derive(Debug, Clone, Default)]
pub(crate) struct SetsAtAddress<'a> {
    /// Sorted IDs of the selectors that match at least one of the sets.
    pub(crate) matched_by: Vec<SelectorId>,
    /// For each set that has named ports: the selectors that match the set, and its named ports.
    pub(crate) named_ports: Vec<(Vec<SelectorId>, &'a [NamedPort])>,
}

impl<K> Default for NetworkSets<K> {
    fn default() -> Self {
        NetworkSets {
            slots: BTreeMap::new(),
            sets: Slab::default(),
            index: Index::default(),
            by_address: BTreeMap::new(),
            by_range: BTreeSet::new(),
            pod_ranges: AddressRanges::default(),
            by_pod_range: BTreeSet::new(),
        }
    }
}

impl NetworkSet {
    /// Returns the set by which the peer `nodes` matches a node. No selector of a user matches it.
    pub(crate) fn of_node(labels: Labels, addresses: &[IpAddr]) -> NetworkSet {
        NetworkSet {
            namespace: None,
            labels: Arc::new(labels),
            backends: Some(NODES.into()),
            domains: Vec::new(),
            ports: Vec::new(),
            addresses: AddressRanges::of(addresses.iter().copied().map(Cidr::host)),
        }
    }

    fn overlaps(&self, ranges: &AddressRanges) -> bool {
        !ranges.intersection(&self.addresses).is_empty()
    }

    /// Returns the set's addresses if all of them are single addresses, or `None` if it contains a larger range.
    fn single_addresses(&self) -> Option<Vec<IpAddr>> {
        self.addresses.iter().map(|(first, last)| (first == last).then_some(first)).collect()
    }

    /// Returns the set's labels, including the labels inherited from its namespace.
    pub(crate) fn labels<'a>(&'a self, namespaces: &'a Namespaces) -> EndpointLabels<'a> {
        EndpointLabels {
            own: &self.labels,
            namespace: self.namespace.as_ref(),
            of_namespace: self.namespace.as_ref().and_then(|namespace| namespaces.get(namespace)),
            account: None,
            of_account: None,
            is_pod: false,
            pod: None,
            backends: self.backends.as_deref(),
        }
    }
}

impl<K: Clone + Ord> NetworkSets<K> {
    /// Adds or replaces a set, or removes it if `set` is `None`. Returns `None` if nothing changed.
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
        let matched = |index: &Index, slot: Option<Slot>| -> BTreeSet<SelectorId> {
            slot.into_iter().flat_map(|slot| index.matched_by(slot)).collect()
        };
        let matched_before = matched(&self.index, slot);
        if let Some((slot, before)) = slot.zip(before.as_ref()) {
            self.unindex_addresses(slot, before);
        }
        let now = match &set {
            Some(set) => {
                let slot = slot.unwrap_or_else(|| self.sets.reserve());
                self.index.set_labels(slot, Some(set.labels(namespaces)));
                self.slots.insert(key.clone(), slot);
                self.index_addresses(slot, set);
                self.sets.put(slot, set.clone());
                Some(slot)
            }
            None => {
                let slot = slot?;
                self.index.set_labels(slot, None);
                self.slots.remove(key);
                self.sets.release(slot);
                None
            }
        };
        let mut selectors = matched(&self.index, now);
        let ports = |set: &Option<NetworkSet>| set.as_ref().map(|set| set.ports.clone()).unwrap_or_default();
        let has_named_ports = !(ports(&before).is_empty() && ports(&set).is_empty());
        let addresses = |set: Option<NetworkSet>| set.map(|set| set.addresses).unwrap_or_default();
        // If the matching selectors and named ports are unchanged, only added and removed addresses are affected.
        let is_same = selectors == matched_before && ports(&before) == ports(&set);
        let (old, new) = (addresses(before), addresses(set));
        let addresses =
            if is_same { old.symmetric_difference(&new) } else { AddressRanges::union([&old, &new]) };
        selectors.extend(matched_before);
        Some(SetChange { addresses, selectors, has_named_ports })
    }

    /// Sets the ranges in which lookups are fast. They change no result.
    pub(crate) fn set_pod_ranges(&mut self, ranges: AddressRanges) {
        if ranges != self.pod_ranges {
            let overlaps = |slot: &Slot| self.sets.get(*slot).is_some_and(|set| set.overlaps(&ranges));
            self.by_pod_range = self.by_range.iter().copied().filter(overlaps).collect();
            self.pod_ranges = ranges;
        }
    }

    /// Adds a set to the address index.
    fn index_addresses(&mut self, slot: Slot, set: &NetworkSet) {
        match set.single_addresses() {
            Some(addresses) => {
                for address in addresses {
                    self.by_address.entry(address).or_default().insert(slot);
                }
            }
            None => {
                self.by_range.insert(slot);
                if set.overlaps(&self.pod_ranges) {
                    self.by_pod_range.insert(slot);
                }
            }
        }
    }

    fn unindex_addresses(&mut self, slot: Slot, set: &NetworkSet) {
        self.by_range.remove(&slot);
        self.by_pod_range.remove(&slot);
        for address in set.single_addresses().into_iter().flatten() {
            if let Some(slots) = self.by_address.get_mut(&address) {
                slots.remove(&slot);
                if slots.is_empty() {
                    self.by_address.remove(&address);
                }
            }
        }
    }

    /// Matches the sets of a namespace against all selectors again, after the namespace's labels changed.
    pub(crate) fn reindex_namespace(&mut self, namespaces: &Namespaces, namespace: &Name) -> SetChange {
        let mut all = SetChange::default();
        for (slot, set) in self.sets.iter() {
            if set.namespace.as_ref() != Some(namespace) {
                continue;
            }
            let changed = self.index.set_labels(slot, Some(set.labels(namespaces)));
            if !changed.is_empty() {
                all.addresses = AddressRanges::union([&all.addresses, &set.addresses]);
                all.selectors.extend(changed);
            }
        }
        all
    }

    /// Takes a reference to a selector, indexing it if it is new.
    pub(crate) fn acquire(&mut self, namespaces: &Namespaces, selector: &Selector) -> SelectorId {
        let sets = &self.sets;
        self.index.acquire(selector, |slot| Some(sets.get(slot)?.labels(namespaces)))
    }

    /// Drops a reference to a selector.
    pub(crate) fn release(&mut self, id: SelectorId) {
        self.index.release(id);
    }

    /// Returns the ID of a selector, if it is in the index.
    pub(crate) fn find(&self, selector: &Selector) -> Option<SelectorId> {
        self.index.find(selector)
    }

    /// Returns true if the selector matches at least one set.
    pub(crate) fn matches_any_set(&self, id: SelectorId) -> bool {
        self.index.matched(id).next().is_some()
    }

    /// Returns the addresses of all sets that a selector matches. The selector must be in the index.
    pub(crate) fn matched(&self, selector: &Selector) -> AddressRanges {
        let slots = self.find(selector).into_iter().flat_map(|id| self.index.matched(id));
        AddressRanges::union(slots.filter_map(|slot| self.sets.get(slot)).map(|set| &set.addresses))
    }

    /// Returns the addresses of all sets that declare this named port and match `selector`, if given. The selector must
    /// be in the index.
    pub(crate) fn with_named_port(&self, selector: Option<&Selector>, port: &NamedPort) -> AddressRanges {
        let matched = selector.map(|selector| self.find(selector));
        let is_match = |slot| matched.is_none_or(|id| self.index.matched_by(slot).any(|by| Some(by) == id));
        let with_named_port =
            self.sets.iter().filter(|(slot, set)| set.ports.contains(port) && is_match(*slot));
        AddressRanges::union(with_named_port.map(|(_, set)| &set.addresses))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &NetworkSet> {
        self.sets.iter().map(|(_, set)| set)
    }

    /// Returns the sets of NetworkSet and GlobalNetworkSet objects.
    pub(crate) fn of_objects(&self) -> impl Iterator<Item = &NetworkSet> {
        let objects = self.slots.iter().take_while(|(key, _)| matches!(key, SetKey::Object(..)));
        objects.filter_map(|(_, slot)| self.sets.get(*slot))
    }

    /// Returns the sets that contain an address.
    pub(crate) fn containing(&self, address: IpAddr) -> impl Iterator<Item = (Slot, &NetworkSet)> {
        let single = self.by_address.get(&address).into_iter().flatten();
        let with_ranges = if self.pod_ranges.contains(address) { &self.by_pod_range } else { &self.by_range };
        let sets = single.chain(with_ranges).filter_map(|slot| Some((*slot, self.sets.get(*slot)?)));
        sets.filter(move |(_, set)| set.addresses.contains(address))
    }

    /// Returns the matching selectors and the named ports of the sets that contain an address.
    pub(crate) fn at(&self, address: IpAddr) -> SetsAtAddress<'_> {
        let mut at = SetsAtAddress::default();
        for (slot, set) in self.containing(address) {
            at.matched_by.extend(self.index.matched_by(slot));
            if !set.ports.is_empty() {
                at.named_ports.push((self.index.matched_by(slot).collect(), &set.ports));
            }
        }
        at.matched_by.sort_unstable();
        at.matched_by.dedup();
        at
    }
}
