//! Read-only access to the engine's input and to the compiled identities, peer sets and address sets.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Name, NameSet};

use super::{Changes, Engine, HostIdentity, Identity, IdentityId, Key, PeerSetId, labels};
use crate::Selector;
use crate::form::{Direction, Endpoint, Policy, PolicyId, Rule, Stage, StageVerdict};
use crate::index::Slot;
use crate::labels::{EndpointLabels, LabelMap};
use crate::network_sets::{NetworkSet, SetsAtAddress};
use crate::occupant::Occupant;
use crate::peer_set::{PeerSetView, PodAtAddress};
use crate::ports::PortNames;
use crate::ranges::AddressRanges;

impl<K: Key> Engine<K> {
    /// Returns a pod's identity for each direction. Both are `None` for a host endpoint. A pod on another node has an
    /// egress identity only if it is in the shared Ethernet segment.
    pub fn identities_of(&self, key: &K) -> [Option<IdentityId>; 2] {
        let entry = self.slots.find(key, &self.endpoints).and_then(|slot| self.endpoints.get(slot));
        entry.map_or([None, None], |entry| entry.identities)
    }

    /// Returns the identities of one of this node's host endpoints. Stages without policies are omitted, except for
    /// [`Stage::Local`].
    pub fn host_identities(&self, key: &K) -> &[HostIdentity] {
        self.slots
            .find(key, &self.endpoints)
            .and_then(|slot| self.hosts.get(&slot))
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    /// Returns the identity for each direction of the pod that has this address on another node.
    ///
    /// If two such pods claim the address, the lower ID is returned. That is safe because the pod's own node evaluates
    /// the traffic again.
    pub fn remote_identities(&self, address: IpAddr) -> [Option<IdentityId>; 2] {
        let entries = self.slots_at(address).filter_map(|slot| self.endpoints.get(slot));
        let pods = entries.filter(|entry| !entry.endpoint.is_host());
        if pods.clone().any(|entry| entry.endpoint.local) {
            return [None, None];
        }
        [0, 1].map(|direction| pods.clone().filter_map(|entry| *entry.identities.get(direction)?).min())
    }

    /// Returns the sets of names that the egress rules of a local pod allow, sorted by ID.
    pub fn name_sets(&self, key: &K) -> Vec<Arc<NameSet>> {
        let [_, egress] = self.identities_of(key);
        let Some(identity) = egress.and_then(|id| self.identity(id)) else { return Vec::new() };
        let ids = identity.classes.iter().map(|class| class.peers).chain([identity.otherwise]);
        let peer_sets = ids.filter_map(|id| self.peer_sets.get(&id));
        let mut sets: Vec<Arc<NameSet>> =
            peer_sets.flat_map(|set| set.non_pod.name_sets()).cloned().collect();
        sets.sort_unstable_by_key(|set| set.id);
        sets.dedup_by_key(|set| set.id);
        sets
    }

    /// Returns the NetworkSets and GlobalNetworkSets with their labels, or nothing if none of them has DNS names.
    pub(crate) fn sets_if_any_has_names(&self) -> Vec<(&NetworkSet, EndpointLabels<'_>)> {
        let has_names = self.sets.of_objects().any(|set| !set.domains.is_empty());
        let sets = has_names.then(|| self.sets.of_objects()).into_iter().flatten();
        sets.map(|set| (set, set.labels(&self.namespaces))).collect()
    }

    /// Returns the addresses of the network sets that match a selector. The selector does not have to be in the index.
    pub(crate) fn addresses_of_sets(&self, selector: &Selector) -> AddressRanges {
        let matched = self.sets.iter().filter(|set| set.labels(&self.namespaces).matches(selector));
        AddressRanges::union(matched.map(|set| &set.addresses))
    }

    /// Returns the labels of a namespace, or `None` if the Namespace object is unknown.
    pub(crate) fn namespace(&self, name: &Name) -> Option<&LabelMap> {
        self.namespaces.get(name)
    }

    /// Returns the labels of a service account, or `None` if the ServiceAccount object is unknown.
    pub(crate) fn account(&self, namespace: &Name, name: &str) -> Option<&LabelMap> {
        self.accounts.get(&(namespace.clone(), name.to_owned()))
    }

    pub fn endpoint(&self, key: &K) -> Option<&Endpoint> {
        self.slots
            .find(key, &self.endpoints)
            .and_then(|slot| self.endpoints.get(slot))
            .map(|entry| &entry.endpoint)
    }

    /// Returns the endpoint with this key, and its index in the endpoint slab.
    pub(crate) fn with_slot(&self, key: &K) -> Option<(Slot, &Endpoint)> {
        let slot = self.slots.find(key, &self.endpoints)?;
        Some((slot, &self.endpoints.get(slot)?.endpoint))
    }

    /// Returns the identity with this ID, if it is in use.
    pub fn identity(&self, id: IdentityId) -> Option<&Identity> {
        self.identities.get(&id).map(|shared| &shared.identity)
    }

    /// Returns true if a pod on another node has an egress identity.
    pub fn has_remote_egress_rules(&self) -> bool {
        self.identities.values().any(|it| it.identity.is_remote && it.identity.direction == Direction::Egress)
    }

    /// Returns a peer set's default verdicts, which apply to addresses without an entry of their own.
    pub fn peer_set(&self, id: PeerSetId) -> Option<PeerSetView<'_>> {
        let set = self.peer_sets.get(&id)?;
        Some(PeerSetView {
            direction: set.definition.direction,
            by_packet: set.definition.by_packet,
            is_logged: set.definition.is_logged(),
            is_remote_ingress: set.definition.is_remote_ingress(),
            ranges: &set.non_pod.ranges,
            otherwise: set.non_pod.otherwise,
            tiers: &set.non_pod.tiers,
        })
    }

    /// Returns the inclusive ranges of an address set. They are sorted, and no two overlap or are adjacent.
    pub fn address_set(&self, id: u64) -> Option<&Arc<[(IpAddr, IpAddr)]>> {
        self.address_sets.ranges(id)
    }

    /// Returns a peer set's entry for a pod address: the pod's verdict, if it differs from the default verdict for that
    /// address.
    pub fn peer_set_entry(&self, id: PeerSetId, address: IpAddr) -> Option<StageVerdict> {
        let peer_set = self.peer_sets.get(&id)?;
        let pods: Vec<(Slot, &Endpoint)> =
            self.endpoints_at(address).filter(|(_, endpoint)| peer_set.can_have_entry(endpoint)).collect();
        if pods.is_empty() {
            return None;
        }
        let sets = if peer_set.uses_sets() { self.sets.at(address) } else { SetsAtAddress::default() };
        let verdicts = pods.into_iter().map(|(slot, pod)| {
            let matched_by = self.index.matched_by(slot).collect();
            peer_set.evaluate(&PodAtAddress { address, pod, matched_by, sets: &sets })
        });
        // If two pods claim the address, the real owner is unknown, so the stricter verdict wins.
        let verdict = verdicts.max()?;
        (verdict != peer_set.evaluate_address(address, &self.address_sets)).then_some(verdict)
    }

    /// Returns a peer set's verdict for an address: its entry if it has one, otherwise the default verdict.
    pub fn peer_verdict(&self, id: PeerSetId, address: IpAddr) -> Option<StageVerdict> {
        let by_address = || Some(self.peer_sets.get(&id)?.evaluate_address(address, &self.address_sets));
        self.peer_set_entry(id, address).or_else(by_address)
    }

    /// Returns the IDs of all peer sets in use.
    pub fn peer_set_ids(&self) -> impl Iterator<Item = PeerSetId> {
        self.peer_sets.keys().copied()
    }

    /// Returns the keys of all compiled tables, as if everything had just been added.
    pub fn all_as_changes(&self) -> Changes<K> {
        let mut members = BTreeSet::new();
        for (id, peer_set) in &self.peer_sets {
            let slots = self.entry_candidates(peer_set);
            members.extend(
                slots.into_iter().flat_map(|slot| self.addresses(slot)).map(|address| (*id, address)),
            );
        }
        let endpoints = self.endpoints.iter().map(|(_, entry)| &entry.endpoint);
        let remote = endpoints.filter(|endpoint| !endpoint.local && !endpoint.is_host());
        Changes {
            endpoints: self.endpoints.iter().map(|(_, entry)| entry.key.clone()).collect(),
            remote_pods: remote.flat_map(|endpoint| endpoint.addresses.iter().copied()).collect(),
            identities: self.identities.keys().copied().collect(),
            peer_sets: self.peer_sets.keys().copied().collect(),
            peer_set_entries: members,
            address_sets: self.address_sets.ids().collect(),
        }
    }

    /// Returns the number of policies.
    pub fn policy_count(&self) -> usize {
        self.policies.len()
    }

    /// Returns all enforced policies, sorted by ID.
    pub(crate) fn enforced_policies(&self) -> impl Iterator<Item = &Policy> {
        self.policies.values().map(Box::as_ref)
    }

    pub(crate) fn enforced_policy(&self, id: &PolicyId) -> Option<&Policy> {
        self.policies.get(id).map(Box::as_ref)
    }

    /// Returns all Calico profiles, each represented as a policy.
    pub(crate) fn profiles(&self) -> impl Iterator<Item = &Policy> {
        self.profiles.values()
    }

    /// Returns the policies that apply to an endpoint at a stage and in a direction, in evaluation order.
    pub(crate) fn policies_of(&self, slot: Slot, direction: Direction, stage: Stage) -> Vec<&Policy> {
        let ids = self.index.matched_by(slot).filter_map(|id| self.policies_by_selector.get(id)).flatten();
        let applies = |policy: &&Policy| policy.stages.contains(&stage) && policy.rules(direction).is_some();
        let mut policies: Vec<&Policy> =
            ids.filter_map(|id| self.policies.get(id)).map(Box::as_ref).filter(applies).collect();
        policies.sort_by(|a, b| a.cmp_position(b));
        policies
    }

    /// Returns the endpoints that have this address.
    pub(crate) fn endpoints_at(&self, address: IpAddr) -> impl Iterator<Item = (Slot, &Endpoint)> {
        self.slots_at(address).filter_map(|slot| Some((slot, &self.endpoints.get(slot)?.endpoint)))
    }

    pub(super) fn slots_at(&self, address: IpAddr) -> impl Iterator<Item = Slot> + Clone {
        let from_address = self.by_address.range((address, 0)..);
        from_address.take_while(move |(other, _)| *other == address).map(|(_, slot)| *slot)
    }

    /// Returns the possible owners of an address: one [`Occupant`] for each pod that claims it, or a single one without
    /// a pod.
    pub(crate) fn occupants(&self, address: IpAddr) -> Vec<Occupant<'_>> {
        let pods = self.endpoints_at(address).filter(|(_, endpoint)| !endpoint.is_host());
        let mut all: Vec<Occupant<'_>> = pods.map(|(slot, _)| self.occupant(address, Some(slot))).collect();
        if all.is_empty() {
            all.push(self.occupant(address, None));
        }
        all
    }

    /// Returns an endpoint's labels, including the labels inherited from its namespace and service account.
    pub(crate) fn labels_of(&self, slot: Slot) -> Option<EndpointLabels<'_>> {
        let entry = self.endpoints.get(slot)?;
        Some(labels(&self.namespaces, &self.accounts, &entry.endpoint))
    }

    /// Returns true if the endpoint's own labels satisfy the selector in [`Rule::own`], or if the rule has no such
    /// selector.
    pub(crate) fn matches_own_selector(&self, slot: Slot, rule: &Rule) -> bool {
        let selector = rule.own.as_ref().and_then(|own| own.selector.as_ref());
        selector.is_none_or(|selector| self.labels_of(slot).is_some_and(|labels| labels.matches(selector)))
    }

    /// Returns every port number that at least one endpoint declares under this name and protocol.
    pub(crate) fn ports_named(&self, name: &str, protocol: u8) -> Vec<u16> {
        self.ports.ports_named(name, protocol)
    }

    /// Returns the given pod, if any, together with the network sets that contain the address.
    pub(crate) fn occupant(&self, address: IpAddr, pod: Option<Slot>) -> Occupant<'_> {
        let pod = pod.and_then(|slot| Some((&self.endpoints.get(slot)?.endpoint, self.labels_of(slot)?)));
        let sets =
            self.sets.containing(address).map(|(_, set)| (set, set.labels(&self.namespaces))).collect();
        Occupant { address, pod, sets }
    }

    /// Returns all network sets, including those that represent host endpoints, Service backends and the pod IP pools.
    pub(crate) fn sets(&self) -> impl Iterator<Item = &NetworkSet> {
        self.sets.iter()
    }
}
