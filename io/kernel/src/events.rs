//! What the kernel tells of its own accord (rtnetlink(7), multicast groups).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_packet_core::{NLM_F_REPLACE, NlasIterator};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::NeighbourMessage;
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_ROUTE;
use nix::sys::socket::{setsockopt, sockopt};
use tartan_dataplane::{ForeignLink, Key, Notice, Route, Row, Sysctl, SysctlKey};
use tartan_model::{Family, IfName};

use crate::marks::PROTOCOL;
use crate::read::{LinkInfo, LinkSummary, Links, interface_address, route_key};
use crate::route_dependencies::RouteDependencies;
use crate::routes::leaves_by_ours;
use crate::rtnl::{self, DATAGRAM, Message, Messages};
use crate::{KernelError, qdisc};

/// Room for notices that nobody has taken yet: about 10,000 routes.
const QUEUE: usize = 8 << 20;

/// RTNLGRP_LINK, NEIGH, TC, IPV4_IFADDR, IPV4_ROUTE, IPV6_IFADDR, IPV6_ROUTE, IPV4_NETCONF, IPV6_NETCONF
/// (linux/rtnetlink.h).
const GROUPS: [u32; 9] = [1, 3, 4, 5, 7, 9, 11, 24, 25];
/// A setting of one link, or of all, changed (linux/rtnetlink.h).
const RTM_NEWNETCONF: u16 = 80;

/// What the kernel told since the last time, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KernelEvents {
    /// Changes of our rows, and of foreign links.
    pub rows: Vec<Notice>,
    /// Routes of ours may have gone without a word, with an address: the kernel flushes IPv4 routes in silence with
    /// their source or the last IPv4 address of their link (`fib_sync_down_addr`, `fib_disable_ip`), and takes the
    /// source from IPv6 routes. Read the routes anew. What goes with a link is among `rows`.
    pub routes_stale: bool,
    /// Somebody else changed our nftables: read the ruleset anew.
    pub ruleset_stale: bool,
    /// The same of the table of policies.
    pub policy_stale: bool,
    /// A link or an address that could be the uplink's, a default route, or one to where the uplink leads, changed: look at
    /// the uplink anew.
    pub underlay: bool,
    /// Some notices are missing: read everything anew.
    pub lost: bool,
}

/// The socket that notices come by; it never blocks.
#[derive(Debug)]
pub(crate) struct Listener {
    socket: Socket,
    buffer: Vec<u8>,
}

impl Listener {
    /// Listens to rtnetlink.
    pub(crate) fn open() -> Result<Listener, KernelError> {
        Listener::open_on(NETLINK_ROUTE, &GROUPS)
    }

    /// Listens to groups of any netlink protocol.
    pub(crate) fn open_on(protocol: isize, groups: &[u32]) -> Result<Listener, KernelError> {
        let socket = rtnl::socket(protocol).map_err(KernelError::Socket)?;
        setsockopt(&socket, sockopt::RcvBufForce, &QUEUE).map_err(|e| KernelError::Socket(e.into()))?;
        for group in groups {
            socket.add_membership(*group).map_err(KernelError::Socket)?;
        }
        Ok(Listener { socket, buffer: Vec::with_capacity(DATAGRAM) })
    }

    /// Hands over all that has come; false if something was lost (ENOBUFS, or a datagram that does not fit).
    pub(crate) fn drain(&mut self, mut each: impl FnMut(Message<'_>)) -> bool {
        let mut whole = true;
        loop {
            match rtnl::receive(&self.socket, &mut self.buffer, libc::MSG_DONTWAIT) {
                Ok(()) => Messages(&self.buffer).for_each(&mut each),
                Err(error) if error.raw_os_error() == Some(libc::EAGAIN) => return whole,
                Err(error) => {
                    whole = false;
                    // Any other error would come again, so it must not be waited out here.
                    if !matches!(error.raw_os_error(), Some(libc::ENOBUFS | libc::EMSGSIZE)) {
                        return whole;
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

/// Understands one notice after the other.
pub(crate) struct EventDecoder<'a> {
    pub(crate) links: &'a mut Links,
    pub(crate) route_dependencies: &'a mut RouteDependencies,
    /// Routes of others by links of ours.
    pub(crate) foreign_routes: &'a mut Vec<Route>,
    /// The uplink is where this address is reached.
    pub(crate) can_reach_target: Option<IpAddr>,
    /// The settings that are asked for.
    pub(crate) told: &'a mut BTreeSet<SysctlKey>,
    pub(crate) notices: &'a mut KernelEvents,
    /// Settings among them whose files are those of another link now.
    pub(crate) other_files: Vec<SysctlKey>,
    /// Links, by index, that are new or gone, or whose classifiers somebody may have changed.
    pub(crate) classifiers: BTreeSet<u32>,
}

impl EventDecoder<'_> {
    /// Foreign routes and neighbours are told by a few bytes at fixed places, and not parsed.
    pub(crate) fn decode(&mut self, message: Message<'_>) {
        let understood = match message.kind {
            libc::RTM_NEWLINK | libc::RTM_DELLINK => self.link(message),
            libc::RTM_NEWADDR | libc::RTM_DELADDR => self.address(message),
            libc::RTM_NEWROUTE | libc::RTM_DELROUTE => self.route(message),
            libc::RTM_NEWNEIGH | libc::RTM_DELNEIGH => self.neighbor(message),
            RTM_NEWNETCONF => self.setting(message),
            libc::RTM_NEWQDISC | libc::RTM_DELQDISC => {
                self.notices.rows.extend(qdisc::notice(&message, self.links));
                if message.kind == libc::RTM_DELQDISC {
                    self.classifiers.insert(message.word(4));
                }
                Some(())
            }
            // struct tcmsg has the index behind the family (linux/rtnetlink.h).
            libc::RTM_NEWTFILTER | libc::RTM_DELTFILTER => {
                self.classifiers.insert(message.word(4));
                Some(())
            }
            _ => Some(()),
        };
        if understood.is_none() {
            tracing::debug!(kind = message.kind, "a notice of the kernel could not be read");
            self.notices.lost = true;
        }
    }

    fn is(&mut self, row: Row) {
        self.notices.rows.push(Notice::Is(row));
    }

    fn gone(&mut self, key: Key) {
        self.notices.rows.push(Notice::Gone(key));
    }

    fn link(&mut self, message: Message<'_>) -> Option<()> {
        // A bridge tells of its ports with this family, also that they left it (`br_ifinfo_notify`).
        if i32::from(message.byte(0)) != libc::AF_UNSPEC {
            return Some(());
        }
        let Ok(parsed) = message.parse() else {
            // Reading everything anew would not make a foreign link more readable.
            return self.links.ours(message.link_index()?).is_none().then_some(());
        };
        match parsed {
            RouteNetlinkMessage::NewLink(link) => {
                // A name that we cannot write down is no name of ours.
                if let Some(seen) = LinkInfo::of(&link) {
                    self.link_is(&seen);
                }
            }
            RouteNetlinkMessage::DelLink(link) => self.link_gone(link.header.index),
            _ => {}
        }
        Some(())
    }

    fn link_is(&mut self, seen: &LinkInfo) {
        let row = self.links.row(seen);
        let before = self.links.learn(seen);
        if let Some(before) = &before
            && (before.name != seen.name || before.ours && row.is_none())
        {
            // The routes stay, and may have to be told by another name.
            self.notices.routes_stale |= self.route_dependencies.is_under(&before.name, None);
            self.gone(Key::Link(before.name.clone()));
            // What is on it is known by its old name.
            self.notices.lost |= before.name != seen.name && row.is_some();
        }
        if !seen.up {
            self.flushed(&seen.name);
        }
        match row {
            Some(row) => {
                // It may come from another namespace, where nobody guards it.
                if before.is_none_or(|before| !before.ours) {
                    self.classifiers.insert(seen.index);
                }
                self.is(Row::Link(row));
            }
            None => {
                let now = LinkSummary::new(seen, false);
                if before.as_ref() != Some(&now) {
                    if before.is_none_or(|before| before.name != now.name) {
                        let settings =
                            [SysctlKey::AcceptRa, SysctlKey::UplinkForward, SysctlKey::UplinkRpFilter];
                        let settings = settings.map(|setting| setting(now.name.clone()));
                        self.other_files.extend(settings.into_iter().filter(|key| self.told.contains(key)));
                    }
                    self.notices.underlay |= !self.links.is_our_name(&now.name);
                    self.notices.rows.push(Notice::Foreign(now.name, ForeignLink { up: now.up }));
                }
            }
        }
    }

    fn link_gone(&mut self, index: u32) {
        if let Some(before) = self.links.forget(index) {
            self.classifiers.insert(index);
            // Names are not used again, and nobody asks for their settings any more.
            self.told.remove(&SysctlKey::LinkForward(before.name.clone()));
            self.told.remove(&SysctlKey::LinkRpFilter(before.name.clone()));
            self.told.remove(&SysctlKey::DisableIpv6(before.name.clone()));
            self.told.remove(&SysctlKey::RouteLocalnet(before.name.clone()));
            self.flushed(&before.name);
            self.notices.underlay |= !self.links.is_our_name(&before.name);
            self.gone(Key::Link(before.name));
        }
    }

    /// A link is down or gone, and with it the routes on it, those of IPv4 in silence (`fib_sync_down_dev`). Whether a route
    /// with other next hops stays is read from the kernel.
    fn flushed(&mut self, link: &IfName) {
        let (routes, has_others) = self.route_dependencies.take(link);
        self.notices.routes_stale |= has_others;
        for (dst, metric) in routes {
            self.gone(Key::Route(dst, metric));
        }
        for route in self.foreign_routes.extract_if(.., |route| route.is_on(link)).collect::<Vec<_>>() {
            self.foreign_gone(&route);
        }
    }

    /// Which of two routes with one destination and metric is left, only the kernel knows.
    fn foreign_gone(&mut self, route: &Route) {
        let key = (route.dst, route.metric);
        if self.route_dependencies.has(key) {
            self.notices.routes_stale = true;
        } else {
            self.gone(Key::Route(key.0, key.1));
        }
    }

    /// Takes in a route of others if it leaves by a link of ours; returns whether it does. One that stands behind a route of ours
    /// hurts nobody.
    fn foreign_route(&mut self, message: &Message<'_>) -> bool {
        if !leaves_by_ours(message, self.links) {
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
                if !self.route_dependencies.has((route.dst, route.metric)) {
                    self.is(Row::Route(route));
                }
            } else if self.foreign_routes.len() < known {
                self.foreign_gone(&route);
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
        let there = message.kind == libc::RTM_NEWADDR;
        if !there {
            self.address_lost(index, interface_address(&address)?.address());
        }
        match row {
            Some(row) if there => self.is(Row::Address(row)),
            Some(row) => self.gone(Key::Address(row.link, row.address)),
            // Somebody may have put another mark in the place of ours.
            None if self.links.is_loopback(index) => {
                let name = self.links.name(index)?.clone();
                self.gone(Key::Address(name, interface_address(&address)?));
            }
            None => {}
        }
        Some(())
    }

    /// Other links may have the same address, and this link others: only the kernel knows whether routes went.
    fn address_lost(&mut self, link: u32, address: IpAddr) {
        let family = Family::of(address);
        let link = self.links.name(link).filter(|_| family == Family::Ipv4);
        self.notices.routes_stale |= self.route_dependencies.has_source(address)
            || link.is_some_and(|link| self.route_dependencies.is_under(link, Some(family)))
            || link.is_some_and(|link| self.foreign_routes.iter().any(|route| route.is_on(link)));
    }

    fn route(&mut self, message: Message<'_>) -> Option<()> {
        // struct rtmsg: destination length, table and protocol are bytes 1, 4 and 5; RTM_F_CLONED marks cached copies.
        const RTM_F_CLONED: u32 = 0x200;
        if message.byte(4) != libc::RT_TABLE_MAIN || message.word(8) & RTM_F_CLONED != 0 {
            return Some(());
        }
        let ours = message.byte(5) == PROTOCOL;
        let replaced = message.kind == libc::RTM_NEWROUTE && message.flags & NLM_F_REPLACE != 0;
        self.notices.underlay |= !ours && message.byte(1) == 0;
        if !ours && !replaced && (self.foreign_route(&message) || self.can_reach_target.is_none()) {
            return Some(());
        }
        let route = match message.parse() {
            Ok(RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route)) => route,
            // Reading everything anew would not make a foreign route more readable.
            _ => return (!ours && !replaced).then_some(()),
        };
        let leads_to = |sought: &IpAddr| route_key(&route).is_some_and(|(dst, _)| dst.contains(*sought));
        self.notices.underlay |= !ours && self.can_reach_target.as_ref().is_some_and(leads_to);
        if !ours && !replaced {
            return Some(());
        }
        let row = self.links.route(&route);
        let is_deleted = message.kind == libc::RTM_DELROUTE;
        let named = row.as_ref().map_or(0, |row| row.next_hops().len());
        // IPv6 deletes next hops one by one when their links go (`fib6_del_route`).
        if is_deleted && self.route_dependencies.has_more_next_hops(route_key(&route)?, named) {
            self.notices.routes_stale = true;
            return Some(());
        }
        match row.filter(|_| !is_deleted) {
            Some(row) => {
                self.route_dependencies.add(&row);
                self.is(Row::Route(row));
            }
            // Gone, or a foreign route was put in the place of one that may be ours, of which the kernel says no more.
            None => {
                let (dst, metric) = route_key(&route)?;
                self.route_dependencies.remove((dst, metric));
                self.gone(Key::Route(dst, metric));
                self.notices.routes_stale |=
                    self.foreign_routes.iter().any(|other| (other.dst, other.metric) == (dst, metric));
                if !ours {
                    self.foreign_route(&message);
                }
            }
        }
        Some(())
    }

    /// struct netconfmsg is the family alone, which attributes follow (linux/netconf.h).
    fn setting(&mut self, message: Message<'_>) -> Option<()> {
        const NETCONFA_IFINDEX: u16 = 1;
        const NETCONFA_FORWARDING: u16 = 2;
        const NETCONFA_RP_FILTER: u16 = 3;
        const ALL: i32 = -1;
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
            (libc::AF_INET, ALL) => Some(SysctlKey::Ipv4Forward),
            (libc::AF_INET6, ALL) => Some(SysctlKey::Ipv6Forward),
            _ => of_link(SysctlKey::LinkForward, SysctlKey::UplinkForward),
        };
        let reverse = of_link(SysctlKey::LinkRpFilter, SysctlKey::UplinkRpFilter);
        let told = [(forwarding, value(NETCONFA_FORWARDING)), (reverse, value(NETCONFA_RP_FILTER))];
        for (key, value) in told.into_iter().filter_map(|(key, value)| key.zip(value)) {
            if self.told.contains(&key) {
                self.is(Row::Sysctl(Sysctl { key, value }));
            }
        }
        Some(())
    }

    fn neighbor(&mut self, message: Message<'_>) -> Option<()> {
        // struct ndmsg: family and link are at 0 and 4.
        if self.links.ours(message.word(4)).is_none() {
            return Some(());
        }
        let there = message.kind == libc::RTM_NEWNEIGH;
        let (RouteNetlinkMessage::NewNeighbour(entry) | RouteNetlinkMessage::DelNeighbour(entry)) =
            message.parse().ok()?
        else {
            return None;
        };
        if i32::from(message.byte(0)) == libc::AF_BRIDGE {
            self.fdb(&entry, there);
        } else if let Some((key, row)) = self.links.neighbor(&entry) {
            match row.filter(|_| there) {
                Some(row) => self.is(Row::Neighbor(row)),
                None => self.gone(key),
            }
        }
        Some(())
    }

    fn fdb(&mut self, entry: &NeighbourMessage, there: bool) {
        match self.links.fdb(entry) {
            Some(row) if there => self.is(row),
            Some(row) => self.gone(row.key()),
            None => {}
        }
    }
}
