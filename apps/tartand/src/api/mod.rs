//! The agent's external interfaces: a unix socket for the command line and the CNI plugin, and HTTP for monitoring.

mod confirmation;
mod flow_keeper;
mod flows;
mod forecasts;
mod http;
mod observer;
mod outages;
mod references;
mod test_packet;

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Serialize;
use tartan_api::cni::{Add, Del, Gc};
use tartan_api::explain::{Explain, Explanation, Party, Verdict};
use tartan_api::mesh::PasswordTest;
use tartan_api::rpc::{Answer, Failure, FailureCode, Leave, Request};
use tartan_api::verb::{Action, Applied, LeaveResult};
use tartan_decide::query;
use tartan_model::{Authentication, DomainName, Family, NodeId, NodeName, Runtime};
use tartan_objects::network::StoreKind;
use tartan_objects::object::{Object, ObjectKey, ObjectKind, PolicyObjectKind};
use tartan_rpc::{Client, Handler};

pub use http::HttpApi;
pub use observer::show_health;

use crate::api::flow_keeper::FlowKeeper;
use crate::api::flows::FlowQueries;
use crate::api::test_packet::TestPacket;
use crate::cluster::{ClusterBackend, Edit, LeaveRequest, Members, MeshControl, RemoveNodeError};
use crate::config::Config;
use crate::containers::Containers;
use crate::event::{Event, Inbox};
use crate::flows::Archive;
use crate::health;
use crate::kernel::Needs;
use crate::metrics::Metrics;
use crate::pods::PodRequest;
use crate::query::{ClusterHealth, NetworkProposal, View};
use crate::reply::{Reply, failure};
use crate::services::kube_proxy;
use crate::state::unix_micros;
use crate::state::{affects_conditions, is_current};
use tartan_decide::query::ServiceTargets;
use tartan_objects::object::PolicyObject;
use tartan_objects::service::Service;

/// Maximum time to wait for the event loop. The CNI plugin gives up after 30 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum time to wait for a written object to come back from the store. Also limits the query for a store error.
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that a request waits for the initial sync with the store.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks whether written objects have reached the event loop.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Serves the agent's socket.
pub struct SocketApi {
    inbox: Inbox,
    cluster: Arc<dyn ClusterBackend>,
    metrics: Arc<Metrics>,
    containers: Option<Arc<Containers>>,
    flows: Arc<FlowQueries>,
}

impl Handler for SocketApi {
    fn handle(&self, request: Request, netns: Option<OwnedFd>, client: Client) -> Answer {
        self.serve(request, netns, client).unwrap_or_else(Answer::Error)
    }
}

impl SocketApi {
    /// Creates a handler that sends its requests to the event loop through `inbox`.
    pub fn new(inbox: Inbox, cluster: Arc<dyn ClusterBackend>, metrics: Arc<Metrics>) -> SocketApi {
        SocketApi {
            flows: Arc::new(FlowQueries::new(inbox.clone(), REQUEST_TIMEOUT)),
            inbox,
            cluster,
            metrics,
            containers: None,
        }
    }

    #[must_use]
    pub fn with_containers(self, containers: Option<Arc<Containers>>) -> SocketApi {
        SocketApi { containers, ..self }
    }

    /// Starts the thread that fills the archive. Its queries take turns with those of users.
    pub(crate) fn keep_flows(&self, archive: Arc<Archive>) -> anyhow::Result<FlowKeeper> {
        FlowKeeper::start(self.flows.clone(), archive)
    }

    fn serve(&self, request: Request, netns: Option<OwnedFd>, client: Client) -> Result<Answer, Failure> {
        match &request {
            Request::Plan { objects } if objects.is_empty() => {}
            Request::Apply { .. }
            | Request::Change { .. }
            | Request::Delete { .. }
            | Request::Plan { .. } => self.require_sync()?,
            _ => {}
        }
        match &request {
            Request::Plan { objects } if objects.is_empty() => {}
            Request::AllEndpoints
            | Request::EgressGateways
            | Request::EvaluateObserved(_)
            | Request::Plan { .. }
            | Request::Outages { .. }
            | Request::Unmatched { .. }
            | Request::Lint
            | Request::Graph
            | Request::GraphOf(_)
            | Request::Staged => self.cluster.load_remote_pods()?,
            // Requests that clients send to all agents, such as `Status`, must not make each of them list all pods.
            _ => {}
        }
        match request {
            Request::Add(add) => self.add(add, netns, client),
            Request::Del(Del { key }) => {
                self.metrics.measure("del", || self.pod(|reply| PodRequest::Del { key, reply }))
            }
            Request::Gc(Gc { list, valid }) => self.pod(|reply| PodRequest::Gc { list, valid, reply }),
            Request::Check(check) => self.pod(|reply| PodRequest::Check { check, netns, reply }),
            Request::Ready { network } => self.ask(Needs::NOTHING, move |view| view.admits(&network)),
            Request::Status => self.status(),
            Request::Nodes => self.ask_with_members(Needs::EXPLAIN, |view, members| Ok(view.nodes(members))),
            Request::Peers => self.peers(),
            Request::Endpoints => self.ask(Needs::DENIALS, |view| view.endpoints()),
            Request::AllEndpoints => {
                self.ask(Needs::NOTHING, |view| Ok(query::report_all_endpoints(view.state.world())))
            }
            Request::Denied => self.ask(Needs::DENIALS.and(Needs::READINESS), |view| view.denied()),
            Request::Flows(query) => {
                self.flows.answer(query, |report| ok(&report)).inspect(|_| tartan_kernel::trim_heap())
            }
            Request::EvaluateObserved(query) => Ok(ok(&self.evaluate_observed(query)?)),
            Request::Explain(asked) => Ok(ok(&self.explain(asked)?)),
            Request::ExplainWithProbe(asked) => Ok(ok(&self.explain_with_probe(&asked)?)),
            Request::Ipam => self.ask(Needs::NOTHING, |view| Ok(view.ipam())),
            Request::Routes => self.ask(Needs::NOTHING, |view| Ok(view.routes())),
            Request::EgressGateways => {
                self.ask(Needs::NOTHING, |view| Ok(query::report_gateways(view.state.world())))
            }
            Request::Services => self.ask(Needs::NOTHING, |view| view.services()),
            Request::RemoveKubeProxyRules => {
                self.answer(Needs::STATUS, |view| {
                    kube_proxy::check_removal(view.state.world(), view.services)
                })?;
                Ok(ok(&kube_proxy::remove_rules()?))
            }
            Request::BgpPeers => self.ask(Needs::NOTHING, |view| Ok(view.bgp_peers())),
            Request::BgpRoutes { range } => {
                let query = self.answer(Needs::NOTHING, move |view| {
                    Ok(view.routing.ask_paths(view.state.world(), range))
                })?;
                Ok(ok(&query.map(|query| query.rows()).transpose()?.unwrap_or_default()))
            }
            Request::TestPasswords => Ok(ok(&self.test_passwords()?)),
            Request::MeshStatus => Ok(ok(&self.mesh()?.status()?)),
            Request::MeshConnect { contacts, leave_mine } => {
                Ok(ok(&self.mesh()?.connect(contacts, leave_mine)?))
            }
            Request::MeshForget { node, force } => Ok(ok(&self.mesh()?.forget(&node, force)?)),
            Request::Macs => self.ask(Needs::NOTHING, |view| Ok(view.macs())),
            Request::Plan { mut objects } => {
                // While the store is unreachable, the plan is for the objects as they are written.
                objects.iter_mut().for_each(|object| drop(self.complete(object, &[])));
                Ok(ok(&self.plan(objects)?))
            }
            Request::Outages { mut objects } => {
                objects.iter_mut().for_each(|object| drop(self.complete(object, &[])));
                Ok(ok(&self.outages(objects)?))
            }
            Request::Unmatched { objects } => Ok(ok(&self.unmatched(objects)?)),
            // The previous release's command line asks this before `Graph`, which now fails if it is incomplete.
            Request::GroupsLeftOut => Ok(ok(&0)),
            Request::Lint => Ok(ok(&self.lint()?)),
            Request::Graph => Ok(ok(&self.graph(None)?)),
            Request::GraphOf(focus) => Ok(ok(&self.graph(Some(focus))?)),
            Request::Staged => Ok(ok(&self.staged()?)),
            Request::Probe { peers } => {
                let targets =
                    self.answer(Needs::PROBES, move |view| health::targets(view.state.world(), &peers))?;
                let results = health::check(targets)?;
                self.ask_with_members(Needs::STATUS, |view, members| Ok(view.connectivity(results, members)))
            }
            Request::Apply { objects } => Ok(ok(&self.apply(objects, &[])?)),
            Request::Change { objects, deleted } => Ok(ok(&self.apply(objects, &deleted)?)),
            Request::Get { kind, name } => Ok(ok(&self.get(kind, name.as_deref())?)),
            Request::Delete { kind, name } => Ok(ok(&self.delete(kind, name)?)),
            // The previous release's command line expects a list of the nodes that are down.
            Request::Confirm => self.wait_for_all().map(|()| ok(&Vec::<NodeName>::new())),
            Request::Leave(leave) => Ok(ok(&self.leave(leave)?)),
            Request::StopMakingNetworks => {
                self.containers.iter().for_each(|containers| containers.stop_making_networks());
                Ok(ok(&()))
            }
            Request::Restart => Ok(ok(&restart()?)),
        }
    }

    /// Fails unless the agent has read the cluster's state. Otherwise an existing object would seem absent, and be replaced.
    ///
    /// A store that is down, or an incomplete copy of a mesh, causes its own error.
    /// An unreadable object also prevents the sync, and users must be able to replace it.
    fn require_sync(&self) -> Result<(), Failure> {
        let is_reading = |view: &View<'_>| {
            let is_in_sync = view.state.world().local.in_sync();
            let obstacle = view.cluster.obstacle(is_in_sync);
            if let Some(error) = obstacle.filter(|_| view.cluster.is_from_copy()) {
                return Err(failure(FailureCode::Store, format!("the store: {error}")));
            }
            Ok((!is_in_sync || view.cluster.is_from_copy()) && obstacle.is_none())
        };
        let until = Instant::now() + SYNC_TIMEOUT;
        while self.answer(Needs::NOTHING, is_reading)? {
            if Instant::now() >= until {
                let message =
                    "this node has not read the cluster's state yet; for the cause, run: tartan status";
                return Err(failure(FailureCode::TryAgain, message));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Handles a CNI ADD. podman reports a container's labels only afterwards, so policy blocks the container's traffic
    /// until then.
    fn add(&self, mut add: Add, netns: Option<OwnedFd>, client: Client) -> Result<Answer, Failure> {
        let is_podmans = add.container.as_ref().is_some_and(|it| it.runtime == Runtime::Podman);
        let podman = self.containers.as_ref().filter(|_| is_podmans);
        if let Some(container) = &mut add.container {
            container.awaits_labels = podman.is_some_and(|containers| containers.has_podman());
        }
        let key = add.key.clone();
        let added = self.metrics.measure("add", || {
            let is_abandoned = Box::new(move || client.is_gone());
            self.pod(|reply| PodRequest::Add { add, netns, is_abandoned, reply })
        });
        let added = added.map_err(|failure| self.with_store_error(failure))?;
        if let Some(containers) = podman {
            containers.learn_labels(key);
        }
        Ok(added)
    }

    /// Appends the store's error, if any, to a temporary failure. The container runtime's message about a
    /// pod is the first thing that users see.
    fn with_store_error(&self, failure: Failure) -> Failure {
        if failure.code != FailureCode::TryAgain {
            return failure;
        }
        let error =
            |view: &View<'_>| view.cluster.obstacle(view.state.world().local.in_sync()).map(str::to_owned);
        let Ok(Some(error)) = self.inbox.ask(Needs::NOTHING, READ_BACK_TIMEOUT, error) else {
            return failure;
        };
        Failure { message: format!("{}; the store: {error}", failure.message), ..failure }
    }

    fn pod<T: Serialize>(&self, make: impl FnOnce(Reply<T>) -> PodRequest) -> Result<Answer, Failure> {
        Ok(ok(&self.inbox.request(REQUEST_TIMEOUT, |reply| Event::Pod(make(reply)))?))
    }

    fn answer<T: Send + 'static>(
        &self,
        needs: Needs,
        answer: impl FnOnce(&View<'_>) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        self.inbox.ask(needs, REQUEST_TIMEOUT, answer)?
    }

    /// Returns stored objects. A Calico policy without `types` gets the directions that it isolates.
    fn get(&self, kind: ObjectKind, name: Option<&str>) -> Result<Vec<Object>, Failure> {
        let mut objects = self.cluster.get(kind, name)?;
        for object in &mut objects {
            let Object::Policy(object) = object else { continue };
            let Some(spec) = object.calico_policy().filter(|spec| spec.types.is_empty()) else { continue };
            object.set_types(spec.directions());
        }
        Ok(objects)
    }

    fn ask<T: Serialize + Send + 'static>(
        &self,
        needs: Needs,
        answer: impl FnOnce(&View<'_>) -> Result<T, Failure> + Send + 'static,
    ) -> Result<Answer, Failure> {
        Ok(ok(&self.answer(needs, answer)?))
    }

    /// Reads which agents are running, and the degradations of `nodes`, or of all nodes if that is `None`.
    fn members(&self, nodes: Option<&[NodeId]>) -> Option<Members> {
        Some(self.cluster.members()?.with_degradations(self.cluster.as_ref(), nodes))
    }

    fn status(&self) -> Result<Answer, Failure> {
        let members = self.cluster.members();
        let (suspects, members) = self.answer(Needs::NOTHING, move |view| {
            let suspects = ClusterHealth::new(view, members.as_ref()).suspects();
            Ok((suspects, members))
        })?;
        let members = members.map(|it| it.with_degradations(self.cluster.as_ref(), Some(&suspects)));
        self.ask(Needs::STATUS, move |view| Ok(view.status(members.as_ref())))
    }

    /// Like [`Self::ask`], but also passes the liveness and the degradations of all nodes. This thread fetches them from
    /// the cluster, so that the event loop does not block.
    fn ask_with_members<T: Serialize + Send + 'static>(
        &self,
        needs: Needs,
        answer: impl FnOnce(&View<'_>, Option<&Members>) -> Result<T, Failure> + Send + 'static,
    ) -> Result<Answer, Failure> {
        let members = self.members(None);
        self.ask(needs, move |view| answer(view, members.as_ref()))
    }

    /// Explains a connection. If the pods of other nodes are unknown, the hint or the error reports that.
    fn explain(&self, asked: Explain) -> Result<Explanation, Failure> {
        let Err(Failure { message: cause, .. }) = self.cluster.load_remote_pods() else {
            return self.explain_known(asked);
        };
        match self.explain_known(asked) {
            Ok(explained) => Ok(with_hint(explained, Some(cause))),
            Err(error) => Err(Failure { message: format!("{}; {cause}", error.message), ..error }),
        }
    }

    /// Explains a connection. If the destination is a Service, policies are evaluated for the pods behind it.
    ///
    /// The Service lookup is slow, so it runs in this thread. If the store is unreachable, the address is evaluated as
    /// given, because users need `explain` most during outages.
    fn explain_known(&self, asked: Explain) -> Result<Explanation, Failure> {
        let copy = asked.clone();
        let own = self.answer(Needs::NOTHING, move |view| Ok(view.service_targets(&copy)))?;
        let found = match &asked.destination {
            _ if own.is_some() => Ok(own),
            Party::Address(address) => self.service_at(*address, &asked),
            Party::Name(name) => self.service_named(name, &asked),
            Party::Node(_) | Party::Pod(_) => Ok(None),
        };
        let (service, hint) = match found {
            Err(Failure { code: FailureCode::Store, message }) => (
                None,
                Some(format!("if {} is a Service address, try again later: {message}", asked.destination)),
            ),
            found => (found?, None),
        };
        let backends = Vec::from_iter(service.iter().flat_map(|it| &it.endpoints).map(SocketAddr::ip));
        let explain = move |view: &View<'_>, members: Option<&Members>| match &service {
            Some(targets) => view.explain_service(&asked, targets, members),
            None => view.explain(&asked, members),
        };
        let first = explain.clone();
        let (mut explained, peers) = self.answer(Needs::EXPLAIN, move |view| {
            let explained = first(view, None)?;
            let ends = [explained.from, explained.to].into_iter().chain(backends);
            Ok((explained, ClusterHealth::new(view, None).peers_at(ends)))
        })?;
        let mut is_suspect = explained.problem.is_some() || explained.hint.is_some();
        if !is_suspect {
            match self.cluster.degradations(peers.as_deref()) {
                Some(found) => is_suspect = !found.is_empty(),
                None => {
                    explained.hint =
                        Some("the health of other nodes is unknown; --probe sends a real packet".into())
                }
            }
        }
        // Confirm a suspected problem with fresh data, which is too expensive to read for every query.
        if is_suspect {
            let members = self.members(peers.as_deref());
            explained = self.answer(Needs::STATUS, move |view| explain(view, members.as_ref()))?;
        }
        Ok(with_hint(explained, hint))
    }

    fn explain_with_probe(&self, asked: &Explain) -> Result<Explanation, Failure> {
        let explained = self.explain(asked.clone())?;
        if explained.to.is_unspecified() && matches!(asked.destination, Party::Name(_)) {
            let message =
                format!("--probe needs an address, and the client has not looked up {}", asked.destination);
            return Err(failure(FailureCode::Invalid, message));
        }
        let (packet, client) = (TestPacket::new(asked, &explained)?, explained.from);
        let place = self.answer(Needs::NOTHING, move |view| view.namespace_of(client))?;
        let announce = |protocol, ends| {
            let expect =
                move |view: &View<'_>| view.flows.recorder().map(|it| it.expect_probe(protocol, ends));
            // This fails if the flow log is inactive.
            self.answer(Needs::NOTHING, expect).ok();
        };
        let mut explained =
            Explanation { probe: Some(packet.send(place.as_ref(), &explained, &announce)?), ..explained };
        if explained.verdict == Verdict::Allow && explained.problem.is_none() && !explained.works() {
            let (members, ends) = (self.cluster.members(), [explained.from, explained.to]);
            let suspect = move |view: &View<'_>| {
                Ok(ClusterHealth::new(view, members.as_ref()).unknown_health_hint(ends))
            };
            explained.problem = self.answer(Needs::NOTHING, suspect)?;
            explained.hint = explained.hint.filter(|_| explained.problem.is_none());
        }
        Ok(explained)
    }

    /// Answers `tartan peers`. If a peer has a problem, also reads other programs' routes, which may be the cause.
    fn peers(&self) -> Result<Answer, Failure> {
        let peers = self.answer(Needs::PROBES, |view| Ok(view.peers()))?;
        if peers.iter().all(|peer| peer.reason.is_none()) {
            return Ok(ok(&peers));
        }
        self.ask(Needs::ROUTES, |view| Ok(view.peers()))
    }

    fn service_at(&self, address: IpAddr, asked: &Explain) -> Result<Option<ServiceTargets>, Failure> {
        let is_known = self.answer(Needs::NOTHING, move |view| Ok(view.knows_address(address)))?;
        if is_known { Ok(None) } else { self.cluster.service_at(address, asked.protocol, asked.port) }
    }

    /// Returns the endpoints of the Service that a DNS name means, if it has a cluster IP.
    fn service_named(&self, name: &DomainName, asked: &Explain) -> Result<Option<ServiceTargets>, Failure> {
        let Some(service) = query::service_named(name) else { return Ok(None) };
        let mut addresses = self.cluster.cluster_ips(&service)?;
        let (query, name) = (asked.clone(), name.clone());
        let known =
            self.answer(Needs::NOTHING, move |view| Ok(query::looked_up(view.state.world(), &query, &name)))?;
        // The name may belong to another cluster's domain.
        addresses.retain(|address| known.is_empty() || known.contains(address));
        addresses.retain(|address| asked.family.is_none_or(|family| family == Family::of(*address)));
        let Some(address) = addresses.first() else { return Ok(None) };
        self.service_at(*address, asked)
    }

    fn mesh(&self) -> Result<&dyn MeshControl, Failure> {
        let store = self.cluster.kind();
        let message = format!("this cluster is not a gossip mesh: it uses another store ({store})");
        self.cluster.mesh().ok_or_else(|| invalid(message))
    }

    /// Tests this node's passwords against its peers. An unreachable peer takes seconds to time out, so this thread
    /// waits for the tunnel's threads directly, without involving the event loop.
    fn test_passwords(&self) -> Result<PasswordTest, Failure> {
        let tunnel = self.answer(Needs::NOTHING, |view| Ok(view.tunnel.backend()))?;
        let (reply, answer) = Reply::channel();
        tunnel.test_passwords(reply);
        let late = |_| Err(failure(FailureCode::TryAgain, "the test timed out; try again"));
        let found = answer.recv_timeout(REQUEST_TIMEOUT).unwrap_or_else(late)?;
        self.answer(Needs::NOTHING, move |view| Ok(view.password_test(&found)))
    }

    fn apply(&self, objects: Vec<Object>, deleted: &[(ObjectKind, String)]) -> Result<Vec<Applied>, Failure> {
        // The checks depend on recorded settings, such as `authentication`.
        let mut completed = Vec::new();
        for mut object in objects {
            self.complete(&mut object, &completed)?;
            completed.push(object);
        }
        let proposal = NetworkProposal::new(&completed)?;
        if !proposal.is_empty() {
            self.answer(Needs::NOTHING, move |view| {
                proposal.conflict(view).map(invalid).map_or(Ok(()), Err)
            })?;
        }
        let has_pools = completed.iter().any(|object| object.kind() == ObjectKind::IpPool);
        let deleted = deleted.iter().filter_map(|(kind, name)| ObjectKey::new(*kind, name));
        let deleted: Vec<ObjectKey> = deleted.collect();
        references::check(self.cluster.as_ref(), &completed, &deleted)?;
        let rows = self.store(completed, deleted)?;
        if has_pools {
            for service in
                self.answer(Needs::NOTHING, |view| Ok(query::waiting_services(view.state.world())))?
            {
                // `status` reports a Service that still lacks an address.
                self.store(vec![Object::Policy(PolicyObject::Service(service))], Vec::new()).ok();
            }
        }
        Ok(rows)
    }

    fn store(&self, mut objects: Vec<Object>, deleted: Vec<ObjectKey>) -> Result<Vec<Applied>, Failure> {
        self.complete_services(&mut objects)?;
        let puts = objects.iter().map(|object| Edit::Put(object.clone().into()));
        let edits = puts.chain(deleted.iter().cloned().map(Edit::Delete)).collect();
        let actions = self.cluster.write(edits, &|key| self.remembers(key))?;
        let mut rows = Vec::new();
        for (key, action) in objects.iter().map(Object::key).chain(deleted).zip(actions) {
            rows.extend(action.map(|action| applied(key.kind, key.name.to_string(), action)));
        }
        self.wait_until_current(objects);
        Ok(rows)
    }

    fn remembers(&self, key: &ObjectKey) -> bool {
        let key = key.clone();
        self.answer(Needs::NOTHING, move |view| Ok(view.remembers(&key))) == Ok(true)
    }

    /// Waits until the event loop has received the written objects that can affect the node's conditions, so that later
    /// queries reflect them. This takes milliseconds unless the store fails.
    fn wait_until_current(&self, mut objects: Vec<Object>) {
        objects.retain(affects_conditions);
        let until = Instant::now() + READ_BACK_TIMEOUT;
        while !objects.is_empty() {
            thread::sleep(POLL_INTERVAL);
            let left = until.saturating_duration_since(Instant::now());
            let missing = move |view: &View<'_>| {
                objects.retain(|object| !is_current(view.state.world(), object));
                objects
            };
            let Ok(missing) = self.inbox.ask(Needs::NOTHING, left, missing) else { return };
            objects = missing;
        }
    }

    /// Waits for every node to confirm that it enforces the written objects.
    fn wait_for_all(&self) -> Result<(), Failure> {
        let unconfirmed = self.cluster.wait_for_all()?;
        self.answer(Needs::NOTHING, move |view| confirmation::check(view.state.world(), unconfirmed))
    }

    /// Assigns addresses and node ports to the Services among the objects.
    fn complete_services(&self, objects: &mut [Object]) -> Result<(), Failure> {
        // The addresses of Services depend on the networks and pools of the same change.
        let is_network = |object: &&Object| matches!(object, Object::ClusterNetwork(_) | Object::IpPool(_));
        let networks: Vec<Object> = objects.iter().filter(is_network).cloned().collect();
        let mut services: Vec<&mut Service> = (objects.iter_mut())
            .filter_map(|object| {
                if let Object::Policy(PolicyObject::Service(service)) = object { Some(service) } else { None }
            })
            .collect();
        let mut copies: Vec<Service> = services.iter().map(|service| (**service).clone()).collect();
        if !copies.is_empty() {
            let completed = self.answer(Needs::NOTHING, move |view| {
                let predicted =
                    if networks.is_empty() { None } else { Some(view.predict(&networks, None)?.after) };
                let world = predicted.as_deref().unwrap_or(view.state.world());
                query::complete_services(world, &mut copies, unix_micros() / 1000)
                    .map(|()| copies)
                    .map_err(invalid)
            })?;
            services.iter_mut().zip(completed).for_each(|(service, completed)| **service = completed);
        }
        Ok(())
    }

    /// Fills in the settings of a ClusterNetwork that are chosen at its first write, keeping those already stored.
    /// `earlier` are the objects that precede it in the same change.
    fn complete(&self, object: &mut Object, earlier: &[Object]) -> Result<(), Failure> {
        let name = object.name();
        let Object::ClusterNetwork(network) = object else { return Ok(()) };
        let stored = match self.cluster.get(ObjectKind::ClusterNetwork, Some(&name)) {
            Err(failure) if failure.code == FailureCode::NotFound => None,
            found => found?.pop(),
        };
        let stored = stored.as_ref().and_then(|stored| match stored {
            Object::ClusterNetwork(stored) => Some(stored),
            _ => None,
        });
        if stored.is_none() && network.spec.authentication.is_none() {
            network.spec.authentication = self.default_authentication(earlier)?;
        }
        let store = if self.cluster.reports_own_pods() { StoreKind::Kubernetes } else { StoreKind::KeyValue };
        network.record_defaults(stored, store);
        Ok(())
    }

    /// Returns the authentication that a new network records. Further networks follow the existing ones.
    fn default_authentication(&self, earlier: &[Object]) -> Result<Option<Authentication>, Failure> {
        if self.cluster.kind() != "etcd" {
            return Ok(None);
        }
        let mut stored = self.cluster.get(ObjectKind::ClusterNetwork, None)?;
        stored.extend(earlier.iter().filter(|object| object.kind() == ObjectKind::ClusterNetwork).cloned());
        let mode = |object: &Object| {
            if let Object::ClusterNetwork(it) = object { it.spec.authentication } else { None }
        };
        if !stored.is_empty() {
            return Ok(Some(Authentication::of_cluster(stored.iter().map(mode)))
                .filter(|it| *it == Authentication::NodeKeys));
        }
        self.answer(Needs::NOTHING, |view| {
            let mut peers = view.state.world().peers.iter();
            let needs_password = view.installation.has_password()
                || peers.any(|peer| peer.health.as_ref().is_some_and(|it| it.has_password));
            Ok(Some(if needs_password { Authentication::Password } else { Authentication::NodeKeys }))
        })
    }

    fn delete(&self, kind: ObjectKind, name: String) -> Result<Applied, Failure> {
        references::check(self.cluster.as_ref(), &[], ObjectKey::new(kind, &name).as_slice())?;
        self.cluster.delete(kind, &name, &|key| self.remembers(key))?;
        Ok(applied(kind, name, Action::Deleted))
    }

    /// Removes a node from the cluster: either this node, or another node whose agent is down.
    fn leave(&self, leave: Leave) -> Result<LeaveResult, Failure> {
        if let Some(node) = &leave.node {
            let name_or_id = node.clone();
            // If the event loop does not respond, rely on the store's data alone.
            let known = self.answer(Needs::NOTHING, move |view| Ok(view.known_nodes(&name_or_id)));
            match self.cluster.remove_node(node, known.unwrap_or_default()) {
                Ok(left) => return Ok(left),
                Err(RemoveNodeError::Refused(failure)) => return Err(failure),
                Err(RemoveNodeError::LocalNode) => {}
            }
        }
        self.inbox.request(REQUEST_TIMEOUT, |reply| Event::Leave(LeaveRequest { leave, reply }))
    }
}

/// Restarts the agent with the current configuration, if that configuration is valid.
fn restart() -> Result<(), Failure> {
    if let Err(refused) = Config::load(tartan_api::VERSION) {
        return Err(invalid(format!(
            "the new configuration is invalid, so the agent keeps the previous one: {refused}"
        )));
    }
    // The event loop handles the signal, and exits after this response has been sent.
    kill(Pid::this(), Signal::SIGHUP).map_err(|error| failure(FailureCode::TryAgain, error.to_string()))
}

/// Returns the result of applying or deleting an object. Calico and Kubernetes both have a kind NetworkPolicy, so the
/// result includes the API version for Calico's.
fn applied(kind: ObjectKind, name: String, action: Action) -> Applied {
    let is_calicos = kind == ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy);
    let api_version = is_calicos.then(|| kind.api_version().to_owned());
    Applied { kind, api_version, name, action }
}

/// Adds a hint to those that an explanation already has.
fn with_hint(explained: Explanation, hint: Option<String>) -> Explanation {
    let hint = explained.hint.into_iter().chain(hint).reduce(|first, second| format!("{first}; {second}"));
    Explanation { hint, ..explained }
}

fn invalid(message: String) -> Failure {
    failure(FailureCode::Invalid, message)
}

fn ok<T: Serialize>(value: &T) -> Answer {
    match serde_json::to_value(value) {
        Ok(value) => Answer::Ok(value),
        Err(error) => {
            Answer::Error(failure(FailureCode::Kernel, format!("cannot serialize the response: {error}")))
        }
    }
}
