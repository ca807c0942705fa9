//! Assigns addresses to Services of type LoadBalancer, from the IPPools that allow this use. The thread runs only in
//! clusters that have such a pool, and only the agent that holds the Lease writes.

mod feed;
mod lease;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Value, json};
use tartan_model::Code;
use tartan_objects::apiserver::KubeMeta;
use tartan_store_kube::{KubeClient, KubeError};
use tracing::{info, warn};

use crate::cluster::kube::connection::Connection;
use crate::cluster::kube::{notices, resources};
use crate::cluster::{ClusterEvent, ClusterNote};
use crate::reply::error_chain;
use lease::Election;
use tartan_services::Service;
use tartan_services::load_balancer::{Assignment, Settings, plan};

pub(super) use feed::Feed;

/// The time until the next attempt after a request has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The time for which the thread sleeps while there is no pool.
const IDLE: Duration = Duration::from_secs(3600);
const PERMISSION_ADVICE: &str =
    "if permissions are missing, apply the manifest or the chart with loadBalancers=true";

/// A message to the assigner thread.
enum Change {
    /// New settings, and the number of nodes in the cluster.
    Settings(Settings, usize),
    /// A Service of type LoadBalancer or a Namespace has changed, or a Service was deleted.
    Services,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Namespace {
    metadata: KubeMeta,
}

struct Assigner {
    client: KubeClient,
    connection: Arc<Connection>,
    election: Election,
    settings: Settings,
    nodes: usize,
    /// True if the Services' addresses must be recomputed.
    is_stale: bool,
    /// The problems for which an Event was already posted, as pairs of Service UID and message.
    reported: BTreeSet<(String, String)>,
    /// The addresses that each Service had after the last assignment, by its UID.
    assigned: BTreeMap<String, Vec<IpAddr>>,
    /// The UIDs of the Services for which an Event about a competing controller was already posted.
    contested: BTreeSet<String>,
    failure: Option<String>,
}

impl Assigner {
    fn new(node: String, client: KubeClient, connection: Arc<Connection>) -> Assigner {
        Assigner {
            client,
            connection,
            election: Election::new(node),
            settings: Settings::default(),
            nodes: 0,
            is_stale: true,
            reported: BTreeSet::new(),
            assigned: BTreeMap::new(),
            contested: BTreeSet::new(),
            failure: None,
        }
    }

    fn run(mut self, changes: &Receiver<Change>) {
        let mut elect_at = Instant::now();
        while self.connection.is_open() {
            let wait = if self.settings.has_pools() {
                elect_at.saturating_duration_since(Instant::now())
            } else {
                IDLE
            };
            let first = match changes.recv_timeout(wait) {
                Err(RecvTimeoutError::Disconnected) => return,
                received => received.ok(),
            };
            for change in first.into_iter().chain(changes.try_iter()) {
                self.is_stale = true;
                if let Change::Settings(settings, nodes) = change {
                    (self.settings, self.nodes) = (settings, nodes);
                }
            }
            if !self.settings.has_pools() {
                self.report(None);
            } else if self.failure.is_none() || elect_at <= Instant::now() {
                let outcome = self.work(&mut elect_at);
                if outcome.is_err() {
                    elect_at = Instant::now() + RETRY_INTERVAL;
                }
                self.report(outcome.err().map(|error| error_chain(&error)));
            }
        }
    }

    fn work(&mut self, elect_at: &mut Instant) -> Result<(), KubeError> {
        if *elect_at <= Instant::now() {
            // Do not report an outage here. The watches report it, and detect when it ends.
            if !self.client.is_reachable() {
                *elect_at = Instant::now() + RETRY_INTERVAL;
                return Ok(());
            }
            self.is_stale |= !self.election.is_leader();
            *elect_at = Instant::now() + self.election.step(&self.client, self.nodes)?;
        }
        if self.is_stale && self.election.is_leader() {
            self.is_stale = !self.assign()?;
        }
        Ok(())
    }

    /// Computes the Services' addresses, and writes those that differ. Returns false if it must run again.
    fn assign(&mut self) -> Result<bool, KubeError> {
        // List the Services afresh: the watch may not yet have reported the addresses that were assigned last, by this
        // agent or by the previous Lease holder.
        let services: Vec<Service> = self.client.list(&resources::services())?;
        let mut namespaces = BTreeMap::new();
        if self.settings.selects_namespaces() {
            let all: Vec<Namespace> = self.client.list(&resources::namespaces())?;
            namespaces.extend(all.into_iter().map(|it| (it.metadata.name, it.metadata.labels)));
        }
        let (mut problems, mut is_complete, mut refusal) = (BTreeSet::new(), true, None);
        let assignments = plan(&self.settings, &services, &namespaces);
        self.report_other_controllers(&services, &assignments);
        for assignment in assignments {
            if !self.election.is_leader() {
                return Ok(false);
            }
            let mut messages: Vec<String> = assignment.problems.iter().map(ToString::to_string).collect();
            match self.write(&assignment) {
                Ok(true) => {
                    let addresses = assignment.addresses.values().copied().collect();
                    self.assigned.insert(assignment.service.uid.clone(), addresses);
                }
                Ok(false) => is_complete = false,
                // An admission webhook may refuse one Service, which must not hold up the others.
                Err(error) if error.refusal().is_some() => {
                    messages.push(format!(
                        "cannot write the address: {}; {PERMISSION_ADVICE}",
                        error_chain(&error)
                    ));
                    refusal = Some(error);
                }
                Err(error) => return Err(error),
            }
            for message in messages {
                let key = (assignment.service.uid.clone(), message);
                if !self.reported.contains(&key) {
                    self.post_event(assignment.service, "NoLoadBalancerAddress", &key.1);
                }
                problems.insert(key);
            }
        }
        self.reported = problems;
        refusal.map_or(Ok(is_complete), Err)
    }

    /// Posts one Event for each Service that another controller also assigns addresses to: either that controller has
    /// replaced Tartan's address, or Tartan is about to replace that controller's.
    fn report_other_controllers(&mut self, services: &[Service], assignments: &[Assignment<'_>]) {
        let mut before = std::mem::take(&mut self.assigned);
        let planned: BTreeMap<&str, &Assignment<'_>> =
            assignments.iter().map(|it| (it.service.uid.as_str(), it)).collect();
        let reported = std::mem::take(&mut self.contested);
        for service in services {
            let own = before.remove(service.uid.as_str()).filter(|own| !own.is_empty());
            let is_replaced = |address: Option<IpAddr>| match (&own, planned.get(service.uid.as_str())) {
                (Some(own), _) => address.is_none_or(|address| !own.contains(&address)),
                (None, Some(plan)) => {
                    address.is_none_or(|address| !plan.addresses.values().any(|it| *it == address))
                }
                (None, None) => false,
            };
            let is_foreign = |address: Option<IpAddr>| {
                own.is_some() || address.is_none_or(|it| !self.settings.contains(it))
            };
            let is_contested = service
                .ingress
                .iter()
                .map(|it| it.address)
                .any(|address| is_replaced(address) && is_foreign(address));
            if is_contested && !reported.contains(service.uid.as_str()) {
                let message = "Tartan and another controller both assign this Service's address; turn the other one off, as with \
                               --disable=servicelb on k3s, or set a loadBalancerClass";
                self.post_event(service, "LoadBalancerAddressReplaced", message);
            }
            if is_contested || reported.contains(service.uid.as_str()) {
                self.contested.insert(service.uid.clone());
            }
        }
    }

    /// Writes a Service's addresses if they differ. Returns false if the Service has changed since it was read.
    fn write(&self, Assignment { service, addresses, .. }: &Assignment<'_>) -> Result<bool, KubeError> {
        let wanted: Vec<_> =
            service.families().iter().filter_map(|family| addresses.get(family)).copied().collect();
        if service.load_balancer_addresses().eq(wanted.iter().copied()) {
            return Ok(true);
        }
        let ingress: Vec<Value> = wanted.iter().map(|address| json!({"ip": address})).collect();
        let patch = json!({"metadata": {"resourceVersion": service.version}, "status": {"loadBalancer": {"ingress": ingress}}});
        let (namespace, name) = (service.namespace(), service.name.name.as_str());
        match self.client.merge_status(&resources::services(), &format!("{namespace}/{name}"), &patch) {
            Err(error) if error.refusal().is_some_and(|refusal| matches!(refusal.code, 404 | 409)) => {
                Ok(false)
            }
            outcome => outcome.map(|()| {
                info!("Service {namespace}/{name} has the LoadBalancer addresses {wanted:?}");
                true
            }),
        }
    }

    fn post_event(&self, service: &Service, reason: &str, message: &str) {
        let (namespace, name) = (service.namespace(), service.name.name.as_str());
        warn!("Service {namespace}/{name}: {reason}: {message}");
        let event = notices::service_event((namespace, name), service.uid.as_str(), reason, message);
        if let Err(error) = self.client.create(&resources::events(namespace), &event) {
            warn!("cannot create an Event for Service {namespace}/{name}: {}", error_chain(&error));
        }
    }

    /// Shows in `tartan status` why this agent cannot take part in the election, or cannot write addresses.
    fn report(&mut self, failure: Option<String>) {
        if failure == self.failure {
            return;
        }
        let note = |reason: &String| ClusterNote {
            code: Code::LoadBalancerFailed,
            message: format!(
                "cannot assign addresses to LoadBalancer Services: {reason}; {PERMISSION_ADVICE}"
            ),
        };
        let notes: Vec<ClusterNote> = failure.iter().map(note).collect();
        notes.iter().for_each(|note| warn!("{}", note.message));
        self.connection.report(ClusterEvent::Notes(notes));
        self.failure = failure;
    }
}
