//! Queries of the threads that serve Docker and podman.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::{Refused, query};
use tartan_model::{AttachmentKey, Cidr, Endpoint, Family, HostPort, NetworkName, PodName, Runtime};

use crate::query::View;
use crate::reply::failure;

/// An interface of a container whose runtime asks without CNI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RuntimeInterface {
    /// The runtime's name for it.
    pub(crate) key: AttachmentKey,
    /// The container's pod.
    pub(crate) pod: PodName,
    /// Whether the runtime has not told its labels yet.
    pub(crate) awaits_labels: bool,
    /// Whether it is not known where Docker has moved it.
    pub(crate) is_outside: bool,
    /// True if it is confined to its network.
    pub(crate) is_internal: bool,
    /// The address families for which it has a default route.
    pub(crate) default_routes: Vec<Family>,
    /// True if it has an IPv6 address.
    pub(crate) has_ipv6: bool,
    /// The node's ports that are forwarded to it.
    pub(crate) host_ports: Vec<HostPort>,
}

impl View<'_> {
    /// The interfaces that a runtime has been given, and has not deleted.
    pub(crate) fn interfaces_of(&self, runtime: Runtime) -> Vec<RuntimeInterface> {
        let interface = |endpoint: &Endpoint| {
            let container = endpoint.container.as_ref().filter(|container| container.runtime == runtime)?;
            Some(RuntimeInterface {
                key: endpoint.key.clone(),
                pod: endpoint.pod.clone(),
                awaits_labels: container.awaits_labels,
                is_outside: endpoint.is_outside(),
                is_internal: endpoint.is_internal(),
                default_routes: endpoint
                    .routes
                    .iter()
                    .filter(|it| it.length() == 0)
                    .map(Cidr::family)
                    .collect(),
                has_ipv6: endpoint.addresses.iter().any(IpAddr::is_ipv6),
                host_ports: endpoint.host_ports.clone(),
            })
        };
        self.state.world().workloads.in_service().filter_map(interface).collect()
    }

    /// The ranges that Docker's network `tartan` should have; none as long as they are not known.
    pub(crate) fn docker_subnets(&self) -> Vec<Cidr> {
        query::docker_subnets(self.state.world())
    }

    /// Returns the pools of all ClusterNetworks.
    pub(crate) fn pools(&self) -> BTreeMap<Cidr, NetworkName> {
        let networks = self.state.world().networks.iter();
        networks.flat_map(|network| network.ranges().map(|pool| (pool, network.name.clone()))).collect()
    }

    /// Whether a Docker network may have this range.
    pub(crate) fn check_subnet(&self, subnet: &Cidr) -> Result<(), Failure> {
        let code = |refused: &Refused| match refused {
            Refused::NotInSync => FailureCode::TryAgain,
            _ => FailureCode::Invalid,
        };
        let found = query::subnet_network(self.state.world(), subnet);
        found.map(|_| ()).map_err(|refused| failure(code(&refused), refused.to_string()))
    }
}
