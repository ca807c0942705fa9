//! Elects the *holder* of each floating address on a link: the node whose kernel answers ARP or NDP requests for it.
//!
//! Agents list the addresses that they hold in [`Beacon`]s. If a holder sends no beacons, its successors ask its kernel by ARP
//! or NDP instead, so the election needs neither a store nor a running agent on the holder. An address moves only if its holder
//! is gone, or if another node can serve it better (docs/decisions/0046-election-by-beacons.md).
//!
//! This module does no I/O. Times count from any fixed moment.

mod ballot;
mod beacon;
mod claim;
mod conflicts;
mod contest;
mod hosts;
mod rate;
mod routed;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tartan_model::{Mac, NodeId};

pub use ballot::{Ballot, Fitness};
use beacon::BeaconTimer;
pub use beacon::{Beacon, Holding};
pub use claim::Risk;
use contest::{Contest, Context, SUCCESSORS, Urgency};
pub use contest::{Holder, Outcome};
use hosts::Hosts;
pub use rate::RateLimit;
pub use routed::{RoutedElection, Seat, Seats};

/// The interval at which [`Election::poll`] must be called.
pub const TICK: Duration = Duration::from_millis(50);
/// The average interval between requests for a holder without beacons. It applies both to each sender and to each holder.
const WATCH_SPACING: Duration = Duration::from_millis(150);
/// The interval at which a node checks one address for other holders, and repeats one announcement.
const AUDIT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of ARP probes that wait for a reply.
const MAX_PROBES: usize = 16;

/// One node's view of its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    pub own: NodeId,
    pub members: BTreeSet<NodeId>,
    /// The nodes that do not answer probes.
    pub silent: BTreeSet<NodeId>,
    /// True if this node receives the store's changes, and has applied them.
    pub is_current: bool,
}

/// A frame to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    Beacon(Beacon),
    /// An ARP or NDP request to one host or, with `None`, to all hosts.
    Ask(IpAddr, Option<Mac>),
    /// A request that makes the receiver's kernel stop answering for the address, unless its agent objects.
    Evict(IpAddr, Mac),
    Announce(IpAddr),
    /// The reply to an ARP probe (RFC 5227), which kernels do not answer for a proxy entry.
    Reply(IpAddr, Mac),
}

/// One node's state in the elections for all addresses of one link.
#[derive(Debug, Clone)]
pub struct Election {
    cluster: Cluster,
    mac: Mac,
    hosts: Hosts,
    contests: BTreeMap<IpAddr, Contest>,
    beacons: BeaconTimer,
    probes: Vec<(IpAddr, Mac)>,
    audit_at: Duration,
    audits: usize,
}

impl Election {
    pub fn new(cluster: Cluster, mac: Mac, now: Duration) -> Election {
        Election {
            cluster,
            mac,
            hosts: Hosts::new(now),
            contests: BTreeMap::new(),
            beacons: BeaconTimer::default(),
            probes: Vec::new(),
            audit_at: now + AUDIT_INTERVAL,
            audits: 0,
        }
    }

    pub fn set_cluster(&mut self, cluster: Cluster) {
        self.hosts.note_members(&cluster);
        self.cluster = cluster;
    }

    /// Sets the addresses to elect. `inherited` has the addresses for which the kernel answers on behalf of a previous agent.
    pub fn set_ballots(
        &mut self,
        ballots: BTreeMap<IpAddr, Ballot>,
        inherited: &BTreeSet<IpAddr>,
        now: Duration,
    ) {
        self.contests.retain(|address, _| ballots.contains_key(address));
        for (address, ballot) in ballots {
            if let Some(contest) = self.contests.get_mut(&address) {
                contest.ballot = ballot;
            } else {
                self.contests
                    .insert(address, Contest::new(address, ballot, inherited.contains(&address), now));
            }
        }
    }

    /// Sets the link's MAC address, and announces a change.
    pub fn set_mac(&mut self, mac: Mac, now: Duration) {
        if mac == self.mac {
            return;
        }
        self.hosts.retire(self.mac, self.cluster.own);
        self.mac = mac;
        self.beacons.send_all();
        for contest in self.contests.values_mut() {
            contest.announce_again(now);
        }
    }

    /// Records that a MAC address belongs to a node.
    pub fn identify(&mut self, mac: Mac, node: NodeId) {
        self.hosts.identify(mac, node);
    }

    /// Returns true if an answer for one of the addresses would need [`Election::identify`].
    pub fn is_stranger(&self, address: IpAddr, mac: Mac) -> bool {
        self.contests.contains_key(&address) && self.hosts.get(mac).is_none()
    }

    /// Records that another host has answered for an address, or has announced it.
    pub fn receive_answer(&mut self, address: IpAddr, mac: Mac, now: Duration) {
        self.hosts.note_frame(mac, now);
        if let Some(contest) = self.contests.get_mut(&address) {
            contest.receive_answer(mac, now);
        }
    }

    /// Records an ARP or NDP request. `node` is the owner of the address `sender`, if that is a node.
    pub fn receive_question(
        &mut self,
        address: IpAddr,
        sender: IpAddr,
        mac: Mac,
        node: Option<NodeId>,
        now: Duration,
    ) {
        self.hosts.note_frame(mac, now);
        let Some(contest) = self.contests.get_mut(&address) else { return };
        if let Some(node) = node {
            self.hosts.identify(mac, node);
            // Nodes' kernels rarely resolve an address that a node holds, so the request is probably from an agent.
            if !contest.is_foreign() {
                self.hosts.note_agent(mac, now);
            }
            if self.hosts.get(mac).is_some_and(|host| !host.sends_beacons(now)) {
                contest.assume_current(mac);
            }
        } else if contest.is_holder() {
            if sender.is_ipv4() && sender.is_unspecified() && self.probes.len() < MAX_PROBES {
                self.probes.push((address, mac));
            }
            contest.defend(now);
        }
    }

    pub fn receive_beacon(&mut self, mac: Mac, beacon: &Beacon, now: Duration) {
        if beacon.node == self.cluster.own || beacon.covers.is_empty() {
            return;
        }
        if self.hosts.note_beacon(mac, beacon, &self.cluster, now) {
            self.beacons.send_all();
        }
        // Only a present or former member can have this cluster's data.
        if beacon.held.iter().any(|(address, held)| {
            self.contests.get(address).is_some_and(|it| it.ballot.revision == held.revision)
        }) {
            self.hosts.identify(mac, beacon.node);
        }
        let cx = Context { cluster: &self.cluster, hosts: &self.hosts, now };
        for (address, contest) in self.contests.range_mut(beacon.covers.clone()) {
            contest.receive_holding(mac, beacon.held.get(address).copied(), &cx);
        }
    }

    /// Returns the addresses for which this node's kernel must answer.
    pub fn held(&self) -> BTreeSet<IpAddr> {
        self.contests.values().filter(|it| it.is_holder()).map(|it| it.address).collect()
    }

    pub fn outcomes(&self, now: Duration) -> impl Iterator<Item = (IpAddr, Outcome)> {
        let cx = Context { cluster: &self.cluster, hosts: &self.hosts, now };
        self.contests.values().map(move |contest| (contest.address, contest.outcome(&cx)))
    }

    /// Advances the elections, and returns the frames to send. `limit` is shared by all links, because they may be VLANs of
    /// one switch port.
    pub fn poll(&mut self, has_carrier: bool, limit: &mut RateLimit, now: Duration) -> Vec<Message> {
        self.hosts.poll(&self.cluster, now);
        if !has_carrier {
            self.contests.values_mut().for_each(Contest::disconnect);
            return Vec::new();
        }
        self.forget_vanished_holders(now);
        let cx = Context { cluster: &self.cluster, hosts: &self.hosts, now };
        let mut held = BTreeMap::new();
        let mut due = Vec::new();
        for contest in self.contests.values_mut() {
            contest.advance(&cx);
            if let Some(holding) = contest.holding(&cx) {
                held.insert(contest.address, holding);
            }
            due.extend(contest.due(&cx));
        }
        let beacons = self.beacons.poll(&self.cluster, self.hosts.was_alone(now), held, now);
        let mut messages: Vec<Message> = beacons.into_iter().map(Message::Beacon).collect();
        due.extend(
            self.probes.drain(..).map(|(address, mac)| (Urgency::Routine, Message::Reply(address, mac))),
        );
        due.extend(self.watch(now).into_iter().map(|message| (Urgency::Watch, message)));
        due.extend(self.audit(now).into_iter().map(|message| (Urgency::Routine, message)));
        due.sort_by_key(|(urgency, _)| *urgency);
        for (_, message) in due {
            let (Message::Ask(address, _)
            | Message::Evict(address, _)
            | Message::Announce(address)
            | Message::Reply(address, _)) = message
            else {
                continue;
            };
            if let Some(contest) = self.contests.get_mut(&address)
                && limit.allows(address, now)
            {
                contest.note_sent(&message, now);
                messages.push(message);
            }
        }
        messages
    }

    /// Drops all claims of a node that has stopped answering for one address, so that a failover needs few requests.
    fn forget_vanished_holders(&mut self, now: Duration) {
        let mut vanished = BTreeSet::new();
        for contest in self.contests.values_mut() {
            vanished.extend(contest.expire_claims(now));
        }
        for mac in vanished {
            if self.hosts.mark_gone_if_quiet(mac, now) {
                self.contests.values_mut().for_each(|contest| contest.forget(mac, now));
            }
        }
    }

    /// Returns a request for each holder that sends no beacons, and that this node would succeed.
    fn watch(&mut self, now: Duration) -> Vec<Message> {
        let cx = Context { cluster: &self.cluster, hosts: &self.hosts, now };
        let mut by_holder: BTreeMap<Mac, Vec<&Contest>> = BTreeMap::new();
        for contest in self.contests.values() {
            for mac in contest.nodes_without_beacons(&cx) {
                by_holder.entry(mac).or_default().push(contest);
            }
        }
        let mut watched = Vec::new();
        for (mac, contests) in by_holder {
            let watchers = (contests.len() * SUCCESSORS).min(self.cluster.members.len().saturating_sub(1));
            let inheritable = contests.into_iter().filter(|it| it.is_successor(&cx));
            if let Some(contest) = inheritable.min_by_key(|it| it.asked_at()) {
                watched.push((mac, contest, watchers));
            }
        }
        let mut messages = Vec::new();
        for (mac, contest, watchers) in &watched {
            let interval = WATCH_SPACING * watched.len().max(*watchers).max(2) as u32;
            if contest.may_ask(now) && self.hosts.start_watch(*mac, interval, now) {
                messages.push(Message::Ask(contest.address, Some(*mac)));
            }
        }
        messages
    }

    /// Returns the slow traffic that finds holders without beacons, and corrects the clients that have missed a move.
    fn audit(&mut self, now: Duration) -> Vec<Message> {
        if now < self.audit_at {
            return Vec::new();
        }
        self.audit_at = now + AUDIT_INTERVAL;
        let cx = Context { cluster: &self.cluster, hosts: &self.hosts, now };
        let mut messages = Vec::new();
        let idle = || self.contests.values().filter(|it| it.may_ask(now));
        // The nodes take turns with the addresses that no beacon lists, because one host may have to answer them all.
        self.audits = (self.audits + 1) % self.cluster.members.len().max(2);
        let has_turn = self.audits == self.cluster.members.range(..self.cluster.own).count();
        let unlisted = idle().filter(|it| has_turn && !it.is_listed(&cx));
        if let Some(contest) = unlisted.min_by_key(|it| it.asked_at()) {
            messages.push(Message::Ask(contest.address, None));
        } else if let Some(contest) = idle().filter(|it| it.is_holder()).min_by_key(|it| it.asked_at()) {
            messages.push(Message::Ask(contest.address, None));
        }
        let refreshes = self.contests.values().filter_map(|it| Some((it.refresh_at()?, it.address)));
        if let Some((at, address)) = refreshes.min()
            && now >= at
        {
            messages.push(Message::Announce(address));
        }
        messages
    }
}
