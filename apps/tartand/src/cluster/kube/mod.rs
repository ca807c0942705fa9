//! The Kubernetes backend. Agents share state in `tartan.dev` custom resources, and users write objects with kubectl.
//!
//! Watches run on the client's thread, and a second thread does the writes. While the API server is unreachable, the
//! agent keeps working with the last known state.

mod acceptance;
mod api_servers;
mod backends;
mod blocks;
mod change_feed;
mod connection;
mod degradations;
mod load_balancer;
mod members;
mod migration;
mod mirror;
mod networks;
mod nodes;
mod notices;
mod object;
mod own;
mod reader;
mod remote_pod_watch;
mod remote_pods;
mod resources;
mod twins;
mod unreadable;
mod writer;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::Value;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{Action, LeaveResult};
use tartan_model::{NetworkName, ObjectName, ProtocolNumber};
use tartan_objects::apiserver::{ID_LABEL, NodeState, read};
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};
use tartan_store_kube::{KubeClient, KubeConfig, KubeError};
use tracing::{error, warn};

use crate::cluster::entry::not_found;
use crate::cluster::{
    ClusterBackend, ClusterCommand, Degradations, Edit, EventSink, FeedStatus, IdentityTaken, IsRemembered,
    KnownNodes, Members, NodeHealth, RemoveNodeError, SavedCopy, Unconfirmed, Verdict,
};
use crate::node::Identity;
use crate::reply::{error_chain, failure};
pub(crate) use change_feed::run_change_feed;
use connection::Connection;
use members::Heartbeats;
use nodes::{Nodes, StateOutcome};
use notices::Notice;
use reader::SharedReader;
use tartan_decide::query::ServiceTargets;
use tartan_services::{Catalog, EndpointSlice, Service};
use twins::GroupMerger;
use writer::{Write, Writer};

/// Maximum time that a command waits for the list of other nodes' pods.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns true for the network that may use the Nodes' `podCIDRs`. Kubernetes supports only one pod network.
fn may_use_pod_cidrs(network: &NetworkName) -> bool {
    network.as_str() == "default"
}

/// The backend that keeps the cluster's state in the Kubernetes API.
pub struct KubeCluster {
    identity: Identity,
    client: KubeClient,
    reader: SharedReader,
    heartbeats: Heartbeats,
    writes: Sender<Write>,
    is_registered: bool,
}

impl KubeCluster {
    /// Starts the watches and the writer thread. An unreachable API server is not an error: the watches keep retrying.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, or with [`IdentityTaken`] if another node has this node's ID.
    pub fn start(
        identity: &Identity,
        config: &KubeConfig,
        labels: BTreeMap<String, String>,
        copy: SavedCopy,
        events: EventSink,
    ) -> anyhow::Result<Arc<KubeCluster>> {
        let client = KubeClient::open(config)?;
        let is_registered = match has_id(identity, &client) {
            Ok(true) => true,
            Ok(false) => return Err(IdentityTaken { id: identity.id }.into()),
            Err(error) => {
                warn!("waiting for the API server: {}", error_chain(&error));
                false
            }
        };
        let mirror = mirror::Mirror::new(copy, events.clone(), is_registered, !identity.is_original);
        let connection = Arc::new(Connection::new(events));
        let (writes, commands) = channel();
        let writer = Writer::new(identity.clone(), client.clone(), connection.clone(), mirror.is_in_use());
        let thread = thread::Builder::new().name("kube-write".into());
        thread.spawn(move || writer.run(&commands)).context("cannot start a thread")?;
        let reader = SharedReader::new(identity, labels, connection, writes.clone(), mirror);
        if let KubeConfig::InCluster { address_files } = config {
            reader.lock().api_servers.file = address_files.first().cloned();
        }
        reader.follow_all(&client);
        let heartbeats = Heartbeats::default();
        Ok(Arc::new(KubeCluster {
            identity: identity.clone(),
            client,
            reader,
            heartbeats,
            writes,
            is_registered,
        }))
    }

    /// Lists the policy objects of a kind. An object that exists in both of Calico's API groups is listed once.
    fn policies(&self, kind: PolicyObjectKind) -> Result<Vec<Object>, Failure> {
        let mut twins = GroupMerger::default();
        for (group, resource) in resources::of_policies(kind) {
            for object in self.client.list::<Value>(&resource).map_err(api_failure)? {
                if let Ok(Object::Policy(object)) = read(ObjectKind::Policy(kind), object) {
                    twins.take(group, kind, &object.name(), Some(Arc::new(object)));
                }
            }
        }
        Ok(twins.into_objects().map(|object| Object::Policy(Arc::unwrap_or_clone(object))).collect())
    }

    fn write(&self, write: Write) {
        if self.writes.send(write).is_err() {
            error!("the thread that writes to the Kubernetes API has ended");
        }
    }
}

impl ClusterBackend for KubeCluster {
    fn kind(&self) -> &'static str {
        "kubernetes"
    }

    fn reports_own_pods(&self) -> bool {
        true
    }

    fn send(&self, command: ClusterCommand) {
        self.write(Write::Command(command));
    }

    fn members(&self) -> Option<Members> {
        let nodes = self.reader.lock().node_ids();
        self.heartbeats.members(&self.client, nodes)
    }

    fn load_remote_pods(&self) -> Result<(), Failure> {
        let deadline = Instant::now() + LIST_TIMEOUT;
        while !self.reader.lock().request_remote_pods() {
            if !self.client.is_reachable() || Instant::now() >= deadline {
                let message =
                    "cannot list the pods of other nodes, because the API server does not answer; try again";
                return Err(failure(FailureCode::Store, message));
            }
            thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    fn change_feed(&self) -> Option<FeedStatus> {
        Some(self.reader.lock().change_feed_status())
    }

    fn degradations(&self, nodes: Option<&[tartan_model::NodeId]>) -> Option<Degradations> {
        let log = |error: &KubeError| {
            tracing::warn!("cannot read the Leases of degraded nodes: {}", error_chain(error))
        };
        degradations::read(&self.client, nodes).inspect_err(log).ok()
    }

    fn is_reachable(&self) -> bool {
        self.client.is_reachable()
    }

    fn cluster_id(&self, known: &str) -> Result<String, Failure> {
        let id = self.client.cluster_id().map_err(api_failure)?;
        Ok(id.unwrap_or_else(|| known.into()))
    }

    /// For Pods, returns only those on this node.
    fn get(&self, kind: ObjectKind, name: Option<&str>) -> Result<Vec<Object>, Failure> {
        let objects: Vec<Object> = match (kind, resources::of_kind(kind, self.identity.name.as_str())) {
            (ObjectKind::Policy(kind), _) => self.policies(kind)?,
            (_, Some(resource)) => {
                let found = self.client.list::<Value>(&resource).map_err(api_failure)?;
                found.into_iter().filter_map(|object| read(kind, object).ok()).collect()
            }
            (_, None) => {
                let states = self.client.list::<NodeState>(&resources::node_states()).map_err(api_failure)?;
                states.iter().filter_map(NodeState::calico_node).map(Object::Node).collect()
            }
        };
        let Some(name) = name else { return Ok(objects) };
        let named: Vec<Object> = objects.into_iter().filter(|object| object.name() == name).collect();
        if named.is_empty() { Err(not_found(kind, name)) } else { Ok(named) }
    }

    fn cluster_ips(&self, name: &ObjectName) -> Result<Vec<IpAddr>, Failure> {
        let services: Vec<Service> = self.client.list(&resources::services()).map_err(api_failure)?;
        let service = services.into_iter().find(|service| service.name == *name);
        Ok(service.map(|service| service.spec.addresses).unwrap_or_default())
    }

    /// Lists the Services on each call, because in most clusters the agent does not watch them.
    fn service_at(
        &self,
        address: IpAddr,
        protocol: ProtocolNumber,
        port: u16,
    ) -> Result<Option<ServiceTargets>, Failure> {
        let services: Vec<Service> = self.client.list(&resources::services()).map_err(api_failure)?;
        let find = |service: &Service| {
            service
                .spec
                .ports
                .iter()
                .find(|it| (it.protocol.number(), it.port) == (protocol.0, port))
                .cloned()
        };
        let called = services.into_iter().filter(|service| service.addresses().contains(&address));
        // Several Services can share an address with different ports. Prefer the one that has this port.
        let Some(service) = called.min_by_key(|service| find(service).is_none()) else { return Ok(None) };
        let Some(own) = find(&service) else {
            let asked = if protocol.has_ports() { format!(" port {port}") } else { String::new() };
            let message = format!(
                "{address} belongs to Service {}, which has no {protocol}{asked}; it has {}",
                service.name,
                service.port_list()
            );
            return Err(failure(FailureCode::Invalid, message));
        };
        let slices: Vec<EndpointSlice> = self
            .client
            .list(&resources::service_endpoints().in_namespace(service.namespace()))
            .map_err(api_failure)?;
        let (mut catalog, family) = (Catalog::default(), tartan_model::Family::of(address));
        for (number, slice) in slices.into_iter().enumerate() {
            catalog.set_slice(&number.to_string(), Some(Arc::new(slice)));
        }
        let ready = tartan_services::targets(&catalog, &service, &own, family).into_iter();
        Ok(Some(ServiceTargets {
            service: service.name.to_string(),
            endpoints: ready
                .filter(|it| it.endpoint.readiness == tartan_services::Readiness::Ready)
                .map(|it| it.address)
                .collect(),
            reason: tartan_services::why_unserved(&catalog, &service, &own, family),
            entry: None,
            doubt: None,
        }))
    }

    fn write(&self, edits: Vec<Edit>, _: IsRemembered<'_>) -> Result<Vec<Option<Action>>, Failure> {
        let advice = match edits.first() {
            None => return Ok(Vec::new()),
            Some(Edit::Put(object)) => {
                format!("apply {} {} there: kubectl apply -f FILE", object.kind(), object.name())
            }
            Some(Edit::Delete(key)) => {
                let word = key.kind.words().first().copied().unwrap_or_default();
                format!("delete {} {} there: kubectl delete {word} NAME", key.kind, key.name)
            }
        };
        Err(use_kubectl(&advice))
    }

    fn wait_for_all(&self) -> Result<Unconfirmed, Failure> {
        Err(use_kubectl(
            "waiting for other nodes is not supported; check their state: kubectl get nodestates",
        ))
    }

    fn remove_node(&self, node: &str, _: KnownNodes) -> Result<LeaveResult, RemoveNodeError> {
        let Identity { id, name, .. } = &self.identity;
        if node == name.as_str() || node == id.to_string() {
            return Err(RemoveNodeError::LocalNode);
        }
        let advice =
            format!("if the machine of {node} is gone, delete its Node there: kubectl delete node {node}");
        Err(RemoveNodeError::Refused(use_kubectl(&advice)))
    }

    fn servers(&self) -> Vec<String> {
        vec![self.client.server().into()]
    }

    fn is_registered(&self) -> bool {
        self.is_registered
    }

    fn publishes_health(&self) -> bool {
        true
    }

    fn publish_health(&self, health: NodeHealth) {
        self.write(Write::Health(health));
    }

    fn set_infrastructure(&self, addresses: tartan_services::Infrastructure) {
        self.reader.lock().set_infrastructure(addresses);
    }

    fn publish_verdict(&self, verdict: Verdict) {
        if self.reader.lock().is_reporter_for(&verdict.uid) {
            self.write(Write::Notice(Notice::Verdict(Box::new(verdict))));
        }
    }

    fn stop(&self) {
        self.write(Write::Stop);
    }
}

/// Returns false if another node registered this node's ID first.
fn has_id(identity: &Identity, client: &KubeClient) -> Result<bool, KubeError> {
    let resource = resources::node_states().with_label(ID_LABEL, &identity.id.to_string());
    let mut states: Vec<NodeState> = client.list(&resource)?;
    states.sort_by_key(|state| state.metadata.name != identity.name.as_str());
    let mut nodes = Nodes::new(identity.clone());
    Ok(!states.into_iter().any(|state| {
        let name = state.metadata.name.clone();
        nodes.take_state(&name, Some(state)) == StateOutcome::IdTaken
    }))
}

fn use_kubectl(what: &str) -> Failure {
    failure(FailureCode::Invalid, format!("this cluster's state is in Kubernetes; {what}"))
}

fn api_failure(error: KubeError) -> Failure {
    failure(FailureCode::Store, format!("the store: {}", error_chain(&error)))
}
