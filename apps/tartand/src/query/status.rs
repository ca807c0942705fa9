//! Builds the output of `tartan status`.

use std::collections::BTreeSet;

use tartan_api::VERSION;
use tartan_api::verb::{PeerCount, Status, StoreStatus};
use tartan_decide::{Scope, query};
use tartan_model::{HealthState, Node, NodeId, Severity};
use tartan_probe::Health;

use crate::cluster::Members;
use crate::monitor::Report;
use crate::query::{ClusterHealth, View};

impl View<'_> {
    /// Returns this node's status. `members` is `None` if the store is unreachable.
    pub fn status(&self, members: Option<&Members>) -> Status {
        let mut all = self.collect(self.reachability(), members, Severity::Warning);
        ClusterHealth::new(self, members).conditions(&mut all);
        let all = all.into_sorted();
        let state = match all.first().map(|worst| worst.severity) {
            Some(Severity::NotReady | Severity::Unhealthy) => HealthState::Unhealthy,
            Some(Severity::Degraded) => HealthState::Degraded,
            Some(Severity::Warning) | None => HealthState::Healthy,
        };
        let (last_error, last_error_at) = self.state.last_error().unzip();
        let world = self.state.world();
        let conditions = all.iter().map(Report::row).collect();
        let (reasons, mut warnings): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|it| it.severity.is_unhealthy());
        // Omit warnings whose text is already part of a reason.
        warnings.retain(|warning| !reasons.iter().any(|reason| reason.message.ends_with(&warning.message)));
        let messages = |reports: Vec<Report>| reports.into_iter().map(|report| report.message).collect();
        Status {
            node: world.local.name().clone(),
            id: world.local.id(),
            version: VERSION.into(),
            healthy: reasons.is_empty(),
            state,
            reasons: messages(reasons),
            warnings: messages(warnings),
            conditions,
            store: StoreStatus {
                kind: self.cluster.kind().into(),
                connected: self.is_connected(members.is_some()),
            },
            fabric: self.fabric(),
            uplink: query::report_uplink(world),
            peers: self.count_peers(members),
            endpoints: world.workloads.endpoints().count(),
            guards: self.kernel.guards(),
            fast_path: Some(self.kernel.fast_path()),
            flow_log: Some(self.flows.status()),
            policies: world.policy.enforced_count(),
            remote_endpoints: world.workloads.remote_endpoints(&world.networks, &world.ipam).count(),
            name_servers: self.names.servers(self.state.world()),
            networks: query::report_networks(world),
            last_error,
            last_error_at,
            since: humantime::format_rfc3339_seconds(self.state.started()).to_string(),
        }
    }

    /// Returns true if the store is connected. `answers` is true if it has just answered a request.
    pub(crate) fn is_connected(&self, answers: bool) -> bool {
        self.cluster.connection().is_ok() && answers
    }

    fn fabric(&self) -> String {
        let networks = self.state.world().networks.iter();
        let names: BTreeSet<String> = networks
            .filter_map(|network| Some(serde_json::to_value(network.fabric).ok()?.as_str()?.to_string()))
            .collect();
        if names.is_empty() { "none".into() } else { names.into_iter().collect::<Vec<_>>().join(",") }
    }

    fn count_peers(&self, members: Option<&Members>) -> PeerCount {
        let world = self.state.world();
        let is_alive = |peer: &NodeId| members.is_some_and(|members| members.is_alive(peer));
        let is_up = |peer: &&Node| match self.prober.engine().health(&peer.id) {
            Health::Works | Health::LargeLost => true,
            Health::Unknown => is_alive(&peer.id) && query::missing_keys(world, &peer.id).is_none(),
            Health::OneWay | Health::Dead => false,
        };
        let peers = || world.peers.iter();
        PeerCount {
            up: peers().filter(is_up).filter(|peer| self.is_reached(&peer.id)).count(),
            total: peers().count(),
        }
    }

    /// Returns true if there is a path to a peer's pods, and the kernel has all objects needed for that path.
    fn is_reached(&self, id: &NodeId) -> bool {
        let scope = Scope::Peer(*id);
        let is_known = self.prober.has_path(id) && self.reachability().has_route_to(id);
        is_known && self.state.conditions_of(&scope).is_empty() && self.is_in_sync(&scope)
    }
}
