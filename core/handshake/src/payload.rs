//! The payloads of encrypted messages: an [`Offer`] in handshake messages 3 and 4, and [`Report`]s afterwards.

use tartan_model::{Cipher, Encryption, NodeId};
use zeroize::Zeroizing;

use crate::keys::{Ciphers, ESP_WINDOW, SLEEVE_WINDOW};

/// The codes of the data paths in an offer. A receiver skips codes that it does not know.
const SLEEVE: u8 = 1;
const ESP: u8 = 2;

/// A node's parameters for receiving encrypted packets: its data paths, its ciphers, and the seed of the keys.
pub(crate) struct Offer {
    /// The node that makes the offer.
    pub(crate) node: NodeId,
    /// True if this is only a password test, whose keys will not be used.
    pub(crate) is_trial: bool,
    /// Whether the node wants its packets encrypted.
    pub(crate) encryption: Encryption,
    /// The Security Parameter Index, with which the node looks up the keys of incoming packets.
    pub(crate) spi: u32,
    /// The secret from which the keys of incoming packets are derived.
    pub(crate) seed: Zeroizing<[u8; 32]>,
    /// The parameters for receiving through the sleeve tunnel.
    pub(crate) sleeve: PathOffer,
    /// The parameters for receiving through ESP, or `None` if the node's kernel lacks ESP.
    pub(crate) esp: Option<PathOffer>,
}

/// A node's parameters for receiving on one data path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PathOffer {
    pub(crate) ciphers: Ciphers,
    /// The anti-replay window, in packets.
    pub(crate) window: u16,
}

impl PathOffer {
    pub(crate) fn sleeve(ciphers: Ciphers) -> PathOffer {
        PathOffer { ciphers, window: SLEEVE_WINDOW }
    }

    pub(crate) fn esp() -> PathOffer {
        PathOffer { ciphers: Ciphers::only(Cipher::Aes256Gcm), window: ESP_WINDOW }
    }
}

impl Offer {
    pub(crate) fn encode(&self) -> Zeroizing<Vec<u8>> {
        // Allocate enough in advance, because a reallocation would leave a copy of the seed in freed memory.
        let mut bytes = Zeroizing::new(Vec::<u8>::with_capacity(128));
        bytes.extend(self.node.bytes());
        bytes.extend([u8::from(self.is_trial), code(self.encryption)]);
        bytes.extend(self.spi.to_be_bytes());
        bytes.extend(self.seed.as_slice());
        let paths = [Some((SLEEVE, self.sleeve)), self.esp.map(|esp| (ESP, esp))];
        for (path, offer) in paths.into_iter().flatten() {
            bytes.extend([path, offer.ciphers.bits()]);
            bytes.extend(offer.window.to_be_bytes());
        }
        bytes
    }

    /// Decodes an offer from an authenticated peer.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Offer> {
        let (node, rest) = bytes.split_first_chunk::<16>()?;
        let ([is_trial, encryption], rest) = rest.split_first_chunk::<2>()?;
        let (spi, rest) = rest.split_first_chunk::<4>()?;
        let (seed, rest) = rest.split_first_chunk::<32>()?;
        let (paths, _) = rest.as_chunks::<4>();
        let path = |number: u8| {
            let [_, ciphers, high, low] = paths.iter().find(|[path, ..]| *path == number)?;
            let window = u16::from_be_bytes([*high, *low]);
            Some(PathOffer { ciphers: Ciphers::from_bits(*ciphers), window })
        };
        // RFC 4303, section 2.1: SPIs up to 255 are reserved.
        let spi = Some(u32::from_be_bytes(*spi)).filter(|spi| *spi > 255)?;
        Some(Offer {
            node: NodeId::from_bytes(*node),
            is_trial: *is_trial != 0,
            encryption: encryption_of(*encryption)?,
            spi,
            seed: Zeroizing::new(*seed),
            sleeve: path(SLEEVE)?,
            esp: path(ESP),
        })
    }
}

/// The encryption setting and current behavior of one side of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SideState {
    /// Whether this side wants packets to be encrypted.
    pub(crate) encryption: Encryption,
    /// How this side currently sends packets.
    pub(crate) sends: Sends,
    /// True if this side may be dropping unencrypted packets.
    pub(crate) refuses_plain: bool,
    /// True if this side will never use the session's keys again.
    pub(crate) closes: bool,
}

/// How one side of a session sends its packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sends {
    /// All packets are unencrypted.
    Plain,
    /// Packets may be encrypted or not, because the data path is being reconfigured.
    Either,
    /// All packets are encrypted with this session's keys.
    Sealed,
}

/// A status message on a session's encrypted channel. It is retransmitted until the peer acknowledges its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Report {
    /// The sequence number, which increases with each change of the state.
    pub(crate) number: u32,
    /// The number of the last report received from the peer.
    pub(crate) acknowledges: u32,
    /// True if the sender is waiting for an acknowledgment.
    pub(crate) wants_answer: bool,
    pub(crate) state: SideState,
}

impl Report {
    pub(crate) fn encode(&self) -> [u8; 13] {
        let sends = match self.state.sends {
            Sends::Plain => 0,
            Sends::Either => 1,
            Sends::Sealed => 2,
        };
        let [n0, n1, n2, n3] = self.number.to_be_bytes();
        let [a0, a1, a2, a3] = self.acknowledges.to_be_bytes();
        let SideState { encryption, refuses_plain, closes, .. } = self.state;
        let flags = [self.wants_answer, refuses_plain, closes].map(u8::from);
        let [wants_answer, refuses_plain, closes] = flags;
        [n0, n1, n2, n3, a0, a1, a2, a3, wants_answer, code(encryption), sends, refuses_plain, closes]
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Report> {
        let (number, rest) = bytes.split_first_chunk::<4>()?;
        let (acknowledges, rest) = rest.split_first_chunk::<4>()?;
        let ([wants_answer, encryption, sends, refuses_plain, closes], _) = rest.split_first_chunk::<5>()?;
        let sends = match sends {
            0 => Sends::Plain,
            1 => Sends::Either,
            2 => Sends::Sealed,
            _ => return None,
        };
        Some(Report {
            number: u32::from_be_bytes(*number),
            acknowledges: u32::from_be_bytes(*acknowledges),
            wants_answer: *wants_answer != 0,
            state: SideState {
                encryption: encryption_of(*encryption)?,
                sends,
                refuses_plain: *refuses_plain != 0,
                closes: *closes != 0,
            },
        })
    }
}

fn code(encryption: Encryption) -> u8 {
    match encryption {
        Encryption::Off => 0,
        Encryption::Preferred => 1,
        Encryption::Required => 2,
    }
}

fn encryption_of(byte: u8) -> Option<Encryption> {
    let all = [Encryption::Off, Encryption::Preferred, Encryption::Required];
    all.into_iter().find(|encryption| code(*encryption) == byte)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn offer() -> Offer {
        Offer {
            node: NodeId::from_bytes([1; 16]),
            is_trial: false,
            encryption: Encryption::Required,
            spi: 256,
            seed: Zeroizing::new([9; 32]),
            sleeve: PathOffer::sleeve(Ciphers::automatic(true)),
            esp: Some(PathOffer::esp()),
        }
    }

    #[test]
    fn an_offer_is_read_as_it_was_written() {
        for esp in [None, Some(PathOffer::esp())] {
            let written = Offer { esp, ..offer() };
            let mut bytes = written.encode();
            let end = bytes.len();
            // Append a data path that only a later release knows.
            bytes.extend([77, 1, 2, 3]);
            for bytes in [&bytes[..end], &bytes[..]] {
                let read = Offer::decode(bytes).unwrap();
                assert_eq!(read.encode(), written.encode());
            }
        }
        assert!(Offer::decode(&Offer { spi: 255, ..offer() }.encode()).is_none());
        let bytes = offer().encode();
        // The first data path ends at byte 58, so every shorter offer is invalid.
        assert!((0..58).all(|length| Offer::decode(&bytes[..length]).is_none()));
    }

    proptest! {
        #[test]
        fn decoded_report_round_trips(bytes in proptest::collection::vec(0u8..4, 0..20)) {
            if let Some(report) = Report::decode(&bytes) {
                prop_assert_eq!(Report::decode(&report.encode()), Some(report));
            }
        }
    }
}
