//! Simulates the kernel's side of TUN and TAP devices: builds packets as the kernel delivers them, and validates and segments
//! written packets.

use std::net::IpAddr;

use tartan_model::Mac;

/// Length of an Ethernet header.
const ETHERNET: usize = 14;

const TCP: u8 = 6;
const UDP: u8 = 17;

/// A single packet, or a GSO super-packet that combines several packets of one flow.
#[derive(Debug, Clone)]
pub(crate) struct GsoPacket {
    pub(crate) from: IpAddr,
    pub(crate) to: IpAddr,
    pub(crate) is_tcp: bool,
    /// The payload of all segments together.
    pub(crate) payload: Vec<u8>,
    /// Payload bytes in each segment except the last, or `None` for a single packet.
    pub(crate) segment: Option<usize>,
    /// True if the checksum is not computed yet. Always true if there are segments.
    pub(crate) has_partial_checksum: bool,
    /// The TCP flags.
    pub(crate) flags: u8,
    pub(crate) ecn: u8,
    /// The IPv4 identification and the TCP sequence number.
    pub(crate) number: u32,
}

/// Returns a UDP datagram with this payload, whose checksum is not computed yet.
pub(crate) fn datagram(from: &str, to: &str, payload: &[u8]) -> GsoPacket {
    GsoPacket {
        from: from.parse().unwrap(),
        to: to.parse().unwrap(),
        is_tcp: false,
        payload: payload.to_vec(),
        segment: None,
        has_partial_checksum: true,
        flags: 0x10,
        ecn: 0,
        number: 0,
    }
}

impl GsoPacket {
    /// Returns the bytes that a read from the TUN device would return for this packet.
    pub(crate) fn read(&self) -> Vec<u8> {
        let transport = if self.is_tcp { self.tcp() } else { self.udp() };
        let length = transport.len() + self.payload.len();
        let mut packet = match (self.from, self.to) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                let total = (20 + length).min(0xffff) as u16;
                let mut header = vec![0x45, self.ecn, 0, 0, 0, 0, 0x40, 0, 64, self.protocol(), 0, 0];
                header[2..4].copy_from_slice(&total.to_be_bytes());
                header[4..6].copy_from_slice(&(self.number as u16).to_be_bytes());
                header.extend(from.octets());
                header.extend(to.octets());
                let sum = !sum(&[&header]);
                header[10..12].copy_from_slice(&sum.to_be_bytes());
                header
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                let mut header = vec![0x60, self.ecn << 4, 0, 0, 0, 0, self.protocol(), 64];
                header[4..6].copy_from_slice(&(length.min(0xffff) as u16).to_be_bytes());
                header.extend(from.octets());
                header.extend(to.octets());
                header
            }
            _ => panic!("both addresses must be of the same family"),
        };
        let start = packet.len();
        packet.extend(&transport);
        packet.extend(&self.payload);
        let at = start + if self.is_tcp { 16 } else { 6 };
        let pseudo = sum(&[&pseudo_header(&packet, start)]);
        packet[at..at + 2].copy_from_slice(&pseudo.to_be_bytes());
        if !self.has_partial_checksum {
            let sum = !sum(&[&packet[start..]]);
            packet[at..at + 2].copy_from_slice(&sum.to_be_bytes());
        }
        let kind = match (self.segment, self.is_tcp, self.from.is_ipv4()) {
            (None, ..) => 0,
            (Some(_), true, true) => 1,
            (Some(_), true, false) => 4,
            (Some(_), false, _) => 5,
        };
        let mut head = vec![u8::from(self.has_partial_checksum), kind];
        for number in [start + transport.len(), self.segment.unwrap_or(0), start, at - start] {
            head.extend((number as u16).to_ne_bytes());
        }
        [head, packet].concat()
    }

    fn protocol(&self) -> u8 {
        if self.is_tcp { TCP } else { UDP }
    }

    fn tcp(&self) -> Vec<u8> {
        let mut header = vec![0x1f, 0x90, 0xc0, 0x01];
        header.extend(self.number.to_be_bytes());
        header.extend([0, 0, 0, 9, 0x80, self.flags, 1, 0, 0, 0, 0, 0]);
        // A timestamp option, which most real segments have.
        header.extend([1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2]);
        header
    }

    fn udp(&self) -> Vec<u8> {
        let length = (8 + self.payload.len()).min(0xffff) as u16;
        let [high, low] = length.to_be_bytes();
        vec![0x1f, 0x90, 0xc0, 0x01, high, low, 0, 0]
    }
}

/// Converts a packet from a TUN device into a frame from a TAP device, with the destination MAC address `to`.
pub(crate) fn framed(packet: &[u8], to: Mac) -> Vec<u8> {
    let (head, packet) = packet.split_at(10);
    let kind = if packet[0] >> 4 == 4 { [0x08, 0x00] } else { [0x86, 0xdd] };
    [&shifted(head, ETHERNET as u16)[..], &to.bytes(), &[2, 0, 0, 0, 0, 9], &kind, packet].concat()
}

/// Converts a frame that was written to a TAP device into the equivalent packet for a TUN device.
pub(crate) fn unframed(frame: &[u8]) -> Vec<u8> {
    let (head, frame) = frame.split_at(10);
    let by = if head[0] == 0 { 0 } else { (ETHERNET as u16).wrapping_neg() };
    [&shifted(head, by)[..], &frame[ETHERNET..]].concat()
}

/// Returns a `virtio_net_hdr` with `by` added to its header length and its checksum start.
fn shifted(head: &[u8], by: u16) -> Vec<u8> {
    let mut head = head.to_vec();
    for at in [2, 6] {
        let place = u16::from_ne_bytes([head[at], head[at + 1]]).wrapping_add(by);
        head[at..at + 2].copy_from_slice(&place.to_ne_bytes());
    }
    head
}

/// Segments data that was written to the device into the packets that the kernel would send. Panics if the kernel would reject
/// it.
pub(crate) fn expand(written: &[u8]) -> Vec<Vec<u8>> {
    let (head, packet) = written.split_at(10);
    let number = |at: usize| usize::from(u16::from_ne_bytes([head[at], head[at + 1]]));
    let [headers, size, start, offset] = [2, 4, 6, 8].map(number);
    if head[0] == 0 {
        assert_eq!(head[1], 0, "a GSO packet must have a partial checksum");
        check_lengths(packet);
        return vec![packet.to_vec()];
    }
    check_lengths(packet);
    let is_tcp = packet[if packet[0] >> 4 == 4 { 9 } else { 6 }] == TCP;
    let payload = start + if is_tcp { usize::from(packet[start + 12] >> 4) * 4 } else { 8 };
    assert_eq!((headers, offset), (payload, if is_tcp { 16 } else { 6 }));
    let size = if head[1] == 0 { (packet.len() - payload).max(1) } else { size };
    let parts: Vec<&[u8]> = packet[payload..].chunks(size).collect();
    let parts = if parts.is_empty() { vec![&[][..]] } else { parts };
    let last = parts.len() - 1;
    let segment = |(number, part): (usize, &&[u8])| {
        let mut segment = [&packet[..payload], part].concat();
        if is_tcp {
            let sequence = u32::from_be_bytes(segment[start + 4..][..4].try_into().unwrap());
            let sequence = sequence.wrapping_add((number * size) as u32);
            segment[start + 4..][..4].copy_from_slice(&sequence.to_be_bytes());
            // Only the first segment keeps CWR, and only the last keeps PSH and FIN.
            segment[start + 13] &= if number > 0 { 0x7f } else { 0xff };
            segment[start + 13] &= if number < last { 0xf6 } else { 0xff };
        }
        close(&mut segment, start, offset, number);
        segment
    };
    parts.iter().enumerate().map(segment).collect()
}

/// Sets the length fields, the IPv4 identification and all checksums.
fn close(packet: &mut [u8], start: usize, offset: usize, number: usize) {
    let length = packet.len();
    if offset == 6 {
        packet[start + 4..][..2].copy_from_slice(&((length - start) as u16).to_be_bytes());
    }
    if packet[0] >> 4 == 4 {
        let id = u16::from_be_bytes([packet[4], packet[5]]).wrapping_add(number as u16);
        packet[2..4].copy_from_slice(&(length as u16).to_be_bytes());
        packet[4..6].copy_from_slice(&id.to_be_bytes());
        packet[10..12].fill(0);
        let sum = !sum(&[&packet[..start]]);
        packet[10..12].copy_from_slice(&sum.to_be_bytes());
    } else {
        packet[4..6].copy_from_slice(&((length - 40) as u16).to_be_bytes());
    }
    packet[start + offset..][..2].fill(0);
    let sum = match !sum(&[&pseudo_header(packet, start), &packet[start..]]) {
        0 => 0xffff,
        sum => sum,
    };
    packet[start + offset..][..2].copy_from_slice(&sum.to_be_bytes());
}

/// Panics if the IP length field or the IPv4 header checksum is wrong. The kernel would drop such a packet.
fn check_lengths(packet: &[u8]) {
    let word = |at: usize| usize::from(u16::from_be_bytes([packet[at], packet[at + 1]]));
    if packet[0] >> 4 == 4 {
        assert_eq!(word(2), packet.len());
        assert_eq!(sum(&[&packet[..usize::from(packet[0] & 0xf) * 4]]), 0xffff);
    } else {
        assert_eq!(word(4) + 40, packet.len());
    }
}

/// Returns the pseudo-header that the transport checksum covers (RFC 9293, section 3.1; RFC 8200, section 8.1).
fn pseudo_header(packet: &[u8], start: usize) -> Vec<u8> {
    let (addresses, protocol) = if packet[0] >> 4 == 4 { (12..20, packet[9]) } else { (8..40, packet[6]) };
    let length = (packet.len() - start) as u32;
    [&packet[addresses], &length.to_be_bytes(), &[0, 0, 0, protocol]].concat()
}

/// Returns the ones' complement sum of 16-bit words (RFC 1071). All parts except the last must have an even length.
fn sum(parts: &[&[u8]]) -> u16 {
    let words = parts.iter().flat_map(|part| part.chunks(2));
    let sum = words.map(|word| u64::from(word[0]) << 8 | u64::from(*word.get(1).unwrap_or(&0))).sum::<u64>();
    let mut sum = sum;
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}
