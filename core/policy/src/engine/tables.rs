//! What the engine has come to, to be looked at.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::Name;

use super::{Changes, Engine, HostIdentity, Identity, IdentityId, Key, PeerSetId, labels};
use crate::form::{Direction, Endpoint, Judgement, Policy, Rule, Stage};
use crate::index::Slot;
use crate::labels::{EndpointLabels, LabelMap};
use crate::network_sets::{NetworkSet, SetsAt};
use crate::occupant::Occupant;
use crate::peer_set::{PeerSetView, Present};
use crate::ports::PortNames;

impl<K: Key> Engine<K> {
    /// The identities of an endpoint by direction; of a host endpoint none. A remote pod has one for egress only in a
    /// segment.
    pub fn identities_of(&self, key: &K) -> [Option<IdentityId>; 2] {
        let known = self.slots.get(key).and_then(|slot| self.endpoints.get(*slot));
        known.map_or([None, None], |known| known.identities)
    }

    /// What a host endpoint of this node is judged by. At a stage without policies there is nothing, except at the node
    /// itself.
    pub fn host_identities(&self, key: &K) -> &[HostIdentity] {
        self.slots.get(key).and_then(|slot| self.hosts.get(slot)).map(Vec::as_slice).unwrap_or_default()
    }

    /// The identities of the remote pod at an address, by direction. If two pods claim the address, each is that of one of them:
    /// the pod's own node evaluates again.
    pub fn remote_identities(&self, address: IpAddr) -> [Option<IdentityId>; 2] {
        let slots = self.by_address.get(&address).into_iter().flatten();
        let known = slots.filter_map(|slot| self.endpoints.get(*slot));
        let pods = known.filter(|known| !known.endpoint.is_host());
        if pods.clone().any(|known| known.endpoint.local) {
            return [None, None];
        }
        [0, 1].map(|direction| pods.clone().filter_map(|known| *known.identities.get(direction)?).min())
    }

    /// The labels of a namespace, if there is an object of it.
    pub(crate) fn namespace(&self, name: &Name) -> Option<&LabelMap> {
        self.namespaces.get(name)
    }

    /// The labels of a service account, if there is an object of it.
    pub(crate) fn account(&self, namespace: &Name, name: &str) -> Option<&LabelMap> {
        self.accounts.get(&(namespace.clone(), name.to_owned()))
    }

    /// The endpoint.
    pub fn endpoint(&self, key: &K) -> Option<&Endpoint> {
        self.slots.get(key).and_then(|slot| self.endpoints.get(*slot)).map(|known| &known.endpoint)
    }

    /// The same with its slot.
    pub(crate) fn with_slot(&self, key: &K) -> Option<(Slot, &Endpoint)> {
        let slot = *self.slots.get(key)?;
        Some((slot, &self.endpoints.get(slot)?.endpoint))
    }

    /// An identity in use.
    pub fn identity(&self, id: IdentityId) -> Option<&Identity> {
        self.identities.get(&id).map(|(identity, _)| identity)
    }

    /// Remotes in use: what becomes of addresses that have no entry of their own.
    pub fn peer_set(&self, id: PeerSetId) -> Option<PeerSetView<'_>> {
        let set = self.peer_sets.get(&id)?;
        Some(PeerSetView {
            direction: set.definition.direction,
            by_packet: set.definition.by_packet,
            is_logged: set.definition.is_logged(),
            ranges: &set.others.ranges,
            otherwise: set.others.otherwise,
            tiers: &set.others.tiers,
        })
    }

    /// The ranges of a set of addresses in use, first and last, in order; no two overlap or touch.
    pub fn address_set(&self, id: u64) -> Option<&Arc<[(IpAddr, IpAddr)]>> {
        self.address_sets.ranges(id)
    }

    /// What becomes of an address of remotes where that is another than they say of addresses without an entry.
    pub fn member(&self, id: PeerSetId, address: IpAddr) -> Option<Judgement> {
        let remotes = self.peer_sets.get(&id)?;
        let pods: Vec<(Slot, &Endpoint)> =
            self.at(address).filter(|(_, endpoint)| remotes.tells(endpoint)).collect();
        if pods.is_empty() {
            return None;
        }
        let sets = if remotes.asks_sets() { self.sets.at(address) } else { SetsAt::default() };
        let judged = pods.into_iter().map(|(slot, pod)| {
            let picked_by = self.index.picked_by(slot).collect();
            remotes.judge(&Present { address, pod, picked_by, sets: &sets })
        });
        // Who has the address is not known for certain if two say so: it is allowed what both are.
        let judgement = judged.max()?;
        (judgement != remotes.judge_address(address, &self.address_sets)).then_some(judgement)
    }

    /// The verdict of a peer set for an address, with or without an entry.
    pub fn judgement(&self, id: PeerSetId, address: IpAddr) -> Option<Judgement> {
        let by_address = || Some(self.peer_sets.get(&id)?.judge_address(address, &self.address_sets));
        self.member(id, address).or_else(by_address)
    }

    /// The peer sets in use.
    pub fn peer_set_ids(&self) -> impl Iterator<Item = PeerSetId> {
        self.peer_sets.keys().copied()
    }

    /// Everything there is to look at: what a first change would give.
    pub fn everything(&self) -> Changes<K> {
        let mut members = BTreeSet::new();
        for (id, remotes) in &self.peer_sets {
            let slots = self.slots_of(remotes);
            members.extend(
                slots.into_iter().flat_map(|slot| self.addresses(slot)).map(|address| (*id, address)),
            );
        }
        let known = self.endpoints.iter().map(|(_, known)| &known.endpoint);
        let far = known.filter(|endpoint| !endpoint.local && !endpoint.is_host());
        Changes {
            endpoints: self.slots.keys().cloned().collect(),
            remote_pods: far.flat_map(|endpoint| endpoint.addresses.iter().copied()).collect(),
            identities: self.identities.keys().copied().collect(),
            peer_sets: self.peer_sets.keys().copied().collect(),
            peer_set_entries: members,
            address_sets: self.address_sets.ids().collect(),
        }
    }

    /// How many policies there are.
    pub fn policies(&self) -> usize {
        self.policies.len()
    }

    /// Every policy in force, in the order of their ids.
    pub(crate) fn written(&self) -> impl Iterator<Item = &Policy> {
        self.policies.values()
    }

    /// The rules of every profile.
    pub(crate) fn profiles(&self) -> impl Iterator<Item = &Policy> {
        self.profiles.values()
    }

    /// The policies about an endpoint at a stage in a direction, in the order in which they are judged.
    pub(crate) fn policies_of(&self, slot: Slot, direction: Direction, stage: Stage) -> Vec<&Policy> {
        let ids = self.index.picked_by(slot).filter_map(|id| self.subjects.get(id)).flatten();
        let says = |policy: &&Policy| policy.stages.contains(&stage) && policy.rules(direction).is_some();
        let mut about: Vec<&Policy> = ids.filter_map(|id| self.policies.get(id)).filter(says).collect();
        about.sort_by(|a, b| (&a.tier, a.order, &a.id).cmp(&(&b.tier, b.order, &b.id)));
        about
    }

    /// The endpoints that have an address.
    pub(crate) fn at(&self, address: IpAddr) -> impl Iterator<Item = (Slot, &Endpoint)> {
        let slots = self.by_address.get(&address).into_iter().flatten();
        slots.filter_map(|slot| Some((*slot, &self.endpoints.get(*slot)?.endpoint)))
    }

    /// Who may be at an address: each of the pods that have it, or nobody who is known.
    pub(crate) fn occupants(&self, address: IpAddr) -> Vec<Occupant<'_>> {
        let pods = self.at(address).filter(|(_, endpoint)| !endpoint.is_host());
        let mut all: Vec<Occupant<'_>> = pods.map(|(slot, _)| self.occupant(address, Some(slot))).collect();
        if all.is_empty() {
            all.push(self.occupant(address, None));
        }
        all
    }

    /// All labels of an endpoint.
    pub(crate) fn labels_of(&self, slot: Slot) -> Option<EndpointLabels<'_>> {
        let known = self.endpoints.get(slot)?;
        Some(labels(&self.namespaces, &self.accounts, &known.endpoint))
    }

    /// Whether an endpoint has the labels itself that a rule about it asks of it.
    pub(crate) fn has_labels_of(&self, slot: Slot, rule: &Rule) -> bool {
        let selector = rule.own.as_ref().and_then(|own| own.selector.as_ref());
        selector.is_none_or(|selector| self.labels_of(slot).is_some_and(|labels| labels.fit(selector)))
    }

    /// The ports that some endpoint calls so.
    pub(crate) fn ports_named(&self, name: &str, protocol: u8) -> Vec<u16> {
        self.ports.ports_named(name, protocol)
    }

    /// A pod at one of its addresses, or an address without one.
    pub(crate) fn occupant(&self, address: IpAddr, pod: Option<Slot>) -> Occupant<'_> {
        let pod = pod.and_then(|slot| Some((&self.endpoints.get(slot)?.endpoint, self.labels_of(slot)?)));
        let sets = self.sets.with(address).map(|(_, set)| (set, set.labels(&self.namespaces))).collect();
        Occupant { address, pod, sets }
    }

    /// Every network set, and what is like one.
    pub(crate) fn sets(&self) -> impl Iterator<Item = &NetworkSet> {
        self.sets.iter()
    }
}
