//! Probes the paths to other nodes: sends the probes that the engine in `core/probe` schedules, and passes it the
//! replies.

mod checksums;
mod connectivity;
mod messages;
mod monitor;
mod peer_log;
mod peer_paths;
mod publisher;
mod unreachable;

use std::collections::HashMap;
use std::io;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use tartan_decide::{Decision, PathState, Scope, Update, World, query};
use tartan_kernel::{EchoSockets, VxlanEcho};
use tartan_model::{IfName, Mac, Mtu, NodeId};
use tartan_probe::{
    Change, Echo, EchoKind, Engine, Health, Moment, PathChange, Probe, Reply, VxlanHeaders, decode, encode,
};
use tracing::{debug, warn};

use checksums::ChecksumNeed;
pub(crate) use connectivity::{check, row, targets};
pub(crate) use messages::{describe, millis};
use peer_log::PeerLog;
use peer_paths::PeerPaths;
pub(crate) use publisher::HealthPublisher;
use unreachable::Unreachable;

use crate::kernel::{KernelSync, NodeKernel};
use crate::node::random_u64;
use crate::poll::{PollSet, Wakeup};
use crate::state::NodeState;

/// The probe engine and its sockets.
pub(crate) struct Prober {
    engine: Engine,
    /// The sockets for ICMP echo. `None` if probing is disabled, or they could not be opened.
    sockets: Option<EchoSockets>,
    id: u16,
    start: Instant,
    /// Each network's maximum packet size when the targets were last set.
    sizes: Vec<Option<Mtu>>,
    unprobed: Vec<NodeId>,
    paths: PeerPaths,
    unreachable: Unreachable,
    health_log: PeerLog,
    path_log: PeerLog,
    checksums: ChecksumNeed,
}

impl Prober {
    /// Creates a prober. If `is_wanted`, opens its sockets in the calling thread's network namespace.
    pub(crate) fn new(is_wanted: bool, now: Instant) -> Prober {
        let id = u16::try_from(random_u64() & 0xffff).unwrap_or(0);
        let sockets = is_wanted.then(|| EchoSockets::open(id)).transpose();
        let sockets = sockets.unwrap_or_else(|error| {
            warn!("the paths to other nodes are not probed: {error}; tartand needs CAP_NET_RAW");
            None
        });
        Prober {
            engine: Engine::new(),
            sockets,
            id,
            start: now,
            sizes: Vec::new(),
            unprobed: Vec::new(),
            paths: PeerPaths::default(),
            unreachable: Unreachable::default(),
            health_log: PeerLog::new(now),
            path_log: PeerLog::new(now),
            checksums: ChecksumNeed::default(),
        }
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Converts an `Instant` to the engine's time, which counts from the prober's creation.
    pub(crate) fn moment(&self, now: Instant) -> Moment {
        now.duration_since(self.start)
    }

    /// Registers the sockets and deadlines. They wake the event loop without causing a full iteration.
    pub(crate) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        if let Some(sockets) = &self.sockets {
            sockets.fds().for_each(|fd: BorrowedFd<'a>| polls.wake_on(fd));
            polls.wake_at(self.engine.due().map(|due| self.start + due));
        }
        polls.wake_at(self.unreachable.deadline());
        polls.wake_at(self.health_log.deadline());
        polls.wake_at(self.path_log.deadline());
    }

    /// Receives replies, sends the probes that are due, and records path faults in the node's state. Returns the newly
    /// measured round-trip times.
    pub(crate) fn poll(
        &mut self,
        wakeup: &Wakeup,
        state: &mut NodeState,
        kernel: &mut KernelSync<impl NodeKernel>,
        now: Instant,
    ) -> Vec<Duration> {
        let (moment, needed_checksums) = (self.moment(now), self.needs_checksums());
        let has_replies = self.sockets.iter().flat_map(EchoSockets::fds).any(|fd| wakeup.is_readable(fd));
        // Receive first, so that replies that arrived while the loop was busy do not count as lost.
        if has_replies || self.is_due(moment) {
            self.receive_answers();
        }
        if self.is_due(moment) {
            self.receive_requests(moment);
            self.note_traffic(state.world(), kernel, moment);
            let probes = self.engine.tick(moment, &mut random_u64);
            probes.iter().for_each(|probe| self.send(probe));
        }
        let mut silent = None;
        for change in self.engine.take_changes() {
            self.log(&change, state.world(), moment, now);
            silent = silent.or_else(|| {
                Some(state.world().peers.iter().map(|node| node.id).filter(|id| self.is_silent(id)).collect())
            });
        }
        if let Some(silent) = silent.filter(|silent| silent != state.world().services.silent_peers()) {
            state.apply(Update::Services(tartan_decide::ServiceUpdate::SilentPeers(silent)));
        }
        self.health_log.poll(now);
        self.path_log.poll(now);
        for PathChange { peer, path, fault } in self.engine.take_path_changes() {
            state.apply(Update::PathState(peer, path, PathState { fault, mtu: None }));
        }
        self.unreachable.publish(state, now);
        if self.needs_checksums() != needed_checksums {
            state.mark_dirty(Scope::Node);
        }
        self.engine.take_samples()
    }

    /// Restores the path faults that a previous agent recorded. If probing is disabled, clears them instead, because
    /// nothing would detect that a path has recovered.
    pub(crate) fn restore(&mut self, state: &mut NodeState) {
        let faults: Vec<_> = state.world().peers.path_faults().collect();
        for (peer, path, fault) in faults {
            if self.sockets.is_some() {
                self.engine.remember(peer, path, fault);
            } else {
                state.apply(Update::PathState(peer, path, PathState::default()));
            }
        }
    }

    /// Updates a peer's probe targets after its desired state was recomputed. Does nothing unless `scope` is a peer.
    pub(crate) fn set_targets(&mut self, scope: &Scope, decision: &Decision, world: &World, now: Instant) {
        let Scope::Peer(id) = scope else { return };
        if let Some((before, path)) = self.paths.note(id, decision, now) {
            let fault = world.peers.get(id).and_then(|peer| world.peers.path_state(peer, before).fault);
            self.path_log.note_path(world.peers.name_of(id), (before, path), fault, now);
        }
        let targets =
            world.peers.get(id).map(|peer| query::probe_targets(world, peer, decision)).unwrap_or_default();
        self.engine.set(*id, targets, self.moment(now));
    }

    /// Returns the time at which the path to a peer last changed, or `None` if the peer is unknown.
    pub(crate) fn path_since(&self, peer: &NodeId) -> Option<Instant> {
        self.paths.since(peer)
    }

    /// Returns true if all probe targets of a peer are down, in every network and address family.
    pub(crate) fn is_silent(&self, peer: &NodeId) -> bool {
        self.engine.report(peer).map(|target| target.health.is_down()).min() == Some(true)
    }

    /// Returns true if the underlay to some peer drops VXLAN packets without a UDP checksum.
    fn needs_checksums(&self) -> bool {
        self.engine.needs_checksum().next().is_some()
    }

    pub(crate) fn keep_checksum_need_in(&mut self, file: std::path::PathBuf) {
        self.checksums = ChecksumNeed::kept_in(file);
    }

    /// Returns false if this agent or the previous one has found that the underlay needs checksums.
    pub(crate) fn may_omit_checksums(&mut self, now: Instant) -> bool {
        !self.checksums.update(self.needs_checksums(), self.moment(now))
    }

    /// Returns true if a path to a peer has been selected.
    pub(crate) fn has_path(&self, peer: &NodeId) -> bool {
        self.paths.has(peer)
    }

    /// Updates all probe targets if a network's maximum packet size has changed, or the set of peers that deny probes. Such a
    /// change does not cause the peers' desired state to be recomputed.
    pub(crate) fn refresh_targets(&mut self, world: &World, now: Instant) {
        let sizes = query::packet_sizes(world);
        let unprobed = query::unprobed_peers(world);
        if sizes == self.sizes && unprobed == self.unprobed {
            return;
        }
        self.sizes = sizes;
        self.unprobed = unprobed;
        for scope in world.peers.iter().map(|peer| Scope::Peer(peer.id)) {
            self.set_targets(&scope, &world.decide(&scope), world, now);
        }
    }

    fn is_due(&self, now: Moment) -> bool {
        self.sockets.is_some() && self.engine.due().is_some_and(|due| due <= now)
    }

    fn receive_answers(&mut self) {
        let Some(sockets) = &self.sockets else { return };
        for (reply, at) in replies(sockets, self.start) {
            self.engine.answered(reply, at);
        }
    }

    fn receive_requests(&mut self, now: Moment) {
        let Some(sockets) = &self.sockets else { return };
        for (family, heard) in sockets.requests() {
            if let Some(echo) = decode(family, &heard.message) {
                self.engine.heard(heard.from, &echo, now);
            }
        }
    }

    /// Probes a peer in every round for a while, even if it gets no traffic.
    pub(crate) fn prioritize(&mut self, peer: NodeId, now: Instant) {
        self.engine.prioritize(peer, self.moment(now));
    }

    /// Makes the next probes full-sized, because a user is looking at their results.
    pub(crate) fn verify_soon(&mut self, now: Instant) {
        self.engine.verify_soon(self.moment(now));
    }

    fn send(&mut self, probe: &Probe) {
        let Some(sockets) = &self.sockets else { return };
        self.engine.sent(probe, self.start.elapsed());
        // A probe that cannot be sent counts as lost.
        if let Err(error) = send(sockets, probe, self.id) {
            debug!("cannot send a probe to {}: {error}", probe.remote);
        }
    }

    /// Reports to the engine which peers have traffic. The FDB is read only if the tunnel devices sent more than
    /// probes.
    fn note_traffic(&mut self, world: &World, kernel: &mut KernelSync<impl NodeKernel>, now: Moment) {
        if !self.engine.is_round_due(now) {
            return;
        }
        let router_links = world.local.router_links().iter().map(|link| link.name.clone());
        let uplinks: Vec<IfName> =
            router_links.chain(world.local.uplink().map(|it| it.name.clone())).collect();
        self.engine.uplink_sent(kernel.kernel().sent(&uplinks), now);
        let devices = query::tunnel_devices(world);
        let sent = kernel.kernel().sent(&devices);
        if !self.engine.moved(sent, now) {
            return;
        }
        let nodes = world.peers.iter().map(|peer| (Mac::of_node(&peer.id), peer.id));
        // In a layer 2 segment, frames are addressed to the pods' MAC addresses instead of the node's.
        let stations = query::stations(world).filter(|station| station.node != world.local.id());
        let stations = stations.map(|station| (station.mac, station.node));
        let peers: HashMap<Mac, NodeId> = nodes.chain(stations).collect();
        for device in devices {
            // A device that does not exist has no traffic.
            for used in kernel.kernel().last_used(&device).unwrap_or_default() {
                if let Some(peer) = peers.get(&used.mac) {
                    self.engine.used(*peer, now.saturating_sub(used.ago), now);
                }
            }
        }
    }

    fn log(&mut self, change: &Change, world: &World, moment: Moment, now: Instant) {
        let Change { peer, before, now: target } = change;
        let name = world.peers.name_of(peer);
        match target.health {
            Health::Works if *before == Health::Unknown => {
                debug!("peer {name}: {} answers", messages::family_name(target.family));
            }
            Health::Unknown => {}
            _ => self.health_log.note_health(name, target, describe(world, peer, target, Some(moment)), now),
        }
    }
}

/// Returns the received replies, each with the kernel's receive time relative to `start`.
fn replies(sockets: &EchoSockets, start: Instant) -> impl Iterator<Item = (Reply, Moment)> {
    sockets.replies().into_iter().filter_map(move |(family, heard)| {
        let Echo { kind: EchoKind::Reply, nonce, .. } = decode(family, &heard.message)? else { return None };
        Some((Reply { from: heard.from, nonce }, heard.received.saturating_duration_since(start)))
    })
}

/// Sends a probe over the path that it tests.
fn send(sockets: &EchoSockets, probe: &Probe, id: u16) -> io::Result<()> {
    let message = encode(probe, id);
    if let Some(VxlanHeaders { source, destination, vni, macs }) = probe.vxlan {
        let (vni, addresses) = (vni.into(), [probe.local, probe.remote]);
        return VxlanEcho { source, destination, vni, macs, addresses, message: &message }.send();
    }
    match &probe.device {
        Some(device) => sockets.send_via(device, probe.local, probe.remote, &message),
        None => sockets.send(probe.local, probe.remote, &message),
    }
}
