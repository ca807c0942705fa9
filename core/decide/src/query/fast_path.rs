//! Decides which of this node's links use the flow cache.

use std::net::IpAddr;

use tartan_dataplane::FastPathSetup;
use tartan_model::{IfName, Path};
use tartan_objects::network::{FastPath, Network, VxlanDriver};
use tartan_paths::vxlan_device;
use thiserror::Error;

use crate::World;

/// The reason why the cluster's configuration gives this node no fast path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum NoFastPath {
    #[error("no network sets `fastPath: auto`")]
    Off,
    #[error("it needs connection tracking, but no network masquerades or enforces a policy")]
    Untracked,
}

/// Returns the links of the networks that set `fastPath: auto`.
///
/// # Errors
/// Fails if no network asks for the fast path, or if none could use it.
pub fn fast_path(world: &World) -> Result<FastPathSetup, NoFastPath> {
    let networks: Vec<&Network> = served(world).filter(|it| it.fast_path == FastPath::Auto).collect();
    if networks.is_empty() {
        return Err(NoFastPath::Off);
    }
    if !tracks_connections(world) {
        return Err(NoFastPath::Untracked);
    }
    let endpoints = world.workloads.endpoints().map(|attached| &attached.endpoint);
    let pods = endpoints.filter(|pod| networks.iter().any(|network| network.name == pod.network));
    let has_device =
        |it: &&&Network| it.paths.contains(&Path::Vxlan) && it.vxlan.driver == VxlanDriver::Kernel;
    let tunnels = networks.iter().filter(has_device).flat_map(|network| {
        world.local.uplink_addresses().map(|local| vxlan_device(network.vxlan.vni, local.family()))
    });
    Ok(FastPathSetup {
        pods: pods.map(|pod| (pod.link.clone(), pod.addresses.clone())).collect(),
        tunnels: tunnels.collect(),
        uplink: world.local.uplink().map(|uplink| uplink.name.clone()),
        router_links: world.local.router_links().iter().map(|link| link.name.clone()).collect(),
        encapsulates: true,
        decapsulates: !world.networks.is_encrypted(),
        counts_bytes: world.networks.iter().any(|network| network.flow_log),
    })
}

/// Returns true if the kernel tracks connections. That covers the whole node, whichever network enables it.
pub fn tracks_connections(world: &World) -> bool {
    served(world).any(|it| it.policy || it.ranges().any(|range| it.masquerades(&range)))
}

fn served(world: &World) -> impl Iterator<Item = &Network> {
    world.networks.iter().filter(|it| world.networks.conflict(it, &world.local).is_none())
}

/// Returns the host end of the link of the local pod that has an address.
pub fn pod_link(world: &World, address: IpAddr) -> Option<&IfName> {
    let mut endpoints = world.workloads.endpoints().map(|attached| &attached.endpoint);
    endpoints.find(|pod| pod.addresses.contains(&address)).map(|pod| &pod.link)
}
