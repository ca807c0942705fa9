//! The paths that BGP peers announce, and why this node does not use some of them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::mpsc::Receiver;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::BgpRouteRow;
use tartan_bgp::{PathReport, Rejection};
use tartan_dataplane::NextHop;
use tartan_decide::{BgpPeer, LearnedRouteContext};
use tartan_model::{Cidr, IfName, NodeName};

use crate::reply::failure;
use crate::routing::links::{candidate, is_on_link, source};
use crate::routing::next_hops::Resolver;

/// Maximum number of paths in one answer. More would not fit into a message on the agent's socket.
pub(super) const MAX_PATHS: usize = 50_000;

/// A pending query for BGP paths. The speaker's threads answer it, so that the event loop does not have to wait.
pub(crate) struct PathsQuery {
    /// The pending answer of each link's server.
    pub(super) links: Vec<LinkPaths>,
    /// The peers, with the limits on what they may announce.
    pub(super) peers: BTreeMap<IpAddr, BgpPeer>,
    /// Identifies the routes that would bypass encryption.
    pub(super) facts: LearnedRouteContext,
    /// The gateways of the next hops that are not on a link.
    pub(super) resolver: Resolver,
    /// The names of the other nodes, by address.
    pub(super) names: HashMap<IpAddr, NodeName>,
}

/// The paths of the peers on one link.
pub(super) struct LinkPaths {
    /// Receives the server's answer, which has [`MAX_PATHS`] + 1 paths if there are too many.
    pub(super) paths: Receiver<Vec<PathReport>>,
    /// The link on which next hops must be.
    pub(super) link: IfName,
    /// The link's subnets.
    pub(super) networks: Vec<Cidr>,
}

impl PathsQuery {
    /// Waits for the servers, and returns the rows of `tartan bgp routes`. Fails with more than [`MAX_PATHS`] paths.
    pub(crate) fn rows(self) -> Result<Vec<BgpRouteRow>, Failure> {
        let mut rows = Vec::new();
        let mut highest: HashMap<Cidr, u32> = HashMap::new();
        for link in &self.links {
            // A server that has stopped contributes no paths.
            for path in link.paths.recv().unwrap_or_default() {
                let (row, preference) = (self.row(link, &path), path.attributes.preference());
                if row.best {
                    let highest = highest.entry(row.prefix).or_default();
                    *highest = preference.max(*highest);
                }
                rows.push((row, preference));
            }
        }
        if rows.len() > MAX_PATHS {
            let message =
                format!("there are more than {MAX_PATHS} paths; filter by prefix: tartan bgp routes PREFIX");
            return Err(failure(FailureCode::Invalid, message));
        }
        // Each link's server has compared only its own paths, so compare LOCAL_PREF across links here.
        let compare = |(mut row, own): (BgpRouteRow, u32)| {
            if let Some(best) = highest.get(&row.prefix).filter(|best| row.best && **best > own) {
                (row.best, row.reason) = (false, Some(Rejection::LocalPreference(own, *best).to_string()));
            }
            row
        };
        let mut rows: Vec<BgpRouteRow> = rows.into_iter().map(compare).collect();
        // The sort is stable, so it keeps the order of each link's paths.
        rows.sort_by_key(|row| row.prefix);
        Ok(rows)
    }

    fn row(&self, link: &LinkPaths, path: &PathReport) -> BgpRouteRow {
        let PathReport { prefix, peer, next_hop, attributes, rejection } = path;
        let reason = rejection.map(|step| step.to_string()).or_else(|| self.refusal(link, path));
        let large = attributes.large_communities.iter().map(ToString::to_string);
        BgpRouteRow {
            prefix: *prefix,
            next_hops: vec![*next_hop],
            peer: self.names.get(peer).map_or_else(|| peer.to_string(), ToString::to_string),
            as_path: attributes.asns().collect(),
            communities: attributes.communities.iter().map(ToString::to_string).chain(large).collect(),
            best: reason.is_none(),
            reason,
        }
    }

    /// Returns the reason why the routing table rejects a path that the speaker has selected, if it does.
    fn refusal(&self, on: &LinkPaths, path: &PathReport) -> Option<String> {
        let PathReport { prefix, peer, next_hop, attributes, .. } = path;
        if !is_on_link(*next_hop, &on.networks) {
            if is_on_link(*peer, &on.networks) || self.facts.is_tunnelled(prefix) {
                return Some(format!("next hop {next_hop} is not on this node's link {}", on.link));
            }
            if prefix.length() > 0 && !prefix.contains(*next_hop) && !self.resolver.reaches(*next_hop) {
                return Some(format!(
                    "this node has no route to next hop {next_hop}; set reachableBy in the BGPPeer"
                ));
            }
        }
        if !is_on_link(*peer, &on.networks) {
            if is_on_link(*next_hop, &[]) {
                return Some(format!("next hop {next_hop} is link-local, but the peer is on another link"));
            }
            if prefix.length() > 0 && prefix.contains(*next_hop) && !is_on_link(*next_hop, &on.networks) {
                return Some(format!(
                    "the prefix contains its next hop {next_hop}, so the route would be recursive"
                ));
            }
        }
        if self.facts.bypasses_encryption(prefix) {
            return Some("the route would let traffic between pods bypass encryption".into());
        }
        // A default route contains every next hop. It is checked against the peer's limits below.
        if prefix.length() > 0 && prefix.contains(*next_hop) {
            return Some(format!(
                "the prefix contains its next hop {next_hop}, so this node reaches the prefix without this route"
            ));
        }
        let bounds = &self.peers.get(peer)?.bounds;
        let next_hops = NextHop::new(*next_hop, on.link.clone()).into();
        let refused = bounds.check(source(*peer), *prefix, &candidate(next_hops, attributes.preference()));
        refused.err().map(|refusal| refusal.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::channel;

    use tartan_bgp::{Attributes, Community, PeerConfig, Segment};
    use tartan_rib::Bounds;

    use super::*;

    const PEER: &str = "192.0.2.254";

    fn path(prefix: &str, next_hop: &str, rejection: Option<Rejection>) -> PathReport {
        let (prefix, peer, next_hop) = (prefix.parse(), PEER.parse(), next_hop.parse().unwrap());
        let as_path = vec![Segment::Sequence(vec![65000, 65010])];
        let communities = vec![Community((65000 << 16) + 7)];
        let attributes = Arc::new(Attributes { as_path, communities, ..Attributes::own(next_hop) });
        PathReport { prefix: prefix.unwrap(), peer: peer.unwrap(), next_hop, attributes, rejection }
    }

    /// Returns the rows for these paths from a router that may announce prefixes within 10.0.0.0/8.
    fn rows(paths: Vec<PathReport>) -> Result<Vec<BgpRouteRow>, Failure> {
        rows_of_links(vec![paths])
    }

    /// Returns the rows for several links, given the paths on each.
    fn rows_of_links(links: Vec<Vec<PathReport>>) -> Result<Vec<BgpRouteRow>, Failure> {
        let config = PeerConfig::new(65000, 10);
        let allowed = vec!["10.0.0.0/8".parse().unwrap()];
        let bounds = Bounds { allowed, default_route: false, max_prefixes: 10 };
        let peer = BgpPeer { config, password: None, bounds, bfd: None };
        let link = |paths| {
            let (answer, answered) = channel();
            answer.send(paths).unwrap();
            let networks = vec!["192.0.2.0/24".parse().unwrap()];
            LinkPaths { paths: answered, link: "eth0".parse().unwrap(), networks }
        };
        let query = PathsQuery {
            links: links.into_iter().map(link).collect(),
            peers: BTreeMap::from([(PEER.parse().unwrap(), peer)]),
            facts: LearnedRouteContext::default(),
            resolver: Resolver::default(),
            names: HashMap::new(),
        };
        query.rows()
    }

    #[test]
    fn local_preference_is_compared_over_all_links() {
        let with = |local_pref| {
            let path = path("10.1.0.0/16", PEER, None);
            let attributes = Attributes { local_pref, ..(*path.attributes).clone() };
            PathReport { attributes: Arc::new(attributes), ..path }
        };
        let rows = rows_of_links(vec![vec![with(Some(0))], vec![with(None)], vec![with(Some(100))]]).unwrap();
        let reasons: Vec<Option<&str>> = rows.iter().map(|row| row.reason.as_deref()).collect();
        assert_eq!(reasons, [Some("lower local preference: 0, not 100"), None, None]);
        assert_eq!(rows.iter().map(|row| row.best).collect::<Vec<_>>(), [false, true, true]);
    }

    #[test]
    fn a_path_that_is_not_used_has_a_reason() {
        let paths = vec![
            path("10.1.0.0/16", PEER, None),
            path("10.1.0.0/16", PEER, Some(Rejection::PathLength(2, 1))),
            path("10.2.0.0/16", "198.51.100.1", None),
            path("172.16.0.0/12", PEER, None),
            path("192.0.2.0/24", PEER, None),
        ];
        let rows = rows(paths).unwrap();
        let reasons: Vec<&str> = rows.iter().map(|row| row.reason.as_deref().unwrap_or_default()).collect();
        assert_eq!(
            reasons,
            [
                "",
                "longer AS path: 2 ASes, not 1",
                "next hop 198.51.100.1 is not on this node's link eth0",
                "bgp 192.0.2.254 announces 172.16.0.0/12, which is outside of the prefixes allowed for it",
                "the prefix contains its next hop 192.0.2.254, so this node reaches the prefix without this route",
            ]
        );
        assert_eq!(rows.iter().map(|row| row.best).collect::<Vec<_>>(), [true, false, false, false, false]);
        assert_eq!(rows[0].as_path, [65000, 65010]);
        assert_eq!(rows[0].communities, ["65000:7"]);
    }

    #[test]
    fn the_number_of_paths_in_an_answer_is_limited() {
        let path = path("10.1.0.0/16", PEER, None);
        assert_eq!(rows(vec![path.clone(); MAX_PATHS]).unwrap().len(), MAX_PATHS);
        let refused = rows(vec![path; MAX_PATHS + 1]).unwrap_err();
        assert!(refused.message.contains("tartan bgp routes PREFIX"), "{refused}");
    }
}
