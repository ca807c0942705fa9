//! Limits on the routes that a source may announce.

use tartan_dataplane::NextHop;
use tartan_model::{Cidr, Family};
use thiserror::Error;

use crate::{Candidate, Source};

/// The limits on the routes that one source may announce.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bounds {
    /// The ranges that must contain the source's prefixes. They never permit the default route; see `default_route`.
    pub allowed: Vec<Cidr>,
    /// Whether the source may announce a default route.
    pub default_route: bool,
    /// Maximum number of prefixes that the source may announce. If it exceeds the limit, all its candidates are removed, and
    /// new ones are rejected until its session is opened again. Keeping only some of its routes could cause routing loops.
    pub max_prefixes: usize,
}

/// The reason why an announcement is rejected.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Refusal {
    /// The source has no open session.
    #[error("{0} announces routes without an established session")]
    NotOpen(Source),
    /// The prefix is outside of the allowed ranges.
    #[error("{from} announces {prefix}, which is outside of the prefixes allowed for it")]
    NotAllowed {
        /// The source of the announcement.
        from: Source,
        prefix: Cidr,
    },
    /// The source may not announce a default route.
    #[error("{0} announces a default route, which is not allowed for it")]
    DefaultRoute(Source),
    /// An IPv6 prefix was announced with an IPv4 next hop, which cannot work.
    #[error("{from} announces {prefix} with an IPv4 next hop")]
    NextHopFamily {
        /// The source of the announcement.
        from: Source,
        prefix: Cidr,
    },
    /// This announcement exceeded the source's prefix limit.
    #[error("{from} announces more than {max} prefixes; none of them is used until its session is restarted")]
    LimitExceeded {
        /// The source of the announcement.
        from: Source,
        /// The source's prefix limit.
        max: usize,
    },
    /// The source is blocked, because an earlier announcement exceeded its prefix limit.
    #[error("{0} has announced too many prefixes; none is used until its session is restarted")]
    ShutOut(Source),
}

impl Bounds {
    /// Checks whether a source may announce this candidate.
    ///
    /// # Errors
    /// Fails if the prefix is not allowed, or if an IPv6 prefix has an IPv4 next hop.
    pub fn check(&self, source: Source, prefix: Cidr, candidate: &Candidate) -> Result<(), Refusal> {
        if prefix.length() == 0 && !self.default_route {
            return Err(Refusal::DefaultRoute(source));
        }
        if prefix.length() > 0 && !self.allowed.iter().any(|range| range.covers(&prefix)) {
            return Err(Refusal::NotAllowed { from: source, prefix });
        }
        let is_ipv4 = |hop: &NextHop| hop.gateway.is_ipv4();
        if prefix.family() == Family::Ipv6 && candidate.next_hops.iter().any(is_ipv4) {
            return Err(Refusal::NextHopFamily { from: source, prefix });
        }
        Ok(())
    }
}
