//! Reports on learned paths, for display to the user.

use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::Cidr;

use crate::attribute::Attributes;
use crate::best_path::Rejection;
use crate::speaker::next_hop_of;
use crate::table::Table;

/// A path that a peer announces, with the result of path selection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathReport {
    /// The destination prefix.
    pub prefix: Cidr,
    /// The peer's address.
    pub peer: IpAddr,
    /// Address of the router to which packets are forwarded.
    pub next_hop: IpAddr,
    /// The path's attributes, after the import filters were applied.
    pub attributes: Arc<Attributes>,
    /// The reason why the path was not selected, or `None` if it is in use.
    pub rejection: Option<Rejection>,
}

impl Table {
    /// Returns the paths to all prefixes, or only to prefixes within `range`. They are sorted by prefix, and for each prefix
    /// the paths in use come first.
    pub fn report(&self, range: Option<Cidr>) -> impl Iterator<Item = PathReport> {
        let is_asked = move |prefix: &&Cidr| range.is_none_or(|range| range.covers(prefix));
        self.prefixes().filter(is_asked).flat_map(move |prefix| {
            self.judge(prefix).into_iter().filter_map(move |(path, rejection)| {
                Some(PathReport {
                    prefix: *prefix,
                    peer: self.facts(path.peer)?.address,
                    next_hop: next_hop_of(&path.attributes),
                    attributes: path.attributes.clone(),
                    rejection,
                })
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::path::{PeerFacts, PeerId};
    use crate::prefix::Nlri;

    #[test]
    fn a_range_selects_the_prefixes_inside_it() {
        let (mut table, peer, router_id) = (Table::default(), PeerId(1), Ipv4Addr::new(192, 0, 2, 1));
        let address = router_id.into();
        table.set_peer(peer, PeerFacts { is_internal: false, asn: 65001, role: None, router_id, address });
        for prefix in ["10.0.0.0/8", "10.1.0.0/16", "10.1.2.0/24", "fd01::/64"] {
            let route = Nlri { prefix: prefix.parse().unwrap(), path_id: 0 };
            table.announce(peer, route, Arc::new(Attributes::own(address)));
        }
        let prefixes = |range: Option<&str>| -> Vec<String> {
            let paths = table.report(range.map(|range| range.parse().unwrap()));
            paths.map(|path| path.prefix.to_string()).collect()
        };
        assert_eq!(prefixes(Some("10.1.0.0/16")), ["10.1.0.0/16", "10.1.2.0/24"]);
        assert_eq!(prefixes(None).len(), 4);
    }
}
