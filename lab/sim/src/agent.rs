//! A node with its agent, as a test tells its story.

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

/// A file system in memory, where there is one: nothing waits for a disk.
const MEMORY: &str = "/dev/shm";
/// The name of the network that pods are added to, and what the runtime calls it.
const NETWORK: &str = "default";
/// After so many ticks at one time an agent does not come to rest.
const RESTLESS: usize = 100;

/// A node with its agent. What was asked of it is done by the next tick.
pub struct TestAgent {
    /// The node's kernel.
    pub kernel: FakeNode,
    identity: Identity,
    cluster: MemoryCluster,
    folder: TempDir,
    /// None while no agent runs.
    running: Option<Running>,
    has_requests: bool,
    /// How often the machine was started again.
    boots: usize,
}

struct Running {
    agent: Agent<FakeKernel>,
    inbox: Inbox,
    connection: Arc<Connection>,
    tunnel: Arc<FakeTunnel>,
    authorizer: Arc<FakeAuthorizer>,
}

/// An answer that may not have come yet.
pub struct Answer<T>(Receiver<Result<T, Failure>>);

impl<T> Answer<T> {
    /// The answer, if it has come since this was last asked.
    pub fn get(&self) -> Option<Result<T, Failure>> {
        self.0.try_recv().ok()
    }

    /// What was asked for.
    #[track_caller]
    pub fn ok(self) -> T {
        self.get().expect("it was answered").expect("it was served")
    }

    /// Why it was not served.
    #[track_caller]
    pub fn code(self) -> FailureCode {
        self.get().expect("it was answered").err().expect("it was refused").code
    }
}

impl TestAgent {
    /// A new node of this number, with an agent that has not ticked yet.
    pub fn start(cluster: &MemoryCluster, number: u16) -> TestAgent {
        TestAgent::start_as(cluster, number, &format!("n{number}"), false)
    }

    /// The same with a name, which `takes_over` takes from a living node.
    pub fn start_as(cluster: &MemoryCluster, number: u16, name: &str, takes_over: bool) -> TestAgent {
        let folder = tempfile::tempdir_in(MEMORY).or_else(|_| tempfile::tempdir()).expect("a folder");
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

    /// The node's id.
    pub fn id(&self) -> NodeId {
        self.identity.id
    }

    /// Whether the agent runs.
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// The cluster as this agent reaches it.
    pub fn connection(&self) -> &dyn ClusterBackend {
        self.running().connection.as_ref()
    }

    /// The sleeve of this agent.
    pub fn tunnel(&self) -> &FakeTunnel {
        &self.running().tunnel
    }

    /// What answers the proxies of this agent's pods.
    pub fn authorizer(&self) -> &FakeAuthorizer {
        &self.running().authorizer
    }

    /// Asks the event loop what it would answer a proxy, which takes a tick.
    pub fn ask_for_proxy(&mut self, question: ProxyQuestion) -> ProxyAnswer {
        let (sender, answered) = channel();
        let answer = move |answer| sender.send(answer).expect("somebody waits for it");
        let ask = self.running().inbox.proxy_questions();
        assert!(ask(question, Box::new(answer)), "the agent takes questions");
        self.tick();
        answered.recv().expect("the agent answers within a tick")
    }

    /// Has the sleeve report something.
    pub fn report_tunnel(&mut self, event: TunnelEvent) {
        self.put(Event::Tunnel(event));
    }

    /// Where other threads put events for this agent, which takes them with its next tick.
    pub fn inbox(&self) -> Inbox {
        self.running().inbox.clone()
    }

    /// Hands an event to the agent.
    pub fn put(&mut self, event: Event) {
        assert!(self.running().inbox.put(event), "the agent takes events");
        self.has_requests = true;
    }

    fn running(&self) -> &Running {
        self.running.as_ref().expect("the agent runs")
    }

    /// Has the agent tick once. Returns why it ended, if it did; one that was killed has no reason.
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

    /// Whether the agent has a reason to tick now.
    pub fn is_due(&self) -> bool {
        let now = self.cluster.now();
        let is_late = |running: &Running| running.agent.deadline(now).is_some_and(|at| at <= now);
        let has_news = self.cluster.take_news(&self.id());
        self.running.as_ref().is_some_and(is_late)
            || has_news
            || self.has_requests
            || self.kernel.has_events()
    }

    /// Lets a round pass: what came in waits for the next one.
    pub(crate) fn postpone(&mut self) {
        self.has_requests = true;
    }

    /// Has the cluster carry out commands and the agent tick until there is nothing left to do at this time.
    #[track_caller]
    pub fn settle(&mut self) -> Option<Exit> {
        for _ in 0..RESTLESS {
            self.cluster.carry_out();
            if !self.is_running() || !self.is_due() {
                return None;
            }
            if let Some(exit) = self.tick() {
                return Some(exit);
            }
        }
        panic!("the agent does not come to rest");
    }

    /// Lets so many seconds pass, during which the agent does what it has to.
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

    /// Kills the agent; its kernel, its journal and its name stay.
    pub fn kill(&mut self) {
        self.running = None;
        self.cluster.disconnect(&self.id());
    }

    /// Kills the agent if it runs, and starts another on the same node.
    pub fn restart(&mut self) {
        self.kill();
        self.run(false);
    }

    /// Starts the machine again after a power failure: the namespaces of these pods are gone, and nobody deletes the pods.
    pub fn reboot(&mut self, pods: &[&str]) {
        self.kill();
        pods.iter().for_each(|pod| self.kernel.delete_netns(pod));
        self.boots += 1;
        self.run(false);
    }

    /// Adds a pod, in the network namespace of that name.
    pub fn add(&mut self, pod: &str) -> Answer<Added> {
        self.add_with(pod, |_| {})
    }

    /// The same with another request.
    pub fn add_with(&mut self, pod: &str, change: impl FnOnce(&mut Add)) -> Answer<Added> {
        self.send_add(pod, pod, change, || false)
    }

    /// Adds a container in the network namespace of another name.
    pub fn add_in(&mut self, netns: &str, container: &str) -> Answer<Added> {
        self.send_add(netns, container, |_| {}, || false)
    }

    /// Adds a pod for a client that is gone before the agent begins.
    pub fn add_abandoned(&mut self, pod: &str) -> Answer<Added> {
        self.send_add(pod, pod, |_| {}, || true)
    }

    /// Adds a pod for a client that goes away once the agent has begun.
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

    /// Deletes a pod's interface.
    pub fn del(&mut self, pod: &str) -> Answer<()> {
        self.request(|reply| Event::Pod(PodRequest::Del { key: key(pod), reply }))
    }

    /// Deletes a pod's interface while no agent runs: the plugin leaves that to the next one.
    pub fn del_while_away(&self, pod: &str) {
        assert!(!self.is_running(), "an agent would be asked");
        self.open_journal().begin_dels([&key(pod)].into_iter()).expect("the journal can be written");
    }

    /// Deletes the interfaces of all pods but these.
    pub fn gc(&mut self, valid: &[&str]) -> Answer<()> {
        let valid: BTreeSet<AttachmentKey> = valid.iter().map(|pod| key(pod)).collect();
        let list = NETWORK.parse().expect("a list's name");
        self.request(|reply| Event::Pod(PodRequest::Gc { list, valid, reply }))
    }

    /// Compares a pod's interface with the result of its ADD.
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

    /// Has the node leave the cluster.
    pub fn leave(&mut self, leave: Leave) -> Answer<LeaveResult> {
        self.request(|reply| Event::Leave(LeaveRequest { leave, reply }))
    }

    /// Hands the agent an event that it answers.
    pub fn request<T>(&mut self, event: impl FnOnce(Reply<T>) -> Event) -> Answer<T> {
        let (reply, answer) = Reply::channel();
        self.put(event(reply));
        Answer(answer)
    }

    /// `tartan status`, which takes a tick.
    pub fn status(&mut self) -> Status {
        let members = self.connection().members();
        self.ask(Needs::STATUS, move |view| view.status(members.as_ref()))
    }

    /// `tartan nodes`, which takes a tick.
    pub fn nodes(&mut self) -> Vec<NodeRow> {
        let connection = self.connection();
        let members = connection.members().map(|members| members.with_degradations(connection, None));
        self.ask(Needs::EXPLAIN, move |view| view.nodes(members.as_ref()))
    }

    /// `tartan plan -f` with these objects, which takes a tick.
    #[track_caller]
    pub fn plan(&mut self, text: &str) -> Plan {
        let objects = parse("test", text).expect("objects");
        self.ask(Needs::PLAN, move |view| view.plan(&objects)).expect("a plan")
    }

    fn ask<T: Send + 'static>(
        &mut self,
        needs: Needs,
        answer: impl FnOnce(&View<'_>) -> T + Send + 'static,
    ) -> T {
        let (sender, answered) = channel();
        let answer = move |view: &View<'_>| sender.send(answer(view)).expect("somebody waits for it");
        assert!(self.running().inbox.put(Event::Query(Query::new(needs, answer))));
        self.tick();
        answered.recv().expect("the agent answers within a tick")
    }

    /// The codes of the reasons why the node is not healthy.
    pub fn reasons(&mut self) -> Vec<String> {
        let status = self.status();
        let reasons = status.conditions.into_iter().filter(|it| status.reasons.contains(&it.message));
        reasons.map(|condition| condition.code).collect()
    }

    /// The host's end of a pod's interface. A pod's name is in its alias.
    pub fn host_link(&self, pod: &str) -> Option<Link> {
        let alias = format!("tartan pod default/{pod}");
        let rows = self.kernel.rows();
        rows.iter().find_map(|row| match row {
            Row::Link(link) if *link.alias == *alias => Some(link.clone()),
            _ => None,
        })
    }

    /// Kills the agent, deletes its state, and starts another: only the node's kernel knows of its pods then.
    pub fn lose_state(&mut self) {
        self.kill();
        fs::remove_dir_all(self.state_folder()).expect("the state is there");
        self.run(false);
    }

    /// Moves the journal's file away, as a person may by mistake.
    pub fn hide_journal(&self) {
        let path = self.state_folder().join("records.db");
        fs::rename(&path, path.with_extension("hidden")).expect("the journal is there");
    }

    /// Puts the journal's file back.
    pub fn unhide_journal(&self) {
        let path = self.state_folder().join("records.db");
        fs::rename(path.with_extension("hidden"), &path).expect("the journal is there");
    }
}

/// The runtime's name for a pod's interface.
fn key(pod: &str) -> AttachmentKey {
    AttachmentKey {
        container: pod.parse().expect("a container's id"),
        interface: "eth0".parse().expect("a name"),
    }
}
