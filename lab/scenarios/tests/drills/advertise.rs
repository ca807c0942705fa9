//! Tests that a node keeps an IPv6 default route from router advertisements although it enables forwarding.

use std::fs;
use std::net::{Ipv6Addr, SocketAddrV6};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn6, sendto, setsockopt, socket,
    sockopt,
};
use tartan_kernel::{Rtnl, netns};
use tartan_scenarios::{Lab, wait_until};

#[test]
fn forwarding_keeps_an_advertised_default_route() {
    let lab = Lab::up("t-advertise", &["--nodes", "1", "--pods", "1", "--family", "dual"]);
    // The first advertisement arrives after forwarding is enabled.
    assert_eq!(read(&lab, "ipv6/conf/all/forwarding"), "1");
    advertise(&lab, 0, 600);
    wait_for(&lab, "the advertised route is accepted", |lab| lifetime(lab).is_some());
    lab.lab(&["fault", "add", "stop", "n1"]).ok();
    // Reset the sysctls to those of a node that never ran an agent.
    write(&lab, "ipv6/conf/eth0/accept_ra", "1");
    write(&lab, "ipv6/conf/all/forwarding", "0");
    advertise(&lab, 0, 600);
    wait_for(&lab, "the route is installed", |lab| lifetime(lab).is_some());
    // Control: without the agent, enabling forwarding removes the route. This shows that the test can fail.
    write(&lab, "ipv6/conf/all/forwarding", "1");
    assert_eq!(lifetime(&lab), None, "this kernel keeps the route by itself");
    write(&lab, "ipv6/conf/all/forwarding", "0");
    advertise(&lab, 0, 20);
    wait_for(&lab, "the route is installed again", |lab| lifetime(lab).is_some());

    lab.lab(&["fault", "clear"]).ok();
    assert_eq!(read(&lab, "ipv6/conf/all/forwarding"), "1");
    assert!(lifetime(&lab).is_some_and(|left| left <= 20), "{:?}", lifetime(&lab));
    advertise(&lab, 0, 600);
    wait_for(&lab, "the route's lifetime is renewed", |lab| lifetime(lab).is_some_and(|left| left > 500));

    // Another process resets `accept_ra`. The agent can detect this only by watching the file.
    write(&lab, "ipv6/conf/eth0/accept_ra", "1");
    wait_for(&lab, "accept_ra is restored", |lab| read(lab, "ipv6/conf/eth0/accept_ra") == "2");
    advertise(&lab, 0, 1200);
    wait_for(&lab, "advertisements are accepted", |lab| lifetime(lab).is_some_and(|left| left > 1000));
    lab.assert_full(1, &[]);
}

#[test]
fn each_link_accepts_or_refuses_advertisements_as_before() {
    let lab = Lab::up("t-advertise", &["--nodes", "1", "--pods", "1", "--family", "dual", "--uplinks", "3"]);
    let learned = |lab: &Lab, link: &str| {
        !lab.on_node("n1", &["ip", "-6", "route", "show", "default", "proto", "ra", "dev", link]).is_empty()
    };
    lab.lab(&["fault", "add", "stop", "n1"]).ok();
    write(&lab, "ipv6/conf/all/forwarding", "0");
    write(&lab, "ipv6/conf/eth1/accept_ra", "1");
    advertise(&lab, 1, 600);
    wait_for(&lab, "the route is installed", |lab| learned(lab, "eth1"));
    // A network manager handles the uplink, and release 0.4.0 has overridden another on the third link.
    write(&lab, "ipv6/conf/eth0/accept_ra", "0");
    lab.on_node(
        "n1",
        &[
            "ip", "-6", "route", "add", "default", "via", "fe80::99", "dev", "eth0", "proto", "ra", "metric",
            "9",
        ],
    );
    let file = lab.file("n1", "state/sysctls.json");
    let mut saved: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    saved["net/ipv6/conf/eth2/accept_ra"] = "0".into();
    fs::write(&file, saved.to_string()).unwrap();
    assert_eq!(read(&lab, "ipv6/conf/eth2/accept_ra"), "2");

    lab.lab(&["fault", "clear"]).ok();
    assert_eq!(read(&lab, "ipv6/conf/all/forwarding"), "1");
    assert!(learned(&lab, "eth1"));
    let values = |lab: &Lab, links: &[&str]| -> String {
        links.iter().map(|link| read(lab, &format!("ipv6/conf/{link}/accept_ra"))).collect()
    };
    assert_eq!(values(&lab, &["eth0", "eth1", "eth2"]), "020");

    write(&lab, "ipv6/conf/eth1/accept_ra", "0");
    lab.on_node(
        "n1",
        &["sh", "-c", "ip link add docker0 type bridge; ip link add late type veth peer name veth1"],
    );
    wait_for(&lab, "a new link accepts advertisements", |lab| values(lab, &["late"]) == "2");
    assert_eq!(values(&lab, &["eth1", "docker0", "veth1", "tartan.1"]), "0111");
}

#[track_caller]
fn wait_for(lab: &Lab, what: &str, holds: impl Fn(&Lab) -> bool) {
    wait_until(what, Duration::from_secs(5), || holds(lab));
}

/// Returns the remaining lifetime of the advertised default route in seconds, or `None` if there is no such route.
fn lifetime(lab: &Lab) -> Option<u64> {
    let routes = lab.on_node("n1", &["ip", "-6", "route", "show", "default", "proto", "ra"]);
    let words: Vec<&str> = routes.split_whitespace().collect();
    let at = words.iter().position(|word| *word == "expires")?;
    words[at + 1].trim_end_matches("sec").parse().ok()
}

fn write(lab: &Lab, setting: &str, value: &str) {
    let node = netns::open(&lab.netns("n1")).expect("the node");
    let path = format!("/proc/sys/net/{setting}");
    netns::run_in(node.as_fd(), || fs::write(&path, value)).expect("to enter").expect("a setting");
}

fn read(lab: &Lab, setting: &str) -> String {
    let node = netns::open(&lab.netns("n1")).expect("the node");
    let path = format!("/proc/sys/net/{setting}");
    let text = netns::run_in(node.as_fd(), || fs::read_to_string(&path)).expect("to enter");
    text.expect("a setting").trim().into()
}

/// Sends a router advertisement (RFC 4861, section 4.2) to `ethLINK`, with a router lifetime of `lifetime` seconds.
fn advertise(lab: &Lab, link: usize, lifetime: u16) {
    let node = link_local(lab, &format!("eth{link}"));
    let wire = netns::open(&lab.netns("wire")).expect("the wire");
    let index = Rtnl::open_in(wire.as_fd())
        .expect("its kernel")
        .index(&["wire", "wire2", "wire3"][link].parse().expect("a name"));
    let to = SockaddrIn6::from(SocketAddrV6::new(node, 0, 0, index.expect("the router's link")));
    let socket = netns::run_in(wire.as_fd(), || {
        socket(AddressFamily::Inet6, SockType::Raw, SockFlag::empty(), SockProtocol::IcmpV6)
    });
    let socket = socket.expect("to enter").expect("a raw socket");
    // The node ignores an advertisement whose hop limit is not 255 (RFC 4861, section 6.1.2).
    setsockopt(&socket, sockopt::Ipv6Ttl, &255).expect("a hop limit");
    let [high, low] = lifetime.to_be_bytes();
    // The fields are type, code, checksum (set by the kernel), hop limit, flags, lifetime, reachable time and retransmission
    // timer.
    let message = [134, 0, 0, 0, 64, 0, high, low, 0, 0, 0, 0, 0, 0, 0, 0];
    // Retry, because sending fails while the router's own address is tentative.
    wait_for(lab, "the router may send", |_| {
        sendto(socket.as_raw_fd(), &message, &to, MsgFlags::empty()).is_ok()
    });
}

/// Returns the link-local address of one of the node's links.
fn link_local(lab: &Lab, link: &str) -> Ipv6Addr {
    let text = lab.on_node("n1", &["ip", "-6", "-o", "address", "show", "dev", link, "scope", "link"]);
    let word = text.split_whitespace().nth(3).expect("an address");
    word.split('/').next().expect("text").parse().expect("an address")
}
