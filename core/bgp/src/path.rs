//! A path to a prefix, and the peer that announces it.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use crate::Asn;
use crate::attribute::Attributes;
use crate::filter::Action;
use crate::role::Role;

/// A peer, numbered by the speaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerId(pub u16);

/// What of a peer decides between its paths and others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerFacts {
    /// It is of the same AS.
    pub is_internal: bool,
    /// The number of its AS.
    pub asn: Asn,
    /// What that is to this one, if that is known (RFC 9234).
    pub role: Option<Role>,
    /// Its BGP identifier.
    pub router_id: Ipv4Addr,
    /// Its address.
    pub address: IpAddr,
}

/// A path to a prefix. There may be a million of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Path {
    /// Who announced it.
    pub peer: PeerId,
    /// Tells it from other paths of the peer to the same prefix (RFC 7911).
    pub id: u32,
    /// The peer's attributes with the changes of the import filters.
    pub attributes: Arc<Attributes>,
    /// The peer's attributes. New filters start from them, so the peer need not announce its routes again.
    pub(crate) received: Arc<Attributes>,
    /// What the import filters decide about it.
    pub verdict: Action,
    /// It is of before the peer's restart, or the peer is announcing all its paths again.
    pub is_stale: bool,
}

impl Path {
    /// Returns true if both paths came in one message, and the filters treated them alike.
    pub(crate) fn is_twin_of(&self, other: &Path) -> bool {
        Arc::ptr_eq(&self.attributes, &other.attributes)
            && (self.peer, self.id, self.verdict) == (other.peer, other.id, other.verdict)
    }
}
