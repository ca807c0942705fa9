//! Docker's API (moby, `api/types`), as far as it tells of networks and of the containers on them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tartan_api::container::pod_named;
use tartan_api::docker::{DRIVER, interface_name};
use tartan_containers::{Engine, EngineError};
use tartan_model::{Cidr, IfName, PodName};

/// How long an answer may take.
pub(super) const TIME: Duration = Duration::from_secs(5);
/// `filters={"driver":["tartan"]}`
const NETWORKS: &str = "/networks?filters=%7B%22driver%22%3A%5B%22tartan%22%5D%7D";
/// `filters={"driver":["bridge"]}`
const BRIDGES: &str = "/networks?filters=%7B%22driver%22%3A%5B%22bridge%22%5D%7D";
const CONTAINERS: &str = "/containers/json?all=1";

/// Docker's daemon.
#[derive(Debug, Clone)]
pub(in crate::containers) struct Docker {
    pub(super) engine: Engine,
    pub(super) socket: PathBuf,
}

/// A network, with the endpoints on it. Containers that are being started are among them.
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
    /// By the container's id, or by another key while there is none.
    containers: Option<BTreeMap<String, Held>>,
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

/// An endpoint that Docker holds.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Held {
    /// The container's name.
    pub(super) name: String,
    #[serde(rename = "EndpointID")]
    endpoint_id: String,
}

/// A container in the list of all.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Container {
    pub(super) id: String,
    names: Option<Vec<String>>,
    pub(super) labels: Option<BTreeMap<String, String>>,
    state: String,
    network_settings: Option<Settings>,
}

/// A container with its details. Docker does not tell them while it starts the container.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Inspection {
    config: Config,
    state: State,
    host_config: HostConfig,
    network_settings: Settings,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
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
    /// By the networks' names.
    networks: Option<BTreeMap<String, Attachment>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Attachment {
    #[serde(rename = "EndpointID", default)]
    endpoint_id: String,
    /// Names that people gave, as the names of services in Compose.
    aliases: Option<Vec<String>>,
}

impl Docker {
    pub(in crate::containers) fn new(socket: &Path) -> Docker {
        Docker { engine: Engine::new(socket), socket: socket.into() }
    }

    /// Our networks, each with its endpoints.
    pub(super) fn networks(&self) -> Result<Vec<Network>, EngineError> {
        let mut networks = Vec::new();
        for Network { id, .. } in self.list_networks(TIME)? {
            match self.network(&id, TIME) {
                // It was removed meanwhile, which Docker allows only while nothing is on it.
                Err(EngineError::Refused { status: 404, .. }) => {}
                network => networks.push(network?),
            }
        }
        Ok(networks)
    }

    /// Returns our networks without their endpoints. Docker answers this while it creates a network.
    pub(super) fn list_networks(&self, time: Duration) -> Result<Vec<Network>, EngineError> {
        self.get(NETWORKS, time)
    }

    /// The subnets of the bridge networks that were made with `--internal`.
    pub(super) fn internal_subnets(&self) -> Result<Vec<Cidr>, EngineError> {
        #[derive(Deserialize)]
        struct Bridge {
            #[serde(rename = "Internal", default)]
            is_internal: bool,
            #[serde(rename = "IPAM")]
            ipam: Ipam,
        }
        let bridges: Vec<Bridge> = self.get(BRIDGES, TIME)?;
        let internal = bridges.into_iter().filter(|bridge| bridge.is_internal);
        let subnets = internal.flat_map(|bridge| bridge.ipam.config.unwrap_or_default());
        Ok(subnets.filter_map(|it| it.subnet.parse().ok()).collect())
    }

    /// A network by its name or id.
    pub(super) fn network(&self, called: &str, time: Duration) -> Result<Network, EngineError> {
        self.get(&format!("/networks/{called}"), time)
    }

    /// All containers, also those that do not run.
    pub(super) fn containers(&self) -> Result<Vec<Container>, EngineError> {
        self.get(CONTAINERS, TIME)
    }

    /// The details of a container. Ask for none that is being started.
    pub(super) fn inspect(&self, id: &str) -> Result<Inspection, EngineError> {
        self.get(&format!("/containers/{id}/json"), TIME)
    }

    /// Makes a network.
    pub(super) fn create_network(&self, network: &Value) -> Result<(), EngineError> {
        // dockerd asks the driver meanwhile, which may take its time.
        self.engine.post("/networks/create", network, 6 * TIME).map(drop)
    }

    /// The container that an endpoint is made for. Both questions are answered while Docker starts it, as others are not; none is
    /// while Docker starts itself.
    pub(super) fn container_of(
        &self,
        network: &str,
        endpoint_id: &str,
        time: Duration,
    ) -> Result<Option<Container>, EngineError> {
        let until = Instant::now() + time;
        let network = self.network(network, time)?;
        let is_it = |held: &&Held| held.endpoint_id == endpoint_id;
        let Some(held) = network.held().map(|(_, held)| held).find(is_it) else { return Ok(None) };
        let left = until.saturating_duration_since(Instant::now());
        let containers: Vec<Container> = self.get(CONTAINERS, left)?;
        Ok(containers.into_iter().find(|container| container.name() == held.name))
    }

    fn get<T: DeserializeOwned>(&self, path: &str, time: Duration) -> Result<T, EngineError> {
        let read = serde_json::from_value(self.engine.get(path, time)?);
        read.map_err(|error| EngineError::Broken { path: path.into(), source: error.into() })
    }
}

impl Network {
    /// The endpoints, by the ids of their containers as far as they have any.
    pub(super) fn held(&self) -> impl Iterator<Item = (&str, &Held)> {
        self.containers.iter().flatten().map(|(container, held)| (container.as_str(), held))
    }

    /// Whether both of its drivers are ours, and its subnets these pools.
    pub(super) fn has_pools(&self, pools: &[Cidr]) -> bool {
        let subnets: Vec<Cidr> = self.ranges().collect();
        [&self.driver, &self.ipam.driver].into_iter().all(|driver| driver == DRIVER)
            && subnets.len() == pools.len()
            && pools.iter().all(|pool| subnets.contains(pool))
    }

    /// Returns its subnets.
    pub(super) fn ranges(&self) -> impl Iterator<Item = Cidr> {
        self.subnets().filter_map(|subnet| subnet.parse().ok())
    }

    /// Its subnets as Docker writes them.
    pub(super) fn subnets(&self) -> impl Iterator<Item = &str> {
        self.ipam.config.iter().flatten().map(|config| config.subnet.as_str())
    }
}

impl Held {
    /// The name that the interface has on the node, and in its key.
    pub(super) fn interface(&self) -> Option<IfName> {
        interface_name(&self.endpoint_id)
    }
}

impl Container {
    /// The name without the slash before it. Others of a container's names are its links to others.
    pub(super) fn name(&self) -> &str {
        let mut names = self.names.iter().flatten().filter_map(|name| name.strip_prefix('/'));
        names.find(|name| !name.contains('/')).unwrap_or_default()
    }

    /// The pod that it is for Tartan.
    pub(super) fn pod(&self) -> Option<PodName> {
        pod_named(self.name(), &self.id.parse().ok()?).ok()
    }

    pub(super) fn is_running(&self) -> bool {
        ["running", "paused"].contains(&self.state.as_str())
    }

    /// Whether it has ended, or was never started.
    pub(super) fn is_stopped(&self) -> bool {
        ["exited", "created"].contains(&self.state.as_str())
    }

    /// Whether it belongs to one of these networks, also while it does not run.
    pub(super) fn is_on_any(&self, networks: &[Network]) -> bool {
        let names = self.network_settings.iter().flat_map(|settings| settings.networks.iter().flatten());
        names.map(|(name, _)| name).any(|name| networks.iter().any(|network| network.name == *name))
    }
}

impl Inspection {
    pub(super) fn labels(&self) -> BTreeMap<String, String> {
        self.config.labels.clone().unwrap_or_default()
    }

    /// The names that it has on the network of an interface, beside its own.
    pub(super) fn aliases(&self, interface: &IfName) -> impl Iterator<Item = &str> {
        let attachments = self.network_settings.networks.iter().flat_map(BTreeMap::values);
        let is_it = move |at: &&Attachment| interface_name(&at.endpoint_id).as_ref() == Some(interface);
        attachments.filter(is_it).flat_map(|at| at.aliases.iter().flatten()).map(String::as_str)
    }

    /// Whether Docker was to start it by itself and could not.
    pub(super) fn has_stayed_down(&self) -> bool {
        !["", "no"].contains(&self.host_config.restart_policy.name.as_str()) && !self.state.error.is_empty()
    }
}
