//! The tunnel frame header. It precedes each packet on the wire, and a relayed datagram has a second one in front.
//!
//! | bytes | content |
//! |---|---|
//! | 1 | a set bit, 3 bits of version, 4 bits of kind |
//! | 1 | a flag for a partial checksum, a flag for continuing the previous frame, 2 bits of cipher, 4 bits of hop limit |
//! | 1 | the receiver's queue |
//! | 3 | the network: always 0, because networks do not share addresses and at most one carries Ethernet frames |
//! | 4 | the source node |
//! | 4 | the destination node; in an encrypted frame, the SPI (key ID) that the receiver chose |
//! | 8 | the sender's queue, and a 56-bit counter |
//!
//! Together with the IP and UDP headers, the overhead equals that of VXLAN, so pods get the same MTU with both.

use tartan_handshake::FIRST_BYTE;
use tartan_model::Cipher;

/// Length of the frame header, in bytes.
pub(crate) const HEADER: usize = 22;
/// Length of the authentication tag that follows an encrypted packet, in bytes.
pub(crate) const TAG: usize = 16;

/// A bit that is set in the first byte of every frame. The highest version cannot be used, because the frame would look like a
/// handshake.
const MARK: u8 = 0x80;
const VERSION: u8 = 1;
const PARTIAL_CHECKSUM: u8 = 0x80;
const CONTINUES: u8 = 0x40;
const HOP_LIMIT: u8 = 0x0f;
const NETWORK: [u8; 3] = [0; 3];

/// The type of a frame's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An IP packet.
    Ip,
    /// A fragment of an IP packet.
    Fragment,
    /// A path probe, or the reply to one.
    Probe,
    /// An Ethernet frame.
    Ethernet,
    /// A fragment of an Ethernet frame.
    EthernetFragment,
    /// A relayed datagram, which this node either forwards or receives through a relay.
    Relay,
}

/// The header fields that describe a frame's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Label {
    pub(crate) kind: Kind,
    /// The receiver's queue number.
    pub(crate) queue: u8,
    /// True if the packet's transport checksum has not been computed yet (checksum offload).
    pub(crate) has_partial_checksum: bool,
    /// True if the packet is a segment of the same GSO super-packet as the previous frame's packet.
    pub(crate) continues: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) label: Label,
    /// The cipher, or `None` for an unencrypted frame.
    pub(crate) cipher: Option<Cipher>,
    /// The remaining hop limit, at most 15. Only [`Kind::Relay`] frames travel more than one hop.
    pub(crate) hops: u8,
    pub(crate) source: u32,
    pub(crate) destination: u32,
    pub(crate) counter: u64,
}

impl Kind {
    /// All kinds, indexed by their number on the wire.
    const ALL: [Kind; 6] =
        [Kind::Ip, Kind::Fragment, Kind::Probe, Kind::Ethernet, Kind::EthernetFragment, Kind::Relay];
}

impl Header {
    pub(crate) fn encode(&self) -> [u8; HEADER] {
        let Label { kind, queue, has_partial_checksum, continues } = self.label;
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let mut bytes = [0; HEADER];
        bytes[0] = MARK | (VERSION << 4) | kind as u8;
        bytes[1] = flag(has_partial_checksum, PARTIAL_CHECKSUM) | flag(continues, CONTINUES);
        bytes[1] |= (cipher_number(self.cipher) << 4) | (self.hops & HOP_LIMIT);
        bytes[2] = queue;
        bytes[3..6].copy_from_slice(&NETWORK);
        bytes[6..10].copy_from_slice(&self.source.to_be_bytes());
        bytes[10..14].copy_from_slice(&self.destination.to_be_bytes());
        bytes[14..22].copy_from_slice(&self.counter.to_be_bytes());
        bytes
    }

    /// Parses a header. Returns `None` if it is too short, has no hops left, or has an unknown version, kind or network.
    pub(crate) fn decode(frame: &[u8]) -> Option<Header> {
        let [first, second, queue, n0, n1, n2, rest @ ..] = frame.first_chunk::<HEADER>()?;
        let [s0, s1, s2, s3, d0, d1, d2, d3, counter @ ..] = rest;
        let is_known = first & 0xf0 == MARK | (VERSION << 4) && [*n0, *n1, *n2] == NETWORK;
        let label = Label {
            kind: *Kind::ALL.get(usize::from(first & 0xf)).filter(|_| is_known && second & HOP_LIMIT > 0)?,
            queue: *queue,
            has_partial_checksum: second & PARTIAL_CHECKSUM != 0,
            continues: second & CONTINUES != 0,
        };
        Some(Header {
            label,
            cipher: cipher_of((second >> 4) & 3),
            hops: second & HOP_LIMIT,
            source: u32::from_be_bytes([*s0, *s1, *s2, *s3]),
            destination: u32::from_be_bytes([*d0, *d1, *d2, *d3]),
            counter: u64::from_be_bytes(*counter),
        })
    }

    /// Returns the sender's queue number.
    pub(crate) fn source_queue(&self) -> u8 {
        queue_of(self.counter)
    }
}

/// Returns true if the datagram is a handshake message.
pub(crate) fn is_handshake(datagram: &[u8]) -> bool {
    datagram.first() == Some(&FIRST_BYTE)
}

/// Returns true if the datagram starts with a relay header.
pub(crate) fn is_relayed(datagram: &[u8]) -> bool {
    datagram.first() == Some(&(MARK | (VERSION << 4) | Kind::Relay as u8))
}

/// Returns the queue number, which is the highest byte of a counter.
pub(crate) fn queue_of(counter: u64) -> u8 {
    counter.to_be_bytes()[0]
}

fn cipher_number(cipher: Option<Cipher>) -> u8 {
    match cipher {
        None => 0,
        Some(Cipher::Aes256Gcm) => 1,
        Some(Cipher::ChaCha20Poly1305) => 2,
        Some(Cipher::Secretbox) => 3,
    }
}

fn cipher_of(number: u8) -> Option<Cipher> {
    Cipher::ALL.into_iter().find(|cipher| cipher_number(Some(*cipher)) == number)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]
mod tests {
    use tartan_model::Family;

    use super::*;

    fn headers() -> impl Iterator<Item = Header> {
        let ciphers = [None].into_iter().chain(Cipher::ALL.map(Some));
        let labels = Kind::ALL.into_iter().flat_map(|kind| {
            [(false, false), (true, false), (true, true)].map(|(has_partial_checksum, continues)| Label {
                kind,
                queue: 3,
                has_partial_checksum,
                continues,
            })
        });
        let all: Vec<_> = labels.collect();
        ciphers.flat_map(move |cipher| {
            let (source, destination, counter) = (0x0102_0304, 0xfffe_fdfc, 0x05aa_0000_0000_0001);
            let header = move |label| Header { label, cipher, hops: 3, source, destination, counter };
            all.clone().into_iter().map(header)
        })
    }

    #[test]
    fn headers_are_read_as_written() {
        for header in headers() {
            let bytes = header.encode();
            assert_eq!(Header::decode(&bytes), Some(header));
            assert!(!is_handshake(&bytes));
            assert_eq!(header.source_queue(), 5);
        }
    }

    #[test]
    fn unsupported_headers_are_rejected() {
        let good = headers().next().unwrap().encode();
        assert_eq!(Header::decode(&good[..HEADER - 1]), None);
        // An unknown version, an unknown kind, a hop limit of 0, and an unknown network.
        for (at, value) in [(0, 0xa0), (0, 0x96), (1, 0x00), (5, 0x01)] {
            let mut bytes = good;
            bytes[at] = value;
            assert_eq!(Header::decode(&bytes), None, "{at}: {value:#x}");
        }
    }

    #[test]
    fn frame_overhead_matches_the_pod_mtu_calculation() {
        for (family, outer) in [(Family::Ipv4, 28), (Family::Ipv6, 48)] {
            let plain = u32::try_from(HEADER).unwrap() + outer;
            assert_eq!(plain, family.vxlan_overhead());
            assert_eq!(plain, family.sleeve_overhead(false));
            assert_eq!(plain + u32::try_from(TAG).unwrap(), family.sleeve_overhead(true));
        }
    }
}
