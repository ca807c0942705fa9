//! The ROUTE-REFRESH message, which asks a peer to announce all routes of an address family again (RFC 2918). With enhanced
//! route refresh, it also marks the beginning and the end of those routes (RFC 7313).

use tartan_model::Family;

use crate::message::{HEADER, MAX_MESSAGE, Message, afi, unicast};
use crate::notification::Notification;

/// The subtype of a ROUTE-REFRESH message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Refresh {
    /// Request to announce all routes again.
    Request = 0,
    /// Beginning of a route refresh (BoRR): all routes follow.
    Begin = 1,
    /// End of a route refresh (EoRR): routes that were not announced again must be removed.
    End = 2,
}

impl Refresh {
    /// Parses the body of a ROUTE-REFRESH message. Returns `None` if its subtype or address family is not supported.
    ///
    /// # Errors
    /// Returns the [`Notification`] to send if a `Begin` or `End` message has the wrong length.
    pub(crate) fn decode(body: &[u8]) -> Result<Option<(Refresh, Family)>, Notification> {
        let [high, low, subtype, safi, rest @ ..] = body else { return Ok(None) };
        let kind = match subtype {
            // Ignore a request with outbound route filters (RFC 5291), because that capability is never negotiated.
            0 if !rest.is_empty() => return Ok(None),
            0 => Refresh::Request,
            1 => Refresh::Begin,
            2 => Refresh::End,
            _ => return Ok(None),
        };
        if !rest.is_empty() {
            let mut message = Message::RouteRefresh.encode(body);
            message.truncate(MAX_MESSAGE - HEADER - 2);
            return Err(Notification::with(Notification::REFRESH, 1, message));
        }
        Ok(unicast(u16::from_be_bytes([*high, *low]), *safi).map(|family| (kind, family)))
    }

    /// Encodes the message, including its header.
    pub(crate) fn encode(self, family: Family) -> Vec<u8> {
        let [high, low] = afi(family).to_be_bytes();
        Message::RouteRefresh.encode(&[high, low, self as u8, 1])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_refresh_round_trips() {
        for kind in [Refresh::Request, Refresh::Begin, Refresh::End] {
            let message = kind.encode(Family::Ipv6);
            assert_eq!(Refresh::decode(&message[HEADER..]), Ok(Some((kind, Family::Ipv6))));
        }
        assert_eq!(Refresh::decode(&[0, 1, 3, 1]), Ok(None), "another subtype");
        assert_eq!(Refresh::decode(&[0, 1, 0, 2]), Ok(None), "multicast");
    }

    #[test]
    fn a_begin_marker_with_a_wrong_length_is_an_error() {
        assert_eq!(Refresh::decode(&[0, 1, 0, 1, 9]), Ok(None));
        let refusal = Refresh::decode(&[0, 1, 1, 1, 9]).unwrap_err();
        assert_eq!((refusal.code, refusal.subcode, refusal.data.len()), (7, 1, 24));
    }
}
