//! Turns events of watches into updates for the agent and tasks for the writer. Runs on the client's thread.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tartan_decide::Update;
use tartan_model::{Cidr, NodeId, ObjectName, Vni};
use tartan_objects::apiserver::{AddressBlock, KubeNode, KubeStatus, NodeEndpoints, NodeState, Truth};
use tartan_objects::object::{Object, ObjectKey, ObjectKind, PolicyObjectKind};
use tartan_store_kube::{Event, KubeClient, RawValue, Resource};
use tracing::warn;

use crate::cluster::kube::backends::Backends;
use crate::cluster::kube::connection::Connection;
use crate::cluster::kube::load_balancer::Feed;
use crate::cluster::kube::nodes::{AddressSources, Nodes, StateOutcome};
use crate::cluster::kube::notices::Notice;
use crate::cluster::kube::object::{ReadObject, Subject, read_object};
use crate::cluster::kube::resources::Group;
use crate::cluster::kube::services::{LocalServices, Service, ServiceEndpoints};
use crate::cluster::kube::twins::Twins;
use crate::cluster::kube::unmigrated_pods::{AttachedPod, UnmigratedPods};
use crate::cluster::kube::unreadable::Unreadable;
use crate::cluster::kube::writer::{Follow, Write};
use crate::cluster::kube::{acceptance, flannel, is_of_cluster, resources};
use crate::cluster::{ClusterCommand, ClusterEvent, KubeFindings};
use crate::node::Identity;

/// Names of watches in [`Connection`], beside those of the kinds that people write.
const NODE: &str = "the Node of this machine";
const NETWORKS: &str = "ClusterNetworks";
const STATES: &str = "NodeStates";
const ENDPOINTS: &str = "NodeEndpoints";
const BLOCKS: &str = "AddressBlocks";
const FLANNEL: &str = "Nodes of flannel";
const UNMIGRATED_PODS: &str = "Pods of nodes that have not migrated";
const CALICO_BLOCKS: &str = "BlockAffinities";
const SERVICE_RANGES: &str = "ServiceCIDRs";
const API_SERVERS: &str = "endpoints of the API server";
const SERVICES: &str = "Services";
const SERVICE_ENDPOINTS: &str = "endpoints of Services";
const MESH_SERVICES: &str = "Services of the mesh";
/// Pending for ever if another node has this node's id: the agent must not sync then.
const ID: &str = "the id of this node";

/// The state that all watches share.
pub(super) struct Reader {
    this: Weak<Mutex<Reader>>,
    name: String,
    /// The labels that the node's configuration gives it.
    labels: BTreeMap<String, String>,
    connection: Arc<Connection>,
    writes: Sender<Write>,
    /// Watches whose first list is not complete.
    pending: BTreeSet<&'static str>,
    /// The initial sync is complete.
    is_synced: bool,
    /// Objects that are not understood, and why. Their last understood version stays in force.
    unreadable: Unreadable,
    /// The APIService of Calico's API server, while that is down.
    unavailable_api: Option<String>,
    /// Notices about objects. Which agents write them is known only after the initial sync.
    words: Vec<(Subject, String)>,
    nodes: Nodes,
    sources: AddressSources,
    /// Every API server since the start. One that stops takes its address back, and is to be reached when it starts again.
    api_servers: BTreeSet<SocketAddr>,
    /// Watches that only some clusters need, as far as they have begun: a cluster may have very many Services.
    late: BTreeSet<&'static str>,
    services: LocalServices,
    load_balancers: Feed,
    backends: Backends,
    twins: Twins,
    /// The VXLAN identifier of the network `default`, which nodes of flannel share.
    vni: Option<Vni>,
    /// The same, while there are nodes of flannel.
    flannel: Option<Vni>,
    /// True if a version of the network `default` enforces policies.
    has_policy: bool,
    unmigrated_pods: UnmigratedPods,
    /// The ranges of each ServiceCIDR.
    service_ranges: BTreeMap<String, Vec<Cidr>>,
    node: Option<Box<KubeNode>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WithStatus {
    status: KubeStatus,
}

/// A reader that the watches share.
#[derive(Clone)]
pub(super) struct SharedReader(Arc<Mutex<Reader>>);

impl SharedReader {
    pub(super) fn new(
        identity: &Identity,
        labels: BTreeMap<String, String>,
        connection: Arc<Connection>,
        writes: Sender<Write>,
    ) -> SharedReader {
        SharedReader(Arc::new_cyclic(|this| {
            Mutex::new(Reader {
                this: this.clone(),
                name: identity.name.to_string(),
                labels,
                connection,
                writes,
                pending: BTreeSet::new(),
                is_synced: false,
                unreadable: Unreadable::default(),
                unavailable_api: None,
                words: Vec::new(),
                nodes: Nodes::new(identity.clone()),
                sources: AddressSources::default(),
                api_servers: BTreeSet::new(),
                late: BTreeSet::new(),
                services: LocalServices::default(),
                load_balancers: Feed::default(),
                backends: Backends::default(),
                twins: Twins::default(),
                vni: None,
                flannel: None,
                has_policy: false,
                unmigrated_pods: UnmigratedPods::default(),
                service_ranges: BTreeMap::new(),
                node: None,
            })
        }))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Reader> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Follows everything that the agent has to know.
    pub(super) fn follow_all(&self, client: &KubeClient) {
        let name = self.lock().name.clone();
        let mut follows = Vec::new();
        // All are pending before the first watch begins, so that the sync cannot end early.
        let mut add = |part: &'static str, follow: Follow| {
            self.lock().pending.insert(part);
            follows.push(follow);
        };
        let own_node = resources::nodes().with_field("metadata.name", &name);
        add(NODE, self.follow(NODE, own_node, Reader::take_node));
        add(STATES, self.follow(STATES, resources::node_states(), Reader::take_state));
        add(ENDPOINTS, self.follow(ENDPOINTS, resources::node_endpoints(), Reader::take_endpoints));
        add(BLOCKS, self.follow(BLOCKS, resources::address_blocks(), Reader::take_block));
        add(API_SERVERS, self.follow(API_SERVERS, resources::api_servers(), Reader::take_api_servers));
        add(FLANNEL, self.follow(FLANNEL, resources::nodes_without_agent(), Reader::take_flannel));
        add(
            SERVICE_RANGES,
            self.follow(SERVICE_RANGES, resources::service_ranges(), Reader::take_service_ranges),
        );
        add(NETWORKS, self.follow(NETWORKS, resources::cluster_networks(), Reader::take_network));
        for kind in ObjectKind::ALL.into_iter().filter(|kind| *kind != ObjectKind::ClusterNetwork) {
            let Some(resource) = resources::of_kind(kind, &name) else { continue };
            add(kind.words().first().copied().unwrap_or_default(), self.follow_objects(kind, resource));
        }
        // Policies need what is behind Services only if they name some, and Services themselves only in a service mesh.
        for kind in PolicyObjectKind::ALL.into_iter().filter(|kind| *kind != PolicyObjectKind::Service) {
            // The groups are called by the word for one object, and by that for many.
            let groups =
                resources::of_policies(kind).into_iter().zip(ObjectKind::from(kind).words().iter().copied());
            for ((group, resource), part) in groups {
                add(part, self.follow_policies(kind, part, group, resource));
            }
        }
        follows.into_iter().for_each(|follow| follow(client));
        self.follow_definitions(client);
    }

    /// Follows which kinds the API server has. The agent works without that, as under the rights of an earlier manifest.
    fn follow_definitions(&self, client: &KubeClient) {
        let connection = self.lock().connection.clone();
        let report = move |event: Event<()>| {
            if let Event::Failed(why) = event {
                warn!("cannot watch CRDs, so detecting a new CRD may take five minutes: {why}");
            }
            connection.is_open()
        };
        client.watch_definitions(resources::definitions(), |_| (), report);
        let is_down = |object: &RawValue| {
            let status = serde_json::from_str::<WithStatus>(object.get()).unwrap_or_default().status;
            status.condition("Available").is_some_and(|available| available.status == Truth::False)
        };
        let reader = self.clone();
        client.watch_definitions(resources::calico_api_service(), is_down, move |event| {
            let mut reader = reader.lock();
            match event {
                Event::Put(name, is_down) => reader.unavailable_api = is_down.then_some(name),
                Event::Deleted(_) => reader.unavailable_api = None,
                _ => {}
            }
            reader.report_sync_state();
            reader.connection.is_open()
        });
    }

    /// Follows objects of one type.
    fn follow<T: DeserializeOwned + Send + 'static>(
        &self,
        part: &'static str,
        resource: Resource,
        take: fn(&mut Reader, &str, Option<T>),
    ) -> Follow {
        let reader = self.clone();
        let read = |object: &RawValue| serde_json::from_str::<T>(object.get()).map_err(|it| it.to_string());
        let report = move |event| {
            reader.lock().take(part, event, |reader, name, object: Option<Result<T, String>>| match object {
                Some(Ok(object)) => take(reader, name, Some(object)),
                // A newer release may have written it. The last understood version stays in force.
                Some(Err(why)) => warn!("{part}: {name} is invalid or unsupported: {why}"),
                None => take(reader, name, None),
            })
        };
        Box::new(move |client| client.watch(resource, read, report))
    }

    /// Follows all Pods until the last node has migrated.
    fn follow_unmigrated_pods(&self) -> Follow {
        let reader = self.clone();
        let read = |object: &RawValue| AttachedPod::read(serde_json::from_str(object.get()).ok()?);
        let report = move |event| {
            let mut reader = reader.lock();
            if !reader.nodes.has_flannel() {
                reader.unmigrated_pods = UnmigratedPods::default();
                reader.late.remove(UNMIGRATED_PODS);
                reader.end_list(UNMIGRATED_PODS);
                return false;
            }
            reader.take(UNMIGRATED_PODS, event, |reader, name, pod: Option<Option<AttachedPod>>| {
                let updates =
                    reader.unmigrated_pods.take(name, pod.flatten(), |node| reader.nodes.flannel_peers(node));
                reader.update(updates);
            })
        };
        Box::new(move |client| client.watch(resources::pods(), read, report))
    }

    /// Follows objects that people write.
    fn follow_objects(&self, kind: ObjectKind, resource: Resource) -> Follow {
        let reader = self.clone();
        let part = kind.words().first().copied().unwrap_or_default();
        let read = move |object: &RawValue| read_object(kind, object);
        let take = move |reader: &mut Reader, name: &str, object| reader.take_object(kind, name, object);
        let report = move |event| reader.lock().take(part, event, take);
        Box::new(move |client| client.watch(resource, read, report))
    }

    /// Follows objects of policies that a group has.
    fn follow_policies(
        &self,
        kind: PolicyObjectKind,
        part: &'static str,
        group: Group,
        resource: Resource,
    ) -> Follow {
        let reader = self.clone();
        let read = move |object: &RawValue| read_object(ObjectKind::Policy(kind), object);
        let take = move |reader: &mut Reader, name: &str, object| {
            reader.take_policies(kind, group, name, object);
        };
        let report = move |event| reader.lock().take(part, event, take);
        Box::new(move |client| client.watch(resource, read, report))
    }
}

impl Reader {
    /// The ids of all nodes, each with the name of its Node.
    pub(super) fn node_ids(&self) -> Vec<(String, NodeId)> {
        self.nodes.ids()
    }

    /// Returns true if this agent is one of the few that write about the object with this uid.
    pub(super) fn speaks_about(&self, uid: &str) -> bool {
        self.nodes.speaks_about(uid)
    }

    /// Takes in an event of a part; returns whether the agent still listens.
    fn take<T>(
        &mut self,
        part: &'static str,
        event: Event<T>,
        take: impl FnOnce(&mut Reader, &str, Option<T>),
    ) -> bool {
        match event {
            Event::Put(name, object) => take(self, &name, Some(object)),
            Event::Deleted(name) => take(self, &name, None),
            Event::Lost(name) => self.restore(part, &name),
            // Agents keep working with the permissions of an earlier release.
            Event::Failed(why)
                if [SERVICE_RANGES, CALICO_BLOCKS].contains(&part) && why.contains("forbidden") =>
            {
                if self.pending.contains(part) {
                    warn!("{part} are not checked; apply the current manifest: {why}");
                }
                self.end_list(part);
            }
            Event::Failed(why) => self.connection.note(part, Some(why)),
            Event::Synced if part == NODE && self.node.is_none() => self.miss_node(),
            Event::Synced => self.end_list(part),
        }
        if self.is_synced && self.pending.is_empty() {
            let start = self.load_balancers.flush(&self.name, self.nodes.count(), &self.connection);
            start.into_iter().for_each(|start| self.write(Write::Follow(start)));
        }
        self.connection.is_open()
    }

    /// Has an object written again that was deleted with the definition of its kind: by its node, or by any if it is a network.
    fn restore(&self, part: &'static str, name: &str) {
        match part {
            STATES if name == self.name => self.write(Write::State(None)),
            ENDPOINTS if name == self.name => self.write(Write::Endpoints(None)),
            BLOCKS => {
                if let Some(claim) = self.nodes.own_claim(name) {
                    self.write(Write::Command(ClusterCommand::ClaimBlock(claim)));
                }
            }
            NETWORKS => {
                self.write(Write::LostNetwork(name.into()));
            }
            _ => {}
        }
    }

    fn end_list(&mut self, part: &'static str) {
        self.connection.note(part, None);
        if self.pending.remove(part) {
            self.report_sync_state();
        }
    }

    /// Reports the initial sync once all lists are complete and every object that a network depends on is understood.
    fn report_sync_state(&mut self) {
        if !self.pending.is_empty() {
            return;
        }
        let (used, unused_objects) = self.unreadable.split();
        let is_complete = used.is_empty();
        self.report(ClusterEvent::Unreadable(used));
        let unavailable_api = self.unavailable_api.clone();
        self.report(ClusterEvent::Findings(KubeFindings { unused_objects, unavailable_api }));
        if is_complete && !std::mem::replace(&mut self.is_synced, true) {
            self.write(Write::Synced);
            self.connection.confirm();
            self.report(ClusterEvent::Synced);
            self.pass_words_on();
        }
    }

    fn pass_words_on(&mut self) {
        if self.is_synced {
            for (subject, complaint) in std::mem::take(&mut self.words) {
                if self.nodes.speaks_about(&subject.uid) {
                    self.write(Write::Word(Notice::Complaint(subject, complaint)));
                }
            }
        }
    }

    fn report(&self, event: ClusterEvent) {
        self.connection.report(event);
    }

    fn update(&self, updates: impl IntoIterator<Item = Update>) {
        updates.into_iter().for_each(|update| self.report(ClusterEvent::Update(update)));
    }

    fn write(&self, write: Write) {
        // Nobody receives it only if the agent is stopping.
        let _ = self.writes.send(write);
    }

    fn miss_node(&self) {
        let name = &self.name;
        let why =
            format!("there is no Node {name}; set node_name to the name that `kubectl get nodes` shows");
        self.connection.note(NODE, Some(why));
    }

    fn take_node(&mut self, _: &str, node: Option<KubeNode>) {
        match &node {
            None => self.miss_node(),
            Some(node) => {
                let old = self.node.as_ref();
                if old.is_none_or(|old| old.labels() != node.labels()) {
                    let mut labels = self.labels.clone();
                    // The Node's labels win over those of the configuration.
                    labels.extend(node.labels().clone());
                    self.update([Update::OwnLabels(labels)]);
                }
                self.update([Update::PodCidrs(node.pod_cidrs())]);
                self.report(ClusterEvent::RuntimeError(node.network_error().map(str::to_owned)));
            }
        }
        self.node = node.map(Box::new);
        self.write(Write::Node(self.node.clone()));
        if self.node.is_some() {
            self.end_list(NODE);
        }
    }

    fn take_state(&mut self, name: &str, state: Option<NodeState>) {
        if name == self.name {
            self.write(Write::State(state.clone().map(Box::new)));
        }
        match self.nodes.take_state(name, state) {
            StateOutcome::Updates(mut updates) => {
                // Then the writer reports which ranges this node has; its NodeState follows later and says what was.
                if self.is_synced && name == self.name {
                    updates.retain(|update| !matches!(update, Update::Block(..)));
                }
                updates.iter().for_each(|update| self.load_balancers.take_update(update));
                self.update(updates);
            }
            StateOutcome::Former => {}
            StateOutcome::IdTaken => {
                self.pending.insert(ID);
                self.report(ClusterEvent::NameLost(format!(
                    "node {name} already uses this node's id: this machine is a clone of that node"
                )));
            }
        }
        self.note_sources();
    }

    fn take_endpoints(&mut self, name: &str, endpoints: Option<NodeEndpoints>) {
        if name != self.name {
            let updates = self.nodes.take_endpoints(name, endpoints);
            return self.update(updates);
        }
        // The agent compares its pods with what an earlier agent published.
        if let Some(endpoints) = endpoints.clone().filter(|_| !self.is_synced) {
            let id = self.nodes.this();
            let published = endpoints.published().into_iter();
            self.update(published.map(|(key, published)| Update::Endpoint(id, key, Some(published))));
        }
        self.write(Write::Endpoints(endpoints));
    }

    fn take_block(&mut self, name: &str, block: Option<AddressBlock>) {
        let (update, former) = self.nodes.take_block(name, block);
        self.update(update);
        if let Some(former) = former {
            self.write(Write::Adopt(Box::new(former)));
        }
        self.note_sources();
    }

    /// Begins to follow objects that only some clusters need. The initial sync waits for them; otherwise a restart would withdraw
    /// routes of Services for a moment, and what policies say of them.
    fn follow_late(&mut self, part: &'static str, follow: impl FnOnce(&SharedReader) -> Follow) {
        let Some(reader) = self.this.upgrade().map(SharedReader) else { return };
        if self.late.insert(part) {
            self.pending.insert(part);
            self.write(Write::Follow(follow(&reader)));
        }
    }

    fn follow_services(&mut self) {
        self.follow_late(SERVICES, |reader| {
            reader.follow(SERVICES, resources::services(), Reader::take_service)
        });
        self.follow_service_endpoints();
    }

    fn follow_service_endpoints(&mut self) {
        self.follow_late(SERVICE_ENDPOINTS, |reader| {
            reader.follow(SERVICE_ENDPOINTS, resources::service_endpoints(), Reader::take_service_endpoints)
        });
    }

    /// Waypoints are called by the addresses of Services, and policies of a mesh may be about one.
    fn follow_services_of_mesh(&mut self) {
        self.follow_late(MESH_SERVICES, |reader| {
            let kind = PolicyObjectKind::Service;
            reader.follow_policies(kind, MESH_SERVICES, Group::New, resources::services())
        });
    }

    fn take_service(&mut self, name: &str, service: Option<Service>) {
        self.load_balancers.take_service(name, service.as_ref());
        let announced = self.services.take_service(name, service.as_ref());
        self.update(announced.map(Update::Services));
    }

    fn take_service_endpoints(&mut self, name: &str, endpoints: Option<ServiceEndpoints>) {
        let announced = self.services.take_endpoints(name, endpoints.as_ref(), &self.name);
        let backends = self.backends.take(name, endpoints.as_ref());
        self.update(announced.map(Update::Services).into_iter().chain(backends));
    }

    /// Nodes leave the way to API servers open: packets to the Service arrive at these addresses.
    fn take_api_servers(&mut self, _: &str, endpoints: Option<ServiceEndpoints>) {
        let before = self.api_servers.len();
        let found = endpoints.iter().flat_map(ServiceEndpoints::backends);
        self.api_servers.extend(found.filter_map(|it| Some(SocketAddr::new(it.address, it.port?))));
        if self.api_servers.len() > before {
            self.update([Update::StoreServers(self.api_servers.clone())]);
        }
    }

    fn take_flannel(&mut self, name: &str, node: Option<KubeNode>) {
        let old = self.nodes.flannel_peers(name).to_vec();
        let updates = self.nodes.take_flannel(name, node.as_ref().map(flannel::peers).unwrap_or_default());
        updates.iter().for_each(|update| self.load_balancers.take_update(update));
        self.update(updates);
        self.update(self.unmigrated_pods.move_node(name, &old, self.nodes.flannel_peers(name)));
        self.note_flannel();
        let labels = node.filter(|_| name != self.name).map(|node| node.labels().clone());
        if labels.is_some() {
            self.follow_late(CALICO_BLOCKS, |reader| {
                reader.follow(CALICO_BLOCKS, resources::block_affinities(), Reader::take_calico_block)
            });
        }
        self.update(name.parse().map(|name| Update::UnmigratedNode(name, labels)));
    }

    fn take_calico_block(&mut self, name: &str, affinity: Option<Value>) {
        let text = |pointer: &str| affinity.as_ref()?.pointer(pointer)?.as_str();
        let block = || Some((text("/spec/cidr")?.parse().ok()?, text("/spec/node")?.parse().ok()?));
        self.update([Update::CalicoBlock(name.into(), block())]);
    }

    fn take_service_ranges(&mut self, name: &str, object: Option<Value>) {
        match object.and_then(|object| Vec::deserialize(object.pointer("/spec/cidrs")?).ok()) {
            Some(ranges) => self.service_ranges.insert(name.into(), ranges),
            None => self.service_ranges.remove(name),
        };
        self.update([Update::ServiceRanges(self.service_ranges.values().flatten().copied().collect())]);
    }

    /// Has the writer publish this node for flannel while there are nodes of flannel.
    fn note_flannel(&mut self) {
        let vni = self.vni.filter(|_| self.nodes.has_flannel());
        if vni != self.flannel {
            self.flannel = vni;
            self.write(Write::Flannel(vni));
        }
        if self.has_policy && self.nodes.has_flannel() {
            self.follow_late(UNMIGRATED_PODS, SharedReader::follow_unmigrated_pods);
        }
    }

    fn note_sources(&mut self) {
        let sources = self.nodes.address_sources();
        if sources != self.sources {
            self.sources = sources;
            self.write(Write::Sources(sources));
        }
    }

    fn take_network(&mut self, name: &str, object: Option<Value>) {
        let proposal = object.as_ref().map(acceptance::proposal);
        self.write(Write::Network(name.into(), object));
        // Either version may come into force.
        let versions = proposal.iter().flat_map(|proposal| {
            proposal.written.iter().chain(proposal.last_accepted.iter().map(|accepted| &accepted.network))
        });
        let versions: Vec<_> = versions.filter_map(|network| network.resolve().ok()).collect();
        // IPPools replace the pools of a network with BGP, but only while there are some.
        self.load_balancers
            .take_network(name, versions.iter().flat_map(|network| network.ranges()).collect());
        if versions.iter().any(|network| network.service_mesh) {
            self.follow_services_of_mesh();
        }
        if let Some(network) = versions.last().filter(|network| is_of_cluster(&network.name)) {
            self.has_policy = versions.iter().any(|network| network.policy);
            self.vni = Some(network.vxlan.vni);
            self.note_flannel();
        }
        // Without any version of their network, an agent that starts would shut pods down. A first version has no pods.
        let edited = proposal.as_ref().filter(|proposal| proposal.generation != 1 || name == "default");
        let complaint = edited.and_then(|proposal| proposal.written.as_ref().err());
        let blocks = complaint.filter(|_| versions.is_empty() && !self.is_synced).map(String::as_str);
        let has_changed = self.unreadable.note(ObjectKind::ClusterNetwork, name, blocks)
            | self.unreadable.note_fabric(name, versions.iter().any(|network| network.bgp.is_some()));
        if let Ok(name) = name.parse() {
            self.report(ClusterEvent::ProposedNetwork(name, proposal));
        }
        if has_changed {
            self.report_sync_state();
        }
    }

    fn take_object(&mut self, kind: ObjectKind, name: &str, read: Option<ReadObject>) {
        let ReadObject { update, complaint, subject, addresses } = read.unwrap_or_default();
        if let (ObjectKind::Pod, Ok(pod)) = (kind, name.parse()) {
            self.update([Update::RunningPod(pod, addresses)]);
        }
        if let Some(why) = &complaint {
            warn!("{kind} {name} is invalid or unsupported: {why}");
        }
        // Ordinary users write pods and policies, and must not be able to stop the sync of nodes.
        let has_changed =
            is_of_administrators(kind) && self.unreadable.note(kind, name, complaint.as_deref());
        if matches!(&update, Some(Update::Object(_, Some(object))) if announces_services(object)) {
            self.follow_services();
        }
        let deletion = || ObjectKey::new(kind, name).filter(|_| complaint.is_none()).map(Update::deleted);
        let update = update.or_else(deletion);
        update.iter().for_each(|update| self.load_balancers.take_update(update));
        match (update, name.parse()) {
            (Some(Update::Object(_, object)), Ok(name)) if kind == ObjectKind::IpPool => {
                let pool = match object.as_deref() {
                    Some(Object::IpPool(pool)) => Some(pool.clone()),
                    _ => None,
                };
                self.report(ClusterEvent::ProposedPool(name, pool));
            }
            (update, _) => self.update(update),
        }
        self.words.extend(subject.zip(complaint));
        self.pass_words_on();
        if has_changed {
            self.report_sync_state();
        }
    }

    /// Takes in what a group has of an object of policies. Of one that is not understood at all the last version stays in force.
    fn take_policies(&mut self, kind: PolicyObjectKind, group: Group, name: &str, read: Option<ReadObject>) {
        let Ok(name) = name.parse::<ObjectName>() else { return };
        let ReadObject { update, complaint, subject, .. } = read.unwrap_or_default();
        if let Some(why) = &complaint {
            warn!("{} {name} is invalid or unsupported: {why}", ObjectKind::Policy(kind));
        }
        let updates = match update {
            Some(Update::PolicyObject(_, _, object)) => self.twins.take(group, kind, &name, object),
            _ if complaint.is_none() => self.twins.take(group, kind, &name, None),
            _ => Vec::new(),
        };
        for update in updates {
            self.load_balancers.take_update(&update);
            let backends = match &update {
                Update::PolicyObject(_, _, Some(object)) => self.backends.note_object(object),
                _ => Vec::new(),
            };
            self.update(backends.into_iter().chain([update]));
        }
        if self.backends.are_needed() {
            self.follow_service_endpoints();
        }
        self.words.extend(subject.zip(complaint));
        self.pass_words_on();
    }
}

/// Whether objects of a kind are written only by those who run the cluster.
fn is_of_administrators(kind: ObjectKind) -> bool {
    !matches!(
        kind,
        ObjectKind::NetworkPolicy | ObjectKind::Namespace | ObjectKind::Pod | ObjectKind::ServiceAccount
    )
}

/// Returns true for a BGPConfiguration with Service ranges to announce, and for an IPPool for load balancers.
fn announces_services(object: &Object) -> bool {
    match object {
        Object::BgpConfiguration(configuration) => configuration.spec.service_ranges().next().is_some(),
        Object::IpPool(pool) => pool.spec.load_balancer_range().is_some(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use serde_json::json;

    use super::*;
    use crate::cluster::EventSink;
    use crate::machine::Fingerprint;

    const ID: NodeId = NodeId::from_bytes([1; 16]);

    /// What the agent of the node `n1` reads, and the tasks for its writer.
    fn reader(events: EventSink) -> (SharedReader, Receiver<Write>) {
        let (name, machine) = ("n1".parse().unwrap(), Fingerprint::default());
        let identity = Identity { id: ID, name, machine, is_original: true };
        let (writes, tasks) = channel();
        (SharedReader::new(&identity, BTreeMap::new(), Arc::new(Connection::new(events)), writes), tasks)
    }

    #[test]
    fn services_are_followed_once_a_network_has_a_mesh() {
        let (reader, tasks) = reader(EventSink::new(|_| true));
        let followed = |has_mesh: bool| {
            let spec = format!(r#"{{"preset":"canal","serviceMesh":{has_mesh}}}"#);
            let text = format!(r#"{{"metadata":{{"name":"default"}},"spec":{spec}}}"#);
            reader.lock().take_network("default", serde_json::from_str(&text).unwrap());
            tasks.try_iter().filter(|task| matches!(task, Write::Follow(_))).count()
        };
        assert_eq!([false, true, true].map(followed), [0, 1, 0]);
        assert!(reader.lock().pending.contains(MESH_SERVICES), "the initial sync waits for them");
    }

    /// The writer may have taken a range again before the watch reports that it had released it.
    #[test]
    fn ranges_of_this_node_are_read_before_the_initial_sync_only() {
        let (report, events) = channel();
        let (reader, _tasks) = reader(EventSink::new(move |event| report.send(event).is_ok()));
        let blocks = |name: &str, id: NodeId, ranges: &[&str]| {
            let state = json!({
                "apiVersion": "tartan.dev/v1alpha1",
                "kind": "NodeState",
                "metadata": {"name": name},
                "spec": {"node": {"id": id, "name": name, "addresses": [], "mtu": 1500}, "podCIDRs": ranges},
            });
            reader.lock().take_state(name, Some(serde_json::from_value(state).unwrap()));
            let is_block = |event: &ClusterEvent| matches!(event, ClusterEvent::Update(Update::Block(..)));
            events.try_iter().filter(is_block).count()
        };
        assert_eq!(blocks("n1", ID, &["10.244.1.0/24"]), 1);
        reader.lock().is_synced = true;
        assert_eq!(blocks("n1", ID, &[]), 0);
        assert_eq!(blocks("n2", NodeId::from_bytes([2; 16]), &["10.244.2.0/24"]), 1);
    }
}
