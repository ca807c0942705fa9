//! The ownership guard, which refuses steps on objects that Tartan does not own. It is independent of the planner.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tartan_model::{Cidr, IfName, InterfaceAddress};
use thiserror::Error;

use crate::reserved::metric;
use crate::xfrm::MIN_SPI;
use crate::{
    Address, KernelState, Link, NextHop, Route, RouteKind, Row, Step, Sysctl, SysctlKey, XfrmPolicy, XfrmRow,
    XfrmState,
};

/// The kind of network namespace to which a plan is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetnsRole {
    /// The node's own network namespace, shared with everything else on the node.
    Node,
    /// A pod's network namespace. Tartan manages its default route, and the container runtime names its interfaces.
    Pod,
}

/// A kernel change that the ownership check refused, with the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub step: Step,
    pub reason: RefusalReason,
}

/// The reason why the ownership check refused a kernel change.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RefusalReason {
    /// The object to change or remove is not one of Tartan's.
    #[error("the object to change or remove does not exist, or is not managed by tartan")]
    NotOurs,
    /// The name of a new link is already in use.
    #[error("interface {name} already exists and is not managed by tartan: rename or remove it")]
    NameTaken { name: IfName },
    /// The step would put an object on a link that Tartan does not own, or attach a port to such a link. Routes through
    /// a next hop and to Services are exempt, as are host addresses on the loopback interface and the sysctl that they need.
    #[error("interface {link} is not managed by tartan")]
    ForeignLink { link: IfName },
    /// A route through a foreign link has a destination that contains its own next hop, so it would redirect the
    /// traffic to that next hop.
    #[error("a route to {dst} via {gateway} would redirect node-to-node traffic")]
    OverNextHop { dst: Cidr, gateway: IpAddr },
    /// Tartan never changes the node's default route.
    #[error("refusing to change the node's default route")]
    DefaultRoute,
    /// An IPsec state or policy would match more than the packets between two nodes.
    #[error("{row} is too broad: it must specify two nodes, and a port or an SPI above 255")]
    WideXfrm { row: XfrmRow },
    /// The link would lack the name that marks it as Tartan's.
    #[error(
        "{name} is not a valid tartan interface name: expected tartan.N, tart6.N, tartanN, tartan-sl, tartan-l2, \
         tartan-wg, or tt and 12 hexadecimal digits"
    )]
    Name { name: IfName },
    /// The link would lack the alias that marks it as Tartan's.
    #[error("the alias {alias:?} of interface {name} does not begin with tartan")]
    Alias { name: IfName, alias: String },
}

/// Splits planned kernel changes into allowed and refused steps, keeping their order. A step that depends on a refused
/// step, such as a route through a refused link, is refused too.
pub fn guard(steps: Vec<Step>, have: &KernelState, role: &NetnsRole) -> (Vec<Step>, Vec<Refusal>) {
    let mut checker = Checker { have, role: *role, made: BTreeSet::new(), gone: BTreeSet::new() };
    let (mut passed, mut refused) = (Vec::new(), Vec::new());
    for step in steps {
        match checker.check(&step) {
            Ok(()) => passed.push(step),
            Err(reason) => refused.push(Refusal { step, reason }),
        }
    }
    (passed, refused)
}

struct Checker<'a> {
    have: &'a KernelState,
    role: NetnsRole,
    /// Links that the plan has created so far.
    made: BTreeSet<IfName>,
    /// Links that the plan has removed so far and not recreated.
    gone: BTreeSet<IfName>,
}

impl Checker<'_> {
    fn check(&mut self, step: &Step) -> Result<(), RefusalReason> {
        match step {
            Step::Create { row } => {
                self.check_row(row)?;
                if let Row::Link(link) = row {
                    self.check_free(&link.name)?;
                    self.gone.remove(&link.name);
                    self.made.insert(link.name.clone());
                }
                Ok(())
            }
            Step::Change { from, to } => {
                self.check_owned(from)?;
                if from.key() != to.key() {
                    return Err(RefusalReason::NotOurs);
                }
                self.check_row(to)
            }
            Step::Remove { row } => {
                self.check_route(row)?;
                self.check_owned(row)?;
                if let Row::Link(link) = row {
                    self.made.remove(&link.name);
                    self.gone.insert(link.name.clone());
                }
                Ok(())
            }
        }
    }

    fn check_owned(&self, row: &Row) -> Result<(), RefusalReason> {
        self.have.rows.get(&row.key()).map(|_| ()).ok_or(RefusalReason::NotOurs)
    }

    fn check_free(&self, name: &IfName) -> Result<(), RefusalReason> {
        if self.have.foreign.contains_key(name) {
            return Err(RefusalReason::NameTaken { name: name.clone() });
        }
        Ok(())
    }

    /// Checks a kernel object that a step creates or updates.
    fn check_row(&self, row: &Row) -> Result<(), RefusalReason> {
        self.check_route(row)?;
        if let Row::Link(link) = row {
            self.check_mark(link)?;
            return link.master.iter().try_for_each(|master| self.check_link(master));
        }
        match row {
            Row::Xfrm(xfrm) => self.check_xfrm(xfrm),
            Row::Route(route @ Route { kind: RouteKind::Via { next_hops }, .. }) => {
                next_hops.iter().try_for_each(|hop| self.check_next_hop(route, hop))
            }
            Row::Route(Route { metric: metric::SERVICES, kind: RouteKind::Link { .. }, .. }) => Ok(()),
            Row::Address(Address { link, address, .. })
                if self.role == NetnsRole::Node && *link == IfName::LOOPBACK && is_host(*address) =>
            {
                Ok(())
            }
            Row::Sysctl(Sysctl { key: SysctlKey::DisableIpv6(link), value: 0 })
                if self.role == NetnsRole::Node && *link == IfName::LOOPBACK =>
            {
                Ok(())
            }
            _ => row.links().try_for_each(|link| self.check_link(link)),
        }
    }

    /// Allows only IPsec objects between two nodes, and only in the node's namespace. A policy for all addresses would
    /// disconnect the node, and Tartan does not manage IPsec inside pods.
    fn check_xfrm(&self, row: &XfrmRow) -> Result<(), RefusalReason> {
        let (source, destination) = row.ends();
        let is_node = |end: IpAddr| !end.is_unspecified() && !end.is_loopback() && !end.is_multicast();
        let is_narrow = match row {
            XfrmRow::State(XfrmState { spi, .. }) => *spi >= MIN_SPI,
            XfrmRow::Policy(XfrmPolicy { port, .. }) => *port != 0,
        };
        let is_between_nodes = is_node(source)
            && is_node(destination)
            && source != destination
            && source.is_ipv4() == destination.is_ipv4();
        if self.role == NetnsRole::Node && is_between_nodes && is_narrow {
            return Ok(());
        }
        Err(RefusalReason::WideXfrm { row: row.clone() })
    }

    /// Checks a next hop. It may be on a foreign link, because routes to a peer's pods can use the uplink. Only
    /// the main table carries node-to-node traffic.
    fn check_next_hop(&self, route: &Route, hop: &NextHop) -> Result<(), RefusalReason> {
        let is_by_foreign = self.role == NetnsRole::Node && self.have.foreign.contains_key(&hop.link);
        match hop.gateway {
            gateway if is_by_foreign && route.table.is_main() && route.dst.contains(gateway) => {
                Err(RefusalReason::OverNextHop { dst: route.dst, gateway })
            }
            _ if is_by_foreign => Ok(()),
            _ => self.check_link(&hop.link),
        }
    }

    fn check_link(&self, name: &IfName) -> Result<(), RefusalReason> {
        let ours = self.have.rows.link(name).is_some() && !self.gone.contains(name);
        if ours || self.made.contains(name) {
            return Ok(());
        }
        Err(RefusalReason::ForeignLink { link: name.clone() })
    }

    fn check_route(&self, row: &Row) -> Result<(), RefusalReason> {
        match row {
            // Another program's default route through one of Tartan's links is not the node's real default route.
            Row::Route(Route { kind: RouteKind::Foreign { .. }, .. }) => Ok(()),
            // Only the marked packets of single pods use the other tables.
            Row::Route(route) if !route.table.is_main() => Ok(()),
            Row::Route(route) if self.role == NetnsRole::Node && route.dst.length() == 0 => {
                Err(RefusalReason::DefaultRoute)
            }
            _ => Ok(()),
        }
    }

    fn check_mark(&self, link: &Link) -> Result<(), RefusalReason> {
        let name = link.name.clone();
        if self.role == NetnsRole::Pod {
            Ok(())
        } else if !is_tartan_name(name.as_str()) {
            Err(RefusalReason::Name { name })
        } else if !link.alias.starts_with("tartan") {
            Err(RefusalReason::Alias { name, alias: link.alias.to_string() })
        } else {
            Ok(())
        }
    }
}

fn is_host(address: InterfaceAddress) -> bool {
    address == InterfaceAddress::host(address.address())
}

/// Returns true if the name matches one of Tartan's patterns for interface names.
fn is_tartan_name(name: &str) -> bool {
    let number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let numbered =
        ["tartan.", "tart6.", "tartan"].iter().any(|prefix| name.strip_prefix(prefix).is_some_and(number));
    let pod = |hex: &str| hex.len() == 12 && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_fixed =
        [IfName::SLEEVE, IfName::SEGMENT, IfName::WIREGUARD].iter().any(|device| device.as_str() == name);
    numbered || is_fixed || name.strip_prefix("tt").is_some_and(pod)
}
