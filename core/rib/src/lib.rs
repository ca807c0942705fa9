//! The routing table (RIB) between routing protocols and the kernel.
//!
//! A source is a routing protocol's session with one peer. Each source announces candidate routes for prefixes. The best
//! candidates for a prefix are merged into one route that has all their next hops. The caller installs the routes:
//! [`Rib::take_changes`] returns the prefixes whose route has changed.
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

/// A source of routes: a routing protocol's session with one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Source {
    /// The protocol's name in lower case, as shown to the user.
    pub protocol: &'static str,
    /// The peer's address.
    pub peer: IpAddr,
}

/// The rank of a candidate route. Lower values are preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Preference {
    /// The administrative distance, which ranks the trust in the source. It takes precedence over the metric.
    pub distance: u8,
    /// The protocol's own metric.
    pub metric: u32,
}

/// A route that a source offers for a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub preference: Preference,
    pub next_hops: NextHops,
}

/// An event from a route source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Update {
    /// The session with the source has started, or its bounds have changed. Candidates that violate the bounds are removed.
    Open(Source, Bounds),
    /// The source announces a route to a prefix. Its previous candidate for the prefix is removed, even if the new one is
    /// rejected.
    Announce(Source, Cidr, Candidate),
    /// The source withdraws its route to a prefix.
    Withdraw(Source, Cidr),
    /// The session with the source has ended. All its candidates are removed.
    Close(Source),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.protocol, self.peer)
    }
}
