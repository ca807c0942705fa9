//! Routes and their next hops.

use std::cmp::Reverse;
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU8;
use std::ops::Deref;

use serde::Serialize;
use tartan_model::{Cidr, Family, IfName, Mtu};

/// A route of the main table with our protocol number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Route {
    /// The destination.
    pub dst: Cidr,
    /// The metric as the kernel reports it; see [`Route::usual_metric`].
    pub metric: u32,
    /// Where it leads.
    pub kind: RouteKind,
    /// The preferred source address of traffic that the node itself sends.
    pub source: Option<IpAddr>,
    /// The largest packet in bytes, where that is less than the link takes. The sender of a larger one is told, also
    /// when it is forwarded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<Mtu>,
}

/// Where a route leads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum RouteKind {
    /// Straight onto a link (scope link).
    Link {
        /// The link.
        link: IfName,
    },
    /// By one or several next hops, each taken to be on its link whatever its address (RTNH_F_ONLINK).
    Via {
        /// The next hops.
        next_hops: NextHops,
    },
    /// Nowhere: packets are dropped in silence (RTN_BLACKHOLE).
    Blackhole,
    /// By a link of ours, made by another program: a network manager may take the link for a wire. It is never wanted.
    Foreign {
        /// The link.
        link: IfName,
        /// The protocol number of the program that made it (rtnetlink(7), `rtm_protocol`).
        protocol: u8,
    },
}

/// One router that a route leads to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct NextHop {
    /// The link.
    pub link: IfName,
    /// The router's address; that of an IPv4 route may be of IPv6 (RTA_VIA, RFC 8950).
    pub gateway: IpAddr,
    /// Its share of the flows, relative to the other next hops of the route.
    pub weight: NonZeroU8,
}

/// The next hops of a route: at least one, each gateway once per link, ordered by link and gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NextHops(Box<[NextHop]>);

impl Route {
    /// The metric of a route made without one: 0 for IPv4, 1024 for IPv6 (`IP6_RT_PRIO_USER`).
    pub const fn usual_metric(family: Family) -> u32 {
        match family {
            Family::Ipv4 => 0,
            Family::Ipv6 => 1024,
        }
    }

    /// Its next hops; none if it leads onto a link or nowhere.
    pub fn next_hops(&self) -> &[NextHop] {
        match &self.kind {
            RouteKind::Via { next_hops } => next_hops,
            RouteKind::Link { .. } | RouteKind::Blackhole | RouteKind::Foreign { .. } => &[],
        }
    }

    /// The links that the route leaves by, each once.
    pub fn links(&self) -> impl Iterator<Item = &IfName> {
        let direct = match &self.kind {
            RouteKind::Link { link } | RouteKind::Foreign { link, .. } => Some(link),
            RouteKind::Via { .. } | RouteKind::Blackhole => None,
        };
        let by_link = self.next_hops().chunk_by(|one, next| one.link == next.link);
        direct.into_iter().chain(by_link.filter_map(|same| Some(&same.first()?.link)))
    }

    /// Whether another program made it.
    pub fn is_foreign(&self) -> bool {
        matches!(self.kind, RouteKind::Foreign { .. })
    }

    /// Whether the route leaves by a link.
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
    /// By a single next hop.
    pub fn via(gateway: IpAddr, link: IfName) -> RouteKind {
        RouteKind::Via { next_hops: NextHop::new(gateway, link).into() }
    }
}

impl NextHop {
    /// A next hop of weight 1.
    pub const fn new(gateway: IpAddr, link: IfName) -> NextHop {
        NextHop { link, gateway, weight: NonZeroU8::MIN }
    }
}

impl NextHops {
    /// Orders next hops; of equal ones the heaviest counts. None if there are none.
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

/// As `ip route` writes it.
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
        if let Some(source) = self.source {
            write!(f, " src {source}")?;
        }
        if let Some(mtu) = self.mtu {
            write!(f, " mtu {mtu}")?;
        }
        if self.metric != Route::usual_metric(self.dst.family()) {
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
