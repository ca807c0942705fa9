//! Generates random, valid desired kernel states: every object is on a desired link, and routes use links that are up.

use std::net::IpAddr;
use std::num::NonZeroU8;

use proptest::prelude::*;
use tartan_dataplane::antispoof::{MACS, NODES};
use tartan_dataplane::host_ports::Forwarding;
use tartan_dataplane::masquerade::NOT_MASQUERADED;
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::policy::{
    AddressBinding, AddressSet, AddressSetId, Direction, Epoch, FailsafeRule, HostBinding, Identity,
    IdentityId, LocalPodAddress, PeerLookup, PeerSet, PeerSetEntry as Remote, PeerSetId, PeerTier, PolicyRow,
    PolicyTable, PortClass, Stage, StageVerdict,
};
use tartan_dataplane::*;
use tartan_model::{Family, IfName, Mtu};

use crate::rows::{address, fdb, flood, ip, link, mac, neighbor, port_mac, qdisc, route, uplink, vxlan};

/// Random numbers that are generated in advance, so that proptest can shrink a failing case. Yields 0 when exhausted.
#[derive(Debug, Clone)]
pub(crate) struct Dice(std::vec::IntoIter<u8>);

impl Dice {
    /// Returns a random number below `sides`.
    pub(crate) fn roll(&mut self, sides: u8) -> u8 {
        self.0.next().unwrap_or(0) % sides
    }

    pub(crate) fn is(&mut self) -> bool {
        self.roll(2) == 1
    }

    pub(crate) fn pick<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        let sides = u8::try_from(of.len()).unwrap();
        (sides > 0).then(|| of[usize::from(self.roll(sides))].clone())
    }
}

pub(crate) fn dice() -> impl Strategy<Value = Dice> {
    prop::collection::vec(any::<u8>(), 0..360).prop_map(|rolls| Dice(rolls.into_iter()))
}

pub(crate) fn wants() -> impl Strategy<Value = Rows> {
    dice().prop_map(|mut dice| want(&mut dice))
}

fn want(dice: &mut Dice) -> Rows {
    let links = want_links(dice);
    let mut rows: Rows = want_sysctls(dice).into_iter().chain(links.iter().cloned().map(Row::Link)).collect();
    rows.extend(want_filter(dice));
    rows.extend(want_policy(dice).into_iter().map(Row::Policy));
    rows.extend(want_xfrm(dice).into_iter().map(Row::Xfrm));
    for link in &links {
        rows.extend(want_on(dice, link));
    }
    let sources: Vec<IpAddr> = rows.iter().filter_map(held).collect();
    let up: Vec<IfName> = links.iter().filter(|link| link.up).map(|link| link.name.clone()).collect();
    rows.extend(want_routes(dice, &up, &sources));
    rows
}

fn held(row: &Row) -> Option<IpAddr> {
    if let Row::Address(row) = row { Some(row.address.address()) } else { None }
}

fn want_sysctls(dice: &mut Dice) -> Vec<Row> {
    [SysctlKey::AcceptRa(uplink()), SysctlKey::Ipv4Forward, SysctlKey::Ipv6Forward]
        .map(|key| Row::Sysctl(Sysctl { key, value: dice.roll(3).into() }))
        .to_vec()
}

/// Returns a random nftables ruleset with set elements, or nothing.
fn want_filter(dice: &mut Dice) -> Vec<Row> {
    let mut rows = Vec::new();
    if dice.is() {
        let [masquerade, isolation, judged, host_ports] = [(); 4].map(|()| dice.is());
        let parts = Parts { masquerade, isolation, bridge_policy: judged, host_ports, ..Parts::default() };
        let refuses_plain = dice.is();
        rows.push(Row::Ruleset(Ruleset {
            intact: true,
            parts: Some(parts),
            refuses_plain,
            ..Ruleset::default()
        }));
        rows.extend(want_ranges(dice));
        // At most one host port, forwarded to a random pod.
        let to = dice.pick(&["10.1.0.2:80", "10.1.0.3:80", "[fd00::2]:80"]).filter(|_| dice.is());
        let port = |to: &str| Forwarding {
            protocol: Protocol::Tcp,
            address: None,
            port: 8080,
            to: to.parse().unwrap(),
        };
        rows.extend(to.map(|to| port(to).row()));
        let pod: IfName = "tt00000000000a".parse().unwrap();
        for table in [TableFamily::Bridge, TableFamily::Inet] {
            let elements = [
                MACS.element(table, (pod.clone(), mac(1))),
                NODES.element(table, (ip("192.0.2.2"),)),
                NODES.element(table, (ip("2001:db8::2"),)),
            ];
            rows.extend(elements.into_iter().filter(|_| dice.is()));
        }
    }
    rows
}

/// Returns a random policy table without dangling references, or nothing.
fn want_policy(dice: &mut Dice) -> Vec<PolicyRow> {
    if !dice.is() {
        return Vec::new();
    }
    let epoch = Epoch::of(dice.roll(3).into());
    let stages = [vec![], vec![Stage::Local], vec![Stage::Local, Stage::Forwarded]];
    let stages = dice.pick(&stages).unwrap();
    let of_table =
        PolicyTable { intact: true, epoch, stages: stages.iter().copied().collect(), guards_node: dice.is() };
    let mut rows = vec![PolicyRow::Table(of_table)];
    let sets: Vec<AddressSetId> = (0..3).filter(|_| dice.is()).map(AddressSetId).collect();
    rows.extend(sets.iter().map(|id| want_addresses(dice, *id)));
    let remotes: Vec<PeerSetId> = (0..4).filter(|_| dice.is()).map(PeerSetId).collect();
    for id in &remotes {
        rows.extend(want_remotes(dice, *id, &sets));
    }
    let identities: Vec<IdentityId> = (0..4).filter(|_| dice.is()).map(IdentityId).collect();
    let mut made = Vec::new();
    for id in identities {
        // The ID determines the rules' stage and direction. Their ports vary, as if another process had changed them.
        let Some(otherwise) = dice.pick(&remotes) else { break };
        let clients = PortClass::ALL;
        let class = |peers| PortClass { protocol: 6, first: 80, last: 90, clients, peers };
        let ports = dice.pick(&remotes).filter(|_| dice.is()).map(class).into_iter().collect();
        let (direction, about) = (direction_of(id.0), format!("policy {}", dice.roll(2)));
        let stage = stage_of(id.0);
        let is_remote = stage == Stage::Local && direction == Direction::Ingress && dice.is();
        rows.push(PolicyRow::Identity(Identity { id, direction, stage, ports, otherwise, about, is_remote }));
        made.push(id);
        let addresses = if stage == Stage::Local { &["10.0.1.5", "fd00::5"][..] } else { &[] };
        for address in some(dice, addresses) {
            let about = format!("pod {}", dice.roll(2));
            rows.push(PolicyRow::AddressBinding(AddressBinding { direction, address, identity: id, about }));
            rows.push(PolicyRow::Own(LocalPodAddress {
                address,
                is_isolated: dice.is(),
                filters_egress_to_node: dice.is(),
            }));
        }
    }
    rows.extend(stages.into_iter().flat_map(|stage| want_host(dice, stage, &made)));
    rows
}

/// Returns an address set with up to two ranges.
fn want_addresses(dice: &mut Dice, id: AddressSetId) -> PolicyRow {
    let range = |range: &str| (ip(&format!("10.{range}.0.0")), ip(&format!("10.{range}.0.255")));
    let ranges: Vec<_> = ["4", "5"].into_iter().filter(|_| dice.is()).map(range).collect();
    PolicyRow::AddressSet(AddressSet { id, ranges: ranges.into() })
}

/// Returns random host policies for the uplink and all other links, and at most one of two overlapping failsafe rules.
fn want_host(dice: &mut Dice, stage: Stage, identities: &[IdentityId]) -> Vec<PolicyRow> {
    let mut rows = Vec::new();
    let identities: Vec<IdentityId> =
        identities.iter().copied().filter(|id| stage_of(id.0) == stage).collect();
    for interface in [None, Some(uplink())] {
        let Some(otherwise) = dice.pick(&identities).filter(|_| dice.is()) else { continue };
        let (direction, about) = (direction_of(otherwise.0), format!("host endpoint {}", dice.roll(2)));
        let own = Vec::new();
        rows.push(PolicyRow::HostBinding(HostBinding { stage, direction, interface, own, otherwise, about }));
    }
    let peers = dice.pick(&["0.0.0.0/0", "10.0.0.0/8"]).filter(|_| stage == Stage::Local && dice.is());
    rows.extend(peers.map(|peers| {
        let (peers, port) = (peers.parse().unwrap(), Some(22));
        PolicyRow::Failsafe(FailsafeRule { direction: Direction::Ingress, peers, protocol: 6, port })
    }));
    rows
}

fn want_remotes(dice: &mut Dice, id: PeerSetId, sets: &[AddressSetId]) -> Vec<PolicyRow> {
    let range = (ip("10.3.0.0"), ip("10.3.0.255"), judgement(dice));
    let ranges = if dice.is() { vec![range] } else { Vec::new() };
    let otherwise = judgement(dice);
    let tier = |set| PeerTier {
        steps: vec![(PeerLookup::Addresses(set), Some(StageVerdict::Allow))],
        end: Some(otherwise),
    };
    let tiers: Vec<PeerTier> = dice.pick(sets).filter(|_| ranges.is_empty()).map(tier).into_iter().collect();
    let (direction, is_logged) = (direction_of(id.0), dice.is());
    let row = PeerSet { id, direction, by_packet: false, is_logged, ranges, otherwise, tiers };
    let mut rows = vec![PolicyRow::PeerSet(row)];
    for address in some(dice, &["10.0.1.6", "10.0.1.7", "fd00::6"]) {
        rows.push(PolicyRow::PeerSetEntry(Remote { set: id, address, verdict: judgement(dice) }));
    }
    rows
}

fn some(dice: &mut Dice, addresses: &[&str]) -> Vec<IpAddr> {
    addresses.iter().filter(|_| dice.is()).map(|address| ip(address)).collect()
}

fn stage_of(identity: u64) -> Stage {
    if identity < 2 { Stage::Local } else { Stage::Forwarded }
}

fn direction_of(id: u64) -> Direction {
    if id.is_multiple_of(2) { Direction::Ingress } else { Direction::Egress }
}

fn judgement(dice: &mut Dice) -> StageVerdict {
    if dice.is() { StageVerdict::Allow } else { StageVerdict::Deny }
}

/// Returns random IPsec states and policies.
fn want_xfrm(dice: &mut Dice) -> Vec<XfrmRow> {
    let mut rows = Vec::new();
    for (source, destination) in [("192.0.2.1", "192.0.2.2"), ("2001:db8::1", "2001:db8::2")] {
        let (source, destination) = (ip(source), ip(destination));
        let spis: Vec<u32> = (256..259).filter(|_| dice.is()).collect();
        for spi in spis {
            let key = Some(EspKey::new([dice.roll(2); 36]));
            rows.push(XfrmRow::State(XfrmState { source, destination, spi, key }));
        }
        if !rows.is_empty() && dice.is() {
            rows.push(XfrmRow::Policy(XfrmPolicy { source, destination, port: 8472 }));
        }
    }
    rows
}

/// Returns a random exemption from masquerading. Its range may overlap the one in another desired state.
fn want_ranges(dice: &mut Dice) -> Option<Row> {
    let range = |text: &str| text.parse::<tartan_model::Cidr>().unwrap();
    let to = dice.pick(&["10.0.0.0/8", "10.1.0.0/16", "10.1.2.0/24"].map(range))?;
    dice.is().then(|| NOT_MASQUERADED.element(TableFamily::Inet, (range("10.244.0.0/16"), to)))
}

fn want_links(dice: &mut Dice) -> Vec<Link> {
    // `tartan1` is randomly a bridge or a VXLAN device, so that a bridge with ports must sometimes be replaced.
    let second = if dice.is() { vxlan_kind(dice, 9, "192.0.2.1") } else { LinkKind::Bridge };
    let mut kinds = vec![("tartan0", LinkKind::Bridge), ("tartan1", second)];
    kinds.push(("tartan.1", vxlan_kind(dice, 1, "192.0.2.1")));
    kinds.push(("tart6.1", vxlan_kind(dice, 1, "2001:db8::1")));
    let pods = ["tt00000000000a", "tt00000000000b", "tt00000000000c", "tt00000000000d"];
    kinds.extend(pods.map(|pod| (pod, LinkKind::Veth)));
    kinds.retain(|_| dice.is());
    let bridge = |(name, kind): &(&str, LinkKind)| (*kind == LinkKind::Bridge).then(|| name.parse().unwrap());
    let bridges: Vec<IfName> = kinds.iter().filter_map(bridge).collect();
    kinds.into_iter().map(|(name, kind)| want_link(dice, name, kind, &bridges)).collect()
}

fn vxlan_kind(dice: &mut Dice, vni: u32, local: &str) -> LinkKind {
    vxlan(vni, local, if dice.roll(4) == 3 { 8479 } else { 8472 })
}

fn want_link(dice: &mut Dice, name: &str, kind: LinkKind, bridges: &[IfName]) -> Link {
    let master = dice.pick(bridges).filter(|_| kind != LinkKind::Bridge && dice.is());
    let mtu = Mtu::try_from(1400 + u32::from(dice.roll(2))).unwrap();
    let alias = format!("tartan test {}", dice.roll(2));
    let has_options = master.is_some() || kind == LinkKind::Bridge;
    Link {
        hairpin_nat: has_options && dice.is(),
        in_segment: has_options && dice.is(),
        mac: mac(dice.roll(2)),
        mtu,
        up: dice.roll(4) < 3,
        master,
        alias: alias.into(),
        ..link(name, kind)
    }
}

fn want_on(dice: &mut Dice, link: &Link) -> Vec<Row> {
    let on = link.name.as_str();
    let gateway = [None, None, Some(Scope::Link), Some(Scope::Global)];
    let own = [None, Some("10.0.1.1/24"), Some("10.0.1.1/32")];
    let own_ipv6 = [None, Some("fd00::1/64"), Some("fd00::1/128")];
    // Sysctls are never reverted, so every desired state sets the same ones.
    let settings = [SysctlKey::LinkForward(link.name.clone()), SysctlKey::DisableIpv6(link.name.clone())];
    let mut rows: Vec<Row> =
        settings.map(|key| Row::Sysctl(Sysctl { key, value: dice.roll(2).into() })).into();
    let rates = [None, None, Some(125_000), Some(250_000)];
    rows.extend(dice.pick(&rates).flatten().map(|rate| qdisc(on, rate)));
    rows.extend(dice.pick(&gateway).flatten().map(|scope| address(on, "169.254.1.1/32", scope)));
    rows.extend(dice.pick(&own).flatten().map(|text| address(on, text, Scope::Global)));
    rows.extend(dice.pick(&own_ipv6).flatten().map(|text| address(on, text, Scope::Global)));
    for text in ["10.0.1.5", "fd00::5"] {
        let last = dice.roll(3);
        rows.extend((last > 0).then(|| neighbor(on, text, last)));
    }
    if let LinkKind::Vxlan { local, .. } = &link.kind {
        let remotes =
            if local.is_ipv4() { ["192.0.2.2", "192.0.2.3"] } else { ["2001:db8::2", "2001:db8::3"] };
        rows.extend(dice.pick(&remotes).filter(|_| dice.is()).map(|dst| fdb(on, dst)));
        rows.extend(remotes.iter().filter(|_| dice.is()).map(|dst| flood(on, dst)));
    }
    // If two bridge ports claim the same MAC address, the last one wins.
    rows.extend(link.master.iter().filter(|_| dice.is()).map(|bridge| port_mac(bridge.as_str(), on)));
    rows
}

fn want_routes(dice: &mut Dice, up: &[IfName], sources: &[IpAddr]) -> Vec<Row> {
    let destinations =
        ["10.2.0.0/24", "10.2.1.0/24", "10.2.2.5/32", "fd02::/64", "fd02:1::/64", "fd02:2::5/128"];
    destinations.iter().filter_map(|dst| want_route(dice, dst, up, sources)).map(Row::Route).collect()
}

fn want_route(dice: &mut Dice, dst: &str, up: &[IfName], sources: &[IpAddr]) -> Option<Route> {
    // No generated route covers the IPv6 gateway: one on another link would make the kernel reject the next hop.
    let gateway = ip(if dst.contains(':') { "fd09::9" } else { "10.2.0.9" });
    let kind = match (dice.roll(5), dice.pick(up)) {
        (0, _) => return None,
        (1, Some(link)) => RouteKind::Link { link },
        (2, Some(link)) => RouteKind::via(gateway, link),
        (3, Some(link)) => several(dice, gateway, link, up),
        _ => RouteKind::Blackhole,
    };
    let family = Family::of(gateway);
    let ours: Vec<IpAddr> = sources.iter().copied().filter(|source| Family::of(*source) == family).collect();
    let source = dice.pick(&ours).filter(|_| dice.is());
    let metric = if dice.roll(4) == 3 { 8400 } else { Route::default_metric(family) };
    Some(Route { metric, ..route(dst, kind, source) })
}

/// Returns a route target with one to three next hops, usually on different links.
fn several(dice: &mut Dice, gateway: IpAddr, link: IfName, up: &[IfName]) -> RouteKind {
    let more: Vec<IfName> = (0..2).filter_map(|_| dice.pick(up)).collect();
    let weight = NonZeroU8::new(1 + dice.roll(2)).unwrap();
    let hops = more.into_iter().map(|link| NextHop { weight, ..NextHop::new(gateway, link) });
    let next_hops = NextHops::new(hops.chain([NextHop::new(gateway, link)])).unwrap();
    RouteKind::Via { next_hops }
}

#[test]
fn elements_keep_the_json_form_of_support_bundles() {
    use serde_json::json;
    use tartan_dataplane::nftables::TableFamily::Inet;

    let address: IpAddr = "232.0.0.1".parse().unwrap();
    let link: IfName = "tt0".parse().unwrap();
    let protocol = Protocol::Udp;
    let forwarding = Forwarding { protocol, address: None, port: 53, to: "10.0.0.2:54".parse().unwrap() };
    let receivers = &strays::RECEIVERS[Family::Ipv6];
    for (row, expected) in [
        (NODES.element(Inet, (address,)), json!({"node": "232.0.0.1"})),
        (antispoof::CONTROL_PORTS.element(Inet, (protocol, 6783_u16)), json!({"control": [protocol, 6783]})),
        (receivers.element(Inet, (link, address)), json!({"receiver": ["tt0", Family::Ipv6, "232.0.0.1"]})),
        (
            forwarding.row(),
            json!({"hostport": {"protocol": protocol, "address": null, "port": 53, "to": "10.0.0.2:54"}}),
        ),
    ] {
        assert_eq!(serde_json::to_value(row).unwrap(), json!({"table": "inet", "value": expected}));
    }
}
