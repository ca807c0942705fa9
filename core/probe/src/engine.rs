//! The probe scheduler, which decides which peers to probe and when.
//!
//! Each second, a round probes up to [`MAX_BUSY_PER_ROUND`] peers with traffic, [`MAX_DIRECT_PER_ROUND`] peers whose traffic cannot be observed, [`MAX_DOWN_PER_ROUND`]
//! peers that do not answer, and [`MAX_OTHERS_PER_ROUND`] of the remaining peers. Each group is served round-robin. Suspect peers, whose
//! health may be about to change, are probed more often, but at most [`MAX_SUSPECTS`] of them at a time. The cost is therefore
//! bounded, regardless of the number of peers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::Duration;

use tartan_model::{Family, Path, PathFault};

use crate::paths::PeerPaths;
use crate::target::TargetState;
use crate::traffic::Meter;
use crate::{
    Echo, Flight, Flights, Health, Moment, PROBE_TIMEOUT, PathChange, Peer, Probe, ProbeKind, ProbeTarget,
    Reply, Sent, TargetReport,
};

/// The interval between rounds of probes.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between probes of a suspect peer, whose health may be about to change.
const SUSPECT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of peers with traffic that are probed per round.
const MAX_BUSY_PER_ROUND: usize = 16;
/// Maximum number of peers reached without VXLAN that are probed per round. No counter shows which of them have traffic, so the
/// limit is the same as for peers with traffic.
///
/// A probe, its reply and the peer's own probe cost 25 to 50 us, so these probes use 0.05 to 0.1% of a core. The budget of an
/// idle agent is 0.2%.
const MAX_DIRECT_PER_ROUND: usize = 16;
/// Maximum number of unresponsive peers that are probed per round.
const MAX_DOWN_PER_ROUND: usize = 8;
/// Maximum number of other peers (idle or new) that are probed per round.
const MAX_OTHERS_PER_ROUND: usize = 3;
/// Maximum number of suspect peers that are probed at the short interval at the same time. Further suspect peers have to wait.
const MAX_SUSPECTS: usize = 32;
/// Packet loss is measured only while there are fewer suspect peers than this, so that dead peers are still detected quickly.
const MAX_SUSPECTS_FOR_LOSS: usize = 16;
/// The most store and mesh traffic that an idle node sends on its uplink in a second.
const IDLE_UPLINK: Sent = Sent { packets: 10, bytes: 2500 };
/// Maximum number of peers that are tracked as having traffic.
const MAX_BUSY_PEERS: usize = 256;
/// How long a peer counts as busy after its traffic was last seen.
const BUSY_FOR: Duration = Duration::from_secs(20);
/// The most traffic that the kernel itself sends through idle tunnels in a second.
const IDLE_TUNNELS: Sent = Sent { packets: 4, bytes: 600 };
/// If a path was last used within this time after a probe, the use is attributed to the probe and not to real traffic.
const PROBE_USE_WINDOW: Duration = Duration::from_millis(100);
/// How long after sending a probe a late reply is still accepted.
const LATE_REPLY_LIMIT: Duration = Duration::from_secs(3);
/// A node counts as isolated if no peer has answered for this long.
const ISOLATION_TIMEOUT: Duration = Duration::from_millis(2200);
/// The delay before a new peer is first probed. A peer that has not learned of this node yet would deny the probes, and count
/// them as denied.
const FIRST_PROBE_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of peers that are scanned per round to find the [`MAX_OTHERS_PER_ROUND`] idle peers to probe.
const MAX_SCANNED_PEERS: usize = 64;

/// A change in the health of a probe target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub peer: Peer,
    /// The previous health.
    pub before: Health,
    /// The target's current state.
    pub now: TargetReport,
}

/// Probe counters since the engine was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// The number of probes sent, as `[IPv4, IPv6]`.
    pub sent: [u64; 2],
    /// The number of probes that timed out, as `[IPv4, IPv6]`.
    pub lost: [u64; 2],
}

#[derive(Debug, Default)]
struct RoundRobinCursors {
    busy: Option<Peer>,
    direct: Option<Peer>,
    down: Option<Peer>,
    others: Option<Peer>,
}

#[derive(Debug)]
struct PeerState {
    tracks: Box<[TargetState]>,
    paths: PeerPaths,
    /// The earliest time at which the peer may be probed.
    first_probe_at: Moment,
    /// The last time that a probe was sent to the peer or received from it.
    touched: Moment,
}

impl PeerState {
    fn is_suspect(&self) -> bool {
        self.paths.is_unreported || self.tracks.iter().any(TargetState::is_suspect)
    }

    /// Returns the worst health among the peer's targets that are in use.
    fn health(&self) -> Health {
        let in_use = self.tracks.iter().filter(|track| track.is_in_use());
        in_use.map(|track| track.health).max().unwrap_or(Health::Unknown)
    }

    fn is_down(&self) -> bool {
        self.tracks.iter().any(|track| track.health.is_down())
    }

    fn is_direct(&self) -> bool {
        self.tracks.iter().any(|track| track.probe_target.path != Path::Vxlan)
    }
}

/// The probe scheduler. Tracks the peers, the health of the paths to them, and the probes in flight.
#[derive(Debug, Default)]
pub struct Engine {
    peers: BTreeMap<Peer, PeerState>,
    remotes: BTreeMap<IpAddr, Peer>,
    /// The probes in flight, each with its peer, and the path and remote address of its target.
    flights: Flights<(Peer, Path, IpAddr)>,
    /// The send times and nonces of recent probes, oldest first, which is the order in which they time out.
    waiting: VecDeque<(Moment, u64)>,
    /// The suspect peers, whose health may be about to change, each with the time of its next probe.
    questions: BTreeMap<Peer, Moment>,
    busy: BTreeMap<Peer, Moment>,
    down: BTreeMap<Peer, ()>,
    /// The peers that are reached without VXLAN in at least one network.
    direct: BTreeMap<Peer, ()>,
    /// The peers that have a new target that has not been probed yet.
    fresh: BTreeMap<Peer, ()>,
    /// The last peer that was probed in each group, for round-robin scheduling.
    turns: RoundRobinCursors,
    round_at: Moment,
    /// The peers with a recovering path, each with the time at which that path will be used again.
    returns: BTreeMap<Peer, Moment>,
    /// Path faults restored from the previous agent process, for peers that have not been passed to [`Engine::set`] yet.
    remembered: BTreeMap<Peer, PeerPaths>,
    changes: Vec<Change>,
    path_changes: Vec<PathChange>,
    samples: Vec<Duration>,
    counters: Counters,
    /// The peers whose underlay drops VXLAN packets without a UDP checksum.
    needs_checksum: BTreeMap<Peer, ()>,
    tunnels: Meter,
    traffic_check_at: Moment,
    /// The time of the last reply from any peer.
    answered: Option<Moment>,
    /// Until this time, all probes are full-sized.
    full_until: Moment,
    /// Until this time, probes on direct paths are full-sized, because the uplink carries traffic.
    uplink_busy_until: Moment,
    /// Until this time, probes over VXLAN are full-sized for all peers, because a probe can hide which peer the traffic went
    /// to.
    tunnels_busy_until: Moment,
    uplink: Meter,
}

impl Engine {
    /// Creates an engine without peers.
    pub fn new() -> Engine {
        Engine::default()
    }

    /// Restores a path fault that the previous agent process had detected. The path must pass probes before it is used again.
    pub fn remember(&mut self, peer: Peer, path: Path, fault: PathFault) {
        self.remembered.entry(peer).or_default().remember(path, fault);
    }

    /// Sets the probe targets of a peer. An empty list removes the peer. Targets that already existed keep their state.
    pub fn set(&mut self, peer: Peer, lanes: Vec<ProbeTarget>, now: Moment) {
        let (mut old, paths, first_probe_at, touched) = match self.peers.remove(&peer) {
            Some(PeerState { tracks, paths, first_probe_at, touched }) => {
                (tracks.into_vec(), paths, first_probe_at, touched)
            }
            // An agent that has just started has no targets yet. Keep the restored faults until it does.
            None if lanes.is_empty() => return,
            None => {
                let paths = self.remembered.remove(&peer).unwrap_or_default();
                (Vec::new(), paths, now + FIRST_PROBE_DELAY, Moment::ZERO)
            }
        };
        for TargetState { probe_target, .. } in &old {
            // The address belongs to a block, which may have moved to another peer in the meantime.
            if self.remotes.get(&probe_target.remote) == Some(&peer) {
                self.remotes.remove(&probe_target.remote);
            }
        }
        if lanes.is_empty() {
            let forgotten = paths.faulty().map(|path| PathChange { peer, path, fault: None });
            self.path_changes.extend(forgotten);
            self.forget(&peer);
            return;
        }
        let mut tracks = Vec::with_capacity(lanes.len());
        for probe_target in lanes {
            match old.iter().position(|track| track.probe_target.is_same_target(&probe_target)) {
                Some(place) => {
                    let mut track = old.swap_remove(place);
                    track.probe_target = probe_target;
                    tracks.push(track);
                }
                None => {
                    self.fresh.insert(peer, ());
                    tracks.push(TargetState::new(probe_target, now));
                }
            }
        }
        self.remotes.extend(tracks.iter().map(|track: &TargetState| (track.probe_target.remote, peer)));
        if self.peers.is_empty() {
            self.round_at = self.round_at.max(first_probe_at);
        }
        self.peers.insert(peer, PeerState { tracks: tracks.into(), paths, first_probe_at, touched });
        self.evaluate_paths(&peer, now);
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

    /// Returns the time at which [`Engine::tick`] must be called next, or `None` if there are no peers.
    pub fn due(&self) -> Option<Moment> {
        if self.peers.is_empty() {
            return None;
        }
        let mut awaited = self.waiting.iter().filter(|(_, nonce)| self.is_awaited(nonce));
        let lost = awaited.next().map(|(sent, _)| *sent + PROBE_TIMEOUT);
        let question = self.questions.values().min().copied();
        let back = self.returns.values().min().copied();
        Some([lost, question, back].into_iter().flatten().fold(self.round_at, Moment::min))
    }

    fn is_awaited(&self, nonce: &u64) -> bool {
        self.flights.by_nonce.get(nonce).is_some_and(|flight| !flight.lost)
    }

    /// Counts timed-out probes as lost, and returns the probes to send now, in order. `chance` generates nonces.
    pub fn tick(&mut self, now: Moment, chance: &mut dyn FnMut() -> u64) -> Vec<Probe> {
        self.count_losses(now);
        let back = self.returns.iter().filter(|(_, at)| **at <= now).map(|(peer, _)| *peer);
        for peer in back.collect::<Vec<_>>() {
            self.evaluate_paths(&peer, now);
        }
        let mut chosen = BTreeSet::new();
        if now >= self.round_at {
            // Rounds that were missed during a long pause are skipped.
            self.round_at = now + ROUND_INTERVAL;
            chosen.extend(self.round(now));
        }
        chosen.extend(self.questions.iter().filter(|(_, at)| **at <= now).map(|(peer, _)| *peer));
        chosen.into_iter().flat_map(|peer| self.probe_peer(peer, now, chance)).collect()
    }

    /// Selects the peers to probe in this round.
    fn round(&mut self, now: Moment) -> Vec<Peer> {
        self.busy.retain(|_, until| *until > now);
        let mut chosen: Vec<Peer> =
            round_robin(&self.busy, self.turns.busy).take(MAX_BUSY_PER_ROUND).collect();
        self.turns.busy = chosen.last().copied().or(self.turns.busy);
        let direct: Vec<Peer> =
            round_robin(&self.direct, self.turns.direct).take(MAX_DIRECT_PER_ROUND).collect();
        self.turns.direct = direct.last().copied().or(self.turns.direct);
        chosen.extend(direct);
        let down: Vec<Peer> = round_robin(&self.down, self.turns.down).take(MAX_DOWN_PER_ROUND).collect();
        self.turns.down = down.last().copied().or(self.turns.down);
        chosen.extend(down);
        let may_be_asked = |peer: &&Peer| self.peers.get(peer).is_some_and(|ways| ways.first_probe_at <= now);
        let fresh: Vec<Peer> =
            self.fresh.keys().filter(may_be_asked).take(MAX_OTHERS_PER_ROUND).copied().collect();
        for peer in &fresh {
            self.fresh.remove(peer);
        }
        let left = MAX_OTHERS_PER_ROUND.saturating_sub(fresh.len());
        chosen.extend(fresh);
        let others = self.others(&chosen, left);
        chosen.extend(others);
        chosen
    }

    /// Returns the next peers in round-robin order, at most `most`, that are not down, suspect or already chosen.
    fn others(&mut self, chosen: &[Peer], most: usize) -> Vec<Peer> {
        let mut others = Vec::new();
        for peer in round_robin(&self.peers, self.turns.others).take(MAX_SCANNED_PEERS) {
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

    fn probe_peer(&mut self, peer: Peer, now: Moment, chance: &mut dyn FnMut() -> u64) -> Vec<Probe> {
        let ways = self.peers.get_mut(&peer);
        let Some(ways) = ways.filter(|ways| ways.first_probe_at <= now) else { return Vec::new() };
        ways.touched = now;
        ways.paths.is_unreported = false;
        let lossy = ways.paths.lossy();
        let mut probes = Vec::new();
        let has_traffic = self.busy.contains_key(&peer) || now < self.full_until;
        for track in &mut ways.tracks {
            let path = track.probe_target.path;
            // The fast path bypasses the VXLAN device, so only the uplink counts its packets.
            let bypasses_device = path == Path::Direct || track.probe_target.vxlan.is_some();
            let wants_full = has_traffic
                || bypasses_device && now < self.uplink_busy_until
                || path == Path::Vxlan && now < self.tunnels_busy_until
                || ways.paths.is_reported(path, now);
            for kind in track.next_probes(wants_full, now) {
                let probe = self.flights.send(
                    (peer, path, track.probe_target.remote),
                    &track.probe_target,
                    kind,
                    now,
                    chance(),
                );
                self.waiting.push_back((now, probe.nonce));
                self.uplink.add_probe(probe.length);
                if path == Path::Vxlan && !matches!(kind, ProbeKind::Underlay | ProbeKind::NoChecksum) {
                    self.tunnels.add_probe(probe.length);
                }
                probes.push(Probe { lossy, ..probe });
                if is_counted(kind) {
                    count(&mut self.counters.sent, track.probe_target.family());
                }
            }
        }
        if let Some(at) = self.questions.get_mut(&peer) {
            *at = now + SUSPECT_INTERVAL;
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
        self.full_until = self.round_at.max(now) + SUSPECT_INTERVAL;
    }

    /// Records the uplink's transmit counters. Called once per round. Direct paths have no counters of their own, and most
    /// packets of the fast path bypass the tunnels' counters.
    pub fn uplink_sent(&mut self, sent: Sent, now: Moment) {
        if self.uplink.exceeds(sent, IDLE_UPLINK) {
            self.uplink_busy_until = now + BUSY_FOR;
        }
    }

    /// Records a probe that was received from another node at the address `from`.
    pub fn heard(&mut self, from: IpAddr, echo: &Echo, now: Moment) {
        let Some(peer) = self.remotes.get(&from).copied() else { return };
        let is_it = |track: &TargetState| track.probe_target.remote == from && track.is_in_use();
        if let Some(ways) = self.peers.get_mut(&peer) {
            ways.touched = now;
            ways.paths.heard(echo.lossy, now);
            // The kernel has replied over the path in use. Record that reply, so that it is not mistaken for traffic.
            let by = ways.tracks.iter().find(|track| is_it(track));
            let length = by.filter(|_| echo.is_padded).map(|track| track.probe_target.full_length());
            self.uplink.add_probe(length);
            if by.is_some_and(|track| track.probe_target.path == Path::Vxlan) {
                self.tunnels.add_probe(length);
            }
        }
        self.change(peer, is_it, now, |track| track.on_heard(echo.is_padded, now));
    }

    fn count_losses(&mut self, now: Moment) {
        let mut lost = Vec::new();
        for (sent, nonce) in &self.waiting {
            if *sent + PROBE_TIMEOUT > now {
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
        while let Some((_, nonce)) =
            self.waiting.front().filter(|(sent, _)| *sent + LATE_REPLY_LIMIT <= now).copied()
        {
            self.waiting.pop_front();
            self.flights.by_nonce.remove(&nonce);
        }
    }

    fn change(
        &mut self,
        peer: Peer,
        is_it: impl Fn(&TargetState) -> bool,
        now: Moment,
        change: impl FnOnce(&mut TargetState),
    ) {
        let Some(ways) = self.peers.get_mut(&peer) else { return };
        let Some(track) = ways.tracks.iter_mut().find(|track| is_it(track)) else { return };
        let before = track.health;
        change(track);
        if track.health != before && track.is_in_use() {
            self.changes.push(Change { peer, before, now: track.report() });
        }
        self.evaluate_paths(&peer, now);
        self.file(&peer, now);
    }

    fn evaluate_paths(&mut self, peer: &Peer, now: Moment) {
        let Some(ways) = self.peers.get_mut(peer) else { return };
        let changes = ways.paths.evaluate(&ways.tracks, now).into_iter();
        self.path_changes.extend(changes.map(|(path, fault)| PathChange { peer: *peer, path, fault }));
        if let Some(due) = ways.paths.due() {
            self.returns.insert(*peer, due);
        } else {
            self.returns.remove(peer);
        }
    }

    /// Adds a peer to the sets that match its current state (down, direct, needs checksum, suspect), and removes it from the
    /// others.
    fn file(&mut self, peer: &Peer, now: Moment) {
        let Some(ways) = self.peers.get(peer) else { return };
        let kinds = [
            (&mut self.down, ways.is_down()),
            (&mut self.direct, ways.is_direct()),
            (&mut self.needs_checksum, ways.tracks.iter().any(TargetState::needs_checksum)),
        ];
        for (kind, is_one) in kinds {
            if is_one {
                kind.insert(*peer, ());
            } else {
                kind.remove(peer);
            }
        }
        let others = self.questions.len() - usize::from(self.questions.contains_key(peer));
        let is_watched = others < MAX_SUSPECTS_FOR_LOSS && ways.tracks.iter().any(TargetState::is_watched);
        if !ways.is_suspect() && !is_watched {
            self.questions.remove(peer);
        } else if others < MAX_SUSPECTS {
            self.questions.entry(*peer).or_insert(now);
        }
    }

    /// Records the total transmit counters of the tunnel devices. Called once per round. Returns true if the caller should now
    /// check which peers have traffic. The more peers there are, the less often this check is requested.
    pub fn moved(&mut self, sent: Sent, now: Moment) -> bool {
        let has_traffic = self.tunnels.exceeds(sent, IDLE_TUNNELS);
        if has_traffic {
            self.tunnels_busy_until = now + BUSY_FOR;
        }
        let look = (has_traffic || now < self.uplink_busy_until) && now >= self.traffic_check_at;
        if look {
            self.traffic_check_at = now + 2 * ROUND_INTERVAL + Duration::from_millis(self.peers.len() as u64);
        }
        look
    }

    /// Returns true if a round is due. The caller must then call [`Engine::moved`] before [`Engine::tick`].
    pub fn is_round_due(&self, now: Moment) -> bool {
        now >= self.round_at && !self.peers.is_empty()
    }

    /// Records that the path to a peer was last used at `at`. Marks the peer as having traffic, unless a probe explains that
    /// use.
    pub fn used(&mut self, peer: Peer, at: Moment, now: Moment) {
        let Some(ways) = self.peers.get(&peer) else { return };
        let is_traffic = at > ways.touched + PROBE_USE_WINDOW && now.saturating_sub(at) < BUSY_FOR;
        if is_traffic {
            self.prioritize(peer, now);
        }
    }

    /// Probes a peer as often as one with traffic, for a while.
    pub fn prioritize(&mut self, peer: Peer, now: Moment) {
        if self.peers.contains_key(&peer)
            && (self.busy.len() < MAX_BUSY_PEERS || self.busy.contains_key(&peer))
        {
            self.busy.insert(peer, now + BUSY_FOR);
        }
    }

    /// Returns the health changes since the last call, in order.
    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Returns the paths whose fault has appeared, changed or cleared since the last call.
    pub fn take_path_changes(&mut self) -> Vec<PathChange> {
        std::mem::take(&mut self.path_changes)
    }

    /// Returns the round-trip times measured since the last call.
    pub fn take_samples(&mut self) -> Vec<Duration> {
        std::mem::take(&mut self.samples)
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns the state of each of a peer's targets that is in use. Empty for a peer without targets.
    pub fn report(&self, peer: &Peer) -> impl Iterator<Item = TargetReport> + '_ {
        let tracks = self.peers.get(peer).into_iter().flat_map(|ways| &ways.tracks);
        tracks.filter(|track| track.is_in_use()).map(TargetState::report)
    }

    /// Returns a peer's health, which is the worst health among its targets that are in use.
    pub fn health(&self, peer: &Peer) -> Health {
        self.peers.get(peer).map_or(Health::Unknown, PeerState::health)
    }

    /// Returns all peers, each with its health.
    pub fn all(&self) -> impl Iterator<Item = (&Peer, Health)> {
        self.peers.keys().map(|peer| (peer, self.health(peer)))
    }

    /// Returns true if this node seems isolated: at least one peer is down, and no peer has answered for a few rounds. The
    /// stored health of the other peers is ignored, because in a large cluster most of them have not been probed recently.
    pub fn is_alone(&self, now: Moment) -> bool {
        let lately = self.answered.is_some_and(|answered| now.saturating_sub(answered) < ISOLATION_TIMEOUT);
        !lately && self.down().next().is_some()
    }

    /// Returns the peers that are down or lose large packets.
    pub fn ill(&self) -> Vec<Peer> {
        let is_ill = |health| !matches!(health, Health::Works | Health::Unknown);
        self.all().filter(|(_, health)| is_ill(*health)).map(|(peer, _)| *peer).collect()
    }

    /// Returns the peers whose path in use works, but loses packets.
    pub fn lossy(&self) -> Vec<Peer> {
        let is_lossy =
            |ways: &PeerState| ways.tracks.iter().any(|track| track.is_in_use() && track.loss().is_some());
        self.peers.iter().filter(|(_, ways)| is_lossy(ways)).map(|(peer, _)| *peer).collect()
    }

    /// Returns the peers to which VXLAN works, but only with an outer UDP checksum.
    pub fn needs_checksum(&self) -> impl Iterator<Item = &Peer> {
        self.needs_checksum.keys()
    }

    /// Returns the peers that do not answer.
    pub fn down(&self) -> impl Iterator<Item = &Peer> {
        // `self.down` also contains peers for which only an unused path does not answer.
        self.down.keys().filter(move |peer| self.health(peer).is_down())
    }
}

/// Iterates over all peers once, starting after `last` and wrapping around.
fn round_robin<V>(map: &BTreeMap<Peer, V>, last: Option<Peer>) -> impl Iterator<Item = Peer> {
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
