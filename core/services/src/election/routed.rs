//! Runs the [election](super::Election) among nodes that need not share a link. It elects the active node of each egress
//! gateway.
//!
//! Beacons travel in ICMP echo requests, like the probes between nodes. Where the link's election would send an ARP request,
//! this one sends an echo request, which the holder's kernel answers even while its agent is stopped. Only candidates send
//! beacons, and all other nodes follow them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use tartan_dataplane::services::stable_hash;
use tartan_model::{Mac, Name, NodeId};

use super::conflicts::Conflicts;
use super::{Ballot, Beacon, Cluster, Election, Holder, Message, RateLimit};

/// The start of a request for a holder's kernel. The key of the seat follows.
const QUESTION: &[u8] = b"tartan\x01?";
/// The number of followers that get each beacon, in turn. All of them get the beacons that report a new holder.
const FOLLOWERS_PER_BEACON: usize = 16;
/// How long a restarted holder loses conflicts, because a successor may have taken over while it was stopped.
const RESTART_DOUBT: Duration = Duration::from_millis(2500);
/// How long a claim counts for conflicts, for each group of followers that gets beacons in turn.
const CLAIM_LIFETIME: Duration = Duration::from_secs(1);
/// A key that no seat has.
const NO_SEAT: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// A role that one node holds at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seat {
    /// The ballot for the seat's [key](Seat::key).
    pub ballot: Ballot,
    /// How long a holder keeps the seat after its agent has stopped. `None` means as long as its kernel answers.
    pub max_absence: Option<Duration>,
}

impl Seat {
    /// Returns the address that stands for a seat in ballots and beacons. It is in the discard prefix (RFC 6666).
    pub fn key(name: &Name) -> IpAddr {
        Ipv6Addr::from_bits((0x0100 << 112) | u128::from(stable_hash(&[name.as_str().as_bytes()]))).into()
    }
}

/// One node's knowledge about all seats.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seats {
    pub own: NodeId,
    pub seats: BTreeMap<Name, Seat>,
    /// The other nodes that follow this node's beacons.
    pub peers: Vec<NodeId>,
    /// True if this node receives the store's changes, and has applied them.
    pub is_current: bool,
}

impl Seats {
    fn cluster(&self, is_current: bool) -> Cluster {
        let candidates = self.seats.values().flat_map(|seat| &seat.ballot.candidates);
        let members = candidates.copied().chain([self.own]).collect();
        Cluster { own: self.own, members, silent: BTreeSet::new(), is_current }
    }

    /// Returns the candidates of the seats for which this node is a candidate, including this node.
    fn rivals(&self) -> BTreeSet<NodeId> {
        let ballots = self.seats.values().map(|seat| &seat.ballot);
        let own = ballots.filter(|ballot| ballot.rank(self.own).is_some());
        own.flat_map(|ballot| &ballot.candidates).copied().collect()
    }
}

#[derive(Debug, Clone)]
pub struct RoutedElection {
    election: Election,
    inputs: Seats,
    limit: RateLimit,
    elected: BTreeMap<Name, NodeId>,
    conflicts: Conflicts,
    /// The keys that this node held when it last sent beacons to all followers.
    published: BTreeSet<IpAddr>,
    /// The position in [`Seats::peers`] of the next follower.
    next_follower: usize,
    doubts_until: Option<Duration>,
    /// The time of each node's last beacon.
    heard_at: BTreeMap<NodeId, Duration>,
}

impl RoutedElection {
    /// Starts the election. `previous` has the holders that the previous agent of this node knew.
    pub fn new(inputs: Seats, previous: &BTreeMap<Name, NodeId>, now: Duration) -> RoutedElection {
        let mut inherited = BTreeSet::new();
        for (name, node) in previous {
            if *node == inputs.own {
                inherited.insert(Seat::key(name));
            }
        }
        let mut this = RoutedElection {
            election: Election::new(inputs.cluster(false), Mac::of_node(&inputs.own), now),
            inputs,
            limit: RateLimit::new(None),
            elected: previous.clone(),
            conflicts: Conflicts::default(),
            published: BTreeSet::new(),
            next_follower: 0,
            heard_at: previous.values().map(|node| (*node, now)).collect(),
            doubts_until: if inherited.is_empty() { None } else { Some(now + RESTART_DOUBT) },
        };
        this.pass_inputs(&inherited, now);
        for (name, node) in previous {
            if *node != this.inputs.own {
                this.election.identify(Mac::of_node(node), *node);
                this.election.receive_answer(Seat::key(name), Mac::of_node(node), now);
            }
        }
        this
    }

    pub fn set_inputs(&mut self, inputs: Seats, now: Duration) {
        let peers = BTreeSet::from_iter(&inputs.peers);
        self.heard_at.retain(|node, _| peers.contains(node));
        self.inputs = inputs;
        self.pass_inputs(&BTreeSet::new(), now);
    }

    fn pass_inputs(&mut self, inherited: &BTreeSet<IpAddr>, now: Duration) {
        self.election.set_cluster(self.inputs.cluster(self.inputs.is_current && self.doubts_until.is_none()));
        let ballots = self.inputs.seats.iter().map(|(name, seat)| (Seat::key(name), seat.ballot.clone()));
        self.election.set_ballots(ballots.collect(), inherited, now);
    }

    /// Returns the holder of each seat that has one.
    pub fn elected(&self) -> &BTreeMap<Name, NodeId> {
        &self.elected
    }

    /// Returns the holders of each seat that several other nodes have held for too long.
    pub fn lasting_conflicts(&self) -> BTreeMap<Name, Vec<NodeId>> {
        let all = self.inputs.seats.keys().map(|name| (name, self.conflicts.rivals(Seat::key(name))));
        all.filter(|(_, nodes)| !nodes.is_empty()).map(|(name, nodes)| (name.clone(), nodes)).collect()
    }

    /// Handles the payload of an echo request from another node.
    pub fn receive_request(&mut self, from: NodeId, payload: &[u8], now: Duration) {
        // A question is too short to be a beacon. Its first bytes do not tell, because a node's ID may begin with `?`.
        if let Some(beacon) = Beacon::decode(payload)
            && beacon.node == from
        {
            self.heard_at.insert(from, now);
            self.conflicts.receive(&beacon, now);
            self.election.receive_beacon(Mac::of_node(&from), &beacon, now);
        }
    }

    /// Handles the payload of an echo reply from another node. Every reply also shows that this node is not cut off.
    pub fn receive_reply(&mut self, from: NodeId, payload: &[u8], now: Duration) {
        let key = payload.strip_prefix(QUESTION).and_then(|key| <[u8; 16]>::try_from(key).ok());
        self.election.receive_answer(key.map_or(NO_SEAT, IpAddr::from), Mac::of_node(&from), now);
    }

    /// Advances the election, and returns the payloads of the echo requests to send. Call it every [`super::TICK`].
    pub fn poll(&mut self, now: Duration) -> Vec<(NodeId, Vec<u8>)> {
        if self.doubts_until.take_if(|until| now >= *until).is_some() {
            self.pass_inputs(&BTreeSet::new(), now);
        }
        let groups =
            u32::try_from(self.inputs.peers.len().div_ceil(FOLLOWERS_PER_BEACON)).unwrap_or(u32::MAX);
        self.conflicts.expire(now.saturating_sub(CLAIM_LIFETIME * groups));
        let messages = self.election.poll(true, &mut self.limit, now);
        let holders: BTreeMap<IpAddr, Vec<Holder>> =
            self.election.outcomes(now).map(|(key, outcome)| (key, outcome.holders)).collect();
        self.update_elected(&holders);
        let held = self.election.held();
        let has_news = held != self.published;
        self.published = held;
        let mut requests = Vec::new();
        for message in messages {
            match message {
                Message::Beacon(beacon) => {
                    let payload = beacon.encode();
                    requests.extend(self.receivers(has_news).into_iter().map(|node| (node, payload.clone())));
                }
                Message::Ask(key, _) => requests.extend(self.question(key, &holders, now)),
                // No kernel has an entry to evict, and no client has a cache to correct.
                Message::Evict(..) | Message::Announce(_) | Message::Reply(..) => {}
            }
        }
        requests
    }

    /// Chooses one holder for each seat. During a conflict, followers keep their holder while its beacons are recent.
    fn update_elected(&mut self, holders: &BTreeMap<IpAddr, Vec<Holder>>) {
        let mut elected = BTreeMap::new();
        for name in self.inputs.seats.keys() {
            let mut nodes = Vec::new();
            for holder in holders.get(&Seat::key(name)).into_iter().flatten() {
                if let Holder::Node(node) = holder {
                    nodes.push(*node);
                }
            }
            let preferred = [Some(&self.inputs.own), self.elected.get(name), nodes.first()];
            if let Some(node) = preferred.into_iter().flatten().find(|node| nodes.contains(node)) {
                elected.insert(name.clone(), *node);
            }
        }
        self.elected = elected;
    }

    fn receivers(&mut self, has_news: bool) -> BTreeSet<NodeId> {
        let peers = &self.inputs.peers;
        let mut receivers = self.inputs.rivals();
        if has_news {
            receivers.extend(peers);
        } else if !receivers.is_empty() || !self.published.is_empty() {
            receivers.extend(peers.iter().cycle().skip(self.next_follower).take(FOLLOWERS_PER_BEACON));
            self.next_follower = (self.next_follower + FOLLOWERS_PER_BEACON) % peers.len().max(1);
        }
        receivers.remove(&self.inputs.own);
        receivers
    }

    /// Returns the request that lets a holder without beacons keep its seat. A kernel answers every echo request, so only
    /// the sole holder is asked. Any other claim expires.
    fn question(
        &self,
        key: IpAddr,
        holders: &BTreeMap<IpAddr, Vec<Holder>>,
        now: Duration,
    ) -> Option<(NodeId, Vec<u8>)> {
        let ([Holder::Node(holder)], IpAddr::V6(address)) = (holders.get(&key)?.as_slice(), key) else {
            return None;
        };
        let (_, seat) = self.inputs.seats.iter().find(|(name, _)| Seat::key(name) == key)?;
        let absence = now.saturating_sub(self.heard_at.get(holder).copied().unwrap_or_default());
        let is_overdue = seat.max_absence.is_some_and(|limit| absence >= limit);
        let would_succeed = is_overdue && seat.ballot.rank(self.inputs.own).is_some();
        if *holder == self.inputs.own || would_succeed {
            return None;
        }
        Some((*holder, [QUESTION, &address.octets()].concat()))
    }
}
