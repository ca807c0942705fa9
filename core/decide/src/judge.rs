//! Who may talk to whom: what is known of policies and pods goes to the rulebook, and what it comes to is decided scope by scope.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_dataplane::policy as rows;
use tartan_model::{Attachment, AttachmentKey, Endpoint, Name, NetworkName, NodeId, PodName, PolicyName};
use tartan_objects::core_v1::{NamedPort as WrittenPort, PodObject};
use tartan_objects::istio::has_proxy;
use tartan_objects::label::{Labels, texts};
use tartan_objects::network::Network;
use tartan_policy::form::{Direction, Endpoint as Known, NamedPort};
use tartan_policy::{Changes, Engine, PeerTier, Rulebook};

use crate::aliases::{Alias, AliasKind, Aliases};
use crate::holder::Holder;
use crate::hosts::Hosts;
use crate::lower::link_local_of;
use crate::proxies::Proxies;
use crate::workloads::Shared;
use crate::{Condition, Effects, Record, Scope, World};

/// The rules, and who they have heard of.
#[derive(Debug, Clone, Default)]
pub(crate) struct PolicyState {
    pub(crate) book: Rulebook<Holder>,
    /// By their pod, which has few. Of pods on other nodes only where their Pod objects are reported: there are very many.
    by_pod: BTreeMap<PodName, Vec<Holder>>,
    /// The ports of pods as the rulebook has them.
    ports: Shared<Arc<[NamedPort]>>,
    pub(crate) aliases: Aliases,
    pub(crate) hosts: Hosts,
    pub(crate) proxies: Proxies,
    /// What people should know of their policies.
    pub(crate) remarks: Vec<Condition>,
    /// They may be others by now.
    pub(crate) are_remarks_stale: bool,
    /// Whether the remarks were made for networks that need what older releases lack.
    pub(crate) needed_protections: bool,
    /// The number of the epoch, from 0.
    epoch: u64,
    /// Something that was judged may be judged otherwise now.
    stale: bool,
}

impl World {
    /// Ends a batch of updates: recompiles policies, and starts a new epoch if a verdict may have changed.
    pub fn finish_batch(&mut self) -> Effects {
        let mut dirty = self.settle_hosts();
        dirty.extend(self.settle_places());
        let changes = self.policy_state.book.settle();
        dirty.extend(self.note(changes));
        dirty.extend(self.settle_remarks());
        let mut records = Vec::new();
        if std::mem::take(&mut self.policy_state.stale) {
            self.policy_state.epoch += 1;
            records.push(Record::Epoch(self.policy_state.epoch));
            dirty.insert(Scope::Policy);
        }
        Effects { dirty, records }
    }

    /// Has every connection judged again once this batch of updates ends.
    pub(crate) fn judge_anew(&mut self) {
        self.policy_state.stale = true;
    }

    /// The next epoch is another than that of a restart before.
    pub(crate) fn restore_epoch(&mut self, number: u64) -> Effects {
        self.policy_state.epoch = number;
        self.policy_state.stale = true;
        Effects::default()
    }

    /// The rulebook learns a policy as it is known by now. What it comes to is told by the next [`World::finish_batch`]: a burst
    /// of policies about the same pods is one change.
    pub(crate) fn judge_policy(&mut self, name: &PolicyName) {
        let policy = self.policies.get(name).cloned();
        self.policy_state.book.put_network_policy(name, policy);
    }

    /// The rulebook learns a namespace as it is known by now.
    pub(crate) fn judge_namespace(&mut self, name: &Name) -> BTreeSet<Scope> {
        let labels = self.namespaces.get(name).map(|namespace| texts(&namespace.labels));
        let changes = self.policy_state.book.set_namespace(name, labels);
        // They may name a waypoint, and rules about requests may be about other pods.
        self.policy_state.are_remarks_stale |= self.has_service_mesh();
        self.note(changes)
    }

    /// The same of a service account.
    pub(crate) fn judge_account(&mut self, name: &tartan_model::ServiceAccountName) -> BTreeSet<Scope> {
        let labels = self.service_accounts.get(name).map(texts);
        let changes = self.policy_state.book.set_account(&name.namespace, name.name.as_str(), labels);
        self.policy_state.are_remarks_stale |= self.has_service_mesh();
        self.note(changes)
    }

    /// The same of all interfaces of a pod.
    pub(crate) fn judge_pod(&mut self, pod: &PodName) -> BTreeSet<Scope> {
        let holders = self.policy_state.by_pod.get(pod).cloned().unwrap_or_default();
        holders.iter().flat_map(|holder| self.recompute_endpoint(holder)).collect()
    }

    /// The same of an interface on this node.
    pub(crate) fn recompute_own_endpoint(&mut self, key: &AttachmentKey) -> BTreeSet<Scope> {
        self.recompute_endpoint(&Holder::pod(self.this, key))
    }

    /// The same of an interface on another node.
    pub(crate) fn judge_remote(&mut self, node: NodeId, key: &AttachmentKey) -> BTreeSet<Scope> {
        if node == self.this { BTreeSet::new() } else { self.recompute_endpoint(&Holder::pod(node, key)) }
    }

    /// The same of all interfaces on a node: which addresses it may speak for has changed.
    pub(crate) fn recompute_node_endpoints(&mut self, node: NodeId) -> BTreeSet<Scope> {
        let keys: Vec<AttachmentKey> = match node == self.this {
            true => self.endpoints.keys().cloned().collect(),
            false => self.published.get(&node).into_iter().flatten().map(|(key, _)| key.clone()).collect(),
        };
        keys.iter().flat_map(|key| self.recompute_endpoint(&Holder::pod(node, key))).collect()
    }

    /// The same of all interfaces: networks have changed.
    pub(crate) fn recompute_all_endpoints(&mut self) -> BTreeSet<Scope> {
        let segments = self.networks.values().filter(|network| network.is_segment());
        self.policy_state.book.set_segment(segments.flat_map(Network::ranges).collect());
        let nodes: Vec<NodeId> = self.published.keys().copied().chain([self.this]).collect();
        nodes.into_iter().flat_map(|node| self.recompute_node_endpoints(node)).collect()
    }

    fn recompute_endpoint(&mut self, holder: &Holder) -> BTreeSet<Scope> {
        let (is_here, mut known) = match holder {
            Holder::Pod(node, key) if *node == self.this => (true, self.own(key)),
            Holder::Pod(node, key) => (false, self.other(*node, key)),
            Holder::Host(_) => return BTreeSet::new(),
        };
        if let Some(known) = &mut known {
            self.policy_state.ports.share(&mut known.ports);
        }
        let may_have_object = is_here || !self.reports_own_pods;
        self.note_pod(holder, known.as_ref().filter(|_| may_have_object).and_then(pod_of));
        if let Holder::Pod(node, key) = holder
            && *node == self.this
        {
            self.note_proxy(key, known.as_ref());
        }
        let aliases = known.as_ref().and_then(|known| self.aliases_of(holder, &known.addresses));
        let changes = self.policy_state.book.set_endpoint(holder, known);
        let mut scopes = self.note(changes);
        let PolicyState { book, aliases: all, stale, .. } = &mut self.policy_state;
        let of_aliases = all.set(holder, aliases.unwrap_or_default(), book.engine());
        *stale |= of_aliases.iter().any(|scope| matches!(scope, Scope::PeerSetEntry(..)));
        scopes.extend(of_aliases);
        scopes
    }

    /// The aliases of a pod; None unless it shares a bridge with pods of this node.
    fn aliases_of(&self, holder: &Holder, addresses: &[IpAddr]) -> Option<Vec<Alias>> {
        let Holder::Pod(node, key) = holder else { return None };
        if *node == self.this {
            let endpoint = &self.endpoints.get(&**key)?.endpoint;
            return (endpoint.attachment == Attachment::Bridge)
                .then(|| Alias::of_local(endpoint.mac, addresses));
        }
        let published = self.published.get(node)?.get(&**key)?;
        let is_in_segment = self.networks.get(&published.network)?.is_segment();
        published.mac.filter(|_| is_in_segment).map(|mac| Alias::of_remote(mac, addresses))
    }

    /// Whether policies evaluate the stray frames that reach a pod of this node.
    pub(crate) fn is_receiver(&self, endpoint: &Endpoint) -> bool {
        self.is_certain() && !self.policy_state.aliases.of(&Holder::pod(self.this, &endpoint.key)).is_empty()
    }

    fn note_pod(&mut self, holder: &Holder, pod: Option<PodName>) {
        let before = self.engine().endpoint(holder).and_then(pod_of);
        if before == pod {
            return;
        }
        if let Some(before) = before
            && let Some(holders) = self.policy_state.by_pod.get_mut(&before)
        {
            holders.retain(|other| other != holder);
            if holders.is_empty() {
                self.policy_state.by_pod.remove(&before);
            }
        }
        if let Some(pod) = pod {
            // Almost all have one interface.
            let holders = self.policy_state.by_pod.entry(pod).or_insert_with(|| Vec::with_capacity(1));
            holders.push(holder.clone());
        }
    }

    /// A pod's interface on this node as policies see it, if they speak of its network.
    fn own(&self, key: &AttachmentKey) -> Option<Known> {
        let endpoint = &self.endpoints.get(key)?.endpoint;
        let network = self.networks.get(&endpoint.network).filter(|network| network.policy)?;
        let object = self.pod_here(&endpoint.pod, endpoint.uid.as_deref());
        let known = known(&endpoint.pod, object, self.own_labels(endpoint), &endpoint.addresses, true);
        let has_proxy = network.service_mesh && self.is_asked_in(key) && has_proxy(&known.labels);
        Some(Known { has_proxy, ..known })
    }

    /// The same on another node.
    fn other(&self, node: NodeId, key: &AttachmentKey) -> Option<Known> {
        let remote = self.remote_endpoint(node, key)?;
        let network = self.networks.get(remote.network).filter(|network| network.policy)?;
        let (ports, service_account) = (remote.ports.to_vec(), remote.service_account.cloned());
        let object = PodObject { ports, service_account, ..PodObject::default() };
        let known = known(remote.pod, Some(&object), remote.labels.clone(), &remote.addresses, false);
        // Whether an agent answers it is known to its own node, which decides.
        let has_proxy = network.service_mesh && has_proxy(&known.labels);
        Some(Known { has_proxy, ..known })
    }

    pub(crate) fn has_policy(&self, network: &NetworkName) -> bool {
        self.networks.get(network).is_some_and(|network| network.policy)
    }

    /// The scopes that changes are about.
    pub(crate) fn note(&mut self, changes: Changes<Holder>) -> BTreeSet<Scope> {
        let verdicts = changes.is_about_verdicts();
        let PolicyState { book, aliases, .. } = &mut self.policy_state;
        let of_aliases = aliases.follow(&changes, book.engine());
        let mut scopes = BTreeSet::new();
        for holder in changes.endpoints {
            match holder {
                Holder::Pod(node, key) if node == self.this => {
                    scopes.insert(Scope::Endpoint((*key).clone()));
                }
                // What one link is judged by may have others need rows, too.
                Holder::Host(name) if self.is_judged_host(&name) => scopes.extend(self.host_scopes()),
                Holder::Pod(..) | Holder::Host(_) => {}
            }
        }
        // Of pods elsewhere only verdicts are to be seen here.
        self.policy_state.stale |= verdicts || !scopes.is_empty();
        scopes.extend(of_aliases);
        scopes.extend(changes.address_sets.into_iter().map(Scope::AddressSet));
        scopes.extend(changes.identities.into_iter().map(Scope::Identity));
        scopes.extend(changes.peer_sets.into_iter().map(Scope::PeerSet));
        scopes.extend(
            changes.peer_set_entries.into_iter().map(|(id, address)| Scope::PeerSetEntry(id, address)),
        );
        scopes.extend(changes.remote_pods.into_iter().map(Scope::RemotePod));
        scopes
    }

    /// Every scope of policies.
    pub(crate) fn policy_scopes(&self) -> BTreeSet<Scope> {
        let all = self.engine().everything();
        let mut scopes = BTreeSet::from([Scope::Policy]);
        scopes.extend(self.host_scopes());
        scopes.extend(self.policy_state.aliases.scopes());
        scopes.extend(all.address_sets.into_iter().map(Scope::AddressSet));
        scopes.extend(all.identities.into_iter().map(Scope::Identity));
        scopes.extend(all.peer_sets.into_iter().map(Scope::PeerSet));
        scopes.extend(all.peer_set_entries.into_iter().map(|(id, address)| Scope::PeerSetEntry(id, address)));
        scopes.extend(all.remote_pods.into_iter().map(Scope::RemotePod));
        scopes
    }

    /// How many policies are in force.
    pub fn policies_in_force(&self) -> usize {
        self.engine().policies()
    }

    pub(crate) fn engine(&self) -> &Engine<Holder> {
        self.policy_state.book.engine()
    }

    /// Whether all that verdicts depend on is known. Before, what the kernel has is not taken away either.
    pub(crate) fn is_certain(&self) -> bool {
        self.in_sync && self.own_node().is_some()
    }

    /// The rows of a scope of policies. As long as not everything is known there are none, and what the kernel has stays.
    pub(crate) fn decide_policy(&self, scope: &Scope) -> Vec<rows::PolicyRow> {
        if !self.is_certain() {
            return Vec::new();
        }
        let row = match scope {
            Scope::Policy => return self.table(),
            Scope::HostEndpoint(name) => return self.host_rows(name),
            Scope::AddressSet(id) => self.address_set(*id).map(rows::PolicyRow::AddressSet),
            Scope::Identity(id) => self.identity(*id).map(rows::PolicyRow::Identity),
            Scope::PeerSet(id) => self.peer_set(*id).map(rows::PolicyRow::PeerSet),
            Scope::PeerSetEntry(id, address) => {
                let of_alias = || self.policy_state.aliases.entry(*id, *address);
                self.engine().member(*id, *address).or_else(of_alias).map(|judgement| {
                    let (set, address) = (rows::PeerSetId(*id), *address);
                    rows::PolicyRow::PeerSetEntry(rows::PeerSetEntry { set, address, judgement })
                })
            }
            Scope::RemotePod(address) => return self.remote_rows(*address),
            Scope::Node | Scope::Network(_) | Scope::Peer(_) | Scope::Endpoint(_) => None,
        };
        row.into_iter().collect()
    }

    /// The rows of an address of a remote pod, which may be its link-local one.
    fn remote_rows(&self, address: IpAddr) -> Vec<rows::PolicyRow> {
        let alias = self.policy_state.aliases.remote(address);
        let identities = self.engine().remote_identities(alias.map_or(address, |(_, assigned)| assigned));
        let judged = Direction::ALL.into_iter().zip(identities).filter_map(|(direction, identity)| {
            let identity = rows::IdentityId(identity?);
            Some(rows::PolicyRow::Judged(rows::Judged { direction, address, identity, about: String::new() }))
        });
        judged.chain(alias.map(|(mac, _)| rows::PolicyRow::Station(mac))).collect()
    }

    /// The table, and what only links of this node need in it.
    fn table(&self) -> Vec<rows::PolicyRow> {
        if !self.has_judged_hosts() && !self.networks.values().any(|network| network.policy) {
            return Vec::new();
        }
        let (epoch, stages) = (rows::Epoch::of(self.policy_state.epoch), self.host_stages());
        let judge = rows::PolicyRow::Judge(rows::Judge { intact: true, epoch, stages });
        let open = self.open_here().iter().cloned().map(rows::PolicyRow::Open);
        [judge].into_iter().chain(open).chain(self.passing_rows()).collect()
    }

    fn address_set(&self, id: u64) -> Option<rows::AddressSet> {
        let ranges = self.engine().address_set(id)?.clone();
        Some(rows::AddressSet { id: rows::AddressSetId(id), ranges })
    }

    fn identity(&self, id: u64) -> Option<rows::Identity> {
        let identity = self.engine().identity(id)?;
        let ports = identity.classes.iter().map(|class| rows::PortClass {
            protocol: class.protocol,
            first: class.first,
            last: class.last,
            clients: class.clients,
            peers: rows::PeerSetId(class.peers),
        });
        Some(rows::Identity {
            id: rows::IdentityId(id),
            direction: identity.direction,
            stage: identity.stage,
            ports: ports.collect(),
            otherwise: rows::PeerSetId(identity.otherwise),
            about: identity.about.clone(),
            is_remote: identity.is_remote,
        })
    }

    /// The engine's last tier may pass connections on, to what is said of all others. In the kernel it says that itself.
    fn peer_set(&self, id: u64) -> Option<rows::PeerSet> {
        let set = self.engine().peer_set(id)?;
        let step = |(id, judgement): &(u64, Option<rows::Judgement>)| (rows::AddressSetId(*id), *judgement);
        let tier = |tier: &PeerTier| {
            let steps = tier.steps.iter().map(step).collect();
            rows::PeerTier { steps, end: tier.end }
        };
        let mut tiers: Vec<rows::PeerTier> = set.tiers.iter().map(tier).collect();
        let mut otherwise = set.otherwise;
        if let Some(rows::PeerTier { steps, end }) = tiers.last_mut() {
            for (_, judgement) in steps {
                judgement.get_or_insert(set.otherwise);
            }
            otherwise = *end.get_or_insert(set.otherwise);
        }
        Some(rows::PeerSet {
            id: rows::PeerSetId(id),
            direction: set.direction,
            by_packet: set.by_packet,
            is_logged: set.is_logged,
            ranges: set.ranges.to_vec(),
            otherwise,
            tiers,
        })
    }

    /// A pod that is shut because its policies stand for too much.
    pub(crate) fn too_much_policy(&self, endpoint: &Endpoint) -> Option<Condition> {
        let holder = Holder::pod(self.this, &endpoint.key);
        let identities = self.engine().identities_of(&holder).into_iter().flatten();
        let mut found = identities.filter_map(|id| self.engine().identity(id));
        let about = found.find(|identity| identity.too_much)?.about.clone();
        Some(Condition::TooMuchPolicy { pod: endpoint.pod.clone(), policies: about })
    }

    /// What is judged of a pod on this node. Of one that no policy can be about only that it is here: what it sends and receives
    /// is none of the node's.
    pub(crate) fn judged(&self, endpoint: &Endpoint) -> Vec<rows::PolicyRow> {
        if !self.is_certain() {
            return Vec::new();
        }
        let holder = Holder::pod(self.this, &endpoint.key);
        if self.engine().endpoint(&holder).is_none() && !self.has_judged_hosts() {
            return Vec::new();
        }
        let identities = Direction::ALL.into_iter().zip(self.engine().identities_of(&holder));
        let identities: Vec<(Direction, u64)> = identities.filter_map(|(of, id)| Some((of, id?))).collect();
        let about: String = endpoint.pod.to_string().chars().take(100).collect();
        let network = self.networks.get(&endpoint.network);
        let is_judged_to_node = network.is_some_and(Network::judges_egress_to_node);
        let is_isolated = !identities.is_empty();
        let of_address = |address: IpAddr, directions: &[Direction]| {
            let judged = identities.iter().filter(|(direction, _)| directions.contains(direction));
            let judged = judged.map(|(direction, id)| {
                let (direction, identity, about) = (*direction, rows::IdentityId(*id), about.clone());
                rows::PolicyRow::Judged(rows::Judged { direction, address, identity, about })
            });
            let is_judged_to_node = is_judged_to_node && directions.contains(&Direction::Egress);
            let own = rows::PolicyRow::Own(rows::Own { address, is_isolated, is_judged_to_node });
            judged.chain([own]).collect::<Vec<_>>()
        };
        let mut rows: Vec<_> =
            endpoint.addresses.iter().flat_map(|it| of_address(*it, &Direction::ALL)).collect();
        let aliases = self.policy_state.aliases.of(&holder);
        for Alias { name, kind, .. } in aliases {
            let is_tag = *kind == AliasKind::Receiver;
            rows.extend(of_address(*name, if is_tag { &[Direction::Ingress] } else { &Direction::ALL }));
        }
        if !aliases.is_empty() {
            rows.push(rows::PolicyRow::Station(endpoint.mac));
        } else if identities.iter().any(|(direction, _)| *direction == Direction::Egress) {
            // A routed pod only reaches its node from its link-local address.
            rows.extend(of_address(link_local_of(endpoint.mac), &[Direction::Egress]));
        }
        rows
    }
}

fn known(
    pod: &PodName,
    object: Option<&PodObject>,
    labels: Arc<Labels>,
    addresses: &[IpAddr],
    local: bool,
) -> Known {
    Known {
        namespace: Some(pod.namespace.clone()),
        name: pod.name.clone(),
        labels,
        account: object.and_then(|object| object.service_account.clone()),
        addresses: addresses.to_vec(),
        ports: object.into_iter().flat_map(|object| &object.ports).map(named_port).collect(),
        local,
        profiles: None,
        has_proxy: false,
    }
}

fn pod_of(known: &Known) -> Option<PodName> {
    Some(PodName { namespace: known.namespace.clone()?, name: known.name.clone() })
}

fn named_port(port: &WrittenPort) -> NamedPort {
    NamedPort { name: port.name.clone(), protocol: port.protocol.number(), port: port.port }
}
