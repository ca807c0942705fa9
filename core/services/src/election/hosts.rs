//! The present and former nodes on a link, by MAC address.

use std::collections::BTreeMap;
use std::time::Duration;

use tartan_model::{Mac, NodeId};

use super::beacon::standby_interval;
use super::{Beacon, Cluster, Fitness};

/// The time after a holder's last beacon at which its successors start to ask its kernel.
const BEACON_TIMEOUT: Duration = Duration::from_millis(450);
/// The time without a beacon or a request after which a holder's agent counts as stopped.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time without any frame after which this node counts as alone.
const ALONE_AFTER: Duration = Duration::from_millis(900);
/// How long a node that was alone loses conflicts with equally fit nodes.
const ALONE_PENALTY_TIME: Duration = Duration::from_secs(5);
/// Maximum number of hosts beyond one for each member. The hosts that have been quiet for longest are forgotten.
const MAX_SPARE_HOSTS: usize = 1024;

#[derive(Debug, Clone)]
pub(super) struct Host {
    pub(super) node: NodeId,
    /// True if the node belongs or has belonged to this cluster.
    pub(super) was_member: bool,
    /// True if the node has been fit for an address, which a removed node is not.
    pub(super) was_fit: bool,
    /// True if the node has another MAC address now.
    pub(super) is_replaced: bool,
    pub(super) was_alone: bool,
    heard_at: Option<Duration>,
    /// The time of the last beacon or request from the node's agent.
    pub(super) agent_at: Option<Duration>,
    beacon_at: Option<Duration>,
    watched_at: Option<Duration>,
}

fn is_recent(at: Option<Duration>, limit: Duration, now: Duration) -> bool {
    at.is_some_and(|at| now < at + limit)
}

impl Host {
    fn new(node: NodeId) -> Host {
        Host {
            node,
            was_member: false,
            was_fit: false,
            is_replaced: false,
            was_alone: false,
            heard_at: None,
            agent_at: None,
            beacon_at: None,
            watched_at: None,
        }
    }

    pub(super) fn has_fresh_beacon(&self, now: Duration) -> bool {
        is_recent(self.beacon_at, BEACON_TIMEOUT, now)
    }

    pub(super) fn sends_beacons(&self, now: Duration) -> bool {
        is_recent(self.beacon_at, AGENT_TIMEOUT, now)
    }

    pub(super) fn has_agent(&self, now: Duration) -> bool {
        is_recent(self.agent_at, AGENT_TIMEOUT, now)
    }
}

#[derive(Debug, Clone)]
pub(super) struct Hosts {
    by_mac: BTreeMap<Mac, Host>,
    /// The MAC address from which each node's agent has last sent a frame.
    agents: BTreeMap<NodeId, Mac>,
    /// The time of the last frame from any host.
    heard_at: Duration,
    alone_at: Option<Duration>,
}

impl Hosts {
    pub(super) fn new(now: Duration) -> Hosts {
        Hosts { by_mac: BTreeMap::new(), agents: BTreeMap::new(), heard_at: now, alone_at: None }
    }

    pub(super) fn get(&self, mac: Mac) -> Option<&Host> {
        self.by_mac.get(&mac)
    }

    /// Returns true if a node's agent takes part in the election on this link.
    pub(super) fn is_present(&self, node: NodeId, cluster: &Cluster, now: Duration) -> bool {
        let host = self.agents.get(&node).and_then(|mac| self.get(*mac));
        host.is_some_and(|host| is_recent(host.agent_at, standby_interval(cluster) * 3, now))
    }

    pub(super) fn was_alone(&self, now: Duration) -> bool {
        is_recent(self.alone_at, ALONE_PENALTY_TIME, now)
    }

    pub(super) fn poll(&mut self, cluster: &Cluster, now: Duration) {
        if now >= self.heard_at + ALONE_AFTER {
            self.alone_at = Some(now);
        }
        let excess = self.by_mac.len().saturating_sub(cluster.members.len() + MAX_SPARE_HOSTS);
        if excess > 0 {
            let mut oldest: Vec<_> =
                self.by_mac.iter().map(|(mac, it)| (it.was_member, it.heard_at, *mac)).collect();
            oldest.sort();
            for (_, _, mac) in oldest.into_iter().take(excess) {
                self.by_mac.remove(&mac);
            }
            self.agents.retain(|_, mac| self.by_mac.contains_key(mac));
        }
    }

    fn entry(&mut self, mac: Mac, node: NodeId) -> &mut Host {
        let host = self.by_mac.entry(mac).or_insert_with(|| Host::new(node));
        if host.node != node {
            *host = Host::new(node);
        }
        host
    }

    pub(super) fn note_members(&mut self, cluster: &Cluster) {
        for host in self.by_mac.values_mut() {
            host.was_member |= cluster.members.contains(&host.node);
        }
    }

    pub(super) fn identify(&mut self, mac: Mac, node: NodeId) {
        self.entry(mac, node).was_member = true;
    }

    /// Records a node's former MAC address, for which a switch may still answer.
    pub(super) fn retire(&mut self, mac: Mac, node: NodeId) {
        self.entry(mac, node).is_replaced = true;
    }

    pub(super) fn note_frame(&mut self, mac: Mac, now: Duration) {
        self.heard_at = now;
        if let Some(host) = self.by_mac.get_mut(&mac) {
            host.heard_at = Some(now);
        }
    }

    pub(super) fn note_agent(&mut self, mac: Mac, now: Duration) {
        let Some(host) = self.by_mac.get_mut(&mac) else { return };
        host.agent_at = Some(now);
        host.is_replaced = false;
        self.agents.insert(host.node, mac);
    }

    /// Records a beacon. Returns true if its sender has just appeared.
    pub(super) fn note_beacon(
        &mut self,
        mac: Mac,
        beacon: &Beacon,
        cluster: &Cluster,
        now: Duration,
    ) -> bool {
        let is_new = !self.is_present(beacon.node, cluster, now);
        let host = self.entry(mac, beacon.node);
        host.was_member |= cluster.members.contains(&beacon.node);
        host.was_fit |= beacon.held.values().any(|it| it.fitness == Fitness::Fit);
        host.was_alone = beacon.was_alone;
        host.beacon_at = Some(now);
        self.note_frame(mac, now);
        self.note_agent(mac, now);
        is_new
    }

    /// Records that a node has left the link, unless it has sent a frame while it was asked. Returns true if it has left.
    pub(super) fn mark_gone_if_quiet(&mut self, mac: Mac, now: Duration) -> bool {
        let Some(host) = self.by_mac.get_mut(&mac) else { return false };
        if is_recent(host.heard_at, BEACON_TIMEOUT, now) {
            return false;
        }
        host.agent_at = None;
        true
    }

    /// Returns true, at most once in each interval, if a holder must be asked.
    pub(super) fn start_watch(&mut self, mac: Mac, interval: Duration, now: Duration) -> bool {
        let Some(host) = self.by_mac.get_mut(&mac) else { return false };
        if is_recent(host.watched_at, interval, now) {
            return false;
        }
        host.watched_at = Some(now);
        true
    }
}
