//! Resolves multi-hop peers' next hops to local gateways, using the kernel's routes (RFC 4271, section 9.1.2.1).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tartan_dataplane::{NextHop, NextHops};
use tartan_decide::World;
use tartan_kernel::RouteMatch;
use tartan_model::{Cidr, IfName};

use crate::routing::links::is_on_link;

/// Interval at which next hops are looked up again. The kernel does not report which lookups a route change affects.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);

/// The maximum number of unreachable next hops that are remembered.
const MAX_UNREACHABLE: usize = 1024;

/// The gateways of next hops that are not on a link of this node.
#[derive(Debug, Clone, Default)]
pub(super) struct Resolver {
    /// The subnets of the links on which this node speaks BGP.
    subnets: Vec<Cidr>,
    /// The link of each subnet.
    links: Vec<IfName>,
    /// `None` for a next hop to which the kernel has no route.
    gateways: BTreeMap<IpAddr, Option<NextHop>>,
    lookup_at: Option<Instant>,
}

impl Resolver {
    pub(super) fn set_links(&mut self, world: &World) {
        let uplink = world.local.uplink().map(|uplink| (&uplink.name, &uplink.addresses));
        let others = world.local.router_links().iter().map(|link| (&link.name, &link.addresses));
        let all = uplink.into_iter().chain(others);
        (self.subnets, self.links) = all
            .flat_map(|(link, addresses)| addresses.iter().map(move |own| (own.network(), link.clone())))
            .unzip();
    }

    /// Returns the next hops that need a gateway.
    pub(super) fn remote<'a>(&'a self, next_hops: &'a NextHops) -> impl Iterator<Item = IpAddr> + 'a {
        next_hops.iter().map(|hop| hop.gateway).filter(|address| !is_on_link(*address, &self.subnets))
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.lookup_at
    }

    /// Looks up the next hops among `wanted` that are not known yet.
    pub(super) fn add(
        &mut self,
        wanted: BTreeSet<IpAddr>,
        mut route_to: impl FnMut(IpAddr) -> Option<RouteMatch>,
        now: Instant,
    ) {
        for address in wanted {
            self.gateways.entry(address).or_insert_with(|| {
                let route = route_to(address)?;
                Some(NextHop::new(route.gateway.unwrap_or(address), route.link?))
            });
            self.lookup_at.get_or_insert(now + LOOKUP_INTERVAL);
        }
    }

    /// Returns next hops to which the kernel has no route.
    pub(super) fn unreachable(&self) -> impl Iterator<Item = IpAddr> {
        self.gateways
            .iter()
            .filter(|(_, gateway)| gateway.is_none())
            .map(|(address, _)| *address)
            .take(MAX_UNREACHABLE)
    }

    /// Looks up all next hops again, and forgets those that are not wanted. Returns true if a gateway has changed.
    pub(super) fn refresh(
        &mut self,
        mut wanted: BTreeSet<IpAddr>,
        route_to: impl FnMut(IpAddr) -> Option<RouteMatch>,
        now: Instant,
    ) -> bool {
        // Keep checking unreachable next hops, so that their paths are selected again once there is a route.
        wanted.extend(self.unreachable());
        let before = std::mem::take(&mut self.gateways);
        self.lookup_at = None;
        self.add(wanted, route_to, now);
        self.gateways.iter().any(|(address, gateway)| before.get(address) != Some(gateway))
    }

    /// Returns true if a next hop is on a link, or has a gateway.
    pub(super) fn reaches(&self, address: IpAddr) -> bool {
        is_on_link(address, &self.subnets) || matches!(self.gateways.get(&address), Some(Some(_)))
    }

    /// Returns `hop` with the link whose subnet contains its gateway. A multi-hop peer may announce a next hop on a
    /// different link than its session uses.
    fn on_its_link(&self, hop: &NextHop) -> NextHop {
        let links = self.subnets.iter().zip(&self.links).filter(|(subnet, _)| subnet.contains(hop.gateway));
        let link = links.map(|(_, link)| link).min_by_key(|link| **link != hop.link);
        link.filter(|link| **link != hop.link)
            .map_or_else(|| hop.clone(), |link| NextHop::new(hop.gateway, link.clone()))
    }

    /// Replaces remote next hops with their gateways, or omits them unless `uses_remote`. Returns `None` if none is
    /// left.
    pub(super) fn resolve(&self, next_hops: &NextHops, uses_remote: bool) -> Option<NextHops> {
        let resolve = |hop: &NextHop| match is_on_link(hop.gateway, &self.subnets) {
            true => Some(self.on_its_link(hop)),
            false => self.gateways.get(&hop.gateway).filter(|_| uses_remote)?.clone(),
        };
        NextHops::new(next_hops.iter().filter_map(resolve))
    }
}
