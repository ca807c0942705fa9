//! Data path probing: schedules probes to peers, and derives the health of each path from replies and timeouts.
//!
//! The inputs are the time, replies, the peers' own probes, and which peers have traffic. The outputs are the probes to send
//! and the health of each target. The crate uses no clock, sockets or random numbers. The cost of probing does not grow with
//! the number of peers: see the limits in [`Engine`].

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
pub use packet::{Echo, EchoKind, decode, echo_in_packet, echo_payload, echo_request, encode};
pub use paths::{PathChange, PathSet};
pub use target::{Health, TargetReport};
pub use traffic::Sent;

/// The time after which an unanswered probe counts as lost. A reply that arrives later is still accepted.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// A point in time, expressed as the duration since a fixed starting point.
pub type Moment = Duration;

/// A destination for probes: one path to a peer, in one network and one address family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeTarget {
    pub network: NetworkName,
    pub path: Path,
    /// This node's own address in the network.
    pub local: IpAddr,
    /// The peer's own address in the network. The peer's kernel answers probes to it.
    pub remote: IpAddr,
    /// The largest packet in bytes that should pass.
    pub full: Mtu,
    /// The device to send probes through if this path is not the one in use. `None` for the path in use.
    pub device: Option<IfName>,
    /// The underlay addresses of this node and of the peer. If the path does not answer, a ping between them distinguishes a
    /// blocked port from a dead link. `None` behind NAT, where the router would answer.
    pub underlay: Option<(IpAddr, IpAddr)>,
    /// Set if the fast path may encapsulate packets on this path. They have no outer UDP checksum, so some probes have none either.
    pub vxlan: Option<VxlanHeaders>,
}

/// The header fields for encapsulating a packet in VXLAN over IPv4.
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

    /// Returns true if both describe the same target, regardless of whether it is in use.
    fn is_same_target(&self, other: &ProbeTarget) -> bool {
        self.network == other.network
            && self.path == other.path
            && self.local == other.local
            && self.remote == other.remote
            && self.full == other.full
    }

    /// Returns the address family of the target's probes.
    pub fn family(&self) -> Family {
        Family::of(self.remote)
    }
}

/// The purpose of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeKind {
    /// The smallest packet. The value is its sequence number among the small probes of its path.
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
    /// The source address.
    pub local: IpAddr,
    /// The destination address.
    pub remote: IpAddr,
    /// The ICMP sequence number, which is only an aid for reading packet captures. It wraps around, and is not used to match
    /// replies.
    pub sequence: u16,
    /// A random value that the reply must echo. It is unique among the probes in flight.
    pub nonce: u64,
    /// The length of the whole packet in bytes, including the IP header. `None` means the minimum size.
    pub length: Option<u16>,
    /// The device to send the probe through. `None` means normal routing.
    pub device: Option<IfName>,
    /// The paths to the peer that lose packets as far as this node knows.
    pub lossy: PathSet,
    /// Set if the sender must encapsulate the probe itself, without an outer UDP checksum.
    pub vxlan: Option<VxlanHeaders>,
}

/// A reply to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reply {
    /// The source address of the reply.
    pub from: IpAddr,
    /// The probe's nonce.
    pub nonce: u64,
}

/// A probe in flight.
#[derive(Debug, Clone, Copy)]
struct Flight<T> {
    whose: T,
    kind: ProbeKind,
    remote: IpAddr,
    sent: Moment,
    lost: bool,
}

/// The probes in flight, indexed by nonce. Sequence numbers cannot serve as the key: they wrap after 65,536, and hundreds of
/// paths in tens of networks can have more probes than that in flight.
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
    /// Registers a probe for a target, and returns it. The random value `chance` becomes the nonce, and is incremented if
    /// another probe already uses it.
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

    /// Removes and returns the probe that a reply belongs to.
    fn answered(&mut self, reply: &Reply) -> Option<Flight<T>> {
        self.by_nonce.get(&reply.nonce).filter(|flight| flight.remote == reply.from)?;
        self.by_nonce.remove(&reply.nonce)
    }
}

/// A peer, identified by its node ID.
type Peer = NodeId;
