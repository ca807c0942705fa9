//! Probes of the data path: which peers are probed when, and what their answers, or their silence, tell.
//!
//! An engine: time, answers, what the peers send of their own and which of them have traffic come in; probes to send and
//! what is known of each way go out. It has no clock, no socket and no chance. What it costs does not grow with the
//! number of peers: see the limits in [`Engine`].

mod check;
mod engine;
mod loss;
mod packet;
mod paths;
mod search;
mod target;
mod traffic;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use tartan_model::{Family, IfName, Mac, Mtu, NetworkName, NodeId, Path, Vni};

pub use check::{CheckResult, ConnectivityCheck};
pub use engine::{Change, Counters, Engine};
pub use packet::{Echo, EchoKind, decode, echo_in_packet, encode};
pub use paths::{PathChange, PathSet};
pub use target::{Health, TargetReport};
pub use traffic::Sent;

/// How long an answer may take until its probe counts as lost. One that comes later still counts.
pub const PATIENCE: Duration = Duration::from_millis(500);

/// A moment: the time since a fixed one before everything else.
pub type Moment = Duration;

/// One way to a peer: through one network, in one family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeTarget {
    /// The network.
    pub network: NetworkName,
    /// How its packets go.
    pub path: Path,
    /// This node's own address in it.
    pub local: IpAddr,
    /// The peer's own address in it: its kernel answers there.
    pub remote: IpAddr,
    /// The largest packet in bytes that should pass.
    pub full: Mtu,
    /// The device to send by, where another path is in use; None if this one is.
    pub device: Option<IfName>,
    /// The underlay addresses of this node and of the peer. If the path is silent, a ping between them tells a blocked port
    /// from a dead link. `None` behind NAT, where the router would answer.
    pub underlay: Option<(IpAddr, IpAddr)>,
    /// Set if the fast path may encapsulate packets on this path. They have no outer UDP checksum, so some probes have none either.
    pub vxlan: Option<VxlanHeaders>,
}

/// The headers with which packets cross VXLAN over IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VxlanHeaders {
    /// This node's underlay address.
    pub source: Ipv4Addr,
    /// The peer's underlay address and the VXLAN port.
    pub destination: SocketAddrV4,
    /// The network's VNI.
    pub vni: Vni,
    /// The MAC addresses of this node and of the peer.
    pub macs: [Mac; 2],
}

impl ProbeTarget {
    fn full_length(&self) -> u16 {
        u16::try_from(u32::from(self.full)).unwrap_or(u16::MAX)
    }

    /// Whether both are the same way, in use or not.
    fn is_same_way(&self, other: &ProbeTarget) -> bool {
        self.network == other.network
            && self.path == other.path
            && self.local == other.local
            && self.remote == other.remote
            && self.full == other.full
    }

    /// The family of its packets.
    pub fn family(&self) -> Family {
        Family::of(self.remote)
    }
}

/// The purpose of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeKind {
    /// The smallest packet, with its number among the small probes of its path.
    Small(u32),
    /// The largest packet that should pass.
    Full,
    /// A packet of this many bytes, in the search for the largest one that passes.
    Sized(u16),
    /// A small packet to the peer's underlay address.
    Underlay,
    /// A small packet in VXLAN without an outer UDP checksum.
    NoChecksum,
}

/// A probe to send: an echo request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// Where from.
    pub local: IpAddr,
    /// Where to.
    pub remote: IpAddr,
    /// Its number on the wire, for those who look at packets there; it wraps, and no answer is told by it.
    pub sequence: u16,
    /// What only an answer to it can hold, and no other probe that is on its way.
    pub nonce: u64,
    /// The length of the whole packet in bytes, its IP header included; None for as small as can be.
    pub length: Option<u16>,
    /// The device to send it by; None to go by the routes.
    pub device: Option<IfName>,
    /// The paths to the peer that lose packets as far as this node knows.
    pub lossy: PathSet,
    /// Set if the sender must encapsulate the probe itself, without an outer UDP checksum.
    pub vxlan: Option<VxlanHeaders>,
}

/// An answer to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reply {
    /// Who answers.
    pub from: IpAddr,
    /// The probe's nonce.
    pub nonce: u64,
}

/// A probe that is on its way.
#[derive(Debug, Clone, Copy)]
struct Flight<T> {
    whose: T,
    kind: ProbeKind,
    remote: IpAddr,
    sent: Moment,
    lost: bool,
}

/// Probes that are on their way, by their nonces: their numbers on the wire begin anew after 65,536, which is less than
/// what hundreds of ways in tens of networks have on its way at once.
#[derive(Debug)]
struct Flights<T> {
    by_nonce: BTreeMap<u64, Flight<T>>,
    sequence: u16,
}

impl<T> Default for Flights<T> {
    fn default() -> Flights<T> {
        Flights { by_nonce: BTreeMap::new(), sequence: 0 }
    }
}

impl<T> Flights<T> {
    /// Registers a probe of a target, and returns it. `chance` becomes its nonce unless another probe has that.
    fn send(&mut self, whose: T, target: &ProbeTarget, kind: ProbeKind, now: Moment, chance: u64) -> Probe {
        let mut nonce = chance;
        while self.by_nonce.contains_key(&nonce) {
            nonce = nonce.wrapping_add(1);
        }
        let length = match kind {
            ProbeKind::Small(_) | ProbeKind::Underlay | ProbeKind::NoChecksum => None,
            ProbeKind::Full => Some(target.full_length()),
            ProbeKind::Sized(length) => Some(length),
        };
        let ((local, remote), device) = match target.underlay.filter(|_| kind == ProbeKind::Underlay) {
            Some(ends) => (ends, None),
            None => ((target.local, target.remote), target.device.clone()),
        };
        self.by_nonce.insert(nonce, Flight { whose, kind, remote, sent: now, lost: false });
        let sequence = self.sequence;
        self.sequence = sequence.wrapping_add(1);
        let vxlan = target.vxlan.filter(|_| kind == ProbeKind::NoChecksum);
        Probe { local, remote, sequence, nonce, length, device, lossy: PathSet::default(), vxlan }
    }

    /// Corrects the time at which a probe was sent.
    fn set_sent(&mut self, nonce: u64, at: Moment) {
        if let Some(flight) = self.by_nonce.get_mut(&nonce) {
            flight.sent = at;
        }
    }

    /// Takes out the one that this is an answer to.
    fn answered(&mut self, reply: &Reply) -> Option<Flight<T>> {
        self.by_nonce.get(&reply.nonce).filter(|flight| flight.remote == reply.from)?;
        self.by_nonce.remove(&reply.nonce)
    }
}

/// A peer, as far as probes go.
type Peer = NodeId;
