//! Coalesces received segments back into the GSO super-packet that they were split from, without copying them.

use std::iter;
use std::ops::Range;

use crate::DropReason;
use crate::ip::{self, CWR, ETHERNET, Headers, PSH_FIN, TCP_FLAGS, Transport};
use crate::offload::{self, Offload};

/// Maximum length of an IP packet.
const MAX_PACKET: usize = 65_535;

/// A packet for the TUN device, or an Ethernet frame for the TAP device, to be written with one writev(2) call.
#[derive(Debug, Clone, Copy)]
pub struct Packet<'a> {
    offload: [u8; offload::LENGTH],
    is_frame: bool,
    bytes: &'a [u8],
    parts: &'a [Range<usize>],
}

impl Packet<'_> {
    /// Returns true if this is an Ethernet frame for the TAP device.
    pub fn is_frame(&self) -> bool {
        self.is_frame
    }

    /// Returns the slices to write: the kernel's `virtio_net_hdr`, then the parts of the packet.
    pub fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let parts = self.parts.iter().filter_map(|part| self.bytes.get(part.clone()));
        iter::once(&self.offload[..]).chain(parts)
    }
}

/// A callback that writes a packet to the TUN device, or an Ethernet frame to the TAP device.
pub type Device<'a> = dyn FnMut(&Packet<'_>) + 'a;

/// Metadata of a packet that was received in a tunnel frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Incoming {
    /// The index of the sending peer.
    pub(crate) peer: usize,
    pub(crate) counter: u64,
    /// True if the packet is an Ethernet frame.
    pub(crate) is_frame: bool,
    pub(crate) has_partial_checksum: bool,
    pub(crate) continues: bool,
    /// True if the outer IP header had the ECN mark Congestion Experienced.
    pub(crate) is_congested: bool,
}

/// Coalesces consecutive segments that are in the same receive buffer.
#[derive(Debug)]
pub(crate) struct Joiner {
    joins_udp: bool,
    run: Option<Run>,
    /// Ranges in the buffer: the whole first packet, then the payload of each following segment.
    parts: Vec<Range<usize>>,
}

#[derive(Debug)]
struct Run {
    /// Metadata of the last packet that was added.
    last: Incoming,
    /// The first packet's header layout, or `None` if its checksum is already complete.
    open: Option<PartialChecksum>,
    /// Payload bytes per segment.
    size: usize,
    /// The length of the coalesced packet.
    length: usize,
    can_grow: bool,
}

/// The header layout of a packet whose transport checksum has not been computed yet.
#[derive(Debug, Clone, Copy)]
struct PartialChecksum {
    transport: Transport,
    headers: Headers,
    /// Offset of the transport header. `payload` is the offset of the transport payload.
    start: usize,
    payload: usize,
}

impl Joiner {
    pub(crate) fn new(joins_udp: bool) -> Joiner {
        Joiner { joins_udp, run: None, parts: Vec::new() }
    }

    /// Adds the packet in `bytes[place]`. If it does not continue the pending super-packet, that one is written to `device`
    /// first.
    pub(crate) fn add(
        &mut self,
        bytes: &mut [u8],
        place: Range<usize>,
        packet: Incoming,
        device: &mut Device<'_>,
    ) -> Result<(), DropReason> {
        if let Some(run) = &mut self.run
            && let Some(first) = self.parts.first()
            && let Some(payload) = run.grow(bytes, first.start, &place, packet)
        {
            self.parts.push(payload);
            return Ok(());
        }
        self.deliver(bytes, device);
        let content = bytes.get_mut(place.clone()).unwrap_or_default();
        self.run = Some(Run::begin(content, packet, self.joins_udp)?);
        self.parts.push(place);
        Ok(())
    }

    /// Writes the pending super-packet to `device`. `bytes` must be the buffer that was passed to `add`.
    pub(crate) fn deliver(&mut self, bytes: &mut [u8], device: &mut Device<'_>) {
        let Some(run) = self.run.take() else { return };
        let first = self.parts.first().cloned().unwrap_or_default();
        let mut offload = Offload::default();
        if let Some(PartialChecksum { transport, headers, start, payload }) = run.open {
            let link = run.last.link();
            let packet = bytes.get_mut(first.start + link..first.end).unwrap_or_default();
            headers.finish(packet, transport, run.length - link);
            offload.checksum = Some((start, transport.checksum()));
            offload.headers = payload;
            offload.segments = (self.parts.len() > 1).then_some((transport, run.size));
        }
        let offload = offload.encode(run.open.is_some_and(|open| open.headers.destination.is_ipv4()));
        device(&Packet { offload, is_frame: run.last.is_frame, bytes, parts: &self.parts });
        self.parts.clear();
    }
}

impl Incoming {
    /// Returns the offset of the IP header.
    fn link(&self) -> usize {
        if self.is_frame { ETHERNET } else { 0 }
    }
}

impl PartialChecksum {
    /// Returns `None` if the headers are truncated, or the packet is neither TCP nor UDP.
    fn new(headers: Headers, packet: &[u8], link: usize) -> Option<PartialChecksum> {
        let (transport, payload) = headers.transport.zip(headers.payload(packet))?;
        Some(PartialChecksum { transport, headers, start: link + headers.start, payload: link + payload })
    }
}

impl Run {
    fn begin(content: &mut [u8], packet: Incoming, joins_udp: bool) -> Result<Run, DropReason> {
        let (length, link) = (content.len(), packet.link());
        let headers = if packet.is_frame { Headers::parse_frame(content) } else { Headers::parse(content) };
        // Only an Ethernet frame may carry something other than IP.
        let inner = content.get_mut(link..).filter(|_| packet.is_frame || headers.is_some());
        let inner = inner.ok_or(DropReason::Malformed)?;
        let open = headers.filter(|_| packet.has_partial_checksum);
        let open = open.and_then(|headers| PartialChecksum::new(headers, inner, link));
        // The length field must match only if the checksum is complete. Otherwise, `deliver` fills in both.
        let is_whole = headers.is_none_or(|headers| headers.length == inner.len());
        if open.is_none() && (packet.has_partial_checksum || !is_whole) {
            return Err(DropReason::Malformed);
        }
        if packet.is_congested && (headers.is_none() || !ip::mark_congested(inner)) {
            return Err(DropReason::Congested);
        }
        // Do not coalesce packets with the CWR flag: a NIC that segments the result again might repeat the flag in each
        // segment.
        let has_cwr = |start: usize| content.get(start + TCP_FLAGS).is_some_and(|flags| flags & CWR != 0);
        let can_grow = open.is_some_and(|open| match open.transport {
            Transport::Tcp => !has_cwr(open.start),
            Transport::Udp => joins_udp,
        });
        let size = open.map_or(0, |open| length - open.payload);
        Ok(Run { last: packet, open, size, length, can_grow })
    }

    /// Appends the packet if it is the next segment, and returns the range of its payload. `first` is the offset of the run's
    /// first packet.
    fn grow(
        &mut self,
        bytes: &mut [u8],
        first: usize,
        place: &Range<usize>,
        packet: Incoming,
    ) -> Option<Range<usize>> {
        let open = self.open.filter(|_| self.can_grow && packet.continues)?;
        let of = |packet: &Incoming| (packet.peer, packet.is_frame, packet.counter);
        let is_next = of(&packet) == (self.last.peer, self.last.is_frame, self.last.counter.wrapping_add(1));
        let length = place.len().saturating_sub(open.payload);
        let fits = (1..=self.size).contains(&length) && self.length + length <= MAX_PACKET;
        if !is_next || !fits || !packet.has_partial_checksum {
            return None;
        }
        if open.transport == Transport::Tcp {
            // Copy PSH and FIN from the last segment into the header of the coalesced packet.
            let at = open.start + TCP_FLAGS;
            let flags = bytes.get(place.start + at)? & PSH_FIN;
            *bytes.get_mut(first + at)? |= flags;
        }
        self.last = packet;
        self.length += length;
        self.can_grow = length == self.size;
        Some(place.start + open.payload..place.end)
    }
}
