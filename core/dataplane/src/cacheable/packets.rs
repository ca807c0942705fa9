//! What all packets of a cached flow have in common. This must agree with `struct signature` in the cache's BPF programs.

use tartan_model::Family;

use super::Outcome;
use super::bits::{self, Byte};

const TCP: u8 = 6;
const UDP: u8 = 17;
// The bits of `ct state`.
const ESTABLISHED: u32 = 1 << 1;
const NEW: u32 = 1 << 3;

const CONTENT: Byte = Byte::varying(u8::MAX, "a match on a packet's content");
const LENGTH: Byte = Byte::varying(u8::MAX, "a match on a packet's length");
/// The cache handles only segments with ACK, and without FIN, SYN and RST.
const TCP_FLAGS: Byte = Byte::varying(u8::MAX, "a match on TCP's flags").with(0x17, 0x10);

/// The origin of a value that a rule loads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Constant(Vec<u8>),
    /// A value of this length that is the same for all packets of a flow.
    Steady(usize),
    /// A value of this length that varies within a flow, with a description of a match on it.
    Varying(usize, &'static str),
    /// The `NFPROTO_*` number.
    Family,
    EtherType,
    Protocol,
    ConnectionState,
    LinkHeader {
        offset: usize,
        length: usize,
    },
    NetworkHeader {
        offset: usize,
        length: usize,
    },
    TransportHeader {
        offset: usize,
        length: usize,
    },
}

/// A kind of packet that can bypass a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PacketClass {
    pub family: Family,
    protocol: u8,
    /// The bit of the connection's state, or `None` if it is not known.
    state: Option<u32>,
    /// The destination port of an outer VXLAN packet.
    tunnel_port: Option<u16>,
}

impl PacketClass {
    /// Returns the classes of pods' packets. `is_tracked` is false for a chain that conntrack may not precede.
    pub fn of_pods(is_tracked: bool) -> impl Iterator<Item = PacketClass> {
        let kinds = [(TCP, ESTABLISHED), (UDP, ESTABLISHED), (UDP, NEW)];
        Family::ALL.into_iter().flat_map(move |family| {
            kinds.map(|(protocol, state)| PacketClass {
                family,
                protocol,
                state: is_tracked.then_some(state),
                tunnel_port: None,
            })
        })
    }

    /// Returns the class of the outer VXLAN packets that the cache adds and removes.
    pub const fn of_tunnel(port: u16) -> PacketClass {
        PacketClass { family: Family::Ipv4, protocol: UDP, state: None, tunnel_port: Some(port) }
    }

    pub(super) fn load(self, source: &Source) -> Vec<Byte> {
        let exactly = |bytes: &[u8]| bytes.iter().copied().map(Byte::exactly).collect();
        let is_ipv4 = self.family == Family::Ipv4;
        match *source {
            Source::Constant(ref bytes) => exactly(bytes),
            Source::Steady(length) => vec![Byte::STEADY; length],
            Source::Varying(length, cause) => vec![Byte::varying(u8::MAX, cause); length],
            Source::Family => exactly(if is_ipv4 { &[2] } else { &[10] }),
            Source::EtherType => exactly(if is_ipv4 { &[0x08, 0x00] } else { &[0x86, 0xdd] }),
            Source::Protocol => exactly(&[self.protocol]),
            Source::ConnectionState => {
                self.state.map_or(vec![Byte::STEADY; 4], |state| exactly(&state.to_ne_bytes()))
            }
            Source::LinkHeader { offset, length } => {
                part(&[vec![Byte::STEADY; 12], self.load(&Source::EtherType)].concat(), offset, length)
            }
            Source::NetworkHeader { offset, length } => part(&self.network_header(), offset, length),
            Source::TransportHeader { offset, length } => part(&self.transport_header(), offset, length),
        }
    }

    fn network_header(self) -> Vec<Byte> {
        let ecn = |bits| Byte::varying(bits, "a match on ECN");
        let protocol = Byte::exactly(self.protocol);
        let mut header = match self.family {
            Family::Ipv4 => {
                // Packets with options and fragments are not cached.
                let flags = CONTENT.with(0x3f, 0);
                let fields = [
                    Byte::exactly(0x45),
                    ecn(0x03),
                    LENGTH,
                    LENGTH,
                    CONTENT,
                    CONTENT,
                    flags,
                    Byte::exactly(0),
                ];
                [&fields[..], &[Byte::STEADY, protocol, CONTENT, CONTENT]].concat()
            }
            Family::Ipv6 => {
                vec![Byte::STEADY, ecn(0x3f), CONTENT, CONTENT, LENGTH, LENGTH, protocol, Byte::STEADY]
            }
        };
        if let (Some(_), Some(type_of_service)) = (self.tunnel_port, header.get_mut(1)) {
            *type_of_service = CONTENT;
        }
        header.extend(vec![Byte::STEADY; usize::from(self.family.bits()) / 4]);
        header
    }

    fn transport_header(self) -> Vec<Byte> {
        match self.tunnel_port.map(u16::to_be_bytes) {
            // One packet stands for all flows to the same node, which have different source ports.
            Some([high, low]) => vec![CONTENT, CONTENT, Byte::exactly(high), Byte::exactly(low)],
            None if self.protocol == TCP => [&[Byte::STEADY; 4][..], &[CONTENT; 9], &[TCP_FLAGS]].concat(),
            None => [&[Byte::STEADY; 4][..], &[LENGTH; 2]].concat(),
        }
    }

    pub(super) fn state(self, states: u32) -> Outcome {
        match self.state {
            Some(state) if state & states != 0 => Outcome::All,
            Some(_) => Outcome::None,
            None => Outcome::ByFlow,
        }
    }
}

pub(super) fn tcp_flags(mask: u8, value: u8) -> Outcome {
    bits::equals(&[TCP_FLAGS.masked(mask, 0)], &[value])
}

/// Returns bytes of a header. Those beyond its end are the packet's content.
fn part(header: &[Byte], offset: usize, length: usize) -> Vec<Byte> {
    (offset..offset + length).map(|at| header.get(at).copied().unwrap_or(CONTENT)).collect()
}
