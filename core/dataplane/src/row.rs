//! Rows: the kernel objects that Tartan creates, and the keys that identify them in the kernel.

use std::fmt;
use std::net::IpAddr;

use serde::Serialize;
use tartan_model::{IfName, InterfaceAddress, Mac, Mtu, Vni};

use crate::policy::{PolicyKey, PolicyRow};
use crate::{Element, Route, RouteKey, RoutingRule, Ruleset, XfrmKey, XfrmRow};

/// A fully specified kernel object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "table", rename_all = "lowercase")]
pub enum Row {
    /// The static part of Tartan's nftables ruleset.
    Ruleset(Ruleset),
    /// An element of one of Tartan's nftables sets.
    Element(Element),
    /// An object in the nftables table that enforces network policy.
    Policy(PolicyRow),
    /// An IPsec state or policy.
    Xfrm(XfrmRow),
    Sysctl(Sysctl),
    Link(Link),
    /// A bandwidth limit on the traffic that leaves one of Tartan's links.
    Qdisc(Qdisc),
    /// An IP address on one of Tartan's links.
    Address(Address),
    /// A forwarding entry of a VXLAN device.
    Fdb(Fdb),
    /// A static forwarding entry of one of Tartan's bridges.
    PortMac(PortMac),
    /// A destination to which a VXLAN device floods broadcast, multicast and unknown unicast frames.
    Flood(Flood),
    /// A permanent neighbour entry.
    Neighbor(Neighbor),
    Route(Route),
    #[serde(rename = "rule")]
    RoutingRule(RoutingRule),
}

/// The unique identifier of a kernel object. The variants are in creation order: an object depends only on objects of
/// earlier variants, and on links.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum Key {
    Ruleset,
    Element(Element),
    Policy(PolicyKey),
    Xfrm(XfrmKey),
    Sysctl(SysctlKey),
    Link(IfName),
    Qdisc(IfName),
    Address(IfName, InterfaceAddress),
    /// The VXLAN device and the destination MAC address.
    Fdb(IfName, Mac),
    /// The bridge and the destination MAC address.
    PortMac(IfName, Mac),
    /// The VXLAN device and the outer destination address.
    Flood(IfName, IpAddr),
    Neighbor(IfName, IpAddr),
    Route(RouteKey),
    RoutingRule(RoutingRule),
}

/// The names of all kinds of kernel objects, as [`Key::table`] returns them.
pub const TABLES: [&str; 14] = [
    "ruleset", "element", "policy", "xfrm", "sysctl", "link", "qdisc", "address", "fdb", "portmac", "flood",
    "neighbor", "route", "rule",
];

impl Key {
    /// Returns the name of the kind of kernel object, such as `route`.
    pub const fn table(&self) -> &'static str {
        match self {
            Key::Ruleset => "ruleset",
            Key::Element(_) => "element",
            Key::Policy(_) => "policy",
            Key::Xfrm(_) => "xfrm",
            Key::Sysctl(_) => "sysctl",
            Key::Link(_) => "link",
            Key::Qdisc(_) => "qdisc",
            Key::Address(..) => "address",
            Key::Fdb(..) => "fdb",
            Key::PortMac(..) => "portmac",
            Key::Flood(..) => "flood",
            Key::Neighbor(..) => "neighbor",
            Key::Route(_) => "route",
            Key::RoutingRule(_) => "rule",
        }
    }
}

/// A kernel setting under `/proc/sys/net`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Sysctl {
    pub key: SysctlKey,
    pub value: u32,
}

/// The kernel settings that Tartan needs (Documentation/networking/ip-sysctl.rst).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SysctlKey {
    /// `net.ipv6.conf.LINK.accept_ra`: 2 keeps a default route from router advertisements while forwarding is on.
    AcceptRa(IfName),
    /// `net.ipv4.ip_forward`.
    Ipv4Forward,
    /// `net.ipv6.conf.all.forwarding`.
    Ipv6Forward,
    /// `net.ipv4.conf.LINK.forwarding` of one of Tartan's links. If it is off, packets that arrive on the link are not
    /// forwarded, regardless of `ip_forward` (net/ipv4/route.c, `ip_route_input_slow`). IPv6 checks only the global
    /// setting.
    LinkForward(IfName),
    /// `net.ipv6.conf.LINK.disable_ipv6` of one of Tartan's links.
    DisableIpv6(IfName),
    /// `net.ipv4.conf.LINK.forwarding` of the uplink, on which unencapsulated packets for pods arrive.
    UplinkForward(IfName),
    /// `net.ipv4.conf.LINK.rp_filter` of one of Tartan's tunnels: 2 (loose mode) accepts packets whose replies would
    /// leave through another link.
    LinkRpFilter(IfName),
    /// `net.ipv4.conf.LINK.rp_filter` of the uplink.
    UplinkRpFilter(IfName),
    /// `net.ipv4.conf.LINK.src_valid_mark` for a Tartan interface. If it is 1, the reverse path filter uses the
    /// packet mark when it looks up the route to the sender.
    LinkValidMark(IfName),
    /// `net.ipv4.conf.LINK.src_valid_mark` of the uplink.
    UplinkValidMark(IfName),
    /// `net.ipv4.conf.LINK.route_localnet` of one of Tartan's links: 1 lets the node reach pods from 127.0.0.1 and
    /// accept their replies (net/ipv4/route.c, `__mkroute_output` and `ip_route_input_slow`).
    RouteLocalnet(IfName),
    /// `net.ipv4.conf.all.route_localnet`: 1 lets the node reach node ports on 127.0.0.1.
    RouteAllLocalnet,
    /// `net.ipv6.conf.all.proxy_ndp`: 1 makes the kernel answer for its IPv6 proxy entries.
    ProxyNdp,
    /// `net.ipv4.neigh.LINK.proxy_delay` of the uplink: the longest random delay of an answer for a proxy entry.
    Ipv4ProxyDelay(IfName),
    Ipv6ProxyDelay(IfName),
    /// `net.netfilter.nf_conntrack_tcp_be_liberal`: 1 also translates segments that seem to be outside the TCP window.
    TcpBeLiberal,
    /// `net.netfilter.nf_conntrack_tcp_ignore_invalid_rst`. Earlier builds set it to 1, and Tartan only restores it.
    TcpIgnoreInvalidRst,
    /// `net.netfilter.nf_conntrack_tcp_timeout_established`, in seconds.
    TcpTimeoutEstablished,
    /// `net.netfilter.nf_conntrack_tcp_timeout_close_wait`, in seconds.
    TcpTimeoutCloseWait,
    /// `net.netfilter.nf_conntrack_tcp_timeout_time_wait`, in seconds. Tartan only reads it.
    TcpTimeoutTimeWait,
    /// `net.netfilter.nf_conntrack_tcp_timeout_close`, in seconds. Tartan only reads it.
    TcpTimeoutClose,
    /// `net.netfilter.nf_conntrack_events`: 1 reports the start and the end of every connection.
    ConntrackEvents,
    /// `net.netfilter.nf_conntrack_acct`: 1 counts the bytes of new connections.
    ConntrackAccounting,
    /// `net.netfilter.nf_conntrack_timestamp`: 1 records when new connections begin and end.
    ConntrackTimestamps,
    /// `net.netfilter.nf_conntrack_count`, the number of entries. It is read-only.
    ConntrackCount,
    /// `net.netfilter.nf_conntrack_max`, the maximum number of entries.
    ConntrackMax,
}

impl SysctlKey {
    /// Returns the path relative to `/proc/sys`.
    pub fn path(&self) -> String {
        match self {
            SysctlKey::AcceptRa(link) => format!("net/ipv6/conf/{link}/accept_ra"),
            SysctlKey::Ipv4Forward => "net/ipv4/ip_forward".into(),
            SysctlKey::Ipv6Forward => "net/ipv6/conf/all/forwarding".into(),
            SysctlKey::LinkForward(link) | SysctlKey::UplinkForward(link) => {
                format!("net/ipv4/conf/{link}/forwarding")
            }
            SysctlKey::LinkRpFilter(link) | SysctlKey::UplinkRpFilter(link) => {
                format!("net/ipv4/conf/{link}/rp_filter")
            }
            SysctlKey::LinkValidMark(link) | SysctlKey::UplinkValidMark(link) => {
                format!("net/ipv4/conf/{link}/src_valid_mark")
            }
            SysctlKey::DisableIpv6(link) => format!("net/ipv6/conf/{link}/disable_ipv6"),
            SysctlKey::RouteLocalnet(link) => format!("net/ipv4/conf/{link}/route_localnet"),
            SysctlKey::RouteAllLocalnet => "net/ipv4/conf/all/route_localnet".into(),
            SysctlKey::ProxyNdp => "net/ipv6/conf/all/proxy_ndp".into(),
            SysctlKey::Ipv4ProxyDelay(link) => format!("net/ipv4/neigh/{link}/proxy_delay"),
            SysctlKey::Ipv6ProxyDelay(link) => format!("net/ipv6/neigh/{link}/proxy_delay"),
            SysctlKey::TcpBeLiberal => "net/netfilter/nf_conntrack_tcp_be_liberal".into(),
            SysctlKey::TcpIgnoreInvalidRst => "net/netfilter/nf_conntrack_tcp_ignore_invalid_rst".into(),
            SysctlKey::TcpTimeoutEstablished => "net/netfilter/nf_conntrack_tcp_timeout_established".into(),
            SysctlKey::TcpTimeoutCloseWait => "net/netfilter/nf_conntrack_tcp_timeout_close_wait".into(),
            SysctlKey::TcpTimeoutTimeWait => "net/netfilter/nf_conntrack_tcp_timeout_time_wait".into(),
            SysctlKey::TcpTimeoutClose => "net/netfilter/nf_conntrack_tcp_timeout_close".into(),
            SysctlKey::ConntrackEvents => "net/netfilter/nf_conntrack_events".into(),
            SysctlKey::ConntrackAccounting => "net/netfilter/nf_conntrack_acct".into(),
            SysctlKey::ConntrackTimestamps => "net/netfilter/nf_conntrack_timestamp".into(),
            SysctlKey::ConntrackCount => "net/netfilter/nf_conntrack_count".into(),
            SysctlKey::ConntrackMax => "net/netfilter/nf_conntrack_max".into(),
        }
    }

    /// Returns the link of a per-link sysctl. Such a sysctl exists only as long as its link does.
    pub fn link(&self) -> Option<&IfName> {
        match self {
            SysctlKey::AcceptRa(link)
            | SysctlKey::UplinkForward(link)
            | SysctlKey::UplinkRpFilter(link)
            | SysctlKey::UplinkValidMark(link)
            | SysctlKey::Ipv4ProxyDelay(link)
            | SysctlKey::Ipv6ProxyDelay(link) => Some(link),
            _ => self.managed_link(),
        }
    }

    /// Returns the link of a per-link sysctl if it is one of Tartan's links or the loopback interface, which may hold
    /// Tartan's addresses. Returns `None` for the uplink's sysctls.
    pub fn managed_link(&self) -> Option<&IfName> {
        match self {
            SysctlKey::LinkForward(link)
            | SysctlKey::LinkRpFilter(link)
            | SysctlKey::LinkValidMark(link)
            | SysctlKey::DisableIpv6(link)
            | SysctlKey::RouteLocalnet(link) => Some(link),
            SysctlKey::AcceptRa(_)
            | SysctlKey::UplinkForward(_)
            | SysctlKey::UplinkRpFilter(_)
            | SysctlKey::UplinkValidMark(_)
            | SysctlKey::Ipv4Forward
            | SysctlKey::Ipv6Forward
            | SysctlKey::RouteAllLocalnet
            | SysctlKey::ProxyNdp
            | SysctlKey::Ipv4ProxyDelay(_)
            | SysctlKey::Ipv6ProxyDelay(_)
            | SysctlKey::TcpBeLiberal
            | SysctlKey::TcpIgnoreInvalidRst
            | SysctlKey::TcpTimeoutEstablished
            | SysctlKey::TcpTimeoutCloseWait
            | SysctlKey::TcpTimeoutTimeWait
            | SysctlKey::TcpTimeoutClose
            | SysctlKey::ConntrackEvents
            | SysctlKey::ConntrackAccounting
            | SysctlKey::ConntrackTimestamps
            | SysctlKey::ConntrackCount
            | SysctlKey::ConntrackMax => None,
        }
    }
}

/// A network interface. For a veth, [`Link::peer`] and [`Link::mac`] matter only at creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Link {
    pub name: IfName,
    pub kind: LinkKind,
    pub mac: Mac,
    /// The MTU in bytes. For a veth, it applies to both ends at creation, and only to this end afterwards.
    pub mtu: Mtu,
    /// True if the link is administratively up.
    pub up: bool,
    /// The bridge to which the link is attached as a port.
    pub master: Option<IfName>,
    /// Enables support for NAT between the ports of a bridge. On a bridge, frames traverse the IP netfilter hooks
    /// (`nf_call_iptables`), so that replies are translated back. On a bridge port, a frame may leave through the port
    /// on which it arrived (hairpin mode), so that a pod can reach itself. False for all other links.
    pub hairpin_nat: bool,
    /// True if the link belongs to a layer 2 segment that spans all nodes.
    ///
    /// A bridge port with this flag leads to other nodes. It is isolated from other such ports, does not learn MAC
    /// addresses, and receives all multicast (`mcast_router` 2). The bridge answers ARP and neighbor solicitations for
    /// known hosts on that port (`neigh_suppress`). A bridge with this flag sends multicast queries (`mcast_querier`).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub in_segment: bool,
    /// Maximum size of a GSO packet in bytes (`gso_max_size`, ip-link(8)). `None` means the kernel's default of 64 KiB,
    /// which links in the node's namespace always use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gso_max_size: Option<u32>,
    /// The description that `ip link` shows. It begins with `tartan`, and together with the name it marks the link as
    /// Tartan's.
    pub alias: Box<str>,
    /// The other end of a veth that is to be created. `None` if the link is only used for comparison.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<Box<Peer>>,
}

impl Link {
    /// Returns true if a step can create this link. A veth needs its peer, and a TUN or TAP device is created only by
    /// the program that reads its packets.
    pub fn can_be_created(&self) -> bool {
        match self.kind {
            LinkKind::Veth => self.peer.is_some(),
            LinkKind::Tun => false,
            LinkKind::Vxlan { .. } | LinkKind::Bridge | LinkKind::WireGuard => true,
        }
    }

    /// Returns the link as it is after its bridge has been deleted.
    pub(crate) fn released(&self) -> Link {
        Link { master: None, hairpin_nat: false, in_segment: false, ..self.clone() }
    }

    /// Returns true if the links are equal except for the veth peer, which is not visible from this namespace.
    pub fn matches(&self, other: &Link) -> bool {
        Link { peer: None, ..self.clone() } == Link { peer: None, ..other.clone() }
    }
}

/// The type of a link, with the attributes that cannot be changed after creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum LinkKind {
    /// A VXLAN device without a lower device, and with MAC learning disabled.
    Vxlan {
        vni: Vni,
        /// The outer source address; its family is that of the underlay.
        local: IpAddr,
        /// The outer UDP destination port.
        port: u16,
    },
    Bridge,
    /// One end of a veth pair.
    Veth,
    /// A TUN or TAP device, whose packets or frames a program reads (Documentation/networking/tuntap.rst).
    /// A TUN device has no MAC address, which reads as zeros.
    Tun,
    /// A WireGuard device. It has no MAC address either. [`crate::wireguard`] describes its key and its peers.
    WireGuard,
}

/// The other end of a veth pair that is to be created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Peer {
    /// The network namespace in which this end is created.
    pub netns: NetnsToken,
    /// The interface name in that namespace.
    pub name: IfName,
    pub mac: Mac,
}

/// A handle for a network namespace whose file descriptor is held by Tartan's kernel driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct NetnsToken(pub u64);

/// A bandwidth limit on the traffic that leaves one of Tartan's links. It is the link's root qdisc, a token bucket
/// filter (tc-tbf(8)) with Tartan's handle.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Qdisc {
    pub link: IfName,
    /// The rate in bytes per second.
    pub rate: u64,
    /// The bucket size, given as the time to send a full burst at `rate`, in kernel ticks of 64 ns.
    pub burst: u32,
    /// Maximum number of queued bytes. Excess packets are dropped.
    pub limit: u32,
}

impl Qdisc {
    /// A unit of [`Qdisc::burst`] in nanoseconds (include/net/pkt_sched.h, `PSCHED_SHIFT`).
    pub const TICK: u64 = 64;
}

/// An address on one of Tartan's links, or on the node's loopback interface with Tartan's protocol number. IPv6
/// addresses skip duplicate address detection (IFA_F_NODAD), because it takes 1.8 s and no address is allocated twice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Address {
    pub link: IfName,
    /// The address and its prefix length.
    pub address: InterfaceAddress,
    pub scope: Scope,
}

/// The scope of an address (rtnetlink(7), `ifa_scope`). For IPv6, the kernel derives the scope from the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    Global,
    /// Valid only on this link, so never chosen as the source address for traffic on other links.
    Link,
    /// Valid only on this node, so never chosen as the source address for traffic to other hosts.
    Host,
}

/// A permanent entry in a VXLAN device's forwarding database: frames for `mac` go to the underlay address `dst`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Fdb {
    /// The VXLAN device.
    pub link: IfName,
    /// The inner destination.
    pub mac: Mac,
    /// The outer destination.
    pub dst: IpAddr,
}

/// A static entry of a bridge's forwarding database: frames to this MAC address leave by this port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PortMac {
    pub bridge: IfName,
    pub mac: Mac,
    /// The bridge port, which is one of Tartan's links.
    pub port: IfName,
}

/// A permanent flood entry of a VXLAN device. The underlay address `dst` gets a copy of each broadcast, multicast and
/// unknown unicast frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Flood {
    /// The VXLAN device.
    pub link: IfName,
    /// The outer destination.
    pub dst: IpAddr,
}

/// A permanent neighbor entry with Tartan's protocol number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Neighbor {
    pub link: IfName,
    pub address: IpAddr,
    pub mac: Mac,
}

impl Row {
    pub fn key(&self) -> Key {
        match self {
            Row::Ruleset(_) => Key::Ruleset,
            Row::Element(row) => Key::Element(row.clone()),
            Row::Policy(row) => Key::Policy(row.key()),
            Row::Xfrm(row) => Key::Xfrm(row.key()),
            Row::Sysctl(row) => Key::Sysctl(row.key.clone()),
            Row::Link(row) => Key::Link(row.name.clone()),
            Row::Qdisc(row) => Key::Qdisc(row.link.clone()),
            Row::Address(row) => Key::Address(row.link.clone(), row.address),
            Row::Fdb(row) => Key::Fdb(row.link.clone(), row.mac),
            Row::PortMac(row) => Key::PortMac(row.bridge.clone(), row.mac),
            Row::Flood(row) => Key::Flood(row.link.clone(), row.dst),
            Row::Neighbor(row) => Key::Neighbor(row.link.clone(), row.address),
            Row::Route(row) => Key::Route(row.key()),
            Row::RoutingRule(row) => Key::RoutingRule(*row),
        }
    }

    /// Returns the links that this kernel object depends on. The kernel removes it when they are deleted.
    ///
    /// Only multipath routes and bridge forwarding entries (bridge and port) have more than one link. Nftables objects,
    /// IPsec objects, links, node-wide sysctls, routing rules and blackhole routes have none.
    pub fn links(&self) -> impl Iterator<Item = &IfName> {
        let (link, port, route) = match self {
            Row::Sysctl(row) => (row.key.managed_link(), None, None),
            Row::Ruleset(_)
            | Row::Element(_)
            | Row::Policy(_)
            | Row::Xfrm(_)
            | Row::Link(_)
            | Row::RoutingRule(_) => (None, None, None),
            Row::Qdisc(row) => (Some(&row.link), None, None),
            Row::Address(row) => (Some(&row.link), None, None),
            Row::Fdb(row) => (Some(&row.link), None, None),
            Row::PortMac(row) => (Some(&row.bridge), Some(&row.port), None),
            Row::Flood(row) => (Some(&row.link), None, None),
            Row::Neighbor(row) => (Some(&row.link), None, None),
            Row::Route(row) => (None, None, Some(row)),
        };
        link.into_iter().chain(port).chain(route.into_iter().flat_map(Route::links))
    }

    /// Returns true if this kernel object depends on `link`.
    pub fn is_on(&self, link: &IfName) -> bool {
        self.links().any(|on| on == link)
    }

    /// Returns true if the observed kernel object `found` satisfies this desired one.
    pub fn matches(&self, found: &Row) -> bool {
        match (self, found) {
            (Row::Link(want), Row::Link(found)) => want.matches(found),
            (Row::Ruleset(want), Row::Ruleset(found)) => want.matches(found),
            (Row::Xfrm(want), Row::Xfrm(found)) => want.matches(found),
            _ => self == found,
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Row::Ruleset(row) => row.fmt(f),
            Row::Element(row) => row.fmt(f),
            Row::Policy(row) => row.fmt(f),
            Row::Xfrm(row) => row.fmt(f),
            Row::Sysctl(row) => write!(f, "sysctl {} = {}", row.key.path().replace('/', "."), row.value),
            Row::Link(row) => row.fmt(f),
            Row::Qdisc(row) => row.fmt(f),
            Row::Address(row) => write!(f, "address {} dev {}", row.address, row.link),
            Row::Fdb(row) => write!(f, "fdb {} dst {} dev {}", row.mac, row.dst, row.link),
            Row::PortMac(row) => write!(f, "portmac {} port {} dev {}", row.mac, row.port, row.bridge),
            Row::Flood(row) => write!(f, "flood dst {} dev {}", row.dst, row.link),
            Row::Neighbor(row) => write!(f, "neighbor {} lladdr {} dev {}", row.address, row.mac, row.link),
            Row::Route(row) => row.fmt(f),
            Row::RoutingRule(row) => row.fmt(f),
        }
    }
}

impl fmt::Display for Qdisc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Qdisc { link, rate, burst, limit } = self;
        let milliseconds = u64::from(*burst) * Qdisc::TICK / 1_000_000;
        write!(f, "qdisc tbf rate {rate}bps burst {milliseconds}ms limit {limit}b dev {link}")
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "link {} ", self.name)?;
        match &self.kind {
            LinkKind::Vxlan { vni, local, port } => write!(f, "vxlan id {vni} local {local} port {port}")?,
            LinkKind::Bridge => write!(f, "bridge")?,
            LinkKind::Veth => write!(f, "veth")?,
            LinkKind::Tun => write!(f, "tun")?,
            LinkKind::WireGuard => write!(f, "wireguard")?,
        }
        write!(f, " mac {} mtu {}", self.mac, self.mtu)?;
        if let Some(master) = &self.master {
            write!(f, " master {master}")?;
        }
        if self.hairpin_nat {
            let how = if self.kind == LinkKind::Bridge { "nf_call" } else { "hairpin" };
            write!(f, " {how}")?;
        }
        if self.in_segment {
            write!(f, " segment")?;
        }
        write!(f, " {}", if self.up { "up" } else { "down" })
    }
}
