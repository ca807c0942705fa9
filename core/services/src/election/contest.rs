//! One node's state in the election for one address.

use std::net::IpAddr;
use std::time::Duration;

use tartan_model::{Mac, NodeId};

use super::claim::{Claim, Claimant, Risk, STALE_GRACE};
use super::hosts::Hosts;
use super::{Ballot, Cluster, Fitness, Holding, Message, TICK};

/// How long a request waits for its answer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(200);
/// The number of unanswered requests after which a host does not have the address.
const MAX_MISSES: u8 = 3;
/// Maximum number of other hosts that are tracked for one address.
const MAX_CLAIMS: usize = 8;
/// The number of candidates that watch an address's holder, because one may fail together with it.
pub(super) const SUCCESSORS: usize = 2;
/// The time that each candidate has to claim a vacant address before the next one does.
const TURN_TIME: Duration = Duration::from_millis(250);
/// How long the loser of a conflict keeps answering, so that the winner notices the conflict and announces the address.
const YIELD_TIME: Duration = Duration::from_millis(1200);
/// How long a holder that is no longer a candidate waits for its successor.
const HANDOVER_TIME: Duration = Duration::from_secs(3);
/// The pauses after a holder's first announcements, in seconds.
const ANNOUNCEMENT_PAUSES: [u64; 3] = [1, 2, 4];
/// Minimum interval between the later announcements.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// How long an address must have a problem before it is reported.
const REPORT_DELAY: Duration = Duration::from_secs(3);

/// The state that the addresses of a link share.
pub(super) struct Context<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) hosts: &'a Hosts,
    pub(super) now: Duration,
}

/// The order in which frames are sent if their rate is limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    FirstAnnouncement,
    Watch,
    /// A request for an address that has been this node's turn since this time.
    Vacancy(Duration),
    /// A further announcement with this number.
    Repetition(usize),
    Routine,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    Node(NodeId),
    /// Another program on a node, such as MetalLB's speaker.
    Program(NodeId),
    Other(Mac),
}

/// The state of an address, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The hosts that answer.
    pub holders: Vec<Holder>,
    /// True if a host that is not a node has the address. `None` until that is known.
    pub is_foreign: Option<bool>,
    /// True if the address has not had exactly one node as its holder for a while.
    pub is_unsettled: bool,
    pub risk: Option<Risk>,
}

#[derive(Debug, Clone, Copy)]
enum Role {
    Standby,
    /// No claimant has a right to the address, so this node claims it after the grace period and its turn.
    Waiting {
        since: Duration,
        grace: Duration,
    },
    Holding {
        announce_at: Duration,
        announcements: usize,
    },
    /// This node still answers, but is about to release the address.
    Leaving {
        since: Duration,
    },
}

#[derive(Debug, Clone)]
pub(super) struct Contest {
    pub(super) address: IpAddr,
    pub(super) ballot: Ballot,
    role: Role,
    claims: Vec<Claim>,
    asked_at: Option<Duration>,
    /// The number of requests that must stay unanswered before this node knows that no foreign host has the address.
    checks_left: u8,
    is_foreign: Option<bool>,
    /// The number of requests to the current rivals, and the time of the next one.
    challenges: u32,
    challenge_at: Duration,
    /// The last time at which exactly one node answered, or the start.
    settled_at: Duration,
}

impl Contest {
    pub(super) fn new(address: IpAddr, ballot: Ballot, is_holder: bool, now: Duration) -> Contest {
        let inherited = Role::Holding { announce_at: now + REPORT_DELAY, announcements: usize::MAX };
        Contest {
            address,
            ballot,
            role: if is_holder { inherited } else { Role::Standby },
            claims: Vec::new(),
            asked_at: None,
            checks_left: MAX_MISSES,
            is_foreign: None,
            challenges: 0,
            challenge_at: now,
            settled_at: now,
        }
    }

    pub(super) fn is_holder(&self) -> bool {
        matches!(self.role, Role::Holding { .. } | Role::Leaving { .. })
    }

    pub(super) fn is_foreign(&self) -> bool {
        self.is_foreign == Some(true)
    }

    /// Returns true if the address is in this or another node's current beacons.
    pub(super) fn is_listed(&self, cx: &Context<'_>) -> bool {
        self.is_holder() || self.claims.iter().any(|claim| claim.has_fresh_beacon(cx))
    }

    pub(super) fn asked_at(&self) -> Option<Duration> {
        self.asked_at
    }

    fn has_waited_for_answers(&self, now: Duration) -> bool {
        self.asked_at.is_none_or(|at| now >= at + ANSWER_TIMEOUT)
    }

    /// Returns true if no request is under way or about to be repeated.
    pub(super) fn may_ask(&self, now: Duration) -> bool {
        self.has_waited_for_answers(now) && self.claims.iter().all(|claim| claim.misses == 0)
    }

    pub(super) fn refresh_at(&self) -> Option<Duration> {
        match self.role {
            Role::Holding { announce_at, announcements } if announcements > ANNOUNCEMENT_PAUSES.len() => {
                Some(announce_at)
            }
            _ => None,
        }
    }

    pub(super) fn holding(&self, cx: &Context<'_>) -> Option<Holding> {
        let fitness = self.ballot.fitness(cx.cluster.is_current);
        self.is_holder().then_some(Holding { fitness, revision: self.ballot.revision })
    }

    /// Returns the nodes that have the address according to their answers or to outdated beacons.
    pub(super) fn nodes_without_beacons(&self, cx: &Context<'_>) -> impl Iterator<Item = Mac> {
        let claims = if self.is_listed(cx) { &[] } else { self.claims.as_slice() };
        claims.iter().map(|claim| claim.mac).filter(|mac| cx.hosts.get(*mac).is_some())
    }

    /// Returns the candidates whose turn is before this node's, or `None` if this node is no candidate.
    fn predecessors(&self, cx: &Context<'_>) -> Option<impl Iterator<Item = NodeId>> {
        let earlier = self.ballot.candidates.iter().copied().take(self.ballot.rank(cx.cluster.own)?);
        let is_claimant = |node: NodeId| {
            self.claims.iter().any(|claim| cx.hosts.get(claim.mac).is_some_and(|it| it.node == node))
        };
        Some(
            earlier.filter(move |node| cx.hosts.is_present(*node, cx.cluster, cx.now) && !is_claimant(*node)),
        )
    }

    pub(super) fn is_successor(&self, cx: &Context<'_>) -> bool {
        self.predecessors(cx).is_some_and(|mut nodes| nodes.nth(SUCCESSORS - 1).is_none())
    }

    /// Returns the time at which this node's turn begins, if it waits for one.
    fn turn_at(&self, cx: &Context<'_>) -> Option<Duration> {
        let Role::Waiting { since, grace } = self.role else { return None };
        let handicap = match self.ballot.fitness(cx.cluster.is_current) {
            Fitness::Fit => 0,
            Fitness::Detached => 1,
            Fitness::CutOff | Fitness::Ineligible => 3,
        };
        // A node that has just started listens for beacons before it asks.
        let listening = usize::from(self.checks_left > 0);
        let turn = self.predecessors(cx)?.count() + handicap + listening;
        Some(since + grace + TURN_TIME * turn as u32)
    }

    /// Restarts a holder's announcements at a time.
    pub(super) fn announce_again(&mut self, at: Duration) {
        if let Role::Holding { announce_at, .. } = self.role {
            self.role = Role::Holding { announce_at: announce_at.min(at), announcements: 0 };
        }
    }

    /// Reacts to a client's request, which a rival may answer too.
    pub(super) fn defend(&mut self, now: Duration) {
        if !self.claims.is_empty() {
            self.announce_again(now + TICK / 5);
        }
    }

    /// Records a request from an agent without beacons. It does not report its revision, so it is assumed to be current.
    pub(super) fn assume_current(&mut self, mac: Mac) {
        if let Some(claim) = self.claims.iter_mut().find(|claim| claim.mac == mac) {
            claim.revision = Some(self.ballot.revision);
        }
    }

    pub(super) fn receive_answer(&mut self, mac: Mac, now: Duration) {
        let is_solicited = self.claims.iter().any(|claim| claim.mac == mac && claim.misses > 0);
        if !is_solicited {
            self.announce_again(now + ANSWER_TIMEOUT);
        }
        self.confirm(mac, None, now);
    }

    /// Records a beacon's entry for the address, or that the beacon has none.
    pub(super) fn receive_holding(&mut self, mac: Mac, holding: Option<Holding>, cx: &Context<'_>) {
        if holding.is_some() {
            self.confirm(mac, holding, cx.now);
            // The holder deals with the remaining claimants.
            if !self.is_holder() {
                self.claims.retain(|claim| claim.has_fresh_beacon(cx));
            }
        } else if self.claims.iter().any(|claim| claim.mac == mac && claim.fitness.is_some()) {
            self.forget(mac, cx.now);
            // The holder may have yielded to a foreign host.
            self.checks_left = MAX_MISSES;
        }
    }

    fn confirm(&mut self, mac: Mac, holding: Option<Holding>, now: Duration) {
        if self.claims.len() < MAX_CLAIMS && self.claims.iter().all(|claim| claim.mac != mac) {
            self.claims.push(Claim::new(mac, now));
            self.challenges = 0;
            self.challenge_at = now;
            self.announce_again(now + ANSWER_TIMEOUT);
        }
        if let Some(claim) = self.claims.iter_mut().find(|claim| claim.mac == mac) {
            claim.confirm(holding, now);
        }
    }

    /// Drops a host's claim. If that ends a conflict, the winner announces the address.
    pub(super) fn forget(&mut self, mac: Mac, now: Duration) {
        if let Some(index) = self.claims.iter().position(|claim| claim.mac == mac) {
            self.claims.remove(index);
            self.announce_again(now);
        }
    }

    /// Drops a claim whose host does not answer. Returns the host if it was the only holder.
    pub(super) fn expire_claims(&mut self, now: Duration) -> Option<Mac> {
        let mac = self.claims.iter().find(|claim| claim.misses >= MAX_MISSES)?.mac;
        if !self.has_waited_for_answers(now) {
            return None;
        }
        self.forget(mac, now);
        (self.claims.is_empty() && !self.is_holder()).then_some(mac)
    }

    pub(super) fn disconnect(&mut self) {
        self.role = Role::Standby;
        self.claims.clear();
        self.checks_left = MAX_MISSES;
    }

    pub(super) fn advance(&mut self, cx: &Context<'_>) {
        let has_foreign_claim = self.claims.iter().any(|claim| claim.claimant(cx) == Claimant::Foreign);
        let holders = self.claims.len() + usize::from(self.is_holder());
        if has_foreign_claim && !self.is_holder() {
            self.is_foreign = Some(true);
            self.checks_left = MAX_MISSES;
        } else if holders > 0 || self.checks_left == 0 && self.has_waited_for_answers(cx.now) {
            self.is_foreign = Some(false);
            self.checks_left = 0;
        }
        let has_unlisted_claim = self.claims.iter().any(|claim| claim.claimant(cx) == Claimant::Unlisted);
        if holders == 1 && !has_foreign_claim && !has_unlisted_claim {
            self.settled_at = cx.now;
        }
        self.role =
            if self.is_holder() { self.next_role_as_holder(cx) } else { self.next_role_as_standby(cx) };
        let is_checked = self.checks_left == 0 && (holders > 0 || self.has_waited_for_answers(cx.now));
        if is_checked && self.turn_at(cx).is_some_and(|at| cx.now >= at) {
            self.role = Role::Holding { announce_at: cx.now, announcements: 0 };
            self.challenges = 0;
            self.challenge_at = cx.now;
        }
    }

    fn next_role_as_holder(&self, cx: &Context<'_>) -> Role {
        let has_lost = self.claims.iter().any(|claim| claim.wins(&self.ballot, cx));
        let delay = match (self.ballot.may_keep, has_lost, self.role) {
            (true, false, Role::Holding { .. }) => return self.role,
            (true, false, _) => return Role::Holding { announce_at: cx.now, announcements: 0 },
            (true, true, _) => YIELD_TIME,
            (false, false, _) if self.ballot.has_candidates() => HANDOVER_TIME,
            (false, _, _) => Duration::ZERO,
        };
        let since = if let Role::Leaving { since } = self.role { since } else { cx.now };
        if cx.now >= since + delay { Role::Standby } else { Role::Leaving { since } }
    }

    fn next_role_as_standby(&self, cx: &Context<'_>) -> Role {
        let mut longest = Duration::ZERO;
        for claim in &self.claims {
            // A node without an agent cannot end a conflict.
            let is_helpless = self.claims.len() > 1 && matches!(claim.claimant(cx), Claimant::Stopped(_));
            let Some(grace) = claim.grace(&self.ballot, cx).or(is_helpless.then_some(STALE_GRACE)) else {
                return Role::Standby;
            };
            longest = longest.max(grace);
        }
        match self.role {
            _ if self.ballot.rank(cx.cluster.own).is_none() => Role::Standby,
            Role::Waiting { grace, .. } if grace == longest => self.role,
            _ => Role::Waiting { since: cx.now, grace: longest },
        }
    }

    /// Returns the most urgent frame that is due. It stays due until [`Contest::note_sent`] is called.
    pub(super) fn due(&self, cx: &Context<'_>) -> Option<(Urgency, Message)> {
        if let Role::Holding { announce_at, announcements } = self.role
            && announcements <= ANNOUNCEMENT_PAUSES.len()
            && cx.now >= announce_at
        {
            let urgency = if announcements == 0 {
                Urgency::FirstAnnouncement
            } else {
                Urgency::Repetition(announcements)
            };
            return Some((urgency, Message::Announce(self.address)));
        }
        if !self.has_waited_for_answers(cx.now) {
            return None;
        }
        if self.claims.iter().any(|claim| claim.misses > 0) {
            return Some((Urgency::Watch, Message::Ask(self.address, None)));
        }
        if self.checks_left > 0
            && let Some(at) = self.turn_at(cx)
            && cx.now >= at
        {
            return Some((Urgency::Vacancy(at), Message::Ask(self.address, None)));
        }
        Some((Urgency::Watch, self.challenge(cx)?))
    }

    /// Returns a request that silences a rival without an agent, or shows whether a rival still answers.
    fn challenge(&self, cx: &Context<'_>) -> Option<Message> {
        if cx.now < self.challenge_at {
            return None;
        }
        let rivals = self.claims.iter().filter(|claim| !claim.has_fresh_beacon(cx));
        let rival = rivals.min_by_key(|claim| claim.heard_at)?;
        let host = cx.hosts.get(rival.mac);
        let can_serve = self.ballot.fitness(cx.cluster.is_current) > Fitness::CutOff;
        let evict = Message::Evict(self.address, rival.mac);
        if !self.is_holder() {
            // An unknown host may be a node that was removed before this agent started. Other hosts ignore the eviction.
            let is_due = host.is_none() && can_serve && cx.now >= rival.since + STALE_GRACE;
            return (is_due && self.is_successor(cx)).then_some(evict);
        }
        if can_serve
            && matches!(self.role, Role::Holding { .. })
            && host.is_none_or(|it| !it.has_agent(cx.now))
        {
            return Some(evict);
        }
        Some(Message::Ask(self.address, Some(rival.mac)))
    }

    pub(super) fn note_sent(&mut self, message: &Message, now: Duration) {
        let receiver = match *message {
            Message::Ask(_, receiver) => receiver,
            Message::Evict(_, receiver) => Some(receiver),
            Message::Announce(_) => return self.note_announcement(now),
            Message::Beacon(_) | Message::Reply(..) => return,
        };
        // The audit may have chosen an address for which a request was due anyway.
        if self.asked_at.replace(now) == Some(now) {
            return;
        }
        for claim in self.claims.iter_mut().filter(|claim| receiver.is_none_or(|mac| mac == claim.mac)) {
            claim.misses = claim.misses.saturating_add(1);
        }
        if receiver.is_none() {
            self.checks_left = self.checks_left.saturating_sub(1);
        } else {
            self.challenge_at = now + REFRESH_INTERVAL.min(Duration::from_secs(1 << self.challenges.min(5)));
            self.challenges = self.challenges.saturating_add(1);
        }
    }

    fn note_announcement(&mut self, now: Duration) {
        if let Role::Holding { announcements, .. } = self.role {
            let pause = ANNOUNCEMENT_PAUSES
                .get(announcements)
                .map_or(REFRESH_INTERVAL, |it| Duration::from_secs(*it));
            self.role =
                Role::Holding { announce_at: now + pause, announcements: announcements.saturating_add(1) };
        }
    }

    pub(super) fn outcome(&self, cx: &Context<'_>) -> Outcome {
        let mut holders = Vec::new();
        for claim in &self.claims {
            holders.push(match cx.hosts.get(claim.mac) {
                Some(host) if claim.claimant(cx) == Claimant::Unlisted => Holder::Program(host.node),
                Some(host) if !host.is_replaced && cx.cluster.members.contains(&host.node) => {
                    Holder::Node(host.node)
                }
                _ => Holder::Other(claim.mac),
            });
        }
        let mut risk = None;
        if self.is_holder() {
            holders.push(Holder::Node(cx.cluster.own));
            risk = self.ballot.is_cut_off.then_some(Risk::CutOff);
        } else if let [claim] = self.claims.as_slice()
            && cx.now >= claim.since + REPORT_DELAY
        {
            risk = claim.risk(cx);
        }
        // Before its first requests, this node does not know whether a host answers.
        let knows = self.is_foreign.is_some() || !self.ballot.has_candidates();
        Outcome {
            holders,
            is_foreign: self.is_foreign,
            is_unsettled: knows && cx.now >= self.settled_at + REPORT_DELAY,
            risk,
        }
    }
}
