//! Tests the choice of the uplink, the interface to the other nodes, on hosts that have several candidates or none.

use std::time::Duration;

use nix::sys::signal::Signal;
use tartan_scenarios::{Lab, wait_until};

use crate::{OUTSIDE, WAIT_TIMEOUT, assert_reached, sh, told, unset, uplink};

#[test]
fn a_virtual_ip_is_not_used_as_the_node_address() {
    let lab = Lab::up("t-hosts", &["--nodes", "2", "--pods", "1", "--set", "paths=[direct, vxlan]"]);
    // A virtual IP address is permanent, whereas the node's own address from DHCP has a limited lifetime.
    for node in ["1", "2"] {
        let address = format!("172.30.0.{node}/16 dev eth0 valid_lft 3600 preferred_lft 3600");
        sh(
            &lab,
            &format!("n{node}"),
            &format!("ip address change {address}; ip address add 172.30.0.100/32 dev eth0"),
        );
    }
    // The agent looks for its uplink at most every 100 ms.
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(uplink(&lab, "n1"), "eth0 172.30.0.1/16");
    lab.end_agent("n1", Signal::SIGKILL);
    std::fs::remove_file(lab.file("n1", "state/records.db")).expect("records");
    lab.start_healthy("n1");
    assert_eq!(uplink(&lab, "n1"), "eth0 172.30.0.1/16");
    let peers = lab.ask("n2", &["peers"]);
    assert_eq!(peers[0]["path"], "direct", "{peers}");
    assert_eq!(peers[0]["address"], "172.30.0.1", "{peers}");
}

#[test]
fn the_current_uplink_is_kept_when_there_are_several() {
    let lab = Lab::up("t-hosts", &["--nodes", "2", "--pods", "1"]);
    lab.end_agent("n1", Signal::SIGTERM);
    unset(&lab, "n1", "interface");
    // A default route with two next hops, the first of which is down.
    let cards = "ip link add eth1 type veth peer name sw1; ip link set eth1 up; ip link set sw1 up
        ip address add 172.27.0.1/24 dev eth1
        ip route replace default nexthop via 172.27.0.254 dev eth1 nexthop via 172.30.255.254 dev eth0
        ip link set eth1 down";
    sh(&lab, "n1", cards);
    lab.start_healthy("n1");
    assert_eq!(uplink(&lab, "n1"), "eth0 172.30.0.1/16");
    // Add a modem whose default route has a lower metric than that of the wired network.
    let modem = "ip route del default; ip route add default via 172.30.255.254 metric 100
        ip link add usb0 type veth peer name modem; ip link set usb0 up; ip link set modem up
        ip address add 192.168.8.100/24 dev usb0; ip route add default via 192.168.8.1 metric 50";
    sh(&lab, "n1", modem);
    wait_until("the preferred default route is reported", WAIT_TIMEOUT, || {
        told(&lab, "n1", "OtherDefaultRoute").contains("usb0")
    });
    assert_eq!(uplink(&lab, "n1"), "eth0 172.30.0.1/16");
    lab.assert_full(2, &[]);
    // The node keeps its uplink when the uplink's default route disappears, even if the agent restarts in the meantime.
    sh(&lab, "n1", "ip route del default via 172.30.255.254");
    lab.end_agent("n1", Signal::SIGKILL);
    lab.start_healthy("n1");
    assert_eq!(uplink(&lab, "n1"), "eth0 172.30.0.1/16");
    lab.assert_full(2, &[]);
}

#[test]
fn forwarding_on_the_uplink_is_restored() {
    let lab = Lab::up("t-hosts", &["--nodes", "1", "--pods", "1"]);
    assert_reached(&lab, "p1", OUTSIDE);
    // Disable forwarding on the uplink, as systemd-networkd does on each link that it manages.
    sh(&lab, "n1", "echo 0 >/proc/sys/net/ipv4/conf/eth0/forwarding");
    let is_back = || sh(&lab, "n1", "cat /proc/sys/net/ipv4/conf/eth0/forwarding") == "1\n";
    wait_until("forwarding is back", WAIT_TIMEOUT, is_back);
    assert_reached(&lab, "p1", OUTSIDE);
}

#[test]
fn nodes_with_host_prefixes_use_direct_paths_on_one_link() {
    let lab =
        Lab::up("t-hosts", &["--nodes", "2", "--pods", "1", "--family", "ipv6", "--set", "paths=[direct]"]);
    // DHCPv6 assigns a /128 address, and a router advertisement provides the on-link prefix.
    for node in ["1", "2"] {
        let change = format!(
            "ip address del fd00:30::{node}/64 dev eth0; ip address add fd00:30::{node}/128 dev eth0 nodad
             ip route replace fd00:30::/64 dev eth0 proto ra metric 256
             ip route replace default via fd00:30::ffff:fffe dev eth0 2>/dev/null || true"
        );
        sh(&lab, &format!("n{node}"), &change);
    }
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "{}", lab.ask("n1", &["peers"]));
    assert_eq!(lab.ask("n1", &["peers"])[0]["path"], "direct");
}

#[test]
fn a_nodes_address_may_be_on_the_loopback_interface() {
    let lab = Lab::up("t-hosts", &["--nodes", "2", "--pods", "1"]);
    for (node, other) in [("1", "2"), ("2", "1")] {
        let name = format!("n{node}");
        lab.end_agent(&name, Signal::SIGTERM);
        unset(&lab, &name, "interface");
        // The links have no addresses of their own, and the routes specify the source address.
        let change = format!(
            "ip address add 10.99.0.{node}/32 dev lo; ip address flush dev eth0; ip route add 172.30.255.254 dev eth0
             ip route add 10.99.0.{other} dev eth0 src 10.99.0.{node}
             ip route add default via 172.30.255.254 dev eth0 src 10.99.0.{node}"
        );
        sh(&lab, &name, &change);
    }
    lab.start_agent("n1");
    // n1 detects the loopback interface automatically. On n2, configure it by name.
    let file = lab.file("n2", "tartand.toml");
    let text = std::fs::read_to_string(&file).expect("a configuration");
    std::fs::write(&file, text + "interface = \"lo\"\n").expect("to write");
    lab.start_agent("n2");
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "{}", lab.status("n1"));
    assert_eq!(
        (uplink(&lab, "n1"), uplink(&lab, "n2")),
        ("lo 10.99.0.1/32".into(), "lo 10.99.0.2/32".into())
    );
    // Probes that were lost before n2 started can keep a node unhealthy for another moment.
    let uplink = lab.status("n2")["uplink"].clone();
    assert_eq!(uplink["mtu"], lab.status("n1")["uplink"]["mtu"]);
    lab.wait_until_healthy(&["n1", "n2"]);
    assert!(
        uplink["mtu"].as_u64().expect("a number") < 9500,
        "expected the MTU of the physical link: {uplink}"
    );
}

#[test]
fn a_machine_without_a_network_runs_its_pods() {
    let lab = Lab::up("t-hosts", &["--nodes", "1", "--pods", "0"]);
    lab.end_agent("n1", Signal::SIGTERM);
    unset(&lab, "n1", "interface");
    // Simulate a first start without a network: no carrier, no DHCP lease, and no saved state.
    sh(&lab, "n1", "ip address flush dev eth0; ip link set eth0 down");
    std::fs::remove_file(lab.file("n1", "state/records.db")).expect("records");
    lab.start_agent("n1");
    for pod in ["p1", "p2"] {
        lab.lab(&["pod", "add", pod, "--node", "n1"]).ok();
    }
    lab.assert_full(2, &[]);
    // Deleting a pod also works without an uplink.
    lab.lab(&["pod", "rm", "p2"]).ok();
    let links = || sh(&lab, "n1", "ip -o link").matches(": tt").count();
    wait_until("the link of a pod that was deleted is gone", WAIT_TIMEOUT, || links() == 1);
    // Connect the node to an isolated network, which has no default route.
    sh(&lab, "n1", "ip link set eth0 up; ip address add 172.30.0.1/16 dev eth0");
    wait_until("the uplink is found", WAIT_TIMEOUT, || uplink(&lab, "n1") == "eth0 172.30.0.1/16");
    lab.wait_until_healthy(&["n1"]);
    lab.assert_full(1, &[]);
}
