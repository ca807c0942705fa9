//! Collects what the watches report about pools, nodes and Services for the [`Assigner`](super::Assigner).

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread;

use tartan_decide::Update;
use tartan_model::{Cidr, NodeId};
use tartan_objects::calico::{GLOBAL, ReservedRange};
use tartan_objects::object::{Object, ObjectKind, PolicyObject, PolicyObjectKind};
use tracing::error;

use super::{Assigner, Change, Settings};
use crate::cluster::kube::connection::Connection;
use crate::cluster::kube::writer::Follow;
use tartan_services::{Infrastructure, Service};

/// The inputs of the assigner thread. The thread starts when the first IPPool for load balancers appears.
#[derive(Default)]
pub(crate) struct Feed {
    settings: Settings,
    /// The settings and the node count that were last sent to the thread.
    sent: Option<(Settings, usize)>,
    /// The names of the Services of type LoadBalancer.
    services: BTreeSet<String>,
    node_addresses: BTreeMap<NodeId, Vec<IpAddr>>,
    /// The addresses of routers and of the store, once the agent has reported them.
    infrastructure: Option<Infrastructure>,
    /// True if these addresses, the nodes or the pools have changed since `settings` was updated.
    is_infrastructure_stale: bool,
    changes: Option<Sender<Change>>,
}

impl Feed {
    pub(crate) fn take_update(&mut self, update: &Update) {
        match update {
            Update::Object(key, object) => {
                let name = key.name.name.to_string();
                self.is_infrastructure_stale |= key.kind == ObjectKind::IpPool;
                match (key.kind, object.as_deref()) {
                    (_, Some(Object::IpPool(pool))) => drop(self.settings.pools.insert(name, pool.clone())),
                    (ObjectKind::IpPool, _) => drop(self.settings.pools.remove(&name)),
                    (_, Some(Object::IpReservation(it))) => {
                        let ranges = it.spec.reserved_cidrs.iter().map(|ReservedRange(range)| *range);
                        self.settings.reserved.insert(name, ranges.collect());
                    }
                    (ObjectKind::IpReservation, _) => drop(self.settings.reserved.remove(&name)),
                    _ => {}
                }
            }
            Update::PolicyObject(PolicyObjectKind::KubeControllersConfiguration, name, object)
                if name.name.as_str() == GLOBAL =>
            {
                self.settings.only_on_request = matches!(object.as_deref(), Some(PolicyObject::KubeControllersConfiguration(it)) if it.spec.assigns_only_on_request);
            }
            Update::Node(id, node) => {
                let addresses: Vec<IpAddr> = node.iter().flat_map(|node| node.all_addresses()).collect();
                let old = match node {
                    Some(_) => self.node_addresses.insert(*id, addresses.clone()),
                    None => self.node_addresses.remove(id),
                };
                self.is_infrastructure_stale |= old != Some(addresses);
            }
            Update::Namespace(..) if self.settings.selects_namespaces() => self.send(Change::Services),
            _ => {}
        }
    }

    pub(crate) fn take_infrastructure(&mut self, addresses: Infrastructure) {
        self.infrastructure = Some(addresses);
        self.is_infrastructure_stale = true;
    }

    /// Records the pools of a ClusterNetwork, which are empty if it was deleted.
    pub(crate) fn take_network(&mut self, name: &str, pools: Vec<Cidr>) {
        self.settings.networks.insert(name.into(), pools);
    }

    pub(crate) fn take_service(&mut self, name: &str, service: Option<&Service>) {
        let is_load_balancer = service.is_some_and(|service| service.spec.is_load_balancer());
        let was_load_balancer = !is_load_balancer && self.services.remove(name);
        self.services.extend(is_load_balancer.then(|| name.to_owned()));
        if is_load_balancer || was_load_balancer {
            self.send(Change::Services);
        }
    }

    /// Sends changed settings to the thread. Call it only after the initial sync, because incomplete settings could
    /// assign a reserved address. When the first pool appears, returns a function that starts the thread.
    pub(crate) fn flush(&mut self, node: &str, nodes: usize, connection: &Arc<Connection>) -> Option<Follow> {
        let infrastructure = self.infrastructure.as_ref()?;
        if mem::take(&mut self.is_infrastructure_stale) {
            let all = self.node_addresses.values().flatten().copied().chain(infrastructure.addresses());
            self.settings.resolvers = infrastructure.resolvers();
            self.settings.infrastructure = all.filter(|address| self.settings.contains(*address)).collect();
        }
        let start = (self.changes.is_none() && self.settings.has_pools()).then(|| -> Follow {
            let (changes, received) = channel();
            self.changes = Some(changes);
            let (node, connection) = (node.to_owned(), connection.clone());
            Box::new(move |client| {
                let assigner = Assigner::new(node, client.clone(), connection);
                if let Err(error) =
                    thread::Builder::new().name("kube-lb".into()).spawn(move || assigner.run(&received))
                {
                    error!("cannot start the thread that assigns LoadBalancer addresses: {error}");
                }
            })
        });
        let is_sent =
            self.sent.as_ref().is_some_and(|(settings, count)| *settings == self.settings && *count == nodes);
        if self.changes.is_some() && !is_sent {
            self.sent = Some((self.settings.clone(), nodes));
            self.send(Change::Settings(self.settings.clone(), nodes));
        }
        start
    }

    fn send(&self, change: Change) {
        // Sending fails only if the agent is stopping.
        if let Some(changes) = &self.changes {
            changes.send(change).ok();
        }
    }
}
