//! A client for the parts of Docker's API that describe networks and their containers (moby, `api/types`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tartan_api::container::pod_name_for;
use tartan_api::docker::{DRIVER, interface_name};
use tartan_containers::{Engine, EngineError};
use tartan_model::{Cidr, IfName, OtherNetworks, PodName, ServiceRole};

/// Default timeout for a request to Docker.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The query, decoded, is `filters={"driver":["tartan"]}`.
const NETWORKS: &str = "/networks?filters=%7B%22driver%22%3A%5B%22tartan%22%5D%7D";
/// The query, decoded, is `filters={"driver":["bridge"]}`.
const BRIDGES: &str = "/networks?filters=%7B%22driver%22%3A%5B%22bridge%22%5D%7D";
const CONTAINERS: &str = "/containers/json?all=1";

/// A client for the Docker daemon.
#[derive(Debug, Clone)]
pub(in crate::containers) struct Docker {
    pub(super) engine: Engine,
    pub(super) socket: PathBuf,
}

/// A Docker network and its endpoints, including those of containers that are still starting.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Network {
    #[serde(default)]
    pub(super) id: String,
    #[serde(rename = "Internal", default)]
    pub(super) is_internal: bool,
    pub(super) name: String,
    pub(super) driver: String,
    #[serde(rename = "IPAM")]
    ipam: Ipam,
    /// The endpoints by container ID. Docker uses another key for an endpoint that has no container yet.
    containers: Option<BTreeMap<String, NetworkEndpoint>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Ipam {
    driver: String,
    config: Option<Vec<Subnet>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Subnet {
    #[serde(default)]
    subnet: String,
}

/// An endpoint in Docker's description of a network.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NetworkEndpoint {
    /// The container's name.
    pub(super) name: String,
    #[serde(rename = "EndpointID")]
    endpoint_id: String,
}

/// An entry in Docker's list of containers.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Container {
    pub(super) id: String,
    names: Option<Vec<String>>,
    pub(super) labels: Option<BTreeMap<String, String>>,
    state: String,
    /// A text such as `Up 2 minutes (unhealthy)`.
    #[serde(default)]
    status: String,
    network_settings: Option<Settings>,
    host_config: Option<ListedHostConfig>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedHostConfig {
    #[serde(default)]
    network_mode: String,
}

/// The details of a container. Docker does not return them while it is starting the container.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Inspection {
    #[serde(default)]
    image: String,
    config: Config,
    state: State,
    host_config: HostConfig,
    network_settings: Settings,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    stop_signal: Option<String>,
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    #[serde(default)]
    error: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    restart_policy: RestartPolicy,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RestartPolicy {
    name: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Settings {
    /// The container's attachments, by network name.
    networks: Option<BTreeMap<String, Attachment>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Attachment {
    #[serde(rename = "EndpointID", default)]
    endpoint_id: String,
    /// Additional names that the user has set, such as service names in Compose.
    aliases: Option<Vec<String>>,
}

impl Docker {
    pub(in crate::containers) fn new(socket: &Path) -> Docker {
        Docker { engine: Engine::new(socket), socket: socket.into() }
    }

    /// Returns the networks that use Tartan's driver, each with its endpoints.
    pub(super) fn networks(&self) -> Result<Vec<Network>, EngineError> {
        let mut networks = Vec::new();
        for Network { id, .. } in self.list_networks(REQUEST_TIMEOUT)? {
            match self.network(&id, REQUEST_TIMEOUT) {
                // The network was removed after it was listed. Docker allows that only if it has no endpoints.
                Err(EngineError::Refused { status: 404, .. }) => {}
                network => networks.push(network?),
            }
        }
        Ok(networks)
    }

    /// Returns the networks that use Tartan's driver, without their endpoints. Docker answers this request even while
    /// it is creating a network.
    pub(super) fn list_networks(&self, time: Duration) -> Result<Vec<Network>, EngineError> {
        self.get(NETWORKS, time)
    }

    /// Returns the subnets of the bridge networks that were created with `--internal`.
    pub(super) fn internal_subnets(&self) -> Result<Vec<Cidr>, EngineError> {
        #[derive(Deserialize)]
        struct Bridge {
            #[serde(rename = "Internal", default)]
            is_internal: bool,
            #[serde(rename = "IPAM")]
            ipam: Ipam,
        }
        let bridges: Vec<Bridge> = self.get(BRIDGES, REQUEST_TIMEOUT)?;
        let internal = bridges.into_iter().filter(|bridge| bridge.is_internal);
        let subnets = internal.flat_map(|bridge| bridge.ipam.config.unwrap_or_default());
        Ok(subnets.filter_map(|it| it.subnet.parse().ok()).collect())
    }

    pub(super) fn network(&self, name_or_id: &str, time: Duration) -> Result<Network, EngineError> {
        self.get(&format!("/networks/{name_or_id}"), time)
    }

    /// Returns all containers, including stopped ones.
    pub(super) fn containers(&self) -> Result<Vec<Container>, EngineError> {
        self.get(CONTAINERS, REQUEST_TIMEOUT)
    }

    /// Returns the details of a container. Docker does not answer this request while the container is starting.
    pub(super) fn inspect(&self, id: &str) -> Result<Inspection, EngineError> {
        self.get(&format!("/containers/{id}/json"), REQUEST_TIMEOUT)
    }

    pub(super) fn start(&self, id: &str) -> Result<(), EngineError> {
        self.engine
            .post(&format!("/containers/{id}/start"), &serde_json::json!({}), 12 * REQUEST_TIMEOUT)
            .map(drop)
    }

    pub(super) fn create_network(&self, network: &Value) -> Result<(), EngineError> {
        // Allow more time, because dockerd calls Tartan's driver during this request.
        self.engine.post("/networks/create", network, 6 * REQUEST_TIMEOUT).map(drop)
    }

    /// Returns the container that an endpoint belongs to. Uses only requests that Docker answers while it is starting
    /// that container. While dockerd itself is starting, it answers none.
    pub(super) fn container_of(
        &self,
        network: &str,
        endpoint_id: &str,
        time: Duration,
    ) -> Result<Option<Container>, EngineError> {
        let until = Instant::now() + time;
        let network = self.network(network, time)?;
        let is_it = |held: &&NetworkEndpoint| held.endpoint_id == endpoint_id;
        let Some(held) = network.endpoints().map(|(_, held)| held).find(is_it) else { return Ok(None) };
        let left = until.saturating_duration_since(Instant::now());
        let containers: Vec<Container> = self.get(CONTAINERS, left)?;
        Ok(containers.into_iter().find(|container| container.name() == held.name))
    }

    /// Returns a container's role in Services, and its stop signal as the user wrote it.
    pub(super) fn role(&self, id: &str) -> Result<(ServiceRole, Option<String>), EngineError> {
        let Inspection { image, config: Config { labels, stop_signal }, .. } = self.inspect(id)?;
        let labels = labels.unwrap_or_default();
        let of_image = match self.engine.get(&format!("/images/{image}/json"), REQUEST_TIMEOUT) {
            // Without the image, any label may be inherited.
            Err(EngineError::Refused { status: 404, .. }) => labels.clone(),
            image => crate::containers::labels_at(&image?, "/Config/Labels"),
        };
        Ok((ServiceRole::new(&labels, &of_image), stop_signal))
    }

    fn get<T: DeserializeOwned>(&self, path: &str, time: Duration) -> Result<T, EngineError> {
        let read = serde_json::from_value(self.engine.get(path, time)?);
        read.map_err(|error| EngineError::Broken { path: path.into(), source: error.into() })
    }
}

impl Network {
    /// Returns the endpoints, each with its container's ID, or with a placeholder if it has no container yet.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = (&str, &NetworkEndpoint)> {
        self.containers.iter().flatten().map(|(container, held)| (container.as_str(), held))
    }

    /// Returns true if the network uses Tartan's network and IPAM drivers, and its subnets are exactly `pools`.
    pub(super) fn has_pools(&self, pools: &[Cidr]) -> bool {
        let subnets: Vec<Cidr> = self.ranges().collect();
        [&self.driver, &self.ipam.driver].into_iter().all(|driver| driver == DRIVER)
            && subnets.len() == pools.len()
            && pools.iter().all(|pool| subnets.contains(pool))
    }

    /// Returns the network's subnets, parsed.
    pub(super) fn ranges(&self) -> impl Iterator<Item = Cidr> {
        self.subnets().filter_map(|subnet| subnet.parse().ok())
    }

    /// Returns the network's subnets as Docker's strings.
    pub(super) fn subnets(&self) -> impl Iterator<Item = &str> {
        self.ipam.config.iter().flatten().map(|config| config.subnet.as_str())
    }
}

impl NetworkEndpoint {
    /// Returns the name that the endpoint's interface has on the node, and in its attachment key.
    pub(super) fn interface(&self) -> Option<IfName> {
        interface_name(&self.endpoint_id)
    }
}

impl Container {
    /// Returns the container's name without the leading slash. Skips the names of legacy links, which have two slashes.
    pub(super) fn name(&self) -> &str {
        let mut names = self.names.iter().flatten().filter_map(|name| name.strip_prefix('/'));
        names.find(|name| !name.contains('/')).unwrap_or_default()
    }

    /// Returns the pod name that Tartan uses for this container.
    pub(super) fn pod(&self) -> Option<PodName> {
        pod_name_for(self.name(), &self.id.parse().ok()?).ok()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.state == "paused"
    }

    pub(super) fn is_running(&self) -> bool {
        ["running", "paused"].contains(&self.state.as_str())
    }

    /// Returns true if the container has a health check that has failed, or has not passed yet.
    pub(super) fn is_unhealthy(&self) -> bool {
        ["(unhealthy)", "(health: starting)"].iter().any(|health| self.status.ends_with(health))
    }

    /// Returns true if the container has exited, or was never started.
    pub(super) fn is_stopped(&self) -> bool {
        ["exited", "created"].contains(&self.state.as_str())
    }

    /// Returns true if the container is attached to one of `networks`, whether or not it is running.
    pub(super) fn is_on_any(&self, networks: &[Network]) -> bool {
        self.networks().any(|name| networks.iter().any(|network| network.name == name))
    }

    pub(super) fn networks(&self) -> impl Iterator<Item = &str> {
        let attachments =
            self.network_settings.iter().flat_map(|settings| settings.networks.iter().flatten());
        attachments.map(|(name, _)| name.as_str())
    }

    /// Classifies the container's networks, given those that use Tartan's driver.
    pub(super) fn other_networks(&self, ours: &[Network]) -> OtherNetworks {
        let of_tartan = self.networks().filter(|name| ours.iter().any(|network| network.name == *name));
        OtherNetworks::of(self.networks().count(), of_tartan.count())
    }

    /// Returns true if the container uses the network namespace of `owner`, as with Compose's `network_mode: service:NAME`.
    pub(super) fn shares_network_of(&self, owner: &Container) -> bool {
        let target = self.host_config.as_ref().and_then(|it| it.network_mode.strip_prefix("container:"));
        target.is_some_and(|target| target == owner.id || target == owner.name())
    }

    pub(super) fn label(&self, key: &str) -> Option<&str> {
        self.labels.as_ref()?.get(key).map(String::as_str)
    }
}

impl Inspection {
    pub(super) fn labels(&self) -> BTreeMap<String, String> {
        self.config.labels.clone().unwrap_or_default()
    }

    /// Returns the container's aliases on the network that `interface` belongs to.
    pub(super) fn aliases(&self, interface: &IfName) -> impl Iterator<Item = &str> {
        let attachments = self.network_settings.networks.iter().flat_map(BTreeMap::values);
        let is_it = move |at: &&Attachment| interface_name(&at.endpoint_id).as_ref() == Some(interface);
        attachments.filter(is_it).flat_map(|at| at.aliases.iter().flatten()).map(String::as_str)
    }

    pub(super) fn last_error(&self) -> &str {
        &self.state.error
    }

    /// Returns true if the container has a restart policy, and Docker failed to start it.
    pub(super) fn has_stayed_down(&self) -> bool {
        !["", "no"].contains(&self.host_config.restart_policy.name.as_str()) && !self.state.error.is_empty()
    }
}
