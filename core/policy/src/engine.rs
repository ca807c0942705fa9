//! Incremental policy compiler: turns policies and endpoints into identities and peer sets (see the crate
//! documentation).
//!
//! The result depends only on the current input, not on the order of changes.

mod endpoint_slots;
mod endpoints;
mod hosts;
mod identities;
mod peer_sets;
mod service_mesh;
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;

use hashbrown::HashMap;
use tartan_model::{Cidr, Name};

use crate::Selector;
use crate::address_sets::AddressSets;
use crate::form::{Direction, Endpoint, NamedPort, PeerMatch, Policy, PolicyId, Stage};
use crate::identity::OwnMatch;
use crate::index::{Index, SelectorId, Slot};
use crate::labels::{EndpointLabels, LabelMap, Namespaces};
use crate::mesh::role::{Mesh, MeshRole, changes_roles};
use crate::network_sets::{NetworkSet, NetworkSets, SetKey};
use crate::peer_set::CompiledPeerSet;
use crate::ports::PortNames;
use crate::slab::Slab;

use endpoint_slots::EndpointSlots;
pub use hosts::DEFAULT_ALLOW;

/// ID of a peer set: a hash of its definition.
pub type PeerSetId = u64;
/// ID of an identity: a hash of its contents.
pub type IdentityId = u64;

/// Keys of the compiled tables that an update affected. The caller must read their values from the [`Engine`] again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes<K> {
    /// Endpoints that were added, updated or removed, or whose identities changed. Includes this node's host endpoints.
    pub endpoints: BTreeSet<K>,
    /// Identities that were added or removed.
    pub identities: BTreeSet<IdentityId>,
    /// Peer sets that were added or removed, or whose verdicts for non-pod addresses changed.
    pub peer_sets: BTreeSet<PeerSetId>,
    /// Pod addresses whose verdict in a peer set may have changed.
    pub peer_set_entries: BTreeSet<(PeerSetId, IpAddr)>,
    /// Address sets that were added or removed, or whose addresses changed.
    pub address_sets: BTreeSet<u64>,
    /// Addresses of pods on other nodes whose identity may have changed.
    pub remote_pods: BTreeSet<IpAddr>,
}

/// The compiled policies of an endpoint in one direction: maps a connection's protocol and ports to the peer set that
/// gives the verdict. Endpoints with the same compiled policies share an identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub direction: Direction,
    /// The stage of packet processing at which the identity is evaluated.
    pub stage: Stage,
    /// Sorted port classes. No pair of server port and client port is in more than one class.
    pub classes: Vec<PortClass>,
    /// Gives the verdict, by peer address, for connections whose protocol and port are in none of `classes`.
    pub otherwise: PeerSetId,
    /// Names of the first few policies, for display to the user.
    pub description: String,
    /// True if the identity belongs to pods on other nodes. It is then evaluated only for traffic whose peer is a pod
    /// on this node. The IDs of a remote ingress identity and of its peer sets have 32 bits.
    pub is_remote: bool,
    /// True if the rules exceed the compiler's size limit, in which case the identity denies all traffic.
    pub exceeds_limit: bool,
}

/// A range of ports of one protocol to which the same rules apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortClass {
    /// IP protocol number (IANA).
    pub protocol: u8,
    /// First server port of the range. For ICMP, the "port" is `type * 256 + code`.
    pub first: u16,
    /// Last server port of the range, inclusive.
    pub last: u16,
    /// Inclusive range of client ports.
    pub clients: (u16, u16),
    /// The peer set that gives the verdict for connections on these ports.
    pub peers: PeerSetId,
}

/// The identities of one of this node's host endpoints, for one stage and direction.
///
/// Rules can match on the address at the host endpoint's side of a connection, so the identity can vary with that
/// address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostIdentity {
    /// The stage of packet processing at which the identities are evaluated.
    pub stage: Stage,
    pub direction: Direction,
    /// Sorted, inclusive ranges of the address at this side of the connection, each with its identity.
    pub own: Vec<(IpAddr, IpAddr, IdentityId)>,
    /// The identity for addresses outside these ranges.
    pub otherwise: IdentityId,
}

/// The policy compiler. Holds its input (policies, endpoints, labels and network sets) and the compiled tables.
///
/// `K` is the type of key by which the caller identifies endpoints.
#[derive(Debug, Clone)]
pub struct Engine<K> {
    namespaces: Namespaces,
    accounts: BTreeMap<(Name, String), LabelMap>,
    policies: BTreeMap<PolicyId, Box<Policy>>,
    /// Calico profiles: fallback rules for a host endpoint's connections that no policy allows or denies.
    profiles: BTreeMap<Name, Policy>,
    /// For each selector ID, the policies that select their endpoints with that selector, sorted. Most have only one.
    policies_by_selector: Slab<Vec<PolicyId>>,
    own_conditions: OwnConditions,
    endpoints: Slab<EndpointEntry<K>>,
    slots: EndpointSlots,
    /// The pods on this node.
    local: BTreeSet<Slot>,
    /// The host endpoints of this node, with their identities.
    hosts: BTreeMap<Slot, Vec<HostIdentity>>,
    /// For addresses whose network interface is known, the host endpoint whose policies apply there. `None` means that
    /// no host endpoint applies.
    enforcing_hosts: BTreeMap<IpAddr, Option<K>>,
    by_namespace: HashMap<Name, BTreeSet<Slot>>,
    /// Each address with each endpoint that has it.
    by_address: BTreeSet<(IpAddr, Slot)>,
    ports: PortNameIndex,
    index: Index,
    sets: NetworkSets<K>,
    identities: BTreeMap<IdentityId, SharedIdentity>,
    peer_sets: BTreeMap<PeerSetId, Box<CompiledPeerSet>>,
    address_sets: AddressSets,
    /// For each selector in the endpoint index, the peer sets that use it and can have entries for any pod.
    peer_sets_by_selector: Slab<BTreeSet<PeerSetId>>,
    /// For each selector, the peer sets that list only local pods. Changes to remote pods skip these sets.
    local_peer_sets_by_selector: Slab<BTreeSet<PeerSetId>>,
    /// For each selector in the network set index, the peer sets that use it.
    peer_sets_by_set_selector: Slab<BTreeSet<PeerSetId>>,
    /// Peer sets that can match an endpoint by its named ports alone, without a selector.
    named_port_peer_sets: BTreeSet<PeerSetId>,
    /// Peer sets whose CIDRs are resolved to entries for local pods.
    cidr_peer_sets: BTreeSet<PeerSetId>,
    /// At most one address per family, from which those peer sets take their default verdicts.
    typical_addresses: Vec<IpAddr>,
    /// Endpoints whose identities the next [`Engine::settle`] must recompute.
    dirty: BTreeSet<Slot>,
    /// Pod identities computed since the last change to policies or named ports. An entry may refer to an identity that
    /// has since been released, and whose ID another one has taken, so it includes the identity's serial number.
    identity_cache: HashMap<IdentityCacheKey, Option<(IdentityId, u64)>>,
    /// The number of identities that have been created.
    last_serial: u64,
    mesh: Mesh,
    /// The namespaces that labels name as the home of a waypoint, and the number of pods that name each.
    shared_namespaces: BTreeSet<String>,
    shared_by_pods: BTreeMap<String, usize>,
    /// True if a network set has changed since the last [`Engine::set_detours`].
    have_sets_changed: bool,
    /// Address ranges of the pods that share one Ethernet segment across all nodes.
    segment: Vec<Cidr>,
}

/// An identity with its reference count.
#[derive(Debug, Clone)]
struct SharedIdentity {
    identity: Identity,
    users: usize,
    serial: u64,
}

/// Key of the identity cache. Pods with equal keys have the same identity, as long as policies and named ports do not
/// change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct IdentityCacheKey {
    direction: Direction,
    /// The pod is on another node.
    is_remote: bool,
    role: MeshRole,
    /// For a pod in Istio's mesh, whose guards depend on it.
    namespace: Option<Name>,
    /// For the egress of such a pod: its service account and addresses, by which AuthorizationPolicies know it.
    client: Option<(Option<Name>, Arc<[IpAddr]>)>,
    /// The policy selectors that match the pod.
    selectors: Vec<SelectorId>,
    /// The pod's named ports.
    ports: Arc<[NamedPort]>,
    /// The result for each rule that has a condition on the pod itself ([`Rule::own`](crate::form::Rule::own)).
    conditions: Vec<OwnMatch>,
}

/// Tracks the rules that have a condition on the selected endpoint itself, as opposed to its peer. Few policies have
/// such rules.
#[derive(Debug, Clone, Default)]
struct OwnConditions {
    policies: BTreeSet<PolicyId>,
    /// The conditions' selectors in the endpoint index, with reference counts.
    selectors: BTreeMap<SelectorId, usize>,
    /// The conditions' selectors in the network set index, with reference counts.
    set_selectors: BTreeMap<SelectorId, usize>,
}

/// An endpoint with its key and its current identities.
#[derive(Debug, Clone)]
struct EndpointEntry<K> {
    key: K,
    endpoint: Endpoint,
    /// The pod's identity for each direction. Always `None` for host endpoints. A pod on another node has an egress
    /// identity only if it is in the shared Ethernet segment.
    identities: [Option<IdentityId>; 2],
}

/// A type by which the caller identifies endpoints.
pub trait Key: Clone + Ord + Hash {}

impl<K: Clone + Ord + Hash> Key for K {}

impl<K: Ord> Changes<K> {
    /// Returns an empty set of changes.
    pub(crate) fn none() -> Self {
        Changes {
            endpoints: BTreeSet::new(),
            identities: BTreeSet::new(),
            peer_sets: BTreeSet::new(),
            peer_set_entries: BTreeSet::new(),
            address_sets: BTreeSet::new(),
            remote_pods: BTreeSet::new(),
        }
    }

    /// Merges in the changes of another update.
    pub(crate) fn extend(&mut self, more: Changes<K>) {
        self.endpoints.extend(more.endpoints);
        self.identities.extend(more.identities);
        self.peer_sets.extend(more.peer_sets);
        self.peer_set_entries.extend(more.peer_set_entries);
        self.address_sets.extend(more.address_sets);
        self.remote_pods.extend(more.remote_pods);
    }

    /// Returns true if nothing changed.
    pub fn is_empty(&self) -> bool {
        self.endpoints.is_empty() && !self.affects_verdicts()
    }

    /// Returns true if any table other than `endpoints` changed, so that the verdict of a connection may have changed.
    pub fn affects_verdicts(&self) -> bool {
        !(self.identities.is_empty()
            && self.peer_sets.is_empty()
            && self.peer_set_entries.is_empty()
            && self.address_sets.is_empty()
            && self.remote_pods.is_empty())
    }
}

impl<K> Default for Engine<K> {
    fn default() -> Self {
        Engine {
            namespaces: BTreeMap::new(),
            accounts: BTreeMap::new(),
            policies: BTreeMap::new(),
            profiles: BTreeMap::new(),
            policies_by_selector: Slab::default(),
            own_conditions: OwnConditions::default(),
            endpoints: Slab::default(),
            slots: EndpointSlots::default(),
            local: BTreeSet::new(),
            hosts: BTreeMap::new(),
            enforcing_hosts: BTreeMap::new(),
            by_namespace: HashMap::new(),
            by_address: BTreeSet::new(),
            ports: PortNameIndex::default(),
            index: Index::default(),
            sets: NetworkSets::default(),
            identities: BTreeMap::new(),
            peer_sets: BTreeMap::new(),
            address_sets: AddressSets::default(),
            peer_sets_by_selector: Slab::default(),
            local_peer_sets_by_selector: Slab::default(),
            peer_sets_by_set_selector: Slab::default(),
            named_port_peer_sets: BTreeSet::new(),
            cidr_peer_sets: BTreeSet::new(),
            typical_addresses: Vec::new(),
            dirty: BTreeSet::new(),
            identity_cache: HashMap::new(),
            last_serial: 0,
            mesh: Mesh::default(),
            shared_namespaces: BTreeSet::new(),
            shared_by_pods: BTreeMap::new(),
            have_sets_changed: false,
            segment: Vec::new(),
        }
    }
}

/// Index of named ports: for each name and protocol, the port numbers in use and how many endpoints declare each.
#[derive(Debug, Clone, Default)]
struct PortNameIndex(BTreeMap<(String, u8), BTreeMap<u16, usize>>);

impl PortNames for PortNameIndex {
    fn ports_named(&self, name: &str, protocol: u8) -> Vec<u16> {
        let ports = self.0.get(&(name.to_owned(), protocol)).into_iter().flatten();
        ports.map(|(port, _)| *port).collect()
    }
}

impl<K: Key> Engine<K> {
    /// Adds or replaces a policy, or removes it if `policy` is `None`, and recompiles immediately.
    pub fn set_policy(&mut self, id: &PolicyId, policy: Option<Policy>) -> Changes<K> {
        self.put_policy(id, policy);
        self.settle()
    }

    /// Adds, replaces or removes a policy, but defers compilation to [`Engine::settle`]. After a batch of updates, an
    /// endpoint that many policies select is then compiled only once.
    pub fn put_policy(&mut self, id: &PolicyId, policy: Option<Policy>) {
        if self.policies.get(id).map(Box::as_ref) == policy.as_ref() {
            return;
        }
        self.identity_cache.clear();
        if let Some(policy) = self.policies.remove(id) {
            self.track_own_conditions(&policy, false);
            if let Some(selector) = self.index.find(&policy.selector) {
                self.dirty.extend(self.index.matched(selector));
                self.release_policy_selector(selector, id);
            }
        }
        if let Some(policy) = policy {
            let selector = self.acquire_selector(&policy.selector);
            self.dirty.extend(self.index.matched(selector));
            if let Some(policies) = self.policies_by_selector.or_default(selector) {
                if policies.is_empty() {
                    policies.reserve_exact(1);
                }
                policies.insert(policies.partition_point(|other| other < id), id.clone());
            }
            self.track_own_conditions(&policy, true);
            self.policies.insert(id.clone(), Box::new(policy));
        }
    }

    /// Adds, replaces or removes the rules of a Calico profile. Takes effect at the next [`Engine::settle`].
    pub(crate) fn put_profile(&mut self, name: &Name, rules: Option<Policy>) {
        if self.profiles.get(name) == rules.as_ref() {
            return;
        }
        if let Some(rules) = self.profiles.remove(name) {
            self.track_own_conditions(&rules, false);
        }
        if let Some(rules) = rules {
            self.track_own_conditions(&rules, true);
            self.profiles.insert(name.clone(), rules);
        }
        self.dirty.extend(self.hosts.keys());
    }

    /// Sets the address ranges of the pods that share an Ethernet segment. Takes effect at the next [`Engine::settle`].
    ///
    /// Broadcasts from these pods are evaluated on the receiver's node, which therefore needs the egress identities of
    /// pods on other nodes.
    pub(crate) fn set_segment(&mut self, ranges: Vec<Cidr>) {
        if self.segment != ranges {
            self.segment = ranges;
            let remote = self.endpoints.iter().filter(|(_, it)| !it.endpoint.local && !it.endpoint.is_host());
            self.dirty.extend(remote.map(|(slot, _)| slot));
        }
    }

    /// Compiles all deferred updates and returns the resulting changes.
    pub fn settle(&mut self) -> Changes<K> {
        let mut changes = Changes::none();
        let dirty = std::mem::take(&mut self.dirty);
        self.update_identities(dirty, &mut changes);
        changes
    }

    /// Sets the labels of a namespace. `None` means that the Namespace object does not exist.
    pub fn set_namespace(&mut self, name: &Name, labels: Option<LabelMap>) -> Changes<K> {
        let before = match labels {
            Some(labels) => self.namespaces.insert(name.clone(), labels),
            None => self.namespaces.remove(name),
        };
        if before.as_ref() == self.namespaces.get(name) {
            return Changes::none();
        }
        let all = self.by_namespace.get(name).cloned().unwrap_or_default();
        let mut changes = self.reindex(all.clone());
        if changes_roles(before.as_ref(), self.namespaces.get(name)) {
            self.update_identities(all, &mut changes);
            self.follow_shared_namespaces(&mut changes);
        }
        let set_change = self.sets.reindex_namespace(&self.namespaces, name);
        self.have_sets_changed |= !set_change.selectors.is_empty();
        self.apply_set_change(&set_change, &mut changes);
        changes
    }

    /// Sets the labels of a service account. `None` means that the ServiceAccount object does not exist.
    pub fn set_account(&mut self, namespace: &Name, name: &str, labels: Option<LabelMap>) -> Changes<K> {
        let key = (namespace.clone(), name.to_owned());
        match labels {
            Some(labels) => self.accounts.insert(key, labels),
            None => self.accounts.remove(&key),
        };
        let all = self.by_namespace.get(namespace).into_iter().flatten().copied();
        let has = |slot: &Slot| {
            let account = self.endpoints.get(*slot).and_then(|entry| entry.endpoint.account.as_ref());
            account.is_some_and(|account| account.as_str() == name)
        };
        let all = all.filter(has).collect();
        self.reindex(all)
    }

    /// Adds or replaces a network set, or removes it if `set` is `None`.
    pub(crate) fn set_network_set(&mut self, key: &SetKey<K>, set: Option<NetworkSet>) -> Changes<K> {
        let mut changes = Changes::none();
        if let Some(change) = self.sets.put(&self.namespaces, key, set) {
            self.have_sets_changed = true;
            self.apply_set_change(&change, &mut changes);
        }
        changes
    }

    /// Recompiles the clients if the namespaces with shared waypoints have changed.
    fn follow_shared_namespaces(&mut self, changes: &mut Changes<K>) {
        if self.update_shared_namespaces() {
            self.recompile_clients();
            changes.extend(self.settle());
        }
    }

    fn acquire_selector(&mut self, selector: &Selector) -> SelectorId {
        let (namespaces, accounts, endpoints) = (&self.namespaces, &self.accounts, &self.endpoints);
        self.index
            .acquire(selector, |slot| Some(labels(namespaces, accounts, &endpoints.get(slot)?.endpoint)))
    }

    fn release_policy_selector(&mut self, selector: SelectorId, id: &PolicyId) {
        if let Some(policies) = self.policies_by_selector.get_mut(selector) {
            if let Ok(at) = policies.binary_search(id) {
                policies.remove(at);
            }
            if policies.is_empty() {
                self.policies_by_selector.take(selector);
            }
        }
        self.index.release(selector);
    }

    /// Registers or unregisters the selectors that a policy's rules use in conditions on the selected endpoint itself.
    fn track_own_conditions(&mut self, policy: &Policy, is_added: bool) {
        let own: Vec<&PeerMatch> = policy.all_rules().filter_map(|rule| rule.own.as_ref()).collect();
        if own.is_empty() {
            return;
        }
        if is_added {
            self.own_conditions.policies.insert(policy.id.clone());
        } else {
            self.own_conditions.policies.remove(&policy.id);
        }
        for remote in own {
            for selector in remote.selector.iter().chain(&remote.not_selector) {
                let id =
                    if is_added { Some(self.acquire_selector(selector)) } else { self.index.find(selector) };
                update_refcount(&mut self.own_conditions.selectors, id, is_added);
                if let Some(id) = id.filter(|_| !is_added) {
                    self.index.release(id);
                }
                if remote.pods_only {
                    continue;
                }
                let id = match is_added {
                    true => Some(self.sets.acquire(&self.namespaces, selector)),
                    false => self.sets.find(selector),
                };
                update_refcount(&mut self.own_conditions.set_selectors, id, is_added);
                if let Some(id) = id.filter(|_| !is_added) {
                    self.sets.release(id);
                }
            }
        }
    }
}

/// Increments or decrements a selector's reference count, and removes the entry when the count reaches zero.
fn update_refcount(users: &mut BTreeMap<SelectorId, usize>, id: Option<SelectorId>, increment: bool) {
    let Some(id) = id else { return };
    let number = users.entry(id).or_default();
    *number = if increment { *number + 1 } else { number.saturating_sub(1) };
    if *number == 0 {
        users.remove(&id);
    }
}

/// Collects the labels that selectors can match for an endpoint: its own, its namespace's and its service account's.
fn labels<'a>(
    namespaces: &'a Namespaces,
    accounts: &'a BTreeMap<(Name, String), LabelMap>,
    endpoint: &'a Endpoint,
) -> EndpointLabels<'a> {
    let namespace = endpoint.namespace.as_ref();
    let account = endpoint.account.as_ref().map(Name::as_str);
    let of_account = namespace.zip(account);
    EndpointLabels {
        own: &endpoint.labels,
        namespace,
        of_namespace: namespace.and_then(|namespace| namespaces.get(namespace)),
        account,
        of_account: of_account.and_then(|(of, account)| accounts.get(&(of.clone(), account.to_owned()))),
        is_pod: !endpoint.is_host(),
        pod: (!endpoint.is_host()).then_some(endpoint.name.as_str()),
        backends: None,
    }
}
