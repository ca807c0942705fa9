//! Best path selection among the paths to a prefix (RFC 4271, section 9.1.2.2).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use crate::Asn;
use crate::attribute::{Origin, code};
use crate::path::{Path, PeerFacts};

/// The reason why a path was not selected. Variants with two values hold this path's value, then the better path's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The AS path contains this speaker's AS.
    OwnAs(Asn),
    /// This speaker is the route's originator, or its cluster has reflected the route before (RFC 4456, section 8).
    Reflected,
    /// The next hop is missing, or is an address of this speaker.
    OwnNextHop,
    /// This node has no route to the path's next hop, and another path is usable.
    UnreachableNextHop,
    /// The attribute with this type code is malformed or missing (RFC 7606).
    Malformed(u8),
    /// The session does not carry the route's address family.
    Family,
    /// A rule in the peer's import filters rejects the route.
    Filter,
    /// The prefix is in a Service IP range, which every node handles locally.
    Service,
    /// A route leak: given the roles of the two ASes, the peer must not announce this route (RFC 9234).
    Leak,
    /// Another path has a higher local preference.
    LocalPreference(u32, u32),
    /// Another path has a shorter AS path.
    PathLength(usize, usize),
    /// Another path has a better origin.
    Origin(Origin, Origin),
    /// Another path from the same neighboring AS has a lower MED.
    Med(u32, u32),
    /// This path was learned over iBGP, and another path over eBGP.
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

/// A path, with the properties of the peer that announced it.
pub(crate) type Candidate<'a> = (&'a Path, PeerFacts);

/// Returns the best paths, which are all equally good. Calls `reject` for each other path, with the reason.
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
    // MED is comparable only between paths from the same neighboring AS. Comparing one path at a time would make the result
    // depend on the order of the paths.
    let med = |path: &Path| path.attributes.med.unwrap_or(0);
    if left.iter().any(|(path, _)| med(path) > 0) {
        // Find the lowest MED per AS instead of comparing all pairs, because a peer may announce thousands of paths to a
        // prefix.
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

/// Keeps the paths with the lowest key. Calls `reject` for each other path, with its key and the lowest key.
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
