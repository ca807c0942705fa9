//! Converts watch events into updates for the agent and tasks for the writer. Runs on the Kubernetes client's thread.

mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tartan_decide::{ServiceUpdate, Update};
use tartan_model::{Cidr, NodeId, ObjectName};
use tartan_objects::apiserver::{AddressBlock, IpamBlock, KubeNode, NodeEndpoints, NodeState};
use tartan_objects::istio::is_waypoint;
use tartan_objects::istio::routes::RouteKind;
use tartan_objects::network::Network;
use tartan_objects::object::{Object, ObjectKey, ObjectKind, PolicyObjectKind};
use tartan_services::{EndpointSlice, Service};
use tartan_store_kube::Event;
use tracing::warn;

use crate::cluster::kube::api_servers::ApiServers;
use crate::cluster::kube::backends::Backends;
use crate::cluster::kube::connection::Connection;
use crate::cluster::kube::load_balancer::Feed;
use crate::cluster::kube::migration::AttachedPod;
use crate::cluster::kube::mirror::Mirror;
use crate::cluster::kube::nodes::{AddressSources, Nodes, StateOutcome};
use crate::cluster::kube::notices::Notice;
use crate::cluster::kube::object::{ReadObject, Subject};
use crate::cluster::kube::remote_pod_watch::{FeedEvent, RemotePodWatch};
use crate::cluster::kube::resources::Group;
use crate::cluster::kube::twins::GroupMerger;
use crate::cluster::kube::unreadable::{Unreadable, UnreadableObjects};
use crate::cluster::kube::writer::{Follow, Write};
use crate::cluster::kube::{acceptance, may_use_pod_cidrs, migration, remote_pods, resources};
use crate::cluster::{ClusterCommand, ClusterEvent, FeedStatus, KubeFindings};
use crate::node::Identity;
pub(super) use watches::SharedReader;

/// The names of the watches in [`Connection`] and in logs. Watches of user-written kinds use the kind's name instead.
const NODE: &str = "the Node of this machine";
const NETWORKS: &str = "ClusterNetworks";
const STATES: &str = "NodeStates";
const OWN_ENDPOINTS: &str = "the NodeEndpoints of this node";
const ENDPOINTS: &str = "NodeEndpoints";
const CHANGE_FEED: &str = "the change feed";
const BLOCKS: &str = "AddressBlocks";
const UNMIGRATED: &str = "Nodes that have not migrated";
const UNMIGRATED_PODS: &str = "Pods of nodes that have not migrated";
const CALICO_BLOCKS: &str = "IPAMBlocks";
const DNS_SERVICE: &str = "the DNS Service";
const SERVICE_RANGES: &str = "ServiceCIDRs";
const API_SERVERS: &str = "endpoints of the API server";
const SERVICES: &str = "Services";
const SERVICE_ENDPOINTS: &str = "endpoints of Services";
const MESH_SERVICES: &str = "Services of the mesh";
/// A pseudo-watch that stays pending forever if another node has this node's ID, which blocks the initial sync.
const ID: &str = "the id of this node";
/// The names of the DNS Service in kubeadm and most distributions, in Kubespray, and in RKE2.
const DNS_SERVICES: [&str; 3] =
    ["kube-system/kube-dns", "kube-system/coredns", "kube-system/rke2-coredns-rke2-coredns"];

/// Returns the name of the watch of this node's Pods.
pub(super) fn own_pods() -> &'static str {
    ObjectKind::Pod.words().first().copied().unwrap_or_default()
}

/// Returns true for the watches whose objects change whenever pods start or end.
pub(super) fn changes_often(part: &str) -> bool {
    [NODE, STATES, OWN_ENDPOINTS, ENDPOINTS, SERVICE_ENDPOINTS, UNMIGRATED, own_pods()].contains(&part)
}

/// The state that all watches share.
pub(super) struct Reader {
    this: Weak<Mutex<Reader>>,
    name: String,
    /// The node labels from the agent's configuration.
    labels: BTreeMap<String, String>,
    connection: Arc<Connection>,
    writes: Sender<Write>,
    mirror: Mirror,
    /// The watches whose initial list is not complete.
    pending: BTreeSet<&'static str>,
    is_synced: bool,
    /// The objects that cannot be parsed, with their errors. Their last valid version stays in force.
    unreadable: Unreadable,
    /// The name of the APIService of Calico's API server, while that server is down.
    unavailable_api: Option<String>,
    /// Policy errors that wait to be posted as Events. Which agents post them is known only after the initial sync.
    complaints: Vec<(Subject, String)>,
    nodes: Nodes,
    sources: AddressSources,
    pub(super) api_servers: ApiServers,
    /// The watches that were started on demand. They are off by default, as a cluster may have very many Services.
    on_demand: BTreeSet<&'static str>,
    load_balancers: Feed,
    backends: Backends,
    twins: GroupMerger,
    migration: migration::Watch,
    remote_pods: RemotePodWatch,
    service_ranges: BTreeMap<String, Vec<Cidr>>,
    /// The addresses of each of the [`DNS_SERVICES`].
    resolvers: BTreeMap<String, Vec<IpAddr>>,
    node: Option<Box<KubeNode>>,
}

impl Reader {
    fn new(
        this: Weak<Mutex<Reader>>,
        identity: &Identity,
        labels: BTreeMap<String, String>,
        connection: Arc<Connection>,
        writes: Sender<Write>,
        mirror: Mirror,
    ) -> Reader {
        Reader {
            this,
            name: identity.name.to_string(),
            labels,
            connection,
            writes,
            mirror,
            pending: BTreeSet::new(),
            is_synced: false,
            unreadable: Unreadable::default(),
            unavailable_api: None,
            complaints: Vec::new(),
            nodes: Nodes::new(identity.clone()),
            sources: AddressSources::default(),
            api_servers: ApiServers::default(),
            on_demand: BTreeSet::new(),
            load_balancers: Feed::default(),
            backends: Backends::default(),
            twins: GroupMerger::default(),
            migration: migration::Watch::new(identity.name.to_string()),
            remote_pods: RemotePodWatch::new(identity.name.to_string()),
            service_ranges: BTreeMap::new(),
            resolvers: BTreeMap::new(),
            node: None,
        }
    }

    /// Returns each node's name and ID.
    pub(super) fn node_ids(&self) -> Vec<(String, NodeId)> {
        self.nodes.ids()
    }

    /// Returns true if this agent is one of the few that write Events and conditions for the object with this UID.
    pub(super) fn is_reporter_for(&self, uid: &str) -> bool {
        self.nodes.is_reporter_for(uid)
    }

    /// Handles an event of the watch named `part`. Returns false if the agent has stopped.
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
            Event::Failed(why) => self.connection.set_failure(part, Some(why)),
            Event::Synced if part == NODE && self.node.is_none() => self.report_missing_node(),
            Event::Synced => self.end_list(part),
            Event::Progress(_) | Event::Listed => {}
        }
        self.flush_load_balancers();
        self.connection.is_open()
    }

    pub(super) fn set_infrastructure(&mut self, addresses: tartan_services::Infrastructure) {
        self.load_balancers.take_infrastructure(addresses);
        self.flush_load_balancers();
    }

    fn flush_load_balancers(&mut self) {
        if self.is_synced && self.pending.is_empty() {
            let start = self.load_balancers.flush(&self.name, self.nodes.count(), &self.connection);
            start.into_iter().for_each(|start| self.write(Write::Follow(start)));
        }
    }

    fn take_parsed<T>(
        &mut self,
        part: &'static str,
        event: Event<Result<T, String>>,
        take: fn(&mut Reader, &str, Option<T>),
    ) -> bool {
        self.take(part, event, |reader, name, object| match object.transpose() {
            Ok(object) => take(reader, name, object),
            // A newer release may have written the object. Its last valid version stays in force.
            Err(why) => warn!("{part}: {name} is invalid or unsupported: {why}"),
        })
    }

    /// Makes the writer recreate an object that was deleted together with its CRD. Each node recreates its own objects,
    /// and any node recreates a ClusterNetwork.
    fn restore(&self, part: &'static str, name: &str) {
        match part {
            STATES if name == self.name => self.write(Write::State(None)),
            OWN_ENDPOINTS if name == self.name => self.write(Write::Endpoints(None)),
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
        self.connection.set_failure(part, None);
        if self.pending.remove(part) {
            let parts = [SERVICES, SERVICE_ENDPOINTS];
            if parts.contains(&part)
                && parts.iter().all(|it| self.on_demand.contains(it) && !self.pending.contains(it))
            {
                self.update([Update::Services(ServiceUpdate::Listed)]);
            }
            self.report_sync_state();
        }
    }

    /// Reports the initial sync once all lists are complete and every object that a network depends on is valid.
    fn report_sync_state(&mut self) {
        if !self.pending.is_empty() {
            return;
        }
        let UnreadableObjects { used, unused: unused_objects, policies } = self.unreadable.split();
        let is_complete = used.is_empty();
        self.report(ClusterEvent::Unreadable(used));
        let unavailable_api = self.unavailable_api.clone();
        self.report(ClusterEvent::Findings(KubeFindings {
            unused_objects,
            unreadable_policies: policies,
            unavailable_api,
        }));
        if is_complete && !std::mem::replace(&mut self.is_synced, true) {
            self.write(Write::Synced);
            self.connection.confirm();
            self.report(ClusterEvent::Synced);
            self.flush_complaints();
        }
    }

    fn flush_complaints(&mut self) {
        if self.is_synced {
            for (subject, complaint) in std::mem::take(&mut self.complaints) {
                if self.nodes.is_reporter_for(&subject.uid) {
                    self.write(Write::Notice(Notice::InvalidPolicy(subject, complaint)));
                }
            }
        }
    }

    fn report(&self, event: ClusterEvent) {
        self.connection.report(event);
    }

    fn update(&mut self, updates: impl IntoIterator<Item = Update>) {
        for update in updates {
            if has_waypoint(&update) {
                self.follow_routes();
            }
            let (kind, exists) = match &update {
                Update::Policy(_, policy) => (ObjectKind::NetworkPolicy, policy.is_some()),
                Update::PolicyObject(kind, _, object) if *kind != PolicyObjectKind::Service => {
                    (ObjectKind::Policy(*kind), object.is_some())
                }
                _ => {
                    self.report(ClusterEvent::Update(update));
                    continue;
                }
            };
            if exists && kind.is_network_policy() {
                self.remote_pods.demand.note_policy();
                self.watch_remote_pods();
            }
            if !self.is_synced {
                self.report(ClusterEvent::Update(update));
            } else if let Some(event) = self.remote_pods.demand.pass(ClusterEvent::PolicyUpdate(update)) {
                self.report(event);
            }
        }
    }

    fn write(&self, write: Write) {
        // Sending fails only if the agent is stopping.
        let _ = self.writes.send(write);
    }

    fn report_missing_node(&self) {
        let name = &self.name;
        let why =
            format!("there is no Node {name}; set node_name to the name that `kubectl get nodes` shows");
        self.connection.set_failure(NODE, Some(why));
    }

    fn take_node(&mut self, _: &str, node: Option<KubeNode>) {
        match &node {
            None => self.report_missing_node(),
            Some(node) => {
                let old = self.node.as_ref();
                if old.is_none_or(|old| old.labels() != node.labels()) {
                    let mut labels = self.labels.clone();
                    // The Node's labels override the labels from the configuration.
                    labels.extend(node.labels().clone());
                    self.remote_pods.demand.set_own_labels(&self.name, labels.clone(), Instant::now());
                    self.watch_remote_pods();
                    self.update([Update::OwnLabels(labels)]);
                }
                self.update([Update::PodCidrs(node.pod_cidrs())]);
                self.report(ClusterEvent::RuntimeError(node.network_error().map(str::to_owned)));
            }
        }
        let is_draining = node.as_ref().is_none_or(KubeNode::is_draining);
        if self.node.as_ref().is_none_or(|old| old.is_draining() != is_draining) {
            self.update([Update::Services(ServiceUpdate::Draining(is_draining))]);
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
                // After the initial sync the writer reports this node's ranges, because the NodeState lags behind.
                if self.is_synced && name == self.name {
                    updates.retain(|update| !matches!(update, Update::Block(..)));
                }
                updates.extend(self.migration.refresh(name, &mut self.nodes));
                self.update_nodes(updates);
            }
            StateOutcome::PreviousId => {}
            StateOutcome::IdTaken => {
                self.pending.insert(ID);
                self.report(ClusterEvent::NameLost(format!(
                    "node {name} already uses this node's id: this machine is a clone of that node"
                )));
            }
        }
        self.note_sources();
    }

    /// Handles an event of the watch of all NodeEndpoints. Returns false if the watch must end.
    fn take_remote_event(&mut self, event: Event<Result<NodeEndpoints, String>>) -> bool {
        let now = Instant::now();
        if let Some(updates) = self.remote_pods.stop(&mut self.nodes, now) {
            self.update(updates);
            self.on_demand.remove(ENDPOINTS);
            self.end_list(ENDPOINTS);
            return false;
        }
        for event in self.remote_pods.note_event(&event, &mut self.nodes, now) {
            self.report(event);
        }
        self.take_parsed(ENDPOINTS, event, |reader, name, endpoints| {
            let updates = reader.remote_pods.take_endpoints(name, endpoints, &mut reader.nodes);
            reader.update(updates);
        })
    }

    /// Handles an event of the watch of the change feed. Returns false if the watch must end.
    fn take_feed_event(&mut self, event: FeedEvent) -> bool {
        let Some(updates) = self.remote_pods.take_feed_event(event, &mut self.nodes, Instant::now()) else {
            self.on_demand.remove(CHANGE_FEED);
            return false;
        };
        self.update(updates);
        self.connection.is_open()
    }

    pub(super) fn change_feed_status(&self) -> FeedStatus {
        self.remote_pods.feed_status(&self.nodes, Instant::now())
    }

    /// Keeps the pods of other nodes up to date for a command. Returns true once all of them have been reported.
    pub(super) fn request_remote_pods(&mut self) -> bool {
        self.remote_pods.demand.request(Instant::now());
        self.watch_remote_pods();
        self.remote_pods.demand.is_listed()
    }

    /// Starts the watch of other nodes' pods if it is needed and not running.
    fn watch_remote_pods(&mut self) {
        let Some(pause) = self.remote_pods.start(Instant::now()) else { return };
        self.follow_on_demand(ENDPOINTS, |reader| reader.follow_remote_pods(pause));
        self.follow_on_demand(CHANGE_FEED, SharedReader::follow_change_feed);
        // The initial sync does not need the feed.
        self.pending.remove(CHANGE_FEED);
    }

    fn take_own_endpoints(&mut self, _: &str, endpoints: Option<NodeEndpoints>) {
        if let Some(endpoints) = &endpoints {
            self.remote_pods.note_own_endpoints(endpoints, Instant::now());
        }
        // During the initial sync, report what the previous agent published, for comparison with the current pods.
        if let Some(endpoints) = endpoints.clone().filter(|_| !self.is_synced) {
            let id = self.nodes.own_id();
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

    /// Starts a watch that only some clusters need, unless it is running. The initial sync waits for it. Otherwise a
    /// restart would briefly withdraw the routes to Services, and the policy rules that refer to them.
    fn follow_on_demand(&mut self, part: &'static str, follow: impl FnOnce(&SharedReader) -> Follow) {
        let Some(reader) = self.this.upgrade() else { return };
        let reader = SharedReader { reader, mirror: self.mirror.clone() };
        if self.on_demand.insert(part) {
            self.pending.insert(part);
            self.write(Write::Follow(follow(&reader)));
        }
    }

    fn follow_services(&mut self) {
        self.follow_on_demand(SERVICES, |reader| {
            reader.follow(SERVICES, resources::services(), Reader::take_service)
        });
        self.follow_service_endpoints();
    }

    fn follow_service_endpoints(&mut self) {
        self.follow_on_demand(SERVICE_ENDPOINTS, |reader| {
            reader.follow(SERVICE_ENDPOINTS, resources::service_endpoints(), Reader::take_service_endpoints)
        });
    }

    /// Watches Services for the service mesh. Clients connect to waypoint proxies by Service address, and mesh policies
    /// can target a Service.
    fn follow_services_of_mesh(&mut self) {
        self.follow_on_demand(MESH_SERVICES, |reader| {
            let kind = PolicyObjectKind::Service;
            reader.follow_policies(kind, MESH_SERVICES, Group::Api, resources::services())
        });
    }

    /// Watches everything that decides where a waypoint forwards to.
    fn follow_routes(&mut self) {
        self.follow_services_of_mesh();
        for (kind, _, _, plural) in RouteKind::ALL {
            self.follow_on_demand(plural, |reader| reader.follow_routes(kind, plural));
        }
        let backends = self.backends.note_waypoint();
        self.update(backends);
        self.follow_service_endpoints();
    }

    fn take_service(&mut self, name: &str, service: Option<Service>) {
        self.load_balancers.take_service(name, service.as_ref());
        self.update(
            name.parse().map(|name| Update::Services(ServiceUpdate::Service(name, service.map(Arc::new)))),
        );
    }

    fn take_service_endpoints(&mut self, name: &str, endpoints: Option<EndpointSlice>) {
        let endpoints = endpoints.map(Arc::new);
        let backends = self.backends.take(name, endpoints.clone());
        self.update(
            backends.into_iter().chain([Update::Services(ServiceUpdate::Slice(name.into(), endpoints))]),
        );
    }

    /// Records the endpoints of the Service `kubernetes`. Host policies must allow traffic to them, because packets to
    /// the Service are translated to these addresses.
    fn take_api_servers(&mut self, _: &str, endpoints: Option<EndpointSlice>) {
        let servers = self.api_servers.take(endpoints.as_ref());
        self.update(servers.map(Update::StoreServers));
    }

    fn take_unmigrated(&mut self, name: &str, node: Option<KubeNode>) {
        if node.is_some() {
            self.follow_on_demand(CALICO_BLOCKS, |reader| {
                reader.follow(CALICO_BLOCKS, resources::ipam_blocks(), Reader::take_calico_block)
            });
        }
        let updates = self.migration.take_node(name, node, &mut self.nodes);
        self.update_migration(updates);
    }

    fn take_calico_block(&mut self, name: &str, block: Option<IpamBlock>) {
        let (updates, task) = self.migration.take_block(name, block, &mut self.nodes);
        self.update_nodes(updates);
        if let Some(task) = task {
            self.write(task);
        }
    }

    /// Handles an event of the watch of all Pods. Returns false once the last node has migrated.
    fn take_unmigrated_pod(&mut self, event: Event<Option<AttachedPod>>) -> bool {
        if !self.migration.is_migrating() {
            self.migration.forget_pods();
            self.on_demand.remove(UNMIGRATED_PODS);
            self.end_list(UNMIGRATED_PODS);
            return false;
        }
        self.take(UNMIGRATED_PODS, event, |reader, name, pod| {
            let updates = reader.migration.take_pod(name, pod.flatten(), &reader.nodes);
            reader.update(updates);
        })
    }

    /// Reports updates after which the migration may have begun or ended.
    fn update_migration(&mut self, updates: Vec<Update>) {
        self.update_nodes(updates);
        if let Some(task) = self.migration.changed_sharing() {
            self.write(task);
        }
        if self.migration.needs_pods() {
            self.follow_on_demand(UNMIGRATED_PODS, SharedReader::follow_unmigrated_pods);
        }
    }

    /// Reports updates of nodes, whose addresses no LoadBalancer Service may get.
    fn update_nodes(&mut self, updates: Vec<Update>) {
        for update in &updates {
            self.load_balancers.take_update(update);
        }
        self.update(updates);
    }

    fn take_dns_service(&mut self, name: &str, object: Option<Value>) {
        if !DNS_SERVICES.contains(&name) {
            return;
        }
        let spec = object
            .and_then(|object| tartan_objects::service::ServiceSpec::deserialize(object.get("spec")?).ok());
        self.resolvers.insert(name.into(), spec.map(|spec| spec.addresses).unwrap_or_default());
        self.update([Update::ClusterResolvers(self.resolvers.values().flatten().copied().collect())]);
    }

    fn take_service_ranges(&mut self, name: &str, object: Option<Value>) {
        match object.and_then(|object| Vec::deserialize(object.pointer("/spec/cidrs")?).ok()) {
            Some(ranges) => self.service_ranges.insert(name.into(), ranges),
            None => self.service_ranges.remove(name),
        };
        self.update([Update::ServiceRanges(self.service_ranges.values().flatten().copied().collect())]);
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
        // Consider both the written and the last accepted version, because either may come into force.
        let versions = proposal.iter().flat_map(|proposal| {
            proposal.written.iter().chain(proposal.last_accepted.iter().map(|accepted| &accepted.network))
        });
        let versions: Vec<_> = versions.filter_map(|network| network.resolve().ok()).collect();
        // Never give Services addresses from the network's pools. IPPools replace these only while IPPools exist.
        self.load_balancers
            .take_network(name, versions.iter().flat_map(|network| network.ranges()).collect());
        let backends =
            self.backends.note_pools(name, versions.last().into_iter().flat_map(Network::ranges).collect());
        self.update(backends);
        let has_services = versions.iter().any(|network| network.services);
        self.api_servers.set_network(name, has_services);
        if has_services {
            self.follow_services();
        }
        if versions.iter().any(|network| network.service_mesh) {
            self.follow_services_of_mesh();
        }
        if let Some(network) = versions.last().filter(|network| may_use_pod_cidrs(&network.name)) {
            self.write(Write::IgnorePodCidrs(network.ignore_pod_cidrs));
            let has_policy = versions.iter().any(Network::enforces_policies);
            let updates = self.migration.take_network(network.clone(), has_policy, &mut self.nodes);
            self.update_migration(updates);
        }
        // Block the initial sync if a network has no valid version, because a starting agent would shut down its pods.
        // A newly created network other than `default` has no pods yet, so it does not block.
        let edited = proposal.as_ref().filter(|proposal| proposal.generation != 1 || name == "default");
        let complaint = edited.and_then(|proposal| proposal.written.as_ref().err());
        let blocks = complaint.filter(|_| versions.is_empty() && !self.is_synced).map(String::as_str);
        let has_changed = self.unreadable.note(ObjectKind::ClusterNetwork, name, blocks)
            | self.unreadable.set_uses_bgp(name, versions.iter().any(|network| network.bgp.is_some()));
        let needs_pods = proposal.as_ref().is_some_and(|it| remote_pods::are_needed(it, &versions));
        let is_on_demand = versions.iter().any(|network| network.policy_on_demand);
        self.remote_pods.demand.set_on_demand(name, is_on_demand);
        self.remote_pods.demand.set_network(name, needs_pods, Instant::now());
        self.watch_remote_pods();
        let change = name.parse().ok().map(|name| ClusterEvent::ProposedNetwork(name, proposal));
        // Before the initial sync, the agent enforces no policies and accepts no change anyway.
        let change =
            if self.is_synced { change.and_then(|it| self.remote_pods.demand.pass(it)) } else { change };
        change.into_iter().for_each(|change| self.report(change));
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
        let has_changed = !is_workload(kind) && self.unreadable.note(kind, name, complaint.as_deref());
        if matches!(&update, Some(Update::Object(_, Some(object))) if announces_services(object)) {
            self.follow_services();
        }
        let deletion = || ObjectKey::new(kind, name).filter(|_| complaint.is_none()).map(Update::deleted);
        let update = update.or_else(deletion);
        update.iter().for_each(|update| self.load_balancers.take_update(update));
        if let (ObjectKind::EgressGateway, Some(Update::Object(_, object))) = (kind, &update) {
            self.remote_pods.demand.set_gateway(name, object.as_deref(), Instant::now());
            self.watch_remote_pods();
        }
        match (update, name.parse()) {
            (Some(Update::Object(_, object)), Ok(name)) if kind == ObjectKind::IpPool => {
                let pool = match object.as_deref() {
                    Some(Object::IpPool(pool)) => Some(pool.clone()),
                    _ => None,
                };
                self.report(ClusterEvent::ProposedPool(name, pool.map(Box::new)));
            }
            (update, _) => self.update(update),
        }
        self.complaints.extend(subject.zip(complaint));
        self.flush_complaints();
        if has_changed {
            self.report_sync_state();
        }
    }

    /// Handles a policy object from one API group, or its deletion. If it is invalid and has no fail-closed
    /// replacement, its last valid version stays in force.
    fn take_policies(&mut self, kind: PolicyObjectKind, group: Group, name: &str, read: Option<ReadObject>) {
        let Ok(name) = name.parse::<ObjectName>() else { return };
        let ReadObject { update, complaint, subject, .. } = read.unwrap_or_default();
        if let Some(why) = &complaint {
            warn!("{} {name} is invalid or unsupported: {why}", ObjectKind::Policy(kind));
        }
        // Istio reports the errors in its own objects.
        let is_reported = kind != PolicyObjectKind::AuthorizationPolicy;
        if is_reported && self.unreadable.note_policy(kind, group, &name, complaint.as_deref()) {
            self.report_sync_state();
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
        self.complaints.extend(subject.zip(complaint));
        self.flush_complaints();
    }
}

/// Returns true if the update reports a pod of an Istio waypoint.
fn has_waypoint(update: &Update) -> bool {
    match update {
        Update::Pod(_, Some(pod)) => is_waypoint(&pod.labels),
        Update::Endpoint(_, _, Some(endpoint)) => is_waypoint(&endpoint.labels),
        Update::Endpoints(_, all) => all.values().any(|endpoint| is_waypoint(&endpoint.labels)),
        _ => false,
    }
}

/// Returns true for the kinds that only describe pods. The API server validates them.
fn is_workload(kind: ObjectKind) -> bool {
    matches!(kind, ObjectKind::Namespace | ObjectKind::Pod | ObjectKind::ServiceAccount)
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

    /// Returns the reader of the agent on node `n1`, and the channel of tasks for its writer.
    fn reader(events: EventSink) -> (SharedReader, Receiver<Write>) {
        let (name, machine) = ("n1".parse().unwrap(), Fingerprint::default());
        let identity = Identity { id: ID, name, machine, is_original: true, is_renamed: false };
        let (writes, tasks) = channel();
        let mirror = Mirror::new(crate::cluster::SavedCopy::default(), events.clone(), true, false);
        (
            SharedReader::new(&identity, BTreeMap::new(), Arc::new(Connection::new(events)), writes, mirror),
            tasks,
        )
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
        // The first two watches are for remote pods.
        assert_eq!([false, true, true].map(followed), [2, 1, 0]);
        assert!(reader.lock().pending.contains(MESH_SERVICES), "the initial sync waits for them");
    }

    /// The watch lags: it may report that a range was released after the writer has claimed the range again.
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
