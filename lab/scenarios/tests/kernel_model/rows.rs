//! Generates random rows (kernel objects). They use few names and addresses, so that they often conflict with or depend on each
//! other.

use std::net::IpAddr;
use std::num::NonZeroU8;

use tartan_dataplane::antispoof::{MACS, NODES, SOURCES, TUNNEL_PORTS};
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::*;
use tartan_model::{Cidr, Family, IfName, Mac, Mtu};

/// Name of a bridge that Tartan does not own.
pub(crate) const FOREIGN_BRIDGE: &str = "tartan7";

/// A source of random choices. It reads bytes generated in advance, so that proptest can shrink a failing case. When the bytes
/// run out, every roll returns 0.
#[derive(Debug, Clone)]
pub(crate) struct Dice<'a>(&'a [u8]);

impl<'a> Dice<'a> {
    pub(crate) fn new(thrown: &'a [u8]) -> Self {
        Dice(thrown)
    }

    /// Returns a number in `0..sides`.
    pub(crate) fn roll(&mut self, sides: u8) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        first % sides
    }

    pub(crate) fn pick<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        let sides = u8::try_from(of.len()).unwrap();
        (sides > 0).then(|| of[usize::from(self.roll(sides))].clone())
    }

    fn word<'w>(&mut self, of: &[&'w str]) -> &'w str {
        self.pick(of).unwrap()
    }
}

pub(crate) fn name(text: &str) -> IfName {
    text.parse().unwrap()
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn mac(last: u8) -> Mac {
    Mac::from_bytes([2, 0, 0, 0, 0, last])
}

/// Generates a row of any kind. Rows that need a link use one of `links`. Veth peers go into the namespace `pods`.
pub(crate) fn row(dice: &mut Dice<'_>, links: &[IfName], pods: NetnsToken) -> Row {
    match dice.roll(5) {
        0 => Row::Link(link(dice, pods)),
        1 => filter(dice),
        _ => standing(dice, links),
    }
}

/// Generates the nftables ruleset, or an element of one of its sets.
pub(crate) fn filter(dice: &mut Dice<'_>) -> Row {
    let pod = name("tt00000000000a");
    let table = dice.pick(&TableFamily::ALL).unwrap();
    match dice.roll(6) {
        0 => {
            let parts = Some(Parts::default());
            Row::Ruleset(Ruleset {
                intact: true,
                parts,
                refuses_plain: dice.roll(2) == 1,
                ..Ruleset::default()
            })
        }
        1 => SOURCES.element(table, (pod, mac(1 + dice.roll(2)), ip(dice.word(&["10.0.1.5", "10.0.1.6"])))),
        // `SOURCES` is the only set in the ARP table.
        _ if table == TableFamily::Arp => SOURCES.element(table, (pod, mac(3), ip("10.0.1.7"))),
        2 => MACS.element(table, (pod, mac(1 + dice.roll(2)))),
        3 => SOURCES.element(table, (pod, mac(1), ip(dice.word(&["fd00::5", "fe80::5"])))),
        4 => TUNNEL_PORTS.element(table, (Protocol::Udp, 8472 + u16::from(dice.roll(2)))),
        _ => NODES.element(table, (ip(dice.word(&["192.0.2.2", "2001:db8::2"])),)),
    }
}

/// Generates a routing rule, or a row that depends on one of `links`, or on a random link if `links` is empty.
pub(crate) fn standing(dice: &mut Dice<'_>, links: &[IfName]) -> Row {
    let table = dice.roll(14);
    let on = dice.pick(links).unwrap_or_else(|| any_name(dice));
    match table {
        0..2 => Row::Address(address(dice, on)),
        2 => Row::Fdb(fdb(dice, on)),
        3 => Row::Neighbor(neighbor(dice, on)),
        4 => Row::Sysctl(sysctl(dice, on)),
        5 => Row::Qdisc(qdisc(dice, on)),
        6 => {
            let Fdb { link, dst, .. } = fdb(dice, on);
            Row::Flood(Flood { link, dst })
        }
        7 => Row::PortMac(port_mac(dice)),
        8 => Row::RoutingRule(routing_rule(dice)),
        _ => Row::Route(route(dice, on)),
    }
}

/// Generates a global or per-link sysctl. It never disables IPv6, because the side effects of that are not modeled.
fn sysctl(dice: &mut Dice<'_>, on: IfName) -> Sysctl {
    match dice.roll(4) {
        0 => Sysctl { key: SysctlKey::Ipv4Forward, value: dice.roll(2).into() },
        1 => Sysctl { key: SysctlKey::DisableIpv6(on), value: 0 },
        _ => Sysctl { key: SysctlKey::LinkForward(on), value: dice.roll(2).into() },
    }
}

/// Generates a rate limit. The kernel encodes rates that fit in 32 bits differently from larger ones, so both occur.
fn qdisc(dice: &mut Dice<'_>, on: IfName) -> Qdisc {
    let rate = if dice.roll(2) == 0 { 125_000 } else { 5 << 30 };
    Qdisc { link: on, rate, burst: 1_562_500, limit: 131_072 }
}

/// Returns the keys of the sysctls in `rows`.
pub(crate) fn settings(rows: &Rows) -> Vec<SysctlKey> {
    let key = |row: &Row| if let Row::Sysctl(row) = row { Some(row.key.clone()) } else { None };
    rows.iter().filter_map(key).collect()
}

/// Returns the link's name if the row is a link.
pub(crate) fn link_name(row: &Row) -> Option<IfName> {
    if let Row::Link(link) = row { Some(link.name.clone()) } else { None }
}

/// Picks a random link name. The link may not exist.
pub(crate) fn any_name(dice: &mut Dice<'_>) -> IfName {
    name(dice.word(&[
        "tartan0",
        "tartan1",
        "tartan.1",
        "tart6.1",
        "tartan.2",
        "tt00000000000a",
        "tt00000000000b",
    ]))
}

pub(crate) fn link(dice: &mut Dice<'_>, pods: NetnsToken) -> Link {
    let name = any_name(dice);
    let kind = kind(dice, name.as_str());
    let other_end =
        Peer { netns: pods, name: self::name(name.as_str().trim_start_matches("tt0000")), mac: mac(99) };
    let master = master(dice, &kind);
    Link {
        hairpin_nat: (master.is_some() || kind == LinkKind::Bridge) && dice.roll(4) > 0,
        in_segment: (master.is_some() || kind == LinkKind::Bridge) && dice.roll(4) == 3,
        gso_max_size: None,
        master,
        mac: mac(1 + dice.roll(2)),
        mtu: Mtu::try_from([1450, 1449, 1279][usize::from(dice.roll(5) / 2)]).unwrap(),
        up: dice.roll(4) < 3,
        alias: format!("tartan test {}", dice.roll(2)).into(),
        peer: (kind == LinkKind::Veth && dice.roll(8) < 7).then(|| Box::new(other_end)),
        name,
        kind,
    }
}

/// Picks the kind of a link. Sometimes two VXLAN links get the same VNI and port, and `tartan1` is not always a bridge.
fn kind(dice: &mut Dice<'_>, name: &str) -> LinkKind {
    let port = if dice.roll(4) == 3 { 8479 } else { 8472 };
    let vxlan = |vni: u32, local| LinkKind::Vxlan { vni: vni.try_into().unwrap(), local: ip(local), port };
    match name {
        "tartan1" if dice.roll(3) == 2 => vxlan(9, "192.0.2.1"),
        "tartan.1" => vxlan(1, "192.0.2.1"),
        "tartan.2" => vxlan(1 + u32::from(dice.roll(2)), "192.0.2.1"),
        "tart6.1" => vxlan(1, "2001:db8::1"),
        _ if name.starts_with("tt") => LinkKind::Veth,
        _ => LinkKind::Bridge,
    }
}

fn master(dice: &mut Dice<'_>, kind: &LinkKind) -> Option<IfName> {
    match (dice.roll(16), kind) {
        (0..2, LinkKind::Bridge) | (0, _) => Some(any_name(dice)),
        // The model does not know that the foreign master is a bridge, so only veths are attached to it, never bridges.
        (1, LinkKind::Veth) => Some(name(FOREIGN_BRIDGE)),
        (2..8, LinkKind::Veth | LinkKind::Vxlan { .. }) => Some(name("tartan0")),
        _ => None,
    }
}

/// Generates an address. A link never gets two IPv4 addresses in one subnet, because the model does not track which is primary.
pub(crate) fn address(dice: &mut Dice<'_>, on: IfName) -> Address {
    let v4 = ["10.0.1.1/24", "10.0.1.1/24", "10.0.1.1/32", "10.0.2.1/24", "169.254.1.1/32"];
    let v6 = ["fd00::1/64", "fd00::1/64", "fd00::1/128", "fd00:2::1/64", "fe80::1/64"];
    let text = if dice.roll(2) == 0 { dice.word(&v4) } else { dice.word(&v6) };
    let narrow = text.starts_with("fe80") || !text.contains(':') && dice.roll(4) == 3;
    let scope = if narrow { Scope::Link } else { Scope::Global };
    Address { link: on, address: text.parse().unwrap(), scope }
}

pub(crate) fn fdb(dice: &mut Dice<'_>, on: IfName) -> Fdb {
    let v6 = if on.as_str().starts_with("tart6") { dice.roll(5) < 4 } else { dice.roll(5) == 4 };
    let dst = dice.word(if v6 { &["2001:db8::2", "2001:db8::3"] } else { &["192.0.2.2", "192.0.2.3"] });
    Fdb { link: on, mac: mac(7 + dice.roll(2)), dst: ip(dst) }
}

/// Generates a bridge forwarding entry. The port is always a tunnel, because the kernel driver reads these entries only for
/// tunnels. No link has the MAC address, or the bridge would treat it as local.
fn port_mac(dice: &mut Dice<'_>) -> PortMac {
    let [bridge, port] = [["tartan0", "tartan1"], ["tartan.1", "tartan.2"]].map(|of| name(dice.word(&of)));
    PortMac { bridge, mac: mac(11 + dice.roll(2)), port }
}

pub(crate) fn neighbor(dice: &mut Dice<'_>, on: IfName) -> Neighbor {
    let address = ip(dice.word(&["10.0.1.5", "fd00::5", "10.2.0.9"]));
    Neighbor { link: on, address, mac: mac(5 + dice.roll(2)) }
}

/// Generates two next hops, on the same link or on different links. The second link may not exist.
fn next_hops(dice: &mut Dice<'_>, gateways: &[&str], on: IfName) -> NextHops {
    let other = if dice.roll(3) == 0 { on.clone() } else { any_name(dice) };
    let weight = NonZeroU8::MIN.saturating_add(dice.roll(2));
    let heavy = NextHop { weight, ..NextHop::new(ip(dice.word(gateways)), other) };
    NextHops::new([NextHop::new(ip(dice.word(gateways)), on), heavy]).unwrap()
}

/// Generates a route. Only some of the possible gateways and sources are addresses that links can have.
pub(crate) fn route(dice: &mut Dice<'_>, on: IfName) -> Route {
    let v6 = dice.roll(2) == 1;
    let destinations = if v6 {
        ["fd02::/64", "fd02::5/128", "fd00::/64", "fd02:1::/64"]
    } else {
        ["10.2.0.0/24", "10.2.1.5/32", "10.0.1.0/24", "10.2.2.0/24"]
    };
    let gateways = if v6 {
        ["fd02::9", "fd00::1", "fe80::9", "fe80::1"]
    } else {
        ["10.2.0.9", "10.0.1.1", "10.2.0.8", "169.254.1.1"]
    };
    let sources =
        if v6 { ["fd00::1", "fd00:2::1", "fe80::1"] } else { ["10.0.1.1", "10.0.2.1", "169.254.1.1"] };
    let dst: Cidr = dice.word(&destinations).parse().unwrap();
    let kind = match dice.roll(6) {
        0..2 => RouteKind::Link { link: on },
        2 => RouteKind::via(ip(dice.word(&gateways)), on),
        3..5 => RouteKind::Via { next_hops: next_hops(dice, &gateways, on) },
        _ => RouteKind::Blackhole,
    };
    // Avoid link-local sources: the kernel removes such a source from each next hop separately, which is not modeled.
    let sources = if matches!(kind, RouteKind::Via { .. }) { &sources[..2] } else { &sources };
    let source = (dice.roll(5) < 2).then(|| ip(dice.word(sources)));
    let metric = if dice.roll(4) == 3 { 8400 } else { Route::default_metric(dst.family()) };
    let mtu = (kind != RouteKind::Blackhole && dice.roll(4) == 3).then(|| Mtu::try_from(1300).unwrap());
    let route = Route { metric, source, mtu, ..Route::new(dst, kind) };
    match dice.roll(6) {
        4 => Route { table: other_table(dice), ..route },
        5 => Route { dst: Cidr::everything(dst.family()), table: other_table(dice), ..route },
        _ => route,
    }
}

/// Picks a routing table other than the main one.
fn other_table(dice: &mut Dice<'_>) -> RouteTable {
    RouteTable::new(8400 + u32::from(dice.roll(2))).unwrap()
}

fn routing_rule(dice: &mut Dice<'_>) -> RoutingRule {
    let source = ip(dice.word(&["10.0.1.5", "10.0.1.6", "fd00::5"]));
    match dice.roll(4) {
        0 => RoutingRule::End(Family::of(source), RulePriority::USUAL),
        1 => RoutingRule::SkipUnmarked(Family::of(source), RulePriority::USUAL),
        _ => RoutingRule::Lookup { source, table: other_table(dice), first: RulePriority::USUAL },
    }
}
