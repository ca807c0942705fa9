//! Read-only queries of the agent's state.

mod conditions;
mod containers;
mod denied;
mod explain;
mod health;
mod peers;
mod plan;
mod proposal;
mod status;

use std::time::Instant;

use tartan_api::mesh::{PasswordTest, PasswordTestFailure, PasswordTestRow};
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{
    BgpPeerRow, CheckRow, EndpointRow, IpamRow, MacRow, NodeRow, PeerRow, ReleasedBlock, RouteRow,
};
use tartan_decide::{ProbeSummary, Refused, Scope, Station, query};
use tartan_model::{Endpoint, NetworkName, NodeId, NodeName, Path};
use tartan_objects::object::ObjectKey;
use tartan_probe::CheckResult;

pub(crate) use containers::RuntimeInterface;
pub(crate) use health::ClusterHealth;
pub(crate) use plan::Prediction;
pub(crate) use proposal::NetworkProposal;

use crate::cluster::{ClusterSync, KnownNode, KnownNodes, Members};
use crate::conntrack::Conntrack;
use crate::denials::DenialLog;
use crate::flows::FlowLog;
use crate::health::Prober;
use crate::installation::Installation;
use crate::kernel::{KernelView, Needs};
use crate::lookups::Lookups;
use crate::name_status::NameStatus;
use crate::pods::Pods;
use crate::proxies::Proxies;
use crate::reply::failure;
use crate::routing::Routing;
use crate::state::{NodeState, time_of, time_of_millis};
use crate::tunnel::{PasswordTrial, Tunnel};
use crate::wireguard::WireGuard;

/// Read-only access to everything that the agent knows, at the end of an event loop iteration.
pub struct View<'a> {
    pub(crate) state: &'a NodeState,
    pub(crate) kernel: &'a KernelView,
    pub(crate) conntrack: &'a Conntrack,
    pub(crate) routing: &'a Routing,
    pub(crate) services: &'a crate::services::Services,
    pub(crate) gateways: &'a crate::gateways::Gateways,
    pub(crate) pods: &'a Pods,
    pub(crate) proxies: &'a Proxies,
    pub(crate) names: &'a NameStatus,
    pub(crate) cluster: &'a ClusterSync,
    pub(crate) prober: &'a Prober,
    pub(crate) tunnel: &'a Tunnel,
    pub(crate) denials: &'a DenialLog,
    pub(crate) flows: &'a FlowLog,
    pub(crate) lookups: &'a Lookups,
    pub(crate) wireguard: &'a WireGuard,
    pub(crate) installation: &'a Installation,
    pub(crate) now: Instant,
}

/// A query for the event loop: the data that it needs refreshed, and the closure that answers it.
pub struct Query {
    pub(crate) needs: Needs,
    answer: Box<dyn FnOnce(&View<'_>) + Send>,
}

impl Query {
    pub fn new(needs: Needs, answer: impl FnOnce(&View<'_>) + Send + 'static) -> Query {
        Query { needs, answer: Box::new(answer) }
    }

    pub(crate) fn run(self, view: &View<'_>) {
        (self.answer)(view);
    }
}

impl View<'_> {
    /// Returns the rows of `tartan nodes`.
    pub fn nodes(&self, members: Option<&Members>) -> Vec<NodeRow> {
        let health = ClusterHealth::new(self, members);
        let rows =
            query::report_nodes(self.state.world(), |id| members.is_some_and(|members| members.is_alive(id)));
        let with_health = |row: NodeRow| {
            let (state, conditions) = health.of_node(&row.id);
            NodeRow { alive_known: members.is_some(), state, conditions, ..row }
        };
        rows.into_iter().map(with_health).collect()
    }

    /// Returns the rows of `tartan check connectivity`. Probes do not pass the forwarding path as pod traffic does, so
    /// a row also fails if either node knows of a rule or route that drops pod traffic.
    pub(crate) fn connectivity(
        &self,
        results: Vec<CheckResult<NodeName>>,
        members: Option<&Members>,
    ) -> Vec<CheckRow> {
        let world = self.state.world();
        let health = ClusterHealth::new(self, members);
        let obstacle = health.obstacles_to_peers();
        let ids: std::collections::BTreeMap<&NodeName, NodeId> =
            world.peers.iter().map(|peer| (&peer.name, peer.id)).collect();
        let row = |result: CheckResult<NodeName>| {
            let peer = ids.get(&result.whose);
            let row = crate::health::row(world, peer, result);
            let known = peer.and_then(|peer| obstacle(*peer, [row.local, row.remote]));
            let reason = known.or(row.reason);
            CheckRow { ok: reason.is_none(), reason, ..row }
        };
        let mut rows: Vec<CheckRow> = results.into_iter().map(row).collect();
        rows.sort_by(|a, b| (&a.node, &a.network, a.remote).cmp(&(&b.node, &b.network, b.remote)));
        rows
    }

    /// Returns the rows of `tartan peers`.
    pub(crate) fn peers(&self) -> Vec<PeerRow> {
        let now = self.prober.moment(self.now);
        let probed = |peer: &tartan_model::Node| {
            let probed = self.prober.probed(self.state.world(), &peer.id, now);
            let reason =
                probed.reason.map(|error| self.reachability().cause_of_silence(&peer.id).unwrap_or(error));
            ProbeSummary { reason, ..probed }
        };
        let world = self.state.world();
        let rows =
            query::report_peers(world, |id| self.prober.path_since(id).map(time_of), probed).into_iter();
        let relay_of = |name: &NodeName| {
            let relay = self.tunnel.relay_of(&world.peers.iter().find(|peer| peer.name == *name)?.id)?;
            world.peers.get(&relay).map(|relay| relay.name.clone())
        };
        rows.map(|row| match row.path {
            Some(Path::Relay) => PeerRow { via: relay_of(&row.node), ..row },
            _ => row,
        })
        .collect()
    }

    /// Returns the rows of `tartan macs`.
    pub(crate) fn macs(&self) -> Vec<MacRow> {
        let world = self.state.world();
        let row = |station: Station<'_>| MacRow {
            mac: station.mac,
            node: world.peers.name_of(&station.node),
            pod: station.pod.cloned(),
            since: (station.since_ms > 0).then(|| time_of_millis(station.since_ms)),
        };
        let mut rows: Vec<MacRow> = query::stations(world).map(row).collect();
        rows.sort_by(|one, other| (&one.node, &one.pod).cmp(&(&other.node, &other.pod)));
        rows
    }

    /// Returns the rows of `tartan endpoints`.
    pub(crate) fn endpoints(&self) -> Result<Vec<EndpointRow>, Failure> {
        let denied = self.denied_by_guards()?;
        Ok(query::report_endpoints(self.state.world(), &denied, |endpoint| self.is_ready(endpoint)))
    }

    fn is_ready(&self, endpoint: &Endpoint) -> bool {
        let is_up = self.kernel.observed().rows.link(&endpoint.link).is_some_and(|link| link.up);
        let is_open = is_up && !query::awaits_labels(self.state.world(), endpoint);
        is_open && self.is_in_sync(&Scope::Endpoint(endpoint.key.clone()))
    }

    /// Returns the rows of `tartan ipam`.
    pub(crate) fn ipam(&self) -> Vec<IpamRow> {
        query::report_ipam(self.state.world())
    }

    pub(crate) fn services(&self) -> Result<Vec<tartan_api::services::ServiceRow>, Failure> {
        let world = self.state.world();
        if !world.local.in_sync() {
            return Err(failure(
                FailureCode::TryAgain,
                "the initial sync with the store is not complete yet",
            ));
        }
        if !query::has_services(world) {
            return Err(failure(
                FailureCode::Invalid,
                "Tartan does not handle Services in this cluster; set spec.services: true in the ClusterNetwork",
            ));
        }
        Ok(query::report_services(world, &self.routing.sessions(), |address| {
            self.services.holders(world, address)
        }))
    }

    /// Returns the rows of `tartan routes`.
    pub(crate) fn routes(&self) -> Vec<RouteRow> {
        let mut rows = query::report_routes(self.state.world(), |row| self.kernel.has(row));
        rows.extend(self.routing.report(self.kernel));
        rows.sort_by_key(|row| row.dst);
        rows
    }

    /// Returns the rows of `tartan bgp peers`.
    pub(crate) fn bgp_peers(&self) -> Vec<BgpPeerRow> {
        self.routing.report_peers(self.state.world())
    }

    /// Returns the result of a password test, with one row for each other node.
    pub(crate) fn password_test(&self, found: &PasswordTrial) -> PasswordTest {
        let row = |peer: &tartan_model::Node| {
            let trial = found.peers.iter().find(|trial| trial.peer == peer.id);
            let failure = match trial {
                Some(trial) => trial.failure.map(|failure| (failure.code(), failure.to_string())),
                None => Some((
                    "NoKeys",
                    "it has no password; `tartan status` on that node shows the file's path".into(),
                )),
            };
            PasswordTestRow {
                node: peer.name.clone(),
                accepts: trial.map(|trial| trial.accepts.clone()).unwrap_or_default(),
                failure: failure.map(|(code, message)| PasswordTestFailure { code: code.into(), message }),
            }
        };
        let peers = self.state.world().peers.iter().map(row).collect();
        PasswordTest { file: found.file.clone(), peers }
    }

    /// Checks that a CNI ADD to a network could succeed now.
    pub(crate) fn admits(&self, network: &NetworkName) -> Result<(), Failure> {
        let refused = match query::admits(self.state.world(), network) {
            Ok(()) => return Ok(()),
            Err(refused) => refused,
        };
        // If a network is missing or not served on this node, its existing pods are disconnected too.
        let is_unserved = matches!(refused, Refused::NoNetwork(_) | Refused::NotServed { .. });
        let mut pods = self.state.world().workloads.endpoints().map(|attached| &attached.endpoint.network);
        let is_disconnected =
            self.state.world().local.in_sync() && is_unserved && pods.any(|other| other == network);
        let code = if is_disconnected { FailureCode::Limited } else { FailureCode::TryAgain };
        Err(failure(code, refused.to_string()))
    }

    /// Returns true if the store has lost its data, but this agent still has the object in memory.
    pub(crate) fn remembers(&self, object: &ObjectKey) -> bool {
        self.cluster.remembered().is_some() && query::has_object(self.state.world(), object)
    }

    /// Returns the nodes with this name or ID, and their address blocks.
    pub(crate) fn known_nodes(&self, name_or_id: &str) -> KnownNodes {
        let world = self.state.world();
        let is_match = |node: &&tartan_model::Node| {
            node.name.as_str() == name_or_id || node.id.to_string() == name_or_id
        };
        let nodes = world.peers.all().filter(is_match);
        let mut found: std::collections::BTreeMap<NodeId, KnownNode> =
            nodes.map(|node| (node.id, KnownNode { node: Some(node.clone()), blocks: Vec::new() })).collect();
        if let Ok(id) = name_or_id.parse() {
            found.entry(id).or_default();
        }
        for (network, block, owner) in world.ipam.blocks() {
            if let Some(known) = found.get_mut(owner) {
                known.blocks.push(ReleasedBlock { network: network.clone(), block: *block });
            }
        }
        found.retain(|_, known| known.node.is_some() || !known.blocks.is_empty());
        let lost = self.cluster.remembered().map(|(_, since)| self.now.duration_since(since));
        KnownNodes { nodes: found, lost }
    }

    /// Returns true if the kernel has all objects that `scope` needs and, for a pod's interface, no repair has failed.
    fn is_in_sync(&self, scope: &Scope) -> bool {
        let has_failed = matches!(scope, Scope::Endpoint(key) if self.pods.failure(key).is_some());
        !has_failed && self.kernel.out_of_sync(scope).is_empty()
    }
}
