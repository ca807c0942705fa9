//! Endpoints that come, change and go, and what that touches.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hashbrown::hash_map::Entry;
use tartan_model::Cidr;

use super::{Changes, Engine, IdentityId, Key, Known, PeerSetId, labels};
use crate::form::{Endpoint, Policy, Ports};
use crate::index::Slot;
use crate::network_sets::{NetworkSet, SetKey};
use crate::ranges::AddressRanges;

impl<K: Key> Engine<K> {
    /// Learns an endpoint, or that it is gone.
    pub fn set_endpoint(&mut self, key: &K, endpoint: Option<Endpoint>) -> Changes<K> {
        let before = self.endpoint(key);
        if before == endpoint.as_ref() {
            return Changes::none();
        }
        let mut changes = Changes { endpoints: BTreeSet::from([key.clone()]), ..Changes::none() };
        let mut called = false;
        let slot = self.slots.get(key).copied();
        let mut touched = BTreeSet::new();
        let same_ports = before.map(|known| &known.ports) == endpoint.as_ref().map(|new| &new.ports);
        let was_host = before.is_some_and(Endpoint::is_host);
        let set = endpoint.as_ref().filter(|new| new.is_host()).map(as_set);
        let addresses = before.into_iter().chain(&endpoint).flat_map(|endpoint| &endpoint.addresses);
        let far: BTreeMap<IpAddr, [Option<IdentityId>; 2]> =
            addresses.map(|address| (*address, self.remote_identities(*address))).collect();
        let mut meets_own = slot.is_some_and(|slot| self.meets_own_conditions(slot));
        if let Some(slot) = slot {
            touched.extend(self.touched_at(slot));
            called |= self.forget(slot, &mut changes);
        }
        if let Some(endpoint) = endpoint {
            let slot = slot.unwrap_or_else(|| self.endpoints.reserve());
            called |= self.place(slot, key, endpoint);
            let known = self.endpoints.get(slot);
            let labels = known.map(|known| labels(&self.namespaces, &self.accounts, &known.endpoint));
            self.index.look(slot, labels);
            touched.extend(self.touched_at(slot));
            meets_own |= self.meets_own_conditions(slot);
            self.identify(BTreeSet::from([slot]), &mut changes);
        } else if let Some(slot) = slot {
            self.index.look(slot, None);
            self.waiting.remove(&slot);
            self.slots.remove(key);
            self.endpoints.release(slot);
        }
        changes.peer_set_entries.extend(touched);
        changes.remote_pods = far
            .into_iter()
            .filter(|(at, was)| self.remote_identities(*at) != *was)
            .map(|(at, _)| at)
            .collect();
        if called && !same_ports {
            self.identify_all(&mut changes);
        }
        if was_host || set.is_some() {
            changes.extend(self.set_network_set(&SetKey::Host(key.clone()), set));
        }
        if meets_own {
            self.identify(self.hosts.keys().copied().collect(), &mut changes);
        }
        changes
    }

    /// Labels of what these endpoints belong to have changed.
    pub(super) fn look_again(&mut self, slots: BTreeSet<Slot>) -> Changes<K> {
        let mut changes = Changes::none();
        let mut subjects = BTreeSet::new();
        for slot in slots {
            let Some(known) = self.endpoints.get(slot) else { continue };
            let labels = labels(&self.namespaces, &self.accounts, &known.endpoint);
            let changed = self.index.look(slot, Some(labels));
            let remotes = changed.iter().filter_map(|id| self.users.get(*id)).flatten().copied();
            let remotes: BTreeSet<PeerSetId> = remotes.filter(|id| self.tells(*id, slot)).collect();
            let addresses = self.addresses(slot);
            for id in remotes {
                changes.peer_set_entries.extend(addresses.iter().map(|address| (id, *address)));
            }
            let meets_own = changed.iter().any(|id| self.own.selectors.contains_key(id));
            if meets_own || changed.iter().any(|id| self.subjects.get(*id).is_some()) {
                subjects.insert(slot);
            }
            if meets_own {
                subjects.extend(self.hosts.keys());
            }
        }
        self.identify(subjects, &mut changes);
        changes
    }

    pub(super) fn addresses(&self, slot: Slot) -> Vec<IpAddr> {
        self.endpoints.get(slot).map(|known| known.endpoint.addresses.clone()).unwrap_or_default()
    }

    /// The pods with an address in these ranges.
    pub(super) fn pods_within(&self, ranges: &AddressRanges) -> BTreeSet<Slot> {
        let most = self.by_address.len();
        let few: Vec<IpAddr> = ranges.addresses().take(most.saturating_add(1)).collect();
        let found: Vec<&Vec<Slot>> = if few.len() <= most {
            few.iter().filter_map(|address| self.by_address.get(address)).collect()
        } else {
            let within = self.by_address.iter().filter(|(address, _)| ranges.contains(**address));
            within.map(|(_, slots)| slots).collect()
        };
        let is_pod = |slot: &Slot| self.endpoints.get(*slot).is_some_and(|known| !known.endpoint.is_host());
        found.into_iter().flatten().copied().filter(is_pod).collect()
    }

    /// Whether conditions of rules on the endpoint itself, which may be a host that passes something on to it, pick it.
    fn meets_own_conditions(&self, slot: Slot) -> bool {
        let selectors = &self.own.selectors;
        !selectors.is_empty() && self.index.picked_by(slot).any(|id| selectors.contains_key(&id))
    }

    /// Whether remotes may judge an endpoint by more than its address.
    pub(super) fn tells(&self, id: PeerSetId, slot: Slot) -> bool {
        let both = self.peer_sets.get(&id).zip(self.endpoints.get(slot));
        both.is_some_and(|(remotes, known)| remotes.tells(&known.endpoint))
    }

    /// The same of all that have one of its addresses: what becomes of one depends on all who say that they have it.
    fn touched_at(&self, slot: Slot) -> BTreeSet<(PeerSetId, IpAddr)> {
        let others = self.addresses(slot).into_iter().filter_map(|address| self.by_address.get(&address));
        let all: BTreeSet<Slot> = others.flatten().copied().chain([slot]).collect();
        all.into_iter().flat_map(|slot| self.touched_by(slot)).collect()
    }

    /// The remotes that may judge an endpoint by more than its address.
    pub(super) fn touched_by(&self, slot: Slot) -> BTreeSet<(PeerSetId, IpAddr)> {
        let by_selector = self.index.picked_by(slot).filter_map(|id| self.users.get(id)).flatten();
        let has_names = self.endpoints.get(slot).is_some_and(|known| !known.endpoint.ports.is_empty());
        let by_name = has_names.then_some(&self.by_name).into_iter().flatten();
        let addresses = self.addresses(slot);
        let mut told: BTreeSet<PeerSetId> = by_selector.chain(by_name).copied().collect();
        if self.local.contains(&slot) {
            let at = addresses.iter().flat_map(|address| self.sets.at(*address).picked_by);
            let by_set = at.filter_map(|id| self.set_users.get(id)).flatten();
            told.extend(by_set.filter(|id| self.tells_only_local(**id)));
        }
        let told = told.into_iter().filter(|id| self.tells(*id, slot));
        told.flat_map(|id| addresses.iter().map(move |address| (id, *address))).collect()
    }

    /// A port has got its first name, or lost its last: who may send to ports by name is judged by all of them.
    fn identify_all(&mut self, changes: &mut Changes<K>) {
        self.found.clear();
        let policies = self.policies.values().filter(|policy| names_ports_of_others(policy));
        let selectors = policies.filter_map(|policy| self.index.find(&policy.selector));
        let slots: BTreeSet<Slot> = selectors.flat_map(|id| self.index.picked(id)).collect();
        self.identify(slots.into_iter().chain(self.hosts.keys().copied()).collect(), changes);
    }

    /// Whether a name for a port is new by it.
    fn place(&mut self, slot: Slot, key: &K, endpoint: Endpoint) -> bool {
        let mut called = false;
        for port in endpoint.ports.iter() {
            let ports = self.ports.0.entry((port.name.clone(), port.protocol)).or_default();
            let number = ports.entry(port.port).or_default();
            *number += 1;
            called |= *number == 1;
        }
        for address in &endpoint.addresses {
            let slots = self.by_address.entry(*address).or_insert_with(|| Vec::with_capacity(1));
            if let Err(at) = slots.binary_search(&slot) {
                slots.insert(at, slot);
            }
        }
        if let Some(namespace) = &endpoint.namespace {
            self.by_namespace.entry(namespace.clone()).or_default().insert(slot);
        }
        if endpoint.local && endpoint.is_host() {
            self.hosts.insert(slot, Vec::new());
        } else if endpoint.local {
            self.local.insert(slot);
        }
        self.slots.insert(key.clone(), slot);
        self.endpoints.put(slot, Known { key: key.clone(), endpoint, identities: [None, None] });
        called
    }

    /// Whether nobody has a name for a port any more that it had.
    fn forget(&mut self, slot: Slot, changes: &mut Changes<K>) -> bool {
        let Some(known) = self.endpoints.take(slot) else { return false };
        for id in known.identities.into_iter().flatten() {
            self.release_identity(id, changes);
        }
        let of_host = self.hosts.remove(&slot).unwrap_or_default();
        self.release_of_host(of_host, changes);
        self.local.remove(&slot);
        let Endpoint { namespace, addresses, ports, .. } = known.endpoint;
        if let Some(namespace) = namespace
            && let Some(slots) = self.by_namespace.get_mut(&namespace)
        {
            slots.remove(&slot);
            if slots.is_empty() {
                self.by_namespace.remove(&namespace);
            }
        }
        for address in addresses {
            if let Entry::Occupied(mut slots) = self.by_address.entry(address) {
                if let Ok(at) = slots.get().binary_search(&slot) {
                    slots.get_mut().remove(at);
                }
                if slots.get().is_empty() {
                    slots.remove();
                }
            }
        }
        let mut called = false;
        for port in ports.iter() {
            let name = (port.name.clone(), port.protocol);
            let Some(numbers) = self.ports.0.get_mut(&name) else { continue };
            let number = numbers.entry(port.port).or_default();
            *number = number.saturating_sub(1);
            if *number == 0 {
                numbers.remove(&port.port);
                called = true;
            }
            if numbers.is_empty() {
                self.ports.0.remove(&name);
            }
        }
        called
    }
}

/// A host endpoint as those see it that it speaks with: its addresses, with its labels.
fn as_set(host: &Endpoint) -> NetworkSet {
    NetworkSet {
        namespace: None,
        labels: host.labels.clone(),
        backends: None,
        ports: host.ports.to_vec(),
        addresses: AddressRanges::of(host.addresses.iter().copied().map(Cidr::host)),
    }
}

/// Whether a policy asks other ends what they call their ports.
fn names_ports_of_others(policy: &Policy) -> bool {
    let is_named = |ports: &Ports| matches!(ports, Ports::Named(_));
    let of_servers = policy.egress.iter().flatten().filter_map(|rule| rule.traffic.as_ref()).flatten();
    let of_clients = policy.ingress.iter().flatten().filter_map(|rule| rule.traffic.as_ref()).flatten();
    let sets = of_servers.map(|traffic| &traffic.server).chain(of_clients.map(|traffic| &traffic.client));
    let mut ports = sets.flat_map(|set| set.any_of.iter().flatten().chain(&set.none_of));
    ports.any(is_named)
}
