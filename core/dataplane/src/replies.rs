//! The table and the routes that send a Service's replies through the interface on which the request has arrived.
//!
//! The kernel routes a reply before it restores the requested address as the source, so no rule can select by that address.
//! The table instead marks the reply with the *slot* of the interface that attracts the address, and a routing rule leads it to
//! that interface's router. Clients that have connected through another interface are remembered, and keep the usual route.

use std::net::IpAddr;

use tartan_model::{Cidr, Family, IfName};

use crate::docker::is_link;
use crate::nftables::CtDirection::{Original, Reply};
use crate::nftables::Field::{CtDestination, CtSource, Iifname};
use crate::nftables::KeyType::Address;
use crate::nftables::Statement::{Delete, InDirection, InState, IsDnat, Mark, Marked, Unmark, Update};
use crate::nftables::{
    ACCEPT, Base, BaseKind, ByFamily, Chain, CtState, DEVICES, Data, Hook, PODS, Rule, Set, Statement, Table,
    TableId, goto, is, is_family,
};
use crate::reserved::{REPLY_TABLES, mark, priority};
use crate::{Route, RouteTable, RoutingRule, Row, RulePriority, by_family};

pub const TABLE: TableId = TableId::inet("tartan.replies");
/// Maximum number of interfaces whose replies are routed.
pub const SLOTS: usize = 4;
/// The mark of each slot. Apart from [`mark::REPLY`], it borrows two bits that have no meaning during routing.
const MARKS: [u32; SLOTS] = [
    mark::REPLY,
    mark::REPLY | mark::PASSING,
    mark::REPLY | mark::TIER_ALLOWED,
    mark::REPLY | mark::PASSING | mark::TIER_ALLOWED,
];
pub const MARK_MASK: u32 = MARKS[SLOTS - 1];
/// How long a client counts as connected through another interface after its last packet.
const CLIENT_TIMEOUT_SECONDS: u32 = 86_400;

/// The addresses of each slot.
static ADDRESSES: [ByFamily; SLOTS] = [
    by_family!("addresses0", |name, F| Set::new(name, &[Address(F)])),
    by_family!("addresses1", |name, F| Set::new(name, &[Address(F)])),
    by_family!("addresses2", |name, F| Set::new(name, &[Address(F)])),
    by_family!("addresses3", |name, F| Set::new(name, &[Address(F)])),
];
/// Pairs the clients that have connected through another interface with the address.
static ELSEWHERE: ByFamily = by_family!("elsewhere", |name, F| Set::new(name, &[Address(F); 2])
    .with(Data::Dynamic)
    .limited_to(16_383));
/// The addresses that had more such clients than fit. All their replies keep the usual route.
static CROWDED: ByFamily =
    by_family!("crowded", |name, F| Set::new(name, &[Address(F)]).with(Data::Dynamic).limited_to(4_095));

/// Returns the table for the interfaces of the slots.
pub fn table(links: &[IfName]) -> Table {
    let mut requests = Vec::from([PODS, DEVICES].map(|prefix| vec![is(Iifname, prefix), ACCEPT]));
    let mut replies = vec![vec![Statement::ToThisHost, ACCEPT]];
    for f in Family::ALL {
        let pair = || vec![CtSource(Original, f), CtDestination(Original, f)];
        let address = || vec![CtDestination(Original, f)];
        let name = || ELSEWHERE[f].name.clone();
        for ((link, addresses), mark) in links.iter().zip(&ADDRESSES).zip(MARKS) {
            let rule = |rest: &[Statement]| -> Rule {
                [&[is_family(f), addresses[f].contains([CtDestination(Original, f)])], rest].concat()
            };
            requests.extend([
                rule(&[is_link(Iifname, link), InState(&[CtState::New]), Delete(name(), pair())]),
                rule(&[is_link(Iifname, link), ACCEPT]),
                rule(&[Update(name(), pair(), Some(CLIENT_TIMEOUT_SECONDS)), ACCEPT]),
                rule(&[Update(CROWDED[f].name.clone(), address(), Some(CLIENT_TIMEOUT_SECONDS)), ACCEPT]),
            ]);
            replies.push(rule(&[
                ELSEWHERE[f].lacks(pair()),
                CROWDED[f].lacks(address()),
                Unmark(MARK_MASK),
                Mark(mark),
                ACCEPT,
            ]));
        }
    }
    let reply = || vec![IsDnat, InDirection(Reply), goto("reply")];
    let unmark = || vec![vec![Marked(mark::REPLY), Unmark(MARK_MASK)]];
    // The kernel routes this host's own packet again if a chain of the type `route` has changed its mark.
    let rerouting = Base { kind: BaseKind::Route, hook: Hook::Output, priority: priority::OWN_REPLY_MARK };
    let chains = vec![
        Chain::new("request", requests),
        Chain::new("reply", replies),
        Chain::filter(
            "arriving",
            Hook::Prerouting,
            priority::REPLY_MARK,
            vec![reply(), vec![IsDnat, goto("request")]],
        ),
        Chain::filter("forwarded", Hook::Forward, priority::REPLY_UNMARK, unmark()),
        Chain { name: "sending".into(), base: Some(rerouting), rules: vec![reply()] },
        Chain::filter("sent", Hook::Output, priority::REPLY_UNMARK, unmark()),
    ];
    let sets = ADDRESSES.iter().chain([&ELSEWHERE, &CROWDED]).flat_map(|both| &both.0).collect();
    Table { id: TABLE, sets, chains }
}

/// Returns the row that assigns an address to a slot.
pub fn address(slot: usize, address: IpAddr) -> Option<Row> {
    Some(ADDRESSES.get(slot)?.element(TABLE, (address,)))
}

/// Returns the rows that send a slot's replies to some clients through a router.
pub fn routes(slot: usize, clients: &[Cidr], link: &IfName, router: IpAddr, first: RulePriority) -> Vec<Row> {
    let table = REPLY_TABLES.clone().nth(slot).and_then(RouteTable::new);
    let Some((table, mark)) = table.zip(MARKS.get(slot).copied()) else { return Vec::new() };
    let family = Family::of(router);
    // Without `SkipUnmarked`, a new rule that has no priority would land inside Tartan's range.
    let rules = [
        RoutingRule::End(family, first),
        RoutingRule::SkipUnmarked(family, first),
        RoutingRule::Reply { family, mark, table, first },
    ];
    let mut rows = Vec::from(rules.map(Row::RoutingRule));
    rows.extend(
        clients.iter().map(|range| Row::Route(Route { table, ..Route::via(*range, router, link, None) })),
    );
    rows
}
