//! Tests which notifications the kernel sends, and when.

use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tartan_dataplane::{Key, Link, Notice, Route, Row, Scope, Sysctl, SysctlKey};
use tartan_kernel::{Kernel, KernelEvents, netns};

use crate::common::*;

/// Returns the rows of a node with one pod.
fn node_and_pod_rows(token: tartan_dataplane::NetnsToken) -> Vec<Row> {
    vec![
        Row::Link(vxlan("tartan.1", 1, "192.0.2.1")),
        Row::Link(veth("tt0123456789ab", token, "eth0")),
        address("tartan.1", "10.244.0.0/32", Scope::Global),
        address("tt0123456789ab", "169.254.1.1/32", Scope::Link),
        address("tt0123456789ab", "fe80::1/64", Scope::Link),
        fdb("tartan.1", "02:00:00:00:00:02", "192.0.2.2"),
        neighbor("tartan.1", "10.244.1.0", "02:00:00:00:00:02"),
        Row::Route(Route {
            source: Some("10.244.0.0".parse().unwrap()),
            ..via("10.244.1.0/24", "10.244.1.0", "tartan.1")
        }),
        Row::Route(onto("10.244.0.7/32", "tt0123456789ab")),
        Row::Route(onto("fd00:10:244::7/128", "tt0123456789ab")),
    ]
}

#[test]
fn applied_steps_are_reported_before_apply_returns() {
    for _ in 0..20 {
        let (node, pod) = (Scratch::new(), Scratch::new());
        let mut kernel = node.kernel();
        let token = kernel.adopt(pod.clone_fd());
        let mut observed = kernel.read(&[]).unwrap();
        let created = node_and_pod_rows(token);
        apply_ok(&mut kernel, &created.iter().cloned().map(create).collect::<Vec<_>>());
        let notices = apply_events(&mut kernel, &mut observed);
        assert!(!notices.lost && !notices.routes_stale && !notices.underlay);
        for row in &created {
            assert_eq!(observed.rows.get(&row.key()), Some(&as_read_back(row)), "{row}");
        }
        apply_ok(&mut kernel, &created.iter().rev().cloned().map(remove).collect::<Vec<_>>());
        assert!(!apply_events(&mut kernel, &mut observed).lost);
        assert!(observed.rows.is_empty(), "{:?}", observed.rows);
    }
}

#[test]
fn only_foreign_changes_affect_the_underlay() {
    let (node, pod) = (Scratch::new(), Scratch::new());
    let mut kernel = node.kernel();
    let token = kernel.adopt(pod.clone_fd());
    kernel.read(&[]).unwrap();
    apply_ok(&mut kernel, &[create(Row::Link(vxlan("tartan.1", 1, "192.0.2.1")))]);
    apply_ok(&mut kernel, &[create(Row::Link(veth("tt0123456789ab", token, "eth0")))]);
    apply_ok(&mut kernel, &[create(address("tartan.1", "10.244.0.0/32", Scope::Global))]);
    apply_ok(&mut kernel, &[create(Row::Route(onto("10.244.0.7/32", "tartan.1")))]);
    assert!(!kernel.poll_events().underlay);
    let mut rtnl = node.rtnl();
    rtnl.add_veth(&ifname("up0"), 1500.try_into().unwrap(), &ifname("up1"), pod.fd()).unwrap();
    assert!(kernel.poll_events().underlay, "a foreign link");
    rtnl.set_up(&ifname("up0")).unwrap();
    let notices = kernel.poll_events();
    assert!(notices.underlay && !notices.routes_stale);
    let is_up = |it: &Notice| matches!(it, Notice::Foreign(name, link) if name.as_str() == "up0" && link.up);
    assert!(notices.rows.iter().any(is_up));
    rtnl.add_address(&ifname("up0"), "192.0.2.1/24".parse().unwrap()).unwrap();
    assert!(kernel.poll_events().underlay, "a foreign address");
    rtnl.add_route(Some("198.51.100.0/24".parse().unwrap()), "192.0.2.254".parse().unwrap()).unwrap();
    assert!(kernel.poll_events().underlay, "a static route");
    shell(&node, "ip route add 203.0.113.0/24 via 192.0.2.254 protocol bird");
    let mut notices = kernel.poll_events();
    // The kernel reports a new link's carrier from a work queue, up to a second later (net/core/link_watch.c).
    notices.rows.retain(|notice| !matches!(notice, Notice::Present(Row::Link(_))));
    assert_eq!(notices, KernelEvents::default(), "a routing daemon's route");
    rtnl.add_route(None, "192.0.2.254".parse().unwrap()).unwrap();
    assert!(kernel.poll_events().underlay, "a default route");
    rtnl.delete_link(&ifname("up0")).unwrap();
    let notices = kernel.poll_events();
    assert!(notices.underlay);
    assert!(notices.rows.contains(&Notice::Gone(Key::Link(ifname("up0")))));
}

#[test]
fn source_removal_makes_routes_stale_and_link_down_reports_them() {
    let node = Scratch::new();
    let mut kernel = node.kernel();
    let link = vxlan("tartan.1", 1, "192.0.2.1");
    let route = Route { source: Some("10.244.0.0".parse().unwrap()), ..onto("10.9.0.0/24", "tartan.1") };
    let source = address("tartan.1", "10.244.0.0/32", Scope::Global);
    apply_ok(
        &mut kernel,
        &[create(Row::Link(link.clone())), create(source.clone()), create(Row::Route(route.clone()))],
    );
    let mut observed = kernel.read(&[]).unwrap();
    apply_ok(&mut kernel, &[remove(source.clone())]);
    assert!(kernel.poll_events().routes_stale);
    assert!(kernel.read_routes().unwrap().is_empty(), "the kernel deleted the route with its source");
    apply_ok(&mut kernel, &[create(source), create(Row::Route(route))]);
    assert!(!apply_events(&mut kernel, &mut observed).routes_stale);
    assert_eq!(kernel.read_routes().unwrap().len(), 1);
    apply_ok(&mut kernel, &[change(&Row::Link(link.clone()), &Row::Link(Link { up: false, ..link }))]);
    assert!(!apply_events(&mut kernel, &mut observed).routes_stale);
    assert_eq!(observed, kernel.read(&[]).unwrap());
    assert!(kernel.read_routes().unwrap().is_empty());
}

/// The kernel first reports that an address was removed. Only then does it delete the IPv4 routes with that source and
/// clear the source of IPv6 routes.
#[test]
fn route_dump_waits_for_source_removal_to_finish() {
    let node = Scratch::new();
    let mut kernel = node.kernel();
    apply_ok(&mut kernel, &[create(Row::Link(vxlan("tartan.1", 1, "192.0.2.1")))]);
    run_in_netns(&node, &["sysctl", "-qw", "net.ipv6.conf.all.forwarding=1"]);
    // Linux 6.1 clears a route's source only if the address was on the route's link.
    let link = "tartan.1";
    let ipv4 = ("10.244.0.0/32", "10.245.0.0/24", false);
    let ipv6 = ("fd00:10:244::/64", "fd00:10:245::/64", true);
    for (own, dst, stays) in [ipv4, ipv6] {
        let source = address(link, own, Scope::Global);
        let without = onto(dst, link);
        let (own_address, _) = own.split_once('/').unwrap();
        let route = Row::Route(Route { source: Some(own_address.parse().unwrap()), ..without.clone() });
        let left: Vec<Row> = stays.then_some(Row::Route(without)).into_iter().collect();
        for _ in 0..100 {
            apply_ok(&mut kernel, &[create(source.clone()), create(route.clone())]);
            kernel.poll_events();
            assert_eq!(kernel.read_routes().unwrap(), std::slice::from_ref(&route));
            std::thread::scope(|scope| {
                scope.spawn(|| run_in_netns(&node, &["ip", "address", "del", own, "dev", link]));
                while !kernel.poll_events().routes_stale {}
                assert_eq!(kernel.read_routes().unwrap(), left);
            });
            apply_ok(&mut kernel, &left.iter().cloned().map(remove).collect::<Vec<_>>());
        }
    }
}

/// Performs the changes of a CNI ADD and DEL. Neither may force the agent to dump whole tables.
#[test]
fn adding_and_removing_a_pod_needs_no_full_read() {
    let (node, pod) = (Scratch::new(), Scratch::new());
    let mut kernel = node.kernel();
    let token = kernel.adopt(pod.clone_fd());
    let base = [
        Row::Link(vxlan("tartan.1", 1, "192.0.2.1")),
        address("tartan.1", "10.244.0.0/32", Scope::Global),
        Row::Route(via("10.244.1.0/24", "10.244.1.0", "tartan.1")),
    ];
    apply_ok(&mut kernel, &base.map(create));
    let mut observed = kernel.read(&[]).unwrap();
    let before = observed.clone();
    let names = ["tt0123456789ab", "tt0123456789ac"];
    for (number, name) in names.into_iter().enumerate() {
        let source = Some("10.244.0.0".parse().unwrap());
        let link = Row::Link(veth(name, token, &format!("eth{number}")));
        let rows = [
            address(name, "169.254.1.1/32", Scope::Link),
            address(name, "fe80::1/64", Scope::Link),
            Row::Route(Route { source, ..onto(&format!("10.244.0.{}/32", number + 7), name) }),
            Row::Route(onto(&format!("fd00:10:244::{}/128", number + 7), name)),
        ];
        apply_ok(&mut kernel, &[create(link)]);
        apply_ok(&mut kernel, &rows.map(create));
        assert_no_reread_needed(&apply_events(&mut kernel, &mut observed));
        assert_eq!(observed, kernel.read(&[]).unwrap());
    }
    let ups = names.map(|name| observed.rows.link(&ifname(name)).unwrap().clone());
    let downs = ups.clone().map(|link| Link { up: false, ..link });
    for (up, down) in ups.into_iter().zip(downs.clone()) {
        apply_ok(&mut kernel, &[change(&Row::Link(up), &Row::Link(down))]);
        assert_no_reread_needed(&apply_events(&mut kernel, &mut observed));
    }
    assert_eq!(observed, node.kernel().read(&[]).unwrap());
    apply_ok(&mut kernel, &downs.map(|link| remove(Row::Link(link))));
    assert_no_reread_needed(&apply_events(&mut kernel, &mut observed));
    assert_eq!(observed, before);
    assert_eq!(observed, kernel.read(&[]).unwrap());
}

fn assert_no_reread_needed(notices: &KernelEvents) {
    assert!(!notices.underlay && !notices.routes_stale && !notices.lost, "{notices:?}");
}

#[test]
fn link_deleted_with_its_pod_namespace_is_reported() {
    let node = Scratch::new();
    let pod = Scratch::new();
    let mut kernel = node.kernel();
    let token = kernel.adopt(pod.clone_fd());
    let mut observed = kernel.read(&[]).unwrap();
    apply_ok(&mut kernel, &[create(Row::Link(veth("tt0123456789ab", token, "eth0")))]);
    apply_events(&mut kernel, &mut observed);
    assert!(!is_readable(&kernel, 0));
    kernel.release(token);
    assert!(kernel.netns(token).is_none());
    drop(pod);
    let end = Instant::now() + Duration::from_secs(20);
    while !observed.rows.is_empty() && Instant::now() < end {
        assert!(is_readable(&kernel, 20_000), "a notification arrives");
        apply_events(&mut kernel, &mut observed);
    }
    assert!(observed.rows.is_empty());
}

#[test]
fn port_that_leaves_its_bridge_is_not_reported_as_deleted() {
    let node = Scratch::new();
    let mut kernel = node.kernel();
    let mut observed = kernel.read(&[]).unwrap();
    let port =
        Link { master: Some(ifname("tartan0")), hairpin_nat: true, ..vxlan("tartan.1", 1, "192.0.2.1") };
    apply_ok(&mut kernel, &[create(Row::Link(bridge("tartan0"))), create(Row::Link(port.clone()))]);
    apply_ok(&mut kernel, &[remove(Row::Link(bridge("tartan0")))]);
    apply_events(&mut kernel, &mut observed);
    assert_eq!(observed.rows.link(&port.name), Some(&Link { master: None, hairpin_nat: false, ..port }));
    assert_eq!(observed, kernel.read(&[]).unwrap());
}

fn is_readable(kernel: &Kernel, milliseconds: u16) -> bool {
    let fds = kernel.event_fds().map(|fd| PollFd::new(fd, PollFlags::POLLIN));
    let mut fds: Vec<PollFd<'_>> = fds.collect();
    poll(&mut fds, PollTimeout::from(milliseconds)).unwrap() > 0
}

#[test]
fn external_sysctl_changes_are_reported() {
    let (node, pod) = (Scratch::new(), Scratch::new());
    let mut kernel = node.kernel();
    let token = kernel.adopt(pod.clone_fd());
    kernel.read(&[]).unwrap();
    apply_ok(&mut kernel, &[create(Row::Link(veth("tt0123456789ab", token, "eth0")))]);
    let mut rtnl = node.rtnl();
    rtnl.add_veth(&ifname("up0"), 1500.try_into().unwrap(), &ifname("up1"), pod.fd()).unwrap();
    let link = ifname("tt0123456789ab");
    let keys = [
        // This must come before the global forwarding sysctl, which overwrites the value of every link.
        SysctlKey::LinkForward(link),
        SysctlKey::Ipv4Forward,
        SysctlKey::Ipv6Forward,
    ];
    let write = |key: &SysctlKey, value: &str| {
        let path = format!("/proc/sys/{}", key.path());
        netns::run_in(node.fd(), || std::fs::write(path, value)).unwrap().unwrap();
    };
    // These sysctls have not been read yet, so their changes are not reported.
    keys.iter().for_each(|key| write(key, "0"));
    let sysctl_notices = |notices: KernelEvents| {
        let settings =
            notices.rows.into_iter().filter(|notice| matches!(notice, Notice::Present(Row::Sysctl(_))));
        settings.collect::<Vec<_>>()
    };
    assert_eq!(sysctl_notices(kernel.poll_events()), []);
    let mut observed = kernel.read(&keys).unwrap();
    for key in &keys {
        assert!(!is_readable(&kernel, 0));
        write(key, "1");
        assert!(is_readable(&kernel, 0), "{key:?}");
        let setting = Notice::Present(Row::Sysctl(Sysctl { key: key.clone(), value: 1 }));
        assert!(sysctl_notices(apply_events(&mut kernel, &mut observed)).contains(&setting), "{key:?}");
        assert_eq!(observed, kernel.read(&keys).unwrap());
    }
    // A recreated link has new sysctl files, which must be watched like the old ones.
    rtnl.delete_link(&ifname("up0")).unwrap();
    rtnl.add_veth(&ifname("up0"), 1500.try_into().unwrap(), &ifname("up1"), pod.fd()).unwrap();
    apply_events(&mut kernel, &mut observed);
    let accept = keys.last().unwrap();
    write(accept, "2");
    let setting = Notice::Present(Row::Sysctl(Sysctl { key: accept.clone(), value: 2 }));
    assert_eq!(sysctl_notices(kernel.poll_events()), [setting]);
}
