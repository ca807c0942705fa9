//! The offload header of TUN and TAP devices, which describes pending checksum and segmentation work: `struct virtio_net_hdr`
//! (include/uapi/linux/virtio_net.h), in native byte order.

use crate::ip::Transport;

/// Length of the header that precedes each packet on a TUN device with `IFF_VNET_HDR`.
pub(crate) const LENGTH: usize = 10;

const NEEDS_CHECKSUM: u8 = 1;
const TCP_IPV4: u8 = 1;
const TCP_IPV6: u8 = 4;
const UDP: u8 = 5;
/// A flag in the GSO type field, set if the first segment has the TCP flag CWR.
const ECN: u8 = 0x80;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Offload {
    /// If the checksum is not computed yet: the offset at which checksumming starts, and the checksum field's offset from
    /// there.
    pub(crate) checksum: Option<(usize, usize)>,
    /// For a GSO super-packet: its transport protocol and the payload bytes per segment. The last segment may be shorter.
    pub(crate) segments: Option<(Transport, usize)>,
    /// The total length of the packet's headers, which the kernel keeps in contiguous memory.
    pub(crate) headers: usize,
}

impl Offload {
    /// Parses the header, and returns it with the packet. Returns `None` if it is truncated or uses an offload that was not
    /// enabled.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Offload, &[u8])> {
        // Ignore the header length field, because it is wrong for forwarded packets.
        let ([flags, kind, _, _, s0, s1, c0, c1, o0, o1], packet) = bytes.split_first_chunk::<LENGTH>()?;
        let [size, start, offset] =
            [[*s0, *s1], [*c0, *c1], [*o0, *o1]].map(|pair| usize::from(u16::from_ne_bytes(pair)));
        let transport = match kind & !ECN {
            0 => None,
            TCP_IPV4 | TCP_IPV6 => Some(Transport::Tcp),
            UDP => Some(Transport::Udp),
            _ => return None,
        };
        let checksum = (flags & NEEDS_CHECKSUM != 0).then_some((start, offset));
        let segments = transport.map(|transport| (transport, size));
        (transport.is_none() || size > 0).then_some((Offload { checksum, segments, headers: 0 }, packet))
    }

    pub(crate) fn encode(&self, is_ipv4: bool) -> [u8; LENGTH] {
        let kind = match self.segments {
            None => 0,
            Some((Transport::Tcp, _)) if is_ipv4 => TCP_IPV4,
            Some((Transport::Tcp, _)) => TCP_IPV6,
            Some((Transport::Udp, _)) => UDP,
        };
        let size = self.segments.map_or(0, |(_, size)| size);
        let (start, offset) = self.checksum.unwrap_or_default();
        let mut bytes = [0; LENGTH];
        bytes[0] = if self.checksum.is_some() { NEEDS_CHECKSUM } else { 0 };
        bytes[1] = kind;
        let numbers = [self.headers, size, start, offset].map(|number| (number as u16).to_ne_bytes());
        bytes[2..].copy_from_slice(numbers.as_flattened());
        bytes
    }
}
