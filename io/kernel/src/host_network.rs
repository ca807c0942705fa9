//! Reads the host's own interfaces with their addresses, and the routes and routing rules of other programs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressFlags, AddressScope};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};
use tartan_dataplane::LinkKind;
use tartan_dataplane::reserved::mark::EGRESS;
use tartan_model::{
    Cidr, Family, ForeignRule, HostNetwork, IfName, Interface, InterfaceAddress, Interfaces, Lifetime,
    NAME_SERVERS, RuleReach, SourceRoute,
};

use crate::kernel::parsed;
use crate::marks::{LOOPBACK, PROTOCOL};
use crate::read::{LinkInfo, address_flags, from_route, interface_address, oif, route_key};
use crate::routes::{self, MAIN_TABLE};
use crate::{KernelError, Message, Rtnl, message, routing_rules, tables};

/// The table with the host's own addresses (rtnetlink(7), `RT_TABLE_LOCAL`).
const LOCAL_TABLE: u32 = 255;
/// The table for which every host has a rule, and which is normally empty (`RT_TABLE_DEFAULT`).
const DEFAULT_TABLE: u32 = 253;

/// The name prefixes that other programs give to the interfaces of containers, virtual machines and Services.
const GUEST_PREFIXES: [&str; 24] = [
    "cali",
    "cilium_",
    "cni",
    "docker",
    "flannel",
    "incusbr",
    "kube-bridge",
    "kube-dummy",
    "kube-ipvs",
    "lxc",
    "lxdbr",
    "nodelocaldns",
    "nomad",
    "podman",
    "tunl0",
    "vb-",
    "ve-",
    "veth",
    "virbr",
    "vnet",
    "vxlan-v6.cali",
    "vxlan.calico",
    "wg-v6.cali",
    "wireguard.cali",
];

/// Returns true if a name identifies another program's interface for containers, virtual machines or Services.
pub(crate) fn is_guest_name(name: &IfName) -> bool {
    let is_docker_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    GUEST_PREFIXES.iter().any(|prefix| name.as_str().starts_with(prefix))
        || name.as_str().strip_prefix("br-").is_some_and(is_docker_id)
}

/// Returns true if a route message is part of the host's configuration. Routing daemons can have a million routes that change
/// all the time, so only their default routes count.
pub(crate) fn is_host_route(message: &Message<'_>) -> bool {
    // RTPROT_KERNEL, _BOOT, _STATIC, _RA, _DHCP and _KEEPALIVED (linux/rtnetlink.h).
    const CONFIGURED: [u8; 6] = [2, 3, 4, 9, 16, 18];
    // Bytes 1, 4 and 5 of struct rtmsg are the prefix length, the table and the protocol.
    let [length, table, protocol] = [1, 4, 5].map(|offset| message.byte(offset));
    u32::from(table) != LOCAL_TABLE && protocol != PROTOCOL && (length == 0 || CONFIGURED.contains(&protocol))
}

/// Reads the configuration of `links`, which are up and not Tartan's. `outward` names the uplink and the bridges that lead to
/// other machines.
pub(crate) fn read(
    rtnl: &mut Rtnl,
    links: &[LinkInfo],
    outward: &BTreeSet<IfName>,
) -> Result<HostNetwork, KernelError> {
    let mut host = HostNetwork::default();
    let addresses = read_addresses(rtnl, &mut host.preferred)?;
    let mut indexes = Vec::new();
    for link in links {
        let own = addresses.iter().filter(|(index, _)| *index == link.index).map(|(_, address)| *address);
        let is_ethernet = link.index != LOOPBACK && link.mac.is_some() && link.master.is_none();
        let mut interface = Interface::new(link.name.clone(), is_ethernet, own.collect());
        let is_guest = link.kind == Some(LinkKind::Bridge) || is_guest_name(&link.name);
        if is_guest && !outward.contains(&link.name) {
            interface.addresses = interface.subnets().copied().collect();
            if !interface.addresses.is_empty() || link.kind == Some(LinkKind::Bridge) {
                host.guests.push(interface);
            }
        } else if is_ethernet || !interface.addresses.is_empty() {
            indexes.push(link.index);
            host.links.push(interface);
        }
    }
    let rules = routing_rules::dump(rtnl)?;
    for family in Family::ALL {
        let of_family = rules.iter().filter(|(of, rule)| *of == family && !routing_rules::is_ours(rule));
        let mut rules: Vec<Rule> = of_family.map(|(_, rule)| Rule::of(rule)).collect();
        if rules.is_empty() {
            // The kernel was built with only one table.
            rules.push(Rule { table: Some(MAIN_TABLE), ..Rule::default() });
        }
        let routes = read_routes(rtnl, family, &rules)?;
        for rule in &rules {
            let reach = rule.reach(&host.links, &routes);
            host.rules.push(ForeignRule { family, priority: rule.priority, reach });
        }
        add_routers(&mut host, &indexes, family, &routes);
        add_routes(&mut host, &indexes, &rules, &routes);
    }
    Ok(host)
}

/// Returns the global addresses with the indexes of their links, best sources first. keepalived and kube-vip add deprecated
/// addresses, so those count. Temporary ones (RFC 8981) do not. Also collects [`HostNetwork::preferred`].
fn read_addresses(
    rtnl: &mut Rtnl,
    preferred: &mut BTreeMap<IpAddr, Lifetime>,
) -> Result<Vec<(u32, InterfaceAddress)>, KernelError> {
    let mut found = Vec::new();
    for family in Family::ALL {
        let mut messages = Vec::from_iter(parsed(&rtnl.dump(&tables::addresses(family))?));
        // The kernel lists the oldest IPv4 address first, but the newest IPv6 address (net/ipv6/addrconf.c, `ipv6_link_dev_addr`).
        if family == Family::Ipv6 {
            messages.reverse();
        }
        for message in messages {
            let RouteNetlinkMessage::NewAddress(message) = message else { continue };
            let Some(address) = interface_address(&message) else { continue };
            let flags = address_flags(&message);
            // For IPv6, this bit is IFA_F_TEMPORARY.
            let is_secondary = flags.contains(AddressFlags::Secondary);
            if message.header.scope != AddressScope::Universe
                || flags.contains(AddressFlags::Dadfailed)
                || is_secondary && family == Family::Ipv6
                || message.attributes.contains(&message::OWNER_PROTOCOL)
                || NAME_SERVERS.contains(&address.address())
            {
                continue;
            }
            let is_static = flags.contains(AddressFlags::Permanent);
            if family == Family::Ipv6 && !flags.intersects(AddressFlags::Deprecated | AddressFlags::Tentative)
            {
                preferred
                    .insert(address.address(), if is_static { Lifetime::Static } else { Lifetime::Dynamic });
            }
            let rank = (
                flags.contains(AddressFlags::Deprecated),
                address.network().size() == 1,
                !is_static,
                is_secondary,
            );
            found.push((rank, message.header.index, address));
        }
    }
    found.sort_by_key(|(rank, ..)| *rank);
    Ok(found.into_iter().map(|(.., link, address)| (link, address)).collect())
}

/// A routing rule of another program.
#[derive(Default)]
struct Rule {
    priority: u32,
    /// True if the rule can look up a table for a forwarded packet with the mark [`EGRESS`].
    can_match: bool,
    /// The table that the rule looks up. `None` if it does something else, or selects by more than the source.
    table: Option<u32>,
    source: Option<Cidr>,
    /// The rule ignores routes with a shorter prefix.
    shortest_prefix: u32,
}

impl Rule {
    fn of(message: &RuleMessage) -> Rule {
        let table = Some(message.header.table.into());
        let mut rule =
            Rule { table, can_match: message.header.action == RuleAction::ToTable, ..Rule::default() };
        let (mut mark, mut mask) = (0, 0);
        let mut is_understood = message.header.tos == 0;
        for attribute in &message.attributes {
            match attribute {
                RuleAttribute::Priority(priority) => rule.priority = *priority,
                RuleAttribute::Table(table) => rule.table = Some(*table),
                RuleAttribute::Source(first) => {
                    rule.source = Cidr::containing(*first, message.header.src_len)
                }
                RuleAttribute::SuppressPrefixLen(length) => rule.shortest_prefix = length.wrapping_add(1),
                RuleAttribute::FwMark(value) => mark = *value,
                RuleAttribute::FwMask(value) => mask = *value,
                RuleAttribute::Protocol(_) => {}
                RuleAttribute::L3MDev(true) | RuleAttribute::Oifname(_) => rule.can_match = false,
                _ => is_understood = false,
            }
        }
        let is_inverted = message.header.flags.contains(RuleFlags::Invert);
        let has_mark = (EGRESS ^ mark) & mask == 0;
        let has_only_mark = is_understood && rule.source.is_none();
        rule.can_match &= rule.table != Some(LOCAL_TABLE)
            && if is_inverted { !has_mark || !has_only_mark } else { has_mark };
        if !rule.can_match || !is_understood || is_inverted && !has_only_mark {
            (rule.table, rule.source) = (None, rule.source.filter(|_| !is_inverted));
        }
        rule
    }

    fn reach(&self, links: &[Interface], routes: &[HostRoute]) -> RuleReach {
        let mut subnets = links.iter().flat_map(|link| &link.addresses).map(InterfaceAddress::network);
        let is_default =
            |route: &HostRoute| Some(route.table) == self.table && route.destination.length() == 0;
        if !self.can_match || self.source.is_some_and(|source| subnets.any(|subnet| subnet.covers(&source))) {
            RuleReach::None
        } else if self.source.is_none() && self.shortest_prefix == 0 && routes.iter().any(is_default) {
            RuleReach::All
        } else {
            RuleReach::Some
        }
    }
}

struct HostRoute {
    table: u32,
    destination: Cidr,
    metric: u32,
    /// `None` if the route leads through no single link.
    link: Option<u32>,
    gateways: Vec<IpAddr>,
}

/// Returns the routes of the tables that `rules` look up, in the order in which a table's routes take precedence.
fn read_routes(rtnl: &mut Rtnl, family: Family, rules: &[Rule]) -> Result<Vec<HostRoute>, KernelError> {
    let has_more_tables =
        rules.iter().filter_map(|rule| rule.table).any(|it| ![MAIN_TABLE, DEFAULT_TABLE].contains(&it));
    let dump = if has_more_tables {
        tables::dump_all_routes(rtnl, family)?
    } else {
        tables::dump_routes(rtnl, family)?
    };
    let mut found = Vec::new();
    for message in dump.messages().filter(is_host_route) {
        if let Ok(RouteNetlinkMessage::NewRoute(route)) = message.parse()
            && route.header.kind == RouteType::Unicast
            && let Some((destination, metric)) = route_key(&route)
            && !matches!(destination.first(), IpAddr::V6(first) if first.is_unicast_link_local())
        {
            let table = routes::table(&route);
            found.push(HostRoute {
                table,
                destination,
                metric,
                link: oif(&route),
                gateways: gateways(&route),
            });
        }
    }
    found.sort_by_key(|route| (route.table != MAIN_TABLE, Reverse(route.destination.length()), route.metric));
    Ok(found)
}

fn gateways(route: &RouteMessage) -> Vec<IpAddr> {
    let mut attributes: Vec<&RouteAttribute> = route.attributes.iter().collect();
    for attribute in &route.attributes {
        if let RouteAttribute::MultiPath(hops) = attribute {
            attributes.extend(hops.iter().flat_map(|hop| &hop.attributes));
        }
    }
    let gateway =
        |it: &RouteAttribute| if let RouteAttribute::Gateway(it) = it { from_route(it) } else { None };
    attributes.into_iter().filter_map(gateway).collect()
}

/// Returns the interface of a route. `indexes` has the index of each of the `links`.
fn interface_of<'a>(
    links: &'a mut [Interface],
    indexes: &[u32],
    route: &HostRoute,
) -> Option<&'a mut Interface> {
    links.get_mut(indexes.iter().position(|index| Some(*index) == route.link)?)
}

fn add_routers(host: &mut HostNetwork, indexes: &[u32], family: Family, routes: &[HostRoute]) {
    for route in routes.iter().filter(|route| route.destination.length() == 0) {
        if route.table == MAIN_TABLE {
            host.gateways.extend(&route.gateways);
        }
        if let Some(link) = interface_of(&mut host.links, indexes, route)
            && let Some(router) = route.gateways.first()
        {
            host.routers.entry((link.name.clone(), family)).or_insert(*router);
        }
    }
}

/// Follows the rules in their order, and gives each interface the routes that no earlier one hides.
fn add_routes(host: &mut HostNetwork, indexes: &[u32], rules: &[Rule], routes: &[HostRoute]) {
    const LIMIT: usize = Interfaces::MAX_ROUTES / Family::ALL.len();
    let mut taken: BTreeSet<Cidr> = BTreeSet::new();
    let mut visible = Vec::new();
    let mut by_source = Vec::new();
    for rule in rules {
        for route in routes.iter().filter(|route| Some(route.table) == rule.table) {
            let to = route.destination;
            let is_hidden = (0..=to.length())
                .filter_map(|it| Cidr::containing(to.first(), it))
                .any(|it| taken.contains(&it));
            if is_hidden || u32::from(to.length()) < rule.shortest_prefix {
                continue;
            }
            if let Some(from) = rule.source {
                by_source.push((route, SourceRoute { from, to }));
            } else {
                taken.insert(to);
                visible.push(route);
            }
        }
    }
    // If there are too many, the widest routes matter most.
    visible.sort_by_key(|route| route.destination.length());
    let mut room = LIMIT;
    for route in visible {
        if let Some(link) = interface_of(&mut host.links, indexes, route)
            && link.subnets().all(|own| own.network() != route.destination)
            && link.addresses.iter().all(|own| Cidr::host(own.address()) != route.destination)
        {
            if room == 0 {
                host.omitted_routes += 1;
            } else {
                link.routes.push(route.destination);
                room -= 1;
            }
        }
    }
    host.omitted_routes += by_source.len().saturating_sub(LIMIT);
    for (route, entry) in by_source.into_iter().take(LIMIT) {
        if let Some(link) = interface_of(&mut host.links, indexes, route) {
            link.source_routes.push(entry);
        }
    }
}
