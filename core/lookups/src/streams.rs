//! Reassembles the DNS messages that resolvers send to one pod over TCP (RFC 7766, section 8).
//!
//! A stream is followed only from its handshake. In the middle of one, the data of a record could pass for a message.

use std::collections::BTreeMap;
use std::net::IpAddr;

use etherparse::{PacketBuilder, TcpSlice};

/// Maximum number of streams of one pod, and of the bytes that they buffer. The oldest streams are dropped.
const MAX_STREAMS: usize = 256;
const MAX_BUFFERED: usize = 512 << 10;
/// Maximum number of segments that wait for an earlier one.
const MAX_EARLY_SEGMENTS: usize = 128;
const HOP_LIMIT: u8 = 64;

/// The streams by their resolver and by the pod's port.
#[derive(Debug, Default)]
pub(crate) struct Streams(BTreeMap<(IpAddr, u16), Stream>);

#[derive(Debug)]
struct Stream {
    initial: u32,
    /// The sequence number of the next byte.
    next: u32,
    /// The beginning of an incomplete message.
    partial: Vec<u8>,
    early: Vec<(u32, Vec<u8>)>,
    used_at: u64,
}

impl Streams {
    /// Takes a segment, and returns the messages that it completes. Returns `None` if its stream is unknown.
    pub(crate) fn take(
        &mut self,
        resolver: IpAddr,
        segment: &TcpSlice<'_>,
        now: u64,
    ) -> Option<Vec<Vec<u8>>> {
        let (key, mut sequence) = ((resolver, segment.destination_port()), segment.sequence_number());
        if segment.syn() {
            if segment.ack() && self.0.get(&key).is_none_or(|stream| stream.initial != sequence) {
                let (partial, early) = Default::default();
                self.0.insert(
                    key,
                    Stream {
                        initial: sequence,
                        next: sequence.wrapping_add(1),
                        partial,
                        early,
                        used_at: now,
                    },
                );
            }
            sequence = sequence.wrapping_add(1);
        }
        let stream = self.0.get_mut(&key)?;
        stream.used_at = now;
        let messages = stream.take(sequence, segment.payload());
        let end = sequence.wrapping_add(segment.payload().len() as u32);
        if segment.rst() || segment.fin() && stream.next == end {
            self.0.remove(&key);
        }
        while self.0.len() > MAX_STREAMS
            || self.0.values().map(Stream::buffered).sum::<usize>() > MAX_BUFFERED
        {
            let oldest = self.0.iter().min_by_key(|(_, stream)| stream.used_at).map(|(key, _)| *key);
            self.0.retain(|key, _| Some(*key) != oldest);
        }
        Some(messages)
    }
}

/// Returns an IP packet that resets the pod's end of a stream. It has the segment's sequence number, which the pod expects.
pub(crate) fn reset_for(resolver: IpAddr, pod: IpAddr, segment: &TcpSlice<'_>) -> Option<Vec<u8>> {
    let ip = match (resolver, pod) {
        (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), HOP_LIMIT),
        (IpAddr::V6(from), IpAddr::V6(to)) => PacketBuilder::ipv6(from.octets(), to.octets(), HOP_LIMIT),
        _ => return None,
    };
    let tcp = ip.tcp(segment.source_port(), segment.destination_port(), segment.sequence_number(), 0);
    let mut packet = Vec::new();
    tcp.rst().write(&mut packet, &[]).ok()?;
    Some(packet)
}

impl Stream {
    fn buffered(&self) -> usize {
        self.partial.capacity() + self.early.iter().map(|(_, bytes)| bytes.len()).sum::<usize>()
    }

    fn take(&mut self, sequence: u32, bytes: &[u8]) -> Vec<Vec<u8>> {
        let is_due = |next: u32, sequence: u32| next.wrapping_sub(sequence).cast_signed() >= 0;
        if !bytes.is_empty() && (self.early.len() < MAX_EARLY_SEGMENTS || is_due(self.next, sequence)) {
            self.early.push((sequence, bytes.to_vec()));
        }
        while let Some(at) = self.early.iter().position(|(sequence, _)| is_due(self.next, *sequence)) {
            let (sequence, bytes) = self.early.swap_remove(at);
            let new = bytes.get(self.next.wrapping_sub(sequence) as usize..).unwrap_or_default();
            self.partial.extend(new);
            self.next = self.next.wrapping_add(new.len() as u32);
        }
        let (mut messages, mut rest) = (Vec::new(), self.partial.as_slice());
        while let Some((length, after)) = rest.split_first_chunk()
            && let Some((message, after)) = after.split_at_checked(u16::from_be_bytes(*length).into())
        {
            messages.push(message.to_vec());
            rest = after;
        }
        if !messages.is_empty() {
            self.partial = rest.to_vec();
        }
        messages
    }
}
