//! A model of the kernel's policy tables. It is updated only from the changes that the engine reports, so a change that
//! the engine fails to report makes a test fail.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Direction, DomainName, NodeName, Stage, StageVerdict};
use tartan_objects::endpoint::valid_labels;
use tartan_objects::object::PolicyObject;
use tartan_oracle::reference::{self, Cluster, Flow};
use tartan_policy::form::{Endpoint, NamedPort};
use tartan_policy::{
    Changes, HostIdentity, Identity, IdentityId, PeerLookup, PeerSetId, PeerTier, PortClass, RangeVerdict,
    Rulebook, explain, host_endpoint,
};

/// Identifies a pod by its index in `Cluster::pods`, or a host endpoint by its index in `Cluster::objects`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum EndpointKey {
    Pod(usize),
    Host(usize),
}

pub(crate) type Book = Rulebook<EndpointKey>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Tables {
    local_identities: BTreeMap<(IpAddr, Direction), IdentityId>,
    remote_identities: BTreeMap<IpAddr, IdentityId>,
    by_pod: BTreeMap<EndpointKey, Vec<(IpAddr, Direction)>>,
    local_addresses: BTreeMap<EndpointKey, BTreeSet<IpAddr>>,
    hosts: BTreeMap<EndpointKey, (Vec<IpAddr>, Vec<HostIdentity>)>,
    identities: BTreeMap<IdentityId, Identity>,
    peer_sets: BTreeMap<PeerSetId, PeerSet>,
    members: BTreeMap<(PeerSetId, IpAddr), StageVerdict>,
    address_sets: BTreeMap<u64, Arc<[(IpAddr, IpAddr)]>>,
    /// The names by which the client of the evaluated flow has looked up its server.
    pub(crate) server_names: Vec<DomainName>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PeerSet {
    direction: Direction,
    by_packet: bool,
    is_logged: bool,
    ranges: Vec<RangeVerdict>,
    otherwise: StageVerdict,
    tiers: Vec<PeerTier>,
}

impl Tables {
    /// Builds the tables from the engine's complete state.
    pub(crate) fn of(book: &Book) -> Tables {
        let mut tables = Tables::default();
        tables.apply_changes(book, &book.engine().all_as_changes());
        tables
    }

    /// Updates only the entries that `changes` lists.
    pub(crate) fn apply_changes(&mut self, book: &Book, changes: &Changes<EndpointKey>) {
        let engine = book.engine();
        for endpoint_key in &changes.endpoints {
            for key in self.by_pod.remove(endpoint_key).unwrap_or_default() {
                self.local_identities.remove(&key);
            }
            let endpoint = engine.endpoint(endpoint_key).filter(|endpoint| endpoint.local);
            let addresses = endpoint.map(|endpoint| endpoint.addresses.to_vec());
            if matches!(endpoint_key, EndpointKey::Host(_)) {
                let host =
                    addresses.map(|addresses| (addresses, engine.host_identities(endpoint_key).to_vec()));
                put(&mut self.hosts, *endpoint_key, host);
                continue;
            }
            put(&mut self.local_addresses, *endpoint_key, addresses.clone().map(BTreeSet::from_iter));
            let mut mine = Vec::new();
            for (direction, id) in Direction::ALL.into_iter().zip(engine.identities_of(endpoint_key)) {
                for address in addresses.iter().flatten() {
                    if let Some(id) = id {
                        self.local_identities.insert((*address, direction), id);
                        mine.push((*address, direction));
                    }
                }
            }
            if !mine.is_empty() {
                self.by_pod.insert(*endpoint_key, mine);
            }
        }
        for address in &changes.remote_pods {
            put(&mut self.remote_identities, *address, engine.remote_identities(*address)[0]);
        }
        for id in &changes.identities {
            put(&mut self.identities, *id, engine.identity(*id).cloned());
        }
        for id in &changes.peer_sets {
            let set = engine.peer_set(*id).map(|view| PeerSet {
                direction: view.direction,
                by_packet: view.by_packet,
                is_logged: view.is_logged,
                ranges: view.ranges.to_vec(),
                otherwise: view.otherwise,
                tiers: view.tiers.to_vec(),
            });
            put(&mut self.peer_sets, *id, set);
        }
        for id in &changes.address_sets {
            put(&mut self.address_sets, *id, engine.address_set(*id).cloned());
        }
        for (id, address) in &changes.peer_set_entries {
            put(&mut self.members, (*id, *address), engine.peer_set_entry(*id, *address));
        }
    }

    /// Evaluates a flow as the kernel would, and returns true if it is allowed.
    pub(crate) fn allows(&self, flow: &Flow) -> bool {
        flow.from == flow.to
            || self.side(Direction::Egress, flow.from, flow.to, flow)
                && self.side(Direction::Ingress, flow.to, flow.from, flow)
    }

    fn side(&self, direction: Direction, mine: IpAddr, other: IpAddr, flow: &Flow) -> bool {
        let remote = self.remote_identities.get(&mine).filter(|_| direction == Direction::Ingress);
        let local = self.local_identities.get(&(mine, direction));
        assert!(local.is_none() || remote.is_none(), "{mine} is both local and remote");
        let allows =
            |id| self.evaluate_identity(id, direction, Stage::Local, other, flow) == StageVerdict::Allow;
        let mut hosts = self.hosts.values().filter(|(addresses, _)| addresses.contains(&mine));
        local.or(remote).copied().is_none_or(allows)
            && hosts.all(|(_, identities)| self.host_allows(identities, direction, mine, other, flow))
    }

    /// Evaluates traffic to or from the node itself, stage by stage, until one stage decides.
    fn host_allows(
        &self,
        identities: &[HostIdentity],
        direction: Direction,
        mine: IpAddr,
        other: IpAddr,
        flow: &Flow,
    ) -> bool {
        for stage in [Stage::Untracked, Stage::BeforeDnat, Stage::Local] {
            let applies = |one: &&HostIdentity| one.stage == stage && one.direction == direction;
            let Some(host) = identities.iter().find(applies) else { continue };
            let own = host.own.iter().find(|(first, last, _)| is_within((*first, *last), mine));
            let id = own.map_or(host.otherwise, |(_, _, id)| *id);
            match self.evaluate_identity(id, direction, stage, other, flow) {
                StageVerdict::Allow => return true,
                StageVerdict::Deny => return false,
                StageVerdict::Undecided => assert_ne!(stage, Stage::Local),
            }
        }
        panic!("the local stage always decides for a host endpoint");
    }

    fn evaluate_identity(
        &self,
        id: IdentityId,
        direction: Direction,
        stage: Stage,
        other: IpAddr,
        flow: &Flow,
    ) -> StageVerdict {
        let identity = self.identities.get(&id).unwrap();
        assert_eq!((identity.direction, identity.stage), (direction, stage));
        if identity.is_remote && !self.local_addresses.values().flatten().any(|address| *address == other) {
            return StageVerdict::Allow;
        }
        let fits = |class: &&PortClass| {
            class.protocol == flow.protocol
                && (class.first..=class.last).contains(&flow.port)
                && (class.clients.0..=class.clients.1).contains(&flow.client_port)
        };
        let mut fitting = identity.classes.iter().filter(fits);
        let peers = fitting.next().map_or(identity.otherwise, |class| class.peers);
        assert!(fitting.next().is_none(), "two classes share ports");
        let set = self.peer_sets.get(&peers).unwrap();
        assert_eq!(set.direction, direction);
        assert_eq!(set.by_packet, matches!(stage, Stage::BeforeDnat | Stage::Untracked));
        self.members.get(&(peers, other)).copied().unwrap_or_else(|| self.evaluate_peer_set(set, other))
    }

    /// Returns a peer set's verdict for an address that has no entry of its own.
    fn evaluate_peer_set(&self, set: &PeerSet, address: IpAddr) -> StageVerdict {
        assert!(set.ranges.is_empty() || set.tiers.is_empty());
        let is_in = |set: &PeerLookup| match set {
            PeerLookup::Addresses(id) => {
                let ranges = self.address_sets.get(id).unwrap();
                ranges.iter().any(|(first, last)| is_within((*first, *last), address))
            }
            PeerLookup::Names(set) => set.matches(&self.server_names, address),
        };
        for tier in &set.tiers {
            let step = tier.steps.iter().find(|(id, _)| is_in(id));
            if let Some(verdict) = step.map_or(tier.end, |(_, verdict)| *verdict) {
                return verdict;
            }
        }
        let mut ranges = set.ranges.iter().filter(|(first, last, _)| is_within((*first, *last), address));
        let verdict = ranges.next().map_or(set.otherwise, |(.., verdict)| *verdict);
        assert!(ranges.next().is_none(), "two ranges share an address");
        verdict
    }
}

fn is_within((first, last): (IpAddr, IpAddr), address: IpAddr) -> bool {
    first.is_ipv4() == address.is_ipv4() && first <= address && address <= last
}

fn put<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => drop(map.insert(key, value)),
        None => drop(map.remove(&key)),
    }
}

/// Converts a pod to the endpoint that the engine on `node` would get. If `node` is None, all pods are local.
fn endpoint(pod: &reference::Pod, node: Option<&NodeName>) -> Endpoint {
    let ports = pod.ports.iter().map(|port| NamedPort {
        name: port.name.clone(),
        protocol: reference::protocol_number(port.protocol),
        port: port.number,
    });
    Endpoint {
        namespace: Some(pod.name.namespace.clone()),
        name: pod.name.name.clone(),
        labels: Arc::new(valid_labels(&pod.labels)),
        account: pod.account.clone(),
        addresses: pod.addresses.clone().into(),
        ports: ports.collect(),
        local: node.is_none_or(|node| *node == pod.node),
        profiles: None,
        has_proxy: pod.has_proxy,
    }
}

/// Adds or removes one item of the cluster, identified by its kind and index.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Update {
    kind: ItemKind,
    at: usize,
    is_present: bool,
}

#[derive(Debug, Clone, Copy)]
enum ItemKind {
    Namespace,
    Account,
    Pod,
    Policy,
    Object,
    ServiceMesh,
    Pools,
}

impl Update {
    /// Returns the update that removes this item.
    pub(crate) fn removal(self) -> Update {
        Update { is_present: false, ..self }
    }
}

/// Returns the updates that add every item of a cluster.
pub(crate) fn updates_for(cluster: &Cluster) -> Vec<Update> {
    let all = [
        (ItemKind::Namespace, cluster.namespaces.len()),
        (ItemKind::Account, cluster.accounts.len()),
        (ItemKind::Pod, cluster.pods.len()),
        (ItemKind::Policy, cluster.policies.len()),
        (ItemKind::Object, cluster.objects.len()),
        (ItemKind::ServiceMesh, usize::from(cluster.service_mesh)),
        (ItemKind::Pools, usize::from(!cluster.pools.is_empty())),
    ];
    all.into_iter()
        .flat_map(|(kind, number)| (0..number).map(move |at| Update { kind, at, is_present: true }))
        .collect()
}

/// Applies one update to the rulebook, and returns the changes that each step reports.
pub(crate) fn apply_update(
    book: &mut Book,
    node: Option<&NodeName>,
    cluster: &Cluster,
    change: &Update,
) -> Vec<Changes<EndpointKey>> {
    let Update { kind, at, is_present } = *change;
    let direct = match kind {
        ItemKind::Namespace => {
            let (name, labels) = cluster.namespaces.iter().nth(at).unwrap();
            book.set_namespace(name, is_present.then(|| labels.clone()))
        }
        ItemKind::Account => {
            let (name, labels) = cluster.accounts.iter().nth(at).unwrap();
            let labels = is_present.then(|| labels.clone());
            book.set_account(name.namespace.as_ref().unwrap(), name.name.as_str(), labels)
        }
        ItemKind::Pod => {
            let pod = is_present.then(|| endpoint(&cluster.pods[at], node));
            book.set_endpoint(&EndpointKey::Pod(at), pod)
        }
        ItemKind::Policy => {
            let policy = &cluster.policies[at];
            let (namespace, name) = (policy.metadata.namespace.clone(), policy.metadata.name.clone());
            let name = tartan_model::PolicyName { namespace, name };
            book.put_network_policy(&name, is_present.then(|| Arc::new(policy.clone())));
            return vec![book.settle()];
        }
        ItemKind::Object => {
            let object = &cluster.objects[at];
            book.put(object.kind(), &object.name(), is_present.then(|| Arc::new(object.clone())));
            let PolicyObject::HostEndpoint(host) = object else { return vec![book.settle()] };
            let is_local = node.is_none_or(|node| node.as_str() == host.spec.node.as_str());
            let endpoint = host_endpoint(&host.spec, &host.metadata.labels, &[], is_local);
            book.set_endpoint(&EndpointKey::Host(at), is_present.then_some(endpoint))
        }
        ItemKind::ServiceMesh => {
            book.set_service_mesh(is_present);
            return vec![book.settle()];
        }
        ItemKind::Pools => {
            let nodes: Vec<IpAddr> = cluster.nodes.values().flatten().copied().collect();
            let pools: &[_] = if is_present { &cluster.pools } else { &[] };
            return vec![book.set_pod_ranges(pools), book.set_pools(pools, &nodes), book.settle()];
        }
    };
    vec![direct, book.settle()]
}

/// Removes `doNotTrack` and `preDNAT` policies, which the reference evaluator does not model.
pub(crate) fn without_early_stages(mut cluster: Cluster) -> Cluster {
    cluster.objects.retain(|object| match object {
        PolicyObject::GlobalNetworkPolicy(policy) => !policy.spec.do_not_track && !policy.spec.pre_dnat,
        _ => true,
    });
    cluster
}

/// Converts a flow of the reference evaluator to the engine's flow type.
pub(crate) fn engine_flow(flow: &Flow) -> explain::Flow {
    let Flow { from, to, protocol, port, client_port } = *flow;
    explain::Flow { client: from, server: to, protocol, port, client_port }
}

/// Returns the rulebook of `node` with the whole cluster loaded. If `node` is None, all endpoints are local.
pub(crate) fn load_cluster(cluster: &Cluster, node: Option<&NodeName>) -> Book {
    let mut book = Book::default();
    for change in updates_for(cluster) {
        apply_update(&mut book, node, cluster, &change);
    }
    book
}
