//! A simulated node and its agent, driven step by step by a test.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use tartan_api::cni::{Add, Added, Check, ListedInterface};
use tartan_api::prev::ListedRoute;
use tartan_api::rpc::{Failure, FailureCode, Leave};
use tartan_api::verb::{LeaveResult, NodeRow, Plan, Status};
use tartan_dataplane::{Link, Row};
use tartan_decide::{ProxyAnswer, ProxyQuestion};
use tartan_model::{AttachmentKey, Bandwidth, InterfaceAddress, NodeId, UplinkChoice};
use tartan_objects::object::parse;
use tartand::agent::{Agent, Parts};
use tartand::cluster::{ClusterBackend, Exit, LeaveRequest};
use tartand::event::{Event, Inbox};
use tartand::installation::Installation;
use tartand::kernel::{Needs, UplinkConfig};
use tartand::machine::Fingerprint;
use tartand::metrics::Metrics;
use tartand::node::Identity;
use tartand::pods::PodRequest;
use tartand::query::{Query, View};
use tartand::reply::Reply;
use tartand::state::Journal;
use tartand::tunnel::TunnelEvent;
use tempfile::TempDir;

use crate::authorizer::FakeAuthorizer;
use crate::cluster::{Connection, MemoryCluster};
use crate::kernel::{AgentDied, FakeKernel, FakeNode};
use crate::tunnel::FakeTunnel;

/// Directory on an in-memory file system. It is used if it exists, so that tests do not wait for the disk.
const TMPFS_PATH: &str = "/dev/shm";
/// Name of the network that pods are added to, and of its CNI configuration list.
const NETWORK: &str = "default";
/// Maximum number of ticks at one simulated instant. An agent that needs more is assumed to be in an endless loop.
const MAX_TICKS_PER_INSTANT: usize = 100;

/// A simulated node with its agent. Requests are queued, and processed by the next tick.
pub struct TestAgent {
    /// The node's simulated kernel.
    pub kernel: FakeNode,
    identity: Identity,
    cluster: MemoryCluster,
    folder: TempDir,
    /// The running agent, or `None` while it is down.
    running: Option<Running>,
    has_requests: bool,
    /// Number of times that the machine has rebooted.
    boots: usize,
}

struct Running {
    agent: Agent<FakeKernel>,
    inbox: Inbox,
    connection: Arc<Connection>,
    tunnel: Arc<FakeTunnel>,
    authorizer: Arc<FakeAuthorizer>,
}

/// The agent's reply to a request. It may not have arrived yet.
pub struct Answer<T>(Receiver<Result<T, Failure>>);

impl<T> Answer<T> {
    /// Takes the reply, or returns `None` if it has not arrived or was already taken.
    pub fn get(&self) -> Option<Result<T, Failure>> {
        self.0.try_recv().ok()
    }

    /// Returns the value of a successful reply. Panics if there is no reply or the request failed.
    #[track_caller]
    pub fn ok(self) -> T {
        self.get().expect("the agent replied").expect("the request succeeded")
    }

    /// Returns the reply's failure code. Panics if there is no reply or the request succeeded.
    #[track_caller]
    pub fn code(self) -> FailureCode {
        self.get().expect("the agent replied").err().expect("the request failed").code
    }
}

impl TestAgent {
    /// Creates the node `n{number}` and starts its agent, without running a tick.
    pub fn start(cluster: &MemoryCluster, number: u16) -> TestAgent {
        TestAgent::start_as(cluster, number, &format!("n{number}"), false)
    }

    /// Like [`TestAgent::start`], but with a custom node name. If `takes_over` is true, the agent takes the name even if a live
    /// node holds it.
    pub fn start_as(cluster: &MemoryCluster, number: u16, name: &str, takes_over: bool) -> TestAgent {
        let folder = tempfile::tempdir_in(TMPFS_PATH).or_else(|_| tempfile::tempdir()).expect("a folder");
        let [high, low] = number.to_be_bytes();
        let address =
            InterfaceAddress::new(Ipv4Addr::new(192, 168, high, low).into(), 16).expect("an address");
        let id = NodeId::from_bytes([high, low].repeat(8).try_into().expect("16 bytes"));
        let mut agent = TestAgent {
            kernel: FakeNode::new(folder.path(), address),
            identity: Identity {
                id,
                name: name.parse().expect("a name"),
                machine: Fingerprint::default(),
                is_original: true,
                is_renamed: false,
            },
            cluster: cluster.clone(),
            folder,
            running: None,
            has_requests: false,
            boots: 0,
        };
        agent.run(takes_over);
        agent
    }

    fn run(&mut self, takes_over: bool) {
        let (inbox, events) = Inbox::new().expect("a descriptor");
        let connection = self.cluster.connect(&self.identity, inbox.cluster_events(), takes_over);
        let tunnel = Arc::new(FakeTunnel::default());
        let authorizer = Arc::new(FakeAuthorizer::default());
        let uplink = UplinkConfig {
            interface: UplinkChoice::DefaultRoute,
            address: None,
            public_addresses: Vec::new(),
        };
        let parts = Parts {
            services: tartan_decide::ServiceSettings::default(),
            swept_file: None,
            busy_ports_file: None,
            identity: self.identity.clone(),
            uplink,
            labels: BTreeMap::new(),
            probes: false,
            installation: Installation::default(),
            serves_names: false,
            journal: self.open_journal(),
            kernel: self.kernel.open(),
            cluster: connection.clone(),
            events,
            routes: inbox.route_events(),
            tunnel: tunnel.clone(),
            authorizer: authorizer.clone(),
            metrics: Arc::new(Metrics::new()),
        };
        let agent = Agent::build(parts, self.cluster.now()).expect("the agent starts");
        self.running = Some(Running { agent, inbox, connection, tunnel, authorizer });
    }

    fn open_journal(&self) -> Journal {
        let boot = format!("boot-{}", self.boots);
        Journal::open_in_boot(&self.state_folder(), Some(boot)).expect("the journal opens")
    }

    fn state_folder(&self) -> PathBuf {
        self.folder.path().join("state")
    }

    pub fn id(&self) -> NodeId {
        self.identity.id
    }

    /// Returns true if the agent is running.
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns this agent's connection to the cluster.
    pub fn connection(&self) -> &dyn ClusterBackend {
        self.running().connection.as_ref()
    }

    /// Returns this agent's fake sleeve (userspace tunnel).
    pub fn tunnel(&self) -> &FakeTunnel {
        &self.running().tunnel
    }

    /// Returns the fake authorization server for the proxies of this agent's pods.
    pub fn authorizer(&self) -> &FakeAuthorizer {
        &self.running().authorizer
    }

    /// Sends a proxy's authorization request to the event loop, runs one tick, and returns the answer.
    pub fn ask_for_proxy(&mut self, question: ProxyQuestion) -> ProxyAnswer {
        let (sender, answered) = channel();
        let answer = move |answer| sender.send(answer).expect("the receiver is waiting");
        let ask = self.running().inbox.proxy_questions();
        assert!(ask(question, Box::new(answer)), "the agent takes questions");
        self.tick();
        answered.recv().expect("the agent answers within a tick")
    }

    /// Sends the agent an event as if it came from the sleeve (userspace tunnel).
    pub fn report_tunnel(&mut self, event: TunnelEvent) {
        self.put(Event::Tunnel(event));
    }

    /// Returns the inbox through which other threads send events to this agent. The next tick processes them.
    pub fn inbox(&self) -> Inbox {
        self.running().inbox.clone()
    }

    /// Queues an event for the agent's next tick.
    pub fn put(&mut self, event: Event) {
        assert!(self.running().inbox.put(event), "the agent takes events");
        self.has_requests = true;
    }

    fn running(&self) -> &Running {
        self.running.as_ref().expect("the agent runs")
    }

    /// Runs one tick. Returns the reason if the agent exited, and `None` if it is still running or was killed.
    pub fn tick(&mut self) -> Option<Exit> {
        let now = self.cluster.now();
        let running = self.running.as_mut()?;
        self.has_requests = false;
        match catch_unwind(AssertUnwindSafe(|| running.agent.tick(now))) {
            Ok(ControlFlow::Continue(())) => None,
            Ok(ControlFlow::Break(exit)) => {
                self.running = None;
                Some(exit)
            }
            Err(cause) if cause.is::<AgentDied>() => {
                self.kill();
                None
            }
            Err(cause) => resume_unwind(cause),
        }
    }

    /// Returns true if the agent needs a tick: a deadline has passed, or events are pending.
    pub fn is_due(&self) -> bool {
        let now = self.cluster.now();
        let is_late = |running: &Running| running.agent.deadline(now).is_some_and(|at| at <= now);
        let has_news = self.cluster.take_news(&self.id());
        self.running.as_ref().is_some_and(is_late)
            || has_news
            || self.has_requests
            || self.kernel.has_events()
    }

    /// Skips the agent in this round, and keeps it due for the next one.
    pub(crate) fn postpone(&mut self) {
        self.has_requests = true;
    }

    /// Runs the cluster's commands and the agent's ticks until both are idle, without advancing time. Returns the reason if the
    /// agent exited.
    #[track_caller]
    pub fn settle(&mut self) -> Option<Exit> {
        for _ in 0..MAX_TICKS_PER_INSTANT {
            self.cluster.carry_out();
            if !self.is_running() || !self.is_due() {
                return None;
            }
            if let Some(exit) = self.tick() {
                return Some(exit);
            }
        }
        panic!("the agent does not become idle");
    }

    /// Advances time one second at a time, and lets the agent settle after each. Returns the reason if the agent exited.
    #[track_caller]
    pub fn wait(&mut self, seconds: u64) -> Option<Exit> {
        for _ in 0..seconds {
            self.cluster.advance(Duration::from_secs(1));
            if let Some(exit) = self.settle() {
                return Some(exit);
            }
        }
        None
    }

    /// Kills the agent. Its kernel state, its journal and the lease on its name remain.
    pub fn kill(&mut self) {
        self.running = None;
        self.cluster.disconnect(&self.id());
    }

    /// Kills the agent if it is running, and starts a new one on the same node.
    pub fn restart(&mut self) {
        self.kill();
        self.run(false);
    }

    /// Simulates a reboot after a power failure. The namespaces of `pods` disappear, and the runtime sends no DEL for them.
    pub fn reboot(&mut self, pods: &[&str]) {
        self.kill();
        pods.iter().for_each(|pod| self.kernel.delete_netns(pod));
        self.boots += 1;
        self.run(false);
    }

    /// Sends a CNI ADD for a pod, in a network namespace with the same name.
    pub fn add(&mut self, pod: &str) -> Answer<Added> {
        self.add_with(pod, |_| {})
    }

    /// Like [`TestAgent::add`], but lets `change` modify the request first.
    pub fn add_with(&mut self, pod: &str, change: impl FnOnce(&mut Add)) -> Answer<Added> {
        self.send_add(pod, pod, change, || false)
    }

    /// Sends a CNI ADD for `container`, in the network namespace named `netns`.
    pub fn add_in(&mut self, netns: &str, container: &str) -> Answer<Added> {
        self.send_add(netns, container, |_| {}, || false)
    }

    /// Sends a CNI ADD whose client disconnects before the agent starts processing it.
    pub fn add_abandoned(&mut self, pod: &str) -> Answer<Added> {
        self.send_add(pod, pod, |_| {}, || true)
    }

    /// Sends a CNI ADD whose client disconnects after the agent has started processing it.
    pub fn add_abandoned_halfway(&mut self, pod: &str) -> Answer<Added> {
        let has_begun = AtomicBool::new(false);
        self.send_add(pod, pod, |_| {}, move || has_begun.swap(true, Ordering::Relaxed))
    }

    fn send_add(
        &mut self,
        netns: &str,
        container: &str,
        change: impl FnOnce(&mut Add),
        is_abandoned: impl Fn() -> bool + Send + 'static,
    ) -> Answer<Added> {
        let mut add = Add {
            key: key(container),
            pod: format!("default/{container}").parse().expect("a pod's name"),
            network: NETWORK.parse().expect("a network's name"),
            netns: self.kernel.netns_path(netns).to_string_lossy().into_owned(),
            labels: [("app".into(), container.into())].into(),
            list: NETWORK.parse().ok(),
            ips: Vec::new(),
            mac: None,
            uid: None,
            host_ports: Vec::new(),
            bandwidth: Bandwidth::default(),
            container: None,
        };
        change(&mut add);
        let netns = Some(self.kernel.open_netns(netns));
        let is_abandoned = Box::new(is_abandoned);
        self.request(|reply| Event::Pod(PodRequest::Add { add, netns, is_abandoned, reply }))
    }

    /// Sends a CNI DEL for a pod.
    pub fn del(&mut self, pod: &str) -> Answer<()> {
        self.request(|reply| Event::Pod(PodRequest::Del { key: key(pod), reply }))
    }

    /// Simulates a CNI DEL while the agent is down. The plugin records it in the journal for the next agent.
    pub fn del_while_away(&self, pod: &str) {
        assert!(!self.is_running(), "the agent must be down");
        self.open_journal().begin_dels([&key(pod)].into_iter()).expect("the journal can be written");
    }

    /// Sends a CNI GC, which deletes the interfaces of all pods except those in `valid`.
    pub fn gc(&mut self, valid: &[&str]) -> Answer<()> {
        let valid: BTreeSet<AttachmentKey> = valid.iter().map(|pod| key(pod)).collect();
        let list = NETWORK.parse().expect("a list's name");
        self.request(|reply| Event::Pod(PodRequest::Gc { list, valid, reply }))
    }

    /// Sends a CNI CHECK, which compares a pod's interface with the result of its ADD.
    pub fn check(&mut self, pod: &str, added: &Added) -> Answer<()> {
        let listed = ListedInterface {
            mac: Some(added.container.mac),
            mtu: Some(added.mtu),
            addresses: added.ips.iter().map(|ip| ip.address).collect(),
            routes: added.routes.iter().map(|it| ListedRoute { dst: it.dst, gw: Some(it.gw) }).collect(),
        };
        let (check, netns) = (Check { key: key(pod), listed }, Some(self.kernel.open_netns(pod)));
        self.request(|reply| Event::Pod(PodRequest::Check { check, netns, reply }))
    }

    /// Asks the agent to remove its node from the cluster.
    pub fn leave(&mut self, leave: Leave) -> Answer<LeaveResult> {
        self.request(|reply| Event::Leave(LeaveRequest { leave, reply }))
    }

    /// Queues an event that carries a reply channel, and returns the pending reply.
    pub fn request<T>(&mut self, event: impl FnOnce(Reply<T>) -> Event) -> Answer<T> {
        let (reply, answer) = Reply::channel();
        self.put(event(reply));
        Answer(answer)
    }

    /// Runs one tick, and returns the result of `tartan status`.
    pub fn status(&mut self) -> Status {
        let members = self.connection().members();
        self.ask(Needs::STATUS, move |view| view.status(members.as_ref()))
    }

    /// Runs one tick, and returns the result of `tartan nodes`.
    pub fn nodes(&mut self) -> Vec<NodeRow> {
        let connection = self.connection();
        let members = connection.members().map(|members| members.with_degradations(connection, None));
        self.ask(Needs::EXPLAIN, move |view| view.nodes(members.as_ref()))
    }

    /// Runs one tick, and returns the result of `tartan plan -f` for the objects in `text`.
    #[track_caller]
    pub fn plan(&mut self, text: &str) -> Plan {
        let objects = parse("test", text).expect("objects");
        self.ask(Needs::PLAN, move |view| view.plan(&objects)).expect("a plan")
    }

    /// Runs one tick, and returns the reason why `tartan apply` would refuse the objects in `text`.
    #[track_caller]
    pub fn refusal(&mut self, text: &str) -> Option<String> {
        let objects = parse("test", text).expect("objects");
        self.ask(Needs::PLAN, move |view| view.refusal(&objects)).expect("valid objects")
    }

    fn ask<T: Send + 'static>(
        &mut self,
        needs: Needs,
        answer: impl FnOnce(&View<'_>) -> T + Send + 'static,
    ) -> T {
        let (sender, answered) = channel();
        let answer = move |view: &View<'_>| sender.send(answer(view)).expect("the receiver is waiting");
        assert!(self.running().inbox.put(Event::Query(Query::new(needs, answer))));
        self.tick();
        answered.recv().expect("the agent answers within a tick")
    }

    /// Returns the codes of the conditions that make the node unhealthy.
    pub fn reasons(&mut self) -> Vec<String> {
        let status = self.status();
        let reasons = status.conditions.into_iter().filter(|it| status.reasons.contains(&it.message));
        reasons.map(|condition| condition.code).collect()
    }

    /// Returns the host-side link of a pod's interface. It is found by its alias, which contains the pod's name.
    pub fn host_link(&self, pod: &str) -> Option<Link> {
        let alias = format!("tartan pod default/{pod}");
        let rows = self.kernel.rows();
        rows.iter().find_map(|row| match row {
            Row::Link(link) if *link.alias == *alias => Some(link.clone()),
            _ => None,
        })
    }

    /// Kills the agent, deletes its state directory, and starts a new agent. Only the kernel then has a record of the pods.
    pub fn lose_state(&mut self) {
        self.kill();
        fs::remove_dir_all(self.state_folder()).expect("the state is there");
        self.run(false);
    }

    /// Renames the journal file, as a user might by mistake.
    pub fn hide_journal(&self) {
        let path = self.state_folder().join("records.db");
        fs::rename(&path, path.with_extension("hidden")).expect("the journal is there");
    }

    /// Restores the journal file that [`TestAgent::hide_journal`] renamed.
    pub fn unhide_journal(&self) {
        let path = self.state_folder().join("records.db");
        fs::rename(path.with_extension("hidden"), &path).expect("the journal is there");
    }
}

/// Returns the container ID and interface name by which the runtime identifies a pod's interface.
fn key(pod: &str) -> AttachmentKey {
    AttachmentKey {
        container: pod.parse().expect("a container's id"),
        interface: "eth0".parse().expect("a name"),
    }
}
