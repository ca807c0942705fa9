//! The BFD control packet (RFC 5880, section 4.1).

use std::fmt;
use std::num::{NonZeroU8, NonZeroU32};
use std::time::Duration;

use crate::wire::{Reader, byte};

/// The length of a packet without authentication, in bytes.
const LENGTH: usize = 24;

const VERSION: u8 = 1;
const POLL: u8 = 0x20;
const FINAL: u8 = 0x10;
const AUTHENTICATION: u8 = 0x04;
const DEMAND: u8 = 0x02;
const MULTIPOINT: u8 = 0x01;

/// The state of a BFD session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum State {
    /// The session was shut down administratively.
    AdminDown = 0,
    /// No packets are received from the peer.
    Down = 1,
    /// Packets are received from the peer, but the peer may not receive this side's packets yet.
    Init = 2,
    /// Packets are received in both directions.
    Up = 3,
}

/// A BFD control packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet {
    /// The sender's state.
    pub state: State,
    /// Diagnostic code (below 32): the reason for the sender's last state change.
    pub diagnostic: u8,
    /// Poll bit: the sender requests a packet with `is_final` set.
    pub poll: bool,
    /// Final bit: this packet answers a packet with `poll` set.
    pub is_final: bool,
    /// Demand bit: the sender wants no periodic packets while both sides are up.
    pub demand: bool,
    /// Detect Mult: the number of consecutive missed packets after which the sender is considered down.
    pub multiplier: NonZeroU8,
    /// My Discriminator: the sender's ID for the session.
    pub from: NonZeroU32,
    /// Your Discriminator: the receiver's ID for the session, if the sender knows it.
    pub to: Option<NonZeroU32>,
    /// Desired Min TX Interval: the minimum interval between packets that the sender transmits.
    pub min_send: Duration,
    /// Required Min RX Interval: the minimum interval between packets that the sender wants to receive. Zero means that it
    /// wants no periodic packets.
    pub min_receive: Duration,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl State {
    /// Decodes the two-bit State field.
    fn of(bits: u8) -> State {
        match bits {
            0 => State::AdminDown,
            1 => State::Down,
            2 => State::Init,
            _ => State::Up,
        }
    }
}

impl Packet {
    /// Parses a datagram. Returns `None` if it must be discarded regardless of session state (RFC 5880, section 6.8.6).
    pub fn decode(datagram: &[u8]) -> Option<Packet> {
        let mut reader = Reader(datagram);
        let [first, second, multiplier, length] = reader.array::<4>()?;
        let has = |flag: u8| second & flag != 0;
        let is_whole = (LENGTH..=datagram.len()).contains(&usize::from(length));
        // Authentication is not supported, so a packet that uses it cannot belong to any session.
        if first >> 5 != VERSION || !is_whole || has(AUTHENTICATION) || has(MULTIPOINT) {
            return None;
        }
        let packet = Packet {
            state: State::of(second >> 6),
            diagnostic: first & 0x1f,
            poll: has(POLL),
            is_final: has(FINAL),
            demand: has(DEMAND),
            multiplier: NonZeroU8::new(multiplier)?,
            from: NonZeroU32::new(reader.u32()?)?,
            to: NonZeroU32::new(reader.u32()?),
            min_send: Duration::from_micros(reader.u32()?.into()),
            min_receive: Duration::from_micros(reader.u32()?.into()),
        };
        let begins = matches!(packet.state, State::AdminDown | State::Down);
        (packet.to.is_some() || begins).then_some(packet)
    }

    /// Encodes the packet as a datagram.
    pub fn encode(&self) -> Vec<u8> {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let flags = flag(self.poll, POLL) | flag(self.is_final, FINAL) | flag(self.demand, DEMAND);
        let (first, second) = ((VERSION << 5) | self.diagnostic, ((self.state as u8) << 6) | flags);
        let mut datagram = vec![first, second, self.multiplier.get(), byte(LENGTH)];
        let to = self.to.map_or(0, NonZeroU32::get);
        // The last field is Required Min Echo RX Interval. Zero means that this side accepts no echo packets.
        let numbers = [self.from.get(), to, micros(self.min_send), micros(self.min_receive), 0];
        datagram.extend(numbers.into_iter().flat_map(u32::to_be_bytes));
        datagram
    }
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet() -> Packet {
        Packet {
            state: State::Up,
            diagnostic: 3,
            poll: true,
            is_final: false,
            demand: false,
            multiplier: NonZeroU8::new(5).unwrap(),
            from: NonZeroU32::new(7).unwrap(),
            to: NonZeroU32::new(0x0102_0304),
            min_send: Duration::from_millis(200),
            min_receive: Duration::from_millis(300),
        }
    }

    /// Checks the wire format. The intervals in the expected bytes are 200,000 and 300,000 µs.
    #[test]
    fn wire_format_matches_the_rfc() {
        let bytes: [[u8; 4]; 6] = [
            [0x23, 0xe0, 5, 24],
            [0, 0, 0, 7],
            [1, 2, 3, 4],
            [0, 3, 0x0d, 0x40],
            [0, 4, 0x93, 0xe0],
            [0, 0, 0, 0],
        ];
        assert_eq!(packet().encode(), bytes.concat());
        assert_eq!(Packet::decode(&bytes.concat()), Some(packet()));
    }

    /// Checks the discard rules of RFC 5880, section 6.8.6, in the order in which it lists them.
    #[test]
    fn invalid_packets_are_discarded() {
        let changed = |change: fn(&mut Vec<u8>)| {
            let mut datagram = packet().encode();
            change(&mut datagram);
            Packet::decode(&datagram)
        };
        assert_eq!(changed(|_| ()), Some(packet()));
        assert_eq!(changed(|datagram| datagram[0] = 0x43), None, "version 2");
        assert_eq!(changed(|datagram| datagram[3] = 23), None, "a length that is too short");
        assert_eq!(changed(|datagram| datagram[3] = 25), None, "a length beyond the datagram");
        assert_eq!(changed(|datagram| datagram.truncate(23)), None, "a truncated datagram");
        assert_eq!(changed(|datagram| datagram[2] = 0), None, "no multiplier");
        assert_eq!(changed(|datagram| datagram[1] |= MULTIPOINT), None);
        assert_eq!(changed(|datagram| datagram[4..8].fill(0)), None, "no sender");
        assert_eq!(changed(|datagram| datagram[8..12].fill(0)), None, "up without a receiver");
        assert_eq!(changed(|datagram| datagram[1] |= AUTHENTICATION), None);
        let begins = changed(|datagram| {
            datagram[1] = (State::Down as u8) << 6;
            datagram[8..12].fill(0);
        });
        assert_eq!(begins, Some(Packet { state: State::Down, poll: false, to: None, ..packet() }));
        assert_eq!(changed(|datagram| datagram.push(0)), Some(packet()), "trailing bytes are ignored");
    }
}
