//! Elects the node that answers ARP or NDP for a LoadBalancer address.
//!
//! Nodes send ARP or NDP requests to find the holder, which is the node that answers for the address. If no host answers, the
//! candidates claim the address in turn. The election needs neither a store nor a running agent on the holder, and never takes
//! an address from a holder that works.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tartan_dataplane::services::stable_hash;
use tartan_model::Mac;

/// The interval at which the highest-ranked candidates send requests, and at which an unanswered request is repeated.
const FAST_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which the holder and the lower-ranked candidates send requests.
const SLOW_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum average interval between requests from the link's remaining nodes, counted over all these nodes and all addresses.
const OBSERVER_SPACING: Duration = Duration::from_millis(10);
const FAST_CANDIDATES: usize = 3;
/// Maximum number of candidates that would claim an address.
const MAX_CANDIDATES: usize = 8;
/// The number of unanswered requests after which a holder counts as gone.
const MAX_MISSES: u8 = 3;
/// One in this many requests is broadcast, to detect a second holder. The others go only to the known holder.
const BROADCAST_EVERY: u32 = 15;
/// How long a holder waits for a second holder to release the address. A holder whose agent is down never releases it.
const CONFLICT_TIME: Duration = Duration::from_millis(2500);
/// How long a holder that is no longer a candidate waits for its successor.
const HANDOVER_TIME: Duration = Duration::from_secs(3);
/// How long, and at which interval, a holder repeats its announcement.
const ANNOUNCE_TIME: Duration = Duration::from_secs(5);
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// How long an address must have no holder, or several, before the problem is reported.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// What one node knows about the candidates for an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ballot {
    own: Arc<str>,
    /// The candidates, in the order in which they win conflicts. All nodes agree on it.
    candidates: Vec<Arc<str>>,
    /// This node's position among the candidates that answer probes.
    turn: Option<usize>,
    /// The number of nodes on the link.
    nodes: u32,
}

impl Ballot {
    /// Ranks the candidates. Nodes that do not answer probes stay candidates, but the other nodes do not wait for their turn.
    pub fn new(
        address: IpAddr,
        own: Arc<str>,
        mut candidates: Vec<Arc<str>>,
        nodes: usize,
        is_silent: impl Fn(&str) -> bool,
    ) -> Ballot {
        let address = address.to_string();
        candidates
            .sort_by_cached_key(|node| (stable_hash(&[address.as_bytes(), node.as_bytes()]), node.clone()));
        let turn = candidates.iter().filter(|node| !is_silent(node)).position(|node| *node == own);
        Ballot { own, candidates, turn, nodes: u32::try_from(nodes).unwrap_or(u32::MAX) }
    }

    pub fn has_candidates(&self) -> bool {
        !self.candidates.is_empty()
    }

    fn rank(&self, node: &str) -> Option<usize> {
        self.candidates.iter().position(|candidate| **candidate == *node)
    }
}

/// A frame to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// An ARP or NDP request for the address, sent to one host or, with `None`, to all hosts.
    Ask(Option<Mac>),
    Announce,
}

/// One node's state in the election for one address. Times count from any fixed moment.
#[derive(Debug, Clone)]
pub struct Election {
    pub ballot: Ballot,
    /// The number of addresses that are elected on the link.
    pub addresses: u32,
    is_holder: bool,
    /// The other hosts that answer, each with the number of requests since its last answer.
    others: BTreeMap<Mac, u8>,
    asked_at: Option<Duration>,
    requests: u32,
    /// The time of the first request that no acceptable holder has answered.
    unanswered_since: Option<Duration>,
    conflict_since: Option<Duration>,
    /// The time since which only hosts that are not known nodes have answered.
    foreign_since: Option<Duration>,
    leaving_since: Option<Duration>,
    announced_at: Option<Duration>,
    announces_until: Duration,
    /// The last time at which exactly one host answered, or the start.
    settled_at: Duration,
}

impl Election {
    /// Starts an election. `is_holder` is true if the kernel still answers on behalf of a previous agent.
    pub fn new(ballot: Ballot, is_holder: bool, now: Duration) -> Election {
        Election {
            ballot,
            addresses: 1,
            is_holder,
            others: BTreeMap::new(),
            asked_at: None,
            requests: 0,
            unanswered_since: None,
            conflict_since: None,
            foreign_since: None,
            leaving_since: None,
            announced_at: None,
            announces_until: now,
            settled_at: now,
        }
    }

    /// Returns true if this node's kernel must answer for the address.
    pub fn is_holder(&self) -> bool {
        self.is_holder
    }

    pub fn other_holders(&self) -> impl Iterator<Item = Mac> {
        self.others.keys().copied()
    }

    /// Returns true if no host, or more than one, has answered for [`REPORT_DELAY`].
    pub fn is_unsettled(&self, now: Duration) -> bool {
        now >= self.settled_at + REPORT_DELAY
    }

    /// Returns true if a host that is not a node has had the address for a while.
    pub fn is_foreign(&self, now: Duration) -> bool {
        !self.is_holder && self.foreign_since.is_some_and(|since| now >= since + REPORT_DELAY)
    }

    /// Records that another host has answered for the address or announced it. `node` is its name, if it is a known node.
    pub fn heard(&mut self, mac: Mac, node: Option<&str>, now: Duration) {
        self.others.insert(mac, 0);
        self.foreign_since = self.foreign_since.or(Some(now)).filter(|_| node.is_none());
        let (own, theirs) = (self.ballot.rank(&self.ballot.own), node.map(|node| self.ballot.rank(node)));
        // A node that is no longer a candidate cannot serve the address, so its answers do not count.
        let is_acceptable = theirs != Some(None);
        if is_acceptable {
            self.unanswered_since = None;
        }
        if !self.is_holder {
            return;
        }
        let is_outranked = own.is_none() || theirs.flatten().is_some_and(|theirs| Some(theirs) < own);
        let is_lasting = is_acceptable && now >= *self.conflict_since.get_or_insert(now) + CONFLICT_TIME;
        if is_outranked || is_lasting {
            self.release();
        } else {
            // Clients may have switched to the other holder, so announce the address again.
            self.announces_until = now + ANNOUNCE_TIME;
        }
    }

    /// Advances the election, and returns the frames to send. Call it at least every 100 ms.
    pub fn poll(&mut self, has_carrier: bool, now: Duration) -> Vec<Message> {
        if !has_carrier {
            self.release();
            self.others.clear();
            return Vec::new();
        }
        if self.is_holder && self.ballot.turn.is_none() {
            let until = *self.leaving_since.get_or_insert(now) + HANDOVER_TIME;
            if now >= until || !self.ballot.has_candidates() {
                self.release();
            }
        } else {
            self.leaving_since = None;
        }
        let turn = self.ballot.turn.filter(|turn| *turn < MAX_CANDIDATES && !self.is_holder);
        let wait = |turn: usize| FAST_INTERVAL * (u32::from(MAX_MISSES) + turn as u32);
        if turn.zip(self.unanswered_since).is_some_and(|(turn, since)| now >= since + wait(turn)) {
            (self.is_holder, self.announced_at, self.announces_until) = (true, None, now + ANNOUNCE_TIME);
        }
        let mut messages = Vec::from_iter(self.ask(turn, now));
        let is_due = self.announced_at.is_none_or(|at| now >= at + ANNOUNCE_INTERVAL);
        if self.is_holder && is_due && now < self.announces_until {
            self.announced_at = Some(now);
            messages.push(Message::Announce);
        }
        if self.others.len() + usize::from(self.is_holder) == 1 {
            self.settled_at = now;
        }
        messages
    }

    fn ask(&mut self, turn: Option<usize>, now: Duration) -> Option<Message> {
        let has_miss = self.others.values().any(|misses| *misses > 0);
        let interval = match turn {
            _ if has_miss || self.conflict_since.is_some() => FAST_INTERVAL,
            Some(turn) if turn < FAST_CANDIDATES || self.unanswered_since.is_some() => FAST_INTERVAL,
            None if !self.is_holder => {
                SLOW_INTERVAL.max(OBSERVER_SPACING * self.ballot.nodes * self.addresses)
            }
            _ => SLOW_INTERVAL,
        };
        if self.asked_at.is_some_and(|at| now < at + interval) {
            return None;
        }
        (self.asked_at, self.requests) = (Some(now), self.requests.wrapping_add(1));
        self.others.retain(|_, misses| *misses < MAX_MISSES);
        self.others.values_mut().for_each(|misses| *misses += 1);
        if self.others.is_empty() {
            (self.conflict_since, self.foreign_since) = (None, None);
        }
        // A node that becomes a candidate later must still wait for its turn.
        self.unanswered_since = turn.and(self.unanswered_since.or(Some(now)));
        let is_routine = !self.is_holder
            && !has_miss
            && self.others.len() == 1
            && !self.requests.is_multiple_of(BROADCAST_EVERY);
        Some(Message::Ask(self.other_holders().next().filter(|_| is_routine)))
    }

    fn release(&mut self) {
        (self.is_holder, self.unanswered_since, self.conflict_since, self.leaving_since) =
            (false, None, None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [&str; 4] = ["n0", "n1", "n2", "n3"];
    const TICK: Duration = Duration::from_millis(100);

    /// Four simulated nodes on one link. Each can be disconnected without noticing it, or lose its agent.
    struct Link {
        elections: Vec<Election>,
        is_cut: [bool; 4],
        is_down: [bool; 4],
        now: Duration,
    }

    fn ballot(own: &str, candidates: &[&str]) -> Ballot {
        let candidates = candidates.iter().map(|node| Arc::from(*node)).collect();
        Ballot::new([192, 0, 2, 9].into(), own.into(), candidates, NODES.len(), |_| false)
    }

    impl Link {
        fn new() -> Link {
            let elections = NODES.map(|own| Election::new(ballot(own, &NODES), false, Duration::ZERO)).into();
            let mut link = Link { elections, is_cut: [false; 4], is_down: [false; 4], now: Duration::ZERO };
            link.run(20);
            link
        }

        fn run(&mut self, ticks: u32) {
            let mac = |node: usize| Mac::from_bytes([2, 0, 0, 0, 0, node as u8]);
            for (_, sender) in (0..ticks).flat_map(|tick| (0..4).map(move |sender| (tick, sender))) {
                self.now += TICK / 4;
                let sent = if self.is_down[sender] {
                    Vec::new()
                } else {
                    self.elections[sender].poll(true, self.now)
                };
                let reached =
                    (0..4).filter(|other| *other != sender && !self.is_cut[sender] && !self.is_cut[*other]);
                for (other, message) in
                    reached.flat_map(|other| sent.iter().map(move |message| (other, *message)))
                {
                    let (from, to) = match message {
                        Message::Announce if !self.is_down[other] => (sender, other),
                        Message::Ask(to)
                            if to.is_none_or(|to| to == mac(other)) && self.elections[other].is_holder =>
                        {
                            (other, sender)
                        }
                        _ => continue,
                    };
                    self.elections[to].heard(mac(from), Some(NODES[from]), self.now);
                }
            }
        }

        /// Returns the holders that clients reach.
        fn holders(&self) -> Vec<usize> {
            (0..4).filter(|node| self.elections[*node].is_holder && !self.is_cut[*node]).collect()
        }
    }

    #[test]
    fn a_holder_keeps_its_address_without_its_agent_and_loses_it_without_its_link() {
        let mut link = Link::new();
        let [first] = link.holders()[..] else { panic!("{:?}", link.holders()) };
        link.is_down[first] = true;
        link.run(100);
        assert_eq!(link.holders(), [first]);
        link.is_cut[first] = true;
        link.run(12);
        assert_eq!(link.holders().len(), 1);
        // The first holder has no agent and cannot release the address, so the second holder releases it.
        link.is_cut[first] = false;
        link.run(45);
        assert_eq!(link.holders(), [first]);
    }

    #[test]
    fn one_holder_remains_after_any_cuts() {
        for seed in 0..500_u32 {
            let mut link = Link::new();
            for step in 0..4_u8 {
                let random = stable_hash(&[&seed.to_be_bytes(), &[step]]);
                link.is_cut = [0, 1, 2, 3].map(|bit| random >> bit & 1 == 1);
                link.run((random >> 8) as u32 % 30);
            }
            link.is_cut = [false; 4];
            link.run(30);
            let holders = link.holders();
            link.run(100);
            assert!(holders.len() == 1 && link.holders() == holders, "seed {seed}: {holders:?}");
            assert!(link.elections.iter().all(|election| !election.is_unsettled(link.now)), "seed {seed}");
        }
    }

    #[test]
    fn a_holder_that_is_no_longer_a_candidate_answers_until_its_successor_does() {
        let mut link = Link::new();
        let first = link.holders()[0];
        let rest: Vec<&str> = NODES.into_iter().filter(|node| *node != NODES[first]).collect();
        link.elections.iter_mut().zip(NODES).for_each(|(election, own)| election.ballot = ballot(own, &rest));
        for _ in 0..20 {
            link.run(1);
            assert_eq!(link.holders().len(), 1);
        }
        assert_ne!(link.holders(), [first]);
        link.elections.iter_mut().zip(NODES).for_each(|(election, own)| election.ballot = ballot(own, &[]));
        link.run(60);
        assert!(
            link.holders().is_empty()
                && link.elections.iter().all(|election| election.is_unsettled(link.now))
        );
    }
}
