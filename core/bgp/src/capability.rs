//! Capabilities: what a speaker says of itself in its OPEN (RFC 5492).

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

/// Values of ADD-PATH (RFC 7911, section 4): the speaker takes several paths to a prefix, or may announce them.
const RECEIVES: u8 = 1;
const SENDS: u8 = 2;

/// What a speaker can do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// The families whose unicast routes it exchanges (RFC 4760).
    pub families: BTreeSet<Family>,
    /// It offers routes of other kinds, such as EVPN.
    pub has_other_families: bool,
    /// It announces its routes again when asked (RFC 2918).
    pub route_refresh: bool,
    /// It marks where these begin and end (RFC 7313).
    pub enhanced_refresh: bool,
    /// It takes IPv4 routes by a next hop of IPv6 (RFC 8950).
    pub ipv4_by_ipv6: bool,
    /// The numbers of its role towards the other side, if it says one (RFC 9234). More than one is an error.
    pub roles: BTreeSet<u8>,
    /// Its AS number, if it sends those in four bytes (RFC 6793).
    pub asn: Option<Asn>,
    /// How it restarts (RFC 4724).
    pub graceful_restart: Option<GracefulRestart>,
    /// The families of which it takes several paths to a prefix (RFC 7911).
    pub takes_paths: BTreeSet<Family>,
    /// The families of which it may announce several paths to a prefix.
    pub sends_paths: BTreeSet<Family>,
}

/// What a speaker says of its restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GracefulRestart {
    /// It has just restarted.
    pub is_restarted: bool,
    /// A NOTIFICATION does not end its routes either (RFC 8538).
    pub notification: bool,
    /// For how many seconds its peers should keep its routes.
    pub seconds: u16,
    /// The families that it does this for, and whether it went on forwarding meanwhile.
    pub families: Vec<(Family, bool)>,
}

impl Capabilities {
    /// Returns the families that it exchanges. A speaker that offers none at all exchanges IPv4.
    pub fn spoken(&self) -> BTreeSet<Family> {
        if self.families.is_empty() && !self.has_other_families {
            BTreeSet::from([Family::Ipv4])
        } else {
            self.families.clone()
        }
    }

    /// Reads one capability. Others than these are no error, and neither is one that comes twice.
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
                    // Other values count as none.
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

    /// All of them, each behind its code and length.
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

    /// What ADD-PATH says of a family.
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
