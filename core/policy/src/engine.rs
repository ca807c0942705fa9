//! The engine: who may talk to whom, kept up to date change by change. What it comes to depends only on what is known now.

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
use tartan_model::{Cidr, Name, ObjectName};

use crate::address_sets::AddressSets;
use crate::form::{Direction, Endpoint, NamedPort, Policy, PolicyId, Remote, Stage};
use crate::identity::Own;
use crate::index::{Index, SelectorId, Slot};
use crate::labels::{EndpointLabels, LabelMap, Namespaces};
use crate::network_sets::{NetworkSet, NetworkSets, SetKey};
use crate::peer_set::CompiledPeerSet;
use crate::ports::PortNames;
use crate::slab::Slab;
use crate::{Selector, waypoint};

pub use hosts::DEFAULT_ALLOW;
pub(crate) use service_mesh::{MeshRole, either_way};

/// Stands for remotes: a hash of all that they are.
pub type PeerSetId = u64;
/// Stands for an identity: a hash of all that it is.
pub type IdentityId = u64;

/// What has to be looked at anew after a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes<K> {
    /// Endpoints of which some identity is another, or which are new or gone; host endpoints of this node among them.
    pub endpoints: BTreeSet<K>,
    /// Identities that are new or gone.
    pub identities: BTreeSet<IdentityId>,
    /// Remotes that are new or gone, or judge addresses without a pod otherwise.
    pub peer_sets: BTreeSet<PeerSetId>,
    /// Addresses of remotes that may be judged otherwise.
    pub peer_set_entries: BTreeSet<(PeerSetId, IpAddr)>,
    /// Sets of addresses that are new or gone, or have other addresses.
    pub address_sets: BTreeSet<u64>,
    /// Addresses of endpoints of other nodes of which the identity may be another.
    pub remote_pods: BTreeSet<IpAddr>,
}

/// An identity: which remotes are asked for which ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The direction.
    pub direction: Direction,
    /// Where it is asked.
    pub stage: Stage,
    /// Classes of ports in order; no two share a port of the server and one of the client.
    pub classes: Vec<PortClass>,
    /// The remotes of everything else.
    pub otherwise: PeerSetId,
    /// The policies, for people.
    pub about: String,
    /// It is of endpoints of other nodes: only what comes from endpoints of this one is judged by it.
    pub is_remote: bool,
    /// Their rules stand for more than is told apart, and everything is denied.
    pub too_much: bool,
}

/// Ports that policies do not tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortClass {
    /// The protocol above IP (IANA).
    pub protocol: u8,
    /// The server's first port; of ICMP a type, times 256, and a code.
    pub first: u16,
    /// Its last port.
    pub last: u16,
    /// The client's ports, first and last.
    pub clients: (u16, u16),
    /// The remotes there.
    pub peers: PeerSetId,
}

/// What a host endpoint of this node is judged by at a stage in a direction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostIdentity {
    /// Where.
    pub stage: Stage,
    /// The direction.
    pub direction: Direction,
    /// Identities by the address at this end of the connection: ranges in order, first and last.
    pub own: Vec<(IpAddr, IpAddr, IdentityId)>,
    /// The identity at all other addresses.
    pub otherwise: IdentityId,
}

/// Everything that policies are made of, and what they come to. `K` tells endpoints apart.
#[derive(Debug, Clone)]
pub struct Engine<K> {
    namespaces: Namespaces,
    accounts: BTreeMap<(Name, String), LabelMap>,
    policies: BTreeMap<PolicyId, Policy>,
    /// Rules of host endpoints that no policy decides about.
    profiles: BTreeMap<Name, Policy>,
    /// Who is about whom: the policies that use a selector.
    subjects: Slab<BTreeSet<PolicyId>>,
    own: OwnConditions,
    endpoints: Slab<Known<K>>,
    slots: HashMap<K, Slot>,
    /// The pods of this node.
    local: BTreeSet<Slot>,
    /// The host endpoints of this node.
    hosts: BTreeMap<Slot, Vec<HostIdentity>>,
    /// The host endpoints that judge at addresses, where their links tell; None if none does.
    judging: BTreeMap<IpAddr, Option<K>>,
    by_namespace: HashMap<Name, BTreeSet<Slot>>,
    /// In order, each once. Almost all have one.
    by_address: HashMap<IpAddr, Vec<Slot>>,
    ports: PortNameIndex,
    index: Index,
    sets: NetworkSets<K>,
    identities: BTreeMap<IdentityId, (Identity, usize)>,
    peer_sets: BTreeMap<PeerSetId, CompiledPeerSet>,
    address_sets: AddressSets,
    /// The peer sets that use a selector of endpoints.
    users: Slab<BTreeSet<PeerSetId>>,
    /// The peer sets that use a selector of network sets.
    set_users: Slab<BTreeSet<PeerSetId>>,
    /// Peer sets that look at the names of ports of endpoints that no selector picks.
    by_name: BTreeSet<PeerSetId>,
    /// Whose identities are found anew by [`Engine::settle`].
    waiting: BTreeSet<Slot>,
    /// Those that were found since policies or names of ports were others. Some may not be in use any more.
    found: HashMap<Likeness, Option<IdentityId>>,
    /// Proxies, waypoints and certificates count.
    has_service_mesh: bool,
    /// The ranges of pods that share one Ethernet segment over all nodes.
    segment: Vec<Cidr>,
}

/// All that tells identities of pods apart as long as policies and names of ports stay.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Likeness {
    direction: Direction,
    /// The pod is on another node.
    is_remote: bool,
    /// Its proxy asks about what it receives.
    is_asked: bool,
    waypoint: Option<ObjectName>,
    /// The selectors of policies that pick it.
    selectors: Vec<SelectorId>,
    /// Its names of ports.
    ports: Arc<[NamedPort]>,
    /// Which conditions of these policies on the pod itself hold.
    conditions: Vec<Own>,
}

/// Conditions of rules on the endpoint that they are about. Few policies have any.
#[derive(Debug, Clone, Default)]
struct OwnConditions {
    policies: BTreeSet<PolicyId>,
    /// Their selectors among those that pick endpoints, with how many use each.
    selectors: BTreeMap<SelectorId, usize>,
    /// The same among those that pick network sets.
    set_selectors: BTreeMap<SelectorId, usize>,
}

#[derive(Debug, Clone)]
struct Known<K> {
    key: K,
    endpoint: Endpoint,
    /// Its identities by direction; of a host endpoint none. A remote pod has one for egress only in a segment.
    identities: [Option<IdentityId>; 2],
}

/// What tells endpoints apart.
pub trait Key: Clone + Ord + Hash {}

impl<K: Clone + Ord + Hash> Key for K {}

impl<K: Ord> Changes<K> {
    /// Nothing.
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

    /// Adds what follows from another change.
    pub(crate) fn extend(&mut self, more: Changes<K>) {
        self.endpoints.extend(more.endpoints);
        self.identities.extend(more.identities);
        self.peer_sets.extend(more.peer_sets);
        self.peer_set_entries.extend(more.peer_set_entries);
        self.address_sets.extend(more.address_sets);
        self.remote_pods.extend(more.remote_pods);
    }

    /// Whether nothing has changed.
    pub fn is_empty(&self) -> bool {
        self.endpoints.is_empty() && !self.is_about_verdicts()
    }

    /// Whether some connection may be judged otherwise than before.
    pub fn is_about_verdicts(&self) -> bool {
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
            subjects: Slab::default(),
            own: OwnConditions::default(),
            endpoints: Slab::default(),
            slots: HashMap::new(),
            local: BTreeSet::new(),
            hosts: BTreeMap::new(),
            judging: BTreeMap::new(),
            by_namespace: HashMap::new(),
            by_address: HashMap::new(),
            ports: PortNameIndex::default(),
            index: Index::default(),
            sets: NetworkSets::default(),
            identities: BTreeMap::new(),
            peer_sets: BTreeMap::new(),
            address_sets: AddressSets::default(),
            users: Slab::default(),
            set_users: Slab::default(),
            by_name: BTreeSet::new(),
            waiting: BTreeSet::new(),
            found: HashMap::new(),
            has_service_mesh: false,
            segment: Vec::new(),
        }
    }
}

/// How many endpoints call a port so.
#[derive(Debug, Clone, Default)]
struct PortNameIndex(BTreeMap<(String, u8), BTreeMap<u16, usize>>);

impl PortNames for PortNameIndex {
    fn ports_named(&self, name: &str, protocol: u8) -> Vec<u16> {
        let ports = self.0.get(&(name.to_owned(), protocol)).into_iter().flatten();
        ports.map(|(port, _)| *port).collect()
    }
}

impl<K: Key> Engine<K> {
    /// Learns a policy, or that there is none of this name any more.
    pub fn set_policy(&mut self, id: &PolicyId, policy: Option<Policy>) -> Changes<K> {
        self.put_policy(id, policy);
        self.settle()
    }

    /// The same, of which what it comes to waits for [`Engine::settle`]: an endpoint that many policies are about is looked
    /// at once for all of them.
    pub fn put_policy(&mut self, id: &PolicyId, policy: Option<Policy>) {
        if self.policies.get(id) == policy.as_ref() {
            return;
        }
        self.found.clear();
        if let Some(policy) = self.policies.remove(id) {
            self.count_own(&policy, false);
            if let Some(selector) = self.index.find(&policy.selector) {
                self.waiting.extend(self.index.picked(selector));
                self.forget_subject(selector, id);
            }
        }
        if let Some(policy) = policy {
            let selector = self.acquire(&policy.selector);
            self.waiting.extend(self.index.picked(selector));
            if let Some(policies) = self.subjects.or_default(selector) {
                policies.insert(id.clone());
            }
            self.count_own(&policy, true);
            self.policies.insert(id.clone(), policy);
        }
    }

    /// Learns the rules of a profile, or that there is none of this name any more; what it comes to waits as well.
    pub(crate) fn put_profile(&mut self, name: &Name, rules: Option<Policy>) {
        if self.profiles.get(name) == rules.as_ref() {
            return;
        }
        if let Some(rules) = self.profiles.remove(name) {
            self.count_own(&rules, false);
        }
        if let Some(rules) = rules {
            self.count_own(&rules, true);
            self.profiles.insert(name.clone(), rules);
        }
        self.waiting.extend(self.hosts.keys());
    }

    /// Sets the ranges of the pods in a segment. Their broadcasts are evaluated by the receiver's node, which therefore needs the
    /// egress identities of remote pods. The result waits for [`Engine::settle`].
    pub(crate) fn set_segment(&mut self, ranges: Vec<Cidr>) {
        if self.segment != ranges {
            self.segment = ranges;
            let remote = self.endpoints.iter().filter(|(_, it)| !it.endpoint.local && !it.endpoint.is_host());
            self.waiting.extend(remote.map(|(slot, _)| slot));
        }
    }

    /// What policies come to that were put.
    pub fn settle(&mut self) -> Changes<K> {
        let mut changes = Changes::none();
        let waiting = std::mem::take(&mut self.waiting);
        self.identify(waiting, &mut changes);
        changes
    }

    /// Learns the labels of a namespace, or that there is no such object.
    pub fn set_namespace(&mut self, name: &Name, labels: Option<LabelMap>) -> Changes<K> {
        let before = match labels {
            Some(labels) => self.namespaces.insert(name.clone(), labels),
            None => self.namespaces.remove(name),
        };
        if before.as_ref() == self.namespaces.get(name) {
            return Changes::none();
        }
        let all = self.by_namespace.get(name).cloned().unwrap_or_default();
        let has_other_waypoint = waypoint::differs(before.as_ref(), self.namespaces.get(name));
        let anew = if has_other_waypoint { all.clone() } else { BTreeSet::new() };
        let mut changes = self.look_again(all);
        self.identify(anew, &mut changes);
        let of_sets = self.sets.look_again(&self.namespaces, name);
        self.follow_sets(&of_sets, &mut changes);
        changes
    }

    /// Learns the labels of a service account, or that there is no such object.
    pub fn set_account(&mut self, namespace: &Name, name: &str, labels: Option<LabelMap>) -> Changes<K> {
        let key = (namespace.clone(), name.to_owned());
        match labels {
            Some(labels) => self.accounts.insert(key, labels),
            None => self.accounts.remove(&key),
        };
        let all = self.by_namespace.get(namespace).into_iter().flatten().copied();
        let has = |slot: &Slot| {
            let account = self.endpoints.get(*slot).and_then(|known| known.endpoint.account.as_ref());
            account.is_some_and(|account| account.as_str() == name)
        };
        let all = all.filter(has).collect();
        self.look_again(all)
    }

    /// Learns a network set, or that it is gone.
    pub(crate) fn set_network_set(&mut self, key: &SetKey<K>, set: Option<NetworkSet>) -> Changes<K> {
        let mut changes = Changes::none();
        if let Some(change) = self.sets.put(&self.namespaces, key, set) {
            self.follow_sets(&change, &mut changes);
        }
        changes
    }

    fn acquire(&mut self, selector: &Selector) -> SelectorId {
        let (namespaces, accounts, endpoints) = (&self.namespaces, &self.accounts, &self.endpoints);
        self.index
            .acquire(selector, |slot| Some(labels(namespaces, accounts, &endpoints.get(slot)?.endpoint)))
    }

    fn forget_subject(&mut self, selector: SelectorId, id: &PolicyId) {
        if let Some(policies) = self.subjects.get_mut(selector) {
            policies.remove(id);
            if policies.is_empty() {
                self.subjects.take(selector);
            }
        }
        self.index.release(selector);
    }

    /// Notes the conditions of a policy's rules on the endpoint itself, or forgets them.
    fn count_own(&mut self, policy: &Policy, is_there: bool) {
        let own: Vec<&Remote> = policy.all_rules().filter_map(|rule| rule.own.as_ref()).collect();
        if own.is_empty() {
            return;
        }
        if is_there {
            self.own.policies.insert(policy.id.clone());
        } else {
            self.own.policies.remove(&policy.id);
        }
        for remote in own {
            for selector in remote.selector.iter().chain(&remote.not_selector) {
                let id = if is_there { Some(self.acquire(selector)) } else { self.index.find(selector) };
                count(&mut self.own.selectors, id, is_there);
                if let Some(id) = id.filter(|_| !is_there) {
                    self.index.release(id);
                }
                if remote.pods_only {
                    continue;
                }
                let id = match is_there {
                    true => Some(self.sets.acquire(&self.namespaces, selector)),
                    false => self.sets.find(selector),
                };
                count(&mut self.own.set_selectors, id, is_there);
                if let Some(id) = id.filter(|_| !is_there) {
                    self.sets.release(id);
                }
            }
        }
    }
}

/// Counts one more, or one less; what nobody uses goes.
fn count(users: &mut BTreeMap<SelectorId, usize>, id: Option<SelectorId>, is_more: bool) {
    let Some(id) = id else { return };
    let number = users.entry(id).or_default();
    *number = if is_more { *number + 1 } else { number.saturating_sub(1) };
    if *number == 0 {
        users.remove(&id);
    }
}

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
        backends: None,
    }
}
