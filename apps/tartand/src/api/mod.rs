//! The agent's outside: its socket for the command line and the CNI plugin, and HTTP for monitoring.

mod confirmation;
mod flows;
mod forecasts;
mod http;
mod observer;
mod outages;
mod test_packet;

use std::net::IpAddr;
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
use tartan_api::verb::{Action, Applied, Left};
use tartan_decide::query;
use tartan_model::{NodeName, Runtime};
use tartan_objects::object::{Object, ObjectKey, ObjectKind, PolicyObjectKind};
use tartan_rpc::{Client, Handler};

pub use http::HttpApi;
pub use observer::show_health;

use crate::api::confirmation::Absentees;
use crate::api::flows::FlowQueries;
use crate::api::test_packet::TestPacket;
use crate::cluster::{
    ClusterBackend, LeaveRequest, Members, MeshControl, Removal, ServiceTargets, Unconfirmed,
};
use crate::config::Config;
use crate::containers::Containers;
use crate::event::{Event, Inbox};
use crate::health;
use crate::kernel::Needs;
use crate::metrics::Metrics;
use crate::pods::PodRequest;
use crate::query::{ClusterHealth, NetworkProposal, View};
use crate::reply::{Reply, failure};
use crate::state::{is_about_networks, is_current};

/// How long the event loop may take; the plugin gives up after 30 s.
const PATIENCE: Duration = Duration::from_secs(25);
/// How long what was written may take to come back from the cluster.
const RETURN: Duration = Duration::from_secs(1);
/// How often it is looked for.
const LOOK: Duration = Duration::from_millis(2);

/// Serves the agent's socket.
pub struct SocketApi {
    inbox: Inbox,
    cluster: Arc<dyn ClusterBackend>,
    metrics: Arc<Metrics>,
    containers: Option<Arc<Containers>>,
    flows: FlowQueries,
}

impl Handler for SocketApi {
    fn handle(&self, request: Request, netns: Option<OwnedFd>, client: Client) -> Answer {
        self.serve(request, netns, client).unwrap_or_else(Answer::Error)
    }
}

impl SocketApi {
    /// Serves the agent behind this inbox.
    pub fn new(inbox: Inbox, cluster: Arc<dyn ClusterBackend>, metrics: Arc<Metrics>) -> SocketApi {
        SocketApi {
            flows: FlowQueries::new(inbox.clone(), PATIENCE),
            inbox,
            cluster,
            metrics,
            containers: None,
        }
    }

    /// Also serves containers that run without Kubernetes.
    #[must_use]
    pub fn with_containers(self, containers: Option<Arc<Containers>>) -> SocketApi {
        SocketApi { containers, ..self }
    }

    fn serve(&self, request: Request, netns: Option<OwnedFd>, client: Client) -> Result<Answer, Failure> {
        match request {
            Request::Add(add) => self.add(add, netns, client),
            Request::Del(Del { key }) => {
                self.metrics.measure("del", || self.pod(|reply| PodRequest::Del { key, reply }))
            }
            Request::Gc(Gc { list, valid }) => self.pod(|reply| PodRequest::Gc { list, valid, reply }),
            Request::Check(check) => self.pod(|reply| PodRequest::Check { check, netns, reply }),
            Request::Ready { network } => self.ask(Needs::NOTHING, move |view| view.admits(&network)),
            Request::Status => self.ask_with_members(Needs::STATUS, |view, members| Ok(view.status(members))),
            Request::Nodes => self.ask_with_members(Needs::EXPLAIN, |view, members| Ok(view.nodes(members))),
            Request::Peers => self.peers(),
            Request::Endpoints => self.ask(Needs::DENIALS, |view| view.endpoints()),
            Request::AllEndpoints => {
                self.ask(Needs::NOTHING, |view| Ok(query::report_all_endpoints(view.state.world())))
            }
            Request::Denied => self.ask(Needs::DENIALS.and(Needs::READINESS), |view| view.denied()),
            Request::Flows(query) => self.flows.answer(query, ok).inspect(|_| tartan_kernel::trim_heap()),
            Request::Evaluate { objects, connections } => Ok(ok(&self.evaluate(objects, &connections)?)),
            Request::Explain(asked) => Ok(ok(&self.explain(asked)?)),
            Request::ExplainWithProbe(asked) => Ok(ok(&self.explain_with_probe(&asked)?)),
            Request::Ipam => self.ask(Needs::NOTHING, |view| Ok(view.ipam())),
            Request::Routes => self.ask(Needs::NOTHING, |view| Ok(view.routes())),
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
                objects.iter_mut().for_each(|object| drop(self.complete(object)));
                Ok(ok(&self.plan(objects)?))
            }
            Request::Outages { mut objects } => {
                objects.iter_mut().for_each(|object| drop(self.complete(object)));
                Ok(ok(&self.outages(objects)?))
            }
            Request::Unmatched { objects } => Ok(ok(&self.unmatched(objects)?)),
            Request::GroupsLeftOut => Ok(ok(&self.groups_left_out()?)),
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
            Request::Apply { objects } => Ok(ok(&self.apply(objects)?)),
            Request::Get { kind, name } => Ok(ok(&self.cluster.get(kind, name.as_deref())?)),
            Request::Delete { kind, name } => Ok(ok(&self.delete(kind, name)?)),
            Request::Wait => self.wait_for_all().map(|_| ok(&())),
            Request::Confirm => Ok(ok(&self.wait_for_all()?)),
            Request::Leave(leave) => Ok(ok(&self.leave(leave)?)),
            Request::StopMakingNetworks => {
                self.containers.iter().for_each(|containers| containers.stop_making_networks());
                Ok(ok(&()))
            }
            Request::Restart => Ok(ok(&restart()?)),
        }
    }

    /// podman tells a container's labels only after its ADD: until then policies cut it off.
    fn add(&self, mut add: Add, netns: Option<OwnedFd>, client: Client) -> Result<Answer, Failure> {
        let is_podmans = add.container.as_ref().is_some_and(|it| it.runtime == Runtime::Podman);
        let podman = self.containers.as_ref().filter(|containers| is_podmans && containers.has_podman());
        if let Some(container) = &mut add.container {
            container.awaits_labels = podman.is_some();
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

    /// Adds why the store cannot be reached, if so: the runtime's message about a pod is the first thing that people see.
    fn with_store_error(&self, failure: Failure) -> Failure {
        if failure.code != FailureCode::TryAgain {
            return failure;
        }
        let error = |view: &View<'_>| view.cluster.connection().err().map(|error| error.to_string());
        let Ok(Some(error)) = self.inbox.ask(Needs::NOTHING, RETURN, error) else { return failure };
        Failure { message: format!("{}; the store: {error}", failure.message), ..failure }
    }

    fn pod<T: Serialize>(&self, make: impl FnOnce(Reply<T>) -> PodRequest) -> Result<Answer, Failure> {
        Ok(ok(&self.inbox.request(PATIENCE, |reply| Event::Pod(make(reply)))?))
    }

    fn answer<T: Send + 'static>(
        &self,
        needs: Needs,
        answer: impl FnOnce(&View<'_>) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        self.inbox.ask(needs, PATIENCE, answer)?
    }

    fn ask<T: Serialize + Send + 'static>(
        &self,
        needs: Needs,
        answer: impl FnOnce(&View<'_>) -> Result<T, Failure> + Send + 'static,
    ) -> Result<Answer, Failure> {
        Ok(ok(&self.answer(needs, answer)?))
    }

    /// Also tells who lives. The cluster is asked from here: the event loop does not wait for it.
    fn ask_with_members<T: Serialize + Send + 'static>(
        &self,
        needs: Needs,
        answer: impl FnOnce(&View<'_>, Option<&Members>) -> Result<T, Failure> + Send + 'static,
    ) -> Result<Answer, Failure> {
        let members = self.cluster.members();
        self.ask(needs, move |view| answer(view, members.as_ref()))
    }

    /// Policies judge the pods behind a Service. The cluster is asked from here, as it takes a while. Without its answer the
    /// address is judged as it is: people ask most when something is away.
    fn explain(&self, asked: Explain) -> Result<Explanation, Failure> {
        let (service, hint) = match asked.destination {
            Party::Address(address) => match self.service_at(address, &asked) {
                Err(Failure { code: FailureCode::Store, message }) => {
                    let hint = format!("if {address} is a Service address, try again later: {message}");
                    (None, Some(hint))
                }
                found => (found?, None),
            },
            Party::Node(_) | Party::Pod(_) => (None, None),
        };
        let explain = move |view: &View<'_>, members: Option<&Members>| match &service {
            Some(targets) => view.explain_service(&asked, targets, members),
            None => view.explain(&asked, members),
        };
        let first = explain.clone();
        let mut told = self.answer(Needs::EXPLAIN, move |view| first(view, None))?;
        // A problem is confirmed with what is too expensive for each of many questions.
        if told.problem.is_some() || told.hint.is_some() {
            let members = self.cluster.members();
            told = self.answer(Needs::STATUS, move |view| explain(view, members.as_ref()))?;
        }
        Ok(Explanation { hint: told.hint.or(hint), ..told })
    }

    fn explain_with_probe(&self, asked: &Explain) -> Result<Explanation, Failure> {
        let explained = self.explain(asked.clone())?;
        let (packet, client) = (TestPacket::new(asked, &explained)?, explained.from);
        let place = self.answer(Needs::NOTHING, move |view| view.namespace_of(client))?;
        let mut explained =
            Explanation { probe: Some(packet.send(place.as_ref(), &explained)?), ..explained };
        if explained.verdict == Verdict::Allow && explained.problem.is_none() && !explained.works() {
            let (members, ends) = (self.cluster.members(), [explained.from, explained.to]);
            let suspect =
                move |view: &View<'_>| Ok(ClusterHealth::new(view, members.as_ref()).silent_end(ends));
            explained.problem = self.answer(Needs::NOTHING, suspect)?;
            explained.hint = explained.hint.filter(|_| explained.problem.is_none());
        }
        Ok(explained)
    }

    /// What `tartan peers` shows. If a peer does not answer, a route of another program may be the reason, so these are read.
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

    fn mesh(&self) -> Result<&dyn MeshControl, Failure> {
        let store = self.cluster.kind();
        let message = format!("this cluster is not a gossip mesh: it uses another store ({store})");
        self.cluster.mesh().ok_or_else(|| invalid(message))
    }

    /// Waits for the threads of the sleeve, not for the event loop: a peer that is away takes seconds.
    fn test_passwords(&self) -> Result<PasswordTest, Failure> {
        let tunnel = self.answer(Needs::NOTHING, |view| Ok(view.tunnel.backend()))?;
        let (reply, answer) = Reply::channel();
        tunnel.test_passwords(reply);
        let late = |_| Err(failure(FailureCode::TryAgain, "the test timed out; try again"));
        let found = answer.recv_timeout(PATIENCE).unwrap_or_else(late)?;
        self.answer(Needs::NOTHING, move |view| Ok(view.password_test(&found)))
    }

    fn apply(&self, mut objects: Vec<Object>) -> Result<Vec<Applied>, Failure> {
        let proposal = NetworkProposal::new(&objects)?;
        if !proposal.is_empty() {
            self.answer(Needs::NOTHING, move |view| {
                proposal.conflict(view).map(invalid).map_or(Ok(()), Err)
            })?;
        }
        let apply = |object: &mut Object| {
            self.complete(object)?;
            let action = self.cluster.put(object)?;
            Ok(applied(object.kind(), object.name(), action))
        };
        let applied = objects.iter_mut().map(apply).collect::<Result<Vec<Applied>, Failure>>()?;
        self.wait_until_current(objects);
        Ok(applied)
    }

    /// Waits until the event loop knows the objects about networks as they were written, so that its next answers heed them.
    /// They come back from the cluster within milliseconds, unless it fails just now.
    fn wait_until_current(&self, mut objects: Vec<Object>) {
        objects.retain(is_about_networks);
        let until = Instant::now() + RETURN;
        while !objects.is_empty() {
            thread::sleep(LOOK);
            let left = until.saturating_duration_since(Instant::now());
            let missing = move |view: &View<'_>| {
                objects.retain(|object| !is_current(view.state.world(), object));
                objects
            };
            let Ok(missing) = self.inbox.ask(Needs::NOTHING, left, missing) else { return };
            objects = missing;
        }
    }

    /// Waits for every node to confirm. Returns the nodes that are down.
    fn wait_for_all(&self) -> Result<Vec<NodeName>, Failure> {
        let Unconfirmed { late, absent } = self.cluster.wait_for_all()?;
        let absentees = if absent.is_empty() {
            Absentees::default()
        } else {
            self.answer(Needs::NOTHING, move |view| Absentees::find(view.state.world(), &absent))?
        };
        absentees.conclude(late)
    }

    /// Fills in what is decided when an object is written first.
    fn complete(&self, object: &mut Object) -> Result<(), Failure> {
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
        network.complete(stored);
        network.record_defaults(stored);
        Ok(())
    }

    fn delete(&self, kind: ObjectKind, name: String) -> Result<Applied, Failure> {
        let is_remembered = || {
            let Some(key) = ObjectKey::new(kind, &name) else { return false };
            self.answer(Needs::NOTHING, move |view| Ok(view.remembers(&key))) == Ok(true)
        };
        self.cluster.delete(kind, &name, &is_remembered)?;
        Ok(applied(kind, name, Action::Deleted))
    }

    /// This node leaves, or another one is taken out whose agent is dead.
    fn leave(&self, leave: Leave) -> Result<Left, Failure> {
        if let Some(node) = &leave.node {
            let called = node.clone();
            // If the loop cannot say, the cluster's word is enough.
            let known = self.answer(Needs::NOTHING, move |view| Ok(view.known_nodes(&called)));
            match self.cluster.remove_node(node, known.unwrap_or_default()) {
                Ok(left) => return Ok(left),
                Err(Removal::Refused(failure)) => return Err(failure),
                Err(Removal::This) => {}
            }
        }
        self.inbox.request(PATIENCE, |reply| Event::Leave(LeaveRequest { leave, reply }))
    }
}

/// Has the agent start again with the configuration as it is now.
fn restart() -> Result<(), Failure> {
    if let Err(refused) = Config::load(tartan_api::VERSION) {
        return Err(invalid(format!(
            "the new configuration is invalid, so the agent keeps the previous one: {refused}"
        )));
    }
    // The event loop reads it, and ends after this answer is on its way.
    kill(Pid::this(), Signal::SIGHUP).map_err(|error| failure(FailureCode::TryAgain, error.to_string()))
}

/// What became of an object. Where two groups have a kind of one name, the version says which is meant.
fn applied(kind: ObjectKind, name: String, action: Action) -> Applied {
    let is_calicos = kind == ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy);
    let api_version = is_calicos.then(|| kind.api_version().to_owned());
    Applied { kind, api_version, name, action }
}

fn invalid(message: String) -> Failure {
    failure(FailureCode::Invalid, message)
}

/// An answer with what was asked for.
fn ok<T: Serialize>(value: &T) -> Answer {
    match serde_json::to_value(value) {
        Ok(value) => Answer::Ok(value),
        Err(error) => {
            Answer::Error(failure(FailureCode::Kernel, format!("cannot serialize the response: {error}")))
        }
    }
}
