//! Determines which cached flows a change may concern. Pods come and go all the time, so their changes are traced to
//! their addresses and links. Any other change invalidates the whole cache.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage as Parsed;
use netlink_packet_route::link::{LinkAttribute, LinkEvent};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::RouteMessage;
use tartan_bpf::Subject;
use tartan_dataplane::nftables::Value;
use tartan_dataplane::{LinkKind, RoutingRule, Row, Step, egress, replies, services};
use tartan_model::{Cidr, IfName, Mac};

use super::neighbors::Neighbors;
use crate::events::{RTM_DELNETCONF, RTM_NEWNETCONF};
use crate::marks::is_pod_link_name;
use crate::read::{Links, oif, route_key, to_mac};
use crate::routing_rules;
use crate::rtnl::Message;

/// Each subject costs a system call, so more than this many invalidate the whole cache.
const MAX_SUBJECTS: usize = 1024;
// Message types for chains of tc filters (linux/rtnetlink.h).
const RTM_NEWCHAIN: u16 = 100;
const RTM_DELCHAIN: u16 = 101;

/// The cached flows that changes may concern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Affected {
    All,
    Only(BTreeSet<Subject>),
}

impl Default for Affected {
    fn default() -> Affected {
        Affected::Only(BTreeSet::new())
    }
}

impl Affected {
    /// Adds the subjects of a change. `None` stands for a change that may concern any flow.
    pub(crate) fn add(&mut self, more: Option<Vec<Subject>>) {
        match (&mut *self, more) {
            (Affected::Only(known), Some(more)) if known.len() < MAX_SUBJECTS => known.extend(more),
            _ => *self = Affected::All,
        }
    }

    /// Adds a step that has been applied. The policy table's writer reports its own steps.
    pub(crate) fn add_step(&mut self, step: &Step, links: &Links) {
        let (Step::Create { row } | Step::Change { to: row, .. } | Step::Remove { row }) = step;
        let is_pods = |link: &IfName| is_pod_link_name(link.as_str());
        let of_link = |link: &IfName| {
            let index =
                links.indexes().find(|(name, _)| *name == link).map(|(_, index)| Subject::Link(index));
            is_pods(link).then(|| Vec::from_iter(index))
        };
        let address = |value: &Value| if let Value::Address(it) = value { Some(*it) } else { None };
        if *self == Affected::All {
            return;
        }
        self.add(match row {
            // The rules for Services see only the first packet of a connection.
            Row::Element(element) if element.table == services::TABLE => Some(Vec::new()),
            Row::Element(element) if element.table == replies::TABLE => Some(Vec::new()),
            // Each of these elements concerns only the pod or the host whose address comes first.
            Row::Element(element) if element.table == egress::TABLE => {
                element.values.first().and_then(address).map(|first| vec![Subject::Address(first)])
            }
            Row::Element(element) => element.link().and_then(of_link).map(|mut subjects| {
                subjects.extend(element.values.iter().filter_map(address).map(Subject::Address));
                subjects
            }),
            Row::Sysctl(sysctl) => sysctl.key.managed_link().and_then(of_link),
            Row::Link(link) => of_link(&link.name),
            // The kernel's notifications describe these changes.
            Row::Policy(_) | Row::Fdb(_) | Row::PortMac(_) | Row::Neighbor(_) | Row::RoutingRule(_) => {
                Some(Vec::new())
            }
            Row::Qdisc(_) | Row::Address(_) | Row::Route(_) => {
                row.links().next().is_some_and(is_pods).then(Vec::new)
            }
            Row::Ruleset(_) | Row::Xfrm(_) | Row::Flood(_) => None,
        });
    }

    /// Adds an rtnetlink notification. `links` must not have processed it yet.
    pub(crate) fn add_message(&mut self, message: &Message<'_>, links: &Links, neighbors: &mut Neighbors) {
        let is_neighbor = matches!(message.kind, libc::RTM_NEWNEIGH | libc::RTM_DELNEIGH);
        // FDB entries have the same message types, but the family AF_BRIDGE.
        if is_neighbor && matches!(i32::from(message.byte(0)), libc::AF_INET | libc::AF_INET6) {
            self.add(neighbors.update(message));
        } else if *self != Affected::All {
            self.add(of_message(message, links));
        }
    }
}

/// Returns true for a pod's link. An unknown link is new or already deleted, so it carries no cached flow either way.
fn is_pod_link(index: u32, links: &Links) -> bool {
    // Negative numbers stand for all links.
    index.cast_signed() > 0 && links.name(index).is_none_or(|name| is_pod_link_name(name.as_str()))
}

fn of_message(message: &Message<'_>, links: &Links) -> Option<Vec<Subject>> {
    let of_link = |index: u32| is_pod_link(index, links).then(|| vec![Subject::Link(index)]);
    match message.kind {
        libc::RTM_NEWLINK if is_bridge_feature_change(message, links) => Some(Vec::new()),
        // The link's index is at offset 4 of ifinfomsg, ifaddrmsg and tcmsg (linux/rtnetlink.h).
        libc::RTM_NEWLINK | libc::RTM_DELLINK | libc::RTM_NEWADDR | libc::RTM_DELADDR => {
            of_link(message.word(4))
        }
        libc::RTM_NEWQDISC..=libc::RTM_DELTFILTER | RTM_NEWCHAIN | RTM_DELCHAIN => of_link(message.word(4)),
        // It is the first attribute after the 4 bytes of netconfmsg (`inet_netconf_fill_devconf`).
        RTM_NEWNETCONF | RTM_DELNETCONF => of_link(message.word(8)),
        _ => match message.parse().ok()? {
            Parsed::NewRoute(route) | Parsed::DelRoute(route) => of_route(&route, links),
            Parsed::NewNeighbour(entry) | Parsed::DelNeighbour(entry) => of_fdb_entry(&entry),
            Parsed::NewRule(rule) | Parsed::DelRule(rule) => match routing_rules::decode(&rule)? {
                RoutingRule::Lookup { source, .. } => Some(vec![Subject::Address(source)]),
                RoutingRule::SkipUnmarked(..) | RoutingRule::End(..) | RoutingRule::Reply { .. } => None,
            },
            _ => None,
        },
    }
}

/// Returns true if the pods' bridge has only recomputed its offloads, as it does whenever a port comes or goes.
fn is_bridge_feature_change(message: &Message<'_>, links: &Links) -> bool {
    let is_event = |attribute: &LinkAttribute| *attribute == LinkAttribute::Event(LinkEvent::Features);
    links.summary(message.word(4)).is_some_and(|link| link.ours && link.kind == Some(LinkKind::Bridge))
        && matches!(message.parse(), Ok(Parsed::NewLink(link)) if link.attributes.iter().any(is_event))
}

fn of_route(route: &RouteMessage, links: &Links) -> Option<Vec<Subject>> {
    let (link, (destination, _)) = (oif(route).filter(|link| is_pod_link(*link, links))?, route_key(route)?);
    match destination.first() {
        address if destination == Cidr::host(address) => {
            Some(vec![Subject::Link(link), Subject::Address(address)])
        }
        // The kernel adds these routes to every link with IPv6.
        IpAddr::V6(first) if first.is_unicast_link_local() || first.is_multicast() => {
            Some(vec![Subject::Link(link)])
        }
        _ => None,
    }
}

fn of_fdb_entry(entry: &NeighbourMessage) -> Option<Vec<Subject>> {
    let mac = entry.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(bytes) => to_mac(bytes),
        _ => None,
    })?;
    // A VXLAN device uses the entries of the zero address for all unknown addresses.
    (mac != Mac::from_bytes([0; 6])).then(|| vec![Subject::Mac(mac)])
}
