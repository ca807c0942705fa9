//! Finds and removes everything that any Tartan release has left in a network namespace, for uninstalling.
//!
//! Objects are recognized only by their ownership marks, not as rows, so this also removes kinds of object that the
//! current release does not manage.

use std::collections::BTreeSet;
use std::fmt;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::AddressScope;
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol};
use netlink_packet_route::rule::RuleAttribute;
use tartan_bpf::Pins;
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::reserved::ROUTING;
use tartan_dataplane::{LinkKind, Row, Scope, XfrmRow};
use tartan_model::{Family, IfName};

use crate::apply::unused_link_group;
use crate::fast_path::LinkHooks;
use crate::marks::{LOOPBACK, Marks, PROTOCOL};
use crate::message::{self, OWNER_PROTOCOL};
use crate::nft::docker;
use crate::read::{LinkInfo, interface_address};
use crate::xfrm::Xfrm;
use crate::{
    Batch, KernelError, Nftables, Refused, Request, Rtnl, address_proxy, routing_rules, tables, tc, write,
};

/// The name prefix of Tartan's nftables tables.
const TABLE_PREFIX: &str = "tartan";

/// A kernel object that Tartan created and that uninstalling removes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leftover {
    description: String,
    removal: Removal,
}

/// How to remove an object.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Removal {
    Request(Box<RouteNetlinkMessage>),
    Link(u32),
    Xfrm(XfrmRow),
    Table(TableFamily, String),
    DockerRule(Family),
    Programs,
    FlowCache(u32),
}

impl fmt::Display for Leftover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description)
    }
}

/// Finds and removes Tartan's objects in the network namespace in which it was opened.
#[derive(Debug)]
pub struct Leftovers {
    rtnl: Rtnl,
    /// `None` if the kernel's XFRM module is not loaded.
    xfrm: Option<Xfrm>,
    /// `None` if the kernel lacks nf_tables.
    nft: Option<Nftables>,
    /// The location of the pinned BPF programs.
    pins: Pins,
}

impl Leftovers {
    /// Opens the calling thread's network namespace. `pins` is where that namespace's agent pins its BPF programs.
    ///
    /// # Errors
    /// Fails if rtnetlink is unavailable.
    pub fn open(pins: Pins) -> Result<Leftovers, KernelError> {
        let nft = match Nftables::open() {
            Err(KernelError::Socket(error)) if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) => None,
            other => Some(other?),
        };
        Ok(Leftovers { rtnl: Rtnl::open()?, xfrm: Xfrm::open_if_loaded(), nft, pins })
    }

    /// Returns all of Tartan's objects in removal order, with the packet filters last. Addresses and neighbor entries
    /// that are deleted along with their link are not listed.
    ///
    /// # Errors
    /// Fails if the kernel's state cannot be read.
    pub fn find(&mut self) -> Result<Vec<Leftover>, KernelError> {
        let (all, ours) = self.links()?;
        let mut found = self.flow_cache(&all, &ours)?;
        found.extend(self.rules()?);
        for family in Family::ALL {
            found.extend(self.routes(family, &all)?);
            found.extend(self.neighbors(family, &ours)?);
            found.extend(self.addresses(family, &all)?);
        }
        found.extend(address_proxy::own_entries(&mut self.rtnl)?.into_iter().map(|(link, address)| {
            Leftover {
                description: format!("proxy neighbor {address}"),
                removal: Removal::Request(Box::new(RouteNetlinkMessage::DelNeighbour(address_proxy::entry(
                    link, address,
                )))),
            }
        }));
        found.extend(ours.iter().map(|(index, name)| Leftover {
            description: format!("link {name}"),
            removal: Removal::Link(*index),
        }));
        found.extend(self.xfrm()?);
        found.extend(self.tables()?);
        if self.pins.is_kept() {
            let description = format!("BPF programs pinned in {}", self.pins.folder().display());
            found.push(Leftover { description, removal: Removal::Programs });
        }
        Ok(found)
    }

    /// Returns other programs' bridges (Docker, podman, libvirt) whose containers or virtual machines depend on the
    /// node for routing. Each bridge is listed once per family in which it has a global address.
    ///
    /// # Errors
    /// Fails if the links or addresses cannot be read.
    pub fn routed_bridges(&mut self) -> Result<BTreeSet<(Family, IfName)>, KernelError> {
        let dump = self.rtnl.dump(&tables::links())?;
        let links: Vec<LinkInfo> = dump.messages().filter_map(|message| LinkInfo::read(&message)).collect();
        let is_local = |bridge: &&LinkInfo| {
            let mut ports = links.iter().filter(|port| port.master == Some(bridge.index));
            bridge.kind == Some(LinkKind::Bridge)
                && !Marks::Node.is_our_name(&bridge.name)
                && ports.all(LinkInfo::leads_to_guest)
        };
        let mut bridges = BTreeSet::new();
        for family in Family::ALL {
            for message in self.rtnl.dump(&tables::addresses(family))?.messages() {
                if let Ok(RouteNetlinkMessage::NewAddress(address)) = message.parse()
                    && address.header.scope == AddressScope::Universe
                {
                    let owner = links.iter().find(|link| link.index == address.header.index);
                    bridges.extend(owner.filter(is_local).map(|bridge| (family, bridge.name.clone())));
                }
            }
        }
        Ok(bridges)
    }

    /// Removes objects in the given order and returns one result per object. An object that is already gone counts as
    /// removed.
    pub fn remove(&mut self, remains: &[Leftover]) -> Vec<Result<(), Refused>> {
        let mut answers = Vec::with_capacity(remains.len());
        for run in remains.chunk_by(|a, b| a.is_link() == b.is_link()) {
            if run.first().is_some_and(Leftover::is_link) {
                answers.extend(self.remove_links(run));
            } else {
                answers.extend(run.iter().map(|remain| self.remove_one(remain)));
            }
        }
        let is_not_found = |refused: &Refused| {
            matches!(refused.errno, libc::ENOENT | libc::ESRCH | libc::ENODEV | libc::EADDRNOTAVAIL)
        };
        let ignore_not_found = |answer: Result<(), Refused>| match answer {
            Err(refused) if is_not_found(&refused) => Ok(()),
            answer => answer,
        };
        answers.into_iter().map(ignore_not_found).collect()
    }

    fn remove_one(&mut self, remain: &Leftover) -> Result<(), Refused> {
        match &remain.removal {
            Removal::Request(message) => self.request(Request::new(message.as_ref().clone(), 0)),
            Removal::Link(index) => self.request(write::remove_link(*index).request),
            Removal::Xfrm(row) => self.xfrm.as_mut().map_or(Ok(()), |xfrm| xfrm.remove(row)),
            Removal::DockerRule(family) => {
                self.nft.as_mut().map_or(Ok(()), |nft| docker::remove(nft, *family))
            }
            Removal::FlowCache(link) => {
                match (LinkHooks { rtnl: &mut self.rtnl, link: *link, guards: None }).uninstall() {
                    Err(KernelError::Refused { source, .. }) => Err(source),
                    other => other.map_err(|error| Refused { errno: libc::EIO, text: error.to_string() }),
                }
            }
            Removal::Programs => self.pins.remove().map_err(|error| Refused::from_io(&error)),
            Removal::Table(family, name) => {
                let Some(nft) = &mut self.nft else { return Ok(()) };
                let mut batch = Batch::default();
                batch.delete_table(*family, name);
                nft.commit(&batch).map_err(|refused| match refused.into_iter().next() {
                    Some((_, refused)) => refused,
                    None => Refused::from_errno(libc::EIO),
                })
            }
        }
    }

    /// Deletes the links as a link group, so that the kernel waits for RCU once instead of once per link. Any that
    /// remain are then deleted one by one.
    fn remove_links(&mut self, links: &[Leftover]) -> Vec<Result<(), Refused>> {
        let indexes = links.iter().filter_map(|link| match link.removal {
            Removal::Link(index) => Some(index),
            _ => None,
        });
        if let Some(group) = unused_link_group(&mut self.rtnl).filter(|_| links.len() > 1) {
            let requests =
                indexes.map(|index| write::group_link(index, group)).chain([write::remove_group(group)]);
            self.rtnl.request(requests.map(|planned| planned.request).collect());
        }
        links.iter().map(|link| self.remove_one(link)).collect()
    }

    fn request(&mut self, request: Request) -> Result<(), Refused> {
        self.rtnl.request(vec![request]).pop().unwrap_or(Ok(()))
    }

    /// Returns all links, and separately Tartan's links.
    fn links(&mut self) -> Result<(LinkNames, LinkNames), KernelError> {
        let dump = self.rtnl.dump(&tables::links())?;
        let (mut all, mut ours) = (Vec::new(), Vec::new());
        for seen in dump.messages().filter_map(|message| LinkInfo::read(&message)) {
            if seen.is_marked(&Marks::Node) {
                ours.push((seen.index, seen.name.clone()));
            }
            all.push((seen.index, seen.name));
        }
        Ok((all, ours))
    }

    /// Finds the flow cache's programs and qdiscs on links that Tartan does not own.
    fn flow_cache(&mut self, all: &LinkNames, ours: &LinkNames) -> Result<Vec<Leftover>, KernelError> {
        let hooked = tc::links_with_clsact(&mut self.rtnl)?;
        let mut found = Vec::new();
        for (link, name) in all.iter().filter(|link| hooked.contains(&link.0) && !ours.contains(link)) {
            if (LinkHooks { rtnl: &mut self.rtnl, link: *link, guards: None }).is_installed()? {
                let description = format!("tc hooks of the fast path on {name}");
                found.push(Leftover { description, removal: Removal::FlowCache(*link) });
            }
        }
        Ok(found)
    }

    /// Finds the routing rules that have Tartan's protocol number or one of its priorities.
    fn rules(&mut self) -> Result<Vec<Leftover>, KernelError> {
        let mut found = Vec::new();
        for (family, rule) in routing_rules::dump(&mut self.rtnl)? {
            let priority = rule.attributes.iter().find_map(|attribute| match attribute {
                RuleAttribute::Priority(priority) => Some(*priority),
                _ => None,
            });
            if let Some(priority) = priority
                && (ROUTING.contains(&priority) || routing_rules::is_ours(&rule))
            {
                let removal = Removal::Request(Box::new(RouteNetlinkMessage::DelRule(rule)));
                found.push(Leftover { description: format!("{family} rule {priority}"), removal });
            }
        }
        Ok(found)
    }

    /// Finds Tartan's routes in all routing tables.
    fn routes(&mut self, family: Family, links: &LinkNames) -> Result<Vec<Leftover>, KernelError> {
        let dump = tables::dump_own_routes(&mut self.rtnl, family)?;
        let route = |message| match message {
            RouteNetlinkMessage::NewRoute(route)
                if route.header.protocol == RouteProtocol::Other(PROTOCOL) =>
            {
                Some(route_leftover(route, links))
            }
            _ => None,
        };
        Ok(dump.messages().filter_map(|message| message.parse().ok()).filter_map(route).collect())
    }

    /// Finds Tartan's neighbor entries on links that Tartan does not own.
    fn neighbors(&mut self, family: Family, ours: &LinkNames) -> Result<Vec<Leftover>, KernelError> {
        let dump = self.rtnl.dump(&tables::neighbors(family))?;
        let neighbor = |message| match message {
            RouteNetlinkMessage::NewNeighbour(entry)
                if !ours.iter().any(|(index, _)| *index == entry.header.ifindex) =>
            {
                let ours = NeighbourAttribute::Protocol(RouteProtocol::Other(PROTOCOL));
                entry.attributes.contains(&ours).then(|| neighbor_leftover(entry))
            }
            _ => None,
        };
        Ok(dump.messages().filter_map(|message| message.parse().ok()).filter_map(neighbor).collect())
    }

    /// Finds Tartan's addresses on the loopback interface.
    fn addresses(&mut self, family: Family, links: &LinkNames) -> Result<Vec<Leftover>, KernelError> {
        let dump = self.rtnl.dump(&tables::addresses(family))?;
        let address = |message| match message {
            RouteNetlinkMessage::NewAddress(found) if found.attributes.contains(&OWNER_PROTOCOL) => {
                let is_on = |(index, _): &&(u32, IfName)| *index == found.header.index;
                let (index, link) = links.iter().find(is_on).filter(|(index, _)| *index == LOOPBACK)?;
                let address = interface_address(&found)?;
                let message =
                    RouteNetlinkMessage::DelAddress(message::address(*index, address, Scope::Global));
                let description = format!("address {address} dev {link}");
                Some(Leftover { description, removal: Removal::Request(Box::new(message)) })
            }
            _ => None,
        };
        Ok(dump.messages().filter_map(|message| message.parse().ok()).filter_map(address).collect())
    }

    /// Finds Tartan's IPsec objects. Policies are listed before the states that they depend on.
    fn xfrm(&mut self) -> Result<Vec<Leftover>, KernelError> {
        let rows = self.xfrm.as_mut().map_or(Ok(Vec::new()), Xfrm::read)?;
        let remain = |row| match row {
            Row::Xfrm(row) => Some(Leftover { description: row.to_string(), removal: Removal::Xfrm(row) }),
            _ => None,
        };
        Ok(rows.into_iter().rev().filter_map(remain).collect())
    }

    fn tables(&mut self) -> Result<Vec<Leftover>, KernelError> {
        let Some(nft) = &mut self.nft else { return Ok(Vec::new()) };
        let mut found = Vec::new();
        for family in Family::ALL {
            if let Some(chain) = docker::chain_with_rule(nft, family)? {
                found.push(Leftover {
                    description: docker::describe_rule(family, chain),
                    removal: Removal::DockerRule(family),
                });
            }
        }
        for family in TableFamily::ALL {
            let names = nft.tables(family)?.into_iter().filter(|name| name.starts_with(TABLE_PREFIX));
            found.extend(names.map(|name| Leftover {
                description: format!("table {} {name}", family.as_str()),
                removal: Removal::Table(family, name),
            }));
        }
        Ok(found)
    }
}

/// Link indexes and their names.
type LinkNames = Vec<(u32, IfName)>;

impl Leftover {
    fn is_link(&self) -> bool {
        matches!(self.removal, Removal::Link(_))
    }
}

/// Builds the description and the delete request for a route. The request needs only the attributes that identify the
/// route.
fn route_leftover(route: RouteMessage, links: &LinkNames) -> Leftover {
    let mut message = RouteMessage::default();
    message.header = route.header.clone();
    // The kernel sets these flags (RTNH_F_*, RTM_F_*) in dumps but rejects them in requests.
    message.header.flags = Default::default();
    let (mut dst, mut dev) = (String::from("default"), String::new());
    for attribute in route.attributes {
        match &attribute {
            RouteAttribute::Destination(to) => {
                dst = format!("{}/{}", format_address(to), route.header.destination_prefix_length);
            }
            RouteAttribute::Oif(index) => {
                let name = links.iter().find(|(other, _)| other == index).map(|(_, name)| name.to_string());
                dev = format!(" dev {}", name.unwrap_or_else(|| index.to_string()));
            }
            RouteAttribute::Table(_) | RouteAttribute::Priority(_) => {}
            _ => continue,
        }
        message.attributes.push(attribute);
    }
    let kind = format!("{:?}", route.header.kind).to_lowercase();
    let kind = if kind == "unicast" { String::new() } else { format!("{kind} ") };
    Leftover {
        description: format!("route {kind}{dst}{dev}"),
        removal: Removal::Request(Box::new(RouteNetlinkMessage::DelRoute(message))),
    }
}

fn format_address(address: &netlink_packet_route::route::RouteAddress) -> String {
    use netlink_packet_route::route::RouteAddress;
    match address {
        RouteAddress::Inet(address) => address.to_string(),
        RouteAddress::Inet6(address) => address.to_string(),
        other => format!("{other:?}"),
    }
}

fn neighbor_leftover(entry: NeighbourMessage) -> Leftover {
    use netlink_packet_route::neighbour::NeighbourAddress;
    let mut message = NeighbourMessage::default();
    message.header.family = entry.header.family;
    message.header.ifindex = entry.header.ifindex;
    let destination =
        entry.attributes.into_iter().find(|one| matches!(one, NeighbourAttribute::Destination(_)));
    let address = match &destination {
        Some(NeighbourAttribute::Destination(NeighbourAddress::Inet(address))) => address.to_string(),
        Some(NeighbourAttribute::Destination(NeighbourAddress::Inet6(address))) => address.to_string(),
        _ => "?".into(),
    };
    message.attributes.extend(destination);
    Leftover {
        description: format!("neighbor {address}"),
        removal: Removal::Request(Box::new(RouteNetlinkMessage::DelNeighbour(message))),
    }
}
