//! Tests of the labels of podman containers. Labels from network options arrive with the ADD, and the agent queries
//! podman for the rest.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_api::netavark::Attachment;
use tartan_api::rpc::{Answer, Request};
use tartan_rpc::{Server, Serving};
use tartan_sim::{MemoryCluster, TestAgent};
use tartand::api::SocketApi;
use tartand::config::ContainerConfig;
use tartand::containers::Containers;
use tartand::metrics::Metrics;
use tempfile::TempDir;

use super::agent_in_cluster;
use crate::docker::engine::FakeDocker;
use crate::learned_routes::EmptyCluster;

/// The API path for inspecting the container.
const DETAILS: &str = "/v4.0.0/libpod/containers/c1/json";
const TICK: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(60);

fn start_containers(agent: &TestAgent, folder: &Path, podman: PathBuf) -> Containers {
    let config = ContainerConfig { podman: Some(podman), ..ContainerConfig::default() };
    let (netns, metrics) = (agent.kernel.open_own_netns(), Arc::new(Metrics::new()));
    Containers::start_on(netns, &config, folder, folder, agent.inbox(), metrics).unwrap()
}

/// An agent that serves its unix socket.
struct Site {
    agent: TestAgent,
    cluster: MemoryCluster,
    folder: TempDir,
    _serving: Serving,
}

impl Site {
    /// Starts an agent that looks for podman at this socket.
    fn start(folder: TempDir, podman: PathBuf) -> Site {
        let (cluster, agent) = agent_in_cluster();
        let containers = start_containers(&agent, folder.path(), podman);
        let api = SocketApi::new(agent.inbox(), Arc::new(EmptyCluster), Arc::new(Metrics::new()));
        let api = api.with_containers(Some(Arc::new(containers)));
        let server = Server::bind(&folder.path().join("tartand.sock")).unwrap();
        let serving = server.serve(Arc::new(api)).unwrap();
        Site { agent, cluster, folder, _serving: serving }
    }

    fn tick(&mut self) {
        self.cluster.advance(TICK);
        self.cluster.carry_out();
        self.agent.tick();
        thread::sleep(TICK);
    }

    /// Runs the agent until `condition` is true, and panics after [`TIMEOUT`].
    #[track_caller]
    fn until(&mut self, what: &str, condition: impl Fn(&Site) -> bool) {
        let start = Instant::now();
        while !condition(self) {
            assert!(start.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}");
            self.tick();
        }
    }

    /// Adds a container as the plugin does for `podman run --network tartan:tartan.tier=front`.
    #[track_caller]
    fn add(&mut self) {
        let asked = json!({"container_id": "c1", "container_name": "web", "network": {},
            "network_options": {"interface_name": "eth0", "options": {"tartan.tier": "front"}}});
        let attachment: Attachment = serde_json::from_value(asked).unwrap();
        let path = self.agent.kernel.netns_path("web");
        let request = Request::Add(attachment.add(&path.to_string_lossy()).unwrap());
        let (netns, socket) = (self.agent.kernel.open_netns("web"), self.folder.path().join("tartand.sock"));
        let answer = thread::scope(|scope| {
            let call = scope.spawn(|| tartan_rpc::call(&socket, &request, Some(netns.as_fd()), TIMEOUT));
            while !call.is_finished() {
                self.tick();
            }
            call.join().unwrap().unwrap()
        });
        assert!(matches!(answer, Answer::Ok(_)), "{answer:?}");
    }

    /// Returns the labels of each published container, as other nodes' policies see them.
    fn labels(&self) -> Vec<Value> {
        let published = self.cluster.published_by(&self.agent.id());
        published.iter().map(|published| json!(published.labels)).collect()
    }
}

#[test]
fn a_container_is_not_published_until_podman_returns_its_labels() {
    let folder = tempfile::tempdir().unwrap();
    // podman's API is similar enough to Docker's to use the same fake.
    let podman = FakeDocker::start(folder.path());
    podman.set_response(DETAILS, json!({"Config": {"Labels": {"app": "web", "tier": "back"}}}));
    podman.set_held(DETAILS, true);
    let mut site = Site::start(folder, podman.socket.clone());
    site.add();
    site.until("podman is asked", |_| podman.count(DETAILS) > 0);
    (0..50).for_each(|_| site.tick());
    assert_eq!(site.labels(), Vec::<Value>::new());
    podman.set_held(DETAILS, false);
    site.until("it is open", |site| !site.labels().is_empty());
    assert_eq!(site.labels(), [json!({"app": "web", "tier": "front"})], "options win");
}

#[test]
fn without_podmans_socket_a_container_is_published_with_its_option_labels() {
    let folder = tempfile::tempdir().unwrap();
    let absent = folder.path().join("podman.sock");
    let mut site = Site::start(folder, absent);
    site.add();
    site.until("it is open", |site| !site.labels().is_empty());
    assert_eq!(site.labels(), [json!({"tier": "front"})]);
}

#[test]
fn a_container_that_started_without_the_socket_gets_its_labels_at_the_next_start() {
    let folder = tempfile::tempdir().unwrap();
    let (absent, later) = (folder.path().join("podman.sock"), tempfile::tempdir().unwrap());
    let mut site = Site::start(folder, absent);
    site.add();
    site.until("it is open", |site| !site.labels().is_empty());

    let podman = FakeDocker::start(later.path());
    podman.set_response(DETAILS, json!({"Config": {"Labels": {"app": "web"}}}));
    let _restarted = start_containers(&site.agent, later.path(), podman.socket.clone());
    site.until("it has its labels", |site| site.labels() == [json!({"app": "web", "tier": "front"})]);
}
