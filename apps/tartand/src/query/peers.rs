//! Conditions about other nodes. They combine probes, routes, keys and the kernel's state.

use std::collections::BTreeSet;

use tartan_dataplane::StepError;
use tartan_decide::{Condition, Scope, query};
use tartan_handshake::Failure;
use tartan_model::{Cidr, Code, CutTraffic, Family, Node, NodeId};
use tartan_probe::{Health, Moment};

use crate::cluster::Members;
use crate::monitor::{Conditions, Report};
use crate::query::View;

/// Finds out why peers cannot be reached.
#[derive(Clone, Copy)]
pub(super) struct Peers<'a> {
    pub(super) view: &'a View<'a>,
    /// The current time, or `None` for messages without durations.
    pub(super) now: Option<Moment>,
}

impl Peers<'_> {
    /// Returns true if a peer answers probes, so that it is reachable even without a learned route. Probes test only
    /// one block per family, so this returns false if only some of the peer's blocks have a learned route.
    pub(super) fn is_reached_by_default_route(self, node: &NodeId) -> bool {
        let View { state, routing, prober, .. } = self.view;
        !routing.reaches_partly(state.world(), node)
            && matches!(prober.engine().health(node), Health::Works | Health::LargeLost)
    }

    /// Returns true if packets can reach a peer's pods, through learned routes or through the default route.
    pub(super) fn has_route_to(self, node: &NodeId) -> bool {
        self.is_reached_by_default_route(node) || self.view.routing.reaches(self.view.state.world(), node)
    }

    /// Returns a message if BGP has not provided the routes to a node's pods.
    pub(super) fn missing_route(self, node: &NodeId) -> Option<&'static str> {
        (!self.has_route_to(node))
            .then_some("no BGP route to its pods has been learned; for details, run: tartan bgp peers")
    }

    /// Returns a message if another program's route diverts the packets to a node's pods.
    pub(super) fn other_route(self, node: &NodeId) -> Option<&'static str> {
        self.view.kernel.other_routes().peers.contains(node).then_some(
            "another program's route or rule on this node diverts traffic to the peer's pods; see the warning in \
             `tartan status`",
        )
    }

    /// Returns why a node does not answer probes, if routes, devices or keys explain it.
    pub(super) fn cause_of_silence(self, node: &NodeId) -> Option<String> {
        let View { state, prober, tunnel, .. } = self.view;
        // Do not blame missing keys if the node does not answer handshakes either: it may simply be down.
        let is_refused = || tunnel.failure_with(node) != Some(Failure::NoAnswer);
        let no_keys = || query::missing_keys(state.world(), node).filter(|_| is_refused());
        let works_in = |family: &Family| {
            let mut targets =
                prober.engine().report(node).filter(|target| target.family == *family).peekable();
            targets.peek().is_some() && targets.all(|target| target.health == Health::Works)
        };
        let family = match Family::ALL.map(|family| works_in(&family)) {
            [true, false] => "IPv6: ",
            [false, true] => "IPv4: ",
            _ => "",
        };
        let missing = self.missing_route(node).map(|cause| format!("{family}{cause}"));
        missing
            .or_else(|| self.missing_tunnel(node))
            .or_else(|| self.other_route(node).map(Into::into))
            .or_else(|| no_keys().map(|reason| reason.to_string()))
    }

    /// Returns a message if this node or the peer cannot create its VXLAN device.
    fn missing_tunnel(self, node: &NodeId) -> Option<String> {
        let conflict = StepError::SameTunnel.to_string();
        let own =
            self.view.kernel.all_out_of_sync().iter().any(|(_, row)| row.reason.as_ref() == Some(&conflict));
        let health = self.view.state.world().peers.get(node).and_then(|peer| peer.health.as_deref());
        let theirs = health
            .is_some_and(|it| it.conditions.iter().any(|it| it.message.contains("another VXLAN device")));
        let place = if own { "this node" } else { "the peer" };
        (own || theirs)
            .then(|| format!("another program's VXLAN device on {place} has the network's VNI and port"))
    }

    /// Adds the conditions of peers that do not answer, have no path, lose packets or use a fallback path.
    pub(super) fn degradations(self, out: &mut Conditions) {
        let View { state, prober, .. } = self.view;
        let (world, engine) = (state.world(), prober.engine());
        let mut faulty = engine.ill();
        // One condition covers all nodes without a BGP session.
        let missing_sessions = query::missing_sessions(world, |node| self.has_route_to(node));
        if let Some((nodes, _)) = &missing_sessions {
            faulty.retain(|peer| !nodes.contains(peer));
        }
        out.add_peers(world, &faulty, |peer| {
            let error = prober.path_errors(world, peer, self.now)?;
            let ranges = self.families(peer, |health| health.is_down() || health == Health::LargeLost);
            let cuts = (!ranges.is_empty()).then(|| CutTraffic {
                ranges,
                is_probed: true,
                ..CutTraffic::with_peer(*peer)
            });
            Some(
                Report::new(Code::PeerNotAnswering, self.cause_of_silence(peer).unwrap_or(error))
                    .cutting(cuts),
            )
        });
        out.add_peers(world, &state.peers_without_path(), |peer| self.rejected_paths(peer));
        let mut lossy = engine.lossy();
        lossy.retain(|peer| !faulty.contains(peer));
        out.add_peers(world, &lossy, |peer| {
            Some(Report::new(Code::PeerLosesPackets, prober.path_errors(world, peer, self.now)?))
        });
        let mut falling_back: BTreeSet<NodeId> = world.peers.path_faults().map(|(peer, ..)| peer).collect();
        falling_back.retain(|peer| !engine.health(peer).is_down() && query::fallback(world, peer).is_some());
        out.add_peers(world, &Vec::from_iter(falling_back), |peer| {
            let (path, faults) = query::fallback(world, peer)?;
            let faults: Vec<String> =
                faults.iter().map(|fault| format!("{}: {}", fault.path, fault.reason)).collect();
            Some(Report::new(
                Code::PathFallback,
                format!("traffic falls back to the path {path} ({})", faults.join("; ")),
            ))
        });
        out.extend(missing_sessions.iter().map(|(_, condition)| Report::of(condition)));
    }

    /// Reports why there is no path to a peer in some address family. Each reason appears once.
    fn rejected_paths(self, peer: &NodeId) -> Option<Report> {
        let conditions = self.view.state.conditions_of(&Scope::Peer(*peer));
        let describe = |condition: &Condition| match condition {
            Condition::NoPath { path, reason, .. } => Some(format!("{path}: {reason}")),
            _ => None,
        };
        let reasons = Vec::from_iter(conditions.iter().filter_map(describe).collect::<BTreeSet<String>>());
        let cuts = (!self.view.prober.has_path(peer)).then(|| CutTraffic::with_peer(*peer));
        Some(
            Report::new(conditions.first()?.code(), format!("no path: {}", reasons.join("; "))).cutting(cuts),
        )
    }

    /// Returns true if [`Peers::isolation`] depends on which agents are running. Fetching that list is expensive for
    /// the store, so it is done only while something is wrong.
    pub(super) fn needs_members(self) -> bool {
        let View { state, prober, now, .. } = self.view;
        state.world().peers.iter().any(|peer| self.has_no_path(peer))
            || (prober.engine().is_alone(prober.moment(*now)) && prober.engine().down().next().is_some())
    }

    /// Reports that this node cannot reach any other node whose agent is running.
    pub(super) fn isolation(self, members: Option<&Members>) -> Option<Report> {
        let View { state, prober, now, .. } = self.view;
        let is_alive = |peer: &NodeId| members.is_some_and(|members| members.is_alive(peer));
        let alive = || state.world().peers.iter().filter(|peer| is_alive(&peer.id));
        if alive().all(|peer| self.has_no_path(peer))
            && let Some(first) = alive().map(|peer| &peer.name).min()
        {
            let message = format!(
                "there is no path to any other node (including {first}); for details, run: tartan peers"
            );
            return Some(Report::new(Code::Isolated, message).counting(alive().count()));
        }
        let mut silent = prober.engine().down().filter(|peer| is_alive(peer));
        let first = silent.next().filter(|_| prober.engine().is_alone(prober.moment(*now)))?;
        let (name, more) = (state.world().peers.name_of(first), silent.count());
        let who = if more == 0 { name } else { format!("{name} and {more} more") };
        let message =
            format!("no other node answers ({who}): {}", self.cause_of_isolation(first).unwrap_or_default());
        let cuts = CutTraffic {
            is_probed: true,
            ranges: self.families(first, Health::is_down),
            ..CutTraffic::remote()
        };
        Some(Report::new(Code::Isolated, message).counting(1 + more).cutting(Some(cuts)))
    }

    fn cause_of_isolation(self, node: &NodeId) -> Option<String> {
        let world = self.view.state.world();
        let Some(no_route) = self.missing_route(node) else {
            return self
                .cause_of_silence(node)
                .or_else(|| self.view.prober.path_errors(world, node, self.now));
        };
        let no_session = query::missing_sessions(world, |node| self.has_route_to(node));
        let no_session = no_session.filter(|(nodes, _)| nodes.contains(node));
        Some(no_session.map_or_else(|| no_route.into(), |(_, condition)| condition.to_string()))
    }

    fn has_no_path(self, peer: &Node) -> bool {
        !self.view.prober.has_path(&peer.id)
            && !self.view.state.conditions_of(&Scope::Peer(peer.id)).is_empty()
    }

    /// Returns `0.0.0.0/0` or `::/0` for each address family in which the path to a peer is faulty.
    fn families(self, peer: &NodeId, is_faulty: impl Fn(Health) -> bool) -> Vec<Cidr> {
        let faulty = self.view.prober.engine().report(peer).filter(|target| is_faulty(target.health));
        faulty.map(|target| Cidr::everything(target.family)).collect()
    }
}
