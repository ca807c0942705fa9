//! BGP message types and the message header (RFC 4271, section 4.1).

use tartan_model::Family;

use crate::notification::Notification;
use crate::wire::two_bytes;

/// Length of the message header, in bytes.
pub const HEADER: usize = 19;
/// Maximum length of a message, in bytes.
pub const MAX_MESSAGE: usize = 4096;
/// The marker at the start of every message.
const MARKER: [u8; 16] = [0xff; 16];

/// The type of a BGP message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Message {
    /// Begins a session.
    Open = 1,
    /// Announces and withdraws routes.
    Update = 2,
    /// Ends a session.
    Notification = 3,
    /// Keeps a session alive.
    Keepalive = 4,
    /// Asks the peer to advertise all routes again (RFC 2918).
    RouteRefresh = 5,
}

/// One complete message, extracted from a byte stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The message type.
    pub message: Message,
    /// The bytes after the header.
    pub body: &'a [u8],
    /// Length of the message in bytes, including the header.
    pub length: usize,
}

impl Message {
    /// Encodes a message of this type: the header, followed by `body`.
    pub fn encode(self, body: &[u8]) -> Vec<u8> {
        [&MARKER, two_bytes(HEADER + body.len()).as_slice(), &[self as u8], body].concat()
    }

    fn of(number: u8) -> Option<Message> {
        Some(match number {
            1 => Message::Open,
            2 => Message::Update,
            3 => Message::Notification,
            4 => Message::Keepalive,
            5 => Message::RouteRefresh,
            _ => return None,
        })
    }

    /// Returns the minimum length of a message of this type, including the header.
    const fn min_length(self) -> usize {
        match self {
            Message::Open => 29,
            Message::Update | Message::RouteRefresh => 23,
            Message::Notification => 21,
            Message::Keepalive => HEADER,
        }
    }
}

impl<'a> Frame<'a> {
    /// Reads the first message in `bytes`. Returns `None` if the message is incomplete.
    ///
    /// # Errors
    /// Returns the [`Notification`] to send if the header is invalid.
    pub fn read(bytes: &'a [u8]) -> Result<Option<Frame<'a>>, Notification> {
        let wrong = |subcode, data: &[u8]| Err(Notification::with(Notification::HEADER, subcode, data));
        let Some((header, rest)) = bytes.split_first_chunk::<HEADER>() else { return Ok(None) };
        let [marker @ .., high, low, number] = header;
        if *marker != MARKER {
            return wrong(1, &[]);
        }
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        let Some(message) = Message::of(*number) else { return wrong(3, &[*number]) };
        let fits = match message {
            Message::Keepalive => length == HEADER,
            _ => (message.min_length()..=MAX_MESSAGE).contains(&length),
        };
        if !fits {
            return wrong(2, &[*high, *low]);
        }
        Ok(rest.get(..length - HEADER).map(|body| Frame { message, body, length }))
    }
}

/// Returns the address family identifier (AFI) of a family.
pub(crate) const fn afi(family: Family) -> u16 {
    match family {
        Family::Ipv4 => 1,
        Family::Ipv6 => 2,
    }
}

/// Returns the address family for an AFI and SAFI, if they denote IPv4 or IPv6 unicast.
pub(crate) fn unicast(afi: u16, safi: u8) -> Option<Family> {
    match (afi, safi) {
        (1, 1) => Some(Family::Ipv4),
        (2, 1) => Some(Family::Ipv6),
        _ => None,
    }
}
