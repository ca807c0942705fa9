//! Chooses the interfaces whose Service addresses need routes of their own for replies.

use std::net::IpAddr;

use tartan_dataplane::{Row, RulePriority, replies};
use tartan_model::{Cidr, Family, IfName, Interface, InterfaceAddress};
use tartan_objects::calico::{BgpConfiguration, IpPool, LoadBalancerPool};

use super::reach::{link_for, on_link};
use crate::{World, bgp};

/// The interfaces in the order of their slots, and their routes and routing rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ReplyRouting {
    pub(crate) links: Vec<IfName>,
    /// The interfaces that did not get a slot.
    pub(crate) surplus: Vec<IfName>,
    pub(super) rows: Vec<Row>,
    /// The interface that leads to all BGP routers of a family.
    bgp_links: Vec<(Family, IfName)>,
    /// The ranges of external IPs that BGP announces.
    external_ranges: Vec<Cidr>,
}

impl ReplyRouting {
    pub(super) fn new(world: &World, pod_ranges: &[Cidr]) -> ReplyRouting {
        let mut routing = ReplyRouting::default();
        let external = world.objects.all::<BgpConfiguration>().flat_map(|it| &it.spec.service_external_ips);
        routing.external_ranges.extend(external.map(|range| range.cidr));
        let host = world.local.host();
        let pools: Vec<LoadBalancerPool> =
            world.objects.all::<IpPool>().filter_map(IpPool::for_load_balancers).collect();
        let mut routed_by_source = Vec::new();
        for link in host.links.iter().filter(|link| link.is_ethernet) {
            let has_other_link = |family: &Family| {
                host.links.iter().any(|it| it.name != link.name && it.address(*family).is_some())
            };
            for family in Family::ALL.into_iter().filter(has_other_link) {
                let mut pools = pools.iter().filter(|pool| pool.range.family() == family).peekable();
                let has_ranges = pools.peek().is_some()
                    || routing.external_ranges.iter().any(|range| range.family() == family);
                let has_bgp = has_ranges && has_all_bgp_routers(world, link, family);
                let announces = |pool: &LoadBalancerPool| {
                    let parts = link.subnets().filter_map(|own| own.network().intersection(pool.range));
                    parts
                        .chain([pool.range])
                        .any(|part| link_for(world, pool, part).is_some_and(|it| *it.0 == link.name))
                };
                if has_bgp || pools.any(announces) {
                    if routing.add(world, link, family, pod_ranges) && has_bgp {
                        routing.bgp_links.push((family, link.name.clone()));
                    }
                } else if with_source_rule(link, family).next().is_some() {
                    routed_by_source.push((link, family));
                }
            }
        }
        // Load balancers get their slots first.
        for (link, family) in routed_by_source {
            routing.add(world, link, family, pod_ranges);
        }
        routing
    }

    /// Adds the rows for a link. Returns false if it needs none, has no router, or gets no slot.
    fn add(&mut self, world: &World, link: &Interface, family: Family, pod_ranges: &[Cidr]) -> bool {
        let host = world.local.host();
        let Some(router) = host.routers.get(&(link.name.clone(), family)) else { return false };
        let clients = routed_elsewhere(world, link, family, pod_ranges);
        if clients.is_empty() {
            return false;
        }
        let slot = self.links.iter().position(|name| *name == link.name).unwrap_or(self.links.len());
        if slot == replies::SLOTS {
            self.surplus.push(link.name.clone());
            return false;
        }
        if slot == self.links.len() {
            self.links.push(link.name.clone());
        }
        let first = RulePriority::before(&host.rules, family);
        self.rows.extend(replies::routes(slot, &clients, &link.name, *router, first));
        self.rows.extend(with_source_rule(link, family).filter_map(|own| replies::address(slot, own)));
        true
    }

    /// Returns the row that routes the replies from an external IP, if BGP attracts its requests.
    pub(super) fn external_row(&self, world: &World, address: IpAddr) -> Option<Row> {
        self.row(world, address).filter(|_| self.external_ranges.iter().any(|range| range.contains(address)))
    }

    /// Returns the row that routes the replies from a LoadBalancer address, if they need that.
    pub(super) fn row(&self, world: &World, address: IpAddr) -> Option<Row> {
        if self.links.is_empty() || world.local.interfaces().with_address(address).is_some() {
            return None;
        }
        let by_bgp =
            self.bgp_links.iter().find(|(family, _)| *family == Family::of(address)).map(|(_, link)| link);
        let link = on_link(world, address).map(|(link, _)| link).or(by_bgp)?;
        replies::address(self.links.iter().position(|other| other == link)?, address)
    }
}

/// Returns the addresses of a link whose packets a routing rule sends to the link's router. The rule misses the replies from
/// node ports, because they still have the endpoint's address when they are routed.
fn with_source_rule(link: &Interface, family: Family) -> impl Iterator<Item = IpAddr> {
    let has_rule = move |own: &IpAddr| {
        link.source_routes
            .iter()
            .any(|route| route.to == Cidr::everything(family) && route.from.contains(*own))
    };
    link.addresses.iter().map(InterfaceAddress::address).filter(has_rule)
}

/// Returns true if the node has BGP routers in a family, and all of them are on one link.
fn has_all_bgp_routers(world: &World, link: &Interface, family: Family) -> bool {
    let mut routers = world.local.node().map(|node| bgp::routers_of(world, &node)).unwrap_or_default();
    routers.retain(|router| router.is_none_or(|it| Family::of(it) == family));
    let is_on_link = |router: IpAddr| link.subnets().any(|own| own.network().contains(router));
    !routers.is_empty() && routers.into_iter().all(|router| router.is_some_and(is_on_link))
}

/// Returns the possible clients to which the host has no route through this link. Pods, other programs' guests and the hosts
/// of a VPN are left out, because their requests do not come from the link's router.
fn routed_elsewhere(world: &World, link: &Interface, family: Family, pod_ranges: &[Cidr]) -> Vec<Cidr> {
    let guests = world.local.host().guests.iter().flat_map(Interface::subnets).map(InterfaceAddress::network);
    let mut ranges: Vec<(Cidr, bool)> =
        pod_ranges.iter().copied().chain(guests).map(|range| (range, false)).collect();
    for (range, through) in world.local.interfaces().routes() {
        // A VPN client replaces the default route with that route's halves.
        ranges.push((range, through.name != link.name && (through.is_ethernet || range.length() <= 1)));
    }
    // The link's default route may be in another table than the main one.
    ranges.push((Cidr::everything(family), true));
    ranges.retain(|(range, _)| range.family() == family);
    Cidr::aggregate(
        Cidr::first_matches(ranges).into_iter().filter(|(_, is_elsewhere)| *is_elsewhere).map(|it| it.0),
    )
}
