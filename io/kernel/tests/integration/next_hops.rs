//! Tests multipath routes: writing, reading back, notifications, changes, and removal by the kernel.

use std::num::NonZeroU8;

use tartan_dataplane::{KernelState, NextHop, NextHops, Route, RouteKind, Row, Scope, Step};
use tartan_kernel::{Kernel, Rtnl};

use crate::common::*;

/// A destination, and a gateway on each of the three links.
type Case = (&'static str, [(&'static str, &'static str); 3]);

/// In each case, the last next hop is on a link that Tartan does not own.
const CASES: [Case; 3] = [
    ("10.9.0.0/24", [("10.1.0.9", "tartan0"), ("10.2.0.9", "tartan1"), ("192.0.2.9", "up0")]),
    ("fd09::/64", [("fd01::9", "tartan0"), ("fe80::9", "tartan1"), ("2001:db8::9", "up0")]),
    // An IPv4 route with both IPv4 and IPv6 gateways (RFC 8950).
    ("10.9.1.0/24", [("fe80::9", "tartan0"), ("10.2.0.9", "tartan1"), ("fe80::9", "up0")]),
];

fn multipath_route(dst: &str, hops: &[(&str, &str)], weight: u8) -> Row {
    let weight = NonZeroU8::new(weight).unwrap();
    let hop = |(gateway, link): &(&str, &str)| NextHop::new(gateway.parse().unwrap(), ifname(link));
    let heavy = hops.iter().take(1).map(|first| NextHop { weight, ..hop(first) });
    let next_hops = NextHops::new(heavy.chain(hops.iter().skip(1).map(hop))).unwrap();
    Row::Route(Route { kind: RouteKind::Via { next_hops }, ..onto(dst, "up0") })
}

/// Creates a node with two Tartan bridges and one foreign link, each with an IPv4 and an IPv6 address.
fn node() -> (Scratch, Scratch, Kernel, Rtnl) {
    let (node, wire) = (Scratch::new(), Scratch::new());
    let (mut kernel, mut rtnl) = (node.kernel(), node.rtnl());
    rtnl.add_veth(&ifname("up0"), 1500.try_into().unwrap(), &ifname("w0"), wire.fd()).unwrap();
    rtnl.set_up(&ifname("up0")).unwrap();
    wire.rtnl().set_up(&ifname("w0")).unwrap();
    for own in ["192.0.2.1/24", "2001:db8::1/64"] {
        rtnl.add_address(&ifname("up0"), own.parse().unwrap()).unwrap();
    }
    for (link, own) in
        [("tartan0", ["10.1.0.1/24", "fd01::1/64"]), ("tartan1", ["10.2.0.1/24", "fd02::1/64"])]
    {
        apply_ok(&mut kernel, &[create(Row::Link(bridge(link)))]);
        apply_ok(&mut kernel, &own.map(|own| create(address(link, own, Scope::Global))));
    }
    (node, wire, kernel, rtnl)
}

/// Applies notifications as the reconciler does, reading the routes again if they are stale. Asserts that the result
/// matches a full read.
fn catch_up(kernel: &mut Kernel, observed: &mut KernelState) {
    if apply_events(kernel, observed).routes_stale {
        observed.rows.retain(|row| !matches!(row, Row::Route(_)));
        observed.rows.extend(kernel.read_routes().unwrap());
    }
    assert_eq!(*observed, kernel.read(&[]).unwrap());
}

#[test]
fn the_set_of_next_hops_changes_without_losing_the_route() {
    let (_node, _wire, mut kernel, _) = node();
    for (dst, [a, b, c]) in CASES {
        let sets = [
            multipath_route(dst, &[a, b], 3),
            multipath_route(dst, &[a, b, c], 1),
            multipath_route(dst, &[c], 1),
            multipath_route(dst, &[b, c], 200),
        ];
        let mut observed = kernel.read(&[]).unwrap();
        let before = observed.clone();
        apply_ok(&mut kernel, &[create(sets[0].clone())]);
        assert!(!apply_events(&mut kernel, &mut observed).routes_stale);
        assert_eq!(observed.rows.get(&sets[0].key()), Some(&sets[0]));
        for (from, to) in sets.iter().zip(sets.iter().cycle().skip(1)) {
            apply_ok(&mut kernel, &[change(from, to)]);
            let events = kernel.poll_events();
            assert!(!events.routes_stale, "{from} to {to}");
            for notice in events.rows {
                observed.observe(notice);
                let is_there = |row: &Row| matches!(row, Row::Route(route) if route.dst.to_string() == dst);
                assert!(observed.rows.iter().any(is_there), "{dst} is missing for a moment");
            }
            assert_eq!(observed.rows.get(&to.key()), Some(to));
            assert_eq!(observed, kernel.read(&[]).unwrap());
        }
        for _ in ["there", "gone already"] {
            apply_ok(&mut kernel, &[remove(sets[0].clone())]);
            assert!(!apply_events(&mut kernel, &mut observed).routes_stale);
            assert_eq!(observed, before);
            assert_eq!(kernel.read(&[]).unwrap(), before);
        }
    }
}

#[test]
fn kernel_model_loses_the_same_next_hops_as_the_kernel() {
    let bridge_goes: &[&str] = &["tartan0"];
    for gone in [bridge_goes, &["tartan0", "tartan1"]] {
        for is_removed in [false, true] {
            let (_node, _wire, mut kernel, _) = node();
            let routes = CASES.map(|(dst, [a, b, _])| multipath_route(dst, &[a, b], 3));
            apply_ok(&mut kernel, &routes.map(create));
            let mut observed = kernel.read(&[]).unwrap();
            let mut model = observed.clone();
            for link in gone {
                let from = Row::Link(bridge(link));
                let down = Row::Link(tartan_dataplane::Link { up: false, ..bridge(link) });
                let step = if is_removed { remove(from) } else { change(&from, &down) };
                model.apply_step(&step).unwrap();
                apply_ok(&mut kernel, &[step]);
                catch_up(&mut kernel, &mut observed);
                assert_eq!(observed, model, "{link} removed: {is_removed}");
            }
        }
    }
}

/// The link goes down and up again without Tartan writing anything. The kernel skips the next hop while the link is
/// down.
#[test]
fn next_hops_survive_a_flap_of_a_foreign_link() {
    let (_node, _wire, mut kernel, mut rtnl) = node();
    let routes = CASES.map(|(dst, [a, _, c])| multipath_route(dst, &[a, c], 3));
    let steps: Vec<Step> = routes.iter().cloned().map(create).collect();
    apply_ok(&mut kernel, &steps);
    let mut observed = kernel.read(&[]).unwrap();
    rtnl.set_down(&ifname("up0")).unwrap();
    catch_up(&mut kernel, &mut observed);
    rtnl.set_up(&ifname("up0")).unwrap();
    catch_up(&mut kernel, &mut observed);
    assert!(routes.iter().all(|route| observed.rows.get(&route.key()) == Some(route)));
    rtnl.delete_link(&ifname("up0")).unwrap();
    catch_up(&mut kernel, &mut observed);
    let left = routes.iter().filter(|route| observed.rows.get(&route.key()).is_some());
    assert_eq!(left.map(Row::to_string).collect::<Vec<_>>(), [routes[1].to_string()], "IPv6 keeps the other");
}
