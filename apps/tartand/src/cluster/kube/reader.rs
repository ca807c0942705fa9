//! Converts watch events into updates for the agent and tasks for the writer. Runs on the Kubernetes client's thread.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Instant;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tartan_decide::{ServiceUpdate, Update};
use tartan_model::{Cidr, NodeId, ObjectName};
use tartan_objects::apiserver::{
    AddressBlock, ConditionStatus, IpamBlock, KubeNode, KubeStatus, NodeEndpoints, NodeState,
};
use tartan_objects::object::{Object, ObjectKey, ObjectKind, PolicyObjectKind};
use tartan_services::{EndpointSlice, Service};
use tartan_store_kube::{Event, KubeClient, Pause, RawValue, Resource};
use tracing::{info, warn};

use crate::cluster::kube::api_servers::ApiServers;
use crate::cluster::kube::backends::Backends;
use crate::cluster::kube::change_feed::{Follower, Record};
use crate::cluster::kube::connection::Connection;
use crate::cluster::kube::load_balancer::Feed;
use crate::cluster::kube::migration::{AttachedPod, Sharing, UnmigratedNodes, UnmigratedPods};
use crate::cluster::kube::nodes::{AddressSources, Nodes, StateOutcome};
use crate::cluster::kube::notices::Notice;
use crate::cluster::kube::object::{ReadObject, Subject, read_object};
use crate::cluster::kube::remote_pods::{self, RemotePods};
use crate::cluster::kube::resources::Group;
use crate::cluster::kube::twins::GroupMerger;
use crate::cluster::kube::unreadable::Unreadable;
use crate::cluster::kube::writer::{Follow, Write};
use crate::cluster::kube::{acceptance, may_use_pod_cidrs, resources};
use crate::cluster::{ClusterCommand, ClusterEvent, FeedStatus, KubeFindings};
use crate::node::Identity;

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
/// The name of the watch of EgressGateways, which is the first word of that kind.
const GATEWAYS: &str = "egressgateway";
/// A pseudo-watch that stays pending forever if another node has this node's ID, which blocks the initial sync.
const ID: &str = "the id of this node";
/// The names of the DNS Service in kubeadm and most distributions, in Kubespray, and in RKE2.
const DNS_SERVICES: [&str; 3] =
    ["kube-system/kube-dns", "kube-system/coredns", "kube-system/rke2-coredns-rke2-coredns"];

/// The state that all watches share.
pub(super) struct Reader {
    this: Weak<Mutex<Reader>>,
    name: String,
    /// The node labels from the agent's configuration.
    labels: BTreeMap<String, String>,
    connection: Arc<Connection>,
    writes: Sender<Write>,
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
    unmigrated: UnmigratedNodes,
    /// The value that was last sent to the writer.
    sharing: Option<Sharing>,
    /// True if a version of the network `default` enforces policies.
    has_policy: bool,
    remote_pods: RemotePods,
    change_feed: Follower,
    /// Pauses the watch of all NodeEndpoints while the agent follows the change feed.
    direct_watch: Pause,
    unmigrated_pods: UnmigratedPods,
    service_ranges: BTreeMap<String, Vec<Cidr>>,
    /// The addresses of each of the [`DNS_SERVICES`].
    resolvers: BTreeMap<String, Vec<IpAddr>>,
    node: Option<Box<KubeNode>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WithStatus {
    status: KubeStatus,
}

/// A handle to the [`Reader`], of which each watch holds a clone.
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
                complaints: Vec::new(),
                nodes: Nodes::new(identity.clone()),
                sources: AddressSources::default(),
                api_servers: ApiServers::default(),
                on_demand: BTreeSet::new(),
                load_balancers: Feed::default(),
                backends: Backends::default(),
                twins: GroupMerger::default(),
                unmigrated: UnmigratedNodes::default(),
                sharing: None,
                has_policy: false,
                remote_pods: RemotePods::default(),
                change_feed: Follower::default(),
                direct_watch: Pause::default(),
                unmigrated_pods: UnmigratedPods::default(),
                service_ranges: BTreeMap::new(),
                resolvers: BTreeMap::new(),
                node: None,
            })
        }))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Reader> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts all watches that every cluster needs.
    pub(super) fn follow_all(&self, client: &KubeClient) {
        let name = self.lock().name.clone();
        let mut follows = Vec::new();
        // Mark all watches as pending before starting any, so that the initial sync cannot end early.
        let mut add = |part: &'static str, follow: Follow| {
            self.lock().pending.insert(part);
            follows.push(follow);
        };
        let own_node = resources::nodes().with_field("metadata.name", &name);
        add(NODE, self.follow(NODE, own_node, Reader::take_node));
        add(STATES, self.follow(STATES, resources::node_states(), Reader::take_state));
        let own_endpoints = resources::node_endpoints().with_field("metadata.name", &name);
        add(OWN_ENDPOINTS, self.follow(OWN_ENDPOINTS, own_endpoints, Reader::take_own_endpoints));
        add(BLOCKS, self.follow(BLOCKS, resources::address_blocks(), Reader::take_block));
        add(API_SERVERS, self.follow(API_SERVERS, resources::api_servers(), Reader::take_api_servers));
        add(DNS_SERVICE, self.follow(DNS_SERVICE, resources::system_services(), Reader::take_dns_service));
        add(UNMIGRATED, self.follow(UNMIGRATED, resources::unmigrated_nodes(), Reader::take_unmigrated));
        add(
            SERVICE_RANGES,
            self.follow(SERVICE_RANGES, resources::service_ranges(), Reader::take_service_ranges),
        );
        add(NETWORKS, self.follow(NETWORKS, resources::cluster_networks(), Reader::take_network));
        for kind in ObjectKind::ALL.into_iter().filter(|kind| *kind != ObjectKind::ClusterNetwork) {
            let Some(resource) = resources::of_kind(kind, &name) else { continue };
            add(kind.words().first().copied().unwrap_or_default(), self.follow_objects(kind, resource));
        }
        // Skip Services: only a service mesh needs them, and only policies that refer to them need their endpoints.
        for kind in PolicyObjectKind::ALL.into_iter().filter(|kind| *kind != PolicyObjectKind::Service) {
            // A kind can have one watch per API group. The watches are named by the kind's singular and plural.
            let groups =
                resources::of_policies(kind).into_iter().zip(ObjectKind::from(kind).words().iter().copied());
            for ((group, resource), part) in groups {
                add(part, self.follow_policies(kind, part, group, resource));
            }
        }
        follows.into_iter().for_each(|follow| follow(client));
        self.follow_definitions(client);
    }

    /// Watches CRDs and Calico's APIService, to notice when kinds appear or disappear. The agent also works if this
    /// fails, as it does with the permissions of an earlier manifest.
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
            status.condition("Available").is_some_and(|available| available.status == ConditionStatus::False)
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

    /// Returns a function that starts a watch, which parses each object as `T` and passes it to `take`.
    fn follow<T: DeserializeOwned + Send + 'static>(
        &self,
        part: &'static str,
        resource: Resource,
        take: fn(&mut Reader, &str, Option<T>),
    ) -> Follow {
        let reader = self.clone();
        let report = move |event| reader.lock().take_parsed(part, event, take);
        Box::new(move |client| client.watch(resource, parse::<T>, report))
    }

    /// Returns a function that starts a watch of all NodeEndpoints. The watch ends at its first event after the last use.
    fn follow_remote_pods(&self, pause: Pause) -> Follow {
        let reader = self.clone();
        let report = move |event| reader.lock().take_remote_event(event);
        let resource = resources::node_endpoints().paused_by(pause);
        Box::new(move |client| client.watch(resource, parse::<NodeEndpoints>, report))
    }

    /// Returns a function that starts a watch of the change feed. The watch ends after that of all NodeEndpoints.
    fn follow_change_feed(&self) -> Follow {
        let reader = self.clone();
        let read = |object: &RawValue| parse(object).ok().as_ref().and_then(Record::read);
        let report = move |event| {
            let (mut reader, now) = (reader.lock(), Instant::now());
            if !reader.remote_pods.is_watching() {
                reader.change_feed.forget_config_map();
                reader.on_demand.remove(CHANGE_FEED);
                return false;
            }
            match event {
                Event::Put(_, record) => reader.change_feed.note_config_map(record, now),
                Event::Deleted(_) => reader.change_feed.forget_config_map(),
                // The feed is optional, and the RBAC rules of earlier releases forbid this watch.
                Event::Failed(why) => reader.change_feed.note_failure(Some(why)),
                Event::Synced => reader.change_feed.note_failure(None),
                Event::Lost(_) | Event::Progress(_) | Event::Listed => {}
            }
            reader.apply_change_feed(now);
            reader.connection.is_open()
        };
        Box::new(move |client| client.watch(resources::change_feed(), read, report))
    }

    /// Returns a function that starts a watch of all Pods. The watch ends when the last node has migrated.
    fn follow_unmigrated_pods(&self) -> Follow {
        let reader = self.clone();
        let read = |object: &RawValue| AttachedPod::read(serde_json::from_str(object.get()).ok()?);
        let report = move |event| {
            let mut reader = reader.lock();
            if !reader.unmigrated.is_migrating() {
                reader.unmigrated_pods = UnmigratedPods::default();
                reader.on_demand.remove(UNMIGRATED_PODS);
                reader.end_list(UNMIGRATED_PODS);
                return false;
            }
            reader.take(UNMIGRATED_PODS, event, |reader, name, pod: Option<Option<AttachedPod>>| {
                let updates = reader
                    .unmigrated_pods
                    .take(name, pod.flatten(), |node| reader.nodes.unmigrated_peers(node));
                reader.update(updates);
            })
        };
        Box::new(move |client| client.watch(resources::pods(), read, report))
    }

    /// Returns a function that starts a watch of a kind that users write.
    fn follow_objects(&self, kind: ObjectKind, resource: Resource) -> Follow {
        let reader = self.clone();
        let part = kind.words().first().copied().unwrap_or_default();
        let read = move |object: &RawValue| read_object(kind, object);
        let take = move |reader: &mut Reader, name: &str, object| reader.take_object(kind, name, object);
        let report = move |event| reader.lock().take(part, event, take);
        Box::new(move |client| client.watch(resource, read, report))
    }

    /// Returns a function that starts a watch of a policy kind in one API group.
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
            Event::Failed(why) if part == CALICO_BLOCKS && self.unmigrated.has_calico() => {
                self.connection.set_failure(part, Some(why));
            }
            // The RBAC rules of earlier releases forbid these watches. Continue without them.
            Event::Failed(why)
                if [SERVICE_RANGES, CALICO_BLOCKS, GATEWAYS].contains(&part) && why.contains("forbidden") =>
            {
                if self.pending.contains(part) {
                    warn!("{part} are not checked; apply the current manifest: {why}");
                }
                self.end_list(part);
            }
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
        let (used, unused_objects) = self.unreadable.split();
        let is_complete = used.is_empty();
        self.report(ClusterEvent::Unreadable(used));
        let unavailable_api = self.unavailable_api.clone();
        self.report(ClusterEvent::Findings(KubeFindings { unused_objects, unavailable_api }));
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

    fn update(&self, updates: impl IntoIterator<Item = Update>) {
        for update in updates {
            let is_policy = match &update {
                Update::Policy(..) => true,
                Update::PolicyObject(kind, ..) => *kind != PolicyObjectKind::Service,
                _ => false,
            };
            if is_policy && self.is_synced {
                self.report(ClusterEvent::PolicyUpdate(update));
            } else {
                self.report(ClusterEvent::Update(update));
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
                    self.remote_pods.set_own_labels(&self.name, labels.clone(), Instant::now());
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
                updates.iter().for_each(|update| self.load_balancers.take_update(update));
                self.update(updates);
                self.refresh_unmigrated(name);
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
        if self.remote_pods.stop(now) {
            let updates = self.nodes.forget_endpoints();
            self.update(updates);
            self.change_feed.start_over();
            self.change_feed.forget_config_map();
            self.on_demand.remove(ENDPOINTS);
            self.end_list(ENDPOINTS);
            return false;
        }
        let is_listed = self.remote_pods.is_listed();
        match &event {
            Event::Put(name, object) => self.change_feed.note_direct(name, object.is_ok(), is_listed, now),
            Event::Deleted(name) => self.change_feed.note_direct(name, true, is_listed, now),
            Event::Synced => {
                self.remote_pods.finish_list().into_iter().for_each(|change| self.report(change))
            }
            Event::Progress(_) if self.nodes.take_needs_list() => {
                self.change_feed.start_over();
                self.direct_watch.end(None, self.nodes.publishers());
            }
            Event::Progress(version) => {
                if self.change_feed.begin(*version, now) {
                    info!("following the change feed");
                    self.direct_watch.begin();
                }
                self.apply_change_feed(now);
            }
            Event::Lost(_) | Event::Failed(_) | Event::Listed => {}
        }
        self.take_parsed(ENDPOINTS, event, Reader::take_remote_endpoints)
    }

    /// Applies the change feed's new changes, or resumes the watch of all NodeEndpoints if the feed cannot be used.
    fn apply_change_feed(&mut self, now: Instant) {
        if let Some(version) = self.change_feed.end_if_unusable(now) {
            info!("watching all NodeEndpoints instead of the change feed");
            self.direct_watch.end(Some(version), self.nodes.publishers());
        }
        for change in self.change_feed.take_changes() {
            if change.name != self.name {
                let updates = self.nodes.take_change(change);
                self.update(updates);
            }
        }
    }

    pub(super) fn change_feed_status(&self) -> FeedStatus {
        self.change_feed.status(self.nodes.count(), Instant::now())
    }

    fn take_remote_endpoints(&mut self, name: &str, endpoints: Option<NodeEndpoints>) {
        if name != self.name {
            let updates = self.nodes.take_endpoints(name, endpoints);
            self.update(updates);
        }
    }

    /// Keeps the pods of other nodes up to date for a command. Returns true once all of them have been reported.
    pub(super) fn request_remote_pods(&mut self) -> bool {
        self.remote_pods.request(Instant::now());
        self.watch_remote_pods();
        self.remote_pods.is_listed()
    }

    /// Starts the watch of other nodes' pods if it is needed and not running.
    fn watch_remote_pods(&mut self) {
        if !self.remote_pods.start(Instant::now()) {
            return;
        }
        let pause = Pause::default();
        self.direct_watch = pause.clone();
        self.follow_on_demand(ENDPOINTS, |reader| reader.follow_remote_pods(pause));
        self.follow_on_demand(CHANGE_FEED, SharedReader::follow_change_feed);
        // The initial sync does not need the feed.
        self.pending.remove(CHANGE_FEED);
    }

    fn take_own_endpoints(&mut self, _: &str, endpoints: Option<NodeEndpoints>) {
        if let Some(version) = endpoints.as_ref().and_then(|it| it.metadata.resource_version.parse().ok()) {
            self.change_feed.note_own_change(version, Instant::now());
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
        let Some(reader) = self.this.upgrade().map(SharedReader) else { return };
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
        let labels = if name == self.name { None } else { node.as_ref().map(|node| node.labels().clone()) };
        self.update(name.parse().map(|name| Update::UnmigratedNode(name, labels)));
        self.unmigrated.take_node(name, node);
        self.refresh_unmigrated(name);
        self.note_sharing();
    }

    fn take_calico_block(&mut self, name: &str, block: Option<IpamBlock>) {
        for node in self.unmigrated.take_block(name, block.as_ref()) {
            self.refresh_unmigrated(&node);
        }
        let is_mirror =
            block.as_ref().is_some_and(|block| block.is_mirror() && block.node() == Some(&self.name));
        if !is_mirror || block.as_ref().is_some_and(|block| !block.is_full()) {
            self.write(Write::CheckMirror(name.into()));
        }
        let foreign = if is_mirror { None } else { block };
        let foreign = foreign.map(|block| (block.cidr(), block.node().and_then(|node| node.parse().ok())));
        self.update([Update::CalicoBlock(name.into(), foreign)]);
    }

    /// Represents a Node as the previous network describes it, for as long as it has no NodeState.
    fn refresh_unmigrated(&mut self, name: &str) {
        let has_agent = self.nodes.has_agent(name);
        let peers = if has_agent { Vec::new() } else { self.unmigrated.peers(name) };
        let old = self.nodes.unmigrated_peers(name);
        let mut updates = self.nodes.take_unmigrated(name, &peers);
        updates.extend(self.unmigrated_pods.move_node(name, &old, &self.nodes.unmigrated_peers(name)));
        if !has_agent && let Some(key) = ObjectKey::new(ObjectKind::Node, name) {
            let bgp = self.unmigrated.get(name).and_then(KubeNode::calico_node);
            updates.push(Update::Object(key, bgp.map(Object::Node).map(Arc::new)));
        }
        updates.iter().for_each(|update| self.load_balancers.take_update(update));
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

    /// Makes the writer describe this node to the previous network during a migration. If the network enforces policies, also
    /// starts watching the Pods of that network's nodes.
    fn note_sharing(&mut self) {
        let sharing = self.unmigrated.sharing();
        if sharing != self.sharing {
            self.sharing = sharing;
            self.write(Write::Sharing(sharing));
        }
        if self.has_policy && self.unmigrated.is_migrating() {
            self.follow_on_demand(UNMIGRATED_PODS, SharedReader::follow_unmigrated_pods);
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
        // Consider both the written and the last accepted version, because either may come into force.
        let versions = proposal.iter().flat_map(|proposal| {
            proposal.written.iter().chain(proposal.last_accepted.iter().map(|accepted| &accepted.network))
        });
        let versions: Vec<_> = versions.filter_map(|network| network.resolve().ok()).collect();
        // Never give Services addresses from the network's pools. IPPools replace these only while IPPools exist.
        self.load_balancers
            .take_network(name, versions.iter().flat_map(|network| network.ranges()).collect());
        let has_services = versions.iter().any(|network| network.services);
        self.api_servers.set_network(name, has_services);
        if has_services {
            self.follow_services();
        }
        if versions.iter().any(|network| network.service_mesh) {
            self.follow_services_of_mesh();
        }
        if let Some(network) = versions.last().filter(|network| may_use_pod_cidrs(&network.name)) {
            self.has_policy = versions.iter().any(|network| network.policy);
            self.write(Write::IgnorePodCidrs(network.ignore_pod_cidrs));
            for node in self.unmigrated.take_network(network.clone()) {
                self.refresh_unmigrated(&node);
            }
            self.note_sharing();
        }
        // Block the initial sync if a network has no valid version, because a starting agent would shut down its pods.
        // A newly created network other than `default` has no pods yet, so it does not block.
        let edited = proposal.as_ref().filter(|proposal| proposal.generation != 1 || name == "default");
        let complaint = edited.and_then(|proposal| proposal.written.as_ref().err());
        let blocks = complaint.filter(|_| versions.is_empty() && !self.is_synced).map(String::as_str);
        let has_changed = self.unreadable.note(ObjectKind::ClusterNetwork, name, blocks)
            | self.unreadable.set_uses_bgp(name, versions.iter().any(|network| network.bgp.is_some()));
        let needs_pods = proposal.as_ref().is_some_and(|it| remote_pods::are_needed(it, &versions));
        self.remote_pods.set_network(name, needs_pods, Instant::now());
        self.watch_remote_pods();
        let change = name.parse().ok().map(|name| ClusterEvent::ProposedNetwork(name, proposal));
        // Before the initial sync, the agent enforces no policies and accepts no change anyway.
        let change = if self.is_synced { change.and_then(|it| self.remote_pods.pass(it)) } else { change };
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
        // Ordinary users write Pods and policies, so errors in those must not block the initial sync.
        let has_changed = is_admin_only(kind) && self.unreadable.note(kind, name, complaint.as_deref());
        if matches!(&update, Some(Update::Object(_, Some(object))) if announces_services(object)) {
            self.follow_services();
        }
        let deletion = || ObjectKey::new(kind, name).filter(|_| complaint.is_none()).map(Update::deleted);
        let update = update.or_else(deletion);
        update.iter().for_each(|update| self.load_balancers.take_update(update));
        if let (ObjectKind::EgressGateway, Some(Update::Object(_, object))) = (kind, &update) {
            self.remote_pods.set_gateway(name, object.as_deref(), Instant::now());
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

fn parse<T: DeserializeOwned>(object: &RawValue) -> Result<T, String> {
    serde_json::from_str(object.get()).map_err(|error| error.to_string())
}

/// Returns true if only cluster administrators write objects of this kind.
fn is_admin_only(kind: ObjectKind) -> bool {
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

    /// Returns the reader of the agent on node `n1`, and the channel of tasks for its writer.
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
