//! Messages between members, and their wire format.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::life::Peer;
use crate::records::Record;
use crate::ring::message::RingMessage;
use crate::ring::table::Facts;
use crate::{Moment, Token};

/// Maximum message length in bytes. Longer messages are split into parts.
const MAX_MESSAGE: usize = 60_000;
/// Maximum number of parts per message, and maximum number of bytes buffered for reassembly.
const MAX_PARTS: u16 = 128;
const MAX_REASSEMBLY_BYTES: usize = 16 << 20;
/// How long an incomplete message waits for its remaining parts.
const REASSEMBLY_TIMEOUT: Moment = Moment::from_secs(10);

/// Updates to the ring's table and to the records.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Changes {
    pub(crate) facts: Facts,
    pub(crate) records: Vec<Record>,
}

/// A message between members. Add new variants at the end, because the order defines the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// A message of the SWIM failure detector. `state` is the hash of all the sender's gossiped state.
    Swim { state: u64, bytes: Vec<u8> },
    /// Asks for the member list.
    AskMembers,
    /// The serialized member list.
    Members(Vec<u8>),
    /// Recent changes, pushed by gossip.
    Push(Changes),
    /// Starts a comparison by sending hashes of the sender's state. `is_new` is true if the sender needs a full
    /// synchronization.
    Compare { salt: u64, digests: Vec<u8>, is_new: bool },
    /// Answers a `Compare` that has `is_new` set, with the full contents of the buckets that differ. `is_all` is true if no
    /// further buckets differ.
    Contents { buckets: Vec<u8>, changes: Changes, is_all: bool },
    /// Answers any other `Compare`, with the hashes of all items in the buckets that differ.
    Items { buckets: Vec<u8>, items: Vec<u64> },
    /// Asks for the items that have these hashes.
    Want(Vec<u64>),
    /// A message about block ownership or registration.
    Ring(RingMessage),
    /// A message to forward to member `to`, which the sender may not reach directly. It passes through at most `hops` more
    /// members.
    Forward { to: Peer, hops: u8, message: Vec<u8> },
    /// A part of a longer message.
    Part { message: u64, part: u16, parts: u16, bytes: Vec<u8> },
    /// Asks the receiver to answer once it has the objects with this hash and has applied them to its kernel.
    Barrier { barrier: u64, objects: u64 },
    /// Answers a `Barrier`. `reasons` explains why the objects are not applied, and is empty on success.
    Settled { barrier: u64, reasons: Vec<String> },
    /// Tells `to` which address its messages come from, and which one they came from `before`. A message with `padding` is too
    /// long for a datagram, so its arrival proves that connections to that address reach the node.
    Seen { to: Peer, address: IpAddr, before: Option<IpAddr>, padding: Vec<u8> },
    /// Asks a node behind NAT to open a TCP connection and fetch a long message.
    Fetch(Token),
    /// Asks for the receiver's report. The number identifies the request.
    AskReport(u64),
    /// The answer to [`Message::AskReport`].
    Report(u64, Vec<u8>),
}

/// A message together with information about its sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Envelope {
    pub(crate) from: Peer,
    /// The sender's gossip port. Messages sent over TCP have a different source port.
    pub(crate) port: u16,
    /// The latest record timestamp that the sender knows. Records that the receiver writes afterwards get a later timestamp,
    /// even if its clock is behind.
    pub(crate) latest_ms: u64,
    pub(crate) message: Message,
}

impl Envelope {
    /// Decodes a message. Returns `None` if it is malformed.
    pub(crate) fn read(bytes: &[u8]) -> Option<Envelope> {
        postcard::from_bytes(bytes).ok()
    }

    fn write(&self) -> Vec<u8> {
        // Serializing numbers and strings cannot fail.
        postcard::to_vec(self).unwrap_or_default()
    }

    /// Encodes the message, and splits it into parts if it is long. `number` identifies the parts of this message.
    pub(crate) fn pack(self, number: u64) -> Vec<Vec<u8>> {
        let whole = self.write();
        if whole.len() <= MAX_MESSAGE {
            return vec![whole];
        }
        let parts = u16::try_from(whole.len().div_ceil(MAX_MESSAGE)).unwrap_or(u16::MAX);
        let part = |(part, bytes): (u16, &[u8])| {
            let message = Message::Part { message: number, part, parts, bytes: bytes.into() };
            Envelope { message, ..self }.write()
        };
        (0..parts).zip(whole.chunks(MAX_MESSAGE)).map(part).collect()
    }
}

/// The reassembly buffer for messages whose parts have not all arrived.
#[derive(Debug, Default)]
pub(crate) struct Parts(BTreeMap<(Peer, u64), Partial>);

#[derive(Debug)]
struct Partial {
    since: Moment,
    parts: BTreeMap<u16, Vec<u8>>,
}

impl Partial {
    fn size(&self) -> usize {
        self.parts.values().map(Vec::len).sum()
    }
}

impl Parts {
    /// Stores part number `part` of `parts`. Returns the whole message once all parts have arrived.
    pub(crate) fn add(
        &mut self,
        message: (Peer, u64),
        (part, parts): (u16, u16),
        bytes: Vec<u8>,
        now: Moment,
    ) -> Option<Vec<u8>> {
        self.0.retain(|_, partial| now < partial.since + REASSEMBLY_TIMEOUT);
        if part >= parts || parts > MAX_PARTS {
            return None;
        }
        let partial = self.0.entry(message).or_insert_with(|| Partial { since: now, parts: BTreeMap::new() });
        partial.parts.insert(part, bytes);
        if partial.parts.len() == usize::from(parts) {
            return self.0.remove(&message).map(|partial| partial.parts.into_values().flatten().collect());
        }
        while self.0.values().map(Partial::size).sum::<usize>() > MAX_REASSEMBLY_BYTES {
            let oldest = self.0.iter().min_by_key(|(_, partial)| partial.since).map(|(message, _)| *message);
            oldest.and_then(|message| self.0.remove(&message))?;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn long(length: usize) -> Envelope {
        let message = Message::Members(vec![7; length]);
        Envelope { from: Peer::default(), port: 8474, latest_ms: 9, message }
    }

    #[test]
    fn a_long_message_arrives_in_parts_in_any_order() {
        let (message, mut parts) = (long(3 * MAX_MESSAGE), Parts::default());
        let mut packed = message.clone().pack(1);
        assert!(packed.len() == 4 && packed.iter().all(|bytes| bytes.len() <= MAX_MESSAGE + 64));
        packed.reverse();
        packed.push(packed[0].clone());
        let mut whole = None;
        for bytes in packed {
            let packed = Envelope::read(&bytes).unwrap();
            let Message::Part { message, part, parts: all, bytes } = packed.message else {
                panic!("expected a message part")
            };
            whole = whole.or(parts.add((packed.from, message), (part, all), bytes, Moment::ZERO));
        }
        assert_eq!(Envelope::read(&whole.unwrap()), Some(message));
        assert_eq!(long(100).pack(1).len(), 1);
    }

    #[test]
    fn reassembly_has_a_timeout_and_a_memory_limit() {
        let mut parts = Parts::default();
        let part = || vec![0; MAX_MESSAGE];
        for message in 0..1000 {
            assert_eq!(parts.add((Peer::default(), message), (0, 2), part(), Moment::ZERO), None);
        }
        assert!(parts.0.len() * MAX_MESSAGE <= MAX_REASSEMBLY_BYTES);
        assert_eq!(parts.add((Peer::default(), 0), (0, MAX_PARTS + 1), part(), REASSEMBLY_TIMEOUT), None);
        assert!(parts.0.is_empty());
    }
}
