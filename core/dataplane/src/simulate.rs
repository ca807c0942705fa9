//! A simulated kernel that applies steps with the same side effects and errors as Linux.
//!
//! Every rule was observed on Linux 6.18 with iproute2 in a scratch namespace, and names the kernel functions that
//! implement it. Checks run in the kernel's order: link exists, link is up, gateway, source address, duplicate.
//!
//! The following is not simulated, so plans that depend on it are not verified:
//! - Which IPv4 address in a link's subnet is primary. Removing it removes the others unless `promote_secondaries` is
//!   set.
//! - A bridge's MTU, which follows its ports until it is set explicitly.
//! - The state of a veth's peer in its own namespace.
//! - A link on which a sysctl disables IPv6.
//! - The link-local address of a link whose MTU returns to the IPv6 minimum or above.
//! - Removing a missing IPv4 route with metric 0. The kernel matches any metric (`fib_nh_match`) and removes Tartan's
//!   next route.
//! - Next hops of multipath routes that the kernel skips although their link is up: for IPv4 if the link lost its last
//!   IPv4 address, and for IPv6 if it came up without a carrier.

use std::cmp::Reverse;
use std::net::IpAddr;

use tartan_model::{Cidr, Family, IfName, Mtu};

use crate::{
    Address, Element, Fdb, Flood, KernelState, Key, Link, LinkKind, Neighbor, NextHop, PortMac, Qdisc, Route,
    RouteKind, Row, Ruleset, Step, StepError, Sysctl, SysctlKey, XfrmRow,
};

const EAFNOSUPPORT: i32 = 97;
const ELOOP: i32 = 40;

impl KernelState {
    /// Applies one step, with all the side effects that it has in Linux.
    ///
    /// # Errors
    /// Fails where Linux does, and leaves the state unchanged, with two exceptions. A failed change of an IPv6 route
    /// deletes the route if its new link exists. A failed change of a link can apply everything except the master.
    pub fn apply_step(&mut self, step: &Step) -> Result<(), StepError> {
        match step {
            Step::Create { row: Row::Route(route) } => self.create_route(route),
            Step::Create { row: Row::Link(link) } => self.create_link(link),
            Step::Create { row: Row::Xfrm(xfrm) } => self.create_xfrm(xfrm),
            Step::Change { from, to: Row::Route(route) } => self.change_route(&from.key(), route),
            Step::Change { to: Row::Link(link), .. } => self.change_link(link),
            Step::Create { row } | Step::Change { to: row, .. } => self.put(row),
            Step::Remove { row: Row::Policy(row) } => self.remove_policy(row.key()),
            Step::Remove { row } => {
                self.remove_row(&row.key());
                Ok(())
            }
        }
    }

    /// Creates or replaces a kernel object, for the kinds where one request does both (NLM_F_CREATE | NLM_F_REPLACE).
    fn put(&mut self, row: &Row) -> Result<(), StepError> {
        match row {
            Row::Ruleset(ruleset) => {
                self.put_ruleset(ruleset);
                Ok(())
            }
            Row::Element(element) => self.put_element(element),
            Row::Policy(row) => self.put_policy(row),
            Row::Xfrm(row) => {
                self.rows.insert(Row::Xfrm(row.without_key()));
                Ok(())
            }
            Row::Sysctl(sysctl) => self.set(sysctl),
            Row::Qdisc(qdisc) => self.put_qdisc(qdisc),
            Row::Address(address) => self.put_address(address),
            Row::Fdb(fdb) => self.put_fdb(fdb),
            Row::PortMac(port_mac) => self.put_port_mac(port_mac),
            Row::Flood(flood) => self.put_flood(flood),
            Row::Neighbor(neighbor) => self.put_neighbor(neighbor),
            Row::Link(link) => self.create_link(link),
            Row::Route(route) => self.create_route(route),
            Row::RoutingRule(_) => {
                self.rows.insert(row.clone());
                Ok(())
            }
        }
    }

    /// Installs the nftables ruleset. If it does not specify its `parts`, the existing parts are kept.
    fn put_ruleset(&mut self, ruleset: &Ruleset) {
        let mut had = Ruleset::default();
        if let Some(Row::Ruleset(found)) = self.rows.get(&Key::Ruleset) {
            had.clone_from(found);
        }
        let new = if ruleset.parts.is_some() { ruleset.clone() } else { ruleset.added_to(&had) };
        // Set elements are deleted with their `tartan.FEATURE` table.
        had.features.retain(|old| new.features.iter().all(|table| table.id != old.id));
        let is_deleted =
            |row: &Row| matches!(row, Row::Element(it) if had.features.iter().any(|old| old.id == it.table));
        self.rows.retain(|row| !is_deleted(row));
        self.rows.insert(Row::Ruleset(Ruleset { intact: true, is_outdated: false, ..new }));
    }

    /// Creates an IPsec state or policy. The kernel rejects a duplicate key instead of replacing the object
    /// (`xfrm_state_add`, `xfrm_policy_insert`).
    fn create_xfrm(&mut self, row: &XfrmRow) -> Result<(), StepError> {
        if self.rows.get(&Key::Xfrm(row.key())).is_some() {
            return Err(StepError::Exists);
        }
        self.rows.insert(Row::Xfrm(row.without_key()));
        Ok(())
    }

    /// Sets a sysctl. Fails for a per-link sysctl if the link does not exist.
    fn set(&mut self, sysctl: &Sysctl) -> Result<(), StepError> {
        sysctl.key.link().map(|link| self.link_up(link)).transpose()?;
        self.rows.insert(Row::Sysctl(sysctl.clone()));
        if sysctl.key == SysctlKey::Ipv4Forward {
            self.forward_all(sysctl.value);
        }
        Ok(())
    }

    fn put_element(&mut self, element: &Element) -> Result<(), StepError> {
        if self.rows.get(&Key::Ruleset).is_none() {
            return Err(StepError::NoRuleset);
        }
        let meets = |row: &Row| matches!(row, Row::Element(other) if element.conflicts_with(other));
        if self.rows.iter().any(meets) {
            return Err(StepError::Exists);
        }
        self.rows.insert(Row::Element(element.clone()));
        Ok(())
    }

    /// Copies the value of `ip_forward` to every link's `forwarding` sysctl (net/ipv4/devinet.c,
    /// `inet_forward_change`).
    fn forward_all(&mut self, value: u32) {
        let each = self.rows.iter().filter_map(|row| match row {
            Row::Sysctl(Sysctl { key, .. })
                if matches!(key, SysctlKey::LinkForward(_) | SysctlKey::UplinkForward(_)) =>
            {
                Some(key.clone())
            }
            _ => None,
        });
        let set: Vec<Row> = each.map(|key| Row::Sysctl(Sysctl { key, value })).collect();
        self.rows.extend(set);
    }

    fn create_link(&mut self, link: &Link) -> Result<(), StepError> {
        let taken = self.rows.link(&link.name).is_some() || self.foreign.contains_key(&link.name);
        if taken {
            return Err(StepError::Exists);
        }
        if link.kind == LinkKind::Veth && link.peer.is_none() {
            return Err(StepError::NoNamespace);
        }
        if link.kind == LinkKind::Tun {
            return Err(StepError::NoLink);
        }
        // Keep the real order of errors: Tartan's kernel driver first checks that the master exists, and the kernel
        // checks the master's type only after it has created the link.
        link.master.as_ref().map(|master| self.link_up(master)).transpose()?;
        if self.has_vxlan_like(&link.kind) {
            return Err(StepError::SameTunnel);
        }
        self.check_master(link)?;
        self.rows.insert(Row::Link(Link { peer: None, ..link.clone() }));
        Ok(())
    }

    /// Returns true if a VXLAN device with the same VNI, port and underlay family exists. The kernel allows only one,
    /// regardless of the local address (`vxlan_config_validate`).
    fn has_vxlan_like(&self, kind: &LinkKind) -> bool {
        let LinkKind::Vxlan { vni, local, port } = kind else { return false };
        self.links().any(|other| match &other.kind {
            LinkKind::Vxlan { vni: v, local: l, port: p } => {
                (v, p, Family::of(*l)) == (vni, port, Family::of(*local))
            }
            _ => false,
        })
    }

    /// Checks that the master is a bridge and that the port is not (`do_set_master`, `br_add_if`). A foreign master is
    /// accepted, because its type is unknown.
    fn check_master(&self, link: &Link) -> Result<(), StepError> {
        let Some(master) = &link.master else { return Ok(()) };
        match self.rows.link(master).map(|master| &master.kind) {
            Some(LinkKind::Bridge) if link.kind == LinkKind::Bridge => {
                Err(StepError::Kernel { errno: ELOOP, text: "Can not enslave a bridge to a bridge".into() })
            }
            Some(LinkKind::Bridge) => Ok(()),
            None if self.foreign.contains_key(master) => Ok(()),
            _ => Err(StepError::NoLink),
        }
    }

    /// Updates a link, except for its type, which is immutable. The kernel sets the master last, and detaches the link
    /// from the old master before it checks the new one (`do_setlink`, `do_set_master`).
    fn change_link(&mut self, to: &Link) -> Result<(), StepError> {
        let from = self.rows.link(&to.name).ok_or(StepError::Gone)?.clone();
        to.master.as_ref().map(|master| self.link_up(master)).transpose()?;
        let mut to = Link { kind: from.kind.clone(), peer: None, ..to.clone() };
        let master_result = self.check_master(&to);
        if master_result.is_err() {
            to.master = None;
        }
        let has_options = to.kind == LinkKind::Bridge || to.master.is_some();
        to.hairpin_nat &= has_options;
        to.in_segment &= has_options;
        self.link_changed(&from, &to);
        self.rows.insert(Row::Link(to));
        master_result
    }

    /// Replaces the link's root qdisc, whether the link is up or down (`tc_modify_qdisc`).
    fn put_qdisc(&mut self, qdisc: &Qdisc) -> Result<(), StepError> {
        self.link_up(&qdisc.link)?;
        self.rows.insert(Row::Qdisc(qdisc.clone()));
        Ok(())
    }

    /// Adds an address. An existing address keeps its scope, and for IPv6 its prefix length, because a replacement only
    /// changes lifetimes, flags and metric (`inet_rtm_newaddr`, `inet6_addr_modify`).
    fn put_address(&mut self, address: &Address) -> Result<(), StepError> {
        let family = address.address.family();
        self.link_up_for(&address.link, family)?;
        let same = |found: &Address| {
            found.link == address.link
                && found.address.address() == address.address.address()
                && (family == Family::Ipv6 || found.address == address.address)
        };
        let there = self.addresses().any(same);
        // Addresses on the loopback interface are never replaced, because other programs also use it.
        if there && address.link == IfName::LOOPBACK {
            return Err(StepError::Exists);
        }
        if !there {
            self.rows.insert(Row::Address(address.clone()));
        }
        Ok(())
    }

    /// Adds a VXLAN forwarding entry. Other link types accept the entry but drop its destination (`ndo_dflt_fdb_add`),
    /// so nothing is recorded.
    fn put_fdb(&mut self, fdb: &Fdb) -> Result<(), StepError> {
        self.put_tunnelled(&fdb.link, fdb.dst, Row::Fdb(fdb.clone()))
    }

    /// Adds a flood entry. A bridge rejects it, because its MAC address is all zeros (net/bridge/br_fdb.c,
    /// `br_fdb_add`).
    fn put_flood(&mut self, flood: &Flood) -> Result<(), StepError> {
        match self.rows.link(&flood.link).map(|link| &link.kind) {
            Some(LinkKind::Bridge) => Err(StepError::NoLink),
            _ => self.put_tunnelled(&flood.link, flood.dst, Row::Flood(flood.clone())),
        }
    }

    /// Adds an entry to a VXLAN device. The destination must be in the address family of the device's underlay.
    fn put_tunnelled(&mut self, link: &IfName, dst: IpAddr, row: Row) -> Result<(), StepError> {
        self.link_up(link)?;
        match self.rows.link(link).map(|link| &link.kind) {
            Some(LinkKind::Vxlan { local, .. }) if Family::of(*local) != Family::of(dst) => {
                Err(StepError::Kernel {
                    errno: EAFNOSUPPORT,
                    text: "Address family not supported by protocol".into(),
                })
            }
            Some(LinkKind::Vxlan { .. }) => {
                self.rows.insert(row);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Adds a bridge forwarding entry. The kernel would add it to the port's actual bridge, so Tartan's kernel driver
    /// first checks that this is the requested bridge.
    fn put_port_mac(&mut self, port_mac: &PortMac) -> Result<(), StepError> {
        let port = self.rows.link(&port_mac.port);
        if port.and_then(|port| port.master.as_ref()) != Some(&port_mac.bridge) {
            return Err(StepError::NoLink);
        }
        self.rows.insert(Row::PortMac(port_mac.clone()));
        Ok(())
    }

    /// Adds a permanent neighbor. The link may be down.
    fn put_neighbor(&mut self, neighbor: &Neighbor) -> Result<(), StepError> {
        self.link_up_for(&neighbor.link, Family::of(neighbor.address))?;
        self.rows.insert(Row::Neighbor(neighbor.clone()));
        Ok(())
    }

    fn create_route(&mut self, route: &Route) -> Result<(), StepError> {
        self.check_route(route)?;
        if self.rows.get(&Key::Route(route.key())).is_some() || self.is_connected(route) {
            return Err(StepError::Exists);
        }
        self.rows.insert(Row::Route(route.clone()));
        Ok(())
    }

    /// Replaces a route. For IPv4 this is atomic, and creates the route if it is missing. An IPv6 replacement could
    /// overwrite another program's route with the same key, so Tartan's kernel driver checks that the links exist, and
    /// then deletes and recreates the route.
    fn change_route(&mut self, from: &Key, to: &Route) -> Result<(), StepError> {
        to.links().try_for_each(|link| self.link_up(link).map(drop))?;
        if to.dst.family() == Family::Ipv6 {
            self.rows.remove(from);
            return self.create_route(to);
        }
        self.check_route(to)?;
        self.rows.insert(Row::Route(to.clone()));
        Ok(())
    }

    /// Validates a route like `fib_check_nh` and `fib_create_info` for IPv4, and `ip6_route_info_create` for IPv6.
    fn check_route(&self, route: &Route) -> Result<(), StepError> {
        // Tartan's kernel driver checks that all links exist before it sends the request.
        route.links().try_for_each(|link| self.link_up(link).map(drop))?;
        let family = route.dst.family();
        if let RouteKind::Link { link } = &route.kind
            && !self.link_up_for(link, family)?
        {
            return Err(StepError::NotReady);
        }
        route.next_hops().iter().try_for_each(|hop| self.check_next_hop(hop, family))?;
        // The kernel does not validate the source address of an IPv4 blackhole route.
        let ignores_source = family == Family::Ipv4 && route.kind == RouteKind::Blackhole;
        match route.source {
            Some(source) if !ignores_source && !self.has_address(source, |link| route.is_on(link)) => {
                Err(StepError::NotReady)
            }
            _ => Ok(()),
        }
    }

    /// Validates a next hop. The gateway must not be a local address. Addresses on foreign links are unknown and not
    /// checked.
    fn check_next_hop(
        &self,
        NextHop { gateway, link, .. }: &NextHop,
        family: Family,
    ) -> Result<(), StepError> {
        let is_ready = self.link_up_for(link, family)?
            && !self.has_address(*gateway, |own| own == link)
            && !self.leads_elsewhere(*gateway, link);
        if is_ready { Ok(()) } else { Err(StepError::NotReady) }
    }

    /// Returns true if the best route to an IPv6 gateway uses another link. The kernel then rejects the next hop even
    /// with `onlink`, unless that route is a default or blackhole route (`ip6_route_check_nh_onlink`). Connected routes
    /// have metric 256.
    fn leads_elsewhere(&self, gateway: IpAddr, link: &IfName) -> bool {
        if !matches!(gateway, IpAddr::V6(address) if !address.is_unicast_link_local()) {
            return false;
        }
        let connected = self.addresses().filter(|own| self.link_up(&own.link) == Ok(true));
        let connected = connected.map(|own| (own.address.network(), 256, Some(&own.link)));
        // Each next hop counts as a route of its own (`rt6_device_match`).
        let ways: Vec<_> = self
            .routes()
            .filter(|route| route.table.is_main())
            .flat_map(|route| {
                let blackhole = (route.kind == RouteKind::Blackhole).then_some(None);
                let links = route.links().map(Some).chain(blackhole);
                links.map(|link| (route.dst, route.metric, link))
            })
            .chain(connected)
            .filter(|(dst, ..)| dst.length() > 0 && dst.contains(gateway))
            .collect();
        let rank = |(dst, metric, _): &(Cidr, u32, Option<&IfName>)| (dst.length(), Reverse(*metric));
        let Some(best) = ways.iter().map(rank).max() else { return false };
        ways.iter().filter(|way| rank(way) == best).all(|(.., over)| over.is_some_and(|over| over != link))
    }

    /// Returns true if the route collides with the connected route that the kernel adds for an IPv4 address. That route
    /// has metric 0 and is not recorded here (`fib_add_ifaddr`). IPv6 connected routes have metric 256.
    fn is_connected(&self, route: &Route) -> bool {
        route.table.is_main()
            && route.metric == 0
            && route.dst.length() < 32
            && self
                .addresses()
                .any(|own| own.address.network() == route.dst && self.link_up(&own.link) == Ok(true))
    }

    fn remove_row(&mut self, key: &Key) {
        match (key, self.rows.get(key).cloned()) {
            // A sysctl cannot be removed.
            (Key::Sysctl(_), _) | (_, None) => {}
            (Key::Link(name), _) => self.drop_link(name),
            (Key::Ruleset, _) => self.forget_ruleset(),
            (_, Some(Row::Address(address))) => self.drop_address(&address),
            _ => {
                self.rows.remove(key);
            }
        }
    }

    /// Returns true if the link is up. Fails if it does not exist.
    pub(crate) fn link_up(&self, name: &IfName) -> Result<bool, StepError> {
        let own = self.rows.link(name).map(|link| link.up);
        own.or_else(|| self.foreign.get(name).map(|link| link.up)).ok_or(StepError::NoLink)
    }

    /// Like `link_up`, but fails for IPv6 if the link's MTU is below the IPv6 minimum. Linux then returns EINVAL for
    /// addresses and neighbors, and ENODEV for routes.
    fn link_up_for(&self, name: &IfName, family: Family) -> Result<bool, StepError> {
        match self.rows.link(name) {
            Some(link) if family == Family::Ipv6 && link.mtu < Mtu::IPV6_MIN => Err(StepError::NoLink),
            _ => self.link_up(name),
        }
    }
}
