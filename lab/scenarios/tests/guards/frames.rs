//! Builds frames with forged headers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use etherparse::{IpNumber, Ipv4Header, PacketBuilder, PacketBuilderStep};

/// A MAC address.
pub(crate) type MacBytes = [u8; 6];

pub(crate) const BROADCAST_MAC: MacBytes = [0xff; 6];
/// The all-nodes multicast address and its MAC address (RFC 2464, section 7).
pub(crate) const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
pub(crate) const ALL_NODES_MAC: MacBytes = [0x33, 0x33, 0, 0, 0, 1];

/// The addresses in the Ethernet and IP headers of a frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Headers {
    pub(crate) from: MacBytes,
    pub(crate) to: MacBytes,
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
}

impl Headers {
    fn ip(&self) -> PacketBuilderStep<etherparse::IpHeaders> {
        let ethernet = PacketBuilder::ethernet2(self.from, self.to);
        match (self.source, self.destination) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                ethernet.ipv4(source.octets(), destination.octets(), 64)
            }
            (IpAddr::V6(source), IpAddr::V6(destination)) => {
                // Neighbor discovery accepts only hop limit 255 (RFC 4861, section 7.1).
                ethernet.ipv6(source.octets(), destination.octets(), 255)
            }
            ends => panic!("{ends:?} have different address families"),
        }
    }

    /// Builds a frame with a UDP datagram.
    pub(crate) fn udp(&self, from: u16, to: u16, payload: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        self.ip().udp(from, to).write(&mut frame, payload).expect("memory");
        frame
    }

    /// Builds a frame with a TCP SYN.
    pub(crate) fn tcp(&self, from: u16, to: u16, payload: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        self.ip().tcp(from, to, 1, 1000).syn().write(&mut frame, payload).expect("memory");
        frame
    }

    /// Builds a frame with an ICMP or ICMPv6 message of type `kind`.
    pub(crate) fn icmp(&self, kind: u8, head: [u8; 4], payload: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        let ip = self.ip();
        match self.source {
            IpAddr::V4(_) => ip.icmpv4_raw(kind, 0, head).write(&mut frame, payload),
            IpAddr::V6(_) => ip.icmpv6_raw(kind, 0, head).write(&mut frame, payload),
        }
        .expect("memory");
        frame
    }

    /// Builds a UDP frame with VLAN ID 0, which many receivers treat as untagged (IEEE 802.1Q, priority tag).
    pub(crate) fn tagged_udp(&self, payload: &[u8]) -> Vec<u8> {
        let plain = self.udp(1000, 2000, payload);
        let (addresses, rest) = plain.split_at(12);
        [addresses, &[0x81, 0, 0, 0], rest].concat()
    }

    /// Builds a packet of an IP protocol without ports, so that only its addresses can show that it is forged.
    pub(crate) fn bare(&self, payload: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        self.ip().write(&mut frame, IpNumber::EXPERIMENTAL_AND_TESTING_0, payload).expect("memory");
        frame
    }
}

/// Splits an IPv6 packet into two fragments (RFC 8200, section 4.5). The first has `bytes` bytes of payload.
pub(crate) fn in_fragments(frame: &[u8], bytes: u16) -> [Vec<u8>; 2] {
    let (head, packet) = frame.split_at(14 + 40);
    let (first, rest) = packet.split_at(bytes.into());
    let fragment = |offset: u16, more: u16, part: &[u8]| {
        let mut head = head.to_vec();
        let length = u16::try_from(8 + part.len()).expect("a small packet");
        head[18..20].copy_from_slice(&length.to_be_bytes());
        let next = std::mem::replace(&mut head[20], 44);
        [&head, &[next, 0][..], &(offset | more).to_be_bytes(), &[0, 0, 0, 1], part].concat()
    };
    [fragment(0, 1, first), fragment(bytes, 0, rest)]
}

/// Adds no-operation options to an IPv4 packet (RFC 791, section 3.1), or a destination options header to an IPv6 packet
/// (RFC 8200, section 4.6).
pub(crate) fn behind_options(frame: &[u8]) -> Vec<u8> {
    if let Ok((mut ip, packet)) = Ipv4Header::from_slice(&frame[14..]) {
        ip.options = [1, 1, 1, 0].into();
        ip.total_len += 4;
        ip.header_checksum = ip.calc_header_checksum();
        return [&frame[..14], &ip.to_bytes()[..], packet].concat();
    }
    let (head, packet) = frame.split_at(14 + 40);
    let mut head = head.to_vec();
    let length = u16::try_from(8 + packet.len()).expect("a small packet");
    head[18..20].copy_from_slice(&length.to_be_bytes());
    let next = std::mem::replace(&mut head[20], 60);
    [&head, &[next, 0, 1, 4, 0, 0, 0, 0][..], packet].concat()
}

/// Builds an ARP request (RFC 826) for `asks` with the sender address `claims`, followed by a payload.
pub(crate) fn arp(from: MacBytes, claims: Ipv4Addr, asks: Ipv4Addr, payload: &[u8]) -> Vec<u8> {
    let head = [&BROADCAST_MAC[..], &from, &[0x08, 0x06], &[0, 1, 8, 0, 6, 4, 0, 1]].concat();
    [&head[..], &from, &claims.octets(), &[0; 6], &asks.octets(), payload].concat()
}

/// Builds a frame with the EtherType for local experiments (IEEE 802).
pub(crate) fn unknown(from: MacBytes, to: MacBytes, payload: &[u8]) -> Vec<u8> {
    [&to[..], &from, &[0x88, 0xb5], payload].concat()
}

/// Builds the UDP payload of a VXLAN packet with VNI 1 (RFC 7348, section 5).
pub(crate) fn vxlan(inner: &[u8]) -> Vec<u8> {
    [&[0x08, 0, 0, 0, 0, 0, 1, 0][..], inner].concat()
}
