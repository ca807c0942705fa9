//! OPEN: the first message of a session (RFC 4271, section 4.2).

use std::net::Ipv4Addr;

use crate::Asn;
use crate::capability::Capabilities;
use crate::notification::Notification;
use crate::wire::{Reader, byte};

/// Placeholder for an AS number that does not fit into two bytes (RFC 6793).
const AS_TRANS: u16 = 23456;
const VERSION: u8 = 4;
/// Type of the optional parameter that holds capabilities (RFC 5492).
const CAPABILITIES: u8 = 2;
/// Marker after the optional parameters length. It signals the extended format, in which lengths have two bytes (RFC 9072).
const EXTENDED: u8 = 255;

/// An OPEN message, in which a speaker identifies itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Open {
    /// The sender's AS number.
    pub asn: Asn,
    /// Hold time in seconds: the session ends if no message arrives for this long. 0 disables the timer.
    pub hold_time: u16,
    /// The sender's BGP identifier.
    pub router_id: Ipv4Addr,
    /// The sender's capabilities.
    pub capabilities: Capabilities,
}

impl Open {
    /// Parses the body of an OPEN message.
    ///
    /// # Errors
    /// Returns the [`Notification`] to send if the message is invalid.
    pub fn decode(body: &[u8]) -> Result<Open, Notification> {
        let wrong = |subcode| Notification::new(Notification::OPEN, subcode);
        let mut reader = Reader(body);
        let fixed = (|| Some((reader.u8()?, reader.u16()?, reader.u16()?, reader.u32()?)))();
        let (version, short_asn, hold_time, router_id) = fixed.ok_or_else(|| wrong(0))?;
        if version != VERSION {
            return Err(Notification::with(Notification::OPEN, 1, u16::from(VERSION).to_be_bytes()));
        }
        let capabilities = read_parameters(reader).ok_or_else(|| wrong(0))?;
        let asn = capabilities.asn.unwrap_or_else(|| short_asn.into());
        if asn == 0 {
            return Err(wrong(2));
        }
        if router_id == 0 {
            return Err(wrong(3));
        }
        if matches!(hold_time, 1 | 2) {
            return Err(wrong(6));
        }
        Ok(Open { asn, hold_time, router_id: router_id.into(), capabilities })
    }

    /// Encodes the message body. All capabilities go into one optional parameter, because they fit into its 255 bytes.
    pub fn encode(&self) -> Vec<u8> {
        let capabilities = self.capabilities.encode();
        let short_asn = u16::try_from(self.asn).unwrap_or(AS_TRANS);
        let mut body = vec![VERSION];
        body.extend(short_asn.to_be_bytes());
        body.extend(self.hold_time.to_be_bytes());
        body.extend(self.router_id.octets());
        body.extend([byte(capabilities.len() + 2), CAPABILITIES, byte(capabilities.len())]);
        body.extend(capabilities);
        body
    }
}

fn read_parameters(mut reader: Reader<'_>) -> Option<Capabilities> {
    let length = reader.u8()?;
    let is_extended = length != 0 && reader.0.first() == Some(&EXTENDED);
    let mut parameters = if is_extended {
        reader.u8()?;
        reader.long_part()?
    } else {
        Reader(reader.take(length.into())?)
    };
    let mut capabilities = Capabilities::default();
    while !parameters.is_empty() {
        let kind = parameters.u8()?;
        let mut value = if is_extended { parameters.long_part()? } else { parameters.part()? };
        while kind == CAPABILITIES && !value.is_empty() {
            let code = value.u8()?;
            let one = value.part()?;
            capabilities.read(code, one)?;
        }
    }
    Some(capabilities)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tartan_model::Family;

    use super::*;
    use crate::capability::GracefulRestart;
    use crate::wire::two_bytes;

    fn open() -> Open {
        Open {
            asn: 4_200_000_000,
            hold_time: 90,
            router_id: Ipv4Addr::new(10, 0, 0, 1),
            capabilities: Capabilities {
                families: BTreeSet::from(Family::ALL),
                has_other_families: false,
                route_refresh: true,
                enhanced_refresh: true,
                ipv4_by_ipv6: true,
                roles: BTreeSet::from([3]),
                asn: Some(4_200_000_000),
                graceful_restart: Some(GracefulRestart {
                    is_restarted: true,
                    notification: true,
                    seconds: 120,
                    families: vec![(Family::Ipv4, true), (Family::Ipv6, false)],
                }),
                takes_paths: BTreeSet::from(Family::ALL),
                sends_paths: BTreeSet::from([Family::Ipv6]),
            },
        }
    }

    #[test]
    fn open_round_trips() {
        assert_eq!(Open::decode(&open().encode()), Ok(open()));
    }

    /// FRR and BIRD may send optional parameters in the extended format of RFC 9072.
    #[test]
    fn parameters_may_have_long_lengths() {
        let capabilities = open().capabilities.encode();
        let mut body = open().encode();
        body.truncate(9);
        body.extend([EXTENDED, EXTENDED]);
        body.extend(two_bytes(capabilities.len() + 3));
        body.push(CAPABILITIES);
        body.extend(two_bytes(capabilities.len()));
        body.extend(capabilities);
        assert_eq!(Open::decode(&body), Ok(open()));
    }

    #[test]
    fn invalid_values_are_rejected_with_the_right_subcode() {
        let refused = |change: fn(&mut Open)| {
            let mut wrong = open();
            change(&mut wrong);
            Open::decode(&wrong.encode()).unwrap_err().subcode
        };
        assert_eq!(refused(|open| open.capabilities.asn = Some(0)), 2);
        assert_eq!(refused(|open| open.router_id = Ipv4Addr::UNSPECIFIED), 3);
        assert_eq!(refused(|open| open.hold_time = 2), 6);
        let mut old = open().encode();
        old[0] = 3;
        assert_eq!(Open::decode(&old).unwrap_err().subcode, 1);
    }
}
