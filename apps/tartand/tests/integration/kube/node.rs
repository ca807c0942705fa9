//! A test node whose agent runs in real time, with a simulated kernel and the Kubernetes backend.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use tartan_api::cni::{Add, Added};
use tartan_api::rpc::{Answer, Leave, Request};
use tartan_api::verb::{LeaveResult, Status};
use tartan_dataplane::Row;
use tartan_dataplane::policy::PolicyRow;
use tartan_model::{AttachmentKey, Bandwidth, InterfaceAddress, NoUplink, NodeId, UplinkChoice};
use tartan_rpc::Server;
use tartan_sim::{FakeAuthorizer, FakeKernel, FakeNode, FakeTunnel};
use tartand::agent::{Agent, Parts};
use tartand::api::SocketApi;
use tartand::cluster::SavedCopy;
use tartand::cluster::kube::KubeCluster;
use tartand::cluster::{ClusterBackend, LeaveRequest};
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
use tempfile::TempDir;

use super::site::Site;

const TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) struct TestNode {
    pub(crate) cluster: Arc<KubeCluster>,
    identity: Identity,
    kernel: FakeNode,
    inbox: Inbox,
    /// `None` once the agent has exited.
    agent: Option<Agent<FakeKernel>>,
    folder: TempDir,
}

impl TestNode {
    /// Starts the agent of the node `name`. `number` determines the node's ID and address.
    pub(crate) fn start(site: &Site, number: u8, name: &str) -> anyhow::Result<TestNode> {
        TestNode::start_with(site, number, name, SavedCopy::default())
    }

    pub(crate) fn start_with(
        site: &Site,
        number: u8,
        name: &str,
        copy: SavedCopy,
    ) -> anyhow::Result<TestNode> {
        let identity = Identity {
            id: NodeId::from_bytes([number; 16]),
            name: name.parse()?,
            machine: Fingerprint::default(),
            is_original: true,
            is_renamed: false,
        };
        let (inbox, events) = Inbox::new()?;
        let cluster =
            KubeCluster::start(&identity, &site.config, BTreeMap::new(), copy, inbox.cluster_events())?;
        let folder = tempfile::tempdir()?;
        let address = InterfaceAddress::new(Ipv4Addr::new(192, 168, 0, number).into(), 24).unwrap();
        let kernel = FakeNode::new(folder.path(), address);
        let uplink = UplinkConfig {
            interface: UplinkChoice::DefaultRoute,
            address: None,
            public_addresses: Vec::new(),
        };
        let parts = Parts {
            services: tartan_decide::ServiceSettings::default(),
            swept_file: None,
            busy_ports_file: None,
            identity: identity.clone(),
            uplink,
            labels: BTreeMap::new(),
            probes: false,
            installation: Installation::default(),
            serves_names: false,
            journal: Journal::open_in_boot(&folder.path().join("state"), None)?,
            kernel: kernel.open(),
            cluster: cluster.clone(),
            events,
            routes: inbox.route_events(),
            tunnel: Arc::new(FakeTunnel::default()),
            authorizer: Arc::new(FakeAuthorizer::default()),
            metrics: Arc::new(Metrics::new()),
        };
        let agent = Some(Agent::build(parts, Instant::now())?);
        Ok(TestNode { cluster, identity, kernel, inbox, agent, folder })
    }

    pub(crate) fn name(&self) -> &str {
        self.identity.name.as_str()
    }

    fn tick(&mut self) {
        if let Some(agent) = &mut self.agent
            && let ControlFlow::Break(_) = agent.tick(Instant::now())
        {
            self.agent = None;
        }
    }

    /// Runs the agent until `look` returns a value, and panics after [`TIMEOUT`].
    #[track_caller]
    pub(crate) fn until<T>(&mut self, mut look: impl FnMut(&mut TestNode) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.tick();
            if let Some(seen) = look(self) {
                return seen;
            }
            assert!(Instant::now() < deadline, "{:#?}", self.agent.is_some().then(|| self.status()));
            sleep(Duration::from_millis(10));
        }
    }

    #[track_caller]
    pub(crate) fn until_status(&mut self, is_right: impl Fn(&Status) -> bool) {
        self.until(|node| is_right(&node.status()).then_some(()));
    }

    #[track_caller]
    fn request<T>(&mut self, event: impl FnOnce(Reply<T>) -> Event) -> T {
        let (reply, answer) = Reply::channel();
        assert!(self.inbox.put(event(reply)), "the agent takes requests");
        self.until(|_| answer.try_recv().ok()).unwrap_or_else(|failure| panic!("{failure}"))
    }

    /// Changes the node's address, as DHCP might.
    pub(crate) fn move_to(&self, address: &str) {
        self.kernel.set_address(address.parse().unwrap());
    }

    pub(crate) fn remove_uplink(&self) {
        self.kernel.set_uplink(Err(NoUplink::DefaultRoute));
    }

    /// Sends a request through the agent's socket, as `tartan` does.
    #[track_caller]
    pub(crate) fn ask(&mut self, request: Request) -> Answer {
        let api = SocketApi::new(self.inbox.clone(), self.cluster.clone(), Arc::new(Metrics::new()));
        let socket = self.folder.path().join("tartand.sock");
        let _serving = Server::bind(&socket).unwrap().serve(Arc::new(api)).unwrap();
        let asked = spawn(move || tartan_rpc::call(&socket, &request, None, TIMEOUT));
        self.until(|_| asked.is_finished().then_some(()));
        asked.join().unwrap().unwrap()
    }

    #[track_caller]
    pub(crate) fn add(&mut self, pod: &str) -> Added {
        let add = Add {
            key: key(pod),
            pod: format!("default/{pod}").parse().unwrap(),
            network: "default".parse().unwrap(),
            netns: self.kernel.netns_path(pod).to_string_lossy().into_owned(),
            labels: BTreeMap::new(),
            list: "default".parse().ok(),
            ips: Vec::new(),
            mac: None,
            uid: None,
            host_ports: Vec::new(),
            bandwidth: Bandwidth::default(),
            container: None,
        };
        let netns = Some(self.kernel.open_netns(pod));
        self.request(|reply| {
            Event::Pod(PodRequest::Add { add, netns, is_abandoned: Box::new(|| false), reply })
        })
    }

    #[track_caller]
    pub(crate) fn del(&mut self, pod: &str) {
        self.request(|reply| Event::Pod(PodRequest::Del { key: key(pod), reply }));
    }

    /// Makes the node leave the cluster, and removes its pods' interfaces.
    #[track_caller]
    pub(crate) fn leave(&mut self) -> LeaveResult {
        let leave = Leave { force: true, ..Leave::default() };
        self.request(|reply| Event::Leave(LeaveRequest { leave, reply }))
    }

    pub(crate) fn status(&mut self) -> Status {
        let (sender, answered) = channel();
        let answer = move |view: &View<'_>| drop(sender.send(view.status(None)));
        assert!(self.inbox.put(Event::Query(Query::new(Needs::NOTHING, answer))));
        self.tick();
        answered.recv().expect("the agent answers within a tick")
    }

    pub(crate) fn has_policy_table(&self) -> bool {
        self.kernel.rows().iter().any(|row| matches!(row, Row::Policy(PolicyRow::Table(_))))
    }

    /// Returns the node's kernel objects as text, except the policy table, whose epoch counter may change at any time.
    pub(crate) fn rows(&self) -> Vec<String> {
        let rows = self.kernel.rows();
        let lasting = rows.iter().filter(|row| !matches!(row, Row::Policy(PolicyRow::Table(_))));
        lasting.map(ToString::to_string).collect()
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.cluster.stop();
    }
}

fn key(pod: &str) -> AttachmentKey {
    AttachmentKey { container: pod.parse().unwrap(), interface: "eth0".parse().unwrap() }
}
