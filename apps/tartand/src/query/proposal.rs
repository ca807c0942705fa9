//! Checks networks, pools, egress gateways and the first policy for conflicts with the cluster before they are written.

use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::query;
use tartan_model::Cidr;
use tartan_objects::calico::IpPool;
use tartan_objects::egress::EgressGateway;
use tartan_objects::network::Network;
use tartan_objects::object::Object;

use crate::query::View;
use crate::reply::failure;

/// The networks, IPPools and EgressGateways among the objects of a request.
#[derive(Default)]
pub(crate) struct NetworkProposal {
    networks: Vec<Network>,
    pools: Vec<IpPool>,
    gateways: Vec<EgressGateway>,
    has_policy: bool,
}

impl NetworkProposal {
    /// Collects these objects. Fails if a network is invalid.
    pub(crate) fn new(objects: &[Object]) -> Result<NetworkProposal, Failure> {
        let mut proposal = NetworkProposal::default();
        for object in objects {
            let invalid =
                |error| failure(FailureCode::Invalid, format!("ClusterNetwork {}: {error}", object.name()));
            proposal.has_policy |= object.kind().is_network_policy();
            match object {
                Object::ClusterNetwork(network) => {
                    network.spec.check_retired_values().map_err(invalid)?;
                    proposal.networks.push(network.resolve().map_err(invalid)?);
                }
                Object::IpPool(pool) => proposal.pools.push(pool.clone()),
                Object::EgressGateway(gateway) => proposal.gateways.push(gateway.clone()),
                _ => {}
            }
        }
        Ok(proposal)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.networks.is_empty() && self.pools.is_empty() && self.gateways.is_empty() && !self.has_policy
    }

    /// Describes a conflict between the proposal and the cluster's nodes or other networks, if there is one.
    pub(crate) fn conflict(&self, view: &View<'_>) -> Option<String> {
        let (world, lacks_bridge_filter) = (view.state.world(), !view.kernel.filters_bridged_packets());
        if let Some(obstacle) =
            query::enforcement_obstacle(world, &self.networks, self.has_policy, lacks_bridge_filter)
        {
            return Some(obstacle);
        }
        if self.networks.is_empty() && self.pools.is_empty() && self.gateways.is_empty() {
            return None;
        }
        let mut ranges: Vec<Cidr> = self.networks.iter().flat_map(Network::ranges).collect();
        ranges.extend(self.networks.iter().flat_map(|network| &network.service_ranges));
        let for_pods =
            self.pools.iter().filter(|pool| pool.spec.load_balancer_range().is_none() && !pool.spec.disabled);
        ranges.extend(for_pods.filter_map(|pool| pool.spec.cidr));
        if let Some(conflict) = query::gateway_conflict(world, &self.gateways, &ranges) {
            return Some(conflict);
        }
        let (network, conflict) = query::conflicts(world, &self.networks, &self.pools)?;
        Some(format!("ClusterNetwork {network}: {conflict}"))
    }
}
