//! The health of all nodes: this node's own conditions, and the summaries that other nodes have published.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_api::verb::ConditionRow;
use tartan_decide::{NodeFacts, query};
use tartan_model::{
    Authentication, Code, CutTraffic, Family, HealthState, HealthSummary, Node, NodeCondition, NodeId,
};
use tartan_probe::Health;

use crate::cluster::Members;
use crate::monitor::{Conditions, MAX_NAMED_PEERS, Report};
use crate::query::View;

pub(crate) struct ClusterHealth<'a> {
    view: &'a View<'a>,
    /// The nodes whose agents are running. `None` if the list was not fetched, or if the store is unreachable.
    members: Option<&'a Members>,
    /// This node's conditions. They are expensive to collect, so that happens on first use.
    own: OnceCell<Vec<NodeCondition>>,
}

impl<'a> ClusterHealth<'a> {
    pub(crate) fn new(view: &'a View<'a>, members: Option<&'a Members>) -> ClusterHealth<'a> {
        ClusterHealth { view, members, own: OnceCell::new() }
    }

    /// Returns the health summary that this node publishes.
    ///
    /// It omits problems that other nodes have reported, so that one fault does not cause a cascade of writes. It also
    /// omits store problems, which could not be published in time.
    pub(crate) fn summary(view: &View<'_>) -> HealthSummary {
        // Assume that all peers are running: any node that reads the summary is, so from its point of view this node is
        // isolated if no peer answers.
        let all = || Members::from_iter(view.state.world().peers.iter().map(|peer| peer.id));
        let members = view.needs_members().then(all);
        let reports = view.lasting_conditions(members.as_ref()).into_iter();
        let mut conditions: Vec<NodeCondition> =
            reports.filter(|it| it.code.is_published()).map(published).collect();
        conditions.sort_by_key(|it| (!it.is_unhealthy, it.cuts.as_ref().is_none_or(|cuts| cuts.is_probed)));
        let has_password = view.installation.has_password();
        let is_only_proxy = query::is_only_proxy(view.state.world());
        let lacks_bridge_filter = !view.kernel.filters_bridged_packets();
        HealthSummary {
            conditions,
            has_password,
            is_only_proxy,
            lacks_bridge_filter,
            omits_degradations: false,
        }
        .truncated()
    }

    /// Returns the first peers whose degradations `tartan status` needs. A peer that has no path to this node does not
    /// answer its probes, so the others can be skipped.
    pub(crate) fn suspects(&self) -> Vec<NodeId> {
        let View { state, prober, .. } = self.view;
        let is_suspect =
            |peer: &NodeId| self.omits_degradations(peer) && prober.engine().health(peer) != Health::Works;
        let mut peers = Vec::from_iter(state.world().peers.iter().map(|peer| peer.id).filter(is_suspect));
        peers.sort_by_key(|peer| prober.has_path(peer) && !prober.is_silent(peer));
        peers.truncate(MAX_NAMED_PEERS);
        peers
    }

    /// Returns the peers whose degradations `tartan explain` needs for connections among these addresses. Returns
    /// `None` for more than [`MAX_NAMED_PEERS`] peers: one list request is then cheaper than one request per peer.
    pub(crate) fn peers_at(&self, addresses: impl IntoIterator<Item = IpAddr>) -> Option<Vec<NodeId>> {
        let nodes =
            addresses.into_iter().filter_map(|address| query::node_at(self.view.state.world(), address));
        let peers: BTreeSet<NodeId> = nodes.filter(|node| self.omits_degradations(node)).collect();
        (peers.len() <= MAX_NAMED_PEERS).then(|| Vec::from_iter(peers))
    }

    fn omits_degradations(&self, peer: &NodeId) -> bool {
        self.summary_of(peer).is_some_and(|summary| summary.omits_degradations)
    }

    fn own_conditions(&self) -> Vec<NodeCondition> {
        self.view.lasting_conditions(self.members).into_iter().map(published).collect()
    }

    fn is_down(&self, node: &NodeId) -> bool {
        self.members.is_some_and(|members| !members.is_alive(node))
    }

    /// Returns a peer's published health. Returns `None` if it may be outdated, because the peer's agent is down or the
    /// store is unreachable.
    fn summary_of(&self, node: &NodeId) -> Option<&'a HealthSummary> {
        self.view
            .state
            .world()
            .peers
            .get(node)?
            .health
            .as_deref()
            .filter(|_| !self.is_down(node) && self.view.cluster.connection().is_ok())
    }

    /// Returns the conditions that a peer has published, worst first, or `None` if its health is unknown.
    fn published(&self, node: &NodeId) -> Option<Vec<&'a NodeCondition>> {
        let summary = self.summary_of(node)?;
        let members = self.members.filter(|_| summary.omits_degradations);
        let degradations = members.map_or(Some(&[][..]), |members| members.degradations_of(node));
        let is_known = degradations.is_some() || !summary.conditions.is_empty();
        is_known.then(|| summary.conditions.iter().chain(degradations.unwrap_or_default()).collect())
    }

    /// Returns the state and the conditions of a node, for `tartan nodes`.
    pub(crate) fn of_node(&self, node: &NodeId) -> (HealthState, Vec<ConditionRow>) {
        let own = (*node == self.view.state.world().local.id()).then(|| self.own_conditions());
        if let Some(daemon) = node.previous_daemon() {
            let code = if node.runs_calico() { Code::RunsCalico } else { Code::RunsFlannel };
            let row =
                ConditionRow { code: code.to_string(), message: format!("it still runs {daemon}"), count: 1 };
            return (HealthState::Unknown, vec![row]);
        }
        let is_connected = self.view.is_connected(self.members.is_some());
        let own = own.as_ref().map(Vec::from_iter);
        let Some(conditions) = own.or_else(|| self.published(node).filter(|_| is_connected)) else {
            return (HealthState::Unknown, Vec::new());
        };
        let row = |it: &NodeCondition| ConditionRow {
            code: it.code.clone(),
            message: it.message.clone(),
            count: it.count,
        };
        let state = if is_connected { HealthState::of(conditions.clone()) } else { HealthState::Unknown };
        (state, conditions.into_iter().map(row).collect())
    }

    /// Returns the facts about a node that are needed to predict the outages of a change.
    pub(crate) fn facts(&self, node: &NodeId) -> NodeFacts {
        let world = self.view.state.world();
        let peer = world.peers.get(node);
        let has_key = peer.and_then(|peer| peer.sleeve?.key).map(|_| true);
        let has_key = has_key.filter(|_| world.networks.authentication() == Authentication::Password);
        let has_password = match *node == world.local.id() {
            true => Some(self.view.installation.has_password()),
            false => peer.and_then(|peer| Some(peer.health.as_ref()?.has_password)),
        };
        NodeFacts {
            is_alive: !self.is_down(node),
            is_reached: self.view.prober.has_path(node) && !self.view.prober.is_silent(node),
            has_password: has_key.or(has_password),
            state: self.published(node).map_or(HealthState::Unknown, HealthState::of),
        }
    }

    /// Adds the conditions of peers that are unhealthy, that drop this node's traffic, or whose agents are down.
    pub(super) fn conditions(&self, out: &mut Conditions) {
        let world = self.view.state.world();
        let peers = || world.peers.iter();
        let unhealthy: Vec<NodeId> =
            peers().map(|peer| peer.id).filter(|peer| self.concern(peer).is_some()).collect();
        out.add_peers(world, &unhealthy, |peer| {
            let condition = self.concern(peer)?;
            let state = if condition.is_unhealthy { HealthState::Unhealthy } else { HealthState::Degraded };
            Some(Report::new(
                Code::PeerUnhealthy,
                format!("it reports itself {state}: {}", condition.message),
            ))
        });
        // A peer that does not answer probes already has a warning. A peer that never published its health may not run
        // Tartan's agent at all.
        let is_absent = |peer: &&Node| {
            self.is_down(&peer.id) && peer.health.is_some() && !self.view.prober.is_silent(&peer.id)
        };
        let absent: Vec<NodeId> = peers().filter(is_absent).map(|peer| peer.id).collect();
        let message = "its agent is down or cannot reach the cluster; its kernel keeps its current rules";
        out.add_peers(world, &absent, |_| Some(Report::new(Code::PeerAgentDown, message)));
    }

    /// Returns a published condition of a peer that affects this node, if any.
    fn concern(&self, peer: &NodeId) -> Option<&'a NodeCondition> {
        let this = self.view.state.world().local.id();
        let answers = self.view.prober.engine().health(peer) == Health::Works;
        self.published(peer)?.into_iter().find(|condition| match &condition.cuts {
            Some(CutTraffic { is_probed: true, .. }) => condition.is_unhealthy && !answers,
            Some(CutTraffic { peer: Some(cut), .. }) if *cut == this => true,
            _ => condition.is_unhealthy,
        })
    }

    /// Returns a known reason why the client's or the server's node drops packets between two addresses.
    pub(crate) fn obstacle_between(&self, ends: [IpAddr; 2]) -> Option<String> {
        let world = self.view.state.world();
        let [client, server] = ends.map(|address| query::node_at(world, address));
        let (client, server) = client.zip(server)?;
        // Conditions describe the traffic that a node forwards for its pods, not the node's own connections.
        let own_traffic = ends.into_iter().filter(|address| query::is_node_address(world, *address));
        let unaffected: Vec<NodeId> =
            own_traffic.filter_map(|address| query::node_at(world, address)).collect();
        let affects = |cuts: &CutTraffic, other| {
            let node = if other == client { server } else { client };
            !unaffected.contains(&node) && cuts.includes(ends, (client != server).then_some(other))
        };
        self.obstacle((client, server), self.own_if_among([client, server]), &affects)
    }

    /// Returns a function that finds a known reason why pod traffic between this node and a peer is dropped. Its
    /// arguments are the peer, and each node's address in the pod network.
    pub(crate) fn obstacles_to_peers(&self) -> impl Fn(NodeId, [IpAddr; 2]) -> Option<String> {
        let this = self.view.state.world().local.id();
        let own = self.own_if_among([this, this]);
        move |peer, ends @ [local, _]| {
            let affects = |cuts: &CutTraffic, other| {
                let has_family = cuts.ranges.iter().any(|range| range.family() == Family::of(local));
                cuts.includes(ends, Some(other)) || cuts.peer == Some(other) && has_family
            };
            self.obstacle((this, peer), own, &affects)
        }
    }

    fn own_if_among(&self, nodes: [NodeId; 2]) -> &[NodeCondition] {
        if !nodes.contains(&self.view.state.world().local.id()) {
            return &[];
        }
        self.own.get_or_init(|| self.own_conditions())
    }

    fn obstacle(
        &self,
        (one, other): (NodeId, NodeId),
        own: &[NodeCondition],
        affects: &dyn Fn(&CutTraffic, NodeId) -> bool,
    ) -> Option<String> {
        let world = self.view.state.world();
        let this = world.local.id();
        // If this node is one of the two, ignore conditions that come from probes: callers use this node's latest probe
        // results instead.
        let has_own_probes = [one, other].contains(&this);
        [(one, other), (other, one)].into_iter().find_map(|(node, far_end)| {
            let conditions = if node == this { Vec::from_iter(own) } else { self.published(&node)? };
            let is_cause = |condition: &&NodeCondition| {
                condition
                    .cuts
                    .as_ref()
                    .is_some_and(|cuts| !(cuts.is_probed && has_own_probes) && affects(cuts, far_end))
            };
            let cause = conditions.into_iter().find(is_cause)?;
            Some(format!("node {}: {}", world.peers.name_of(&node), cause.message))
        })
    }

    /// Returns a hint if either address is on another node whose health is unknown. Used when a test packet was lost
    /// without a known cause.
    pub(crate) fn unknown_health_hint(&self, ends: [IpAddr; 2]) -> Option<String> {
        let world = self.view.state.world();
        let mut nodes = ends.into_iter().filter_map(|address| query::node_at(world, address));
        let node = nodes.find(|node| *node != world.local.id() && self.published(node).is_none())?;
        Some(format!(
            "node {} may be the cause, but its health is unknown; run `tartan status` there, or check its routes and its \
             firewall if its agent is down",
            world.peers.name_of(&node)
        ))
    }

    /// Returns a hint if the client's or the server's node is unhealthy or its health is unknown, because an allowed
    /// connection may then still fail.
    pub(crate) fn health_hint(&self, ends: [IpAddr; 2]) -> Option<String> {
        let world = self.view.state.world();
        let mut nodes = ends.into_iter().filter_map(|address| query::node_at(world, address));
        nodes.find_map(|node| {
            let name = world.peers.name_of(&node);
            if node == world.local.id() {
                let has_firewall = self.view.kernel.host_firewall().blocks_pods();
                let firewall = has_firewall.then(|| {
                    "a firewall of this node drops some pod traffic; see which: tartan status".into()
                });
                return firewall
                    .or_else(|| Some(format!("node {name}: {}", self.view.conntrack.usage.shortage()?)));
            }
            let Some(conditions) = self.published(&node) else {
                return Some(format!("the health of node {name} is unknown; --probe sends a real packet"));
            };
            let mut conditions = conditions.into_iter();
            let cause =
                conditions.find(|it| it.is_unhealthy || it.code == Code::ConntrackTableFull.as_str())?;
            Some(format!(
                "node {name}{}: {}",
                if cause.is_unhealthy { " is unhealthy" } else { "" },
                cause.message
            ))
        })
    }
}

fn published(Report { code, severity, message, count, cuts, .. }: Report) -> NodeCondition {
    NodeCondition {
        code: code.to_string(),
        message,
        count: count as u64,
        is_unhealthy: severity.is_unhealthy(),
        cuts,
    }
}
