//! Whom to probe when.
//!
//! Each second: up to [`BUSY`] peers with traffic, up to [`DIRECT`] of those whose traffic cannot be seen, up to [`DOWN`]
//! of those that do not answer, and [`OTHERS`] of the rest, each kind in turn. What is in question is asked more often, [`QUESTIONS`] peers at most. So the cost has a bound
//! whatever the number of peers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::Duration;

use tartan_model::{Family, Path, PathFault};

use crate::paths::PeerPaths;
use crate::target::Track;
use crate::traffic::Meter;
use crate::{
    Echo, Flight, Flights, Health, Moment, PATIENCE, PathChange, Peer, Probe, ProbeKind, ProbeTarget, Reply,
    Sent, TargetReport,
};

/// How often a round of probes goes out.
const ROUND: Duration = Duration::from_secs(1);
/// How often what is in question is asked.
const OFTEN: Duration = Duration::from_millis(200);
/// Peers with traffic in a round.
const BUSY: usize = 16;
/// Peers that are reached without VXLAN in a round: no counter tells which of them have traffic, so as many are asked
/// as may have it. A probe and its answer, and the peer's own, cost 25 to 50 us, so these cost half a thousandth of a
/// core or one; an idle agent may take two.
const DIRECT: usize = 16;
/// Peers that do not answer in a round.
const DOWN: usize = 8;
/// Other peers in a round.
const OTHERS: usize = 3;
/// Peers in question at once; more wait for their turn.
const QUESTIONS: usize = 32;
/// The loss of a path is measured only while fewer peers than this are in question, so that dead ones are still found quickly.
const WATCHED: usize = 16;
/// The most store and mesh traffic that an idle node sends on its uplink in a second.
const IDLE_UPLINK: Sent = Sent { packets: 10, bytes: 2500 };
/// Peers that are known to have traffic.
const KNOWN_BUSY: usize = 256;
/// How long a peer counts as one with traffic.
const BUSY_FOR: Duration = Duration::from_secs(20);
/// The most traffic that the kernel itself sends through idle tunnels in a second.
const IDLE_TUNNELS: Sent = Sent { packets: 4, bytes: 600 };
/// How long the trace of a probe in a way's counter of use is told apart from traffic's.
const TRACE: Duration = Duration::from_millis(100);
/// How long a late answer still counts.
const LATE: Duration = Duration::from_secs(3);
/// How long nobody has to be silent until a node is taken to be alone.
const ALONE: Duration = Duration::from_millis(2200);
/// How long a new peer is left alone: it denies, and counts, probes of a node that it has not heard of yet.
const ACQUAINTANCE: Duration = Duration::from_millis(250);
/// How many peers are looked at, at most, to find [`OTHERS`].
const SEARCH: usize = 64;

/// A way's health changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The peer.
    pub peer: Peer,
    /// What was known before.
    pub before: Health,
    /// What is known now.
    pub now: TargetReport,
}

/// What was done since the beginning.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Probes sent, IPv4 and IPv6.
    pub sent: [u64; 2],
    /// Probes without an answer in time, IPv4 and IPv6.
    pub lost: [u64; 2],
}

#[derive(Debug, Default)]
struct Turns {
    busy: Option<Peer>,
    direct: Option<Peer>,
    down: Option<Peer>,
    others: Option<Peer>,
}

#[derive(Debug)]
struct Ways {
    tracks: Box<[Track]>,
    paths: PeerPaths,
    /// When it may be sent the first probe.
    ask_from: Moment,
    /// When it was last sent a probe, or sent one.
    touched: Moment,
}

impl Ways {
    fn is_in_question(&self) -> bool {
        self.paths.is_unreported || self.tracks.iter().any(Track::is_in_question)
    }

    /// The health of the worst way that is in use.
    fn health(&self) -> Health {
        let in_use = self.tracks.iter().filter(|track| track.is_in_use());
        in_use.map(|track| track.health).max().unwrap_or(Health::Unknown)
    }

    fn is_down(&self) -> bool {
        self.tracks.iter().any(|track| track.health.is_down())
    }

    fn is_direct(&self) -> bool {
        self.tracks.iter().any(|track| track.lane.path != Path::Vxlan)
    }
}

/// The peers, what is known of the ways to them, and what is on its way.
#[derive(Debug, Default)]
pub struct Engine {
    peers: BTreeMap<Peer, Ways>,
    remotes: BTreeMap<IpAddr, Peer>,
    /// Each with its peer, and the path and remote address of its target.
    flights: Flights<(Peer, Path, IpAddr)>,
    /// Their nonces in the order of their sending, as they time out.
    waiting: VecDeque<(Moment, u64)>,
    /// Those in question, and when they are asked again.
    questions: BTreeMap<Peer, Moment>,
    busy: BTreeMap<Peer, Moment>,
    down: BTreeMap<Peer, ()>,
    /// Reached without VXLAN, in any network.
    direct: BTreeMap<Peer, ()>,
    /// Never asked.
    fresh: BTreeMap<Peer, ()>,
    /// The last of each kind that was asked.
    turns: Turns,
    round_at: Moment,
    /// Those with a path that will be used again, and when.
    returns: BTreeMap<Peer, Moment>,
    /// What an earlier agent knew of the paths to peers that are still to be set.
    remembered: BTreeMap<Peer, PeerPaths>,
    changes: Vec<Change>,
    path_changes: Vec<PathChange>,
    samples: Vec<Duration>,
    counters: Counters,
    /// The peers whose underlay drops VXLAN packets without a UDP checksum.
    needs_checksum: BTreeMap<Peer, ()>,
    tunnels: Meter,
    look_at: Moment,
    /// When anybody answered last.
    answered: Option<Moment>,
    /// Until then all probes are full-sized.
    full_until: Moment,
    /// Until then probes on direct paths are full-sized, because the uplink carries traffic.
    uplink_busy_until: Moment,
    /// Until then probes over VXLAN are full-sized. A probe can hide which peer the traffic went to.
    tunnels_busy_until: Moment,
    uplink: Meter,
}

impl Engine {
    /// An engine that knows no peer.
    pub fn new() -> Engine {
        Engine::default()
    }

    /// Goes on with what an earlier agent knew: this path lost packets. It has to carry some until it is used again.
    pub fn remember(&mut self, peer: Peer, path: Path, fault: PathFault) {
        self.remembered.entry(peer).or_default().remember(path, fault);
    }

    /// The ways to a peer, none if it is gone. What is known of those that stay is kept.
    pub fn set(&mut self, peer: Peer, lanes: Vec<ProbeTarget>, now: Moment) {
        let (mut old, paths, ask_from, touched) = match self.peers.remove(&peer) {
            Some(Ways { tracks, paths, ask_from, touched }) => (tracks.into_vec(), paths, ask_from, touched),
            // An agent that has just started knows no way yet.
            None if lanes.is_empty() => return,
            None => {
                let paths = self.remembered.remove(&peer).unwrap_or_default();
                (Vec::new(), paths, now + ACQUAINTANCE, Moment::ZERO)
            }
        };
        for Track { lane, .. } in &old {
            // The address goes with the block, which another peer may have by now.
            if self.remotes.get(&lane.remote) == Some(&peer) {
                self.remotes.remove(&lane.remote);
            }
        }
        if lanes.is_empty() {
            let forgotten = paths.faulty().map(|path| PathChange { peer, path, fault: None });
            self.path_changes.extend(forgotten);
            self.forget(&peer);
            return;
        }
        let mut tracks = Vec::with_capacity(lanes.len());
        for lane in lanes {
            match old.iter().position(|track| track.lane.is_same_way(&lane)) {
                Some(place) => {
                    let mut track = old.swap_remove(place);
                    track.lane = lane;
                    tracks.push(track);
                }
                None => {
                    self.fresh.insert(peer, ());
                    tracks.push(Track::new(lane, now));
                }
            }
        }
        self.remotes.extend(tracks.iter().map(|track: &Track| (track.lane.remote, peer)));
        if self.peers.is_empty() {
            self.round_at = self.round_at.max(ask_from);
        }
        self.peers.insert(peer, Ways { tracks: tracks.into(), paths, ask_from, touched });
        self.judge_paths(&peer, now);
        self.file(&peer, now);
    }

    fn forget(&mut self, peer: &Peer) {
        self.questions.remove(peer);
        self.busy.remove(peer);
        self.down.remove(peer);
        self.direct.remove(peer);
        self.fresh.remove(peer);
        self.needs_checksum.remove(peer);
        self.returns.remove(peer);
    }

    /// When [`Engine::tick`] is due.
    pub fn due(&self) -> Option<Moment> {
        if self.peers.is_empty() {
            return None;
        }
        let mut awaited = self.waiting.iter().filter(|(_, nonce)| self.is_awaited(nonce));
        let lost = awaited.next().map(|(sent, _)| *sent + PATIENCE);
        let question = self.questions.values().min().copied();
        let back = self.returns.values().min().copied();
        Some([lost, question, back].into_iter().flatten().fold(self.round_at, Moment::min))
    }

    fn is_awaited(&self, nonce: &u64) -> bool {
        self.flights.by_nonce.get(nonce).is_some_and(|flight| !flight.lost)
    }

    /// What is due: counts what is lost, and gives the probes to send, in this order. `chance` makes nonces.
    pub fn tick(&mut self, now: Moment, chance: &mut dyn FnMut() -> u64) -> Vec<Probe> {
        self.count_losses(now);
        let back = self.returns.iter().filter(|(_, at)| **at <= now).map(|(peer, _)| *peer);
        for peer in back.collect::<Vec<_>>() {
            self.judge_paths(&peer, now);
        }
        let mut chosen = BTreeSet::new();
        if now >= self.round_at {
            // After a long sleep rounds are not made up for.
            self.round_at = now + ROUND;
            chosen.extend(self.round(now));
        }
        chosen.extend(self.questions.iter().filter(|(_, at)| **at <= now).map(|(peer, _)| *peer));
        chosen.into_iter().flat_map(|peer| self.ask(peer, now, chance)).collect()
    }

    /// The peers of a round.
    fn round(&mut self, now: Moment) -> Vec<Peer> {
        self.busy.retain(|_, until| *until > now);
        let mut chosen: Vec<Peer> = turn(&self.busy, self.turns.busy).take(BUSY).collect();
        self.turns.busy = chosen.last().copied().or(self.turns.busy);
        let direct: Vec<Peer> = turn(&self.direct, self.turns.direct).take(DIRECT).collect();
        self.turns.direct = direct.last().copied().or(self.turns.direct);
        chosen.extend(direct);
        let down: Vec<Peer> = turn(&self.down, self.turns.down).take(DOWN).collect();
        self.turns.down = down.last().copied().or(self.turns.down);
        chosen.extend(down);
        let may_be_asked = |peer: &&Peer| self.peers.get(peer).is_some_and(|ways| ways.ask_from <= now);
        let fresh: Vec<Peer> = self.fresh.keys().filter(may_be_asked).take(OTHERS).copied().collect();
        for peer in &fresh {
            self.fresh.remove(peer);
        }
        let left = OTHERS.saturating_sub(fresh.len());
        chosen.extend(fresh);
        let others = self.others(&chosen, left);
        chosen.extend(others);
        chosen
    }

    /// The next of those that nothing is known against.
    fn others(&mut self, chosen: &[Peer], most: usize) -> Vec<Peer> {
        let mut others = Vec::new();
        for peer in turn(&self.peers, self.turns.others).take(SEARCH) {
            if others.len() == most {
                break;
            }
            self.turns.others = Some(peer);
            if !chosen.contains(&peer)
                && !self.down.contains_key(&peer)
                && !self.questions.contains_key(&peer)
            {
                others.push(peer);
            }
        }
        others
    }

    fn ask(&mut self, peer: Peer, now: Moment, chance: &mut dyn FnMut() -> u64) -> Vec<Probe> {
        let ways = self.peers.get_mut(&peer);
        let Some(ways) = ways.filter(|ways| ways.ask_from <= now) else { return Vec::new() };
        ways.touched = now;
        ways.paths.is_unreported = false;
        let lossy = ways.paths.lossy();
        let mut probes = Vec::new();
        let has_traffic = self.busy.contains_key(&peer) || now < self.full_until;
        for track in &mut ways.tracks {
            let path = track.lane.path;
            // The fast path sends past the VXLAN device, so only the uplink counts its packets.
            let bypasses_device = path == Path::Direct || track.lane.vxlan.is_some();
            let wants_full = has_traffic
                || bypasses_device && now < self.uplink_busy_until
                || path == Path::Vxlan && now < self.tunnels_busy_until
                || ways.paths.is_reported(path, now);
            for kind in track.next_probes(wants_full, now) {
                let probe =
                    self.flights.send((peer, path, track.lane.remote), &track.lane, kind, now, chance());
                self.waiting.push_back((now, probe.nonce));
                self.uplink.add_probe(probe.length);
                if path == Path::Vxlan && !matches!(kind, ProbeKind::Underlay | ProbeKind::NoChecksum) {
                    self.tunnels.add_probe(probe.length);
                }
                probes.push(Probe { lossy, ..probe });
                if is_counted(kind) {
                    count(&mut self.counters.sent, track.lane.family());
                }
            }
        }
        if let Some(at) = self.questions.get_mut(&peer) {
            *at = now + OFTEN;
        }
        probes
    }

    /// Records the exact time at which a probe was handed to the kernel.
    pub fn sent(&mut self, probe: &Probe, at: Moment) {
        self.flights.set_sent(probe.nonce, at);
    }

    /// Records a reply that the kernel received at `at`. A reply to an unknown probe is ignored.
    pub fn answered(&mut self, reply: Reply, at: Moment) {
        let Some(Flight { whose: (peer, path, remote), kind, sent, .. }) = self.flights.answered(&reply)
        else {
            return;
        };
        let rtt = at.saturating_sub(sent);
        if is_counted(kind) {
            self.samples.push(rtt);
            self.answered = Some(at);
        }
        self.change(peer, |track| track.is(path, remote), at, |track| track.on_answer(kind, rtt, at));
    }

    /// Makes the probes of the next round full-sized, because a user is looking at the results.
    pub fn verify_soon(&mut self, now: Moment) {
        self.full_until = self.round_at.max(now) + OFTEN;
    }

    /// Takes the uplink's counters, at each round. Direct paths have no counters of their own, and most packets of the fast path
    /// bypass those of the tunnels.
    pub fn uplink_sent(&mut self, sent: Sent, now: Moment) {
        if self.uplink.exceeds(sent, IDLE_UPLINK) {
            self.uplink_busy_until = now + BUSY_FOR;
        }
    }

    /// Records a probe of another node that came from this address.
    pub fn heard(&mut self, from: IpAddr, echo: &Echo, now: Moment) {
        let Some(peer) = self.remotes.get(&from).copied() else { return };
        let is_it = |track: &Track| track.lane.remote == from && track.is_in_use();
        if let Some(ways) = self.peers.get_mut(&peer) {
            ways.touched = now;
            ways.paths.heard(echo.lossy, now);
            // The kernel has answered it, by the path in use.
            let by = ways.tracks.iter().find(|track| is_it(track));
            let length = by.filter(|_| echo.is_padded).map(|track| track.lane.full_length());
            self.uplink.add_probe(length);
            if by.is_some_and(|track| track.lane.path == Path::Vxlan) {
                self.tunnels.add_probe(length);
            }
        }
        self.change(peer, is_it, now, |track| track.on_heard(echo.is_padded, now));
    }

    fn count_losses(&mut self, now: Moment) {
        let mut lost = Vec::new();
        for (sent, nonce) in &self.waiting {
            if *sent + PATIENCE > now {
                break;
            }
            if let Some(flight) = self.flights.by_nonce.get_mut(nonce).filter(|flight| !flight.lost) {
                flight.lost = true;
                lost.push((flight.whose, flight.kind));
            }
        }
        for ((peer, path, remote), kind) in lost {
            if is_counted(kind) {
                count(&mut self.counters.lost, Family::of(remote));
            }
            self.change(peer, |track| track.is(path, remote), now, |track| track.on_loss(kind, now));
        }
        while let Some((_, nonce)) = self.waiting.front().filter(|(sent, _)| *sent + LATE <= now).copied() {
            self.waiting.pop_front();
            self.flights.by_nonce.remove(&nonce);
        }
    }

    fn change(
        &mut self,
        peer: Peer,
        is_it: impl Fn(&Track) -> bool,
        now: Moment,
        change: impl FnOnce(&mut Track),
    ) {
        let Some(ways) = self.peers.get_mut(&peer) else { return };
        let Some(track) = ways.tracks.iter_mut().find(|track| is_it(track)) else { return };
        let before = track.health;
        change(track);
        if track.health != before && track.is_in_use() {
            self.changes.push(Change { peer, before, now: track.report() });
        }
        self.judge_paths(&peer, now);
        self.file(&peer, now);
    }

    fn judge_paths(&mut self, peer: &Peer, now: Moment) {
        let Some(ways) = self.peers.get_mut(peer) else { return };
        let changes = ways.paths.judge(&ways.tracks, now).into_iter();
        self.path_changes.extend(changes.map(|(path, fault)| PathChange { peer: *peer, path, fault }));
        if let Some(due) = ways.paths.due() {
            self.returns.insert(*peer, due);
        } else {
            self.returns.remove(peer);
        }
    }

    /// Puts a peer among those that are asked often, or that do not answer, as it is now.
    fn file(&mut self, peer: &Peer, now: Moment) {
        let Some(ways) = self.peers.get(peer) else { return };
        let kinds = [
            (&mut self.down, ways.is_down()),
            (&mut self.direct, ways.is_direct()),
            (&mut self.needs_checksum, ways.tracks.iter().any(Track::needs_checksum)),
        ];
        for (kind, is_one) in kinds {
            if is_one {
                kind.insert(*peer, ());
            } else {
                kind.remove(peer);
            }
        }
        let others = self.questions.len() - usize::from(self.questions.contains_key(peer));
        let is_watched = others < WATCHED && ways.tracks.iter().any(Track::is_watched);
        if !ways.is_in_question() && !is_watched {
            self.questions.remove(peer);
        } else if others < QUESTIONS {
            self.questions.entry(*peer).or_insert(now);
        }
    }

    /// What the devices have sent in all, at each round: whether it is worth looking at which peers have traffic. More
    /// peers are looked at less often.
    pub fn moved(&mut self, sent: Sent, now: Moment) -> bool {
        let has_traffic = self.tunnels.exceeds(sent, IDLE_TUNNELS);
        if has_traffic {
            self.tunnels_busy_until = now + BUSY_FOR;
        }
        let look = (has_traffic || now < self.uplink_busy_until) && now >= self.look_at;
        if look {
            self.look_at = now + 2 * ROUND + Duration::from_millis(self.peers.len() as u64);
        }
        look
    }

    /// Whether [`Engine::moved`] is to be told, before the tick.
    pub fn is_round_due(&self, now: Moment) -> bool {
        now >= self.round_at && !self.peers.is_empty()
    }

    /// The way to this peer was last used at `at`: traffic, unless that was a probe.
    pub fn used(&mut self, peer: Peer, at: Moment, now: Moment) {
        let Some(ways) = self.peers.get(&peer) else { return };
        let is_traffic = at > ways.touched + TRACE && now.saturating_sub(at) < BUSY_FOR;
        if is_traffic && (self.busy.len() < KNOWN_BUSY || self.busy.contains_key(&peer)) {
            self.busy.insert(peer, now + BUSY_FOR);
        }
    }

    /// What changed since the last call, in order.
    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// The paths that lose packets since the last call, or do not any more.
    pub fn take_path_changes(&mut self) -> Vec<PathChange> {
        std::mem::take(&mut self.path_changes)
    }

    /// Round trips since the last call.
    pub fn take_samples(&mut self) -> Vec<Duration> {
        std::mem::take(&mut self.samples)
    }

    /// What was done since the beginning.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// What is known of the ways to a peer that are in use; nothing of a peer that there is no way to.
    pub fn report(&self, peer: &Peer) -> impl Iterator<Item = TargetReport> + '_ {
        let tracks = self.peers.get(peer).into_iter().flat_map(|ways| &ways.tracks);
        tracks.filter(|track| track.is_in_use()).map(Track::report)
    }

    /// The health of a peer: that of its worst way that is in use.
    pub fn health(&self, peer: &Peer) -> Health {
        self.peers.get(peer).map_or(Health::Unknown, Ways::health)
    }

    /// The peers, each with the health of its worst way.
    pub fn all(&self) -> impl Iterator<Item = (&Peer, Health)> {
        self.peers.keys().map(|peer| (peer, self.health(peer)))
    }

    /// Whether nobody answers: somebody does not, and of the others nothing came for some rounds. Among many peers most
    /// are not asked for a while, so what was known of them says nothing.
    pub fn is_alone(&self, now: Moment) -> bool {
        let lately = self.answered.is_some_and(|answered| now.saturating_sub(answered) < ALONE);
        !lately && self.down().next().is_some()
    }

    /// The peers that something is wrong with.
    pub fn ill(&self) -> Vec<Peer> {
        let is_ill = |health| !matches!(health, Health::Works | Health::Unknown);
        self.all().filter(|(_, health)| is_ill(*health)).map(|(peer, _)| *peer).collect()
    }

    /// Returns the peers whose path in use works, but loses packets.
    pub fn lossy(&self) -> Vec<Peer> {
        let is_lossy =
            |ways: &Ways| ways.tracks.iter().any(|track| track.is_in_use() && track.loss().is_some());
        self.peers.iter().filter(|(_, ways)| is_lossy(ways)).map(|(peer, _)| *peer).collect()
    }

    /// Returns the peers to which VXLAN works, but only with an outer UDP checksum.
    pub fn needs_checksum(&self) -> impl Iterator<Item = &Peer> {
        self.needs_checksum.keys()
    }

    /// The peers that do not answer.
    pub fn down(&self) -> impl Iterator<Item = &Peer> {
        // Others only have another path that does not answer.
        self.down.keys().filter(move |peer| self.health(peer).is_down())
    }
}

/// Everybody once, beginning behind the one that was last.
fn turn<V>(map: &BTreeMap<Peer, V>, last: Option<Peer>) -> impl Iterator<Item = Peer> {
    let from = last.map_or(Bound::Unbounded, Bound::Excluded);
    let rest = last.map_or(Bound::Excluded(Peer::from_bytes([0; 16])), Bound::Included);
    let (before, behind) = (map.range((Bound::Unbounded, rest)), map.range((from, Bound::Unbounded)));
    behind.chain(before).map(|(peer, _)| *peer)
}

/// Returns true for the probes that test a path, as opposed to those that diagnose its fault.
fn is_counted(kind: ProbeKind) -> bool {
    matches!(kind, ProbeKind::Small(_) | ProbeKind::Full)
}

fn count(of: &mut [u64; 2], family: Family) {
    let [ipv4, ipv6] = of;
    *match family {
        Family::Ipv4 => ipv4,
        Family::Ipv6 => ipv6,
    } += 1;
}
