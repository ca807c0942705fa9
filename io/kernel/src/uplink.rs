//! Which interface carries traffic between nodes, found in what the kernel has.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressFlags, AddressMessage, AddressScope};
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteType};
use tartan_dataplane::{LinkKind, Sysctl, SysctlKey};
use tartan_model::{Cidr, Family, IfName, InterfaceAddress, NoUplink, RouterLink, Uplink, UplinkChoice};

use crate::kernel::Kernel;
use crate::marks::LOOPBACK;
use crate::read::{
    LinkInfo, Links, address_flags, from_route, interface_address, is_router_advertised, oif, route_key,
};
use crate::{KernelError, Rtnl, message, tables};

impl Kernel {
    /// Looks for the uplink; or tells why no link is as chosen. From then on changes that the choice depends on are told
    /// of ([`crate::KernelEvents::underlay`]). With `only`, nothing but this address of the link is taken.
    ///
    /// The `current` uplink and its addresses stay as long as they work: another default route, or an address that moves
    /// between machines, must not take a node away from its cluster.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    pub fn uplink(
        &mut self,
        choice: &UplinkChoice,
        only: Option<IpAddr>,
        current: Option<&Uplink>,
    ) -> Result<Result<Uplink, NoUplink>, KernelError> {
        self.can_reach_target = match choice {
            UplinkChoice::Reaching(address) => Some(*address),
            _ => None,
        };
        let mut view = View::read(&mut self.requests, &self.links)?;
        self.resolve_next_hops(&mut view);
        if let Some(current) = current {
            view.current.clone_from(&current.addresses);
        }
        let mut by_default_route = *choice == UplinkChoice::DefaultRoute && !view.defaults.is_empty();
        let mut preferred = None;
        let found = match choice {
            UplinkChoice::DefaultRoute => {
                let best = view.of_default_route();
                let current = current.filter(|current| current.by_default_route);
                match current.and_then(|current| view.still_works(&current.name)) {
                    Some(kept) => {
                        by_default_route = true;
                        let other = best.ok().filter(|best| best.link != kept.link);
                        preferred = other.and_then(|best| Some(view.link(best.link)?.name.clone()));
                        Ok(kept)
                    }
                    // The link in use may get an address any moment, as a machine starts.
                    None if current.is_some_and(|current| view.has(&current.name)) => best,
                    None => best.or_else(|none| view.only_link().ok_or(none)),
                }
            }
            UplinkChoice::Named(name) => view.named(name, &self.links),
            UplinkChoice::Like(pattern) => {
                view.first(|link| pattern.fits(&link.name)).ok_or(NoUplink::Unlike(pattern.clone()))
            }
            UplinkChoice::Holding(range) => view
                .first(|link| view.in_range(link.index, range).next().is_some())
                .map(|found| Found { range: Some(*range), ..found })
                .ok_or(NoUplink::NotIn(*range)),
            UplinkChoice::Reaching(address) => {
                self.lookup(*address).and_then(|route| view.reaching(*address, &route))
            }
        };
        let bridges = view.uplink_bridges(found.as_ref().ok().map(|found| found.link));
        self.update_docker_host(|host| host.uplink_bridges = bridges);
        let found = found.and_then(|found| Ok((found.link, view.uplink(&found, only)?)));
        let Ok((link, mut uplink)) = found else { return Ok(found.map(|(_, uplink)| uplink)) };
        for address in &mut uplink.addresses {
            *address = self.with_links_prefix(link, *address)?;
        }
        Ok(Ok(Uplink {
            accepts_routers: uplink.accepts_routers || self.accepts_routers(&uplink.name),
            is_strict: self.is_strict(&uplink.name),
            preferred,
            by_default_route,
            ..uplink
        }))
    }

    /// Finds the links that have one of these routers on a network of theirs.
    ///
    /// # Errors
    /// When the kernel cannot be read.
    pub fn router_links(&mut self, routers: &[IpAddr]) -> Result<Vec<RouterLink>, KernelError> {
        let mut found: BTreeMap<u32, Vec<Candidate>> = BTreeMap::new();
        for family in Family::ALL {
            let addresses = self.requests.dump(&tables::addresses(family))?;
            for message in addresses.messages() {
                let Ok(RouteNetlinkMessage::NewAddress(address)) = message.parse() else { continue };
                if let Some(one) = candidate(&address)
                    && one.link != LOOPBACK
                    && self.links.is_underlay(one.link)
                {
                    found.entry(one.link).or_default().push(one);
                }
            }
        }
        let has_router = |one: &Candidate| {
            let network = one.address.network();
            routers.iter().any(|router| network.contains(*router))
        };
        let with_routers = found.into_iter().filter(|(_, addresses)| addresses.iter().any(has_router));
        let links = with_routers.filter_map(|(link, addresses)| {
            let best = |family: &Family| {
                let of_family = addresses.iter().filter(|one| one.address.family() == *family);
                let best = of_family.min_by_key(|one| (!has_router(one), one.secondary, one.address));
                best.map(|one| one.address)
            };
            let name = self.links.name(link)?.clone();
            Some(RouterLink { name, addresses: Family::ALL.iter().filter_map(best).collect() })
        });
        Ok(links.collect())
    }

    /// Finds the links of default routes by nexthop objects, which the kernel may not show with the route
    /// (ip-sysctl: nexthop_compat_mode), by asking for the way to an address that no network has (RFC 5737, RFC 3849).
    fn resolve_next_hops(&mut self, view: &mut View) {
        for (family, metric) in std::mem::take(&mut view.unresolved) {
            let nowhere: IpAddr = match family {
                Family::Ipv4 => Ipv4Addr::new(203, 0, 113, 1).into(),
                Family::Ipv6 => Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into(),
            };
            if let Some(link) = self.lookup(nowhere).ok().as_ref().and_then(oif) {
                view.defaults.push(DefaultRoute { family, link, metric, advertised: false, source: None });
            }
        }
    }

    /// Gives an address of a single host (DHCPv6, some clouds) the prefix that the kernel reaches by its link without a
    /// router, if there is one.
    fn with_links_prefix(
        &mut self,
        link: u32,
        address: InterfaceAddress,
    ) -> Result<InterfaceAddress, KernelError> {
        let (family, host) = (address.family(), Cidr::host(address.address()).length());
        if address.length() < host || link == LOOPBACK {
            return Ok(address);
        }
        let routes = tables::dump_routes(&mut self.requests, family, None)?;
        // Byte 1 is the length of the destination.
        let routes = routes.messages().filter(|message| (1..host).contains(&message.byte(1)));
        let on_link = routes.filter_map(|message| match message.parse() {
            Ok(RouteNetlinkMessage::NewRoute(route)) => {
                let is_gateway = |attribute: &RouteAttribute| {
                    matches!(attribute, RouteAttribute::Gateway(_) | RouteAttribute::Via(_))
                };
                let is_direct = route.header.kind == RouteType::Unicast
                    && oif(&route) == Some(link)
                    && !route.attributes.iter().any(is_gateway);
                let (prefix, _) = route_key(&route).filter(|_| is_direct)?;
                prefix.contains(address.address()).then_some(prefix.length())
            }
            _ => None,
        });
        let length = on_link.max().unwrap_or(host);
        Ok(InterfaceAddress::new(address.address(), length).unwrap_or(address))
    }

    /// How the kernel would send to an address.
    fn lookup(&mut self, address: IpAddr) -> Result<RouteMessage, NoUplink> {
        self.look_up(address, RouteFlags::empty()).ok_or(NoUplink::Unreachable(address))
    }

    /// Whether a link takes default routes from advertisements, or did before this node forwarded, which ends it unless
    /// told otherwise (ip-sysctl: accept_ra).
    fn accepts_routers(&self, link: &IfName) -> bool {
        let netns = self.netns.as_ref().map(AsFd::as_fd);
        let keys = [SysctlKey::AcceptRa(link.clone()), SysctlKey::Ipv6Forward];
        let values = self.settings.read(netns, &keys).unwrap_or_default();
        let value = |key: &SysctlKey| values.iter().find(|found| found.key == *key).map(|found| found.value);
        let forwarded = self.settings.before(&SysctlKey::Ipv6Forward).or(value(&SysctlKey::Ipv6Forward));
        match value(&SysctlKey::AcceptRa(link.clone())) {
            Some(1) => forwarded == Some(0),
            Some(2) => true,
            _ => false,
        }
    }
}

impl Kernel {
    /// Whether the stricter of the settings for the link and for all, as they were before us, is the strict one.
    fn is_strict(&self, link: &IfName) -> bool {
        let keys =
            ["all".parse().ok(), Some(link.clone())].into_iter().flatten().map(SysctlKey::UplinkRpFilter);
        let keys: Vec<SysctlKey> = keys.collect();
        let netns = self.netns.as_ref().map(AsFd::as_fd);
        let values = self.settings.read(netns, &keys).unwrap_or_default();
        let before = |found: &Sysctl| self.settings.before(&found.key).unwrap_or(found.value);
        values.iter().map(before).max() == Some(1)
    }
}

/// A link, and which of its addresses to take.
#[derive(Debug, Clone, Copy)]
struct Found {
    link: u32,
    range: Option<Cidr>,
}

/// All that the choice depends on.
struct View {
    /// Those that are up and could be it: short names first, so that `eth2` is before `eth10`.
    links: Vec<LinkInfo>,
    down: Vec<IfName>,
    addresses: Vec<Candidate>,
    defaults: Vec<DefaultRoute>,
    /// Default routes whose links the kernel does not name, by family and metric.
    unresolved: Vec<(Family, u32)>,
    /// The addresses in use.
    current: Vec<InterfaceAddress>,
}

struct Candidate {
    link: u32,
    address: InterfaceAddress,
    permanent: bool,
    secondary: bool,
}

struct DefaultRoute {
    family: Family,
    link: u32,
    metric: u32,
    advertised: bool,
    /// The address that the route has packets sent from.
    source: Option<IpAddr>,
}

impl View {
    fn read(rtnl: &mut Rtnl, ours: &Links) -> Result<View, KernelError> {
        let dump = rtnl.dump(&tables::links())?;
        let links = dump.messages().filter_map(|message| LinkInfo::read(&message));
        let (mut links, down): (Vec<LinkInfo>, Vec<LinkInfo>) =
            links.filter(|link| !ours.is_our_name(&link.name)).partition(|link| link.up);
        links.sort_by_key(|link| (link.name.as_str().len(), link.name.clone()));
        let down = down.into_iter().map(|link| link.name).collect();
        let mut view = View {
            links,
            down,
            addresses: Vec::new(),
            defaults: Vec::new(),
            unresolved: Vec::new(),
            current: Vec::new(),
        };
        for family in Family::ALL {
            let addresses = rtnl.dump(&tables::addresses(family))?;
            view.addresses.extend(addresses.messages().filter_map(|message| match message.parse() {
                Ok(RouteNetlinkMessage::NewAddress(address)) => candidate(&address),
                _ => None,
            }));
            let routes = tables::dump_routes(rtnl, family, None)?;
            // Byte 1 is the length of the destination: all but default routes are passed over unparsed.
            let routes = routes.messages().filter(|message| message.byte(1) == 0);
            for message in routes {
                if let Ok(RouteNetlinkMessage::NewRoute(route)) = message.parse()
                    && route.header.kind == RouteType::Unicast
                    && let Some((_, metric)) = route_key(&route)
                {
                    view.add_default(family, metric, &route);
                }
            }
        }
        Ok(view)
    }

    /// Adds a default route, once for each of its next hops.
    fn add_default(&mut self, family: Family, metric: u32, route: &RouteMessage) {
        let (advertised, source) = (is_router_advertised(route), source(route));
        let links: Vec<u32> = route
            .attributes
            .iter()
            .flat_map(|attribute| match attribute {
                RouteAttribute::Oif(index) => vec![*index],
                RouteAttribute::MultiPath(hops) => hops.iter().map(|hop| hop.interface_index).collect(),
                _ => Vec::new(),
            })
            .collect();
        if links.is_empty() {
            self.unresolved.push((family, metric));
        }
        let route = |link| DefaultRoute { family, link, metric, advertised, source };
        self.defaults.extend(links.into_iter().map(route));
    }

    fn of_default_route(&self) -> Result<Found, NoUplink> {
        let mut usable: Vec<&DefaultRoute> =
            self.defaults.iter().filter(|route| self.link(route.link).is_some()).collect();
        usable.sort_by_key(|route| (route.family, route.metric));
        let best = usable.first().ok_or(NoUplink::DefaultRoute)?;
        // Where links have no addresses of their own, the node's is on another, mostly the loopback interface.
        let elsewhere = |source: IpAddr| {
            let holder = self.addresses.iter().find(|one| one.address.address() == source)?;
            Some(Found { link: holder.link, range: Some(Cidr::host(source)) })
        };
        let has_address = self.addresses.iter().any(|one| one.link == best.link);
        let lent = best.source.filter(|_| !has_address).and_then(elsewhere);
        Ok(lent.unwrap_or_else(|| Found::link(best.link)))
    }

    /// The only link that has an address, for machines on a network without a way out. Bridges are mostly of this machine's own
    /// making.
    fn only_link(&self) -> Option<Found> {
        let could_be = |link: &&LinkInfo| link.index != LOOPBACK && link.kind != Some(LinkKind::Bridge);
        let has_address = |link: &&LinkInfo| self.addresses.iter().any(|address| address.link == link.index);
        let mut links = self.links.iter().filter(could_be).filter(has_address);
        links.next().filter(|_| links.next().is_none()).map(|link| Found::link(link.index))
    }

    /// The bridges that lead to other machines: the uplink, those with a default route, and those with a port that is neither a
    /// container's (veth) nor a virtual machine's (TAP).
    fn uplink_bridges(&self, uplink: Option<u32>) -> BTreeSet<IfName> {
        let with_port =
            self.links.iter().filter(|port| !port.leads_to_guest()).filter_map(|port| port.master);
        let routed = self.defaults.iter().map(|route| route.link);
        let links = with_port.chain(routed).chain(uplink).filter_map(|index| self.link(index));
        links.filter(|link| link.kind == Some(LinkKind::Bridge)).map(|link| link.name.clone()).collect()
    }

    /// The uplink in use, if it is up and still has one of its addresses.
    fn still_works(&self, name: &IfName) -> Option<Found> {
        let link = self.links.iter().find(|link| link.name == *name)?;
        let is_used = |one: &&Candidate| one.link == link.index && self.is_current(one);
        self.addresses.iter().find(is_used).map(|one| Found::link(one.link))
    }

    fn has(&self, name: &IfName) -> bool {
        self.down.contains(name) || self.links.iter().any(|link| link.name == *name)
    }

    fn is_current(&self, one: &Candidate) -> bool {
        self.current.iter().any(|current| current.address() == one.address.address())
    }

    fn named(&self, name: &IfName, ours: &Links) -> Result<Found, NoUplink> {
        match self.links.iter().find(|link| link.name == *name) {
            Some(link) => Ok(Found::link(link.index)),
            None if ours.is_our_name(name) => Err(NoUplink::Ours(name.clone())),
            None if self.down.contains(name) => Err(NoUplink::Down(name.clone())),
            None => Err(NoUplink::Absent(name.clone())),
        }
    }

    /// The first fitting link that has an address.
    fn first(&self, fits: impl Fn(&LinkInfo) -> bool) -> Option<Found> {
        let has_address = |link: &LinkInfo| self.addresses.iter().any(|address| address.link == link.index);
        let mut fitting = self.links.iter().filter(|link| has_address(link) && fits(link));
        fitting.next().map(|link| Found::link(link.index))
    }

    fn reaching(&self, address: IpAddr, route: &RouteMessage) -> Result<Found, NoUplink> {
        if route.header.kind == RouteType::Local {
            return Err(NoUplink::Own(address));
        }
        let link = oif(route).filter(|index| self.link(*index).is_some());
        let link = link.ok_or(NoUplink::Unreachable(address))?;
        let Some(source) = source(route).map(Cidr::host) else { return Ok(Found::link(link)) };
        // The address may be another link's, mostly the loopback interface's.
        let links = std::iter::once(link).chain(self.addresses.iter().map(|one| one.link));
        let holder = links.into_iter().find(|link| self.in_range(*link, &source).next().is_some());
        Ok(holder.map_or(Found::link(link), |link| Found { link, range: Some(source) }))
    }

    fn link(&self, index: u32) -> Option<&LinkInfo> {
        self.links.iter().find(|link| link.index == index)
    }

    fn in_range(&self, link: u32, range: &Cidr) -> impl Iterator<Item = &Candidate> {
        self.addresses.iter().filter(move |one| one.link == link && range.contains(one.address.address()))
    }

    fn uplink(&self, found: &Found, only: Option<IpAddr>) -> Result<Uplink, NoUplink> {
        // The kernel has no smaller links that carry IP than RFC 791 says.
        let unseen = || NoUplink::Unseen;
        let link = self.link(found.link).ok_or_else(unseen)?;
        let advertised = |route: &DefaultRoute| {
            route.link == link.index && route.family == Family::Ipv6 && route.advertised
        };
        let addresses: Vec<InterfaceAddress> = match only {
            Some(address) => {
                self.in_range(link.index, &Cidr::host(address)).map(|one| one.address).take(1).collect()
            }
            None => Family::ALL
                .iter()
                .filter_map(|family| self.best(link.index, *family, found.range.as_ref()))
                .collect(),
        };
        if addresses.is_empty() {
            let link = link.name.clone();
            return Err(match only {
                Some(address) => NoUplink::OtherAddress { link, address },
                None => NoUplink::NoAddress(link),
            });
        }
        Ok(Uplink {
            name: link.name.clone(),
            mtu: self.mtu(link).try_into().map_err(|_| unseen())?,
            addresses,
            public_addresses: Vec::new(),
            accepts_routers: self.defaults.iter().any(advertised),
            is_strict: false,
            preferred: None,
            by_default_route: false,
        })
    }

    /// The MTU towards the other nodes. Packets with an address of the loopback interface leave by others: by those of the
    /// default routes, or by any.
    fn mtu(&self, link: &LinkInfo) -> u32 {
        if link.index != LOOPBACK {
            return link.mtu;
        }
        let others = || self.links.iter().filter(|other| other.index != LOOPBACK);
        let is_way_out = |other: &&LinkInfo| self.defaults.iter().any(|route| route.link == other.index);
        let way_out = others().filter(is_way_out).map(|other| other.mtu).min();
        way_out.or_else(|| others().map(|other| other.mtu).min()).unwrap_or(link.mtu).min(link.mtu)
    }

    /// An address in use comes first, then the one that a default route has packets sent from. An address of a single host
    /// comes behind one with a prefix: it may be a virtual one, which moves between machines. Then come addresses that last,
    /// and primary ones; the rest is for the same answer each time: IPv4 in the kernel's order, which is that of their
    /// making, IPv6 by number.
    fn best(&self, link: u32, family: Family, range: Option<&Cidr>) -> Option<InterfaceAddress> {
        let rank = |one: &&Candidate| {
            let number = match one.address.address() {
                IpAddr::V4(_) => 0,
                IpAddr::V6(v6) => u128::from(v6),
            };
            let address = one.address.address();
            let is_source =
                self.defaults.iter().any(|route| route.link == link && route.source == Some(address));
            let is_single = one.address.length() == Cidr::host(address).length();
            (!self.is_current(one), !is_source, is_single, !one.permanent, one.secondary, number)
        };
        let wanted = Cidr::everything(family);
        let range = range.filter(|range| range.family() == family).unwrap_or(&wanted);
        self.in_range(link, range).min_by_key(rank).map(|one| one.address)
    }
}

impl Found {
    fn link(link: u32) -> Found {
        Found { link, range: None }
    }
}

/// The address that a route has packets sent from.
fn source(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::PrefSource(source) => from_route(source),
        _ => None,
    })
}

/// An address that others may be told to send to: valid everywhere, in use, not about to be given up, and none of ours.
fn candidate(message: &AddressMessage) -> Option<Candidate> {
    let flags = address_flags(message);
    let address = interface_address(message)?;
    // For IPv6 this bit says that the address is temporary (IFA_F_TEMPORARY, RFC 8981).
    let secondary = flags.contains(AddressFlags::Secondary);
    let unfit = AddressFlags::Deprecated | AddressFlags::Tentative | AddressFlags::Dadfailed;
    let temporary = secondary && address.family() == Family::Ipv6;
    let is_ours = message.header.index == LOOPBACK && message.attributes.contains(&message::OURS);
    if message.header.scope != AddressScope::Universe || flags.intersects(unfit) || temporary || is_ours {
        return None;
    }
    let permanent = flags.contains(AddressFlags::Permanent);
    Some(Candidate { link: message.header.index, address, permanent, secondary })
}
