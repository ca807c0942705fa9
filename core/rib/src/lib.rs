//! The routing table (RIB) between routing protocols and the kernel.
//!
//! Each source, a protocol's session with one peer, announces candidates for prefixes. The best candidates for a prefix
//! become one route, with the next hops of all of them. The caller installs it: [`Rib::take_changes`] names the prefixes
//! whose route changed.
//!
//! The table does no I/O and has no clock.

mod bounds;
mod rib;

use std::fmt;
use std::net::IpAddr;

use tartan_dataplane::NextHops;
use tartan_model::Cidr;

pub use bounds::{Bounds, Refusal};
pub use rib::{BestRoute, MAX_NEXT_HOPS, Rib};

/// Who announces routes: a protocol's session with one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Source {
    /// The protocol's name in lower case, as people see it.
    pub protocol: &'static str,
    /// The peer's address.
    pub peer: IpAddr,
}

/// How good a candidate is; the lowest is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Preference {
    /// The administrative distance: how far the source is trusted, whatever its metric.
    pub distance: u8,
    /// The protocol's own metric.
    pub metric: u32,
}

/// A route that a source offers for a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// How good it is.
    pub preference: Preference,
    /// Where it leads.
    pub next_hops: NextHops,
}

/// What a source reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Update {
    /// The session with the source has started, or its bounds have changed. Candidates outside of them are removed.
    Open(Source, Bounds),
    /// The source has a route to a prefix. This replaces its previous candidate, also if it is refused.
    Announce(Source, Cidr, Candidate),
    /// The source has no route to a prefix any more.
    Withdraw(Source, Cidr),
    /// The source is gone, and its candidates with it.
    Close(Source),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.protocol, self.peer)
    }
}
