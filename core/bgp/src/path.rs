//! A path to a prefix, and the peer that announces it.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use crate::Asn;
use crate::attribute::Attributes;
use crate::filter::Action;
use crate::role::Role;

/// The number by which the speaker identifies a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerId(pub u16);

/// The properties of a peer that affect path selection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerFacts {
    /// True if the peer is in the local AS (iBGP).
    pub is_internal: bool,
    /// The peer's AS number.
    pub asn: Asn,
    /// The role of the peer's AS relative to the local AS, if known (RFC 9234).
    pub role: Option<Role>,
    /// The peer's BGP identifier.
    pub router_id: Ipv4Addr,
    /// The peer's IP address.
    pub address: IpAddr,
}

/// A path to a prefix. Keep this type small, because there may be a million paths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Path {
    /// The peer that announced the path.
    pub peer: PeerId,
    /// ADD-PATH identifier, which distinguishes this path from the peer's other paths to the same prefix (RFC 7911).
    pub id: u32,
    /// The attributes after the import filters were applied.
    pub attributes: Arc<Attributes>,
    /// The attributes as received. Changed filters are applied to them, so the peer does not need to announce its routes again.
    pub(crate) received: Arc<Attributes>,
    /// The import filters' decision about the path.
    pub verdict: Action,
    /// True if the path was received before the peer's restart or the current route refresh, and has not been announced again
    /// yet.
    pub is_stale: bool,
}

impl Path {
    /// Returns true if both paths arrived in the same UPDATE, and the filters treated them identically.
    pub(crate) fn is_twin_of(&self, other: &Path) -> bool {
        Arc::ptr_eq(&self.attributes, &other.attributes)
            && (self.peer, self.id, self.verdict) == (other.peer, other.id, other.verdict)
    }
}
