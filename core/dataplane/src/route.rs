//! Routes and their next hops.

use std::cmp::Reverse;
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU8;
use std::ops::Deref;

use serde::Serialize;
use tartan_model::{Cidr, Family, IfName, Mtu};

use crate::reserved::ROUTING;

/// A route with Tartan's protocol number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Route {
    pub dst: Cidr,
    /// The metric as the kernel reports it; see [`Route::default_metric`].
    pub metric: u32,
    pub kind: RouteKind,
    /// The preferred source address of traffic that the node itself sends.
    pub source: Option<IpAddr>,
    /// The route's MTU in bytes, if it is lower than the link's. The sender of a larger packet gets an error, even if
    /// the packet is being forwarded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<Mtu>,
    // In JSON, `table` is the kind of the row.
    #[serde(rename = "routing_table", skip_serializing_if = "RouteTable::is_main")]
    pub table: RouteTable,
}

/// The properties that identify a route in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct RouteKey {
    pub dst: Cidr,
    pub metric: u32,
    pub table: RouteTable,
}

/// A routing table that Tartan writes to: the main table, or one of those that are reserved for Tartan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct RouteTable(u32);

impl RouteTable {
    /// The main table (linux/rtnetlink.h, `RT_TABLE_MAIN`).
    pub const MAIN: RouteTable = RouteTable(254);

    /// Returns the table with this ID, or `None` if Tartan never writes to it.
    pub fn new(id: u32) -> Option<RouteTable> {
        if id == RouteTable::MAIN.0 || ROUTING.contains(&id) { Some(RouteTable(id)) } else { None }
    }

    pub const fn id(self) -> u32 {
        self.0
    }

    pub fn is_main(&self) -> bool {
        *self == RouteTable::MAIN
    }
}

/// The target of a route.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum RouteKind {
    /// A directly connected destination (scope link).
    Link { link: IfName },
    /// A route through one or more next hops. Each is treated as on-link, regardless of its address (RTNH_F_ONLINK).
    Via { next_hops: NextHops },
    /// A route that silently drops packets (RTN_BLACKHOLE).
    Blackhole,
    /// A route that another program added on one of Tartan's links, such as a network manager that mistakes the link
    /// for a physical interface. It is never part of the desired state.
    Foreign {
        link: IfName,
        /// The protocol number of the program that added the route (rtnetlink(7), `rtm_protocol`).
        protocol: u8,
    },
}

/// One gateway of a route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct NextHop {
    pub link: IfName,
    /// The gateway's address. An IPv4 route may have an IPv6 gateway (RTA_VIA, RFC 8950).
    pub gateway: IpAddr,
    /// This next hop's share of the flows, relative to the route's other next hops.
    pub weight: NonZeroU8,
}

/// The next hops of a route: at least one, each gateway once per link, ordered by link and gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NextHops(Box<[NextHop]>);

impl Route {
    /// Returns a route in the main table with the default metric.
    pub fn new(dst: Cidr, kind: RouteKind) -> Route {
        let metric = Route::default_metric(dst.family());
        Route { dst, metric, kind, source: None, mtu: None, table: RouteTable::MAIN }
    }

    /// Returns a route with the default metric through one next hop.
    pub fn via(dst: Cidr, gateway: IpAddr, link: &IfName, source: Option<IpAddr>) -> Route {
        Route { kind: RouteKind::via(gateway, link.clone()), ..Route::onto(dst, link, source) }
    }

    /// Returns a route with the default metric directly onto a link.
    pub fn onto(dst: Cidr, link: &IfName, source: Option<IpAddr>) -> Route {
        Route { source, ..Route::new(dst, RouteKind::Link { link: link.clone() }) }
    }

    pub const fn key(&self) -> RouteKey {
        RouteKey { dst: self.dst, metric: self.metric, table: self.table }
    }

    /// Returns the kernel's default metric: 0 for IPv4, 1024 for IPv6 (`IP6_RT_PRIO_USER`).
    pub const fn default_metric(family: Family) -> u32 {
        match family {
            Family::Ipv4 => 0,
            Family::Ipv6 => 1024,
        }
    }

    /// Returns the next hops. The slice is empty for direct, blackhole and foreign routes.
    pub fn next_hops(&self) -> &[NextHop] {
        match &self.kind {
            RouteKind::Via { next_hops } => next_hops,
            RouteKind::Link { .. } | RouteKind::Blackhole | RouteKind::Foreign { .. } => &[],
        }
    }

    /// Returns the route's outgoing links, without duplicates.
    pub fn links(&self) -> impl Iterator<Item = &IfName> {
        let direct = match &self.kind {
            RouteKind::Link { link } | RouteKind::Foreign { link, .. } => Some(link),
            RouteKind::Via { .. } | RouteKind::Blackhole => None,
        };
        let by_link = self.next_hops().chunk_by(|one, next| one.link == next.link);
        direct.into_iter().chain(by_link.filter_map(|same| Some(&same.first()?.link)))
    }

    /// Returns true if another program added the route.
    pub fn is_foreign(&self) -> bool {
        matches!(self.kind, RouteKind::Foreign { .. })
    }

    /// Returns true if `link` is one of the route's outgoing links.
    pub fn is_on(&self, link: &IfName) -> bool {
        self.links().any(|on| on == link)
    }

    /// Returns the route with only the next hops on links that `keep` accepts. None if there are none.
    pub fn limited_to(&self, keep: impl Fn(&IfName) -> bool) -> Option<Route> {
        let next_hops = NextHops::new(self.next_hops().iter().filter(|hop| keep(&hop.link)).cloned())?;
        Some(Route { kind: RouteKind::Via { next_hops }, ..self.clone() })
    }
}

impl RouteKind {
    /// Returns a route target with a single next hop.
    pub fn via(gateway: IpAddr, link: IfName) -> RouteKind {
        RouteKind::Via { next_hops: NextHop::new(gateway, link).into() }
    }
}

impl NextHop {
    /// Returns a next hop with weight 1.
    pub const fn new(gateway: IpAddr, link: IfName) -> NextHop {
        NextHop { link, gateway, weight: NonZeroU8::MIN }
    }
}

impl NextHops {
    /// Sorts the next hops and removes duplicates, keeping the highest weight. Returns `None` if `hops` is empty.
    pub fn new(hops: impl IntoIterator<Item = NextHop>) -> Option<NextHops> {
        let mut hops: Vec<NextHop> = hops.into_iter().collect();
        hops.sort_by(|a, b| {
            (&a.link, a.gateway, Reverse(a.weight)).cmp(&(&b.link, b.gateway, Reverse(b.weight)))
        });
        hops.dedup_by(|next, first| (&next.link, next.gateway) == (&first.link, first.gateway));
        // A single next hop takes all flows, and the kernel does not report its weight.
        if let [only] = hops.as_mut_slice() {
            only.weight = NonZeroU8::MIN;
        }
        (!hops.is_empty()).then(|| NextHops(hops.into()))
    }
}

impl From<NextHop> for NextHops {
    fn from(hop: NextHop) -> NextHops {
        NextHops(Box::new([NextHop { weight: NonZeroU8::MIN, ..hop }]))
    }
}

impl Deref for NextHops {
    type Target = [NextHop];

    fn deref(&self) -> &[NextHop] {
        &self.0
    }
}

/// Formats the route in the syntax of `ip route`.
impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.kind == RouteKind::Blackhole { "blackhole " } else { "" };
        write!(f, "route {kind}{}", self.dst)?;
        if let RouteKind::Link { link } = &self.kind {
            write!(f, " dev {link}")?;
        }
        if let RouteKind::Foreign { link, protocol } = &self.kind {
            write!(f, " dev {link} proto {protocol}")?;
        }
        if let [only] = self.next_hops() {
            write!(f, " {} onlink", self.hop(only))?;
        }
        if !self.table.is_main() {
            write!(f, " table {}", self.table.id())?;
        }
        if let Some(source) = self.source {
            write!(f, " src {source}")?;
        }
        if let Some(mtu) = self.mtu {
            write!(f, " mtu {mtu}")?;
        }
        if self.metric != Route::default_metric(self.dst.family()) {
            write!(f, " metric {}", self.metric)?;
        }
        if let several @ [_, _, ..] = self.next_hops() {
            for hop in several {
                write!(f, " nexthop {} weight {} onlink", self.hop(hop), hop.weight)?;
            }
        }
        Ok(())
    }
}

impl Route {
    fn hop(&self, hop: &NextHop) -> String {
        let family = if Family::of(hop.gateway) == self.dst.family() { "" } else { "inet6 " };
        format!("via {family}{} dev {}", hop.gateway, hop.link)
    }
}
