//! Creates the Docker network `tartan` on each host, and checks the other Docker networks that use Tartan's driver.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use tartan_api::docker::DRIVER;
use tartan_containers::EngineError;
use tartan_model::{Cidr, Family, Names, NetworkName};
use tracing::info;

use super::api::{Docker, Network, REQUEST_TIMEOUT};

/// The name of the network that the agent creates, as in `docker run --network tartan`.
pub(super) const NAME: &str = "tartan";

/// Creates the network `tartan` if it is missing and `may_make` is true. `ours` lists the networks that use Tartan's
/// driver. Returns a warning if the existing network does not match `pools`, or if Docker refuses to create it.
pub(super) fn ensure(
    docker: &Docker,
    ours: &[Network],
    pools: &[Cidr],
    may_make: bool,
) -> Result<Option<String>, EngineError> {
    let wrong = |network: &Network| {
        let subnets = network.subnets().collect::<Vec<_>>().join(", ");
        Some(format!(
            "Docker's network {NAME} does not match the ClusterNetwork: it has driver {} and subnets {subnets}; the \
             agent creates the correct one after `docker network rm {NAME}`",
            network.driver
        ))
    };
    if let Some(network) = ours.iter().find(|network| network.name == NAME) {
        return Ok(if network.has_pools(pools) { None } else { wrong(network) });
    }
    match docker.network(NAME, REQUEST_TIMEOUT) {
        Ok(network) if network.name == NAME => return Ok(wrong(&network)),
        // Docker also matches a prefix of a network's ID, so the result may be a different network.
        Ok(_) | Err(EngineError::Refused { status: 404, .. }) => {}
        Err(error) => return Err(error),
    }
    if may_make {
        let subnets: Vec<_> = pools.iter().map(|pool| json!({"Subnet": pool})).collect();
        let network = json!({
            "Name": NAME,
            "Driver": DRIVER,
            "CheckDuplicate": true,
            "EnableIPv6": pools.iter().any(|pool| pool.family() == Family::Ipv6),
            "IPAM": {"Driver": DRIVER, "Config": subnets},
            "Labels": {"dev.tartan.made-by": "agent"},
        });
        match docker.create_network(&network) {
            Ok(()) => info!("created the Docker network {NAME}"),
            Err(EngineError::Refused { message, .. }) => {
                return Ok(Some(format!("Docker failed to create the network {NAME}: {message}")));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// The advice for a user who wants Docker networks that are isolated from each other.
pub(super) const ISOLATION_ADVICE: &str = "give each network its own subnet: `tartan network create NAME` prints the command; \
     in a Compose file, declare the network with `external: true`";

/// Returns the ClusterNetwork that a Docker network attaches containers to. `pools` maps each pool to its owner.
pub(super) fn cluster_network<'a>(
    network: &Network,
    pools: &'a BTreeMap<Cidr, NetworkName>,
) -> Option<&'a NetworkName> {
    network.ranges().find_map(|range| pools.get(&range))
}

/// Returns a warning for each ClusterNetwork that several Docker networks attach containers to.
pub(super) fn not_isolated(networks: &[Network], pools: &BTreeMap<Cidr, NetworkName>) -> Vec<String> {
    let mut groups: BTreeMap<&NetworkName, BTreeSet<&str>> = BTreeMap::new();
    for network in networks {
        if let Some(name) = cluster_network(network, pools) {
            groups.entry(name).or_default().insert(&network.name);
        }
    }
    let warning = |(shared, names): (&NetworkName, BTreeSet<&str>)| {
        format!(
            "Docker's networks {} are not isolated from each other, because they share the ClusterNetwork {shared}; \
             {ISOLATION_ADVICE}",
            Names::of(names)
        )
    };
    groups.into_iter().filter(|(_, names)| names.len() > 1).map(warning).collect()
}
