//! Tests creating, reading back, changing and removing every kind of row.

use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use tartan_dataplane::{KernelState, Link, Route, Row, Scope, Step, StepError, Sysctl, SysctlKey};
use tartan_kernel::{Kernel, Marks, Request, Rtnl, netns};
use tartan_model::{InterfaceAddress, NoUplink, UplinkChoice};

use crate::common::*;

/// Creates the rows and then removes them, checking each time that notifications and a full read agree. The removal
/// runs twice, to check that removing a missing row succeeds.
fn assert_round_trip(kernel: &mut Kernel, created: &[Row]) {
    let mut observed = kernel.read(&[]).unwrap();
    let before = observed.rows.clone();
    let create: Vec<Step> = created.iter().cloned().map(create).collect();
    apply_ok(kernel, &create);
    let mut expected = before.clone();
    expected.extend(created.iter().map(as_read_back));
    apply_events(kernel, &mut observed);
    assert_eq!(observed.rows, expected, "according to notifications");
    let read = kernel.read(&[]).unwrap();
    assert_eq!(read.rows, expected, "according to a full read");
    assert_eq!(observed, read);
    let remove: Vec<Step> = created.iter().rev().cloned().map(remove).collect();
    for round in ["removed", "removed again"] {
        apply_ok(kernel, &remove);
        apply_events(kernel, &mut observed);
        assert_eq!(observed.rows, before, "{round}, according to notifications");
        assert_eq!(kernel.read(&[]).unwrap().rows, before, "{round}, according to a full read");
    }
}

#[test]
fn links_round_trip() {
    let (node, pod) = (Scratch::new(), Scratch::new());
    let mut kernel = node.kernel();
    let token = kernel.adopt(pod.clone_fd());
    let port =
        Link { master: Some(ifname("tartan0")), hairpin_nat: true, ..veth("tt0123456789ab", token, "eth0") };
    let created = [
        Row::Link(Link { mtu: 1500.try_into().unwrap(), ..bridge("tartan0") }),
        Row::Link(vxlan("tartan.1", 1, "192.0.2.1")),
        Row::Link(vxlan("tart6.1", 1, "2001:db8::1")),
        Row::Link(port),
        Row::Link(Link { up: false, hairpin_nat: true, ..bridge("tartan1") }),
    ];
    assert_round_trip(&mut kernel, &created);
}

#[test]
fn rows_on_links_round_trip() {
    let node = Scratch::new();
    let mut kernel = node.kernel();
    let devices = [vxlan("tartan.1", 1, "192.0.2.1"), vxlan("tart6.1", 1, "2001:db8::1")];
    apply_ok(&mut kernel, &devices.map(|device| create(Row::Link(device))));
    let created = [
        qdisc("tartan.1", 125_000),
        qdisc("tart6.1", 5 << 30),
        address("tartan.1", "10.244.0.0/32", Scope::Global),
        address("tartan.1", "169.254.1.1/32", Scope::Link),
        address("tart6.1", "169.254.1.1/32", Scope::Host),
        address("tartan.1", "fd00:10:244::/128", Scope::Global),
        address("tartan.1", "fe80::1/64", Scope::Link),
        fdb("tartan.1", "02:00:00:00:00:02", "192.0.2.2"),
        fdb("tart6.1", "02:00:00:00:00:02", "2001:db8::2"),
        neighbor("tartan.1", "10.244.1.0", "02:00:00:00:00:02"),
        neighbor("tartan.1", "fd00:10:244:1::", "02:00:00:00:00:02"),
        Row::Route(Route {
            source: Some("10.244.0.0".parse().unwrap()),
            ..via("10.244.1.0/24", "10.244.1.0", "tartan.1")
        }),
        Row::Route(via("fd00:10:244:1::/64", "fd00:10:244:1::", "tartan.1")),
        Row::Route(Route {
            source: Some("fd00:10:244::".parse().unwrap()),
            ..onto("fd00:10:244:2::/64", "tartan.1")
        }),
        Row::Route(onto("10.244.0.7/32", "tartan.1")),
        Row::Route(Route { metric: 50, ..onto("10.244.0.7/32", "tartan.1") }),
        Row::Route(Route { metric: 50, ..onto("fd00:10:244:2::/64", "tartan.1") }),
        Row::Route(blackhole("10.244.0.0/24")),
        Row::Route(blackhole("fd00:10:244::/64")),
    ];
    assert_round_trip(&mut kernel, &created);
}

#[test]
fn layer2_segment_rows_round_trip() {
    let node = Scratch::new();
    let mut kernel = node.kernel();
    let tunnel = |name: &str, vni: u32| {
        let master = Some(ifname("tartan0"));
        Row::Link(Link { master, in_segment: true, ..vxlan(name, vni, "192.0.2.1") })
    };
    let created = [
        Row::Link(Link { in_segment: true, hairpin_nat: true, ..bridge("tartan0") }),
        tunnel("tartan.1", 1),
        tunnel("tartan.2", 2),
        port_mac("tartan0", "02:00:00:00:00:02", "tartan.1"),
        port_mac("tartan0", "02:00:00:00:01:02", "tartan.1"),
        fdb("tartan.1", "02:00:00:00:00:02", "192.0.2.2"),
        flood("tartan.1", "192.0.2.2"),
        flood("tartan.1", "192.0.2.3"),
    ];
    assert_round_trip(&mut kernel, &created);

    apply_ok(&mut kernel, &created.clone().map(create));
    let mut observed = kernel.read(&[]).unwrap();
    let moved = port_mac("tartan0", "02:00:00:00:01:02", "tartan.2");
    apply_ok(&mut kernel, &[change(&created[4], &moved)]);
    apply_events(&mut kernel, &mut observed);
    assert_eq!(observed.rows.get(&moved.key()), Some(&moved));
    let shown = run_in_netns(&node, &["bridge", "fdb", "show", "br", "tartan0"]);
    assert!(shown.contains("02:00:00:00:01:02 dev tartan.2 master tartan0 static"), "{shown}");
    // A kernel without CONFIG_BRIDGE_IGMP_SNOOPING reports none of the multicast options.
    let shown = run_in_netns(&node, &["ip", "-d", "link", "show", "dev", "tartan0"]);
    let queries = [
        "mcast_startup_query_count 7 ",
        "mcast_startup_query_interval 500 ",
        "mcast_membership_interval 30000 ",
    ];
    let has_query_settings = queries.iter().all(|setting| shown.contains(setting));
    assert!(has_query_settings || !shown.contains("mcast_querier "), "{shown}");

    // If another process changes a port option, the next full read detects it and a change step restores it.
    run_in_netns(&node, &["bridge", "link", "set", "dev", "tartan.1", "isolated", "off"]);
    let read = kernel.read(&[]).unwrap();
    let found = read.rows.get(&created[1].key()).unwrap();
    assert_ne!(found, &created[1]);
    apply_ok(&mut kernel, &[change(found, &created[1])]);
    assert_eq!(kernel.read(&[]).unwrap().rows.get(&created[1].key()), Some(&created[1]));

    // The port is not in this bridge. The step must fail, or the kernel would add the entry to the port's actual
    // bridge.
    apply_ok(&mut kernel, &[create(Row::Link(bridge("tartan1")))]);
    let elsewhere = port_mac("tartan1", "02:00:00:00:00:09", "tartan.1");
    assert_eq!(kernel.apply(&[create(elsewhere)]), [Err(StepError::NoLink)]);
}

#[test]
fn bandwidth_limit_replaces_a_foreign_qdisc() {
    let node = Scratch::new();
    let mut kernel = node.kernel();
    apply_ok(&mut kernel, &[create(Row::Link(bridge("tartan0")))]);
    let theirs = "tc qdisc add dev tartan0 root handle 1: tbf rate 1mbit burst 10kb limit 100kb";
    run_in_netns(&node, &theirs.split(' ').collect::<Vec<_>>());
    let mut observed = kernel.read(&[]).unwrap();
    let ours = qdisc("tartan0", 125_000);
    assert_eq!(observed.rows.get(&ours.key()), None);

    apply_ok(&mut kernel, &[create(ours.clone())]);
    apply_events(&mut kernel, &mut observed);
    assert_eq!(observed.rows.get(&ours.key()), Some(&ours));
    let shown = run_in_netns(&node, &["tc", "qdisc", "show", "dev", "tartan0"]);
    assert!(shown.starts_with("qdisc tbf 7474: root ") && shown.contains(" rate 1Mbit "), "{shown}");

    run_in_netns(&node, &["tc", "qdisc", "del", "dev", "tartan0", "root"]);
    apply_events(&mut kernel, &mut observed);
    assert_eq!(observed.rows.get(&ours.key()), None);
    assert_eq!(observed, kernel.read(&[]).unwrap());
}

/// Other programs also add addresses to the loopback interface, so Tartan's are recognized by their protocol number.
#[test]
fn only_marked_loopback_addresses_are_owned() {
    let node = Scratch::new();
    let mut kernel = node.kernel();
    assert!(tartan_kernel::supports_address_protocol());
    run_in_netns(&node, &["ip", "address", "add", "10.9.9.9/32", "dev", "lo"]);
    run_in_netns(&node, &["ip", "-6", "address", "add", "fd09::9/128", "dev", "lo"]);
    let created =
        [address("lo", "10.244.0.0/32", Scope::Link), address("lo", "fd00:10:244::/128", Scope::Global)];
    assert_round_trip(&mut kernel, &created);

    let mut observed = kernel.read(&[]).unwrap();
    let create = created.clone().map(create);
    apply_ok(&mut kernel, &create);
    apply_events(&mut kernel, &mut observed);
    assert_eq!(observed.rows.len(), 2);
    // Tartan's own loopback addresses are never chosen for the uplink.
    let uplink = kernel.uplink(&UplinkChoice::Holding("10.244.0.0/16".parse().unwrap()), None, None).unwrap();
    assert!(!matches!(uplink, Ok(_) | Err(NoUplink::Unseen)), "{uplink:?}");
    // Once another process has re-added the addresses, Tartan no longer owns them and does not take them over.
    for own in ["10.244.0.0/32", "fd00:10:244::/128"] {
        run_in_netns(&node, &["ip", "address", "del", own, "dev", "lo"]);
        run_in_netns(&node, &["ip", "address", "add", own, "dev", "lo"]);
    }
    apply_events(&mut kernel, &mut observed);
    assert_eq!(observed, kernel.read(&[]).unwrap());
    assert!(observed.rows.is_empty(), "{:?}", observed.rows);
    assert_eq!(kernel.apply(&create), [Err(StepError::Exists), Err(StepError::Exists)]);
    apply_events(&mut kernel, &mut observed);
    assert!(observed.rows.is_empty(), "{:?}", observed.rows);
}

#[test]
fn a_link_changes_in_place() {
    let node = Scratch::new();
    let mut kernel = node.kernel();
    let from = vxlan("tartan.1", 1, "192.0.2.1");
    apply_ok(&mut kernel, &[create(Row::Link(bridge("tartan0"))), create(Row::Link(from.clone()))]);
    let to = Link {
        mac: "02:00:00:00:00:07".parse().unwrap(),
        mtu: 1400.try_into().unwrap(),
        up: false,
        alias: "tartan other".into(),
        master: Some(ifname("tartan0")),
        hairpin_nat: true,
        ..from.clone()
    };
    let (from, to) = (Row::Link(from), Row::Link(to));
    for (from, to) in [(&from, &to), (&to, &from)] {
        apply_ok(&mut kernel, &[change(from, to)]);
        let read = kernel.read(&[]).unwrap();
        assert_eq!(read.rows.get(&to.key()), Some(to));
        assert!(kernel.poll_events().rows.is_empty(), "a full read discards pending notifications");
    }
}

#[test]
fn rows_on_links_change_in_place() {
    let node = Scratch::new();
    let mut kernel = node.kernel();
    apply_ok(
        &mut kernel,
        &[create(Row::Link(vxlan("tartan.1", 1, "192.0.2.1"))), create(Row::Link(bridge("tartan0")))],
    );
    let pairs = [
        (
            fdb("tartan.1", "02:00:00:00:00:02", "192.0.2.2"),
            fdb("tartan.1", "02:00:00:00:00:02", "192.0.2.3"),
        ),
        (
            neighbor("tartan.1", "10.244.1.0", "02:00:00:00:00:02"),
            neighbor("tartan.1", "10.244.1.0", "02:00:00:00:00:03"),
        ),
        (Row::Route(onto("10.9.0.0/24", "tartan.1")), Row::Route(via("10.9.0.0/24", "10.1.1.1", "tartan0"))),
        (Row::Route(onto("fd09::/64", "tartan.1")), Row::Route(via("fd09::/64", "fd01::1", "tartan0"))),
        (Row::Route(blackhole("10.9.1.0/24")), Row::Route(onto("10.9.1.0/24", "tartan0"))),
        (Row::Route(blackhole("fd09:1::/64")), Row::Route(onto("fd09:1::/64", "tartan0"))),
    ];
    let mut observed = kernel.read(&[]).unwrap();
    apply_ok(&mut kernel, &pairs.clone().map(|(from, _)| create(from)));
    apply_ok(&mut kernel, &pairs.clone().map(|(from, to)| change(&from, &to)));
    apply_events(&mut kernel, &mut observed);
    let read = kernel.read(&[]).unwrap();
    assert_eq!(observed, read);
    for (_, to) in &pairs {
        assert_eq!(read.rows.get(&to.key()), Some(to));
    }
}

#[test]
fn pod_end_of_a_veth_is_configured_in_its_namespace() {
    let (node, pod) = (Scratch::new(), Scratch::new());
    let mut kernel = node.kernel();
    let token = kernel.adopt(pod.clone_fd());
    let from = veth("tt0123456789ab", token, "eth0");
    apply_ok(&mut kernel, &[create(Row::Link(from.clone()))]);
    let mut inside = Kernel::open_in(pod.fd(), Marks::Pod(ifname("eth0"))).unwrap();
    let end = inside.read(&[]).unwrap().rows.link(&ifname("eth0")).cloned().unwrap();
    assert_eq!((end.mac, end.mtu), ("02:00:00:00:00:99".parse().unwrap(), from.mtu));
    assert!(!end.up && end.alias.is_empty() && end.master.is_none());

    let up = Row::Link(Link { up: true, gso_max_size: Some(60_000), ..end.clone() });
    let created = [
        address("eth0", "10.244.0.7/32", Scope::Global),
        address("eth0", "fd00:10:244::7/128", Scope::Global),
        neighbor("eth0", "169.254.1.1", "02:00:5e:10:00:01"),
        Row::Route(onto("169.254.1.1/32", "eth0")),
        Row::Route(via("0.0.0.0/0", "169.254.1.1", "eth0")),
        Row::Route(via("::/0", "fe80::1", "eth0")),
    ];
    apply_ok(&mut inside, &[change(&Row::Link(end), &up)]);
    apply_ok(&mut inside, &created.clone().map(create));
    let read = rows(&mut inside);
    assert_eq!(read.len(), created.len() + 1, "{read:#?}");
    assert!(created.iter().chain([&up]).all(|row| read.contains(row)));
    let Row::Link(end) = &up else { unreachable!() };
    let usual = Row::Link(Link { gso_max_size: None, ..end.clone() });
    apply_ok(&mut inside, &[change(&up, &usual)]);
    let mut observed = inside.read(&[]).unwrap();
    assert!(observed.rows.iter().any(|row| *row == usual));
    // The kernel's notification covers only the MTU change, not the change of `gso_max_size`.
    let small = Row::Link(Link { mtu: 1400.try_into().unwrap(), ..end.clone() });
    apply_ok(&mut inside, &[change(&usual, &small)]);
    apply_events(&mut inside, &mut observed);
    assert_eq!(observed.rows.get(&small.key()), Some(&small));
}

#[test]
fn a_bridge_keeps_its_mtu_whatever_its_ports_have() {
    let (node, pod) = (Scratch::new(), Scratch::new());
    let mut kernel = node.kernel();
    let token = kernel.adopt(pod.clone_fd());
    let master = Link { mtu: 1500.try_into().unwrap(), ..bridge("tartan0") };
    let port = Link { master: Some(master.name.clone()), ..veth("tt0123456789ab", token, "eth0") };
    apply_ok(&mut kernel, &[create(Row::Link(master.clone())), create(Row::Link(port))]);
    assert_eq!(kernel.read(&[]).unwrap().rows.link(&master.name), Some(&master));
}

#[test]
fn original_sysctl_values_are_saved() {
    let node = Scratch::new();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("sysctl.json");
    let mut kernel = node.kernel();
    kernel.save_settings_in(file.clone());
    apply_ok(&mut kernel, &[create(Row::Link(bridge("tartan0")))]);
    let keys = [SysctlKey::AcceptRa(ifname("tartan0")), SysctlKey::Ipv4Forward, SysctlKey::Ipv6Forward];
    let before = kernel.read(&keys).unwrap();
    for (value, key) in [2, 1, 1].into_iter().zip(&keys) {
        let row = Row::Sysctl(Sysctl { key: key.clone(), value });
        let from = before.rows.get(&row.key()).unwrap().clone();
        apply_ok(&mut kernel, &[change(&from, &row), change(&row, &row), remove(row.clone())]);
        assert_eq!(kernel.read(&keys).unwrap().rows.get(&row.key()), Some(&row));
    }
    // The value from the first read is saved, not the value that another process wrote later.
    let lo = |value| Row::Sysctl(Sysctl { key: SysctlKey::DisableIpv6(ifname("lo")), value });
    let Row::Sysctl(Sysctl { key, .. }) = lo(0) else { unreachable!() };
    assert_eq!(kernel.read_sysctl(&key), Some(lo(0)));
    run_in_netns(&node, &["sysctl", "-qw", "net.ipv6.conf.lo.disable_ipv6=1"]);
    apply_ok(&mut kernel, &[change(&lo(1), &lo(0))]);
    assert_eq!(kernel.read_sysctl(&key), Some(lo(0)));
    let saved: serde_json::Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    let expected = serde_json::json!({
        "net/ipv6/conf/lo/disable_ipv6": "0",
        "net/ipv4/ip_forward": "0",
        "net/ipv6/conf/all/forwarding": "0",
        "net/ipv6/conf/tartan0/accept_ra": "1",
    });
    assert_eq!(saved, expected);
    let ours = std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward").unwrap();
    let inside =
        netns::run_in(node.fd(), || std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward").unwrap())
            .unwrap();
    assert_eq!(inside, "1\n");
    assert_eq!(std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward").unwrap(), ours);
}

#[test]
fn empty_namespace_has_no_rows() {
    let node = Scratch::new();
    let host = node.kernel().read(&[]).unwrap();
    assert!(host.rows.is_empty());
    assert_eq!(host.foreign.keys().map(|name| name.as_str()).collect::<Vec<_>>(), ["lo"]);
    assert_ne!(host, KernelState::default());
}

/// Creates a node with a foreign link that has an IPv4 and an IPv6 address. Also returns the namespace of the link's
/// peer.
fn with_uplink() -> (Scratch, Scratch) {
    let (node, wire) = (Scratch::new(), Scratch::new());
    let mut rtnl = node.rtnl();
    rtnl.add_veth(&ifname("up0"), 1500.try_into().unwrap(), &ifname("w0"), wire.fd()).unwrap();
    rtnl.set_up(&ifname("up0")).unwrap();
    wire.rtnl().set_up(&ifname("w0")).unwrap();
    for address in ["192.0.2.1/24", "2001:db8::1/64"] {
        rtnl.add_address(&ifname("up0"), address.parse().unwrap()).unwrap();
    }
    (node, wire)
}

fn routes_via_uplink() -> Vec<Row> {
    let mtu = Some(1400.try_into().unwrap());
    [
        via("10.244.2.0/24", "192.0.2.2", "up0"),
        via("10.244.3.0/24", "2001:db8::3", "up0"),
        Route { mtu, ..via("10.244.4.0/24", "192.0.2.4", "up0") },
        via("fd00:10:244:2::/64", "2001:db8::2", "up0"),
        Route { mtu, ..via("fd00:10:244:4::/64", "2001:db8::4", "up0") },
    ]
    .map(Row::Route)
    .to_vec()
}

#[test]
fn routes_on_a_foreign_link_round_trip() {
    let (node, _wire) = with_uplink();
    assert_round_trip(&mut node.kernel(), &routes_via_uplink());
}

/// The kernel deletes routes when their link goes down or loses its last address. Both cases must be reported.
#[test]
fn routes_lost_with_a_foreign_link_are_reported() {
    let (node, _wire) = with_uplink();
    let (mut kernel, mut rtnl) = (node.kernel(), node.rtnl());
    let mut observed = kernel.read(&[]).unwrap();
    let routes = routes_via_uplink();
    let make: Vec<Step> = routes.iter().cloned().map(create).collect();
    apply_ok(&mut kernel, &make);
    apply_events(&mut kernel, &mut observed);
    assert_eq!(observed.rows.len(), routes.len());
    rtnl.set_down(&ifname("up0")).unwrap();
    apply_events(&mut kernel, &mut observed);
    assert_eq!(observed, kernel.read(&[]).unwrap());
    assert!(observed.rows.is_empty() && !observed.foreign[&ifname("up0")].up);
    rtnl.set_up(&ifname("up0")).unwrap();
    rtnl.add_address(&ifname("up0"), "2001:db8::1/64".parse().unwrap()).unwrap();
    apply_events(&mut kernel, &mut observed);
    assert!(observed.foreign[&ifname("up0")].up);
    apply_ok(&mut kernel, &make);
    apply_events(&mut kernel, &mut observed);
    let address = "192.0.2.1/24".parse().unwrap();
    assert_eq!(rtnl.request(vec![delete_address(&mut node.rtnl(), "up0", address)]), [Ok(())]);
    assert!(apply_events(&mut kernel, &mut observed).routes_stale);
}

fn delete_address(rtnl: &mut Rtnl, link: &str, address: InterfaceAddress) -> Request {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.prefix_len = address.length();
    message.header.index = rtnl.index(&ifname(link)).unwrap();
    message.attributes.push(AddressAttribute::Local(address.address()));
    Request::new(RouteNetlinkMessage::DelAddress(message), 0)
}

/// Moves a route from a tunnel to the uplink and back. The notifications must show a route at every moment, and the
/// final state must be correct.
#[test]
fn a_route_that_moves_is_never_missing() {
    let (node, _wire) = with_uplink();
    let mut kernel = node.kernel();
    apply_ok(&mut kernel, &[create(Row::Link(vxlan("tartan.1", 1, "192.0.2.1")))]);
    apply_ok(&mut kernel, &[create(address("tartan.1", "fe80::1/64", Scope::Link))]);
    for (dst, inner, outer) in
        [("10.244.2.0/24", "10.244.2.0", "192.0.2.2"), ("fd00:10:244:2::/64", "fe80::2", "2001:db8::2")]
    {
        let tunnel = Row::Route(via(dst, inner, "tartan.1"));
        let direct = Row::Route(via(dst, outer, "up0"));
        apply_ok(&mut kernel, &[create(tunnel.clone())]);
        for (from, to) in [(&tunnel, &direct), (&direct, &tunnel)] {
            kernel.poll_events();
            let mut host = kernel.read(&[]).unwrap();
            apply_ok(&mut kernel, &[change(from, to)]);
            for notice in kernel.poll_events().rows {
                host.observe(notice);
                let there =
                    host.rows.iter().filter(|row| matches!(row, Row::Route(r) if r.dst.to_string() == dst));
                assert!(there.count() > 0, "{dst} is missing for a moment");
            }
            assert_eq!(host, kernel.read(&[]).unwrap());
            assert_eq!(host.rows.get(&to.key()), Some(to));
        }
    }
}

/// Another program's route to the same destination is kept, and creating Tartan's route fails.
#[test]
fn foreign_route_to_the_same_destination_is_left_alone() {
    let (node, _wire) = with_uplink();
    let mut kernel = node.kernel();
    for (dst, next_hop) in [("10.244.2.0/24", "192.0.2.77"), ("fd00:10:244:2::/64", "2001:db8::77")] {
        node.rtnl().add_route(Some(dst.parse().unwrap()), next_hop.parse().unwrap()).unwrap();
    }
    for route in routes_via_uplink()
        .into_iter()
        .filter(|row| row.to_string().contains("244.2.0") || row.to_string().contains(":2::/64"))
    {
        assert_eq!(kernel.apply(&[create(route.clone())]), [Err(StepError::Exists)], "{route}");
    }
    assert!(kernel.read(&[]).unwrap().rows.is_empty());
}
