//! Another host's claim to an address, and the rules that decide between that host and this node.

use std::time::Duration;

use tartan_model::{Mac, NodeId};

use super::contest::Context;
use super::{Ballot, Fitness, Holding};

/// How long a holder must be cut off before it loses the address. Nodes notice a failed endpoint at different times.
const CUT_OFF_GRACE: Duration = Duration::from_secs(3);
/// How long a holder may lack a change. This is the time for a restart of its agent, or for a new connection to the store.
pub(super) const STALE_GRACE: Duration = Duration::from_secs(7);
/// How long a node has to claim an address for which another program on that node answers.
const ADOPTION_GRACE: Duration = Duration::from_secs(3);
/// How long a host that is not a node must answer before a holder leaves the address to it. Agents without beacons wait as long.
const CONFLICT_TIME: Duration = Duration::from_millis(2500);

/// The reason why a holder may fail to serve its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Risk {
    AgentStopped,
    CutOff,
    Removed,
}

/// The kind of host that a claim is from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Claimant {
    /// A host that is not known as a node of this cluster.
    Foreign,
    /// A removed node, or this node's former MAC address.
    Former,
    /// A node whose beacons list the address.
    Listed(NodeId, Fitness),
    /// A node whose beacons lack the address. Another program on it answers, or a switch does from its cache.
    Unlisted,
    /// A node whose agent sends requests but no beacons. The network may drop beacons.
    Running(NodeId),
    /// A node whose agent does not run.
    Stopped(NodeId),
}

#[derive(Debug, Clone)]
pub(super) struct Claim {
    pub(super) mac: Mac,
    pub(super) since: Duration,
    pub(super) heard_at: Duration,
    /// The number of requests since the last answer.
    pub(super) misses: u8,
    /// The fitness in the claimant's last beacon.
    pub(super) fitness: Option<Fitness>,
    /// The last [`Ballot::revision`] that the claimant is known to have.
    pub(super) revision: Option<u32>,
}

impl Claim {
    pub(super) fn new(mac: Mac, now: Duration) -> Claim {
        Claim { mac, since: now, heard_at: now, misses: 0, fitness: None, revision: None }
    }

    pub(super) fn confirm(&mut self, holding: Option<Holding>, now: Duration) {
        self.heard_at = now;
        self.misses = 0;
        if let Some(holding) = holding {
            self.fitness = Some(holding.fitness);
            self.revision = Some(holding.revision);
        }
    }

    pub(super) fn has_fresh_beacon(&self, cx: &Context<'_>) -> bool {
        self.fitness.is_some() && cx.hosts.get(self.mac).is_some_and(|host| host.has_fresh_beacon(cx.now))
    }

    pub(super) fn claimant(&self, cx: &Context<'_>) -> Claimant {
        let Some(host) = cx.hosts.get(self.mac) else { return Claimant::Foreign };
        if host.is_replaced {
            return Claimant::Former;
        }
        let may_have_rejoined = !cx.cluster.is_current && host.was_member && host.sends_beacons(cx.now);
        if !cx.cluster.members.contains(&host.node) && !may_have_rejoined {
            // The node may be new, or belong to another cluster.
            let works = host.was_fit && self.fitness != Some(Fitness::CutOff) || !cx.cluster.is_current;
            return if works && !host.was_member { Claimant::Foreign } else { Claimant::Former };
        }
        if host.sends_beacons(cx.now) {
            self.fitness.map_or(Claimant::Unlisted, |fitness| Claimant::Listed(host.node, fitness))
        } else if host.has_agent(cx.now) {
            Claimant::Running(host.node)
        } else {
            Claimant::Stopped(host.node)
        }
    }

    /// Returns the time after which this node may take the address from the claimant, or `None` if it may not.
    pub(super) fn grace(&self, ballot: &Ballot, cx: &Context<'_>) -> Option<Duration> {
        let own = ballot.fitness(cx.cluster.is_current);
        // Only a node with current data can determine that another node is stale.
        let is_excluded = |node: NodeId| own == Fitness::Fit && ballot.rank(node).is_none();
        let is_stale = own == Fitness::Fit && self.revision != Some(ballot.revision);
        let can_serve = own > Fitness::CutOff;
        match self.claimant(cx) {
            Claimant::Former | Claimant::Listed(_, Fitness::Ineligible) => Some(Duration::ZERO),
            Claimant::Unlisted => Some(ADOPTION_GRACE),
            Claimant::Listed(_, Fitness::CutOff) if can_serve => Some(CUT_OFF_GRACE),
            Claimant::Running(node) | Claimant::Stopped(node) if is_excluded(node) => Some(Duration::ZERO),
            // The node may be finishing connections, and be back in touch with the store in a moment.
            Claimant::Listed(node, Fitness::Detached) if is_excluded(node) => Some(STALE_GRACE),
            Claimant::Stopped(node) if can_serve && cx.cluster.silent.contains(&node) => Some(CUT_OFF_GRACE),
            Claimant::Listed(_, Fitness::Detached) | Claimant::Stopped(_) if is_stale => Some(STALE_GRACE),
            _ => None,
        }
    }

    /// Returns true if this node must leave an address that it holds to the claimant. It never yields to a node without an
    /// agent, which could not announce the address.
    pub(super) fn wins(&self, ballot: &Ballot, cx: &Context<'_>) -> bool {
        let own = ballot.fitness(cx.cluster.is_current);
        let age = self.heard_at.saturating_sub(self.since);
        match self.claimant(cx) {
            Claimant::Foreign => age >= CONFLICT_TIME,
            Claimant::Listed(node, fitness) => {
                let was_alone = cx.hosts.get(self.mac).is_some_and(|host| host.was_alone);
                (fitness, !was_alone, node) > (own, !cx.hosts.was_alone(cx.now), cx.cluster.own)
            }
            Claimant::Running(node) => match (ballot.rank(node), ballot.rank(cx.cluster.own)) {
                (_, None) => true,
                (None, Some(_)) => false,
                (Some(rank), Some(own_rank)) => rank < own_rank || age >= CONFLICT_TIME * 2,
            },
            Claimant::Former | Claimant::Unlisted | Claimant::Stopped(_) => false,
        }
    }

    pub(super) fn risk(&self, cx: &Context<'_>) -> Option<Risk> {
        match self.claimant(cx) {
            Claimant::Former => Some(Risk::Removed),
            Claimant::Stopped(_) => Some(Risk::AgentStopped),
            Claimant::Listed(_, Fitness::CutOff) => Some(Risk::CutOff),
            _ => None,
        }
    }
}
