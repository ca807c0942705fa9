//! The tables that let another node take a LoadBalancer address from this one while no agent runs here.
//!
//! Proxy neighbor entries never expire. An *eviction* is an ARP or NDP request with a marker in an unused field. After one, the
//! kernel drops all requests for that address.

use tartan_model::Family;

use crate::by_family;
use crate::nftables::KeyType::Address;
use crate::nftables::{
    ByFamily, Chain, DROP, Data, Field, Hook, ICMPV6, Set, Statement, Table, TableFamily, TableId, goto, is,
    is_family,
};
use crate::reserved::priority;

pub const TABLE_NAME: &str = "tartan.eviction";
/// The target hardware address of an eviction by ARP.
pub const ARP_MARKER: [u8; 6] = *b"\x02evict";
/// The reserved field of an eviction by NDP, which other receivers ignore (RFC 4861, section 4.3).
pub const NDP_MARKER: [u8; 4] = *b"evic";
const SOLICITATION: &[u8] = &[135];

/// The addresses that can be evicted.
pub static HELD: ByFamily =
    by_family!("held", |name, F| Set::new(name, &[Address(F)]).listed_as(target_field(F)));
pub static EVICTED: ByFamily = by_family!("evicted", |name, F| Set::new(name, &[Address(F)])
    .listed_as(target_field(F))
    .with(Data::Dynamic)
    .limited_to(16_384));

/// nft 1.0.6 has no name for the target of Neighbor Discovery. Newer releases list it as a number, too, in a chain of its own.
const fn target_field(family: Family) -> &'static [Field] {
    match family {
        Family::Ipv4 => &[],
        Family::Ipv6 => &[Field::NdTarget],
    }
}

pub fn table_id(family: Family) -> TableId {
    let family = if family == Family::Ipv4 { TableFamily::Arp } else { TableFamily::Inet };
    TableId { family, name: TABLE_NAME }
}

pub fn table(family: Family) -> Table {
    let (is_request, is_eviction, target) = match family {
        Family::Ipv4 => (Vec::new(), is(Field::ArpTargetMac, &ARP_MARKER), Field::ArpTargetIpv4),
        Family::Ipv6 => {
            // The hop limit proves that the sender is on the link.
            let is_solicitation = vec![
                is_family(family),
                is(Field::HopLimit(Family::Ipv6), &[255]),
                is(Field::Protocol, ICMPV6),
                is(Field::IcmpType, SOLICITATION),
            ];
            (is_solicitation, is(Field::Raw { offset: 4, length: 4 }, &NDP_MARKER), Field::NdTarget)
        }
    };
    let remember = Statement::Update(EVICTED[family].name.clone(), vec![target], None);
    let rules = vec![
        vec![is_eviction, HELD[family].contains([target]), remember],
        vec![EVICTED[family].contains([target]), DROP],
    ];
    let entry = [is_request, vec![goto("request")]].concat();
    Table {
        id: table_id(family),
        sets: vec![&HELD[family], &EVICTED[family]],
        chains: vec![
            Chain::new("request", rules),
            Chain::filter("requests", Hook::Input, priority::GUARDS, vec![entry]),
        ],
    }
}
