//! The sleeve, Tartan's userspace tunnel. It carries IP packets and Ethernet frames between nodes in UDP datagrams, with or
//! without encryption ("sealing").
//!
//! An [`Engine`] has no socket, clock or random source. Its inputs are packets from the TUN device, frames from the TAP device,
//! datagrams from peers, and the time. Its outputs are datagrams, packets and events. Its memory is bounded: [`MAX_SEND_BATCHES`]
//! buffers of 64 KB for queued datagrams, and [`MAX_PARTIAL`] packets in reassembly.
//!
//! Three things make it fast. The kernel delivers up to 64 KB of a flow as one GSO super-packet, whose frames are sent with one
//! system call. The receiver coalesces them without copying. And no checksum is computed over the inner payload: the receiving
//! kernel is told that the transport checksum is partial ("open"), and the outer UDP checksum or the authentication tag
//! protects the payload in transit.
//!
//! Handshake datagrams ([`tartan_handshake`]) arrive on the same port. The engine reports them as events without parsing them.
//!
//! If a peer does not answer directly, up to two other nodes relay datagrams to it. Relays cannot decrypt them. Keys and
//! counters are end-to-end, so they stay valid when the route changes.

mod coalescing;
mod engine;
mod fragment;
mod frame;
mod index;
mod ip;
mod location;
mod loss;
mod next_hop;
mod offload;
mod outbox;
mod path;
mod peer;
mod probe;
mod routes;
mod seal;
mod segmentation;
mod send_batch;
mod timers;
mod window;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tartan_handshake::PeerKeys;
use tartan_model::{Cidr, Cipher, Mac, Mtu, NodeId};

pub use coalescing::{Device, Packet};
pub use engine::{Arrival, Engine};
pub use fragment::MAX_PARTIAL;
pub use send_batch::{Datagrams, MAX_SEND_BATCHES, Wire};

/// A point in time, measured since the machine booted. Frame counters start from it, so that an engine that gets the keys of an
/// earlier engine does not reuse its counters.
pub type Moment = Duration;

/// The configuration of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// The ID of the local node.
    pub node: NodeId,
    /// The index of this engine among the node's engines, from 0. Each engine sends to the peer's engine with the same index.
    pub queue: u8,
    /// The MTU of the outgoing link.
    pub mtu: Mtu,
    /// True if the TUN device also accepts UDP super-packets (`TUN_F_USO4`, since Linux 6.2).
    pub joins_udp: bool,
    /// A random seed for the tokens that make probe replies hard to forge.
    pub random: u64,
}

/// The configuration of a peer: its address, routes and keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelPeer {
    /// The UDP address on which the peer receives frames.
    pub address: SocketAddr,
    /// True if the peer's datagrams may come from another address, which is then used to reach it. This requires keys:
    /// unencrypted frames are accepted only from `address`.
    pub is_behind_nat: bool,
    /// True if the peer's NAT router drops unsolicited datagrams. Other nodes may then be behind `address`, too.
    pub is_hidden: bool,
    /// True if this node must send regularly to keep its own NAT router open for the peer.
    pub needs_keepalive: bool,
    /// The address ranges that are routed to the peer.
    pub routes: Vec<Cidr>,
    /// Pairs of a source address and destinations. Their packets go to the peer if no route matches.
    pub sources: Vec<(IpAddr, Cidr)>,
    /// The MAC addresses whose Ethernet frames are sent to the peer.
    pub macs: Vec<Mac>,
    /// True if the peer gets a copy of each broadcast, multicast and unknown unicast Ethernet frame.
    pub gets_floods: bool,
    /// True if another transport to the peer has failed, so that its packets may use this tunnel from now on.
    pub is_fallback: bool,
    /// True if other nodes may relay datagrams to the peer when it does not answer directly.
    pub may_relay: bool,
    /// The nodes that the peer cannot reach. `None` if it has published no list: it then gets neither Ethernet frames nor
    /// relayed datagrams.
    pub unreachable: Option<Vec<NodeId>>,
    /// The keys that encrypt frames from now on. The peer must already accept them. Without keys, frames are unencrypted.
    pub keys: Option<PeerKeys>,
    /// Additional keys that are accepted on received frames, because the peer is about to use them or has just stopped using
    /// them.
    pub old_keys: Option<PeerKeys>,
    /// The cipher for frames to the peer. Frames from the peer may use any cipher.
    pub cipher: Cipher,
    /// True if unencrypted frames are neither sent nor accepted, even while there are no keys.
    pub requires_sealing: bool,
}

impl TunnelPeer {
    /// Returns a peer without routes and without encryption.
    pub fn new(address: SocketAddr) -> TunnelPeer {
        TunnelPeer {
            address,
            is_behind_nat: false,
            is_hidden: false,
            needs_keepalive: false,
            routes: Vec::new(),
            sources: Vec::new(),
            macs: Vec::new(),
            gets_floods: false,
            is_fallback: false,
            may_relay: false,
            unreachable: None,
            keys: None,
            old_keys: None,
            cipher: Cipher::Aes256Gcm,
            requires_sealing: false,
        }
    }

    /// Returns the address that stands for this peer in handshakes. A hidden peer has no address of its own, so it gets one from
    /// the discard prefix (RFC 6666), which the engine never sends to.
    pub fn handshake_address(&self, id: &NodeId) -> SocketAddr {
        if !self.is_hidden {
            return self.address;
        }
        let address = (0x0100 << 112) | (u128::from_be_bytes(*id.bytes()) >> 64);
        SocketAddr::new(Ipv6Addr::from_bits(address).into(), self.address.port())
    }
}

/// An event that the engine reports to its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The path MTU: the largest packet that reaches the peer in one frame, in bytes. Larger packets are segmented or
    /// fragmented.
    PathMtu(NodeId, u16),
    /// The peer answers probes on the direct path.
    Alive(NodeId),
    /// The peer no longer answers probes on the direct path.
    Silent(NodeId),
    /// The percentage of round trips that fail on the direct path to the peer, or `None` if the path is no longer lossy.
    Loss(NodeId, Option<u8>),
    /// Datagrams to the first node are now relayed through the second. `None` means that they are no longer relayed.
    Relayed(NodeId, Option<NodeId>),
    /// A handshake datagram, from a peer or from an unknown sender.
    Handshake(SocketAddr, Vec<u8>),
}

/// Why a packet or frame was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DropReason {
    /// The frame is from an unknown sender, or is encrypted with unknown keys.
    Stranger,
    /// The frame's authentication tag, or the token of a probe reply, is wrong.
    Forged,
    /// The frame is a duplicate, or is at least [`tartan_handshake::SLEEVE_WINDOW`] frames older than the newest one.
    Replayed,
    /// The frame or packet cannot be parsed.
    Malformed,
    /// The peer requires encryption, but a received frame is unencrypted or there are no keys for sending.
    Unsealed,
    /// No peer has a route for the packet's destination, or a datagram to be relayed has no next hop.
    Unrouted,
    /// A router marked the frame as congested, but the inner packet is not ECN-capable (RFC 6040, section 4.2).
    Congested,
    /// Handshake datagrams exceeded the rate limit.
    HandshakeFlood,
}

/// How many packets and frames were dropped, by reason.
pub type Drops = BTreeMap<DropReason, u64>;

impl DropReason {
    /// All drop reasons.
    pub const ALL: [DropReason; 8] = [
        DropReason::Stranger,
        DropReason::Forged,
        DropReason::Replayed,
        DropReason::Malformed,
        DropReason::Unsealed,
        DropReason::Unrouted,
        DropReason::Congested,
        DropReason::HandshakeFlood,
    ];

    /// Returns a stable, machine-readable name.
    pub const fn as_str(self) -> &'static str {
        match self {
            DropReason::Stranger => "stranger",
            DropReason::Forged => "forged",
            DropReason::Replayed => "replayed",
            DropReason::Malformed => "malformed",
            DropReason::Unsealed => "unsealed",
            DropReason::Unrouted => "unrouted",
            DropReason::Congested => "congested",
            DropReason::HandshakeFlood => "handshake-flood",
        }
    }
}
