//! Keeps each bridge's multicast membership queries (IGMP and MLD) on its own node.
//!
//! In a layer 2 segment that spans nodes, all bridges query from the same address. Each therefore yields to any other: after
//! receiving a query, it sends none for 255 s (net/bridge/br_multicast.c, `br_multicast_select_querier`). If two queries
//! crossed in a tunnel, no bridge would query, and pods whose reports were lost would get no multicast.

use tartan_model::Family::{Ipv4, Ipv6};

use crate::antispoof::is_frame_of;
use crate::nftables::{ACCEPT, Chain, DEVICES, DROP, Field, Hook, ICMPV6, IGMP, is, is_not};
use crate::reserved::priority::GUARDS;

/// The ICMPv6 type of an MLD query (RFC 2710, section 3.1).
const MLD_QUERY: &[u8] = &[130];

/// Returns the chain of the `bridge` table that drops this node's queries on tunnel ports. The queries and reports of pods
/// still reach the other nodes.
///
/// The chain is not one of the optional [`Parts`](crate::Parts), because it must also exist while those are unknown. A single
/// leaked query would silence the other nodes.
pub(crate) fn chain() -> Chain {
    let rules = vec![
        vec![is_not(Field::Oifname, DEVICES), ACCEPT],
        // A bridge sends its IGMP queries from 0.0.0.0.
        vec![is_frame_of(Ipv4), is(Field::Protocol, IGMP), is(Field::Source(Ipv4), &[0; 4]), DROP],
        vec![is_frame_of(Ipv6), is(Field::Protocol, ICMPV6), is(Field::IcmpType, MLD_QUERY), DROP],
    ];
    Chain::filter("queries", Hook::Output, GUARDS, rules)
}
