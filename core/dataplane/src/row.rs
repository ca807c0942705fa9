//! Rows: the kernel objects that Tartan makes, each with the key by which the kernel tells it from others.

use std::fmt;
use std::net::IpAddr;

use serde::Serialize;
use tartan_model::{Cidr, IfName, InterfaceAddress, Mac, Mtu, Vni};

use crate::policy::{PolicyKey, PolicyRow};
use crate::{Element, Parts, Route, XfrmKey, XfrmRow};

/// One kernel object, with every choice made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "table", rename_all = "lowercase")]
pub enum Row {
    /// What is constant in our nftables.
    Ruleset(Ruleset),
    /// An element of one of our sets.
    Element(Element),
    /// A row of the table of policies.
    Policy(PolicyRow),
    /// A state or policy of IPsec.
    Xfrm(XfrmRow),
    /// A kernel setting.
    Sysctl(Sysctl),
    /// A network interface.
    Link(Link),
    /// What limits how much leaves by one of our links.
    Qdisc(Qdisc),
    /// An address on one of our links.
    Address(Address),
    /// A forwarding entry of a VXLAN device.
    Fdb(Fdb),
    /// A MAC address behind a port of a bridge of ours.
    PortMac(PortMac),
    /// Where a VXLAN device sends copies of frames for many.
    Flood(Flood),
    /// A permanent neighbour entry.
    Neighbor(Neighbor),
    /// A route of the main table.
    Route(Route),
}

/// What tells a row from all others of the same kernel. The order of the variants is the order of building:
/// a row depends only on rows of kinds before its own, and on links.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub enum Key {
    /// There is one ruleset.
    Ruleset,
    /// An element is its own key.
    Element(Element),
    /// A row of the table of policies, by its own key.
    Policy(PolicyKey),
    /// A state or policy of IPsec, by its own key.
    Xfrm(XfrmKey),
    /// A setting, by its name.
    Sysctl(SysctlKey),
    /// A link, by its name.
    Link(IfName),
    /// A limit, by its link.
    Qdisc(IfName),
    /// An address, by its link.
    Address(IfName, InterfaceAddress),
    /// A forwarding entry, by its device and destination.
    Fdb(IfName, Mac),
    /// A MAC address behind a port, by the bridge.
    PortMac(IfName, Mac),
    /// A copy of frames for many, by the VXLAN device and the outer destination.
    Flood(IfName, IpAddr),
    /// A neighbour, by its link.
    Neighbor(IfName, IpAddr),
    /// A route, by its destination and metric.
    Route(Cidr, u32),
}

/// The words for all kinds of rows.
pub const TABLES: [&str; 13] = [
    "ruleset", "element", "policy", "xfrm", "sysctl", "link", "qdisc", "address", "fdb", "portmac", "flood",
    "neighbor", "route",
];

impl Key {
    /// The word for its kind.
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
            Key::Route(..) => "route",
        }
    }
}

/// The constant part of our nftables ([`crate::ruleset`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Ruleset {
    /// Whether it is as it was written. What a hand finds and did not write itself is not known to be, and is written
    /// anew, in one transaction.
    pub intact: bool,
    /// The parts that are there, or that shall be; None leaves them as they are, as long as it is not known which are
    /// needed.
    pub parts: Option<Parts>,
    /// Whether plain packets are dropped that have to be encrypted. As long as not all parts are known, this is switched on
    /// and not off.
    pub refuses_plain: bool,
}

impl Ruleset {
    fn matches(&self, found: &Ruleset) -> bool {
        let has_parts = match self.parts {
            Some(_) => self.parts == found.parts && self.refuses_plain == found.refuses_plain,
            None => found.refuses_plain || !self.refuses_plain,
        };
        self.intact == found.intact && has_parts
    }
}

/// A kernel setting under `/proc/sys/net`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Sysctl {
    /// Which.
    pub key: SysctlKey,
    /// Its value.
    pub value: u32,
}

/// The kernel settings that Tartan needs (Documentation/networking/ip-sysctl.rst).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SysctlKey {
    /// `net.ipv6.conf.LINK.accept_ra`: 2 keeps a default route from router advertisements while forwarding.
    /// Sorts before the forwarding switches, so that the route is never lost in between.
    AcceptRa(IfName),
    /// `net.ipv4.ip_forward`.
    Ipv4Forward,
    /// `net.ipv6.conf.all.forwarding`.
    Ipv6Forward,
    /// `net.ipv4.conf.LINK.forwarding` of a link of ours. What comes in by a link that has it off is not forwarded,
    /// whatever `ip_forward` says (net/ipv4/route.c, `ip_route_input_slow`). IPv6 asks only the switch for all links.
    LinkForward(IfName),
    /// `net.ipv6.conf.LINK.disable_ipv6` of a link of ours.
    DisableIpv6(IfName),
    /// `net.ipv4.conf.LINK.forwarding` of the uplink, by which packets for pods come in as they are.
    UplinkForward(IfName),
    /// `net.ipv4.conf.LINK.rp_filter` of a tunnel of ours: 2 lets packets in whose answers would go another way.
    LinkRpFilter(IfName),
    /// The same of the uplink.
    UplinkRpFilter(IfName),
    /// `net.ipv4.conf.LINK.route_localnet` of a link of ours: 1 lets the node reach pods from 127.0.0.1, and takes their answers
    /// (net/ipv4/route.c, `__mkroute_output` and `ip_route_input_slow`).
    RouteLocalnet(IfName),
    /// `net.netfilter.nf_conntrack_tcp_be_liberal`. Earlier builds set it to 1, and Tartan only restores it.
    TcpBeLiberal,
    /// `net.netfilter.nf_conntrack_tcp_ignore_invalid_rst`. Earlier builds set it to 1, and Tartan only restores it.
    TcpIgnoreInvalidRst,
    /// `net.netfilter.nf_conntrack_tcp_timeout_established`, in seconds. Tartan only reads it.
    TcpTimeoutEstablished,
    /// `net.netfilter.nf_conntrack_tcp_timeout_close_wait`, in seconds. Tartan only reads it.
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
    /// `net.netfilter.nf_conntrack_max`, the maximum number of entries. Tartan only reads it.
    ConntrackMax,
}

impl SysctlKey {
    /// The path below `/proc/sys`.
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
            SysctlKey::DisableIpv6(link) => format!("net/ipv6/conf/{link}/disable_ipv6"),
            SysctlKey::RouteLocalnet(link) => format!("net/ipv4/conf/{link}/route_localnet"),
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

    /// The link whose setting it is: it comes and goes with the link.
    pub fn link(&self) -> Option<&IfName> {
        match self {
            SysctlKey::AcceptRa(link) | SysctlKey::UplinkForward(link) | SysctlKey::UplinkRpFilter(link) => {
                Some(link)
            }
            _ => self.on(),
        }
    }

    /// The same if that is a link of ours, or the loopback interface, which may hold addresses of ours; the uplink is not.
    pub fn on(&self) -> Option<&IfName> {
        match self {
            SysctlKey::LinkForward(link)
            | SysctlKey::LinkRpFilter(link)
            | SysctlKey::DisableIpv6(link)
            | SysctlKey::RouteLocalnet(link) => Some(link),
            SysctlKey::AcceptRa(_)
            | SysctlKey::UplinkForward(_)
            | SysctlKey::UplinkRpFilter(_)
            | SysctlKey::Ipv4Forward
            | SysctlKey::Ipv6Forward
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

/// A network interface. [`Link::peer`] and [`Link::mac`] of a veth only matter when it is made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Link {
    /// Its name.
    pub name: IfName,
    /// What it is.
    pub kind: LinkKind,
    /// Its MAC address.
    pub mac: Mac,
    /// Its MTU in bytes; for a veth that of both ends when it is made, and of this end from then on.
    pub mtu: Mtu,
    /// Whether it is administratively up.
    pub up: bool,
    /// The bridge that it is a port of.
    pub master: Option<IfName>,
    /// Whether connections work whose addresses somebody translates. A bridge then has its frames pass the rules for IP
    /// packets (`nf_call_iptables`), so that answers are translated back, and the port of one may send a frame back by
    /// the way that it came (hairpin), so that a pod can reach itself. No other link has this.
    pub hairpin_nat: bool,
    /// Whether it belongs to a segment over all nodes. A port then leads to other nodes: frames from one such port never leave by
    /// another (isolated), nothing is learned there, the bridge answers ARP and neighbor solicitations for what is known behind it
    /// (`neigh_suppress`), and it gets all multicast (`mcast_router` 2). The bridge asks its ports for groups (`mcast_querier`).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub in_segment: bool,
    /// How long a packet of a stream may be that the kernel cuts only on its way (`gso_max_size`, ip-link(8)), in bytes. None: 64
    /// KiB, as links are made, and always on the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gso_max_size: Option<u32>,
    /// The mark that makes it ours beside its name, and a word for people (`ip link` shows it): begins with `tartan`.
    pub alias: Box<str>,
    /// The other end of a veth to be made; None where it is only compared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<Box<Peer>>,
}

impl Link {
    /// Whether it could be made if it was not there: a veth only goes together with its other end, and a TUN or TAP device with
    /// the program that reads its packets.
    pub fn can_be_made(&self) -> bool {
        match self.kind {
            LinkKind::Veth => self.peer.is_some(),
            LinkKind::Tun => false,
            LinkKind::Vxlan { .. } | LinkKind::Bridge => true,
        }
    }

    /// The same once the bridge that it was a port of is gone.
    pub(crate) fn released(&self) -> Link {
        Link { master: None, hairpin_nat: false, in_segment: false, ..self.clone() }
    }

    /// Whether what the kernel has is what is wanted: all but the other end, which cannot be seen from here.
    pub fn matches(&self, other: &Link) -> bool {
        Link { peer: None, ..self.clone() } == Link { peer: None, ..other.clone() }
    }
}

/// What a link is, with all that cannot be changed once it is made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum LinkKind {
    /// A VXLAN device without a lower device, learning off.
    Vxlan {
        /// The network identifier.
        vni: Vni,
        /// The outer source address; its family is that of the underlay.
        local: IpAddr,
        /// The UDP port, outer destination.
        port: u16,
    },
    /// A bridge.
    Bridge,
    /// One end of a veth pair.
    Veth,
    /// A TUN or TAP device, whose packets or frames a program reads (Documentation/networking/tuntap.rst). A TUN device has no MAC
    /// address, which reads as zeros.
    Tun,
}

/// The other end of a veth that is to be made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Peer {
    /// The namespace that it goes to.
    pub netns: NetnsToken,
    /// Its name there.
    pub name: IfName,
    /// Its MAC address.
    pub mac: Mac,
}

/// Stands for a network namespace whose descriptor the kernel driver holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct NetnsToken(pub u64);

/// Limits how much leaves by a link of ours: its root qdisc, a token bucket filter (tc-tbf(8)) with a handle of ours.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Qdisc {
    /// The link.
    pub link: IfName,
    /// Bytes a second.
    pub rate: u64,
    /// For how long at most a pause is made up for afterwards, all at once: in units of 64 ns, which the kernel counts by.
    pub burst: u32,
    /// How many bytes may wait; what is more is dropped.
    pub limit: u32,
}

impl Qdisc {
    /// A unit of [`Qdisc::burst`] in nanoseconds (include/net/pkt_sched.h, `PSCHED_SHIFT`).
    pub const TICK: u64 = 64;
}

/// An address on a link of ours, or, with our protocol number, on a node's loopback interface. IPv6 addresses skip duplicate
/// address detection (IFA_F_NODAD): it costs 1.8 s, and addresses are given out once by construction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Address {
    /// The link.
    pub link: IfName,
    /// The address and the length of its network.
    pub address: InterfaceAddress,
    /// How far it is valid.
    pub scope: Scope,
}

/// How far an address is valid (rtnetlink(7), `ifa_scope`). The kernel derives that of an IPv6 address from the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// Everywhere.
    Global,
    /// On this link only, so never chosen as a source for traffic that leaves it.
    Link,
    /// On this node only, so never chosen as a source for traffic to others, on this link or not.
    Host,
}

/// An entry of a VXLAN device's forwarding database: frames to this MAC go to this underlay address. Permanent.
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
    /// The bridge.
    pub bridge: IfName,
    /// The destination.
    pub mac: Mac,
    /// The port, a link of ours.
    pub port: IfName,
}

/// An entry of a VXLAN device for frames to many, and to MAC addresses without an entry of their own: one copy goes to this underlay
/// address. Permanent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Flood {
    /// The VXLAN device.
    pub link: IfName,
    /// The outer destination.
    pub dst: IpAddr,
}

/// A permanent neighbour entry with our protocol number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Neighbor {
    /// The link.
    pub link: IfName,
    /// The neighbour's address.
    pub address: IpAddr,
    /// The neighbour's MAC.
    pub mac: Mac,
}

impl Row {
    /// The key of this row.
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
            Row::Route(row) => Key::Route(row.dst, row.metric),
        }
    }

    /// The links that this row is on: without them the kernel removes it. Only a route with several next hops has more
    /// than one, and a MAC address behind a port, which is on the bridge and on the port. Nftables, IPsec, links, settings of the
    /// node and blackholes have none.
    pub fn on(&self) -> impl Iterator<Item = &IfName> {
        let (link, port, route) = match self {
            Row::Sysctl(row) => (row.key.on(), None, None),
            Row::Ruleset(_) | Row::Element(_) | Row::Policy(_) | Row::Xfrm(_) | Row::Link(_) => {
                (None, None, None)
            }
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

    /// Whether this row is on a link.
    pub fn is_on(&self, link: &IfName) -> bool {
        self.on().any(|on| on == link)
    }

    /// Whether a kernel that reports `found` has what this row wants.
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
        }
    }
}

impl fmt::Display for Ruleset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Parts { masquerade, isolation: apart, judged, host_ports, .. } = self.parts.unwrap_or_default();
        write!(f, "ruleset tartan")?;
        write!(f, "{}", if masquerade { " with masquerade" } else { "" })?;
        write!(f, "{}", if apart { " with network isolation" } else { "" })?;
        write!(f, "{}", if judged { " with bridge filtering" } else { "" })?;
        write!(f, "{}", if host_ports { " with host ports" } else { "" })?;
        write!(f, "{}", if self.refuses_plain { " dropping unencrypted packets" } else { "" })?;
        write!(f, "{}", if self.intact { "" } else { " modified by another program" })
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
