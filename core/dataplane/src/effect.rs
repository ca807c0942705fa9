//! The side effects in Linux of changing or deleting a link or an address.
//!
//! The rules were observed on Linux 6.18. Each rule names the kernel functions that implement it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_model::{Family, IfName, Mtu};

use crate::{Address, KernelState, Key, Link, Route, Row};

impl KernelState {
    /// Applies the side effects of a link change to other kernel objects. Does not update the link itself.
    pub(crate) fn link_changed(&mut self, from: &Link, to: &Link) {
        if from.up && !to.up {
            self.link_down(&from.name);
        }
        // A port that leaves its bridge loses its forwarding entries (`br_fdb_delete_by_port`).
        if from.master != to.master {
            self.forget(|row| matches!(row, Row::PortMac(found) if found.port == from.name));
        }
        // Setting the MAC address deletes all neighbors, including permanent ones (`neigh_changeaddr`). This happens
        // even if the value is unchanged, so Tartan's kernel driver sets the address only if it differs.
        if from.mac != to.mac {
            self.forget(|row| matches!(row, Row::Neighbor(found) if found.link == from.name));
        }
        // An MTU below 1280 bytes disables IPv6 on the link (`addrconf_notify`, NETDEV_CHANGEMTU).
        if to.mtu < Mtu::IPV6_MIN {
            let is_lost = |row: &&Row| row.is_on(&from.name) && family_of(row) == Some(Family::Ipv6);
            let lost: Vec<Row> = self.rows.iter().filter(is_lost).cloned().collect();
            self.forget(|row| is_lost(&row));
            self.rows.extend(lost.iter().filter_map(|row| without_next_hops(row, &from.name)));
        }
    }

    /// Deletes what a link loses when it goes down: its routes, neighbors and IPv6 addresses (`fib_disable_ip`,
    /// `addrconf_ifdown` without `keep_addr_on_down`, `neigh_ifdown`).
    ///
    /// IPv4 addresses, permanent VXLAN entries and static bridge entries remain. Routes on other links also remain,
    /// even if their source address was deleted.
    fn link_down(&mut self, name: &IfName) {
        let up = self.links_up_except(name);
        self.forget(|row| match row {
            Row::Address(found) => found.link == *name && found.address.family() == Family::Ipv6,
            Row::Neighbor(found) => found.link == *name,
            Row::Route(found) => found.is_on(name) && !leaves_by_any(found, &up),
            Row::Ruleset(_)
            | Row::Element(_)
            | Row::Policy(_)
            | Row::Xfrm(_)
            | Row::Sysctl(_)
            | Row::Link(_)
            | Row::Qdisc(_)
            | Row::Fdb(_)
            | Row::PortMac(_)
            | Row::Flood(_)
            | Row::RoutingRule(_) => false,
        });
    }

    /// Deletes a link and all objects on it, and detaches the ports of a bridge. Routes on other links that use one of
    /// its addresses as their source are deleted for IPv4, and unchanged for IPv6.
    pub(crate) fn drop_link(&mut self, name: &IfName) {
        let held: Vec<IpAddr> = self.addresses_on(name).map(|found| found.address.address()).collect();
        self.rows.remove(&Key::Link(name.clone()));
        self.forget_link(name);
        for source in held.into_iter().filter(|source| source.is_ipv4()) {
            self.source_lost(source);
        }
        self.release_ports(name);
    }

    fn release_ports(&mut self, master: &IfName) {
        let ports = self.links().filter(|link| link.master.as_ref() == Some(master));
        let free: Vec<Row> = ports.map(|port| Row::Link(port.released())).collect();
        self.rows.extend(free);
    }

    /// Returns all links that are up, except `name`. A route remains while the link of any of its next hops is up: the
    /// kernel skips the other next hops until their links are up again (RTNH_F_DEAD; `fib_sync_down_dev`,
    /// `fib6_ifdown`).
    fn links_up_except(&self, name: &IfName) -> BTreeSet<IfName> {
        let own = self.links().filter(|link| link.up).map(|link| &link.name);
        let foreign = self.foreign.iter().filter(|(_, link)| link.up).map(|(link, _)| link);
        own.chain(foreign).filter(|link| *link != name).cloned().collect()
    }

    /// Returns what remains of a kernel object after the link `gone` is deleted. An IPv4 route is deleted with any of
    /// its links (`fib_sync_down_dev`). An IPv6 route keeps its other next hops if one of their links is up
    /// (`fib6_ifdown`).
    pub(crate) fn without_link(&self, row: &Row, gone: &IfName) -> Option<Row> {
        let rest = without_next_hops(row, gone).filter(|_| family_of(row) == Some(Family::Ipv6))?;
        let is_up = rest.links().any(|link| self.link_up(link) == Ok(true));
        is_up.then_some(rest)
    }

    /// Deletes an address. Deleting a link's last IPv4 address also deletes the link's IPv4 routes and neighbors
    /// (`fib_inetaddr_event`, `fib_disable_ip`). IPv6 has no such rule.
    pub(crate) fn drop_address(&mut self, gone: &Address) {
        self.rows.remove(&Row::Address(gone.clone()).key());
        let ipv4 = |row: &Row| family_of(row) == Some(Family::Ipv4);
        let last = !self.addresses_on(&gone.link).any(|found| found.address.family() == Family::Ipv4);
        if gone.address.family() == Family::Ipv4 && last {
            let up = self.links_up_except(&gone.link);
            let stays = |row: &Row| matches!(row, Row::Route(route) if leaves_by_any(route, &up));
            self.forget(|row| row.is_on(&gone.link) && ipv4(row) && !stays(row));
        }
        self.source_lost(gone.address.address());
    }

    /// Updates the routes with this source address, if no link has the address any more. IPv4 routes are deleted
    /// (`fib_sync_down_addr`), and IPv6 routes remain without a source (`rt6_remove_prefsrc`).
    fn source_lost(&mut self, source: IpAddr) {
        let lost = |row: &&Row| match row {
            Row::Route(route) => {
                route.source == Some(source) && !self.has_address(source, |link| route.is_on(link))
            }
            _ => false,
        };
        let routes: Vec<Row> = self.rows.iter().filter(lost).cloned().collect();
        for route in &routes {
            self.rows.remove(&route.key());
        }
        self.rows.extend(routes.iter().filter_map(without_source));
    }

    fn forget(&mut self, lost: impl Fn(&Row) -> bool) {
        self.rows.retain(|row| !lost(row));
    }

    pub(crate) fn links(&self) -> impl Iterator<Item = &Link> {
        self.rows.iter().filter_map(|row| if let Row::Link(link) = row { Some(link) } else { None })
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.rows.addresses()
    }

    pub(crate) fn routes(&self) -> impl Iterator<Item = &Route> {
        self.rows.iter().filter_map(|row| if let Row::Route(route) = row { Some(route) } else { None })
    }

    fn addresses_on<'a>(&'a self, link: &'a IfName) -> impl Iterator<Item = &'a Address> {
        self.addresses().filter(move |found| found.link == *link)
    }

    /// Returns true if any link, up or down, has this address. An IPv6 link-local address counts only on the links that
    /// `is_on` accepts (`ipv6_chk_addr`).
    pub(crate) fn has_address(&self, address: IpAddr, is_on: impl Fn(&IfName) -> bool) -> bool {
        let local = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
        self.addresses().any(|own| own.address.address() == address && (!local || is_on(&own.link)))
    }
}

fn leaves_by_any(route: &Route, links: &BTreeSet<IfName>) -> bool {
    route.links().any(|link| links.contains(link))
}

/// Returns the route without its next hops on `link`. Returns `None` if no next hop remains or `row` is not a route.
fn without_next_hops(row: &Row, link: &IfName) -> Option<Row> {
    match row {
        Row::Route(route) => route.limited_to(|on| on != link).map(Row::Route),
        _ => None,
    }
}

/// Returns an IPv6 route without its source address. Returns `None` for an IPv4 route, which the kernel deletes
/// instead.
fn without_source(row: &Row) -> Option<Row> {
    match row {
        Row::Route(route) if route.dst.family() == Family::Ipv6 => {
            Some(Row::Route(Route { source: None, ..route.clone() }))
        }
        _ => None,
    }
}

/// Returns the IP address family of an address, neighbor or route. Forwarding entries are layer 2 objects and have
/// none.
fn family_of(row: &Row) -> Option<Family> {
    match row {
        Row::Address(row) => Some(row.address.family()),
        Row::Neighbor(row) => Some(Family::of(row.address)),
        Row::Route(row) => Some(row.dst.family()),
        Row::Ruleset(_)
        | Row::Element(_)
        | Row::Policy(_)
        | Row::Xfrm(_)
        | Row::Sysctl(_)
        | Row::Link(_)
        | Row::Qdisc(_)
        | Row::Fdb(_)
        | Row::PortMac(_)
        | Row::Flood(_)
        | Row::RoutingRule(_) => None,
    }
}
