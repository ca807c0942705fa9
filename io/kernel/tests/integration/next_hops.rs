//! Routes with several next hops: written, read back, heard of, changed and taken away by the kernel.

use std::num::NonZeroU8;

use tartan_dataplane::{KernelState, NextHop, NextHops, Route, RouteKind, Row, Scope, Step};
use tartan_kernel::{Kernel, Rtnl};

use crate::common::*;

/// A destination, and a next hop of its family on each of the three links.
type Case = (&'static str, [(&'static str, &'static str); 3]);

/// The last is on a link of others.
const CASES: [Case; 3] = [
    ("10.9.0.0/24", [("10.1.0.9", "tartan0"), ("10.2.0.9", "tartan1"), ("192.0.2.9", "up0")]),
    ("fd09::/64", [("fd01::9", "tartan0"), ("fe80::9", "tartan1"), ("2001:db8::9", "up0")]),
    // By routers of either family (RFC 8950).
    ("10.9.1.0/24", [("fe80::9", "tartan0"), ("10.2.0.9", "tartan1"), ("fe80::9", "up0")]),
];

fn by(dst: &str, hops: &[(&str, &str)], weight: u8) -> Row {
    let weight = NonZeroU8::new(weight).unwrap();
    let hop = |(gateway, link): &(&str, &str)| NextHop::new(gateway.parse().unwrap(), ifname(link));
    let heavy = hops.iter().take(1).map(|first| NextHop { weight, ..hop(first) });
    let next_hops = NextHops::new(heavy.chain(hops.iter().skip(1).map(hop))).unwrap();
    Row::Route(Route { kind: RouteKind::Via { next_hops }, ..onto(dst, "up0") })
}

/// Two bridges of ours and a link of others, each with addresses of both families.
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
        done(&mut kernel, &[create(Row::Link(bridge(link)))]);
        done(&mut kernel, &own.map(|own| create(address(link, own, Scope::Global))));
    }
    (node, wire, kernel, rtnl)
}

/// Takes in notifications as the reconciler does, which reads the routes again where these are not enough.
fn catch_up(kernel: &mut Kernel, heard: &mut KernelState) {
    if follow(kernel, heard).routes_stale {
        heard.rows.retain(|row| !matches!(row, Row::Route(_)));
        heard.rows.extend(kernel.read_routes().unwrap());
    }
    assert_eq!(*heard, kernel.read(&[]).unwrap());
}

#[test]
fn the_set_of_next_hops_changes_without_losing_the_route() {
    let (_node, _wire, mut kernel, _) = node();
    for (dst, [a, b, c]) in CASES {
        let sets = [by(dst, &[a, b], 3), by(dst, &[a, b, c], 1), by(dst, &[c], 1), by(dst, &[b, c], 200)];
        let mut heard = kernel.read(&[]).unwrap();
        let before = heard.clone();
        done(&mut kernel, &[create(sets[0].clone())]);
        assert!(!follow(&mut kernel, &mut heard).routes_stale);
        assert_eq!(heard.rows.get(&sets[0].key()), Some(&sets[0]));
        for (from, to) in sets.iter().zip(sets.iter().cycle().skip(1)) {
            done(&mut kernel, &[change(from, to)]);
            let events = kernel.poll_events();
            assert!(!events.routes_stale, "{from} to {to}");
            for notice in events.rows {
                heard.observe(notice);
                let is_there = |row: &Row| matches!(row, Row::Route(route) if route.dst.to_string() == dst);
                assert!(heard.rows.iter().any(is_there), "{dst} is missing for a moment");
            }
            assert_eq!(heard.rows.get(&to.key()), Some(to));
            assert_eq!(heard, kernel.read(&[]).unwrap());
        }
        for _ in ["there", "gone already"] {
            done(&mut kernel, &[remove(sets[0].clone())]);
            assert!(!follow(&mut kernel, &mut heard).routes_stale);
            assert_eq!(heard, before);
            assert_eq!(kernel.read(&[]).unwrap(), before);
        }
    }
}

#[test]
fn a_kernel_made_of_data_loses_the_same_next_hops() {
    let bridge_goes: &[&str] = &["tartan0"];
    for gone in [bridge_goes, &["tartan0", "tartan1"]] {
        for is_removed in [false, true] {
            let (_node, _wire, mut kernel, _) = node();
            let routes = CASES.map(|(dst, [a, b, _])| by(dst, &[a, b], 3));
            done(&mut kernel, &routes.map(create));
            let mut heard = kernel.read(&[]).unwrap();
            let mut model = heard.clone();
            for link in gone {
                let from = Row::Link(bridge(link));
                let down = Row::Link(tartan_dataplane::Link { up: false, ..bridge(link) });
                let step = if is_removed { remove(from) } else { change(&from, &down) };
                model.act(&step).unwrap();
                done(&mut kernel, &[step]);
                catch_up(&mut kernel, &mut heard);
                assert_eq!(heard, model, "{link} removed: {is_removed}");
            }
        }
    }
}

/// Down and up again, with nothing written by us: the kernel skips the next hop meanwhile.
#[test]
fn a_link_of_others_comes_back_with_its_next_hops() {
    let (_node, _wire, mut kernel, mut rtnl) = node();
    let routes = CASES.map(|(dst, [a, _, c])| by(dst, &[a, c], 3));
    let steps: Vec<Step> = routes.iter().cloned().map(create).collect();
    done(&mut kernel, &steps);
    let mut heard = kernel.read(&[]).unwrap();
    rtnl.set_down(&ifname("up0")).unwrap();
    catch_up(&mut kernel, &mut heard);
    rtnl.set_up(&ifname("up0")).unwrap();
    catch_up(&mut kernel, &mut heard);
    assert!(routes.iter().all(|route| heard.rows.get(&route.key()) == Some(route)));
    rtnl.delete_link(&ifname("up0")).unwrap();
    catch_up(&mut kernel, &mut heard);
    let left = routes.iter().filter(|route| heard.rows.get(&route.key()).is_some());
    assert_eq!(left.map(Row::to_string).collect::<Vec<_>>(), [routes[1].to_string()], "IPv6 keeps the other");
}
