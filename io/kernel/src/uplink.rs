//! Detects the uplink, the interface that carries traffic between nodes, from the kernel's links, addresses and routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressFlags, AddressMessage, AddressScope};
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteType};
use tartan_dataplane::{LinkKind, Sysctl, SysctlKey};
use tartan_model::{
    Cidr, Family, HostNetwork, IfName, InterfaceAddress, NoUplink, RouterLink, Uplink, UplinkChoice,
};

use crate::kernel::Kernel;
use crate::marks::LOOPBACK;
use crate::read::{LinkInfo, Links, address_flags, from_route, interface_address, oif, route_key};
use crate::{KernelError, Rtnl, host_network, message, tables};

impl Kernel {
    /// Finds the uplink that matches `choice`, or returns the reason why no link matches. Later changes that affect the
    /// result are reported in [`crate::KernelEvents::underlay`]. If `only` is given, the uplink must have that address
    /// and uses no other.
    ///
    /// The `current` uplink and its addresses are kept as long as they work, so that a new default route or a floating
    /// IP address does not disconnect the node from its cluster.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read.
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
        let mut snapshot = NetworkSnapshot::read(&mut self.requests, &self.links)?;
        self.resolve_next_hops(&mut snapshot);
        if let Some(current) = current {
            snapshot.current.clone_from(&current.addresses);
        }
        let by_default_route = current.filter(|current| current.by_default_route);
        let kept = by_default_route.and_then(|current| snapshot.still_works(&current.name));
        let has_current = by_default_route.is_some_and(|current| snapshot.has(&current.name));
        let (mut is_by_default_route, mut preferred) = (false, None);
        let found = match choice {
            UplinkChoice::DefaultRoute | UplinkChoice::OfNode(_) => {
                let of_node = match choice {
                    UplinkChoice::OfNode(address) => Some(snapshot.holding(Cidr::host(*address))),
                    _ => None,
                };
                // The link stays the uplink if it loses that address: it may get it back, or have been renumbered.
                let chosen =
                    current.filter(|current| !current.by_default_route && snapshot.has(&current.name));
                let of_node = of_node.and_then(|found| match found {
                    Ok(found) => Some(Ok(found)),
                    Err(_) => chosen.map(|current| snapshot.named(&current.name, &self.links)),
                });
                is_by_default_route = kept.is_some() || (of_node.is_none() && !snapshot.defaults.is_empty());
                let is_of_node = of_node.is_some();
                let best = of_node.unwrap_or_else(|| snapshot.by_default_route());
                match kept {
                    Some(kept) => {
                        let other = best.ok().filter(|best| best.link != kept.link);
                        preferred = other.and_then(|best| Some(snapshot.link(best.link)?.name.clone()));
                        Ok(kept)
                    }
                    // Do not fall back to another link while the current one exists: during boot it may get its address
                    // at any moment.
                    None if is_of_node || has_current => best,
                    None => best.or_else(|none| snapshot.only_link().ok_or(none)),
                }
            }
            UplinkChoice::Named(name) => snapshot.named(name, &self.links),
            UplinkChoice::Like(pattern) => {
                snapshot.first(|link| pattern.fits(&link.name)).ok_or(NoUplink::Unlike(pattern.clone()))
            }
            UplinkChoice::Holding(range) => snapshot.holding(*range),
            UplinkChoice::Reaching(address) => {
                self.lookup(*address).and_then(|route| snapshot.reaching(*address, &route))
            }
        };
        let bridges = snapshot.uplink_bridges(found.as_ref().ok().map(|found| found.link));
        let mut outward = bridges.clone();
        outward.extend(found.iter().filter_map(|found| Some(snapshot.link(found.link)?.name.clone())));
        self.host_network = host_network::read(&mut self.requests, &snapshot.links, &outward)?;
        self.host_network.advertisement_failure =
            self.keep_advertisements(false).err().map(|it| it.to_string());
        let mut names = snapshot.links.iter().map(|link| &link.name).chain(&snapshot.down);
        let has_docker_bridge =
            names.any(|name| tartan_dataplane::firewall::is_docker_bridge(name.as_str().as_bytes()));
        self.update_host(|host| (host.uplink_bridges, host.has_docker_bridge) = (bridges, has_docker_bridge));
        let found = found.and_then(|found| Ok((found.link, snapshot.uplink(&found, only)?)));
        let Ok((link, mut uplink)) = found else { return Ok(found.map(|(_, uplink)| uplink)) };
        for address in &mut uplink.addresses {
            *address = self.with_on_link_prefix(link, *address)?;
        }
        Ok(Ok(Uplink {
            is_strict: self.is_strict(&uplink.name),
            preferred,
            by_default_route: is_by_default_route,
            ..uplink
        }))
    }

    /// Returns the host's configuration, as the last call of [`Kernel::uplink`] read it.
    #[must_use]
    pub fn host_network(&self) -> &HostNetwork {
        &self.host_network
    }

    /// Returns the links that have one of these routers in a directly connected subnet.
    ///
    /// # Errors
    /// Fails if the addresses cannot be read.
    pub fn router_links(&mut self, routers: &[IpAddr]) -> Result<Vec<RouterLink>, KernelError> {
        let mut found: BTreeMap<u32, Vec<Candidate>> = BTreeMap::new();
        for family in Family::ALL {
            let addresses = self.requests.dump(&tables::addresses(family))?;
            for message in addresses.messages() {
                let Ok(RouteNetlinkMessage::NewAddress(address)) = message.parse() else { continue };
                if let Some(entry) = candidate(&address)
                    && entry.link != LOOPBACK
                    && self.links.is_underlay(entry.link)
                {
                    found.entry(entry.link).or_default().push(entry);
                }
            }
        }
        let has_router = |entry: &Candidate| {
            let network = entry.address.network();
            routers.iter().any(|router| network.contains(*router))
        };
        let with_routers = found.into_iter().filter(|(_, addresses)| addresses.iter().any(has_router));
        let links = with_routers.filter_map(|(link, addresses)| {
            let best = |family: &Family| {
                let of_family = addresses.iter().filter(|entry| entry.address.family() == *family);
                let best = of_family.min_by_key(|entry| (!has_router(entry), entry.secondary, entry.address));
                best.map(|entry| entry.address)
            };
            let name = self.links.name(link)?.clone();
            Some(RouterLink { name, addresses: Family::ALL.iter().filter_map(best).collect() })
        });
        Ok(links.collect())
    }

    /// Resolves the links of default routes that use nexthop objects, because the kernel may omit the link from such
    /// routes (ip-sysctl: nexthop_compat_mode). Looks up the route to a documentation address, which no real network
    /// uses (RFC 5737, RFC 3849).
    fn resolve_next_hops(&mut self, snapshot: &mut NetworkSnapshot) {
        for (family, metric) in std::mem::take(&mut snapshot.unresolved) {
            let probe_address: IpAddr = match family {
                Family::Ipv4 => Ipv4Addr::new(203, 0, 113, 1).into(),
                Family::Ipv6 => Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into(),
            };
            if let Some(link) = self.lookup(probe_address).ok().as_ref().and_then(oif) {
                snapshot.defaults.push(DefaultRoute { family, link, metric, source: None });
            }
        }
    }

    /// Widens a /32 or /128 address, as assigned by DHCPv6 and some clouds, to the prefix of the longest on-link route
    /// that contains it. Other addresses are returned unchanged.
    fn with_on_link_prefix(
        &mut self,
        link: u32,
        address: InterfaceAddress,
    ) -> Result<InterfaceAddress, KernelError> {
        let (family, host) = (address.family(), Cidr::host(address.address()).length());
        if address.length() < host || link == LOOPBACK {
            return Ok(address);
        }
        let routes = tables::dump_routes(&mut self.requests, family)?;
        // Byte 1 of struct rtmsg is the destination prefix length.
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

    /// Returns the route that the kernel would use for an address.
    fn lookup(&mut self, address: IpAddr) -> Result<RouteMessage, NoUplink> {
        self.get_route(address, RouteFlags::empty()).ok_or(NoUplink::Unreachable(address))
    }

    /// Returns true if strict reverse path filtering applied to a link before Tartan changed any sysctl. The kernel
    /// uses the higher of the link's and the global `rp_filter`, and 1 means strict.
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

/// The link selected as the uplink, and optionally the range that its address must be in.
#[derive(Debug, Clone, Copy)]
struct Selection {
    link: u32,
    range: Option<Cidr>,
}

/// The links, addresses and default routes from which the uplink is selected.
struct NetworkSnapshot {
    /// Candidate links that are up, sorted by name length and then by name, so that `eth2` precedes `eth10`.
    links: Vec<LinkInfo>,
    down: Vec<IfName>,
    addresses: Vec<Candidate>,
    defaults: Vec<DefaultRoute>,
    /// The family and metric of each default route for which the kernel reported no link.
    unresolved: Vec<(Family, u32)>,
    /// The current uplink's addresses.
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
    /// The route's preferred source address.
    source: Option<IpAddr>,
}

impl NetworkSnapshot {
    fn read(rtnl: &mut Rtnl, ours: &Links) -> Result<NetworkSnapshot, KernelError> {
        let dump = rtnl.dump(&tables::links())?;
        let links = dump.messages().filter_map(|message| LinkInfo::read(&message));
        let (mut links, down): (Vec<LinkInfo>, Vec<LinkInfo>) =
            links.filter(|link| !ours.is_our_name(&link.name)).partition(|link| link.up);
        links.sort_by_key(|link| (link.name.as_str().len(), link.name.clone()));
        let down = down.into_iter().map(|link| link.name).collect();
        let mut snapshot = NetworkSnapshot {
            links,
            down,
            addresses: Vec::new(),
            defaults: Vec::new(),
            unresolved: Vec::new(),
            current: Vec::new(),
        };
        for family in Family::ALL {
            let addresses = rtnl.dump(&tables::addresses(family))?;
            snapshot.addresses.extend(addresses.messages().filter_map(|message| match message.parse() {
                Ok(RouteNetlinkMessage::NewAddress(address)) => candidate(&address),
                _ => None,
            }));
            let routes = tables::dump_routes(rtnl, family)?;
            // Byte 1 of struct rtmsg is the destination prefix length. Parse only default routes.
            let routes = routes.messages().filter(|message| message.byte(1) == 0);
            for message in routes {
                if let Ok(RouteNetlinkMessage::NewRoute(route)) = message.parse()
                    && route.header.kind == RouteType::Unicast
                    && let Some((_, metric)) = route_key(&route)
                {
                    snapshot.add_default(family, metric, &route);
                }
            }
        }
        Ok(snapshot)
    }

    /// Adds a default route, once for each of its next hops.
    fn add_default(&mut self, family: Family, metric: u32, route: &RouteMessage) {
        let source = source(route);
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
        let route = |link| DefaultRoute { family, link, metric, source };
        self.defaults.extend(links.into_iter().map(route));
    }

    fn by_default_route(&self) -> Result<Selection, NoUplink> {
        let mut usable: Vec<&DefaultRoute> =
            self.defaults.iter().filter(|route| self.link(route.link).is_some()).collect();
        usable.sort_by_key(|route| (route.family, route.metric));
        let best = usable.first().ok_or(NoUplink::DefaultRoute)?;
        // If the route's link is unnumbered, the node's address is on another link, usually the loopback interface.
        let elsewhere = |source: IpAddr| {
            let owner = self.addresses.iter().find(|entry| entry.address.address() == source)?;
            Some(Selection { link: owner.link, range: Some(Cidr::host(source)) })
        };
        let has_address = self.addresses.iter().any(|entry| entry.link == best.link);
        let borrowed = best.source.filter(|_| !has_address).and_then(elsewhere);
        Ok(borrowed.unwrap_or_else(|| Selection::link(best.link)))
    }

    /// Returns the link that has an address, if there is exactly one. This is the fallback for machines without a
    /// default route. Bridges are ignored, because most are local to the machine.
    fn only_link(&self) -> Option<Selection> {
        let could_be = |link: &&LinkInfo| link.index != LOOPBACK && link.kind != Some(LinkKind::Bridge);
        let has_address = |link: &&LinkInfo| self.addresses.iter().any(|address| address.link == link.index);
        let mut links = self.links.iter().filter(could_be).filter(has_address);
        links.next().filter(|_| links.next().is_none()).map(|link| Selection::link(link.index))
    }

    /// Returns the bridges that lead to other machines: the uplink itself, bridges with a default route, and bridges
    /// with a port that is neither a veth (container) nor a TAP device (virtual machine).
    fn uplink_bridges(&self, uplink: Option<u32>) -> BTreeSet<IfName> {
        let with_port =
            self.links.iter().filter(|port| !port.leads_to_guest()).filter_map(|port| port.master);
        let routed = self.defaults.iter().map(|route| route.link);
        let links = with_port.chain(routed).chain(uplink).filter_map(|index| self.link(index));
        links.filter(|link| link.kind == Some(LinkKind::Bridge)).map(|link| link.name.clone()).collect()
    }

    /// Returns the current uplink if it is up and still has one of its addresses.
    fn still_works(&self, name: &IfName) -> Option<Selection> {
        let link = self.links.iter().find(|link| link.name == *name)?;
        let is_used = |entry: &&Candidate| entry.link == link.index && self.is_current(entry);
        self.addresses.iter().find(is_used).map(|entry| Selection::link(entry.link))
    }

    /// Returns the first link with an address in this range.
    fn holding(&self, range: Cidr) -> Result<Selection, NoUplink> {
        let found = self.first(|link| self.in_range(link.index, &range).next().is_some());
        found.map(|found| Selection { range: Some(range), ..found }).ok_or(NoUplink::NotIn(range))
    }

    fn has(&self, name: &IfName) -> bool {
        self.down.contains(name) || self.links.iter().any(|link| link.name == *name)
    }

    fn is_current(&self, entry: &Candidate) -> bool {
        self.current.iter().any(|current| current.address() == entry.address.address())
    }

    fn named(&self, name: &IfName, ours: &Links) -> Result<Selection, NoUplink> {
        match self.links.iter().find(|link| link.name == *name) {
            Some(link) => Ok(Selection::link(link.index)),
            None if ours.is_our_name(name) => Err(NoUplink::Ours(name.clone())),
            None if self.down.contains(name) => Err(NoUplink::Down(name.clone())),
            None => Err(NoUplink::Absent(name.clone())),
        }
    }

    /// Returns the first link that matches the predicate and has an address.
    fn first(&self, fits: impl Fn(&LinkInfo) -> bool) -> Option<Selection> {
        let has_address = |link: &LinkInfo| self.addresses.iter().any(|address| address.link == link.index);
        let mut fitting = self.links.iter().filter(|link| has_address(link) && fits(link));
        fitting.next().map(|link| Selection::link(link.index))
    }

    fn reaching(&self, address: IpAddr, route: &RouteMessage) -> Result<Selection, NoUplink> {
        if route.header.kind == RouteType::Local {
            return Err(NoUplink::Own(address));
        }
        let link = oif(route).filter(|index| self.link(*index).is_some());
        let link = link.ok_or(NoUplink::Unreachable(address))?;
        let Some(source) = source(route).map(Cidr::host) else { return Ok(Selection::link(link)) };
        // The source address may be on another link, usually the loopback interface.
        let links = std::iter::once(link).chain(self.addresses.iter().map(|entry| entry.link));
        let owner = links.into_iter().find(|link| self.in_range(*link, &source).next().is_some());
        Ok(owner.map_or(Selection::link(link), |link| Selection { link, range: Some(source) }))
    }

    fn link(&self, index: u32) -> Option<&LinkInfo> {
        self.links.iter().find(|link| link.index == index)
    }

    fn in_range(&self, link: u32, range: &Cidr) -> impl Iterator<Item = &Candidate> {
        self.addresses
            .iter()
            .filter(move |entry| entry.link == link && range.contains(entry.address.address()))
    }

    fn uplink(&self, found: &Selection, only: Option<IpAddr>) -> Result<Uplink, NoUplink> {
        // The MTU conversion below is not expected to fail: a link that carries IP has at least the minimum MTU of
        // RFC 791.
        let unseen = || NoUplink::Unseen;
        let link = self.link(found.link).ok_or_else(unseen)?;
        let addresses: Vec<InterfaceAddress> = match only {
            Some(address) => {
                self.in_range(link.index, &Cidr::host(address)).map(|entry| entry.address).take(1).collect()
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
            is_strict: false,
            preferred: None,
            by_default_route: false,
        })
    }

    /// Returns the MTU towards other nodes. If the uplink is the loopback interface, packets leave through other links,
    /// so this is the lowest MTU among the links with a default route or, failing that, among all links.
    fn mtu(&self, link: &LinkInfo) -> u32 {
        if link.index != LOOPBACK {
            return link.mtu;
        }
        let others = || self.links.iter().filter(|other| other.index != LOOPBACK);
        let has_default_route =
            |other: &&LinkInfo| self.defaults.iter().any(|route| route.link == other.index);
        let egress_mtu = others().filter(has_default_route).map(|other| other.mtu).min();
        egress_mtu.or_else(|| others().map(|other| other.mtu).min()).unwrap_or(link.mtu).min(link.mtu)
    }

    /// Returns a link's best address in a family. In order of priority, it prefers the address in use, the source
    /// address of a default route, addresses other than /32 or /128 (which may be floating IPs), permanent addresses,
    /// and primary addresses.
    ///
    /// Ties are broken deterministically: IPv4 addresses by the kernel's order, which is creation order, and IPv6
    /// addresses by value.
    fn best(&self, link: u32, family: Family, range: Option<&Cidr>) -> Option<InterfaceAddress> {
        let rank = |entry: &&Candidate| {
            let number = match entry.address.address() {
                IpAddr::V4(_) => 0,
                IpAddr::V6(v6) => u128::from(v6),
            };
            let address = entry.address.address();
            let is_source =
                self.defaults.iter().any(|route| route.link == link && route.source == Some(address));
            let is_host_address = entry.address.length() == Cidr::host(address).length();
            (!self.is_current(entry), !is_source, is_host_address, !entry.permanent, entry.secondary, number)
        };
        let wanted = Cidr::everything(family);
        let range = range.filter(|range| range.family() == family).unwrap_or(&wanted);
        self.in_range(link, range).min_by_key(rank).map(|entry| entry.address)
    }
}

impl Selection {
    fn link(link: u32) -> Selection {
        Selection { link, range: None }
    }
}

/// Returns a route's preferred source address.
fn source(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::PrefSource(source) => from_route(source),
        _ => None,
    })
}

/// Returns the address if it can be advertised to other nodes: it has global scope, has passed duplicate address
/// detection, is neither deprecated nor temporary, and was not added by Tartan.
fn candidate(message: &AddressMessage) -> Option<Candidate> {
    let flags = address_flags(message);
    let address = interface_address(message)?;
    // For IPv6, this bit marks a temporary address (IFA_F_TEMPORARY, RFC 8981).
    let secondary = flags.contains(AddressFlags::Secondary);
    let unfit = AddressFlags::Deprecated | AddressFlags::Tentative | AddressFlags::Dadfailed;
    let temporary = secondary && address.family() == Family::Ipv6;
    let is_ours = message.header.index == LOOPBACK && message.attributes.contains(&message::OWNER_PROTOCOL);
    if message.header.scope != AddressScope::Universe || flags.intersects(unfit) || temporary || is_ours {
        return None;
    }
    let permanent = flags.contains(AddressFlags::Permanent);
    Some(Candidate { link: message.header.index, address, permanent, secondary })
}
