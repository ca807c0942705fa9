//! The choice between the paths to a prefix, step by step (RFC 4271, section 9.1.2.2).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use crate::Asn;
use crate::attribute::{Origin, code};
use crate::path::{Path, PeerFacts};

/// The step of the choice that decided against a path, with the path's own value and the better one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The AS path contains this speaker's AS.
    OwnAs(Asn),
    /// This speaker is the route's originator, or its cluster has reflected the route before (RFC 4456, section 8).
    Reflected,
    /// The next hop is missing, or is an address of this speaker.
    OwnNextHop,
    /// This node has no route to its next hop, and another path is usable.
    UnreachableNextHop,
    /// The attribute with this type code is malformed or missing (RFC 7606).
    Malformed(u8),
    /// The session does not carry the route's address family.
    Family,
    /// A rule of the peer's import filters.
    Filter,
    /// It leads to Services, which every node reaches by itself.
    Service,
    /// By the roles of both ASes the peer must not have announced it (RFC 9234).
    Leak,
    /// This AS prefers another path.
    LocalPreference(u32, u32),
    /// Another path passes fewer ASes.
    PathLength(usize, usize),
    /// Another path has a better origin.
    Origin(Origin, Origin),
    /// The neighboring AS prefers another of its links to this one.
    Med(u32, u32),
    /// Another path comes from an external peer, this one from an internal one.
    Internal,
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::OwnAs(asn) => write!(
                f,
                "loop: the AS path contains this node's AS {asn} more often than numAllowedLocalASNumbers allows"
            ),
            Rejection::Reflected => f.write_str("loop: the route has this node's router ID or cluster ID"),
            Rejection::OwnNextHop => f.write_str("the next hop is missing, or is this node"),
            Rejection::UnreachableNextHop => {
                f.write_str("this node has no route to the next hop; set reachableBy in the BGPPeer")
            }
            Rejection::Malformed(code::AS_PATH) => {
                f.write_str("malformed AS path, or confederation segments from a peer in another AS")
            }
            Rejection::Malformed(code) => write!(f, "malformed or missing attribute of type {code}"),
            Rejection::Family => f.write_str("the session does not carry this address family"),
            Rejection::Filter => f.write_str("rejected by an import filter"),
            Rejection::Service => f.write_str("inside a Service IP range, which this node handles locally"),
            Rejection::Leak => f.write_str("a route leak: the peer may only advertise it to customers"),
            Rejection::LocalPreference(own, best) => write!(f, "lower local preference: {own}, not {best}"),
            Rejection::PathLength(own, best) => write!(f, "longer AS path: {own} ASes, not {best}"),
            Rejection::Origin(own, best) => write!(f, "worse origin: {own}, not {best}"),
            Rejection::Med(own, best) => write!(f, "higher MED from the same AS: {own}, not {best}"),
            Rejection::Internal => f.write_str("learned over iBGP, and an eBGP path is preferred"),
        }
    }
}

/// A path with the facts of its peer.
pub(crate) type Candidate<'a> = (&'a Path, PeerFacts);

/// Returns the paths that are equally good and better than all others. `reject` gets each of the others.
pub(crate) fn choose<'a>(
    mut left: Vec<Candidate<'a>>,
    mut reject: impl FnMut(&'a Path, Rejection),
) -> Vec<Candidate<'a>> {
    // Most prefixes have one path.
    if left.len() < 2 {
        return left;
    }
    keep_lowest(
        &mut left,
        |(path, _)| Reverse(path.attributes.preference()),
        |path, own, best| reject(path, Rejection::LocalPreference(own.0, best.0)),
    );
    keep_lowest(
        &mut left,
        |(path, _)| path.attributes.path_length(),
        |path, own, best| reject(path, Rejection::PathLength(own, best)),
    );
    keep_lowest(
        &mut left,
        |(path, _)| path.attributes.origin,
        |path, own, best| reject(path, Rejection::Origin(own, best)),
    );
    // Only links to one AS are compared by what it prefers. Path by path the result would depend on their order.
    let med = |path: &Path| path.attributes.med.unwrap_or(0);
    if left.iter().any(|(path, _)| med(path) > 0) {
        // A peer may announce thousands of paths to a prefix: they are not compared in pairs.
        let mut lowest: BTreeMap<Option<Asn>, u32> = BTreeMap::new();
        for (path, _) in &left {
            let lowest = lowest.entry(path.attributes.neighbor_as()).or_insert(u32::MAX);
            *lowest = med(path).min(*lowest);
        }
        left.retain(|(path, _)| {
            let lowest = lowest.get(&path.attributes.neighbor_as()).copied();
            let better = lowest.filter(|lowest| *lowest < med(path));
            if let Some(better) = better {
                reject(path, Rejection::Med(med(path), better));
            }
            better.is_none()
        });
    }
    keep_lowest(&mut left, |(_, facts)| facts.is_internal, |path, _, _| reject(path, Rejection::Internal));
    left
}

/// Keeps the paths with the lowest key. `reject` gets each of the others, with its key and the lowest.
fn keep_lowest<'a, K: Ord + Copy>(
    left: &mut Vec<Candidate<'a>>,
    key: impl Fn(&Candidate<'a>) -> K,
    mut reject: impl FnMut(&'a Path, K, K),
) {
    let Some(lowest) = left.iter().map(&key).min() else { return };
    left.retain(|candidate| {
        let own = key(candidate);
        if own > lowest {
            reject(candidate.0, own, lowest);
        }
        own == lowest
    });
}
