//! What an engine comes to, as the kernel's tables hold it, kept up to date only by what it says has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Direction, Judgement, NodeName, Stage};
use tartan_objects::endpoint::selectable;
use tartan_objects::object::PolicyObject;
use tartan_oracle::reference::{self, Cluster, Flow};
use tartan_policy::form::{Endpoint, NamedPort};
use tartan_policy::{
    Changes, HostIdentity, Identity, IdentityId, JudgedRange, PeerSetId, PeerTier, PortClass, Rulebook,
    explain, host_endpoint,
};

/// Endpoints by their place in the cluster: among pods, or among objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Who {
    Pod(usize),
    Host(usize),
}

pub(crate) type Book = Rulebook<Who>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Tables {
    judged: BTreeMap<(IpAddr, Direction), IdentityId>,
    far: BTreeMap<IpAddr, IdentityId>,
    by_pod: BTreeMap<Who, Vec<(IpAddr, Direction)>>,
    here: BTreeMap<Who, BTreeSet<IpAddr>>,
    hosts: BTreeMap<Who, (Vec<IpAddr>, Vec<HostIdentity>)>,
    identities: BTreeMap<IdentityId, Identity>,
    peer_sets: BTreeMap<PeerSetId, PeerSet>,
    members: BTreeMap<(PeerSetId, IpAddr), Judgement>,
    address_sets: BTreeMap<u64, Arc<[(IpAddr, IpAddr)]>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PeerSet {
    direction: Direction,
    by_packet: bool,
    is_logged: bool,
    ranges: Vec<JudgedRange>,
    otherwise: Judgement,
    tiers: Vec<PeerTier>,
}

impl Tables {
    /// Of everything there is.
    pub(crate) fn of(book: &Book) -> Tables {
        let mut tables = Tables::default();
        tables.take(book, &book.engine().everything());
        tables
    }

    /// Looks at what has changed, and at nothing else.
    pub(crate) fn take(&mut self, book: &Book, changes: &Changes<Who>) {
        let engine = book.engine();
        for who in &changes.endpoints {
            for key in self.by_pod.remove(who).unwrap_or_default() {
                self.judged.remove(&key);
            }
            let endpoint = engine.endpoint(who).filter(|endpoint| endpoint.local);
            let addresses = endpoint.map(|endpoint| endpoint.addresses.clone());
            if matches!(who, Who::Host(_)) {
                let host = addresses.map(|addresses| (addresses, engine.host_identities(who).to_vec()));
                put(&mut self.hosts, *who, host);
                continue;
            }
            put(&mut self.here, *who, addresses.clone().map(BTreeSet::from_iter));
            let mut mine = Vec::new();
            for (direction, id) in Direction::ALL.into_iter().zip(engine.identities_of(who)) {
                for address in addresses.iter().flatten() {
                    if let Some(id) = id {
                        self.judged.insert((*address, direction), id);
                        mine.push((*address, direction));
                    }
                }
            }
            if !mine.is_empty() {
                self.by_pod.insert(*who, mine);
            }
        }
        for address in &changes.remote_pods {
            put(&mut self.far, *address, engine.remote_identities(*address)[0]);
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
            put(&mut self.members, (*id, *address), engine.member(*id, *address));
        }
    }

    /// As the kernel judges.
    pub(crate) fn allows(&self, flow: &Flow) -> bool {
        flow.from == flow.to
            || self.side(Direction::Egress, flow.from, flow.to, flow)
                && self.side(Direction::Ingress, flow.to, flow.from, flow)
    }

    fn side(&self, direction: Direction, mine: IpAddr, other: IpAddr, flow: &Flow) -> bool {
        let far = self.far.get(&mine).filter(|_| direction == Direction::Ingress);
        let near = self.judged.get(&(mine, direction));
        assert!(near.is_none() || far.is_none(), "{mine} is here and elsewhere");
        let allows = |id| self.ask(id, direction, Stage::Local, other, flow) == Judgement::Allow;
        let mut hosts = self.hosts.values().filter(|(addresses, _)| addresses.contains(&mine));
        near.or(far).copied().is_none_or(allows)
            && hosts.all(|(_, identities)| self.host_allows(identities, direction, mine, other, flow))
    }

    /// At a node itself, stage after stage until one decides.
    fn host_allows(
        &self,
        identities: &[HostIdentity],
        direction: Direction,
        mine: IpAddr,
        other: IpAddr,
        flow: &Flow,
    ) -> bool {
        for stage in [Stage::Untracked, Stage::BeforeDnat, Stage::Local] {
            let is_asked = |one: &&HostIdentity| one.stage == stage && one.direction == direction;
            let Some(host) = identities.iter().find(is_asked) else { continue };
            let own = host.own.iter().find(|(first, last, _)| is_within((*first, *last), mine));
            let id = own.map_or(host.otherwise, |(_, _, id)| *id);
            match self.ask(id, direction, stage, other, flow) {
                Judgement::Allow => return true,
                Judgement::Deny => return false,
                Judgement::Undecided => assert_ne!(stage, Stage::Local),
            }
        }
        panic!("a host endpoint is always judged");
    }

    fn ask(
        &self,
        id: IdentityId,
        direction: Direction,
        stage: Stage,
        other: IpAddr,
        flow: &Flow,
    ) -> Judgement {
        let identity = self.identities.get(&id).unwrap();
        assert_eq!((identity.direction, identity.stage), (direction, stage));
        if identity.is_remote && !self.here.values().flatten().any(|here| *here == other) {
            return Judgement::Allow;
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
        self.members.get(&(peers, other)).copied().unwrap_or_else(|| self.judge(set, other))
    }

    /// What becomes of an address without an entry.
    fn judge(&self, set: &PeerSet, address: IpAddr) -> Judgement {
        assert!(set.ranges.is_empty() || set.tiers.is_empty());
        let is_in = |id: &u64| {
            let ranges = self.address_sets.get(id).unwrap();
            ranges.iter().any(|(first, last)| is_within((*first, *last), address))
        };
        for tier in &set.tiers {
            let step = tier.steps.iter().find(|(id, _)| is_in(id));
            if let Some(judgement) = step.map_or(tier.end, |(_, judgement)| *judgement) {
                return judgement;
            }
        }
        let mut ranges = set.ranges.iter().filter(|(first, last, _)| is_within((*first, *last), address));
        let judgement = ranges.next().map_or(set.otherwise, |(.., judgement)| *judgement);
        assert!(ranges.next().is_none(), "two ranges share an address");
        judgement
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

/// A pod as the engine of a node takes it; none stands for one that all pods are on.
fn endpoint(pod: &reference::Pod, node: Option<&NodeName>) -> Endpoint {
    let ports = pod.ports.iter().map(|port| NamedPort {
        name: port.name.clone(),
        protocol: reference::number_of(port.protocol),
        port: port.number,
    });
    Endpoint {
        namespace: Some(pod.name.namespace.clone()),
        name: pod.name.name.clone(),
        labels: Arc::new(selectable(&pod.labels)),
        account: pod.account.clone(),
        addresses: pod.addresses.clone(),
        ports: ports.collect(),
        local: node.is_none_or(|node| *node == pod.node),
        profiles: None,
        has_proxy: pod.has_proxy,
    }
}

/// Something that is learned, by its place in the cluster, or that is gone.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Change {
    what: What,
    at: usize,
    is_there: bool,
}

#[derive(Debug, Clone, Copy)]
enum What {
    Namespace,
    Account,
    Pod,
    Policy,
    Object,
    ServiceMesh,
    Pools,
}

impl Change {
    /// The same thing, but gone.
    pub(crate) fn gone(self) -> Change {
        Change { is_there: false, ..self }
    }
}

/// Everything in a cluster, to be learned.
pub(crate) fn changes_of(cluster: &Cluster) -> Vec<Change> {
    let all = [
        (What::Namespace, cluster.namespaces.len()),
        (What::Account, cluster.accounts.len()),
        (What::Pod, cluster.pods.len()),
        (What::Policy, cluster.policies.len()),
        (What::Object, cluster.objects.len()),
        (What::ServiceMesh, usize::from(cluster.service_mesh)),
        (What::Pools, usize::from(!cluster.pools.is_empty())),
    ];
    all.into_iter()
        .flat_map(|(what, number)| (0..number).map(move |at| Change { what, at, is_there: true }))
        .collect()
}

/// Learns something, and has it take effect. Returns everything that follows, change by change.
pub(crate) fn learn(
    book: &mut Book,
    node: Option<&NodeName>,
    cluster: &Cluster,
    change: &Change,
) -> Vec<Changes<Who>> {
    let Change { what, at, is_there } = *change;
    let direct = match what {
        What::Namespace => {
            let (name, labels) = cluster.namespaces.iter().nth(at).unwrap();
            book.set_namespace(name, is_there.then(|| labels.clone()))
        }
        What::Account => {
            let (name, labels) = cluster.accounts.iter().nth(at).unwrap();
            let labels = is_there.then(|| labels.clone());
            book.set_account(name.namespace.as_ref().unwrap(), name.name.as_str(), labels)
        }
        What::Pod => {
            let pod = is_there.then(|| endpoint(&cluster.pods[at], node));
            book.set_endpoint(&Who::Pod(at), pod)
        }
        What::Policy => {
            let policy = &cluster.policies[at];
            let (namespace, name) = (policy.metadata.namespace.clone(), policy.metadata.name.clone());
            let name = tartan_model::PolicyName { namespace, name };
            book.put_network_policy(&name, is_there.then(|| Arc::new(policy.clone())));
            return vec![book.settle()];
        }
        What::Object => {
            let object = &cluster.objects[at];
            book.put(object.kind(), &object.name(), is_there.then(|| Arc::new(object.clone())));
            let PolicyObject::HostEndpoint(host) = object else { return vec![book.settle()] };
            let is_local = node.is_none_or(|node| node.as_str() == host.spec.node.as_str());
            let endpoint = host_endpoint(&host.spec, &host.metadata.labels, &[], is_local);
            book.set_endpoint(&Who::Host(at), is_there.then_some(endpoint))
        }
        What::ServiceMesh => {
            book.set_service_mesh(is_there);
            return vec![book.settle()];
        }
        What::Pools => {
            let nodes: Vec<IpAddr> = cluster.nodes.values().flatten().copied().collect();
            book.set_pools(if is_there { &cluster.pools } else { &[] }, &nodes)
        }
    };
    vec![direct, book.settle()]
}

/// A cluster without what host endpoints say before the node itself is reached, as the reference leaves that out.
pub(crate) fn without_early_stages(mut cluster: Cluster) -> Cluster {
    cluster.objects.retain(|object| match object {
        PolicyObject::GlobalNetworkPolicy(policy) => !policy.spec.do_not_track && !policy.spec.pre_dnat,
        _ => true,
    });
    cluster
}

/// What is asked of the rules about a flow.
pub(crate) fn asked(flow: &Flow) -> explain::Flow {
    let Flow { from, to, protocol, port, client_port } = *flow;
    explain::Flow { client: from, server: to, protocol, port, client_port }
}

/// The rules of a node that has learned a whole cluster.
pub(crate) fn whole(cluster: &Cluster, node: Option<&NodeName>) -> Book {
    let mut book = Book::default();
    for change in changes_of(cluster) {
        learn(&mut book, node, cluster, &change);
    }
    book
}
