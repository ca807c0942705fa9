//! The sleeve: carries IP packets and Ethernet frames between nodes in UDP datagrams, sealed or plain.
//!
//! An [`Engine`] has no socket, clock or random source. It gets packets of the TUN device, frames of the TAP device, datagrams
//! of peers and the time, and returns datagrams, packets and events. Its memory is bounded: [`MAX_TRAINS`] buffers of 64 KB for
//! datagrams that wait to be sent, and [`MAX_PARTIAL`] packets whose fragments are not all there.
//!
//! Three things make it fast. The kernel hands over up to 64 KB of a stream as one super-packet, whose frames leave by one
//! call. The receiver joins them without copying. And nobody sums the payload: the receiving kernel is told that the
//! transport checksum is open, and the datagram's own checksum, or the tag of a sealed frame, protects it on the way.
//!
//! Datagrams of handshakes ([`tartan_handshake`]) come to the same port. They are passed on unread.
//!
//! If a peer does not answer, other nodes pass datagrams on to it: two at most, which cannot open what is sealed. Keys and
//! counters are those of the two ends whatever way a datagram takes, so a change of the way costs none.

mod cut;
mod engine;
mod fragment;
mod frame;
mod index;
mod ip;
mod join;
mod location;
mod loss;
mod offload;
mod outbox;
mod path;
mod peer;
mod probe;
mod routes;
mod seal;
mod timers;
mod train;
mod way;
mod window;

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use tartan_handshake::PeerKeys;
use tartan_model::{Cidr, Cipher, Mac, Mtu, NodeId};

pub use engine::{Arrival, Engine};
pub use fragment::MAX_PARTIAL;
pub use join::{Device, Packet};
pub use train::{Datagrams, MAX_TRAINS, Wire};

/// A moment: the time since the machine started. Counters of frames begin with it, so that an engine that gets the keys of
/// an earlier one does not number frames as that did.
pub type Moment = Duration;

/// What an engine is made with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// This node.
    pub node: NodeId,
    /// The number of this engine among those of the node, from 0. Each talks to the one with the same number on the peer.
    pub queue: u8,
    /// The MTU of the link that datagrams leave by.
    pub mtu: Mtu,
    /// The TUN device takes super-packets of UDP, too (`TUN_F_USO4`, since Linux 6.2).
    pub joins_udp: bool,
    /// Makes answers to probes hard to forge.
    pub random: u64,
}

/// A peer, and how packets get to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelPeer {
    /// Where it receives frames.
    pub address: SocketAddr,
    /// Its datagrams may come from another address, which is then used. This needs keys: plain frames only count from
    /// `address`.
    pub is_behind_nat: bool,
    /// True if its NAT router drops datagrams that it has not asked for. Other nodes may then be behind `address`, too.
    pub is_hidden: bool,
    /// True if this node must send regularly to keep its own NAT router open for the peer.
    pub needs_keepalive: bool,
    /// The ranges that it has.
    pub routes: Vec<Cidr>,
    /// The MAC addresses that Ethernet frames reach there.
    pub macs: Vec<Mac>,
    /// It gets a copy of each Ethernet frame for many, or for a MAC address that no peer has.
    pub gets_floods: bool,
    /// Another path to it has failed, so its packets may take this one from now on.
    pub is_fallback: bool,
    /// Other nodes may pass datagrams on to it when it does not answer.
    pub may_relay: bool,
    /// The nodes that do not answer it. None: it runs a release that knows neither Ethernet frames nor datagrams that are passed
    /// on, so it gets none.
    pub unreachable: Option<Vec<NodeId>>,
    /// What frames are sealed by, from now on. The peer must accept these keys already. Frames are plain without.
    pub keys: Option<PeerKeys>,
    /// Frames that are sealed by these are received, too: the peer is about to use them, or has just stopped.
    pub old_keys: Option<PeerKeys>,
    /// What frames to it are sealed with. Those from it may be sealed with any cipher.
    pub cipher: Cipher,
    /// Plain frames are neither sent nor received, also while there are no keys.
    pub requires_sealing: bool,
}

impl TunnelPeer {
    /// A peer that gets no packets yet, and plain frames.
    pub fn new(address: SocketAddr) -> TunnelPeer {
        TunnelPeer {
            address,
            is_behind_nat: false,
            is_hidden: false,
            needs_keepalive: false,
            routes: Vec::new(),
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

/// Something that others should know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The largest packet that gets to the peer in one frame, in bytes. Larger ones are cut, or sent in fragments.
    PathMtu(NodeId, u16),
    /// The peer answers.
    Alive(NodeId),
    /// The peer does not answer any more.
    Silent(NodeId),
    /// The straight path to the peer loses this percentage of round trips; `None` if it no longer does.
    Loss(NodeId, Option<u8>),
    /// Datagrams to the first go through the second from now on; None: they are not passed on by others any more.
    Relayed(NodeId, Option<NodeId>),
    /// A datagram of a handshake, from a peer or a stranger.
    Handshake(SocketAddr, Vec<u8>),
}

/// Why a packet or frame was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DropReason {
    /// The frame is from nobody that this node knows, or sealed by keys that it does not have.
    Stranger,
    /// The frame's tag, or the token of an answer, is wrong.
    Forged,
    /// The frame came before, or is older than [`tartan_handshake::SLEEVE_WINDOW`] others.
    Replayed,
    /// The frame or packet cannot be read.
    Malformed,
    /// It would be plain, or is, and the peer requires sealing.
    Unsealed,
    /// No peer has the packet's destination, or the datagram that this node should pass on has no way there.
    Unrouted,
    /// A router on the way marked the frame instead of dropping it, and the packet cannot bear the mark (RFC 6040, section 4.2).
    Congested,
    /// More handshakes arrived than are passed on.
    HandshakeFlood,
}

/// How many packets and frames were dropped, by reason.
pub type Drops = BTreeMap<DropReason, u64>;

impl DropReason {
    /// All of them.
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

    /// A stable word for programs.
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
