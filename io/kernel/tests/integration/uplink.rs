//! Tests each method of selecting the uplink.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use netlink_packet_core::NLM_F_CREATE;
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use tartan_kernel::{Kernel, Marks, Request, Rtnl, netns};
use tartan_model::{Family, InterfaceAddress, NoUplink, RouterLink, Uplink, UplinkChoice};

use crate::common::*;

struct Network {
    node: Scratch,
    wire: Scratch,
    rtnl: Rtnl,
}

/// Creates a node with two candidate uplinks and no default route. The node ignores router advertisements.
fn network() -> Network {
    let (node, wire) = (Scratch::new(), Scratch::new());
    let mut rtnl = node.rtnl();
    accept_ra(&node, "default", "0");
    for (name, peer, mtu) in [("up0", "w0", 1500), ("up1", "w1", 1400)] {
        rtnl.add_veth(&ifname(name), mtu.try_into().unwrap(), &ifname(peer), wire.fd()).unwrap();
        rtnl.set_up(&ifname(name)).unwrap();
        wire.rtnl().set_up(&ifname(peer)).unwrap();
    }
    for (name, address) in [
        ("up0", "192.0.2.1/24"),
        ("up0", "192.0.2.7/24"),
        ("up0", "2001:db8::1/64"),
        ("up1", "198.51.100.1/24"),
        ("up1", "2001:db8:1::9/64"),
        ("up1", "2001:db8:1::1/64"),
    ] {
        rtnl.add_address(&ifname(name), address.parse().unwrap()).unwrap();
    }
    Network { node, wire, rtnl }
}

fn accept_ra(node: &Scratch, link: &str, value: &str) {
    write(node, &format!("/proc/sys/net/ipv6/conf/{link}/accept_ra"), value);
}

fn write(node: &Scratch, path: &str, value: &str) {
    netns::run_in(node.fd(), || std::fs::write(path, value)).unwrap().unwrap();
}

#[test]
fn default_routes_of_any_protocol_are_found_in_another_namespace() {
    let Network { node, wire: _wire, mut rtnl } = network();
    assert_eq!(Kernel::default_routes(node.fd()).unwrap(), BTreeSet::new());
    default_route(&mut rtnl, AddressFamily::Inet6, "up0", 9, RouteProtocol::Static);
    assert_eq!(Kernel::default_routes(node.fd()).unwrap(), BTreeSet::from([Family::Ipv6]));
    default_route(&mut rtnl, AddressFamily::Inet, "up1", 7, RouteProtocol::Other(116));
    assert_eq!(Kernel::default_routes(node.fd()).unwrap(), BTreeSet::from(Family::ALL));
}

fn chosen(network: &Network, choice: &UplinkChoice) -> Option<(String, u32, Vec<String>)> {
    let uplink = network.node.kernel().uplink(choice, None, None).unwrap().ok()?;
    let addresses = uplink.addresses.iter().map(ToString::to_string).collect();
    Some((uplink.name.to_string(), uplink.mtu.into(), addresses))
}

/// Returns the reason why no uplink matches `choice`.
fn no_uplink_reason(network: &Network, choice: &str) -> NoUplink {
    network.node.kernel().uplink(&choice.parse().unwrap(), None, None).unwrap().unwrap_err()
}

fn expected_uplink(name: &str, mtu: u32, addresses: [&str; 2]) -> Option<(String, u32, Vec<String>)> {
    Some((name.into(), mtu, addresses.map(str::to_string).to_vec()))
}

fn default_route(rtnl: &mut Rtnl, family: AddressFamily, link: &str, metric: u32, protocol: RouteProtocol) {
    let mut route = RouteMessage::default();
    route.header.address_family = family;
    route.header.table = RouteHeader::RT_TABLE_MAIN;
    route.header.protocol = protocol;
    route.header.scope = RouteScope::Universe;
    route.header.kind = RouteType::Unicast;
    route.attributes.push(RouteAttribute::Oif(rtnl.index(&ifname(link)).unwrap()));
    route.attributes.push(RouteAttribute::Priority(metric));
    let request = Request::new(RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE);
    assert_eq!(rtnl.request(vec![request]), [Ok(())]);
}

#[test]
fn uplink_is_chosen_by_default_route() {
    let mut network = network();
    let up0 = || expected_uplink("up0", 1500, ["192.0.2.1/24", "2001:db8::1/64"]);
    let up1 = || expected_uplink("up1", 1400, ["198.51.100.1/24", "2001:db8:1::1/64"]);
    assert_eq!(chosen(&network, &UplinkChoice::DefaultRoute), None);
    default_route(&mut network.rtnl, AddressFamily::Inet6, "up0", 1024, RouteProtocol::Static);
    assert_eq!(chosen(&network, &UplinkChoice::DefaultRoute), up0());
    default_route(&mut network.rtnl, AddressFamily::Inet6, "up1", 512, RouteProtocol::Ra);
    assert_eq!(chosen(&network, &UplinkChoice::DefaultRoute), up1());
    default_route(&mut network.rtnl, AddressFamily::Inet, "up0", 200, RouteProtocol::Dhcp);
    assert_eq!(chosen(&network, &UplinkChoice::DefaultRoute), up0());
    default_route(&mut network.rtnl, AddressFamily::Inet, "up1", 100, RouteProtocol::Dhcp);
    assert_eq!(chosen(&network, &UplinkChoice::DefaultRoute), up1());
}

#[test]
fn uplink_is_chosen_by_name_or_range() {
    let network = network();
    let up1 = expected_uplink("up1", 1400, ["198.51.100.1/24", "2001:db8:1::1/64"]);
    assert_eq!(chosen(&network, &UplinkChoice::Named(ifname("up1"))), up1);
    assert_eq!(chosen(&network, &UplinkChoice::Named(ifname("up7"))), None);
    for range in ["198.51.100.0/24", "198.51.0.0/16", "2001:db8:1::/48", "2001:db8:1::1/128"] {
        assert_eq!(chosen(&network, &UplinkChoice::Holding(range.parse().unwrap())), up1, "{range}");
    }
    let second = expected_uplink("up0", 1500, ["192.0.2.7/24", "2001:db8::1/64"]);
    assert_eq!(chosen(&network, &UplinkChoice::Holding("192.0.2.7/32".parse().unwrap())), second);
    assert_eq!(chosen(&network, &UplinkChoice::Holding("10.0.0.0/8".parse().unwrap())), None);
}

#[test]
fn only_the_configured_address_is_used() {
    let network = network();
    let mut kernel = network.node.kernel();
    let mut chosen = |choice: &str, address: &str| {
        kernel.uplink(&choice.parse().unwrap(), Some(address.parse().unwrap()), None).unwrap()
    };
    // The configured address is used even if another address of its family would rank higher.
    for (choice, address, expected) in [
        ("up0", "192.0.2.7", "192.0.2.7/24"),
        ("up*", "192.0.2.7", "192.0.2.7/24"),
        ("192.0.2.0/24", "192.0.2.7", "192.0.2.7/24"),
        ("can-reach=192.0.2.99", "192.0.2.7", "192.0.2.7/24"),
        ("up0", "2001:db8::1", "2001:db8::1/64"),
    ] {
        let addresses = chosen(choice, address).unwrap().addresses;
        assert_eq!(addresses, [expected.parse().unwrap()], "{choice} {address}");
    }
    let (link, address) = (ifname("up1"), "192.0.2.7".parse().unwrap());
    assert_eq!(chosen("up1", "192.0.2.7"), Err(NoUplink::OtherAddress { link, address }));
}

#[test]
fn tartan_link_is_never_the_uplink() {
    let mut network = network();
    let mut kernel = network.node.kernel();
    apply_ok(&mut kernel, &[create(tartan_dataplane::Row::Link(vxlan("tartan.1", 1, "192.0.2.1")))]);
    default_route(&mut network.rtnl, AddressFamily::Inet, "tartan.1", 1, RouteProtocol::Static);
    assert_eq!(chosen(&network, &UplinkChoice::DefaultRoute), None);
    assert_eq!(chosen(&network, &UplinkChoice::Named(ifname("tartan.1"))), None);
}

#[test]
fn uplink_is_chosen_by_name_pattern() {
    let mut network = network();
    let like = |pattern: &str| pattern.parse::<UplinkChoice>().unwrap();
    let up0 = expected_uplink("up0", 1500, ["192.0.2.1/24", "2001:db8::1/64"]);
    let up1 = expected_uplink("up1", 1400, ["198.51.100.1/24", "2001:db8:1::1/64"]);
    for pattern in ["up*", "*", "up?", "u[a-z][!1-9]", "up[0]", "*0"] {
        assert_eq!(chosen(&network, &like(pattern)), up0, "{pattern}");
    }
    assert_eq!(chosen(&network, &like("up[1-9]")), up1);
    network.rtnl.set_down(&ifname("up0")).unwrap();
    assert_eq!(chosen(&network, &like("up*")), up1, "links that are down are skipped");
    assert_eq!(
        no_uplink_reason(&network, "en[op]*").to_string(),
        "no interface that is up and has an address matches en[op]*; change the pattern: interface = …"
    );
}

#[test]
fn uplink_is_chosen_by_reachable_address() {
    let network = network();
    let up0 = expected_uplink("up0", 1500, ["192.0.2.1/24", "2001:db8::1/64"]);
    let up1 = expected_uplink("up1", 1400, ["198.51.100.1/24", "2001:db8:1::1/64"]);
    for (address, expected) in
        [("192.0.2.99", &up0), ("198.51.100.99", &up1), ("2001:db8::99", &up0), ("2001:db8:1::99", &up1)]
    {
        let choice = UplinkChoice::Reaching(address.parse().unwrap());
        assert_eq!(chosen(&network, &choice), *expected, "{address}");
    }
    let far = "can-reach=203.0.113.9";
    assert_eq!(no_uplink_reason(&network, far), NoUplink::Unreachable("203.0.113.9".parse().unwrap()));
    assert_eq!(
        no_uplink_reason(&network, "can-reach=192.0.2.7"),
        NoUplink::Own("192.0.2.7".parse().unwrap())
    );
    // With `can-reach`, a routing daemon's route is reported as an underlay change only if it leads to the target.
    let mut kernel = network.node.kernel();
    assert!(kernel.uplink(&far.parse().unwrap(), None, None).unwrap().is_err());
    kernel.read(&[]).unwrap();
    shell(&network.node, "ip route add 203.0.114.0/24 via 198.51.100.7 protocol bird");
    assert!(!kernel.poll_events().underlay);
    shell(&network.node, "ip route add 203.0.113.0/24 via 198.51.100.7 protocol bird");
    assert!(kernel.poll_events().underlay);
    assert_eq!(kernel.uplink(&far.parse().unwrap(), None, None).unwrap().unwrap().name, ifname("up1"));
}

#[test]
fn missing_uplink_reports_the_reason() {
    let mut network = network();
    assert_eq!(no_uplink_reason(&network, "nope"), NoUplink::Absent(ifname("nope")));
    assert_eq!(no_uplink_reason(&network, "tartan.1"), NoUplink::Ours(ifname("tartan.1")));
    assert_eq!(no_uplink_reason(&network, "lo"), NoUplink::NoAddress(ifname("lo")));
    assert_eq!(no_uplink_reason(&network, "10.0.0.0/8"), NoUplink::NotIn("10.0.0.0/8".parse().unwrap()));
    network.rtnl.set_down(&ifname("up1")).unwrap();
    assert_eq!(no_uplink_reason(&network, "up1"), NoUplink::Down(ifname("up1")));
}

fn current(network: &Network, choice: &str) -> Uplink {
    network.node.kernel().uplink(&choice.parse().unwrap(), None, None).unwrap().unwrap()
}

fn redetect(network: &Network, current: &Uplink) -> Uplink {
    network.node.kernel().uplink(&UplinkChoice::DefaultRoute, None, Some(current)).unwrap().unwrap()
}

#[test]
fn link_with_the_nodes_address_wins_unless_another_one_already_works() {
    let mut network = network();
    default_route(&mut network.rtnl, AddressFamily::Inet, "up0", 100, RouteProtocol::Dhcp);
    let find = |address: &str, current: Option<&Uplink>| {
        let choice = UplinkChoice::OfNode(address.parse().unwrap());
        network.node.kernel().uplink(&choice, None, current).unwrap().unwrap()
    };
    let (of_node, by_route) = (find("198.51.100.1", None), find("203.0.113.9", None));
    assert_eq!([&of_node.name, &by_route.name], [&ifname("up1"), &ifname("up0")]);
    let upgraded = find("198.51.100.1", Some(&by_route));
    assert_eq!((upgraded.name, upgraded.preferred), (ifname("up0"), Some(ifname("up1"))));
    let renumbered = find("198.51.100.99", Some(&of_node));
    assert_eq!(renumbered, of_node);
}

#[test]
fn working_uplink_is_kept_and_a_better_link_is_reported() {
    let mut network = network();
    default_route(&mut network.rtnl, AddressFamily::Inet, "up0", 100, RouteProtocol::Static);
    let first = redetect(&network, &current(&network, "up0"));
    assert_eq!((first.name.as_str(), first.preferred.clone()), ("up0", None));
    default_route(&mut network.rtnl, AddressFamily::Inet, "up1", 50, RouteProtocol::Dhcp);
    let second = redetect(&network, &first);
    assert_eq!(second, Uplink { preferred: Some(ifname("up1")), ..first.clone() });
    network.rtnl.set_down(&ifname("up0")).unwrap();
    assert_eq!(redetect(&network, &second).name, ifname("up1"));
}

#[test]
fn floating_address_is_not_chosen() {
    let mut network = network();
    let first = current(&network, "up1");
    network.rtnl.add_address(&ifname("up1"), "198.51.100.0/32".parse().unwrap()).unwrap();
    network.rtnl.add_address(&ifname("up1"), "2001:db8:1::/128".parse().unwrap()).unwrap();
    assert_eq!(current(&network, "up1"), first, "a /32 or /128 address is chosen last");
    // The address in use is kept even if a fresh selection would pick another.
    let held = Uplink { addresses: vec!["192.0.2.7/24".parse().unwrap()], ..current(&network, "up0") };
    default_route(&mut network.rtnl, AddressFamily::Inet, "up0", 100, RouteProtocol::Static);
    assert_eq!(redetect(&network, &held).addresses[0].to_string(), "192.0.2.7/24");
}

#[test]
fn the_nodes_address_may_be_on_the_loopback_interface() {
    let mut network = network();
    network.rtnl.set_up(&ifname("lo")).unwrap();
    network.rtnl.add_address(&ifname("lo"), "203.0.113.1/32".parse().unwrap()).unwrap();
    let uplink = current(&network, "lo");
    assert_eq!((uplink.addresses[0].to_string().as_str(), u32::from(uplink.mtu)), ("203.0.113.1/32", 1400));
    default_route(&mut network.rtnl, AddressFamily::Inet, "up0", 100, RouteProtocol::Static);
    assert_eq!(u32::from(current(&network, "lo").mtu), 1500, "the MTU of the default route's link");
}

#[test]
fn host_address_gets_the_on_link_prefix() {
    let mut network = network();
    // Reproduce the result of DHCPv6 plus a router advertisement: a /128 address and an on-link /64 route.
    let (up, peer, mtu) = (ifname("up2"), ifname("w2"), 1500.try_into().unwrap());
    network.rtnl.add_veth(&up, mtu, &peer, network.wire.fd()).unwrap();
    network.rtnl.set_up(&up).unwrap();
    network.wire.rtnl().set_up(&peer).unwrap();
    network.rtnl.add_address(&up, "2001:db8:2::5/128".parse().unwrap()).unwrap();
    assert_eq!(current(&network, "up2").addresses[0].to_string(), "2001:db8:2::5/128");
    let mut route = RouteMessage::default();
    route.header.address_family = AddressFamily::Inet6;
    route.header.table = RouteHeader::RT_TABLE_MAIN;
    route.header.protocol = RouteProtocol::Ra;
    route.header.scope = RouteScope::Universe;
    route.header.kind = RouteType::Unicast;
    route.header.destination_prefix_length = 64;
    let prefix: std::net::Ipv6Addr = "2001:db8:2::".parse().unwrap();
    route.attributes.push(RouteAttribute::Destination(prefix.into()));
    route.attributes.push(RouteAttribute::Oif(network.rtnl.index(&up).unwrap()));
    let request = Request::new(RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE);
    assert_eq!(network.rtnl.request(vec![request]), [Ok(())]);
    assert_eq!(current(&network, "up2").addresses[0].to_string(), "2001:db8:2::5/64");
}

#[test]
fn routers_are_found_on_every_link() {
    let network = network();
    let links = |routers: &[&str]| -> Vec<(String, Vec<String>)> {
        let routers: Vec<_> = routers.iter().map(|router| router.parse().unwrap()).collect();
        let mut kernel = network.node.kernel();
        kernel.read(&[]).unwrap();
        let links = kernel.router_links(&routers).unwrap();
        let addresses = |link: &RouterLink| link.addresses.iter().map(ToString::to_string).collect();
        links.iter().map(|link| (link.name.to_string(), addresses(link))).collect()
    };
    let up1 = ("up1".to_owned(), vec!["198.51.100.1/24".to_owned(), "2001:db8:1::1/64".to_owned()]);
    assert_eq!(links(&["198.51.100.254"]), std::slice::from_ref(&up1));
    assert_eq!(links(&["2001:db8:1::fe", "203.0.113.1"]), [up1]);
    assert_eq!(links(&["192.0.2.254", "198.51.100.254"]).len(), 2);
    assert!(links(&["203.0.113.1"]).is_empty());
}

#[test]
fn neighbors_learn_the_nodes_mac_address_and_each_new_one() {
    let Network { node, wire, rtnl: _rtnl } = network();
    for address in ["192.0.2.1", "2001:db8::1"] {
        let entry = [address, "lladdr", "02:00:00:00:00:99", "nud", "reachable", "dev", "w0"];
        run_in_netns(&wire, &[&["ip", "neighbor", "replace"], &entry[..]].concat());
    }
    let addresses = ["192.0.2.1/24", "2001:db8::1/64"].map(|text| text.parse::<InterfaceAddress>().unwrap());
    // Run inside the node's namespace, because the announcement socket is opened in the calling thread's namespace.
    let run = || {
        let mut kernel = Kernel::open(Marks::Node).unwrap();
        kernel.read(&[]).unwrap();
        for mac in ["02:00:00:00:00:01", "02:00:00:00:00:02"] {
            node.rtnl().set_mac(&ifname("up0"), mac.parse().unwrap()).unwrap();
            assert!(kernel.poll_events().underlay);
            let end = Instant::now() + Duration::from_secs(10);
            loop {
                kernel.announce_own(&ifname("up0"), &addresses);
                let known = run_in_netns(&wire, &["ip", "neighbor", "show", "dev", "w0"]);
                if known.matches(mac).count() == addresses.len() {
                    break;
                }
                assert!(Instant::now() < end, "{known}");
            }
        }
    };
    netns::run_in(node.fd(), run).unwrap();
}

#[test]
fn the_host_network_has_floating_addresses_and_no_guests() {
    let network = network();
    let script = "ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0
        ip link add kube-ipvs0 up type veth peer name veth1; ip address add 10.96.0.1/32 dev kube-ipvs0
        ip address add 198.51.100.9/32 dev up1; ip address add 2001:db8:1::2/64 dev up1 nodad preferred_lft 0
        ip route add default via 192.0.2.254; ip route add default via 198.51.100.254 metric 9
        ip route add 10.0.0.0/8 via 192.0.2.254; ip route add 10.0.0.0/7 via 198.51.100.254 table 7; ip rule add lookup 7";
    shell(&network.node, script);
    let mut kernel = network.node.kernel();
    kernel.uplink(&UplinkChoice::DefaultRoute, None, None).unwrap().unwrap();
    let interfaces = kernel.host_network().published();
    let names: Vec<&str> = interfaces.links.iter().map(|link| link.name.as_str()).collect();
    assert_eq!(names, ["up0", "up1"]);
    let addresses: Vec<String> =
        interfaces.links[1].addresses.iter().map(|it| it.address().to_string()).collect();
    assert_eq!(
        addresses,
        ["198.51.100.1", "2001:db8:1::9", "2001:db8:1::1", "198.51.100.9", "2001:db8:1::2"]
    );
    for (destination, link) in [("203.0.113.1", "up0"), ("10.1.2.3", "up1"), ("2001:db8:1::77", "up1")] {
        assert_eq!(
            interfaces.towards(destination.parse().unwrap()).unwrap().name,
            ifname(link),
            "{destination}"
        );
    }
}
