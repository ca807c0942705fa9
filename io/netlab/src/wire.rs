//! A lab's underlay network, called the wire: links (bridges), one router on all links, the nodes' uplinks, and an outside host
//! beyond the router.
//!
//! Everything is in the lab's own namespaces, so several labs can use the same addresses at the same time.

use std::fs;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use anyhow::{Context, Result};
use tartan_kernel::{Rtnl, netns};
use tartan_model::{Cidr, Family, IfName, InterfaceAddress, Mac, Mtu};

use crate::names::{LabName, OUTSIDE, WIRE};
use crate::shared;

/// MTU of the underlay, in bytes.
const MTU: u32 = 1500;
/// Name of the first underlay interface in each node, and in the outside host.
pub const INTERFACE: &str = "eth0";
/// The networks between the router and the outside host.
const OUTSIDE_NETWORKS: [&str; 2] = ["192.0.2.0/24", "2001:db8:ffff::/64"];
/// Sysctls that are turned off so that bridged frames bypass the firewall (br_netfilter).
const BRIDGE_SETTINGS: [&str; 3] =
    ["bridge/bridge-nf-call-iptables", "bridge/bridge-nf-call-ip6tables", "bridge/bridge-nf-call-arptables"];
const FORWARDING: [&str; 2] = ["ipv4/ip_forward", "ipv6/conf/all/forwarding"];

/// Maximum number of links in a lab's underlay.
pub const MAX_LINKS: u8 = 8;

/// In a lab with racks, the link that joins the racks' routers. The racks are the links after it.
pub(crate) const SPINE: u8 = 0;

/// Link number for the private link of a NAT router. All NAT routers use the same private subnet, as home routers do.
const PRIVATE_LINK: u8 = u8::MAX - 1;

/// The topology and address families of a lab's underlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// The address family of the traffic between nodes.
    pub underlay: Family,
    /// True if nodes have both IPv4 and IPv6 addresses.
    pub is_dual: bool,
    /// Number of links, from 1 to [`MAX_LINKS`]. Nodes are assigned to them round-robin.
    pub links: u8,
    /// Number of interfaces per node. Each interface has its own set of `links` links.
    pub uplinks: u8,
    /// Whether each link is a rack, with a router of its own as the gateway.
    pub has_racks: bool,
}

impl Layout {
    /// Returns a layout with one link, and one interface per node.
    pub fn plain(underlay: Family) -> Layout {
        Layout { underlay, is_dual: false, links: 1, uplinks: 1, has_racks: false }
    }

    /// Returns a copy of the layout for each address family that nodes have, with `underlay` set to that family.
    pub(crate) fn by_family(self) -> impl Iterator<Item = Layout> {
        let families = Family::ALL.into_iter().filter(move |family| self.is_dual || *family == self.underlay);
        families.map(move |underlay| Layout { underlay, ..self })
    }

    fn all_links(self) -> u8 {
        self.links.saturating_mul(self.uplinks) + u8::from(self.has_racks)
    }

    /// Returns the link of the first interface of the node with this index. Both are counted from 0.
    pub fn link_of(self, index: u32) -> u8 {
        u8::try_from(index % u32::from(self.links.max(1))).unwrap_or(0) + u8::from(self.has_racks)
    }

    /// Returns the link of interface `uplink` of the node with this index. All three are counted from 0.
    pub(crate) fn link_by(self, index: u32, uplink: u8) -> u8 {
        self.link_of(index) + uplink * self.links
    }

    /// Returns the address of the first interface of the node with this zero-based index.
    ///
    /// # Errors
    /// Fails if the index is beyond the link's subnet.
    pub fn node_address(self, index: u32) -> Result<InterfaceAddress> {
        self.address_on(self.link_of(index), index)
    }

    /// Returns the address of a node behind a NAT router.
    pub(crate) fn private_address(self, index: u32) -> Result<InterfaceAddress> {
        self.address_on(PRIVATE_LINK, index)
    }

    /// Returns the address that the node with this index would have on `link`.
    ///
    /// # Errors
    /// Fails if the index is beyond the link's subnet.
    pub fn address_on(self, link: u8, index: u32) -> Result<InterfaceAddress> {
        let position = match self.underlay {
            Family::Ipv4 => u128::from(index / 250) * 256 + u128::from(index % 250) + 1,
            Family::Ipv6 => u128::from(index) + 1,
        };
        interface_address(self.network(link)?, position)
    }

    /// Returns the router's address on a link. It is the second-to-last address of the subnet, far from the nodes' addresses.
    ///
    /// # Errors
    /// Fails if the link has no valid subnet.
    pub fn router(self, link: u8) -> Result<InterfaceAddress> {
        let network = self.network(link)?;
        interface_address(network, network.size() - 2)
    }

    /// Returns the subnet of a link.
    pub(crate) fn network(self, link: u8) -> Result<Cidr> {
        Ok(match self.underlay {
            Family::Ipv4 if link == PRIVATE_LINK => "192.168.0.0/16".into(),
            Family::Ipv4 => format!("172.{}.0.0/16", 30 - link.min(MAX_LINKS)),
            Family::Ipv6 => format!("fd00:30:0:{link}::/64"),
        }
        .parse()?)
    }
}

/// Returns the name of a link's bridge in the underlay's namespace.
pub fn bridge(link: u8) -> String {
    if link == 0 { WIRE.into() } else { format!("{WIRE}{}", link + 1) }
}

/// Creates a lab's underlay network and its outside host.
///
/// # Errors
/// Fails if one of the namespaces already exists, or if the kernel rejects a request.
pub fn create(lab: &LabName, layout: Layout) -> Result<()> {
    shared::share_namespaces().context("cannot prepare the network namespace directory")?;
    let wire = namespace(&lab.netns(WIRE))?;
    let outside = namespace(&lab.netns(OUTSIDE))?;
    netns::run_in(wire.as_fd(), forward)??;
    for link in 0..layout.all_links() {
        let is_gateway = !layout.has_racks || link == SPINE;
        let routers = layout.by_family().filter(|_| is_gateway).map(|layout| layout.router(link));
        let routers = routers.collect::<Result<Vec<_>>>()?;
        add_bridge(wire.as_fd(), link, &routers)?;
    }
    add_outside(wire.as_fd(), outside.as_fd())
}

/// Creates a node's namespace and connects it to the underlay.
///
/// # Errors
/// Fails if the node's namespace already exists, or if the kernel rejects a request.
pub fn plug(lab: &LabName, node: &str, index: u32, layout: Layout) -> Result<()> {
    let wire = open(&lab.netns(WIRE))?;
    let node = namespace(&lab.netns(node))?;
    for uplink in 0..layout.uplinks {
        plug_uplink(wire.as_fd(), node.as_fd(), index, uplink, layout)?;
    }
    Ok(())
}

/// Creates a router's namespace and connects it to one link: the link of the nodes' interface number `uplink`.
///
/// # Errors
/// Fails if the namespace already exists, or if the kernel rejects a request.
pub(crate) fn plug_router(lab: &LabName, router: &str, index: u32, uplink: u8, layout: Layout) -> Result<()> {
    let wire = open(&lab.netns(WIRE))?;
    let router = namespace(&lab.netns(router))?;
    let plug = Plug { link: layout.link_by(index, uplink), port: port(index), interface: INTERFACE.into() };
    plug.connect(wire.as_fd(), router.as_fd(), index, 0, layout)
}

/// Creates the namespace of a rack's router. Its first interface is on the spine, and its second is the rack's gateway.
pub(crate) fn plug_rack_router(
    lab: &LabName,
    name: &str,
    index: u32,
    rack: u8,
    layout: Layout,
) -> Result<()> {
    let (wire, router) = (open(&lab.netns(WIRE))?, namespace(&lab.netns(name))?);
    let spine = Plug { link: SPINE, port: port(index), interface: INTERFACE.into() };
    spine.connect(wire.as_fd(), router.as_fd(), index, 0, layout)?;
    let down = Plug { link: rack, port: port_of(index, 1), interface: "eth1".into() };
    let (mut on_router, interface) = down.create_veth(wire.as_fd(), router.as_fd(), index)?;
    let mut on_wire = Rtnl::open_in(wire.as_fd())?;
    for layout in layout.by_family() {
        on_router.add_address(&interface, layout.router(rack)?)?;
        on_wire.add_route(Some(layout.network(rack)?), layout.address_on(SPINE, index)?.address())?;
    }
    Ok(())
}

/// Creates the namespace of a NAT router, with its private link, and connects it to the underlay.
pub(crate) fn plug_nat_router(lab: &LabName, name: &str, index: u32, layout: Layout) -> Result<()> {
    plug_router(lab, name, index, 0, layout)?;
    let router = open(&lab.netns(name))?;
    netns::run_in(router.as_fd(), forward)??;
    let gateways =
        layout.by_family().map(|layout| layout.router(PRIVATE_LINK)).collect::<Result<Vec<_>>>()?;
    add_bridge(router.as_fd(), PRIVATE_LINK, &gateways)
}

/// Creates the namespace of a node, and plugs it into the private link of a NAT router.
pub(crate) fn plug_behind(lab: &LabName, node: &str, index: u32, router: &str, layout: Layout) -> Result<()> {
    let (router, node) = (open(&lab.netns(router))?, namespace(&lab.netns(node))?);
    let plug = Plug { link: PRIVATE_LINK, port: port(index), interface: INTERFACE.into() };
    plug.connect(router.as_fd(), node.as_fd(), index, 0, layout)
}

/// Disconnects a node from the private link of a NAT router.
pub(crate) fn unplug_behind(lab: &LabName, index: u32, router: &str) -> Result<()> {
    Rtnl::open_in(open(&lab.netns(router))?.as_fd())?.delete_link(&link(&port(index))?)?;
    Ok(())
}

/// Disconnects a node from the underlay by deleting its veth pairs.
///
/// # Errors
/// Fails if the underlay does not exist, or if the kernel rejects a request.
pub fn unplug(lab: &LabName, index: u32, layout: Layout) -> Result<()> {
    let mut on_wire = Rtnl::open_in(open(&lab.netns(WIRE))?.as_fd())?;
    for uplink in 0..layout.uplinks {
        on_wire.delete_link(&link(&port_of(index, uplink))?)?;
    }
    Ok(())
}

/// Connects one interface of a node. Default routes through additional interfaces get a higher metric than the first one.
fn plug_uplink(
    wire: BorrowedFd<'_>,
    node: BorrowedFd<'_>,
    index: u32,
    number: u8,
    layout: Layout,
) -> Result<()> {
    let (port, interface) = (port_of(index, number), format!("eth{number}"));
    // The default metric of IPv6 routes is 1024, so backup routes need a higher value.
    let metric = if number == 0 { 0 } else { 1024 + u32::from(number) * 100 };
    let plug = Plug { link: layout.link_by(index, number), port, interface };
    plug.connect(wire, node, index, metric, layout)
}

/// The veth pair between a link's bridge (`port`) and a node or router (`interface`).
struct Plug {
    link: u8,
    port: String,
    interface: String,
}

impl Plug {
    /// Creates the veth pair, and gives the node its addresses on the link and default routes with this metric.
    fn connect(
        self,
        wire: BorrowedFd<'_>,
        node: BorrowedFd<'_>,
        index: u32,
        metric: u32,
        layout: Layout,
    ) -> Result<()> {
        let (mut on_node, interface) = self.create_veth(wire, node, index)?;
        for layout in layout.by_family() {
            on_node.add_address(&interface, layout.address_on(self.link, index)?)?;
            on_node.add_route_with_metric(None, layout.router(self.link)?.address(), metric)?;
        }
        Ok(())
    }

    /// Creates the veth pair. Returns an rtnetlink socket in the node's namespace, and the name of the node's interface.
    fn create_veth(&self, wire: BorrowedFd<'_>, node: BorrowedFd<'_>, index: u32) -> Result<(Rtnl, IfName)> {
        let bridge = link(&bridge(self.link))?;
        let (port, interface) = (link(&self.port)?, link(&self.interface)?);
        let mut on_wire = Rtnl::open_in(wire)?;
        on_wire.add_veth(&port, mtu()?, &interface, node)?;
        on_wire.set_master(&port, &bridge)?;
        on_wire.set_up(&port)?;
        let mut on_node = Rtnl::open_in(node)?;
        netns::run_in(node, || skip_dad(&interface))??;
        // Use a fixed MAC address, because a real machine keeps its network card across reboots.
        let [a, b, c, d] = index.to_be_bytes();
        on_node.set_mac(&interface, Mac::local([0, self.link, a, b, c, d]))?;
        on_node.set_up(&interface)?;
        on_wire.sync_carrier(&port);
        on_wire.sync_carrier(&bridge);
        Ok((on_node, interface))
    }
}

/// Returns the name of the bridge port for one of a node's interfaces.
pub(crate) fn port_of(index: u32, uplink: u8) -> String {
    if uplink == 0 { port(index) } else { format!("{}-{uplink}", port(index)) }
}

/// Returns the name of the bridge port for the first interface of the node with this index.
pub(crate) fn port(index: u32) -> String {
    format!("port{index}")
}

/// Creates a network namespace and brings its loopback interface up.
///
/// # Errors
/// Fails if the name is taken.
pub fn namespace(name: &str) -> Result<OwnedFd> {
    let made = netns::create(name).with_context(|| format!("cannot create the network namespace {name}"))?;
    Rtnl::open_in(made.as_fd())?.set_up(&link("lo")?)?;
    Ok(made)
}

/// Opens a namespace by its name.
///
/// # Errors
/// Fails if there is no such namespace.
pub fn open(name: &str) -> Result<OwnedFd> {
    Ok(netns::open(&Path::new(netns::DIRECTORY).join(name))?)
}

fn add_bridge(wire: BorrowedFd<'_>, number: u8, routers: &[InterfaceAddress]) -> Result<()> {
    let bridge = link(&bridge(number))?;
    let mut on_wire = Rtnl::open_in(wire)?;
    on_wire.add_bridge(&bridge, mtu()?)?;
    // Fix the bridge's MAC address, because nodes cache it as the router's, and it would otherwise change as ports come and go.
    // It contains `ff:fe`, like the end of the router's IP address.
    on_wire.set_mac(&bridge, Mac::local([0, 0, 0, 0xff, 0xfe, number]))?;
    netns::run_in(wire, || skip_dad(&bridge))??;
    on_wire.set_up(&bridge)?;
    routers.iter().try_for_each(|router| on_wire.add_address(&bridge, *router))?;
    Ok(())
}

/// Gives the outside host another address in each IP family: the one with this host number.
pub(crate) fn add_outside_address(lab: &LabName, host: u8) -> Result<()> {
    let mut on_outside = Rtnl::open_in(open(&lab.netns(OUTSIDE))?.as_fd())?;
    for network in OUTSIDE_NETWORKS {
        let network: Cidr = network.parse()?;
        if network.family() == Family::Ipv4 || has_ipv6() {
            on_outside.add_address(&link(INTERFACE)?, interface_address(network, host.into())?)?;
        }
    }
    Ok(())
}

fn add_outside(wire: BorrowedFd<'_>, outside: BorrowedFd<'_>) -> Result<()> {
    let (near, far) = (link(OUTSIDE)?, link(INTERFACE)?);
    let mut on_wire = Rtnl::open_in(wire)?;
    on_wire.add_veth(&near, mtu()?, &far, outside)?;
    netns::run_in(wire, || skip_dad(&near))??;
    on_wire.set_up(&near)?;
    let mut on_outside = Rtnl::open_in(outside)?;
    netns::run_in(outside, || skip_dad(&far))??;
    on_outside.set_up(&far)?;
    on_wire.sync_carrier(&near);
    for network in OUTSIDE_NETWORKS {
        let network: Cidr = network.parse()?;
        if network.family() == Family::Ipv6 && !has_ipv6() {
            continue;
        }
        let router = interface_address(network, 1)?;
        on_wire.add_address(&near, router)?;
        on_outside.add_address(&far, interface_address(network, 2)?)?;
        on_outside.add_route(None, router.address())?;
    }
    Ok(())
}

/// Enables IP forwarding and disables bridge netfilter in the calling thread's namespace.
pub(crate) fn forward() -> Result<()> {
    let settings =
        FORWARDING.map(|name| (name, "1")).into_iter().chain(BRIDGE_SETTINGS.map(|name| (name, "0")));
    for (name, value) in settings {
        let path = Path::new("/proc/sys/net").join(name);
        // The bridge settings exist only if br_netfilter is loaded.
        if path.exists() {
            fs::write(&path, value).with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    Ok(())
}

/// Returns true if the kernel supports IPv6. With `ipv6.disable=1`, it rejects IPv6 addresses and sockets.
pub(crate) fn has_ipv6() -> bool {
    Path::new("/proc/sys/net/ipv6").exists()
}

/// Disables duplicate address detection (DAD) on a link, since the lab's addresses are unique. DAD of the link-local address
/// takes nearly two seconds, during which a node or router sends no neighbor solicitations for forwarded packets
/// (net/ipv6/ndisc.c, `ndisc_send_ns`).
fn skip_dad(link: &IfName) -> Result<()> {
    let path = format!("/proc/sys/net/ipv6/conf/{link}/accept_dad");
    // The file does not exist if IPv6 is disabled.
    if Path::new(&path).exists() {
        fs::write(&path, "0").with_context(|| format!("cannot write {path}"))?;
    }
    Ok(())
}

fn interface_address(network: Cidr, position: u128) -> Result<InterfaceAddress> {
    let address: Option<IpAddr> = network.nth(position);
    address
        .and_then(|address| InterfaceAddress::new(address, network.length()))
        .with_context(|| format!("{network} has no address number {position}"))
}

fn mtu() -> Result<Mtu> {
    Ok(MTU.try_into()?)
}

fn link(name: &str) -> Result<IfName> {
    Ok(name.parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_address_is_derived_from_its_index() {
        let address = |underlay, index| one(underlay).node_address(index).unwrap().to_string();
        assert_eq!(address(Family::Ipv4, 0), "172.30.0.1/16");
        assert_eq!(address(Family::Ipv4, 251), "172.30.1.2/16");
        assert_eq!(address(Family::Ipv6, 19), "fd00:30::14/64");
    }

    fn one(underlay: Family) -> Layout {
        Layout::plain(underlay)
    }

    #[test]
    fn nodes_are_spread_over_the_links() {
        for (underlay, expected) in [
            (Family::Ipv4, ["172.30.0.1/16", "172.29.0.2/16", "172.30.0.3/16"]),
            (Family::Ipv6, ["fd00:30::1/64", "fd00:30:0:1::2/64", "fd00:30::3/64"]),
        ] {
            let two = Layout { links: 2, ..Layout::plain(underlay) };
            assert_eq!([0, 1, 2].map(|index| two.node_address(index).unwrap().to_string()), expected);
        }
        assert_eq!([0, 1, 7].map(bridge), ["wire", "wire2", "wire8"]);
    }

    #[test]
    fn router_has_the_second_to_last_address() {
        assert_eq!(one(Family::Ipv4).router(0).unwrap().to_string(), "172.30.255.254/16");
        assert_eq!(one(Family::Ipv6).router(0).unwrap().to_string(), "fd00:30::ffff:ffff:ffff:fffe/64");
    }
}
