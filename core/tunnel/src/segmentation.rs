//! Segments packets from the TUN and TAP devices so that they fit into tunnel frames.

use std::borrow::Cow;
use std::net::IpAddr;

use tartan_model::Mac;
use tartan_probe::{EchoKind, echo_in_packet};

use crate::frame::Kind;
use crate::ip::{self, CWR, ETHERNET, Headers, PSH_FIN, TCP_FLAGS, Transport};
use crate::offload::Offload;

/// A packet from the TUN device, or an Ethernet frame from the TAP device. It may be a GSO super-packet, which combines many
/// packets of one flow.
#[derive(Debug)]
pub(crate) struct Outgoing<'a> {
    packet: Cow<'a, [u8]>,
    /// Offset of the IP header: the length of the Ethernet header, or 0 without one.
    link: usize,
    /// The IP headers, or `None` for an Ethernet frame that does not carry IP.
    headers: Option<Headers>,
    /// Payload bytes per segment, if this is a GSO super-packet.
    segment: Option<usize>,
    pub(crate) has_partial_checksum: bool,
}

/// A packet viewed as a series of segments that share its headers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Segments<'a> {
    packet: &'a [u8],
    /// Length of the headers that each segment starts with, or 0 if the packet is not segmented.
    head: usize,
    /// Payload bytes in each segment except the last.
    size: usize,
    /// Offset of the IP header.
    ip: usize,
    /// Offset of the TCP header, if the packet is TCP and is segmented.
    tcp: Option<usize>,
}

impl<'a> Outgoing<'a> {
    /// Parses a packet from the TUN device. Returns `None` if it has no valid IP header, or uses a segmentation offload that
    /// the device did not enable.
    pub(crate) fn read(bytes: &'a [u8]) -> Option<Outgoing<'a>> {
        let (offload, packet) = Offload::decode(bytes)?;
        Outgoing::new(offload, packet, 0, Some(Headers::parse(packet)?))
    }

    /// Parses an Ethernet frame from the TAP device. The frame need not carry IP.
    pub(crate) fn read_frame(bytes: &'a [u8]) -> Option<Outgoing<'a>> {
        let (offload, frame) = Offload::decode(bytes).filter(|(_, frame)| frame.len() >= ETHERNET)?;
        let headers = Headers::parse_frame(frame);
        // Strip the padding that follows the IP packet in short Ethernet frames.
        let length = headers.filter(|_| offload.segments.is_none()).map(|headers| ETHERNET + headers.length);
        let frame = length.and_then(|length| frame.get(..length)).unwrap_or(frame);
        Outgoing::new(offload, frame, ETHERNET, headers)
    }

    fn new(
        offload: Offload,
        packet: &'a [u8],
        link: usize,
        headers: Option<Headers>,
    ) -> Option<Outgoing<'a>> {
        let transport = headers.and_then(|headers| Some((headers.transport?, link + headers.start)));
        let usual = transport.map(|(transport, start)| (start, transport.checksum()));
        let segment = match (offload.segments, transport) {
            (Some((cut, size)), Some((transport, _))) if cut == transport => Some(size),
            (Some(_), _) => return None,
            (None, _) => None,
        };
        let has_partial_checksum =
            segment.is_some() || offload.checksum.is_some() && offload.checksum == usual;
        let mut packet = Cow::Borrowed(packet);
        if let Some((start, offset)) = offload.checksum.filter(|_| !has_partial_checksum) {
            // Compute the checksum here, because the receiver could not locate it. This happens with a tunnel inside a pod, or
            // with unusual headers.
            ip::complete_checksum(packet.to_mut(), start, offset);
        }
        Some(Outgoing { packet, link, headers, segment, has_partial_checksum })
    }

    /// Returns the destination address, if this is an IP packet.
    pub(crate) fn destination(&self) -> Option<IpAddr> {
        self.headers.map(|headers| headers.destination)
    }

    pub(crate) fn source(&self) -> Option<IpAddr> {
        self.headers.map(|headers| headers.source)
    }

    /// If the packet is one of the agents' health probes, returns whether it is a request or a reply.
    pub(crate) fn echo(&self) -> Option<EchoKind> {
        Some(echo_in_packet(self.packet.get(self.link..)?)?.kind)
    }

    /// Returns true for the Ethernet frames that a network carries even when all pods are idle: ARP, IGMP, NDP and MLD.
    pub(crate) fn is_link_control(&self) -> bool {
        let byte = |offset: usize| self.packet.get(ETHERNET + offset).copied();
        match self.packet.get(12..ETHERNET).filter(|_| self.link == ETHERNET) {
            Some([0x08, 0x06]) => true,
            // Byte 9 of the header is the protocol.
            Some([0x08, 0x00]) => byte(9) == Some(2),
            // NDP has the ICMPv6 types 133 to 137. MLD follows an 8-byte hop-by-hop header (RFC 3810, section 5).
            Some([0x86, 0xdd]) => matches!(
                (byte(6), byte(40), byte(48)),
                (Some(58), Some(133..=137), _) | (Some(0), Some(58), Some(130..=132 | 143))
            ),
            _ => false,
        }
    }

    /// Returns the destination MAC address of an Ethernet frame.
    pub(crate) fn mac(&self) -> Option<Mac> {
        self.packet.first_chunk().map(|bytes| Mac::from_bytes(*bytes))
    }

    /// Returns the kinds of tunnel frame that carry this packet: first unfragmented, then fragmented.
    pub(crate) fn kinds(&self) -> [Kind; 2] {
        if self.link > 0 { [Kind::Ethernet, Kind::EthernetFragment] } else { [Kind::Ip, Kind::Fragment] }
    }

    pub(crate) fn ecn(&self) -> u8 {
        let packet = self.headers.and_then(|_| self.packet.get(self.link..));
        packet.map_or(0, ip::ecn)
    }

    /// Splits the packet into segments. TCP segments are resized to fit `room` bytes, because their boundaries do not matter.
    /// Other segments may be larger. Returns `None` if the headers are truncated.
    pub(crate) fn segments(&self, room: usize) -> Option<Segments<'_>> {
        let (packet, link) = (&self.packet[..], self.link);
        let tcp = self.headers.filter(|headers| headers.transport == Some(Transport::Tcp));
        let tcp = tcp.map(|headers| link + headers.start);
        let is_too_long = tcp.is_some() && self.has_partial_checksum && packet.len() > room;
        let Some(headers) = self.headers.filter(|_| self.segment.is_some() || is_too_long) else {
            return Some(Segments { packet, head: 0, size: packet.len(), ip: link, tcp: None });
        };
        let head = link + headers.payload(packet.get(link..)?)?;
        let size = self.segment.unwrap_or(packet.len());
        let size = if tcp.is_some() { size.min(room.saturating_sub(head)) } else { size };
        (size > 0 && head < packet.len()).then_some(Segments { packet, head, size, ip: link, tcp })
    }
}

impl Segments<'_> {
    /// Returns the length of segment `number` (counted from 0), or `None` past the last segment.
    pub(crate) fn length(&self, number: usize) -> Option<usize> {
        Some(self.head + self.payload(number)?.len())
    }

    /// Writes segment `number` to `place`, which must have exactly its length. The receiver fills in length fields and
    /// checksums.
    pub(crate) fn write(&self, number: usize, place: &mut [u8]) {
        if self.length(number) != Some(place.len()) {
            return;
        }
        let (head, payload) = place.split_at_mut(self.head);
        head.copy_from_slice(self.packet.get(..self.head).unwrap_or_default());
        payload.copy_from_slice(self.payload(number).unwrap_or_default());
        if self.head > 0 {
            self.adjust_headers(number, head);
        }
    }

    fn payload(&self, number: usize) -> Option<&[u8]> {
        let rest = self.packet.get(self.head + number * self.size..).filter(|rest| !rest.is_empty())?;
        Some(rest.get(..self.size).unwrap_or(rest))
    }

    /// Adjusts the IPv4 ID, TCP sequence number and TCP flags for segment `number`, as the kernel does (net/ipv4/tcp_offload.c,
    /// `tcp_gso_segment`).
    fn adjust_headers(&self, number: usize, head: &mut [u8]) {
        if let Some([first, _, _, _, high, low, ..]) = head.get_mut(self.ip..)
            && *first >> 4 == 4
        {
            let id = u16::from_be_bytes([*high, *low]).wrapping_add(number as u16);
            [*high, *low] = id.to_be_bytes();
        }
        let Some(tcp) = self.tcp.and_then(|start| head.get_mut(start..)) else { return };
        if let Some(sequence) = tcp.get_mut(4..).and_then(|rest| rest.first_chunk_mut()) {
            let offset = (number * self.size) as u32;
            *sequence = u32::from_be_bytes(*sequence).wrapping_add(offset).to_be_bytes();
        }
        if let Some(flags) = tcp.get_mut(TCP_FLAGS) {
            *flags &= if number > 0 { !CWR } else { u8::MAX };
            *flags &= if self.payload(number + 1).is_some() { !PSH_FIN } else { u8::MAX };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a frame of this type, with these bytes set in its packet, counts as link control.
    fn is_link_control(ether_type: u16, bytes: &[(usize, u8)]) -> bool {
        let mut frame = vec![0; ETHERNET + 64];
        frame[12..ETHERNET].copy_from_slice(&ether_type.to_be_bytes());
        bytes.iter().for_each(|(offset, value)| frame[ETHERNET + offset] = *value);
        let with_offload = [&[0; crate::offload::LENGTH], frame.as_slice()].concat();
        Outgoing::read_frame(&with_offload).unwrap().is_link_control()
    }

    #[test]
    fn only_arp_igmp_ndp_and_mld_are_link_control() {
        assert!(is_link_control(0x0806, &[]) && is_link_control(0x0800, &[(9, 2)]));
        assert!(
            is_link_control(0x86dd, &[(6, 58), (40, 135)]) && is_link_control(0x86dd, &[(40, 58), (48, 143)])
        );
        assert!(!is_link_control(0x0800, &[(9, 6)]) && !is_link_control(0x86dd, &[(6, 58), (40, 128)]));
        assert!(!is_link_control(0x86dd, &[(6, 17), (40, 135)]));
    }
}
