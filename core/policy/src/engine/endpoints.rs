//! Handles added, updated and removed endpoints, and finds the identities and peer set entries that they affect.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tartan_model::Cidr;
use tartan_objects::istio::WAYPOINT_NAMESPACE;

use super::{Changes, EndpointEntry, Engine, IdentityId, Key, PeerSetId, labels};
use crate::form::{Endpoint, Policy, Ports};
use crate::index::Slot;
use crate::network_sets::{NetworkSet, SetKey};
use crate::ranges::AddressRanges;

impl<K: Key> Engine<K> {
    /// Adds or replaces an endpoint, or removes it if `endpoint` is `None`.
    pub fn set_endpoint(&mut self, key: &K, endpoint: Option<Endpoint>) -> Changes<K> {
        let before = self.endpoint(key);
        if before == endpoint.as_ref() {
            return Changes::none();
        }
        let mut changes = Changes { endpoints: BTreeSet::from([key.clone()]), ..Changes::none() };
        let mut port_names_changed = false;
        let slot = self.slots.find(key, &self.endpoints);
        let mut touched = BTreeSet::new();
        let same_ports = before.map(|old| &old.ports) == endpoint.as_ref().map(|new| &new.ports);
        let is_sharing =
            before.into_iter().chain(&endpoint).any(|it| it.labels.contains_key(WAYPOINT_NAMESPACE));
        let was_host = before.is_some_and(Endpoint::is_host);
        let set = endpoint.as_ref().filter(|new| new.is_host()).map(as_network_set);
        let addresses = before.into_iter().chain(&endpoint).flat_map(|endpoint| endpoint.addresses.iter());
        let remote_before: BTreeMap<IpAddr, [Option<IdentityId>; 2]> =
            addresses.map(|address| (*address, self.remote_identities(*address))).collect();
        let mut matches_own = slot.is_some_and(|slot| self.matches_own_conditions(slot));
        if let Some(slot) = slot {
            touched.extend(self.affected_entries_at(slot));
            port_names_changed |= self.remove_endpoint(slot, &mut changes);
        }
        if let Some(endpoint) = endpoint {
            let slot = slot.unwrap_or_else(|| self.endpoints.reserve());
            port_names_changed |= self.insert_endpoint(slot, key, endpoint);
            let entry = self.endpoints.get(slot);
            let labels = entry.map(|entry| labels(&self.namespaces, &self.accounts, &entry.endpoint));
            self.index.set_labels(slot, labels);
            touched.extend(self.affected_entries_at(slot));
            matches_own |= self.matches_own_conditions(slot);
            self.update_identities(BTreeSet::from([slot]), &mut changes);
        } else if let Some(slot) = slot {
            self.index.set_labels(slot, None);
            self.dirty.remove(&slot);
            self.slots.remove(key, slot);
            self.endpoints.release(slot);
        }
        changes.peer_set_entries.extend(touched);
        changes.remote_pods = remote_before
            .into_iter()
            .filter(|(at, was)| self.remote_identities(*at) != *was)
            .map(|(at, _)| at)
            .collect();
        if port_names_changed && !same_ports {
            self.update_named_port_identities(&mut changes);
        }
        if was_host || set.is_some() {
            changes.extend(self.set_network_set(&SetKey::Host(key.clone()), set));
        }
        if is_sharing {
            self.follow_shared_namespaces(&mut changes);
        }
        if matches_own {
            self.update_identities(self.hosts.keys().copied().collect(), &mut changes);
        }
        changes
    }

    /// Matches these endpoints against all selectors again, after the labels of their namespace or service account
    /// changed.
    pub(super) fn reindex(&mut self, slots: BTreeSet<Slot>) -> Changes<K> {
        let mut changes = Changes::none();
        let mut subjects = BTreeSet::new();
        for slot in slots {
            let Some(entry) = self.endpoints.get(slot) else { continue };
            let labels = labels(&self.namespaces, &self.accounts, &entry.endpoint);
            let changed = self.index.set_labels(slot, Some(labels));
            let peer_sets = changed.iter().flat_map(|id| self.peer_sets_using(*id, slot)).copied();
            let peer_sets: BTreeSet<PeerSetId> =
                peer_sets.filter(|id| self.can_have_entry(*id, slot)).collect();
            let addresses = self.addresses(slot);
            for id in peer_sets {
                changes.peer_set_entries.extend(addresses.iter().map(|address| (id, *address)));
            }
            let matches_own = changed.iter().any(|id| self.own_conditions.selectors.contains_key(id));
            if matches_own || changed.iter().any(|id| self.policies_by_selector.get(*id).is_some()) {
                subjects.insert(slot);
            }
            if matches_own {
                subjects.extend(self.hosts.keys());
            }
        }
        self.update_identities(subjects, &mut changes);
        changes
    }

    pub(super) fn addresses(&self, slot: Slot) -> Vec<IpAddr> {
        self.endpoints.get(slot).map(|entry| entry.endpoint.addresses.clone()).unwrap_or_default().to_vec()
    }

    /// Returns the pods that have an address in these ranges.
    pub(super) fn pods_within(&self, ranges: &AddressRanges) -> BTreeSet<Slot> {
        let limit = self.by_address.len();
        let addresses: Vec<IpAddr> = ranges.addresses().take(limit.saturating_add(1)).collect();
        let found: Vec<Slot> = if addresses.len() <= limit {
            addresses.into_iter().flat_map(|address| self.slots_at(address)).collect()
        } else {
            let within = self.by_address.iter().filter(|(address, _)| ranges.contains(*address));
            within.map(|(_, slot)| *slot).collect()
        };
        let is_pod = |slot: &Slot| self.endpoints.get(*slot).is_some_and(|entry| !entry.endpoint.is_host());
        found.into_iter().filter(is_pod).collect()
    }

    /// Returns true if the endpoint matches a selector in any [`Rule::own`](crate::form::Rule::own) condition. Such a
    /// pod affects the identities of host endpoints, because a host may forward traffic to it.
    fn matches_own_conditions(&self, slot: Slot) -> bool {
        let selectors = &self.own_conditions.selectors;
        !selectors.is_empty() && self.index.matched_by(slot).any(|id| selectors.contains_key(&id))
    }

    /// Returns true if the endpoint can have its own entry in the peer set.
    pub(super) fn can_have_entry(&self, id: PeerSetId, slot: Slot) -> bool {
        let both = self.peer_sets.get(&id).zip(self.endpoints.get(slot));
        both.is_some_and(|(peer_set, entry)| peer_set.can_have_entry(&entry.endpoint))
    }

    /// Returns the peer set entries affected by this endpoint and by any other that shares an address with it. The
    /// verdict for an address depends on all endpoints that claim the address.
    fn affected_entries_at(&self, slot: Slot) -> BTreeSet<(PeerSetId, IpAddr)> {
        let others = self.addresses(slot).into_iter().flat_map(|address| self.slots_at(address));
        let all: BTreeSet<Slot> = others.chain([slot]).collect();
        all.into_iter().flat_map(|slot| self.affected_entries(slot)).collect()
    }

    /// Returns the peer set entries (peer set and address) that may depend on this endpoint's labels or named ports.
    pub(super) fn affected_entries(&self, slot: Slot) -> BTreeSet<(PeerSetId, IpAddr)> {
        let by_selector = self.index.matched_by(slot).flat_map(|id| self.peer_sets_using(id, slot));
        let has_names = self.endpoints.get(slot).is_some_and(|entry| !entry.endpoint.ports.is_empty());
        let named_port_peer_sets = has_names.then_some(&self.named_port_peer_sets).into_iter().flatten();
        let addresses = self.addresses(slot);
        let mut peer_sets: BTreeSet<PeerSetId> = by_selector.chain(named_port_peer_sets).copied().collect();
        if self.local.contains(&slot) {
            let at = addresses.iter().flat_map(|address| self.sets.at(*address).matched_by);
            let by_set = at.filter_map(|id| self.peer_sets_by_set_selector.get(id)).flatten();
            peer_sets.extend(by_set.filter(|id| self.has_only_local_peers(**id)));
            let needs_entry = |id: &&PeerSetId| {
                self.peer_sets
                    .get(*id)
                    .is_some_and(|set| addresses.iter().any(|at| set.needs_cidr_entry(*at)))
            };
            peer_sets.extend(self.cidr_peer_sets.iter().filter(needs_entry));
        }
        let peer_sets = peer_sets.into_iter().filter(|id| self.can_have_entry(*id, slot));
        peer_sets.flat_map(|id| addresses.iter().map(move |address| (id, *address))).collect()
    }

    /// Recomputes the identities that can depend on the named ports of peers. Needed when the first endpoint declares a
    /// combination of port name and number, or the last one drops it.
    fn update_named_port_identities(&mut self, changes: &mut Changes<K>) {
        self.identity_cache.clear();
        let policies = self.policies.values().filter(|policy| uses_peer_named_ports(policy));
        let selectors = policies.filter_map(|policy| self.index.find(&policy.selector));
        let slots: BTreeSet<Slot> = selectors.flat_map(|id| self.index.matched(id)).collect();
        self.update_identities(slots.into_iter().chain(self.hosts.keys().copied()).collect(), changes);
    }

    /// Stores an endpoint and adds it to the lookup maps. Returns true if it declares a named port that no other
    /// endpoint has.
    fn insert_endpoint(&mut self, slot: Slot, key: &K, endpoint: Endpoint) -> bool {
        let mut port_names_changed = false;
        for port in endpoint.ports.iter() {
            let ports = self.ports.0.entry((port.name.clone(), port.protocol)).or_default();
            let number = ports.entry(port.port).or_default();
            *number += 1;
            port_names_changed |= *number == 1;
        }
        self.count_shared_waypoint(&endpoint, true);
        self.by_address.extend(endpoint.addresses.iter().map(|address| (*address, slot)));
        if let Some(namespace) = &endpoint.namespace {
            self.by_namespace.entry(namespace.clone()).or_default().insert(slot);
        }
        if endpoint.local && endpoint.is_host() {
            self.hosts.insert(slot, Vec::new());
        } else if endpoint.local {
            self.local.insert(slot);
        }
        self.endpoints.put(slot, EndpointEntry { key: key.clone(), endpoint, identities: [None, None] });
        self.slots.insert(slot, &self.endpoints);
        port_names_changed
    }

    /// Removes an endpoint from the lookup maps and releases its identities. Returns true if it was the last endpoint
    /// to declare one of its named ports.
    fn remove_endpoint(&mut self, slot: Slot, changes: &mut Changes<K>) -> bool {
        let Some(entry) = self.endpoints.take(slot) else { return false };
        for id in entry.identities.into_iter().flatten() {
            self.release_identity(id, changes);
        }
        let of_host = self.hosts.remove(&slot).unwrap_or_default();
        self.release_host_identities(of_host, changes);
        self.local.remove(&slot);
        self.count_shared_waypoint(&entry.endpoint, false);
        let Endpoint { namespace, addresses, ports, .. } = entry.endpoint;
        if let Some(namespace) = namespace
            && let Some(slots) = self.by_namespace.get_mut(&namespace)
        {
            slots.remove(&slot);
            if slots.is_empty() {
                self.by_namespace.remove(&namespace);
            }
        }
        for address in addresses.iter().copied() {
            self.by_address.remove(&(address, slot));
        }
        let mut port_names_changed = false;
        for port in ports.iter() {
            let name = (port.name.clone(), port.protocol);
            let Some(numbers) = self.ports.0.get_mut(&name) else { continue };
            let number = numbers.entry(port.port).or_default();
            *number = number.saturating_sub(1);
            if *number == 0 {
                numbers.remove(&port.port);
                port_names_changed = true;
            }
            if numbers.is_empty() {
                self.ports.0.remove(&name);
            }
        }
        port_names_changed
    }
}

/// Converts a host endpoint into a network set with its addresses and labels, which is how rules match it as a peer.
fn as_network_set(host: &Endpoint) -> NetworkSet {
    NetworkSet {
        domains: Vec::new(),
        namespace: None,
        labels: host.labels.clone(),
        backends: None,
        ports: host.ports.to_vec(),
        addresses: AddressRanges::of(host.addresses.iter().copied().map(Cidr::host)),
    }
}

/// Returns true if any rule uses a named port for the peer's end of a connection.
fn uses_peer_named_ports(policy: &Policy) -> bool {
    let is_named = |ports: &Ports| matches!(ports, Ports::Named(_));
    let of_servers = policy.egress.iter().flatten().filter_map(|rule| rule.traffic.as_ref()).flatten();
    let of_clients = policy.ingress.iter().flatten().filter_map(|rule| rule.traffic.as_ref()).flatten();
    let sets = of_servers.map(|traffic| &traffic.server).chain(of_clients.map(|traffic| &traffic.client));
    let mut ports = sets.flat_map(|set| set.any_of.iter().flatten().chain(&set.none_of));
    ports.any(is_named)
}
