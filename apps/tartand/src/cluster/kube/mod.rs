//! The cluster's state in Kubernetes: agents share it in objects of `tartan.dev`, and people write with kubectl.
//!
//! Watches report on the client's thread, and one more thread writes. An agent whose API server is away goes on with all that it
//! knows.

mod acceptance;
mod backends;
mod blocks;
mod connection;
mod flannel;
mod load_balancer;
mod members;
mod networks;
mod nodes;
mod notices;
mod object;
mod own;
mod reader;
mod resources;
mod services;
mod twins;
mod unmigrated_pods;
mod unreadable;
mod writer;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread;

use anyhow::Context;
use serde_json::Value;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{Action, Left};
use tartan_model::{NetworkName, ProtocolNumber};
use tartan_objects::apiserver::{ID_LABEL, NodeState, read};
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};
use tartan_store_kube::{KubeClient, KubeConfig, KubeError};
use tracing::{error, warn};

use crate::cluster::entry::not_found;
use crate::cluster::{
    ClusterBackend, ClusterCommand, EventSink, IdentityTaken, KnownNodes, Members, NodeHealth, Removal,
    ServiceTargets, Unconfirmed, Verdict,
};
use crate::node::Identity;
use crate::reply::{error_chain, failure};
use connection::Connection;
use members::Heartbeats;
use nodes::{Nodes, StateOutcome};
use notices::Notice;
use reader::SharedReader;
use services::{Service, ServiceEndpoints};
use twins::Twins;
use writer::{Write, Writer};

/// Whether Kubernetes may give pods of this network their ranges: it knows of one network only.
fn is_of_cluster(network: &NetworkName) -> bool {
    network.as_str() == "default"
}

/// The cluster's state in Kubernetes.
pub struct KubeCluster {
    identity: Identity,
    client: KubeClient,
    reader: SharedReader,
    heartbeats: Heartbeats,
    writes: Sender<Write>,
    is_registered: bool,
}

impl KubeCluster {
    /// Starts to follow the API server, and the thread that writes. An API server that cannot be reached is waited for.
    ///
    /// # Errors
    /// When the configuration is wrong, or with [`IdentityTaken`].
    pub fn start(
        identity: &Identity,
        config: &KubeConfig,
        labels: BTreeMap<String, String>,
        events: EventSink,
    ) -> anyhow::Result<Arc<KubeCluster>> {
        let client = KubeClient::open(config)?;
        let is_registered = match has_id(identity, &client) {
            Ok(true) => true,
            Ok(false) => return Err(IdentityTaken { id: identity.id }.into()),
            Err(error) => {
                warn!(
                    "waiting for the API server; keeping the current kernel state: {}",
                    error_chain(&error)
                );
                false
            }
        };
        let connection = Arc::new(Connection::new(events));
        let (writes, commands) = channel();
        let writer = Writer::new(identity.clone(), client.clone(), connection.clone());
        let thread = thread::Builder::new().name("kube-write".into());
        thread.spawn(move || writer.run(&commands)).context("cannot start a thread")?;
        let reader = SharedReader::new(identity, labels, connection, writes.clone());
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

    /// Lists objects of policies, each once if two groups have it.
    fn policies(&self, kind: PolicyObjectKind) -> Result<Vec<Object>, Failure> {
        let mut twins = Twins::default();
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

    fn is_reachable(&self) -> bool {
        self.client.is_reachable()
    }

    fn cluster_id(&self, known: &str) -> Result<String, Failure> {
        let id = self.client.cluster_id().map_err(api_failure)?;
        Ok(id.unwrap_or_else(|| known.into()))
    }

    /// Of Pods only those of this node.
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

    /// Asks for Services once: few clusters need the agent to follow them.
    fn service_at(
        &self,
        address: IpAddr,
        protocol: ProtocolNumber,
        port: u16,
    ) -> Result<Option<ServiceTargets>, Failure> {
        let services: Vec<Service> = self.client.list(&resources::services()).map_err(api_failure)?;
        let called = services.into_iter().filter(|service| service.addresses().contains(&address));
        // Several may share an address, each with ports of its own.
        let Some(service) = called.min_by_key(|service| !service.has_port(protocol, port)) else {
            return Ok(None);
        };
        let (namespace, name) = service.name();
        let endpoints = resources::service_endpoints().in_namespace(namespace);
        let endpoints: Vec<ServiceEndpoints> = self.client.list(&endpoints).map_err(api_failure)?;
        let missing = || {
            let asked = if protocol.has_ports() { format!(" port {port}") } else { String::new() };
            let message = format!(
                "{address} belongs to Service {namespace}/{name}, which has no {protocol}{asked}; it has {}",
                service.ports().join(", ")
            );
            failure(FailureCode::Invalid, message)
        };
        let targets = service.targets((address, port), protocol, &endpoints);
        let service = format!("{namespace}/{name}");
        targets.map(|endpoints| Some(ServiceTargets { service, endpoints })).ok_or_else(missing)
    }

    fn put(&self, object: &Object) -> Result<Action, Failure> {
        let (kind, name) = (object.kind(), object.name());
        Err(use_kubectl(&format!("apply {kind} {name} there: kubectl apply -f FILE")))
    }

    fn delete(&self, kind: ObjectKind, name: &str, _: &dyn Fn() -> bool) -> Result<(), Failure> {
        let word = kind.words().first().copied().unwrap_or_default();
        Err(use_kubectl(&format!("delete {kind} {name} there: kubectl delete {word}")))
    }

    fn wait_for_all(&self) -> Result<Unconfirmed, Failure> {
        Err(use_kubectl(
            "waiting for other nodes is not supported; check their state: kubectl get nodestates",
        ))
    }

    fn remove_node(&self, node: &str, _: KnownNodes) -> Result<Left, Removal> {
        let Identity { id, name, .. } = &self.identity;
        if node == name.as_str() || node == id.to_string() {
            return Err(Removal::This);
        }
        let advice =
            format!("if the machine of {node} is gone, delete its Node there: kubectl delete node {node}");
        Err(Removal::Refused(use_kubectl(&advice)))
    }

    fn servers(&self) -> Vec<String> {
        vec![self.client.server().into()]
    }

    fn is_registered(&self) -> bool {
        self.is_registered
    }

    fn shows_health(&self) -> bool {
        true
    }

    fn show_health(&self, health: NodeHealth) {
        self.write(Write::Health(health));
    }

    fn show_verdict(&self, verdict: Verdict) {
        if self.reader.lock().speaks_about(&verdict.uid) {
            self.write(Write::Word(Notice::Verdict(Box::new(verdict))));
        }
    }

    fn stop(&self) {
        self.write(Write::Stop);
    }
}

/// Returns whether the node's id is its own: of two nodes with one id the first one keeps it.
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
