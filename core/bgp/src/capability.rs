//! The capabilities that a BGP speaker advertises in its OPEN message (RFC 5492).

use std::collections::BTreeSet;

use tartan_model::Family;

use crate::Asn;
use crate::message::{afi, unicast};
use crate::wire::{Reader, byte};

const MULTIPROTOCOL: u8 = 1;
const ROUTE_REFRESH: u8 = 2;
const EXTENDED_NEXT_HOP: u8 = 5;
const ROLE: u8 = 9;
const GRACEFUL_RESTART: u8 = 64;
const FOUR_BYTE_AS: u8 = 65;
const ADD_PATH: u8 = 69;
const ENHANCED_REFRESH: u8 = 70;

/// Values of the ADD-PATH Send/Receive field (RFC 7911, section 4): the speaker can receive, or can send, several paths to a
/// prefix.
const RECEIVES: u8 = 1;
const SENDS: u8 = 2;

/// The capabilities of a BGP speaker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// Address families for which the speaker exchanges unicast routes (RFC 4760).
    pub families: BTreeSet<Family>,
    /// True if the speaker also offers other kinds of routes, such as EVPN.
    pub has_other_families: bool,
    /// True if the speaker supports route refresh: it advertises its routes again on request (RFC 2918).
    pub route_refresh: bool,
    /// True if the speaker supports enhanced route refresh, which marks the beginning and end of a refresh (RFC 7313).
    pub enhanced_refresh: bool,
    /// True if the speaker accepts IPv4 routes with an IPv6 next hop (RFC 8950).
    pub ipv4_by_ipv6: bool,
    /// Codes of the BGP roles that the speaker advertises (RFC 9234). More than one role is an error.
    pub roles: BTreeSet<u8>,
    /// The speaker's AS number, if it supports four-byte AS numbers (RFC 6793).
    pub asn: Option<Asn>,
    /// The speaker's graceful restart capability, if it has one (RFC 4724).
    pub graceful_restart: Option<GracefulRestart>,
    /// Address families for which the speaker can receive several paths to a prefix (RFC 7911).
    pub takes_paths: BTreeSet<Family>,
    /// Address families for which the speaker can send several paths to a prefix.
    pub sends_paths: BTreeSet<Family>,
}

/// The graceful restart capability (RFC 4724).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GracefulRestart {
    /// True if the speaker has just restarted.
    pub is_restarted: bool,
    /// True if the speaker supports keeping routes when a NOTIFICATION ends the session (RFC 8538).
    pub notification: bool,
    /// Restart time: the number of seconds for which peers should keep the speaker's routes.
    pub seconds: u16,
    /// Address families that support graceful restart, each with whether forwarding state was preserved during the restart.
    pub families: Vec<(Family, bool)>,
}

impl Capabilities {
    /// Returns the address families that the speaker exchanges. A speaker that advertises no family at all exchanges IPv4.
    pub fn spoken(&self) -> BTreeSet<Family> {
        if self.families.is_empty() && !self.has_other_families {
            BTreeSet::from([Family::Ipv4])
        } else {
            self.families.clone()
        }
    }

    /// Parses one capability. Unknown and repeated capabilities are not errors. Returns `None` if the value is malformed.
    pub(crate) fn read(&mut self, code: u8, mut value: Reader<'_>) -> Option<()> {
        match code {
            MULTIPROTOCOL => {
                let (afi, _, safi) = (value.u16()?, value.u8()?, value.u8()?);
                let family = unicast(afi, safi);
                self.has_other_families |= family.is_none();
                self.families.extend(family);
            }
            ROUTE_REFRESH => self.route_refresh = true,
            EXTENDED_NEXT_HOP => {
                while !value.is_empty() {
                    let (afi, safi, next_hop) = (value.u16()?, value.u16()?, value.u16()?);
                    self.ipv4_by_ipv6 |= (afi, safi, next_hop) == (1, 1, 2);
                }
            }
            ROLE => self.roles.extend([value.u8()?]),
            GRACEFUL_RESTART => self.graceful_restart = Some(GracefulRestart::read(value)?),
            FOUR_BYTE_AS => self.asn = Some(value.u32()?),
            ADD_PATH => {
                while !value.is_empty() {
                    let (afi, safi, uses) = (value.u16()?, value.u8()?, value.u8()?);
                    // Ignore an entry with an undefined Send/Receive value.
                    let family = unicast(afi, safi).filter(|_| uses <= (RECEIVES | SENDS));
                    self.takes_paths.extend(family.filter(|_| uses & RECEIVES != 0));
                    self.sends_paths.extend(family.filter(|_| uses & SENDS != 0));
                }
            }
            ENHANCED_REFRESH => self.enhanced_refresh = true,
            _ => {}
        }
        Some(())
    }

    /// Encodes all capabilities, each as code, length and value.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut add = |code: u8, value: &[u8]| {
            bytes.extend([code, byte(value.len())]);
            bytes.extend(value);
        };
        for family in &self.families {
            let [high, low] = afi(*family).to_be_bytes();
            add(MULTIPROTOCOL, &[high, low, 0, 1]);
        }
        if self.route_refresh {
            add(ROUTE_REFRESH, &[]);
        }
        if self.ipv4_by_ipv6 {
            add(EXTENDED_NEXT_HOP, &[0, 1, 0, 1, 0, 2]);
        }
        self.roles.iter().for_each(|role| add(ROLE, &[*role]));
        if let Some(restart) = &self.graceful_restart {
            add(GRACEFUL_RESTART, &restart.encode());
        }
        if let Some(asn) = self.asn {
            add(FOUR_BYTE_AS, &asn.to_be_bytes());
        }
        let families = self.takes_paths.union(&self.sends_paths);
        let paths: Vec<u8> = families.flat_map(|family| self.paths(*family)).collect();
        if !paths.is_empty() {
            add(ADD_PATH, &paths);
        }
        if self.enhanced_refresh {
            add(ENHANCED_REFRESH, &[]);
        }
        bytes
    }

    /// Encodes the ADD-PATH entry for one address family.
    fn paths(&self, family: Family) -> [u8; 4] {
        let [high, low] = afi(family).to_be_bytes();
        let receives = if self.takes_paths.contains(&family) { RECEIVES } else { 0 };
        let sends = if self.sends_paths.contains(&family) { SENDS } else { 0 };
        [high, low, 1, receives | sends]
    }
}

impl GracefulRestart {
    const RESTARTED: u16 = 0x8000;
    const NOTIFICATION: u16 = 0x4000;
    const FORWARDED: u8 = 0x80;

    fn read(mut value: Reader<'_>) -> Option<GracefulRestart> {
        let flags = value.u16()?;
        let mut families = Vec::new();
        while !value.is_empty() {
            let (afi, safi, flags) = (value.u16()?, value.u8()?, value.u8()?);
            families.extend(unicast(afi, safi).map(|family| (family, flags & Self::FORWARDED != 0)));
        }
        Some(GracefulRestart {
            is_restarted: flags & Self::RESTARTED != 0,
            notification: flags & Self::NOTIFICATION != 0,
            seconds: flags & 0x0fff,
            families,
        })
    }

    fn encode(&self) -> Vec<u8> {
        let restarted = if self.is_restarted { Self::RESTARTED } else { 0 };
        let notification = if self.notification { Self::NOTIFICATION } else { 0 };
        let mut bytes = (restarted | notification | self.seconds.min(0x0fff)).to_be_bytes().to_vec();
        for (family, forwarded) in &self.families {
            bytes.extend(afi(*family).to_be_bytes());
            bytes.extend([1, if *forwarded { Self::FORWARDED } else { 0 }]);
        }
        bytes
    }
}
