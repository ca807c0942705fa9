//! Receives rtnetlink notifications (rtnetlink(7), multicast groups) and decodes them into [`KernelEvents`].

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_packet_core::{NLM_F_REPLACE, NlasIterator};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::NeighbourMessage;
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_ROUTE;
use tartan_dataplane::{ForeignLink, Key, Notice, Route, Row, Sysctl, SysctlKey};
use tartan_model::{Family, IfName};

use crate::buffers;
use crate::host_network::is_host_route;
use crate::marks::PROTOCOL;
use crate::read::{LinkInfo, LinkSummary, Links, interface_address, route_key};
use crate::route_dependencies::RouteDependencies;
use crate::routes::{self, uses_owned_link};
use crate::rtnl::{self, MAX_DATAGRAM_LEN, Message, Messages};
use crate::{KernelError, qdisc, routing_rules};

/// Receive buffer size for notifications: enough for about 10,000 routes.
const RECEIVE_BUFFER_SIZE: usize = 8 << 20;

/// The rtnetlink multicast groups to subscribe to.
const GROUPS: [u32; 12] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_NEIGH,
    libc::RTNLGRP_TC,
    libc::RTNLGRP_IPV4_IFADDR,
    libc::RTNLGRP_IPV4_ROUTE,
    libc::RTNLGRP_IPV6_IFADDR,
    libc::RTNLGRP_IPV6_ROUTE,
    libc::RTNLGRP_IPV4_NETCONF,
    libc::RTNLGRP_IPV6_NETCONF,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_RULE,
    // This group only invalidates the flow cache.
    libc::RTNLGRP_NEXTHOP,
];
// Message types for changes of per-link or global network sysctls (linux/rtnetlink.h).
pub(crate) const RTM_NEWNETCONF: u16 = 80;
pub(crate) const RTM_DELNETCONF: u16 = 81;

/// The changes that the kernel has reported since the last poll.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KernelEvents {
    /// Changes to Tartan's rows and to foreign links, in the order in which they happened.
    pub rows: Vec<Notice>,
    /// Routes may have changed without a notification and must be read again.
    ///
    /// The kernel silently deletes IPv4 routes when their source address or their link's last IPv4 address is removed
    /// (`fib_sync_down_addr`, `fib_disable_ip`), and it clears the source of IPv6 routes. Routes that were deleted
    /// along with their link are reported in `rows`.
    pub routes_stale: bool,
    /// Tartan's nftables ruleset may have changed, for example by another process, and must be read again.
    pub ruleset_stale: bool,
    /// The nftables policy table may have changed and must be read again.
    pub policy_stale: bool,
    /// The uplink must be detected again, because the host's own links, addresses, routes or routing rules changed.
    pub underlay: bool,
    /// Notifications were lost, so the whole state must be read again.
    pub lost: bool,
}

/// A non-blocking netlink socket that receives notifications.
#[derive(Debug)]
pub(crate) struct Listener {
    socket: Socket,
    buffer: Vec<u8>,
}

impl Listener {
    /// Subscribes to rtnetlink notifications.
    pub(crate) fn open() -> Result<Listener, KernelError> {
        Listener::open_on(NETLINK_ROUTE, &GROUPS)
    }

    /// Subscribes to multicast groups of any netlink protocol.
    pub(crate) fn open_on(protocol: isize, groups: &[u32]) -> Result<Listener, KernelError> {
        let socket = rtnl::socket(protocol).map_err(KernelError::Socket)?;
        buffers::set_receive_buffer(&socket, RECEIVE_BUFFER_SIZE)
            .map_err(|e| KernelError::Socket(e.into()))?;
        for group in groups {
            socket.add_membership(*group).map_err(KernelError::Socket)?;
        }
        Ok(Listener { socket, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN) })
    }

    /// Calls `each` for every queued message. Returns false if messages were lost (ENOBUFS, or a truncated datagram).
    pub(crate) fn drain(&mut self, mut each: impl FnMut(Message<'_>)) -> bool {
        let mut is_complete = true;
        loop {
            match rtnl::receive(&self.socket, &mut self.buffer, libc::MSG_DONTWAIT) {
                Ok(()) => Messages(&self.buffer).for_each(&mut each),
                Err(error) if error.raw_os_error() == Some(libc::EAGAIN) => return is_complete,
                Err(error) => {
                    is_complete = false;
                    // Any other error would repeat, so retrying would loop forever.
                    if !matches!(error.raw_os_error(), Some(libc::ENOBUFS | libc::EMSGSIZE)) {
                        return is_complete;
                    }
                }
            }
        }
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Decodes rtnetlink notifications into [`KernelEvents`] and keeps the cached links and routes up to date.
pub(crate) struct EventDecoder<'a> {
    pub(crate) links: &'a mut Links,
    pub(crate) route_dependencies: &'a mut RouteDependencies,
    /// Routes that other programs have added on Tartan's links.
    pub(crate) foreign_routes: &'a mut Vec<Route>,
    /// The address from a `can-reach` uplink setting, if any.
    pub(crate) can_reach_target: Option<IpAddr>,
    /// The sysctls whose changes are reported.
    pub(crate) subscribed_sysctls: &'a mut BTreeSet<SysctlKey>,
    pub(crate) notices: &'a mut KernelEvents,
    /// Subscribed sysctls whose link name now refers to a new link, so their files must be watched and read again.
    pub(crate) replaced_sysctls: Vec<SysctlKey>,
    /// Indexes of links whose BPF classifier must be checked: the link is new or deleted, or its tc filters may have
    /// changed.
    pub(crate) classifiers: BTreeSet<u32>,
}

impl EventDecoder<'_> {
    /// Decodes one notification. Irrelevant routes and neighbors are mostly recognized from fixed offsets, without
    /// parsing the whole message.
    pub(crate) fn decode(&mut self, message: Message<'_>) {
        let decoded = match message.kind {
            libc::RTM_NEWLINK | libc::RTM_DELLINK => self.link(message),
            libc::RTM_NEWADDR | libc::RTM_DELADDR => self.address(message),
            libc::RTM_NEWROUTE | libc::RTM_DELROUTE => self.route(message),
            libc::RTM_NEWNEIGH | libc::RTM_DELNEIGH => self.neighbor(message),
            libc::RTM_NEWRULE | libc::RTM_DELRULE => {
                self.routing_rule(message);
                Some(())
            }
            RTM_NEWNETCONF => self.netconf(message),
            libc::RTM_NEWQDISC | libc::RTM_DELQDISC => {
                self.notices.rows.extend(qdisc::notice(&message, self.links));
                if message.kind == libc::RTM_DELQDISC {
                    self.classifiers.insert(message.word(4));
                }
                Some(())
            }
            // The link index is at offset 4 of struct tcmsg (linux/rtnetlink.h).
            libc::RTM_NEWTFILTER | libc::RTM_DELTFILTER => {
                self.classifiers.insert(message.word(4));
                Some(())
            }
            _ => Some(()),
        };
        if decoded.is_none() {
            tracing::debug!(kind = message.kind, "cannot read a netlink notification");
            self.notices.lost = true;
        }
    }

    fn report_present(&mut self, row: Row) {
        self.notices.rows.push(Notice::Present(row));
    }

    fn report_gone(&mut self, key: Key) {
        self.notices.rows.push(Notice::Gone(key));
    }

    fn link(&mut self, message: Message<'_>) -> Option<()> {
        // Ignore AF_BRIDGE messages. They describe bridge ports, and their RTM_DELLINK only means that a port left the
        // bridge (`br_ifinfo_notify`).
        if i32::from(message.byte(0)) != libc::AF_UNSPEC {
            return Some(());
        }
        let Ok(parsed) = message.parse() else {
            // Request a full read only for Tartan's own links. A foreign link would fail to parse again.
            return self.links.ours(message.link_index()?).is_none().then_some(());
        };
        match parsed {
            RouteNetlinkMessage::NewLink(link) => {
                // A link whose name is not a valid `IfName` cannot be Tartan's.
                if let Some(seen) = LinkInfo::of(&link) {
                    self.link_updated(&seen);
                }
            }
            RouteNetlinkMessage::DelLink(link) => self.link_deleted(link.header.index),
            _ => {}
        }
        Some(())
    }

    fn link_updated(&mut self, seen: &LinkInfo) {
        let row = self.links.row(seen);
        let before = self.links.insert(seen);
        if let Some(before) = &before
            && (before.name != seen.name || before.ours && row.is_none())
        {
            // The link's routes still exist, but may have to be reported under its new name.
            self.notices.routes_stale |= self.route_dependencies.has_route_on(&before.name, None);
            self.report_gone(Key::Link(before.name.clone()));
            // The rows on a renamed link still refer to its old name, so everything must be read again.
            self.notices.lost |= before.name != seen.name && row.is_some();
        }
        if !seen.up {
            self.flush_routes_on(&seen.name);
        }
        match row {
            Some(row) => {
                // The link may have come from another namespace, in which case it has no BPF classifier.
                if before.is_none_or(|before| !before.ours) {
                    self.classifiers.insert(seen.index);
                }
                self.report_present(Row::Link(row));
            }
            None => {
                let now = LinkSummary::new(seen, false);
                if before.as_ref() != Some(&now) {
                    if before.is_none_or(|before| before.name != now.name) {
                        let settings =
                            [SysctlKey::UplinkValidMark, SysctlKey::UplinkForward, SysctlKey::UplinkRpFilter];
                        let settings = settings.map(|setting| setting(now.name.clone()));
                        self.classifiers.insert(seen.index);
                        self.replaced_sysctls
                            .extend(settings.into_iter().filter(|key| self.subscribed_sysctls.contains(key)));
                    }
                    self.notices.underlay |= !self.links.is_our_name(&now.name);
                    self.notices.rows.push(Notice::Foreign(now.name, ForeignLink { up: now.up }));
                }
            }
        }
    }

    fn link_deleted(&mut self, index: u32) {
        if let Some(before) = self.links.remove(index) {
            self.classifiers.insert(index);
            // Tartan does not reuse link names, so unsubscribe from this link's sysctls.
            self.subscribed_sysctls.remove(&SysctlKey::LinkForward(before.name.clone()));
            self.subscribed_sysctls.remove(&SysctlKey::LinkRpFilter(before.name.clone()));
            self.subscribed_sysctls.remove(&SysctlKey::LinkValidMark(before.name.clone()));
            self.subscribed_sysctls.remove(&SysctlKey::DisableIpv6(before.name.clone()));
            self.subscribed_sysctls.remove(&SysctlKey::RouteLocalnet(before.name.clone()));
            self.flush_routes_on(&before.name);
            self.notices.underlay |= !self.links.is_our_name(&before.name);
            self.report_gone(Key::Link(before.name));
        }
    }

    /// Reports the routes on a link that went down or was deleted as gone. The kernel deletes IPv4 routes without a
    /// notification (`fib_sync_down_dev`). A multipath route with next hops on other links may survive, so it triggers
    /// a new route dump.
    fn flush_routes_on(&mut self, link: &IfName) {
        let (routes, has_others) = self.route_dependencies.take(link);
        self.notices.routes_stale |= has_others;
        for key in routes {
            self.report_gone(Key::Route(key));
        }
        for route in self.foreign_routes.extract_if(.., |route| route.is_on(link)).collect::<Vec<_>>() {
            self.foreign_route_deleted(&route);
        }
    }

    /// Handles the deletion of a foreign route. If Tartan has a route with the same destination and metric, only a new
    /// route dump can show which of the two remains.
    fn foreign_route_deleted(&mut self, route: &Route) {
        let key = route.key();
        if self.route_dependencies.has(key) {
            self.notices.routes_stale = true;
        } else {
            self.report_gone(Key::Route(key));
        }
    }

    /// Records a foreign route if it uses one of Tartan's links, and returns whether it does. The route is not reported
    /// if Tartan has a route with the same destination and metric, which hides it.
    fn foreign_route(&mut self, message: &Message<'_>) -> bool {
        if !uses_owned_link(message, self.links) {
            return false;
        }
        let Ok(RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route)) = message.parse()
        else {
            return true;
        };
        if let Some(route) = self.links.foreign_route(&route) {
            let known = self.foreign_routes.len();
            self.foreign_routes.retain(|other| *other != route);
            if message.kind == libc::RTM_NEWROUTE {
                self.foreign_routes.push(route.clone());
                if !self.route_dependencies.has(route.key()) {
                    self.report_present(Row::Route(route));
                }
            } else if self.foreign_routes.len() < known {
                self.foreign_route_deleted(&route);
            }
        }
        true
    }

    fn address(&mut self, message: Message<'_>) -> Option<()> {
        let index = message.word(4);
        let may_be_ours = self.links.ours(index).is_some() || self.links.is_loopback(index);
        if !may_be_ours && message.kind == libc::RTM_NEWADDR {
            self.notices.underlay |= self.links.is_underlay(index);
            return Some(());
        }
        let (RouteNetlinkMessage::NewAddress(address) | RouteNetlinkMessage::DelAddress(address)) =
            message.parse().ok()?
        else {
            return None;
        };
        let row = self.links.address(&address);
        self.notices.underlay |= row.is_none() && self.links.is_underlay(index);
        let exists = message.kind == libc::RTM_NEWADDR;
        if !exists {
            self.address_lost(index, interface_address(&address)?.address());
        }
        match row {
            Some(row) if exists => self.report_present(Row::Address(row)),
            Some(row) => self.report_gone(Key::Address(row.link, row.address)),
            // Another process may have replaced Tartan's loopback address with the same address under another protocol
            // number.
            None if self.links.is_loopback(index) => {
                let name = self.links.name(index)?.clone();
                self.report_gone(Key::Address(name, interface_address(&address)?));
            }
            None => {}
        }
        Some(())
    }

    /// Marks the routes as stale if removing this address may have deleted some. Only a new route dump can tell,
    /// because another link may have the same address and this link may have further addresses.
    fn address_lost(&mut self, link: u32, address: IpAddr) {
        let family = Family::of(address);
        let link = self.links.name(link).filter(|_| family == Family::Ipv4);
        self.notices.routes_stale |= self.route_dependencies.has_source(address)
            || link.is_some_and(|link| self.route_dependencies.has_route_on(link, Some(family)))
            || link.is_some_and(|link| self.foreign_routes.iter().any(|route| route.is_on(link)));
    }

    fn route(&mut self, message: Message<'_>) -> Option<()> {
        // In struct rtmsg, bytes 1 and 5 are the prefix length and the protocol. RTM_F_CLONED marks cached routes.
        const RTM_F_CLONED: u32 = 0x200;
        if message.word(8) & RTM_F_CLONED != 0 {
            return Some(());
        }
        self.notices.underlay |= is_host_route(&message) && !uses_owned_link(&message, self.links);
        let Some(table) = routes::known_table(&message) else { return Some(()) };
        let ours = message.byte(5) == PROTOCOL;
        let replaced = message.kind == libc::RTM_NEWROUTE && message.flags & NLM_F_REPLACE != 0;
        self.notices.underlay |= !ours && table.is_main() && message.byte(1) == 0;
        if !ours && !replaced && (self.foreign_route(&message) || self.can_reach_target.is_none()) {
            return Some(());
        }
        let route = match message.parse() {
            Ok(RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route)) => route,
            // Request a full read only if one of Tartan's routes may be affected. A foreign route would fail to parse
            // again.
            _ => return (!ours && !replaced).then_some(()),
        };
        let covers = |target: &IpAddr| route_key(&route).is_some_and(|(dst, _)| dst.contains(*target));
        self.notices.underlay |= !ours && self.can_reach_target.as_ref().is_some_and(covers);
        if !ours && !replaced {
            return Some(());
        }
        let row = self.links.route(&route);
        let is_deleted = message.kind == libc::RTM_DELROUTE;
        let named = row.as_ref().map_or(0, |row| row.next_hops().len());
        // The kernel deletes IPv6 next hops one at a time along with their links (`fib6_del_route`), so the route may
        // remain.
        if is_deleted && self.route_dependencies.has_more_next_hops(routes::key(&route)?, named) {
            self.notices.routes_stale = true;
            return Some(());
        }
        match row.filter(|_| !is_deleted) {
            Some(row) => {
                self.route_dependencies.add(&row);
                self.report_present(Row::Route(row));
            }
            // The route was deleted, or a foreign route replaced it. The kernel sends no deletion for a replaced route,
            // which may have been Tartan's.
            None => {
                let key = routes::key(&route)?;
                self.route_dependencies.remove(key);
                self.report_gone(Key::Route(key));
                self.notices.routes_stale |= self.foreign_routes.iter().any(|other| other.key() == key);
                if !ours {
                    self.foreign_route(&message);
                }
            }
        }
        Some(())
    }

    fn routing_rule(&mut self, message: Message<'_>) {
        if self.links.is_node()
            && let Ok(RouteNetlinkMessage::NewRule(rule) | RouteNetlinkMessage::DelRule(rule)) =
                message.parse()
        {
            self.notices.underlay |= !routing_rules::is_ours(&rule);
            let Some(rule) = routing_rules::decode(&rule) else { return };
            if message.kind == libc::RTM_NEWRULE {
                self.report_present(Row::RoutingRule(rule));
            } else {
                self.report_gone(Key::RoutingRule(rule));
            }
        }
    }

    /// Decodes a change of the forwarding or `rp_filter` sysctls. The attributes follow struct netconfmsg, which holds
    /// only the address family (linux/netconf.h).
    fn netconf(&mut self, message: Message<'_>) -> Option<()> {
        const NETCONFA_IFINDEX: u16 = 1;
        const NETCONFA_FORWARDING: u16 = 2;
        const NETCONFA_RP_FILTER: u16 = 3;
        const NETCONFA_IFINDEX_ALL: i32 = -1;
        let find = |kind: u16| {
            let mut attributes = NlasIterator::new(message.payload.get(4..)?).filter_map(Result::ok);
            let found = attributes.find(|attribute| attribute.kind() == kind)?;
            found.value().try_into().ok().map(i32::from_ne_bytes)
        };
        let value = |kind| find(kind).and_then(|value| u32::try_from(value).ok());
        let (family, index) = (i32::from(message.byte(0)), find(NETCONFA_IFINDEX)?);
        let of_link = |ours: fn(IfName) -> SysctlKey, other: fn(IfName) -> SysctlKey| {
            let index = index.cast_unsigned();
            let own = self.links.ours(index).cloned().map(ours);
            own.or_else(|| self.links.name(index).cloned().map(other)).filter(|_| family == libc::AF_INET)
        };
        let forwarding = match (family, index) {
            (libc::AF_INET, NETCONFA_IFINDEX_ALL) => Some(SysctlKey::Ipv4Forward),
            (libc::AF_INET6, NETCONFA_IFINDEX_ALL) => Some(SysctlKey::Ipv6Forward),
            _ => of_link(SysctlKey::LinkForward, SysctlKey::UplinkForward),
        };
        let reverse = of_link(SysctlKey::LinkRpFilter, SysctlKey::UplinkRpFilter);
        let reported = [(forwarding, value(NETCONFA_FORWARDING)), (reverse, value(NETCONFA_RP_FILTER))];
        for (key, value) in reported.into_iter().filter_map(|(key, value)| key.zip(value)) {
            if self.subscribed_sysctls.contains(&key) {
                self.report_present(Row::Sysctl(Sysctl { key, value }));
            }
        }
        Some(())
    }

    fn neighbor(&mut self, message: Message<'_>) -> Option<()> {
        // In struct ndmsg, the family is at offset 0 and the link index at offset 4.
        if self.links.ours(message.word(4)).is_none() {
            return Some(());
        }
        let exists = message.kind == libc::RTM_NEWNEIGH;
        let (RouteNetlinkMessage::NewNeighbour(entry) | RouteNetlinkMessage::DelNeighbour(entry)) =
            message.parse().ok()?
        else {
            return None;
        };
        if i32::from(message.byte(0)) == libc::AF_BRIDGE {
            self.fdb(&entry, exists);
        } else if let Some((key, row)) = self.links.neighbor(&entry) {
            match row.filter(|_| exists) {
                Some(row) => self.report_present(Row::Neighbor(row)),
                None => self.report_gone(key),
            }
        }
        Some(())
    }

    fn fdb(&mut self, entry: &NeighbourMessage, exists: bool) {
        match self.links.fdb(entry) {
            Some(row) if exists => self.report_present(row),
            Some(row) => self.report_gone(row.key()),
            None => {}
        }
    }
}
