//! Tests of the agent as Docker's driver, with a simulated kernel, an in-memory cluster and a fake Docker API.

mod driver;
pub(crate) mod engine;
mod watch;

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tartan_containers::Engine;
use tartan_sim::{MemoryCluster, TestAgent};
use tartand::config::ContainerConfig;
use tartand::containers::Containers;
use tartand::metrics::Metrics;
use tempfile::TempDir;

use engine::FakeDocker;

/// A network with routed pods and policy enforcement, so that the containers' labels are published.
const CLUSTER: &str = "{apiVersion: tartan.dev/v1alpha1, kind: ClusterNetwork, metadata: {name: default}, \
    spec: {preset: canal, pools: [{cidr: 10.244.0.0/16}]}}";
const POOL: &str = "10.244.0.0/16";
/// Docker's IDs have 64 hex digits.
const NETWORK: &str = "001c7a3f5e9d2b4c6a8f0e1d3c5b7a9f001c7a3f5e9d2b4c6a8f0e1d3c5b7a9f";
const WEB: &str = "c92739f05e0d4f2c8e6a3b1f9d7c5e4ac92739f05e0d4f2c8e6a3b1f9d7c5e4a";
const DB: &str = "d81628e94f1c3e1b7d592a0e8c6b4d39d81628e94f1c3e1b7d592a0e8c6b4d39";
const TICK: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A node with Docker and an agent.
struct Site {
    agent: TestAgent,
    cluster: MemoryCluster,
    docker: FakeDocker,
    /// A client for the driver's socket, which plays the role of dockerd.
    plugin: Engine,
    containers: Option<Containers>,
    folder: TempDir,
}

impl Site {
    fn start() -> Site {
        let cluster = MemoryCluster::default();
        cluster.apply(CLUSTER);
        let mut agent = TestAgent::start(&cluster, 1);
        agent.settle();
        let folder = tempfile::tempdir().unwrap();
        let docker = FakeDocker::start(folder.path());
        let plugin = Engine::new(&folder.path().join("docker.sock"));
        let mut site = Site { agent, cluster, docker, plugin, containers: None, folder };
        site.start_containers();
        site
    }

    fn start_containers(&mut self) {
        let before = self.comparisons();
        self.start_driver(Some(self.docker.socket.clone()));
        self.until("the agent has asked Docker what it runs", |site| site.comparisons() > before);
    }

    fn start_driver(&mut self, docker: Option<PathBuf>) {
        // Stop the previous instance first, because both would bind the same socket.
        drop(self.containers.take());
        let config = ContainerConfig { docker, ..ContainerConfig::default() };
        let (netns, inbox) = (self.agent.kernel.open_own_netns(), self.agent.inbox());
        let metrics = Arc::new(Metrics::new());
        let started =
            Containers::start_on(netns, &config, self.folder.path(), self.folder.path(), inbox, metrics);
        self.containers = Some(started.unwrap());
    }

    /// Returns how often the agent has listed Docker's networks to compare them with its own interfaces.
    fn comparisons(&self) -> usize {
        self.docker.count(engine::NETWORKS)
    }

    /// Runs the agent's event loop once, and advances its simulated clock in step with real time.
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

    /// Calls the driver as dockerd does.
    #[track_caller]
    fn call(&mut self, method: &str, request: &Value) -> Value {
        let plugin = self.plugin.clone();
        thread::scope(|scope| {
            let call = scope.spawn(|| call(&plugin, method, request));
            while !call.is_finished() {
                self.tick();
            }
            call.join().unwrap()
        })
    }

    /// Creates a container's interface with the same calls as dockerd, and returns the response to `Join`.
    #[track_caller]
    fn join(&mut self, endpoint: &str, options: &Value) -> Value {
        let asked = json!({"PoolID": POOL, "Address": "", "Options": null});
        let given = self.call("IpamDriver.RequestAddress", &asked);
        let interface = json!({"Address": given["Address"], "AddressIPv6": "", "MacAddress": ""});
        let request =
            json!({"NetworkID": NETWORK, "EndpointID": endpoint, "Interface": interface, "Options": options});
        let created = self.call("NetworkDriver.CreateEndpoint", &request);
        assert!(created["Interface"]["MacAddress"].is_string(), "{created}");
        self.call("NetworkDriver.Join", &self.join_request(endpoint))
    }

    /// Creates Docker's network with these options, and returns the answer.
    #[track_caller]
    fn create_network(&mut self, options: &Value) -> Value {
        let pools = json!([{"AddressSpace": "tartan", "Gateway": "0.0.0.0/0", "Pool": POOL}]);
        self.call(
            "NetworkDriver.CreateNetwork",
            &json!({"NetworkID": NETWORK, "Options": options, "IPv4Data": pools}),
        )
    }

    /// Publishes container port 80 on one TCP host port from `first` to `last`, and returns the driver's response.
    #[track_caller]
    fn publish(&mut self, endpoint: &str, first: u16, last: u16) -> Value {
        let port =
            json!({"Proto": 6, "IP": "", "Port": 80, "HostIP": "", "HostPort": first, "HostPortEnd": last});
        let request = json!({"EndpointID": endpoint, "Options": {"com.docker.network.portmap": [port]}});
        self.call("NetworkDriver.ProgramExternalConnectivity", &request)
    }

    fn join_request(&self, endpoint: &str) -> Value {
        // The file does not exist yet: dockerd creates it after `Join`.
        let sandbox = self.folder.path().join("netns").join(&endpoint[..12]);
        json!({"NetworkID": NETWORK, "EndpointID": endpoint, "SandboxKey": sandbox, "Options": {}})
    }

    /// Runs the agent until `tartan status` shows the condition `code` or, if `is_warned` is false, no longer shows it.
    #[track_caller]
    fn until_warned(&mut self, code: &str, is_warned: bool) {
        let start = Instant::now();
        while self.agent.status().conditions.iter().any(|condition| condition.code == code) != is_warned {
            assert!(start.elapsed() < TIMEOUT, "{code}: not {is_warned} within {TIMEOUT:?}");
            self.tick();
        }
    }
}

fn call(plugin: &Engine, method: &str, request: &Value) -> Value {
    plugin.post(&format!("/{method}"), request, TIMEOUT).unwrap()
}
