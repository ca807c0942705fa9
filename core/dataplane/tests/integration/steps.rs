//! Tests the effect of single steps on the simulated kernel, and the ownership check's reasons for refusing steps. The
//! expected kernel behavior was observed on Linux 6.18 with iproute2.

use std::num::NonZeroU8;

use tartan_dataplane::*;
use tartan_model::Mtu;

use crate::rows::{address, empty_host, fdb, ip, link, mac, name, neighbor, qdisc, route, uplink, vxlan};

const OWN: &str = "10.0.1.1/24";
const OWN_IPV6: &str = "fd00::1/64";

fn create(row: Row) -> Step {
    Step::Create { row }
}

fn change(host: &KernelState, to: Row) -> Step {
    Step::Change { from: host.rows.get(&to.key()).cloned().unwrap_or_else(|| to.clone()), to }
}

fn remove(row: Row) -> Step {
    Step::Remove { row }
}

fn bridge() -> Row {
    Row::Link(link("tartan0", LinkKind::Bridge))
}

fn other() -> Row {
    Row::Link(link("tartan1", LinkKind::Bridge))
}

fn over(text: &str) -> RouteKind {
    RouteKind::Link { link: name(text) }
}

fn global(link: &str, text: &str) -> Row {
    address(link, text, Scope::Global)
}

/// Returns routes over `tartan1` whose preferred source addresses are on `tartan0`.
fn sourced() -> [Row; 2] {
    [("10.3.0.0/24", "10.0.1.1"), ("fd03::/64", "fd00::1")]
        .map(|(dst, source)| Row::Route(route(dst, over("tartan1"), Some(ip(source)))))
}

/// Returns a host with two bridges. The first has addresses, neighbors and routes. The second has routes that use the
/// first bridge's addresses as their source.
fn busy() -> KernelState {
    let mut rows = vec![bridge(), other(), global("tartan0", OWN), global("tartan0", OWN_IPV6)];
    rows.extend([neighbor("tartan0", "10.0.1.5", 5), neighbor("tartan0", "fd00::5", 5)]);
    rows.extend(["10.2.0.0/24", "fd02::/64"].map(|dst| Row::Route(route(dst, over("tartan0"), None))));
    rows.extend(sourced());
    host_with(rows)
}

fn host_with(rows: impl IntoIterator<Item = Row>) -> KernelState {
    let mut host = empty_host();
    for row in rows {
        host.apply_step(&create(row)).unwrap();
    }
    host
}

fn texts(host: &KernelState) -> Vec<String> {
    host.rows.iter().filter(|row| !matches!(row, Row::Link(_))).map(Row::to_string).collect()
}

/// Applies a step to the host from `busy()`. Returns the removed and the added kernel objects as text, ignoring links.
fn lost(step: impl Fn(&KernelState) -> Step) -> (Vec<String>, Vec<String>) {
    let mut host = busy();
    let before = texts(&host);
    host.apply_step(&step(&host)).unwrap();
    let after = texts(&host);
    let missing = before.iter().filter(|row| !after.contains(row)).cloned().collect();
    (missing, after.into_iter().filter(|row| !before.contains(row)).collect())
}

#[test]
fn link_down_keeps_ipv4_addresses_and_routes_from_them() {
    let down = Row::Link(Link { up: false, ..link("tartan0", LinkKind::Bridge) });
    let (missing, _) = lost(|host| change(host, down.clone()));
    let expected = [
        "address fd00::1/64 dev tartan0",
        "neighbor 10.0.1.5 lladdr 02:00:00:00:00:05 dev tartan0",
        "neighbor fd00::5 lladdr 02:00:00:00:00:05 dev tartan0",
        "route 10.2.0.0/24 dev tartan0",
        "route fd02::/64 dev tartan0",
    ];
    assert_eq!(missing, expected);
}

#[test]
fn new_mac_address_flushes_neighbours() {
    let to = Row::Link(Link { mac: mac(2), ..link("tartan0", LinkKind::Bridge) });
    let (missing, _) = lost(|host| change(host, to.clone()));
    let flushed = ["10.0.1.5", "fd00::5"].map(|text| neighbor("tartan0", text, 5).to_string());
    assert_eq!(missing, flushed);
}

#[test]
fn mtu_below_1280_disables_ipv6() {
    let mtu = Mtu::try_from(1279).unwrap();
    let to = Row::Link(Link { mtu, ..link("tartan0", LinkKind::Bridge) });
    let (missing, _) = lost(|host| change(host, to.clone()));
    assert!(missing.len() == 3 && missing.iter().all(|row| row.contains("fd0")), "{missing:?}");
    let mut host = host_with([to]);
    assert_eq!(host.apply_step(&create(global("tartan0", OWN_IPV6))), Err(StepError::NoLink));
}

#[test]
fn removing_last_ipv4_address_removes_ipv4_routes_and_neighbors() {
    let (missing, _) = lost(|_| remove(global("tartan0", OWN)));
    let expected = [
        "address 10.0.1.1/24 dev tartan0",
        "neighbor 10.0.1.5 lladdr 02:00:00:00:00:05 dev tartan0",
        "route 10.2.0.0/24 dev tartan0",
        "route 10.3.0.0/24 dev tartan1 src 10.0.1.1",
    ];
    assert_eq!(missing, expected);
}

#[test]
fn removing_ipv6_address_only_clears_route_sources() {
    let (missing, new) = lost(|_| remove(global("tartan0", OWN_IPV6)));
    assert_eq!(missing, ["address fd00::1/64 dev tartan0", "route fd03::/64 dev tartan1 src fd00::1"]);
    assert_eq!(new, ["route fd03::/64 dev tartan1"]);
}

#[test]
fn source_held_by_another_link_is_not_lost() {
    let mut host = busy();
    for text in ["10.0.1.1/32", "fd00::1/128"] {
        host.apply_step(&create(global("tartan1", text))).unwrap();
    }
    host.apply_step(&remove(bridge())).unwrap();
    assert!(sourced().iter().all(|route| host.rows.get(&route.key()) == Some(route)));
}

#[test]
fn removing_link_removes_its_rows_and_routes_from_its_ipv4_addresses() {
    let mut host = busy();
    host.apply_step(&remove(bridge())).unwrap();
    assert_eq!(texts(&host), ["route fd03::/64 dev tartan1 src fd00::1"]);
}

#[test]
fn bridge_releases_its_ports() {
    let port = Link { master: Some(name("tartan0")), ..link("tt00000000000a", LinkKind::Veth) };
    let mut host = host_with([bridge(), Row::Link(port.clone())]);
    assert_eq!(host.rows.link(&port.name).unwrap().master, port.master);
    host.apply_step(&remove(bridge())).unwrap();
    assert_eq!(host.rows.link(&port.name).unwrap().master, None);
}

#[test]
fn links_must_be_unique_and_masters_must_be_bridges() {
    let vx = |text, local, port| Row::Link(link(text, vxlan(1, local, port)));
    let mut host = host_with([bridge(), vx("tartan.1", "192.0.2.1", 8472)]);
    assert_eq!(host.apply_step(&create(bridge())), Err(StepError::Exists));
    assert_eq!(host.apply_step(&create(Row::Link(link("eth0", LinkKind::Bridge)))), Err(StepError::Exists));
    assert_eq!(host.apply_step(&create(vx("tartan.1", "192.0.2.1", 8472))), Err(StepError::Exists));
    assert_eq!(host.apply_step(&create(vx("tartan.2", "192.0.2.9", 8472))), Err(StepError::SameTunnel));
    assert_eq!(host.apply_step(&create(vx("tartan.2", "192.0.2.9", 8479))), Ok(()));
    assert_eq!(host.apply_step(&create(vx("tart6.1", "2001:db8::1", 8472))), Ok(()));
    let port = |master: &str| Link { master: Some(name(master)), ..link("tt00000000000a", LinkKind::Veth) };
    assert_eq!(host.apply_step(&create(Row::Link(port("tartan9")))), Err(StepError::NoLink));
    assert_eq!(host.apply_step(&create(Row::Link(port("tartan.1")))), Err(StepError::NoLink));
    assert_eq!(
        host.apply_step(&create(Row::Link(Link { peer: None, ..port("tartan0") }))),
        Err(StepError::NoNamespace)
    );
    assert_eq!(host.apply_step(&change(&host, Row::Link(port("tartan0")))), Err(StepError::Gone));
    let nested = Link { master: Some(name("tartan0")), ..link("tartan1", LinkKind::Bridge) };
    let refused = host.apply_step(&create(Row::Link(nested)));
    assert!(matches!(refused, Err(StepError::Kernel { errno: 40, .. })), "{refused:?}");
}

#[test]
fn rate_limit_survives_link_down_but_not_link_removal() {
    let mut host = host_with([bridge(), qdisc("tartan0", 125_000)]);
    host.apply_step(&change(&host, Row::Link(Link { up: false, ..link("tartan0", LinkKind::Bridge) })))
        .unwrap();
    assert_eq!(texts(&host), ["qdisc tbf rate 125000bps burst 100ms limit 131072b dev tartan0"]);
    host.apply_step(&change(&host, qdisc("tartan0", 250_000))).unwrap();
    assert_eq!(texts(&host), ["qdisc tbf rate 250000bps burst 100ms limit 131072b dev tartan0"]);
    host.apply_step(&remove(bridge())).unwrap();
    assert_eq!(host, empty_host());
}

#[test]
fn creating_a_row_requires_its_link() {
    let mut host = empty_host();
    let rows = [global("tartan0", OWN), neighbor("tartan0", "10.0.1.5", 5), fdb("tartan0", "192.0.2.2")];
    let others = [qdisc("tartan0", 125_000), Row::Route(route("10.2.0.0/24", over("tartan0"), None))];
    for row in rows.into_iter().chain(others) {
        assert_eq!(host.apply_step(&create(row.clone())), Err(StepError::NoLink));
        assert_eq!(host.apply_step(&remove(row)), Ok(()));
    }
}

#[test]
fn link_that_is_down_accepts_all_rows_except_routes() {
    let down = Link { up: false, ..link("tartan.1", vxlan(1, "192.0.2.1", 8472)) };
    let on = ["10.0.1.5", "fd00::5"].map(|text| neighbor("tartan.1", text, 5));
    let rows = [
        Row::Link(down),
        global("tartan.1", OWN),
        global("tartan.1", OWN_IPV6),
        fdb("tartan.1", "192.0.2.2"),
    ];
    let mut host = host_with(rows.into_iter().chain(on));
    for dst in ["10.2.0.0/24", "fd02::/64"] {
        let route = route(dst, over("tartan.1"), None);
        assert_eq!(host.apply_step(&create(Row::Route(route))), Err(StepError::NotReady));
    }
}

#[test]
fn routes_require_a_local_source_and_a_non_local_gateway() {
    let mut host = busy();
    let from = |dst, kind, source| create(Row::Route(route(dst, kind, Some(ip(source)))));
    assert_eq!(host.apply_step(&from("10.4.0.0/24", over("tartan1"), "10.0.1.9")), Err(StepError::NotReady));
    assert_eq!(host.apply_step(&from("fd04::/64", over("tartan1"), "fd00::9")), Err(StepError::NotReady));
    assert_eq!(host.apply_step(&from("10.4.0.0/24", RouteKind::Blackhole, "10.0.1.9")), Ok(()));
    assert_eq!(
        host.apply_step(&from("fd04::/64", RouteKind::Blackhole, "fd00::9")),
        Err(StepError::NotReady)
    );
    host.apply_step(&create(address("tartan0", "fe80::1/64", Scope::Link))).unwrap();
    let via =
        |dst, gateway| create(Row::Route(route(dst, RouteKind::via(ip(gateway), name("tartan1")), None)));
    assert_eq!(host.apply_step(&via("10.5.0.0/24", "10.0.1.1")), Err(StepError::NotReady));
    assert_eq!(host.apply_step(&via("fd05::/64", "fd00::1")), Err(StepError::NotReady));
    assert_eq!(host.apply_step(&via("fd05::/64", "fe80::1")), Ok(()));
    // Both gateways are reached through the other link: one by Tartan's route, one by the kernel's connected route.
    assert_eq!(host.apply_step(&via("fd06::/64", "fd02::9")), Err(StepError::NotReady));
    assert_eq!(host.apply_step(&via("fd06::/64", "fd00::9")), Err(StepError::NotReady));
    assert_eq!(host.apply_step(&from("fd06::/64", over("tartan1"), "fe80::1")), Err(StepError::NotReady));
    assert_eq!(host.apply_step(&via("fd06::/64", "fd03::9")), Ok(()));
}

#[test]
fn existing_route_can_be_replaced_but_not_created_again() {
    let mut host = busy();
    for (dst, connected) in [("10.2.0.0/24", "10.0.1.0/24"), ("fd02::/64", "fd00::/64")] {
        let blackhole = |dst| Row::Route(route(dst, RouteKind::Blackhole, None));
        assert_eq!(host.apply_step(&create(blackhole(dst))), Err(StepError::Exists));
        assert_eq!(host.apply_step(&change(&host, blackhole(dst))), Ok(()));
        assert_eq!(host.rows.get(&blackhole(dst).key()), Some(&blackhole(dst)));
        // The kernel's connected route conflicts with Tartan's route only in IPv4, where both have the same metric.
        let free = if connected.contains(':') { Ok(()) } else { Err(StepError::Exists) };
        assert_eq!(host.apply_step(&create(blackhole(connected))), free);
    }
    assert_eq!(
        host.apply_step(&change(&host, Row::Route(route("10.9.0.0/24", over("tartan0"), None)))),
        Ok(())
    );
}

#[test]
fn failed_change_can_remove_an_ipv6_route() {
    let down = Link { up: false, ..link("tartan8", LinkKind::Bridge) };
    let cases = [("tartan9", StepError::NoLink, true), ("tartan8", StepError::NotReady, false)];
    for (on, error, stays_ipv6) in cases {
        for (dst, stays) in [("10.2.0.0/24", true), ("fd02::/64", stays_ipv6)] {
            let mut host = busy();
            host.apply_step(&create(Row::Link(down.clone()))).unwrap();
            let to = Row::Route(route(dst, over(on), None));
            assert_eq!(host.apply_step(&change(&host, to.clone())), Err(error.clone()));
            assert_eq!(host.rows.get(&to.key()).is_some(), stays);
        }
    }
}

#[test]
fn addresses_keep_scope_and_ipv6_length() {
    let mut host = busy();
    host.apply_step(&create(address("tartan0", OWN, Scope::Link))).unwrap();
    host.apply_step(&create(global("tartan0", "fd00::1/128"))).unwrap();
    assert_eq!(host, busy());
    host.apply_step(&create(global("tartan0", "10.0.1.1/32"))).unwrap();
    assert_eq!(host.rows.len(), busy().rows.len() + 1);
}

#[test]
fn forwarding_entries_have_the_family_of_their_device() {
    let mut host = host_with([bridge(), Row::Link(link("tartan.1", vxlan(1, "192.0.2.1", 8472)))]);
    let refused = host.apply_step(&create(fdb("tartan.1", "2001:db8::2")));
    assert!(matches!(refused, Err(StepError::Kernel { errno: 97, .. })), "{refused:?}");
    assert_eq!(host.apply_step(&create(fdb("tartan0", "192.0.2.2"))), Ok(()));
    assert_eq!(texts(&host), [""; 0]);
}

#[test]
fn link_sysctl_requires_the_link() {
    let set = |link: &str| create(Row::Sysctl(Sysctl { key: SysctlKey::AcceptRa(name(link)), value: 2 }));
    assert_eq!(empty_host().apply_step(&set("eth9")), Err(StepError::NoLink));
    assert_eq!(empty_host().apply_step(&set("eth0")), Ok(()));
}

#[test]
fn plan_creates_in_dependency_order_and_removes_in_reverse() {
    let port = Link { master: Some(name("tartan0")), ..link("tt00000000000a", LinkKind::Veth) };
    let on = global("tartan0", "10.0.1.2/24");
    let routes = ["10.2.0.0/24", "10.6.0.0/24"].map(|dst| Row::Route(route(dst, over("tartan0"), None)));
    let want = Rows::from_iter(routes.into_iter().chain([Row::Link(port), on, bridge()]));
    let plan: Vec<String> = diff(&want, &busy()).iter().map(Step::to_string).collect();
    let expected = [
        "+ link tt00000000000a veth mac 02:00:00:00:00:01 mtu 1450 master tartan0 up",
        "+ address 10.0.1.2/24 dev tartan0",
        "+ route 10.6.0.0/24 dev tartan0",
        "- route fd02::/64 dev tartan0",
        "- neighbor fd00::5 lladdr 02:00:00:00:00:05 dev tartan0",
        "- neighbor 10.0.1.5 lladdr 02:00:00:00:00:05 dev tartan0",
        "- address fd00::1/64 dev tartan0",
        "- address 10.0.1.1/24 dev tartan0",
        "- link tartan1 bridge mac 02:00:00:00:00:01 mtu 1450 up",
    ];
    assert_eq!(plan, expected);
}

#[test]
fn conflicting_vxlan_device_is_removed_first() {
    let device = |name| Row::Link(link(name, vxlan(1, "192.0.2.1", 8472)));
    let route = |on| Row::Route(route("10.2.0.0/24", over(on), None));
    let host = host_with([device("zz0"), route("zz0")]);
    let want = Rows::from_iter([device("tartan.1"), route("tartan.1")]);
    let expected = [remove(device("zz0")), create(device("tartan.1")), create(route("tartan.1"))];
    assert_eq!(diff(&want, &host), expected);
}

#[test]
fn replaced_link_comes_back_with_everything_on_it() {
    let vx = |port| Row::Link(link("tartan.1", vxlan(1, "192.0.2.1", port)));
    let rows = || [fdb("tartan.1", "192.0.2.2"), Row::Route(route("10.2.0.0/24", over("tartan.1"), None))];
    let host = host_with([vx(8472), neighbor("tartan.1", "10.2.0.0", 7)].into_iter().chain(rows()));
    let want = Rows::from_iter(rows().into_iter().chain([vx(8479)]));
    let plan = diff_keys(&want, &host, &[vx(8479).key()].into());
    let [fdb, route] = rows();
    assert_eq!(plan, [remove(vx(8472)), create(vx(8479)), create(fdb), create(route)]);
}

#[test]
fn veth_without_its_other_end_is_left_out() {
    let end = Link { peer: None, ..link("tt00000000000a", LinkKind::Veth) };
    let want = Rows::from_iter([Row::Link(end), global("tt00000000000a", OWN)]);
    assert_eq!(diff(&want, &empty_host()), []);
}

/// Returns why the ownership check refuses the last step, or an empty string if it allows that step.
fn refusal(host: &KernelState, steps: &[Step]) -> String {
    let (_, refused) = guard(steps.to_vec(), host, &NetnsRole::Node);
    let last = refused.last().filter(|refusal| Some(&refusal.step) == steps.last());
    last.map(|refusal| refusal.reason.to_string()).unwrap_or_default()
}

#[test]
fn refusals_say_why() {
    let host = busy();
    let made = |text: &str, alias: &str| {
        create(Row::Link(Link { alias: alias.into(), ..link(text, LinkKind::Bridge) }))
    };
    let taken = KernelState { foreign: [(name("tartan7"), ForeignLink { up: false })].into(), ..busy() };
    let cases = [
        (
            refusal(&host, &[remove(global("tartan0", "10.0.1.9/32"))]),
            "the object to change or remove does not exist, or is not managed by tartan",
        ),
        (
            refusal(&host, &[change(&host, Row::Link(link("tartan9", LinkKind::Bridge)))]),
            "the object to change or remove does not exist, or is not managed by tartan",
        ),
        (
            refusal(&taken, &[made("tartan7", "tartan")]),
            "interface tartan7 already exists and is not managed by tartan: rename or remove it",
        ),
        (
            refusal(&taken, &[made("tartan7", "tartan"), create(global("tartan7", OWN))]),
            "interface tartan7 is not managed by tartan",
        ),
        (refusal(&host, &[create(global("eth0", OWN))]), "interface eth0 is not managed by tartan"),
        (
            refusal(&host, &[create(Row::Route(route("::/0", over("tartan0"), None)))]),
            "refusing to change the node's default route",
        ),
        (
            refusal(&host, &[made("br0", "tartan")]),
            "br0 is not a valid tartan interface name: expected tartan.N, tart6.N, tartanN, tartan-sl, tartan-l2, \
             tartan-wg, or tt and 12 hexadecimal digits",
        ),
        (
            refusal(&host, &[made("tartan8", "mine")]),
            "the alias \"mine\" of interface tartan8 does not begin with tartan",
        ),
        (
            refusal(&host, &[remove(bridge()), made("tartan0", ""), create(global("tartan0", OWN))]),
            "interface tartan0 is not managed by tartan",
        ),
        (refusal(&host, &[made("tartan8", "tartan"), create(global("tartan8", OWN))]), ""),
    ];
    for (found, expected) in cases {
        assert_eq!(found, expected);
    }
}

#[test]
fn a_port_of_a_foreign_bridge_is_refused() {
    let port = Link { master: Some(uplink()), ..link("tt00000000000a", LinkKind::Veth) };
    let expected = "interface eth0 is not managed by tartan";
    assert_eq!(refusal(&empty_host(), &[create(Row::Link(port))]), expected);
}

#[test]
fn guard_allows_only_tartan_interface_names() {
    for (text, ours) in [
        ("tartan.1", true),
        ("tartan.16777215", true),
        ("tart6.7", true),
        ("tartan0", true),
        ("tt0123456789ab", true),
        ("tartan-sl", true),
        ("tartan-l2", true),
        ("tartan", false),
        ("tartan.", false),
        ("tartan.x", false),
        ("tt0123456789a", false),
        ("tt0123456789xy", false),
        ("eth1", false),
    ] {
        let passes = refusal(&empty_host(), &[create(Row::Link(link(text, LinkKind::Bridge)))]).is_empty();
        assert_eq!(passes, ours, "{text}");
    }
}

#[test]
fn guard_allows_only_host_addresses_and_enabling_ipv6_on_loopback() {
    let up = KernelState { foreign: [(name("lo"), ForeignLink { up: true })].into(), ..empty_host() };
    let own = create(global("lo", "10.1.0.0/32"));
    assert_eq!(refusal(&up, std::slice::from_ref(&own)), "");
    let setting = |key, value| create(Row::Sysctl(Sysctl { key, value }));
    assert_eq!(refusal(&up, &[setting(SysctlKey::DisableIpv6(name("lo")), 0)]), "");
    let others = [
        create(Row::Route(route("10.9.0.0/24", over("lo"), None))),
        create(global("lo", "10.1.0.0/24")),
        create(global("lo", "fd00::/64")),
        setting(SysctlKey::DisableIpv6(name("lo")), 1),
        setting(SysctlKey::LinkRpFilter(name("lo")), 0),
    ];
    for step in others {
        assert_eq!(refusal(&up, &[step]), "interface lo is not managed by tartan");
    }
    let (passed, _) = guard(vec![own], &up, &NetnsRole::Pod);
    assert_eq!(passed, []);
}

#[test]
fn guard_allows_any_link_name_and_default_route_in_a_pod() {
    let end = Link { alias: Box::default(), ..link("net1", LinkKind::Veth) };
    let steps = vec![create(Row::Link(end)), create(Row::Route(route("0.0.0.0/0", over("net1"), None)))];
    assert_eq!(guard(steps.clone(), &empty_host(), &NetnsRole::Pod), (steps, vec![]));
}

#[test]
fn sysctls_are_never_reverted() {
    let setting = Row::Sysctl(Sysctl { key: SysctlKey::Ipv4Forward, value: 1 });
    assert_eq!(diff(&Rows::default(), &host_with([setting])), []);
}

/// Returns a multipath route to `dst` with one next hop on each bridge.
fn multipath_route(dst: &str, gateways: [&str; 2]) -> Row {
    let [first, second] = gateways.map(ip);
    let heavy = NextHop { weight: NonZeroU8::new(3).unwrap(), ..NextHop::new(second, name("tartan1")) };
    let next_hops = NextHops::new([heavy, NextHop::new(first, name("tartan0"))]).unwrap();
    Row::Route(route(dst, RouteKind::Via { next_hops }, None))
}

fn multipath_routes() -> [Row; 2] {
    [
        multipath_route("10.7.0.0/24", ["10.2.0.9", "10.9.0.9"]),
        multipath_route("fd07::/64", ["fd02::9", "fd09::9"]),
    ]
}

#[test]
fn routes_display_in_iproute2_syntax() {
    let [several, _] = multipath_routes();
    let expected = "route 10.7.0.0/24 nexthop via 10.2.0.9 dev tartan0 weight 1 onlink \
                    nexthop via 10.9.0.9 dev tartan1 weight 3 onlink";
    assert_eq!(several.to_string(), expected);
    let one = route("10.7.0.0/24", RouteKind::via(ip("fe80::9"), name("tartan0")), Some(ip("10.0.1.1")));
    assert_eq!(one.to_string(), "route 10.7.0.0/24 via inet6 fe80::9 dev tartan0 onlink src 10.0.1.1");
}

#[test]
fn next_hops_are_a_set() {
    let hop = |last: &str, weight| NextHop {
        weight: NonZeroU8::new(weight).unwrap(),
        ..NextHop::new(ip(last), name("tartan0"))
    };
    assert_eq!(NextHops::new([]), None);
    assert_eq!(NextHops::new([hop("10.0.0.1", 7)]), Some(hop("10.0.0.1", 1).into()));
    let some = [hop("10.0.0.2", 2), hop("10.0.0.1", 1), hop("10.0.0.2", 5)];
    assert_eq!(NextHops::new(some), NextHops::new([hop("10.0.0.1", 1), hop("10.0.0.2", 5)]));
}

/// Each case lists the expected number of remaining next hops for the IPv4 route and for the IPv6 route.
#[test]
fn a_route_lives_as_long_as_one_of_its_next_hops() {
    let down = |text| Row::Link(Link { up: false, ..link(text, LinkKind::Bridge) });
    let cases: [(&[Step], [usize; 2]); 4] = [
        (&[change(&busy(), down("tartan0"))], [2, 2]),
        (&[change(&busy(), down("tartan0")), change(&busy(), down("tartan1"))], [0, 0]),
        (&[remove(bridge())], [0, 1]),
        (&[remove(global("tartan0", OWN)), remove(global("tartan0", OWN_IPV6))], [2, 2]),
    ];
    for (steps, left) in cases {
        let mut host = busy();
        multipath_routes().iter().for_each(|row| host.apply_step(&create(row.clone())).unwrap());
        steps.iter().for_each(|step| host.apply_step(step).unwrap());
        let next_hops = multipath_routes().map(|row| match host.rows.get(&row.key()) {
            Some(Row::Route(route)) => route.next_hops().len(),
            _ => 0,
        });
        assert_eq!(next_hops, left, "{steps:?}");
    }
}

#[test]
fn a_route_is_made_without_the_next_hops_whose_links_are_down() {
    let by = |links: &[&str]| {
        let hops = links.iter().map(|link| NextHop::new(ip("192.0.2.9"), name(link)));
        Row::Route(route("10.7.0.0/24", RouteKind::Via { next_hops: NextHops::new(hops).unwrap() }, None))
    };
    let want = Rows::from_iter([by(&["eth0", "eth1"])]);
    let mut host = empty_host();
    for (other, expected) in
        [(None, "eth0"), (Some(false), "eth0"), (Some(true), "eth0 eth1"), (Some(false), "eth0 eth1")]
    {
        host.foreign.extend(other.map(|up| (name("eth1"), ForeignLink { up })));
        let (steps, refused) = guard(diff(&want, &host), &host, &NetnsRole::Node);
        assert_eq!(refused, []);
        steps.iter().for_each(|step| host.apply_step(step).unwrap());
        let links: Vec<&str> = expected.split(' ').collect();
        assert_eq!(host.rows, Rows::from_iter([by(&links)]), "{other:?}");
        assert_eq!(diff(&want, &host), []);
    }
}

#[test]
fn every_next_hop_on_an_unmanaged_link_is_checked() {
    let invalid_hop = NextHop::new(ip("10.7.0.9"), uplink());
    let next_hops =
        NextHops::new([NextHop::new(ip("10.2.0.9"), name("tartan0")), invalid_hop.clone()]).unwrap();
    let steps = vec![create(Row::Route(route("10.7.0.0/24", RouteKind::Via { next_hops }, None)))];
    let (passed, refused) = guard(steps, &busy(), &NetnsRole::Node);
    assert_eq!(passed, []);
    let reason =
        RefusalReason::OverNextHop { dst: "10.7.0.0/24".parse().unwrap(), gateway: invalid_hop.gateway };
    assert_eq!(refused.into_iter().map(|refusal| refusal.reason).collect::<Vec<_>>(), [reason]);
}

#[test]
fn a_default_route_is_allowed_only_outside_the_main_table() {
    let main = route("0.0.0.0/0", RouteKind::via(ip("10.7.0.9"), uplink()), None);
    let other = create(Row::Route(Route { table: RouteTable::new(8400).unwrap(), ..main.clone() }));
    let (passed, refused) = guard(vec![create(Row::Route(main)), other.clone()], &busy(), &NetnsRole::Node);
    assert_eq!(passed, [other]);
    assert_eq!(refused[0].reason, RefusalReason::DefaultRoute);
    assert_eq!([0, 253, 255, 8399, 8500].map(RouteTable::new), [None; 5], "tables of other programs");
}
