//! The wire format of handshake datagrams.
//!
//! | byte | |
//! |---|---|
//! | 0 | [`FIRST_BYTE`] |
//! | 1 | the version, 1 |
//! | 2 | the type |
//! | 3 to 10 | the id of the handshake, chosen at random by the initiator |
//!
//! The rest of the datagram depends on the type. Numbers are big-endian.

use crate::exchange::{MESSAGE_1, MESSAGE_2};

/// The first byte of every handshake datagram. Frames of the sleeve tunnel, which uses the same port, never start with it.
pub const FIRST_BYTE: u8 = 0xff;
const VERSION: u8 = 1;
const HEADER: usize = 11;
/// Maximum accepted datagram length. It leaves room for a later release to extend the payload of message 3.
const MAX_DATAGRAM_LEN: usize = 1200;
/// The flag in message 1's `line` byte that marks a password test.
const TRIAL: u8 = 0x80;

pub(crate) type Cookie = [u8; 32];

/// A handshake datagram without its id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Packet<'a> {
    /// Message 1.
    Call(Call<'a>),
    /// Message 2.
    Answer(&'a [u8]),
    /// Message 3.
    Proof(&'a [u8]),
    /// Message 4.
    Confirmation(&'a [u8]),
    /// An encrypted status report, with its counter.
    Report(u64, &'a [u8]),
    /// The responder's request to send message 1 again with this cookie.
    Cookie(&'a Cookie),
    /// The responder's rejection of the handshake.
    Refusal(Refusal),
}

/// Message 1, including its unencrypted fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Call<'a> {
    /// True if this is only a password test, whose keys will not be used.
    pub(crate) is_trial: bool,
    /// The line of the responder's password file to use, counted from 1.
    pub(crate) line: u8,
    /// The cookie from the responder, or zeros if the initiator has none.
    pub(crate) cookie: &'a Cookie,
    /// The initiator's cluster id.
    pub(crate) cluster: &'a [u8],
    /// The first message of the Noise protocol.
    pub(crate) noise: &'a [u8],
}

/// The reason why a responder rejects a handshake. Refusals are not authenticated: anyone who sees the handshake can forge one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The responder's password file does not have the requested line.
    Line,
    /// The passwords differ.
    Password,
    /// The cluster ids differ.
    Cluster,
    /// The responder does not know the initiator as a node of the cluster.
    Node,
    /// The initiator's static key is not the expected one.
    Identity,
    /// There is no cipher that both sides accept.
    Cipher,
    /// Another handshake between the two nodes takes precedence.
    Crossed,
}

impl Refusal {
    const ALL: [Refusal; 7] = [
        Refusal::Line,
        Refusal::Password,
        Refusal::Cluster,
        Refusal::Node,
        Refusal::Identity,
        Refusal::Cipher,
        Refusal::Crossed,
    ];

    fn code(self) -> u8 {
        match self {
            Refusal::Line => 1,
            Refusal::Password => 2,
            Refusal::Cluster => 3,
            Refusal::Node => 4,
            Refusal::Identity => 5,
            Refusal::Cipher => 6,
            Refusal::Crossed => 7,
        }
    }
}

impl Packet<'_> {
    /// Encodes the packet as a datagram with the given handshake id.
    pub(crate) fn encode(&self, id: u64) -> Vec<u8> {
        let (counter, head, code);
        let (kind, parts): (u8, [&[u8]; 4]) = match self {
            Packet::Call(call) => {
                head = [call.line | if call.is_trial { TRIAL } else { 0 }, call.cluster.len() as u8];
                (1, [&head, call.cluster, call.cookie, call.noise])
            }
            Packet::Answer(noise) => (2, [noise, &[], &[], &[]]),
            Packet::Proof(noise) => (3, [noise, &[], &[], &[]]),
            Packet::Confirmation(noise) => (4, [noise, &[], &[], &[]]),
            Packet::Report(number, sealed) => {
                counter = number.to_be_bytes();
                (5, [&counter, sealed, &[], &[]])
            }
            Packet::Cookie(cookie) => (6, [cookie.as_slice(), &[], &[], &[]]),
            Packet::Refusal(refusal) => {
                code = [refusal.code()];
                (7, [&code, &[], &[], &[]])
            }
        };
        let mut datagram = Vec::with_capacity(HEADER + parts.iter().map(|part| part.len()).sum::<usize>());
        datagram.extend([FIRST_BYTE, VERSION, kind]);
        datagram.extend(id.to_be_bytes());
        parts.into_iter().for_each(|part| datagram.extend(part));
        datagram
    }
}

/// Decodes an untrusted datagram. Returns the handshake id and the packet, or `None` if the datagram is malformed.
pub(crate) fn decode(datagram: &[u8]) -> Option<(u64, Packet<'_>)> {
    let ([FIRST_BYTE, VERSION, kind], rest) = datagram.split_first_chunk()? else { return None };
    let (id, body) = rest.split_first_chunk()?;
    if datagram.len() > MAX_DATAGRAM_LEN {
        return None;
    }
    let packet = match kind {
        1 => Packet::Call(call(body)?),
        2 if body.len() == MESSAGE_2 => Packet::Answer(body),
        3 => Packet::Proof(body),
        4 => Packet::Confirmation(body),
        5 => {
            let (counter, sealed) = body.split_first_chunk()?;
            Packet::Report(u64::from_be_bytes(*counter), sealed)
        }
        6 => Packet::Cookie(body.try_into().ok()?),
        7 => {
            let code = body.first()?;
            Packet::Refusal(Refusal::ALL.into_iter().find(|refusal| refusal.code() == *code)?)
        }
        _ => return None,
    };
    Some((u64::from_be_bytes(*id), packet))
}

fn call(body: &[u8]) -> Option<Call<'_>> {
    let ([line, length], rest) = body.split_first_chunk()?;
    let (cluster, rest) = rest.split_at_checked(usize::from(*length))?;
    let (cookie, noise) = rest.split_first_chunk()?;
    let is_trial = line & TRIAL != 0;
    (noise.len() == MESSAGE_1).then_some(Call { is_trial, line: line & !TRIAL, cookie, cluster, noise })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_are_read_as_they_were_written() {
        let call = Call { is_trial: true, line: 2, cookie: &[7; 32], cluster: b"example", noise: &[1; 81] };
        let mut packets = vec![
            Packet::Call(call),
            Packet::Answer(&[2; 129]),
            Packet::Proof(&[3; 120]),
            Packet::Confirmation(&[4; 70]),
            Packet::Report(u64::MAX, &[5; 26]),
            Packet::Cookie(&[6; 32]),
        ];
        packets.extend(Refusal::ALL.map(Packet::Refusal));
        for packet in packets {
            let datagram = packet.encode(0x0102_0304_0506_0708);
            assert_eq!(decode(&datagram), Some((0x0102_0304_0506_0708, packet)));
            for length in 0..datagram.len() {
                // A truncated datagram is rejected here, or later when its authentication tag is checked.
                assert_ne!(decode(&datagram[..length]), Some((0x0102_0304_0506_0708, packet)));
            }
        }
    }

    /// Longer replies would allow amplification attacks with a spoofed source address.
    #[test]
    fn replies_to_unverified_addresses_are_shorter_than_the_request() {
        let call = Call { is_trial: false, line: 1, cookie: &[0; 32], cluster: b"x", noise: &[0; MESSAGE_1] };
        let question = Packet::Call(call).encode(1).len();
        for answer in [Packet::Cookie(&[0; 32]), Packet::Refusal(Refusal::Line)] {
            assert!(answer.encode(1).len() < question);
        }
    }
}
