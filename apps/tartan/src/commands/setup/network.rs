//! `tartan network create`: adds a ClusterNetwork that is isolated from the others.

use anyhow::Result;
use serde::Serialize;
use tartan_api::container::network_command;
use tartan_api::docker::DRIVER;
use tartan_api::rpc::Request;
use tartan_api::verb::Applied;
use tartan_model::{Attachment, Cidr, Family, NetworkName, Pool, Vni};
use tartan_objects::network::{ClusterNetwork, Metadata, Network, Spec, Vxlan, VxlanDriver};
use tartan_objects::object::Object;

use super::{cluster_networks, pools, ranges};
use crate::client::agent::Agent;
use crate::client::target::Shared;
use crate::input::prompt::Prompt;
use crate::input::usage::Usage;
use crate::output::{Output, json, print, print_text};

/// Result of `tartan network create`: the network, and the commands that add it to Docker and podman on each host.
#[derive(Serialize)]
struct Created {
    network: NetworkName,
    /// False if the network existed already.
    created: bool,
    pools: Vec<Cidr>,
    docker: String,
    podman: String,
}

/// Creates a network with the settings of the network `default`, unless it exists.
///
/// # Errors
/// Fails if there is no network `default`, or if the pools are in use.
pub(crate) fn create(shared: &Shared, name: NetworkName, wanted: &[Cidr], prompt: Prompt) -> Result<()> {
    let agent = Agent::Socket(shared.socket()?);
    let objects = cluster_networks(&agent)?;
    let networks: Vec<Network> = objects.iter().filter_map(|object| object.resolve().ok()).collect();
    let existing = networks.iter().find(|network| network.name == name);
    let pools: Vec<Cidr> = match existing {
        Some(network) => network.ranges().collect(),
        None if name.as_str() == DRIVER => {
            let message = "Docker and podman already use the name `tartan` for the default network; choose another name";
            return Err(Usage(message.into()).into());
        }
        None => {
            let object = describe(&name, wanted, &objects, &networks, shared.lab.is_none())?;
            let chosen = object.spec.pools.clone().unwrap_or_default();
            if shared.lab.is_none() {
                ranges::check(&chosen)?;
                ranges::confirm_routes(&chosen, prompt)?;
            }
            apply(&agent, object)?;
            chosen.iter().map(Pool::cidr).collect()
        }
    };
    if let Some(other) = wanted.iter().find(|pool| !pools.contains(pool)) {
        let message =
            format!("network {name} exists, but has no pool {other}; choose another name, or omit --pool");
        return Err(Usage(message).into());
    }
    let first = |family: Family| pools.iter().copied().find(|pool| pool.family() == family);
    let subnets: Vec<Cidr> = Family::ALL.into_iter().filter_map(first).collect();
    let created = Created {
        docker: network_command(name.as_str(), &subnets),
        podman: format!("podman network create -d tartan --opt network={name} {name}"),
        network: name,
        created: existing.is_none(),
        pools,
    };
    match shared.output {
        Output::Json => print(&json(&created)?),
        _ => print_text(&text(&created)),
    }
}

fn apply(agent: &Agent, object: ClusterNetwork) -> Result<()> {
    agent.ask::<Vec<Applied>>(&Request::Apply { objects: vec![Object::ClusterNetwork(object)] })?;
    // Wait for all nodes, because the user's next step, `docker network create`, fails on a node that does not know the network
    // yet. A node that is down is not an error: it learns about the network later.
    match agent.wait_for_all() {
        Err(error) if super::is_unsettled(&error) => Ok(()),
        answer => answer,
    }
}

/// Builds the ClusterNetwork object for a new network, from the settings of the network `default`. `is_here` is true if the
/// agent runs on this machine.
fn describe(
    name: &NetworkName,
    wanted: &[Cidr],
    objects: &[ClusterNetwork],
    networks: &[Network],
    is_here: bool,
) -> Result<ClusterNetwork> {
    let template = objects.iter().find(|object| object.metadata.name.as_str() == "default");
    let template = template.ok_or_else(|| {
        Usage(
            "there is no ClusterNetwork named default to copy settings from; run `tartan init` first".into(),
        )
    })?;
    let default = template.resolve()?;
    let is_free = |ranges: &Vec<Cidr>| {
        let overlaps =
            |range: &Cidr| networks.iter().flat_map(Network::ranges).any(|pool| pool.overlaps(range));
        !ranges.iter().any(overlaps) && (!is_here || ranges::are_unused(ranges))
    };
    let ranges = match wanted {
        [] => candidates(&default)
            .find(is_free)
            .ok_or_else(|| Usage("no free address range was found; use --pool CIDR".into()))?,
        wanted => wanted.to_vec(),
    };
    let mut vnis = (1..).map_while(|number: u32| Vni::try_from(number).ok());
    let vni = vnis.find(|vni| networks.iter().all(|network| network.vxlan.vni != *vni)).unwrap_or(Vni::ONE);
    let mut spec = Spec {
        pools: pools(&ranges, default.preset)?,
        vxlan: Some(Vxlan { vni, ..default.vxlan }),
        ..template.spec.clone()
    };
    // Only one network can be an Ethernet segment, so the new one is routed. It uses the kernel's VXLAN driver, because only a
    // segment can use Open vSwitch, and it needs another port if Open vSwitch occupies the current one.
    if default.is_segment() {
        spec.attachment = Some(Attachment::Routed);
        let port = match default.vxlan.driver {
            VxlanDriver::Kernel => default.vxlan.port,
            VxlanDriver::Openvswitch => default.vxlan.port.checked_add(3).unwrap_or(default.vxlan.port),
        };
        spec.vxlan = Some(Vxlan { vni, port, driver: VxlanDriver::Kernel });
    }
    Ok(ClusterNetwork { metadata: Metadata { name: name.clone() }, spec, ..template.clone() })
}

/// Returns the candidate pools for a new network, in the order in which they are tried. Each candidate has one range for each
/// IP family of `network`.
fn candidates(network: &Network) -> impl Iterator<Item = Vec<Cidr>> {
    (245..=255).chain((100..244).rev()).map(|number: u8| {
        let ranges = [format!("10.{number}.0.0/16"), format!("fd00:10:{number}::/56")];
        let ranges = ranges.into_iter().filter_map(|range| range.parse::<Cidr>().ok());
        ranges.filter(|range| network.has_family(range.family())).collect()
    })
}

fn text(Created { network, created, docker, podman, .. }: &Created) -> String {
    let state = if *created { "was created" } else { "exists" };
    format!(
        "network {network} {state}\nnext, on each host (add --internal to cut it off from the outside):\n  {docker}\n  {podman}\n"
    )
}
