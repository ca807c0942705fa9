//! The NOTIFICATION message, which gives the reason for ending a session (RFC 4271, section 4.5).

use std::fmt;

/// A NOTIFICATION message: the error that is sent before a connection is closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    /// The error code.
    pub code: u8,
    /// The error subcode.
    pub subcode: u8,
    /// Diagnostic data, whose meaning depends on the code and subcode.
    pub data: Vec<u8>,
}

/// Subcodes of Cease: reasons for ending a session without a protocol error (RFC 4486).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Cease {
    /// The peer has exceeded its prefix limit.
    MaxPrefixes = 1,
    /// The speaker is shutting down.
    Shutdown = 2,
    /// The peer was removed from the configuration.
    PeerRemoved = 3,
    /// This connection lost a collision with another connection to the same peer.
    Collision = 7,
    /// BFD reports that the peer is unreachable (RFC 9384).
    BfdDown = 10,
}

impl Notification {
    pub(crate) const HEADER: u8 = 1;
    pub(crate) const OPEN: u8 = 2;
    /// The subcode of [`Notification::OPEN`] for an AS number that the speaker does not expect.
    pub(crate) const WRONG_AS: u8 = 2;
    /// The subcode for roles that do not match (RFC 9234, section 4.2).
    pub(crate) const WRONG_ROLE: u8 = 11;
    pub(crate) const UPDATE: u8 = 3;
    const HOLD_TIMER: u8 = 4;
    const STATE: u8 = 5;
    const CEASE: u8 = 6;
    pub(crate) const REFRESH: u8 = 7;
    const HARD_RESET: u8 = 9;

    pub(crate) fn new(code: u8, subcode: u8) -> Notification {
        Notification { code, subcode, data: Vec::new() }
    }

    pub(crate) fn with(code: u8, subcode: u8, data: impl Into<Vec<u8>>) -> Notification {
        Notification { code, subcode, data: data.into() }
    }

    pub(crate) fn hold_timer_expired() -> Notification {
        Notification::new(Self::HOLD_TIMER, 0)
    }

    /// Returns the error for a message that is not allowed in the current state. The subcode identifies the state (RFC 6608).
    pub(crate) fn unexpected(state: u8) -> Notification {
        Notification::new(Self::STATE, state)
    }

    /// Returns a Cease notification, which ends a session without a protocol error.
    pub fn cease(reason: Cease) -> Notification {
        Notification::new(Self::CEASE, reason as u8)
    }

    /// Returns a Hard Reset notification. It makes the peer remove this side's routes, which graceful restart would otherwise
    /// keep (RFC 8538).
    pub(crate) fn hard_reset(reason: Cease) -> Notification {
        Notification::with(Self::CEASE, Self::HARD_RESET, [Self::CEASE, reason as u8])
    }

    pub(crate) fn is_hard_reset(&self) -> bool {
        (self.code, self.subcode) == (Self::CEASE, Self::HARD_RESET)
    }

    /// Parses the body of a NOTIFICATION. A truncated body yields code 0 and subcode 0.
    pub(crate) fn decode(body: &[u8]) -> Notification {
        let [code, subcode, data @ ..] = body else { return Notification::new(0, 0) };
        Notification::with(*code, *subcode, data)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        [&[self.code, self.subcode], self.data.as_slice()].concat()
    }
}

impl fmt::Display for Notification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The reason of a hard reset is in its data (RFC 8538, section 3.1).
        if let (6, 9, [code, subcode, data @ ..]) = (self.code, self.subcode, self.data.as_slice()) {
            let reason = Notification::with(*code, *subcode, data);
            if !reason.is_hard_reset() {
                return write!(f, "{reason}, by a hard reset");
            }
        }
        let words = match (self.code, self.subcode) {
            (1, 1) => "connection not synchronized",
            (1, 2) => "bad message length",
            (1, 3) => "bad message type",
            (2, 1) => "unsupported version",
            (2, 2) => "wrong AS number",
            (2, 3) => "bad BGP identifier",
            (2, 6) => "unacceptable hold time",
            (2, 7) => "no common address family",
            (2, 11) => "roles do not match",
            (2, _) => "bad OPEN message",
            (3, _) => "bad UPDATE message",
            (4, _) => "hold time expired",
            (5, _) => "unexpected message for the session state",
            (6, 1) => "too many prefixes",
            (6, 2) => "the router was shut down",
            (6, 3) => "the peer was removed from its configuration",
            (6, 4) => "the session was reset",
            (6, 5) => "connection refused",
            (6, 6) => "its configuration changed",
            (6, 7) => "connection collision",
            (6, 8) => "out of resources",
            (6, 9) => "hard reset",
            (6, 10) => "BFD reports that the path is down",
            (7, _) => "bad ROUTE-REFRESH message",
            _ => "unknown error",
        };
        f.write_str(words)?;
        // If a description covers several subcodes, add the numbers so that the user can look up the error.
        if words.starts_with("bad ") && self.code > 1 || self.code == 5 || words == "unknown error" {
            write!(f, " (error code {}, subcode {})", self.code, self.subcode)?;
        }
        // Append the administrator's shutdown message, if there is one (RFC 9003).
        if let (6, 2 | 4, [length, text @ ..]) = (self.code, self.subcode, self.data.as_slice())
            && let Some(text) = text.get(..usize::from(*length)).filter(|text| !text.is_empty())
        {
            let text: String = String::from_utf8_lossy(text).chars().filter(|c| !c.is_control()).collect();
            write!(f, ": {text}")?;
        }
        Ok(())
    }
}
