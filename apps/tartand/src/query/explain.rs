//! `tartan explain`: whether policies allow a connection, and how its packets go.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use tartan_api::explain::{Explain, Explanation, Party, Verdict};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::RouteRow;
use tartan_decide::{RoutingState, query};
use tartan_model::{Family, NetworkName, NodeId};

use crate::cluster::ServiceTargets;
use crate::query::View;
use crate::reply::failure;

/// The most pods behind a Service that are asked about.
const MAX_PODS: usize = 100;

impl View<'_> {
    /// What becomes of a connection, and why.
    pub(crate) fn explain(&self, asked: &Explain) -> Result<Explanation, Failure> {
        if !self.state.world().local.in_sync() {
            return Err(failure(
                FailureCode::TryAgain,
                "the initial sync with the store is not complete yet",
            ));
        }
        let world = self.state.world();
        let assigned = |party: &Party| match party {
            Party::Address(address) => Party::Address(world.policy.assigned_address(*address)),
            other => other.clone(),
        };
        let asked = Explain {
            source: assigned(&asked.source),
            destination: assigned(&asked.destination),
            ..asked.clone()
        };
        let explained = query::explain(world, &asked, self);
        let mut told =
            explained.map_err(|unexplained| failure(FailureCode::Invalid, unexplained.to_string()))?;
        if matches!(asked.destination, Party::Address(address) if query::is_group_address(world, address)) {
            told.hint = Some("this does not say which pods receive it: each is evaluated as if it were addressed; ask about them".into());
        }
        Ok(told)
    }

    /// The same of a connection to a Service: that to the first pod behind it which is denied, or else to the first.
    pub(crate) fn explain_service(
        &self,
        asked: &Explain,
        ServiceTargets { service, endpoints }: &ServiceTargets,
    ) -> Result<Explanation, Failure> {
        let explain = |end: &SocketAddr| {
            let (destination, port) = (Party::Address(end.ip()), end.port());
            Ok((port, self.explain(&Explain { destination, port, ..asked.clone() })?))
        };
        let judged = endpoints.iter().take(MAX_PODS).map(explain).collect::<Result<Vec<_>, Failure>>()?;
        let count = judged.len();
        let is_denied = |(_, told): &(u16, Explanation)| told.verdict == Verdict::Deny;
        let (denied, allowed): (Vec<_>, Vec<_>) = judged.into_iter().partition(is_denied);
        let mut pods = match endpoints.len() {
            1 => String::from("1 pod"),
            all if all > count => format!("{all} pods, {count} of which were asked about"),
            all => format!("{all} pods"),
        };
        if (1..count).contains(&denied.len()) {
            pods += &format!(", {} of which are denied", denied.len());
        }
        let Some((port, told)) = denied.into_iter().chain(allowed).next() else {
            let message = format!("nobody answers: Service {service} has no pod that is ready");
            return Err(failure(FailureCode::NotFound, message));
        };
        let reason = format!("Service {service} leads to port {port} of {pods}: {}", told.reason);
        Ok(Explanation { reason, ..told })
    }

    /// Whether an address is one for pods, or a node's.
    pub(crate) fn knows_address(&self, address: IpAddr) -> bool {
        let world = self.state.world();
        let mut pools = world.networks.iter().flat_map(|network| network.ranges());
        pools.any(|pool| pool.contains(address))
            || world.peers.all().any(|node| node.all_addresses().any(|other| other == address))
    }
}

impl RoutingState for View<'_> {
    fn learned_route(&self, to: IpAddr) -> Option<RouteRow> {
        self.routing.report_route_to(to, self.kernel)
    }

    fn path_error(&self, node: &NodeId, network: &NetworkName, family: Family) -> Option<String> {
        let error = self.prober.path_error(node, network, family, self.prober.moment(self.now))?;
        Some(self.other_route(node).map_or(error, Into::into))
    }

    fn missing_router(&self) -> Option<IpAddr> {
        let world = self.state.world();
        let mut nodes = BTreeSet::new();
        world.peers.iter().for_each(|node| nodes.extend(node.all_addresses()));
        let mut peers = self.routing.report_peers(world).into_iter();
        let missing = peers.find(|peer| peer.state != "Established" && !nodes.contains(&peer.address));
        missing.map(|peer| peer.address)
    }
}
