//! The BFD sessions with all peers, and the TCP probe that checks a peer's kernel after BFD has failed.
//!
//! BFD runs in the same process as BGP, so it also fails when only that process has stopped, although the node's kernel still
//! forwards packets. The kernel answers a TCP connection attempt without any process, so the monitor probes it until BFD is up
//! again.

use std::collections::BTreeMap;
use std::mem;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::time::Duration;

use super::{Packet, Session, State, Timing};
use crate::Moment;

/// Number of consecutive unanswered probes after which a peer's kernel is considered down.
const MAX_UNANSWERED_PROBES: u32 = 3;
/// Timeout of a kernel probe. It is short because the peer is on the same link, and its kernel answers without involving a
/// process.
const PROBE_TIMEOUT: Duration = Duration::from_millis(70);
/// Interval between kernel probes while the peer refuses the connection, that is, while no process listens.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between kernel probes while a process listens on the peer. If that process hangs, the probes of all nodes fill its
/// accept queue, and a kernel with a full queue stops answering.
const LISTENER_PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// Settings for monitoring one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watch {
    /// BFD timers, which determine how fast a failure is detected.
    pub timing: Timing,
    /// True if the peer is a node. A node is considered down only if its kernel also fails to answer probes.
    pub probes_kernel: bool,
}

/// How a peer was found to be unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// Only BFD has failed. This is inconclusive for a restarting peer, because its BFD restarts too (RFC 5882, section 4.3.2).
    Bfd,
    /// BFD has failed, and the peer's kernel does not answer probes either.
    Kernel,
}

/// An action that the monitor requests from its caller, or an event that it reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MonitorOutput {
    /// Send this datagram to the peer.
    Send(IpAddr, Vec<u8>),
    /// Probe the peer's kernel with a TCP connection to its BGP speaker. Pass the result to [`Monitor::kernel_answered`].
    ProbeKernel(IpAddr),
    /// The BFD session with the peer is up.
    Up(IpAddr),
    /// A peer that was up has become unreachable.
    Failed(IpAddr, Failure),
}

/// All BFD sessions of the local system, by peer address.
#[derive(Debug)]
pub struct Monitor {
    peers: BTreeMap<IpAddr, Peer>,
    discriminator: NonZeroU32,
    random: u64,
    outputs: Vec<MonitorOutput>,
}

#[derive(Debug)]
struct Peer {
    watch: Watch,
    /// Whether failures of this peer are reported. If false, the session is kept only because the peer still monitors this
    /// side.
    is_watched: bool,
    session: Session,
    /// State of the kernel probes. Set only after BFD has failed.
    check: Option<KernelCheck>,
}

#[derive(Debug, Clone, Copy)]
struct KernelCheck {
    unanswered: u32,
    ask_at: Moment,
}

impl Monitor {
    /// Creates a monitor without peers. `random` seeds the packet jitter, and makes the discriminators differ from those used
    /// before a restart.
    pub fn new(random: u64) -> Monitor {
        let first = u32::try_from(random >> 32).unwrap_or_default();
        let discriminator = NonZeroU32::MIN.saturating_add(first);
        Monitor { peers: BTreeMap::new(), discriminator, random, outputs: Vec::new() }
    }

    /// Replaces the set of peers. `None` means that a peer is not monitored. Sessions with unchanged peers continue.
    ///
    /// The session with a router that is no longer monitored also continues, until the router ends it. BIRD and FRR treat an
    /// administrative shutdown of BFD as a failure and end the BGP session too, although RFC 5882, section 3.2, says that they
    /// should not.
    pub fn set_peers(&mut self, peers: &BTreeMap<IpAddr, Option<Watch>>, now: Moment) {
        let (kept, ended): (BTreeMap<_, _>, BTreeMap<_, _>) = mem::take(&mut self.peers)
            .into_iter()
            .partition(|(address, peer)| peers.get(address).is_some_and(|watch| peer.can_continue(*watch)));
        self.peers = kept;
        self.end(ended);
        for (address, watch) in peers {
            if let Some(peer) = self.peers.get_mut(address) {
                peer.is_watched = watch.is_some();
            } else if let Some(watch) = *watch {
                let session = self.begin(watch.timing, now);
                self.peers.insert(*address, Peer { watch, is_watched: true, session, check: None });
            }
        }
    }

    /// Shuts down all sessions administratively.
    pub fn stop(&mut self) {
        let peers = mem::take(&mut self.peers);
        self.end(peers);
    }

    /// Returns the session state of each monitored peer.
    pub fn states(&self) -> impl Iterator<Item = (IpAddr, State)> {
        let watched = self.peers.iter().filter(|(_, peer)| peer.is_watched);
        watched.map(|(address, peer)| (*address, peer.session.state()))
    }

    /// Returns the time at which [`Monitor::tick`] must be called next.
    pub fn deadline(&self) -> Option<Moment> {
        self.peers.values().filter_map(Peer::deadline).min()
    }

    /// Removes and returns the pending actions and events, in order.
    pub fn take_outputs(&mut self) -> Vec<MonitorOutput> {
        mem::take(&mut self.outputs)
    }

    /// Processes a BFD datagram from a directly connected peer.
    pub fn receive(&mut self, from: IpAddr, datagram: &[u8], now: Moment) {
        if let Some(packet) = Packet::decode(datagram) {
            self.advance(from, now, |session| session.receive(&packet, now));
        }
    }

    /// Records that a peer's kernel has answered a probe, and schedules the next probe. Both an accepted connection
    /// (`is_listening`) and a refused one prove that the kernel is running.
    pub fn kernel_answered(&mut self, address: IpAddr, is_listening: bool, now: Moment) {
        if let Some(check) = self.peers.get_mut(&address).and_then(|peer| peer.check.as_mut()) {
            let pause = if is_listening { LISTENER_PROBE_INTERVAL } else { PROBE_INTERVAL };
            *check = KernelCheck { unanswered: 0, ask_at: now + pause };
        }
    }

    /// Handles expired timers.
    pub fn tick(&mut self, now: Moment) {
        let is_due = |peer: &Peer| peer.deadline().is_some_and(|at| at <= now);
        let due = self.peers.iter().filter(|(_, peer)| is_due(peer)).map(|(address, _)| *address);
        for address in due.collect::<Vec<_>>() {
            self.advance(address, now, |session| session.tick(now));
            self.check_kernel(address, now);
        }
    }

    fn begin(&mut self, timing: Timing, now: Moment) -> Session {
        self.discriminator = self.discriminator.checked_add(1).unwrap_or(NonZeroU32::MIN);
        self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        Session::new(timing, self.discriminator, self.random, now)
    }

    fn end(&mut self, peers: BTreeMap<IpAddr, Peer>) {
        let last = peers.into_iter().map(|(address, peer)| MonitorOutput::Send(address, peer.session.end()));
        self.outputs.extend(last);
    }

    /// Applies `step` to a peer's session, queues the session's packets, and handles any change of its state.
    fn advance(&mut self, address: IpAddr, now: Moment, step: impl FnOnce(&mut Session)) {
        let Some(peer) = self.peers.get_mut(&address) else { return };
        let was_up = peer.session.state() == State::Up;
        step(&mut peer.session);
        let is_up = peer.session.state() == State::Up;
        let packets = peer.session.take_packets().into_iter();
        self.outputs.extend(packets.map(|packet| MonitorOutput::Send(address, packet)));
        if !peer.is_watched {
            if !is_up {
                self.peers.remove(&address);
            }
        } else if !was_up && is_up {
            peer.check = None;
            self.outputs.push(MonitorOutput::Up(address));
        } else if was_up && !is_up {
            if peer.watch.probes_kernel {
                // Probe even if the peer shut the session down itself: its machine may be about to stop.
                peer.check = Some(KernelCheck { unanswered: 0, ask_at: now });
            } else if !peer.session.is_ended_by_peer() {
                self.outputs.push(MonitorOutput::Failed(address, Failure::Bfd));
            }
        }
    }

    /// Probes a peer's kernel if a probe is due, or reports a failure after too many unanswered probes.
    fn check_kernel(&mut self, address: IpAddr, now: Moment) {
        let Some(peer) = self.peers.get_mut(&address) else { return };
        let Some(check) = peer.check.filter(|check| check.ask_at <= now) else { return };
        let is_gone = check.unanswered == MAX_UNANSWERED_PROBES;
        let next = KernelCheck { unanswered: check.unanswered + 1, ask_at: now + PROBE_TIMEOUT };
        peer.check = (!is_gone).then_some(next);
        let failed = MonitorOutput::Failed(address, Failure::Kernel);
        self.outputs.push(if is_gone { failed } else { MonitorOutput::ProbeKernel(address) });
    }
}

impl Peer {
    /// Returns true if the session can continue with the new monitoring settings.
    fn can_continue(&self, watch: Option<Watch>) -> bool {
        match watch {
            Some(watch) => watch == self.watch,
            // Keep an unmonitored session only with a router. Between two nodes, neither side would ever end it, and ending it
            // is harmless because each node probes the other's kernel.
            None => !self.watch.probes_kernel && self.session.state() == State::Up,
        }
    }

    fn deadline(&self) -> Option<Moment> {
        [self.session.deadline(), self.check.map(|check| check.ask_at)].into_iter().flatten().min()
    }
}
