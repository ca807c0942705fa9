//! The chains of the egress table. They name no pod and no gateway.

use tartan_model::Family;

use super::{
    DESTINATIONS, DIRECT_GATEWAYS, EXCEPTIONS, EXEMPT, FLOATING, FORMER, LOCAL_PODS, NODES, SELECTED, SERVED,
    SOURCES, TABLE,
};
use crate::nftables::CtDirection::{Original, Reply};
use crate::nftables::Field::{CtDestination, CtSource, Destination, HopLimit, NextHop, Source};
use crate::nftables::Statement::{
    InDirection, InState, IsDnat, Mark, Marked, SetHopLimit, TranslateSource, Unmark,
};
use crate::nftables::{
    ACCEPT, Chain, CtState, DEVICES, DROP, Field, Hook, ICMP, ICMPV6, RETURN, Rule, Statement, Table, goto,
    is, is_family, is_not, jump,
};
use crate::reserved::mark::EGRESS;
use crate::reserved::priority;

/// The hop limit of packets between a pod's node and its gateway. No router forwards such a packet.
const ONE_HOP: u8 = 1;
/// The hop limit with which these packets continue.
const RESTORED_HOPS: u8 = 64;

pub fn table() -> Table {
    let sets = [
        &SELECTED,
        &DESTINATIONS,
        &SOURCES,
        &EXCEPTIONS,
        &FORMER,
        &SERVED,
        &EXEMPT,
        &NODES,
        &LOCAL_PODS,
        &DIRECT_GATEWAYS,
        &FLOATING,
    ];
    let chains = vec![
        Chain::new("unselected", for_both(unselected)),
        Chain::new("classify", for_both(classify)),
        Chain::new("last_hop", for_both(last_hop)),
        Chain::new("to_pod", for_both(to_pod)),
        Chain::new("check", for_both(check)),
        Chain::filter("arriving", Hook::Prerouting, priority::EGRESS_STEERING, for_both(arriving)),
        Chain::filter("leaving", Hook::Postrouting, priority::EGRESS_BEFORE_NAT, leaving()),
        Chain::nat("translate", Hook::Postrouting, priority::EGRESS_SOURCE_NAT, for_both(translate)),
        // A tunnel's outer packet would inherit the mark.
        Chain::filter(
            "guard",
            Hook::Postrouting,
            priority::EGRESS_GUARD,
            vec![vec![Marked(EGRESS), Unmark(EGRESS), goto("check")]],
        ),
    ];
    Table { id: TABLE, sets: sets.into_iter().flat_map(|both| &both.0).collect(), chains }
}

/// Returns the matches for the packets, in both directions, of connections that selected pods have opened.
pub(crate) fn selected_connections() -> Vec<Rule> {
    for_both(|f| vec![vec![SELECTED[f].contains([CtSource(Original, f)])]])
}

/// Returns the rules for IPv4 and then those for IPv6, each limited to its family.
fn for_both(rules: fn(Family) -> Vec<Rule>) -> Vec<Rule> {
    let mut all = Vec::new();
    for family in Family::ALL {
        for rule in rules(family) {
            all.push([vec![is_family(family)], rule].concat());
        }
    }
    all
}

fn is_local(pod: Field, family: Family) -> Statement {
    LOCAL_PODS[family].contains([pod])
}

fn is_remote(pod: Field, family: Family) -> Statement {
    LOCAL_PODS[family].lacks([pod])
}

/// Marks a selected pod's packet if it must leave through the gateway. Packets without a conntrack entry are marked too,
/// because NAT skips them and they would leave with the pod's address.
fn classify(f: Family) -> Vec<Rule> {
    vec![
        vec![InDirection(Reply), RETURN],
        vec![EXEMPT[f].contains([Destination(f); 2]), RETURN],
        vec![NODES[f].contains([Destination(f)]), is_local(Source(f), f), RETURN],
        // Another node has steered a packet with one hop left, because it does not know that address yet.
        vec![NODES[f].contains([Destination(f)]), is_not(HopLimit(f), &[ONE_HOP]), RETURN],
        vec![NODES[f].contains([Destination(f)]), IsDnat, RETURN],
        vec![Statement::ToThisHost, RETURN],
        vec![is_local(Source(f), f), DESTINATIONS[f].lacks([Source(f), Destination(f)]), goto("unselected")],
        // Another node's pod has connected to a Service on this node. Its own node did not steer the connection.
        vec![is_remote(Source(f), f), IsDnat, is_not(HopLimit(f), &[ONE_HOP]), RETURN],
        vec![Mark(EGRESS)],
    ]
}

/// Drops the packets of a connection that is no longer selected, but would keep the pod's address.
fn unselected(f: Family) -> Vec<Rule> {
    vec![vec![
        Statement::IsConfirmed,
        Statement::IsNotSnat,
        FORMER[f].contains([Source(f), Destination(f)]),
        DROP,
    ]]
}

/// Runs after DNAT and before routing.
fn arriving(f: Family) -> Vec<Rule> {
    vec![
        vec![SELECTED[f].contains([Source(f)]), jump("classify")],
        vec![is(HopLimit(f), &[ONE_HOP]), is_remote(Source(f), f), goto("last_hop")],
    ]
}

/// Raises the hop limit of the packets that this node expects from another node.
fn last_hop(f: Family) -> Vec<Rule> {
    let to_selected_pod = || vec![is_local(Destination(f), f), SELECTED[f].contains([Destination(f)])];
    let restore = || vec![SetHopLimit(f, RESTORED_HOPS), ACCEPT];
    vec![
        [vec![Marked(EGRESS)], restore()].concat(),
        // This node has translated a steered packet's destination to a pod or a node.
        [vec![SELECTED[f].contains([Source(f)]), IsDnat], restore()].concat(),
        // If this node has lost the conntrack entry, a reply must not create a new one. The pod's packets would count as
        // replies to it, and would not be steered. The mark shows reverse path filters the route through the gateway.
        [to_selected_pod(), vec![InDirection(Reply), Mark(EGRESS)], restore()].concat(),
        // The kernel would drop the other packets too, but its ICMP error would abort a new connection that could succeed
        // as soon as this node knows the pod.
        vec![
            EXEMPT[f].contains([Source(f); 2]),
            EXEMPT[f].lacks([Destination(f); 2]),
            Statement::ToOtherHost,
            DROP,
        ],
        [to_selected_pod(), vec![EXEMPT[f].lacks([Source(f); 2]), DROP]].concat(),
    ]
}

/// Runs before SNAT. Packets are classified again, because another program may have cleared the mark, and IPVS chooses a
/// destination only after routing.
///
/// Every packet of the node passes this chain, so most are accepted before the lookups that cannot concern them.
fn leaving() -> Vec<Rule> {
    let mut rules = for_both(|f| vec![vec![SELECTED[f].contains([Source(f)]), jump("classify")]]);
    rules.push(vec![InState(&[CtState::Established]), Statement::IsNotSnat, ACCEPT]);
    rules.extend(for_both(|f| vec![vec![FLOATING[f].contains([Destination(f)]), DROP]]));
    rules.push(vec![InState(&[CtState::New]), ACCEPT]);
    rules.extend(for_both(|f| vec![vec![SELECTED[f].contains([Destination(f)]), goto("to_pod")]]));
    rules
}

/// Handles the packets that this node sends or forwards to a selected pod.
fn to_pod(f: Family) -> Vec<Rule> {
    // RFC 792, and RFC 4861, section 4.5.
    let (icmp, redirect): (&[u8], &[u8]) = match f {
        Family::Ipv4 => (ICMP, &[5]),
        Family::Ipv6 => (ICMPV6, &[137]),
    };
    vec![
        // In a layer 2 segment, a steered packet leaves by the bridge on which it arrived. The kernel would tell the pod
        // to bypass its own node.
        vec![is(Field::Protocol, icmp), is(Field::IcmpType, redirect), DROP],
        vec![IsDnat, ACCEPT],
        vec![
            InDirection(Reply),
            is_remote(Destination(f), f),
            SERVED[f].contains([Destination(f), CtDestination(Reply, f)]),
            SetHopLimit(f, ONE_HOP),
        ],
    ]
}

fn translate(f: Family) -> Vec<Rule> {
    vec![
        vec![Marked(EGRESS), TranslateSource(f, EXCEPTIONS[f].name.clone(), vec![Source(f), Destination(f)])],
        vec![Marked(EGRESS), TranslateSource(f, SOURCES[f].name.clone(), vec![Source(f)])],
    ]
}

/// Drops a marked packet unless it has the egress address, or is on its way to a gateway with the pod's address. This also
/// stops connections that were translated before the pod was selected or its gateway changed.
fn check(f: Family) -> Vec<Rule> {
    let to_gateway = |way| vec![is_local(Source(f), f), way, SetHopLimit(f, ONE_HOP), ACCEPT];
    vec![
        vec![
            SERVED[f].contains([CtSource(Original, f), Source(f)]),
            DESTINATIONS[f].contains([Source(f), Destination(f)]),
            ACCEPT,
        ],
        vec![InDirection(Reply), ACCEPT],
        to_gateway(is(Field::Oifname, DEVICES)),
        to_gateway(DIRECT_GATEWAYS[f].contains([NextHop(f)])),
        vec![Statement::Counter, DROP],
    ]
}
