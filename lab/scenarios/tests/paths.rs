//! Tests of paths between nodes: direct routes to peers on the same link, tunnels to other peers, and nodes behind NAT.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::AsFd;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;
use tartan_kernel::{Rtnl, netns};
use tartan_scenarios::{Lab, Probe, figures, holds_within, inside, programs, run_command, wait_until};

/// A generous timeout for changes that should happen immediately.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node's health may take to reach another node. An agent publishes a change up to 3.5 s after it happens.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before an agent retries a failed step.
const RETRY: Duration = Duration::from_secs(1);
/// Number of attempts to observe a repair within `RETRY`. On a busy machine, the observation itself may take longer.
const MAX_ATTEMPTS: usize = 10;
/// Number of nftables rules in each of two nested chains. A packet traverses the square of this number, which takes about 2 ms.
const RULES: usize = 500;
const IPV4_POOL: &str = "pools: [{cidr: 10.244.0.0/16}]";
const POOLS: &str = "pools: [{cidr: 10.244.0.0/16}, {cidr: \"fd00:10:244::/56\"}]";

fn set(what: &str) -> [&str; 2] {
    ["--set", what]
}

fn peer(lab: &Lab, node: &str, name: &str) -> Value {
    let rows = lab.ask(node, &["peers"]);
    rows.as_array().expect("a list").iter().find(|row| row["node"] == name).expect("the peer").clone()
}

fn path(lab: &Lab, node: &str, name: &str) -> String {
    peer(lab, node, name)["path"].as_str().unwrap_or("none").into()
}

/// Returns a node's IPv4 and IPv6 routes to the pods of other nodes.
fn routes(lab: &Lab, node: &str) -> Vec<String> {
    let lists =
        ["-4", "-6"].map(|family| lab.on_node(node, &["ip", family, "route", "show", "proto", "116"]));
    let lines = lists.iter().flat_map(|list| list.lines()).filter(|line| line.contains(" via "));
    lines.map(str::to_owned).collect()
}

/// Returns the source address that a node selects for the destination `to`, or `None` if it has no route.
fn source(lab: &Lab, node: &str, to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    inside(&lab.netns(node), || {
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((to, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

#[track_caller]
fn assert_at_rest(lab: &Lab, nodes: usize) {
    for n in 1..=nodes {
        let node = format!("n{n}");
        // Peers are probed once a second.
        holds_within(WAIT_TIMEOUT, || {
            let status = lab.status(&node);
            status["healthy"] == true && status["peers"]["up"] == nodes - 1
        });
        let status = lab.ask(&node, &["status"]);
        assert_eq!(
            (&status["healthy"], &status["peers"]["up"]),
            (&true.into(), &(nodes - 1).into()),
            "{status}"
        );
        let plan = lab.ask(&node, &["plan"]);
        assert_eq!(plan["steps"], Value::Array(Vec::new()), "{plan}");
    }
}

/// Waits until a node has exactly these warnings, which include the health that other nodes publish.
#[track_caller]
fn wait_for_warnings(lab: &Lab, node: &str, expected: &[&str]) {
    let expected = serde_json::json!(expected);
    let mut status = Value::Null;
    holds_within(PUBLISH_TIMEOUT, || {
        status = lab.ask(node, &["status"]);
        status["warnings"] == expected
    });
    assert_eq!(status["warnings"], expected, "{status}");
}

/// Returns true if `p1` can ping the pod `to` with a packet of `bytes` bytes without fragmentation.
fn carries(lab: &Lab, to: &str, bytes: u32) -> bool {
    let address = lab.addresses(to)[0];
    let payload = bytes - if address.is_ipv4() { 28 } else { 48 };
    let ping = ["ping", "-c", "1", "-W", "1", "-M", "do", "-s", &payload.to_string(), &address.to_string()];
    lab.lab(&[&["exec", "p1", "--"], &ping[..]].concat()).code == 0
}

fn host_gateway(family: &str, underlay: &str, attachment: &str) {
    let attachment = format!("attachment={attachment}");
    let args = ["--nodes", "3", "--pods", "2", "--family", family, "--underlay", underlay];
    let lab = Lab::up("t-paths", &[&args[..], &set("paths=[direct]"), &set(&attachment)].concat());
    let families: &[&str] = if family == "dual" { &["ipv4", "ipv6"] } else { &[family] };
    for family in families {
        lab.assert_full(6, &["--family", family]);
        lab.assert_full(6, &["--family", family, "--protocol", "udp", "--port", "81"]);
    }
    assert_at_rest(&lab, 3);
    assert_eq!(lab.on_node("n1", &["ip", "-o", "link", "show", "type", "vxlan"]), "", "there is no tunnel");
    let bridges = lab.on_node("n1", &["ip", "-o", "link", "show", "type", "bridge"]);
    assert_eq!(bridges.is_empty(), attachment.ends_with("routed"), "{bridges}");
    let routes = routes(&lab, "n1");
    assert!(
        routes.len() == 2 * families.len() && routes.iter().all(|route| route.contains("dev eth0")),
        "{routes:?}"
    );
    let row = peer(&lab, "n1", "n2");
    assert_eq!(
        (&row["path"], &row["mtu"], &row["blocked"]),
        (&"direct".into(), &1500.into(), &serde_json::json!([]))
    );
    assert!(carries(&lab, "default/p2", 1500), "pods have the underlay's whole MTU, end to end");
    assert!(!carries(&lab, "default/p2", 1501));
}

#[test]
fn host_gateway_ipv4_bridged() {
    host_gateway("ipv4", "ipv4", "bridge");
}

#[test]
fn host_gateway_ipv6_routed() {
    host_gateway("ipv6", "ipv6", "routed");
}

/// The IPv4 routes use IPv6 next hops.
#[test]
fn host_gateway_dual_over_ipv6_bridged() {
    host_gateway("dual", "ipv6", "bridge");
}

#[test]
fn host_gateway_dual_over_ipv6_routed() {
    host_gateway("dual", "ipv6", "routed");
}

/// Three nodes on two links: n1 and n3 share one link, and n2 is alone on the other.
#[test]
fn peer_without_a_working_path_is_reported() {
    let lab = Lab::up(
        "t-paths",
        &[&["--nodes", "3", "--links", "2", "--pods", "0"][..], &set("paths=[direct, vxlan]")].concat(),
    );
    lab.apply("default", "{paths: [direct]}").ok();
    let row = peer(&lab, "n1", "n2");
    assert_eq!((&row["path"], &row["address"]), (&Value::Null, &Value::Null));
    let reason = "n2 is not on this node's subnet: its address 172.29.0.2 is not in 172.30.0.0/16";
    let blocked = serde_json::json!([{"code": "PeerOnOtherLink", "path": "direct", "reason": reason}]);
    assert_eq!(row["blocked"], blocked);
    let told = lab.verb("n1", &["status", "-o", "json"]);
    let status = told.json();
    assert_eq!((told.code, &status["healthy"], &status["peers"]["up"]), (0, &true.into(), &1.into()));
    let no_path = format!("peer n2: no path: direct: {reason}");
    assert_eq!(status["warnings"][0], no_path.as_str(), "{status}");
    let told = lab.verb("n2", &["status", "-o", "json"]);
    let status = told.json();
    assert_eq!((told.code, &status["healthy"], &status["peers"]["up"]), (1, &false.into(), &0.into()));
    assert!(
        status["reasons"].to_string().contains("there is no path to any other node (including n1)"),
        "{status}"
    );
    let isolated =
        format!("peer n2: it reports itself unhealthy: {}", status["reasons"][0].as_str().unwrap());
    wait_for_warnings(&lab, "n1", &[&no_path, &isolated]);
    lab.apply("default", "{paths: [direct, vxlan]}").ok();
    lab.wait_until_healthy(&["n1", "n2", "n3"]);
    wait_for_warnings(&lab, "n1", &[]);
    let told = lab.verb("n1", &["check", "connectivity", "-o", "json"]);
    assert!(told.code == 0 && told.stderr.is_empty(), "{told:?}");

    // On an IPv4-only underlay, the pods' IPv6 traffic can only use the tunnel.
    let dual = |paths: &str| format!("{{{POOLS}, paths: [{paths}]}}");
    lab.apply("default", &dual("direct, vxlan")).ok();
    wait_until("both families have a path", WAIT_TIMEOUT, || {
        let told = lab.verb("n1", &["check", "connectivity", "n3", "-o", "json"]);
        told.code == 0 && told.json().as_array().map(Vec::len) == Some(2)
    });
    lab.apply("default", &dual("direct")).ok();
    let told = lab.verb("n1", &["check", "connectivity", "n3", "-o", "json"]);
    assert_eq!((told.code, told.json().as_array().map(Vec::len)), (1, Some(1)), "{told:?}");
    assert!(told.stderr.contains("no path to the ipv6 pods of node n3"), "{told:?}");
    let told = lab.verb("n1", &["check", "connectivity", "n2", "-o", "json"]);
    assert!(told.code == 1 && told.stderr.contains("no path to node n2"), "{told:?}");
}

/// Four nodes on two links: n1 and n3 share one link, and n2 and n4 share the other.
#[test]
fn direct_on_the_link_and_a_tunnel_to_the_rest() {
    for (family, underlay) in [("ipv4", "ipv4"), ("dual", "ipv6")] {
        let args =
            ["--nodes", "4", "--links", "2", "--pods", "1", "--family", family, "--underlay", underlay];
        let lab = Lab::up("t-paths", &[&args[..], &set("paths=[direct, vxlan]")].concat());
        let families: &[&str] = if family == "dual" { &["ipv4", "ipv6"] } else { &[family] };
        for family in families {
            lab.assert_full(4, &["--family", family]);
        }
        assert_at_rest(&lab, 4);
        for (node, near, far) in [("n1", "n3", ["n2", "n4"]), ("n2", "n4", ["n1", "n3"])] {
            assert_eq!(path(&lab, node, near), "direct");
            for other in far {
                let row = peer(&lab, node, other);
                assert_eq!(row["path"], "vxlan", "{row}");
                assert!(
                    row["blocked"][0]["reason"].to_string().contains("not on this node's subnet"),
                    "{row}"
                );
            }
            let routes = routes(&lab, node);
            let direct = routes.iter().filter(|route| route.contains("dev eth0")).count();
            let tunnelled = routes.iter().filter(|route| route.contains("dev tart")).count();
            assert_eq!((direct, tunnelled), (families.len(), 2 * families.len()), "{routes:?}");
        }
        let mtu = if underlay == "ipv4" { 1450 } else { 1430 };
        assert_eq!(lab.ask("n1", &["status"])["networks"][0]["mtu"], mtu);
        // Fragmented pod packets arrive, even if the whole packet would fit the uplink's MTU.
        for address in lab.addresses("default/p3") {
            let head = if address.is_ipv4() { 28 } else { 48 };
            for bytes in [mtu + 1, 1499, 1500, 1501, 4000] {
                let (size, to) = ((bytes - head).to_string(), address.to_string());
                lab.in_pod("p1", &["ping", "-c", "1", "-W", "1", "-s", &size, &to]);
            }
        }
        if family == "ipv4" {
            a_node_moves(&lab);
        }
    }
}

/// Moves n3 to the other link with a new address, and checks that all nodes update their paths.
fn a_node_moves(lab: &Lab) {
    let wire = netns::open(&lab.netns("wire")).unwrap();
    let mut wire = Rtnl::open_in(wire.as_fd()).unwrap();
    let id = lab.ask("n3", &["status"])["id"].clone();
    let [port, other] = ["port2", "wire2"].map(|name| name.parse().expect("a name"));
    wire.set_master(&port, &other).unwrap();
    let moved = "ip address del 172.30.0.3/16 dev eth0 && ip address add 172.29.0.3/16 dev eth0 && ip route add default via 172.29.255.254";
    let start = Instant::now();
    lab.on_node("n3", &["sh", "-c", moved]);
    wait_until("the paths are updated", WAIT_TIMEOUT, || {
        routes(lab, "n1").iter().all(|route| route.contains("dev tartan.1"))
            && ["n2", "n3", "n4"]
                .iter()
                .all(|node| routes(lab, node).iter().filter(|route| route.contains("dev eth0")).count() == 2)
    });
    figures::promised("a node on another link has new paths", start.elapsed(), Duration::from_secs(1));
    lab.assert_full(4, &[]);
    assert_eq!(["n1", "n2", "n4"].map(|node| path(lab, node, "n3")), ["vxlan", "direct", "direct"]);
    assert_eq!(lab.ask("n3", &["status"])["id"], id);
    assert_at_rest(lab, 4);
}

/// Switches repeatedly between the direct path and VXLAN, and asserts that no packet is lost. Each node must accept traffic on
/// both paths.
fn paths_change(underlay: &str, pools: &str, prepare: fn(&Lab)) -> Lab {
    let family = if underlay == "ipv6" { "dual" } else { "ipv4" };
    let lab =
        Lab::up("t-paths", &["--nodes", "2", "--pods", "1", "--family", family, "--underlay", underlay]);
    prepare(&lab);
    lab.assert_full(2, &[]);
    let from = lab.netns("default_p1");
    let to = lab.addresses("default/p2");
    let probes: Vec<Probe> = to.iter().map(|to| Probe::start(&from, *to, Duration::from_millis(1))).collect();
    for _ in 0..30 {
        lab.apply("default", &format!("{{{pools}, paths: [direct, vxlan]}}")).ok();
        assert_eq!(path(&lab, "n1", "n2"), "direct");
        lab.apply("default", &format!("{{{pools}, paths: [vxlan]}}")).ok();
        assert_eq!(path(&lab, "n1", "n2"), "vxlan");
    }
    for probe in probes {
        let outcome = probe.finish_after(301);
        let is_whole = outcome.lost.is_empty();
        assert!(is_whole, "{outcome:?}{}", ["n1", "n2"].map(|node| counters(&lab, node)).concat());
    }
    lab
}

/// Returns the kernel counters that show where a node may have dropped packets.
fn counters(lab: &Lab, node: &str) -> String {
    let files = "/proc/net/netstat /proc/net/snmp /proc/net/stat/arp_cache /proc/net/stat/rt_cache";
    let asked = lab.on_node(node, &["sh", "-c", &format!("cat {files}; ip -s -s link; ip neighbor")]);
    format!("\n{node}:\n{asked}")
}

#[test]
fn paths_change_under_traffic() {
    let lab = paths_change("ipv6", POOLS, |_| ());
    // Also switch to a configuration without any tunnel.
    lab.apply("default", &format!("{{{POOLS}, paths: [direct, vxlan]}}")).ok();
    lab.apply("default", &format!("{{{POOLS}, paths: [direct]}}")).ok();
    lab.assert_full(2, &["--family", "ipv4"]);
    lab.assert_full(2, &["--family", "ipv6"]);
    assert!(carries(&lab, "default/p2", 1500), "the pods' MTU has grown");
    assert_at_rest(&lab, 2);
}

/// Uses strict `rp_filter`, as RHEL does. The agent loosens it on the uplink, and records the previous value.
#[test]
fn paths_change_where_reverse_paths_are_filtered() {
    let lab = paths_change("ipv4", IPV4_POOL, |lab| {
        for node in ["n1", "n2"] {
            lab.on_node(node, &["sh", "-c", "echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter"]);
            // Add a route to make the agent reread the uplink, and with it `rp_filter`.
            lab.on_node(node, &["ip", "route", "add", "default", "via", "172.30.255.253", "metric", "9"]);
        }
        // Switch once before the probes start. On the first switch, the filter still drops packets that arrive before this node
        // has learned of the change.
        for paths in ["[direct, vxlan]", "[vxlan]"] {
            lab.apply("default", &format!("{{{IPV4_POOL}, paths: {paths}}}")).ok();
        }
    });
    let value = lab.on_node("n1", &["cat", "/proc/sys/net/ipv4/conf/eth0/rp_filter"]);
    assert_eq!(value.trim(), "2");
    let kept = fs::read_to_string(lab.file("n1", "state/sysctls.json")).expect("old values");
    assert!(kept.contains("net/ipv4/conf/eth0/rp_filter"), "{kept}");
}

/// A packet that was routed before a path change still needs the tunnel afterwards. The test adds slow nftables rules, which
/// delay packets between routing and transmission by a few milliseconds.
#[test]
fn packets_in_flight_survive_a_path_change() {
    let args = ["--nodes", "2", "--pods", "1", "--family", "dual", "--underlay", "ipv6"];
    let lab = Lab::up("t-paths", &args);
    for node in ["n1", "n2"] {
        let file = lab.file(node, "slow.nft");
        let [inner, outer] = ["meta mark 0xf00 accept\n", "jump slow\n"].map(|rule| rule.repeat(RULES));
        let hook = "type filter hook forward priority 0; policy accept;";
        let table = format!(
            "table inet slow {{\nchain slow {{\n{inner}}}\nchain forward {{\n{hook}\n{outer}}}\n}}\n"
        );
        fs::write(&file, table).unwrap();
        lab.on_node(node, &["nft", "-f", file.to_str().unwrap()]);
    }
    let from = lab.netns("default_p1");
    let to = lab.addresses("default/p2");
    for _ in 0..10 {
        lab.apply("default", &format!("{{{POOLS}, paths: [vxlan]}}")).ok();
        assert_eq!(path(&lab, "n1", "n2"), "vxlan");
        let start = |to: &IpAddr| Probe::start(&from, *to, Duration::from_millis(10));
        let probes: Vec<Probe> = to.iter().map(start).collect();
        thread::sleep(Duration::from_millis(150));
        lab.apply("default", &format!("{{{POOLS}, paths: [direct, vxlan]}}")).ok();
        assert_eq!(path(&lab, "n1", "n2"), "direct");
        for outcome in probes.into_iter().map(|probe| probe.finish_after(5)) {
            assert!(outcome.lost.is_empty(), "{outcome:?}");
        }
    }
}

/// Without a tunnel, the node's own pod-network addresses go on `lo`. The agent creates no bridge for them, because a bridge
/// would slow down every packet.
#[test]
fn own_addresses_on_the_loopback_interface() {
    let args = ["--nodes", "2", "--pods", "1", "--family", "dual", "--underlay", "ipv6"];
    let sets = [set("paths=[direct]"), set("attachment=routed")].concat();
    let lab = Lab::up("t-paths", &[&args[..], &sets].concat());
    let blocks = lab.ask("n1", &["status"])["networks"][0]["blocks"].clone();
    let first = |at: usize| {
        blocks[at].as_str().and_then(|block| block.split('/').next()).expect("a block").to_owned()
    };
    let (ipv4, ipv6) = (first(0) + "/32", first(1) + "/128");
    let before = routes(&lab, "n1");
    let are_on = |link: &str| {
        let all = lab.on_node("n1", &["ip", "-o", "address", "show", "dev", link]);
        let there = [&ipv4, &ipv6].into_iter().all(|own| all.contains(&format!(" {own} ")));
        there && routes(&lab, "n1") == before
    };
    assert!(are_on("lo"));
    let deleted = format!("ip address del {ipv4} dev lo; ip address del {ipv6} dev lo");
    for damage in
        [&deleted, "sysctl -qw net.ipv6.conf.lo.disable_ipv6=1", "ip link set lo down; ip link set lo up"]
    {
        let start = Instant::now();
        lab.on_node("n1", &["sh", "-c", damage]);
        wait_until(damage, WAIT_TIMEOUT, || are_on("lo"));
        eprintln!("repaired after {:?}: {damage}", start.elapsed());
        lab.assert_full(2, &["--family", "ipv4"]);
        lab.assert_full(2, &["--family", "ipv6"]);
    }
    // If another program has added the same address, even with a different prefix length, the agent keeps and reports it. When
    // that address is removed, the agent adds its own immediately, without waiting for a retry.
    let theirs = ipv6.replace("/128", "/64");
    let to = lab.addresses("default/p2");
    let needs_no_retry = |own: &str, other: &str| {
        let taken = format!("ip address del {own} dev lo; ip address add {other} dev lo");
        lab.lab(&["fault", "add", "stop", "n1"]).ok();
        lab.on_node("n1", &["sh", "-c", &taken]);
        let start = Instant::now();
        lab.lab(&["fault", "rm", "stop", "n1"]).ok();
        wait_until("the agent reports the conflict", WAIT_TIMEOUT, || {
            lab.verb("n1", &["status", "-o", "json"]).stdout.contains(&format!("address {own} dev lo"))
        });
        lab.on_node("n1", &["ip", "address", "del", other, "dev", "lo"]);
        let own: IpAddr = own.split('/').next().unwrap().parse().unwrap();
        let peer = to.iter().find(|to| to.is_ipv4() == own.is_ipv4()).unwrap();
        wait_until("the node's address is the source", WAIT_TIMEOUT, || {
            source(&lab, "n1", *peer) == Some(own)
        });
        let took = start.elapsed();
        wait_until("everything is back", WAIT_TIMEOUT, || are_on("lo"));
        assert_at_rest(&lab, 2);
        took < RETRY
    };
    for (own, other) in [(&ipv4, &ipv4), (&ipv6, &theirs)] {
        assert!((0..MAX_ATTEMPTS).any(|_| needs_no_retry(own, other)), "{own}");
    }

    // The addresses move to the bridge when pods need one, and back to `lo`. They also move to `lo` from a bridge that an older
    // release created for them.
    let from = lab.netns("default_p1");
    let probes: Vec<Probe> = to.iter().map(|to| Probe::start(&from, *to, Duration::from_millis(1))).collect();
    for (attachment, link) in [("bridge", "tartan0"), ("routed", "lo")] {
        lab.apply("default", &format!("{{{POOLS}, paths: [direct], attachment: {attachment}}}")).ok();
        wait_until("the addresses have moved", WAIT_TIMEOUT, || are_on(link));
    }
    lab.lab(&["fault", "add", "kill", "n1"]).ok();
    let as_before = format!(
        "ip link add tartan0 up type bridge && ip link set tartan0 alias 'tartan network default' &&
         for own in {ipv4} {ipv6}; do ip address add $own dev tartan0; ip address del $own dev lo; done"
    );
    lab.on_node("n1", &["sh", "-c", &as_before]);
    lab.lab(&["fault", "rm", "kill", "n1"]).ok();
    wait_until("the addresses have moved", WAIT_TIMEOUT, || are_on("lo"));
    wait_until("the bridge is gone", WAIT_TIMEOUT, || {
        lab.on_node("n1", &["ip", "-o", "link", "show", "type", "bridge"]).is_empty()
    });
    for probe in probes {
        let outcome = probe.finish_after(101);
        assert!(outcome.lost.is_empty(), "{outcome:?}");
    }
    assert_at_rest(&lab, 2);
}

/// Old kernels cannot mark addresses as Tartan's, so the agent puts its addresses on a bridge there. The agent decides by the
/// kernel version, which this test fakes (personality(2), UNAME26).
#[test]
fn own_addresses_on_an_older_kernel() {
    let args = ["--nodes", "2", "--pods", "2", "--family", "dual", "--underlay", "ipv6"];
    let sets = [set("paths=[direct]"), set("attachment=routed")].concat();
    let lab = Lab::up("t-paths", &[&args[..], &sets].concat());
    let holders = |node: &str| {
        let all = lab.on_node(node, &["ip", "-o", "address", "show", "to", "10.244.0.0/16"])
            + &lab.on_node(node, &["ip", "-o", "address", "show", "to", "fd00:10:244::/48"]);
        let holder = |line: &str| line.split_whitespace().nth(1).map(str::to_owned);
        all.lines().filter_map(holder).collect::<Vec<_>>()
    };
    let before = routes(&lab, "n1");
    for (older, link) in [(true, "tartan0"), (false, "lo")] {
        for node in ["n1", "n2"] {
            lab.lab(&["fault", "add", "kill", node]).ok();
            let mut start = Command::new(if older { "setarch" } else { "env" });
            start.args(older.then_some("--uname-2.6")).arg(programs().join("tartan"));
            run_command(start.args(["lab", "--name", lab.name(), "fault", "rm", "kill", node])).ok();
            wait_until("the addresses have moved", WAIT_TIMEOUT, || holders(node) == [link, link]);
        }
        lab.assert_full(4, &["--family", "ipv4"]);
        lab.assert_full(4, &["--family", "ipv6"]);
        assert_eq!(routes(&lab, "n1"), before);
        assert_at_rest(&lab, 2);
    }
}

/// For comparison, flannel's host-gw backend takes up to 8.2 s to restore deleted routes.
#[test]
fn direct_routes_come_back() {
    let args = ["--nodes", "2", "--pods", "1", "--family", "dual", "--underlay", "ipv6"];
    let sets = [set("paths=[direct]"), set("attachment=routed")].concat();
    let lab = Lab::up("t-paths", &[&args[..], &sets].concat());
    let before = routes(&lab, "n1");
    assert_eq!(before.len(), 2);
    let back = |lab: &Lab| routes(lab, "n1") == before;
    let start = Instant::now();
    lab.on_node("n1", &["sh", "-c", "ip -4 route flush proto 116; ip -6 route flush proto 116"]);
    wait_until("deleted routes come back", WAIT_TIMEOUT, || back(&lab));
    eprintln!("deleted routes are back after {:?}", start.elapsed());
    lab.assert_full(2, &["--family", "ipv6"]);
    // Setting the uplink down also removes its IPv6 addresses.
    lab.on_node("n1", &["ip", "link", "set", "eth0", "down"]);
    wait_until("the routes go", WAIT_TIMEOUT, || routes(&lab, "n1").is_empty());
    wait_until("the uplink is reported as down", WAIT_TIMEOUT, || {
        let status = lab.verb("n1", &["status", "-o", "json"]);
        status.code == 1 && status.stdout.contains("interface eth0 is down")
    });
    let up = "ip link set eth0 up && ip address add fd00:30::1/64 dev eth0 nodad && ip -6 route add default via fd00:30::ffff:ffff:ffff:fffe";
    let start = Instant::now();
    lab.on_node("n1", &["sh", "-c", up]);
    wait_until("the routes come back with the uplink", WAIT_TIMEOUT, || back(&lab));
    eprintln!("routes are back with the uplink after {:?}", start.elapsed());
    lab.assert_full(2, &["--family", "ipv4"]);
    lab.assert_full(2, &["--family", "ipv6"]);
    assert_at_rest(&lab, 2);
    // The agent reports another program's conflicting route, and does not change it.
    let dst = before[0].split(' ').next().expect("a destination");
    lab.lab(&["fault", "add", "stop", "n1"]).ok();
    lab.on_node(
        "n1",
        &[
            "sh",
            "-c",
            &format!(
                "ip route del {dst} proto 116; ip route add {dst} via inet6 fd00:30::77 dev eth0 proto static"
            ),
        ],
    );
    let cleared = lab.lab(&["node", "exec", "n1", "--", "true"]);
    assert_eq!(cleared.code, 0);
    lab.lab(&["fault", "rm", "stop", "n1"]).ok();
    wait_until("the conflict is reported", WAIT_TIMEOUT, || {
        lab.verb("n1", &["status", "-o", "json"]).stdout.contains(&format!("route {dst} via"))
    });
    let foreign = lab.on_node("n1", &["ip", "route", "show", dst]);
    assert!(foreign.contains("fd00:30::77") && foreign.contains("proto static"), "{foreign}");
}

#[test]
fn every_form_of_the_interface_setting_selects_the_uplink() {
    let lab = Lab::up("t-paths", &["--nodes", "2", "--pods", "1"]);
    // Add a second interface, which the default route does not use.
    for command in [
        "ip link add eth9 type veth peer name far9",
        "ip link set far9 up",
        "ip link set eth9 up",
        "ip address add 198.51.100.1/24 dev eth9",
        "ip address add 2001:db8:9::1/64 dev eth9 nodad",
        "ip address add fd00:77::1/64 dev eth0 nodad",
    ] {
        lab.on_node("n1", &command.split(' ').collect::<Vec<_>>());
    }
    let uplink = |lab: &Lab| {
        let status = lab.status("n1");
        status["uplink"]["interface"].as_str().unwrap_or_default().to_owned()
    };
    for (way, expected) in [
        ("eth9", "eth9"),
        ("eth[1-9]", "eth9"),
        ("eth*", "eth0"),
        ("198.51.100.0/24", "eth9"),
        ("fd00:77::/64", "eth0"),
        ("2001:db8:9::/48", "eth9"),
        ("can-reach=192.0.2.2", "eth0"),
        ("can-reach=198.51.100.77", "eth9"),
        ("can-reach=2001:db8:9::77", "eth9"),
        ("can-reach=fd00:77::77", "eth0"),
    ] {
        lab.configure("n1", &format!("interface = {way:?}"));
        wait_until(way, WAIT_TIMEOUT, || uplink(&lab) == expected);
    }
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "pods must be reachable with the last setting");
    // If no interface matches, the status reports the setting.
    for (way, named) in [
        ("nope", "there is no interface nope"),
        ("en[op]*", "matches en[op]*"),
        ("10.99.0.0/16", "has an address in 10.99.0.0/16"),
        ("can-reach=172.30.0.1", "172.30.0.1 is this node's own address"),
    ] {
        lab.configure("n1", &format!("interface = {way:?}"));
        wait_until(way, WAIT_TIMEOUT, || lab.verb("n1", &["status", "-o", "json"]).stdout.contains(named));
    }
    // Change the route to the `can-reach` address while the agent runs. The node keeps its ID and blocks, and the peer switches
    // to the new address.
    lab.configure("n1", "interface = \"can-reach=203.0.113.9\"");
    wait_until("the uplink is eth0", WAIT_TIMEOUT, || uplink(&lab) == "eth0");
    let before = (lab.ask("n1", &["status"])["id"].clone(), peer(&lab, "n2", "n1")["blocks"].clone());
    lab.on_node("n1", &["ip", "route", "add", "203.0.113.0/24", "dev", "eth9"]);
    wait_until("the uplink follows the route", WAIT_TIMEOUT, || uplink(&lab) == "eth9");
    wait_until("the peer uses the new address", WAIT_TIMEOUT, || {
        peer(&lab, "n2", "n1")["address"] == "198.51.100.1"
    });
    lab.on_node("n1", &["ip", "route", "del", "203.0.113.0/24", "dev", "eth9"]);
    wait_until("the uplink is eth0 again", WAIT_TIMEOUT, || {
        uplink(&lab) == "eth0" && peer(&lab, "n2", "n1")["address"] == "172.30.0.1"
    });
    let after = (lab.ask("n1", &["status"])["id"].clone(), peer(&lab, "n2", "n1")["blocks"].clone());
    assert_eq!(after, before);
    lab.assert_full(2, &[]);
    // Configure the second of two addresses in one subnet, which the agent never selects by default.
    lab.on_node("n1", &["ip", "address", "add", "172.30.0.99/16", "dev", "eth0"]);
    lab.configure("n1", "address = \"172.30.0.99\"");
    wait_until("the peer uses the second address", WAIT_TIMEOUT, || {
        peer(&lab, "n2", "n1")["address"] == "172.30.0.99"
    });
    lab.assert_full(2, &[]);
}

#[test]
fn a_node_behind_nat_is_reached_by_its_public_address() {
    let lab = Lab::up("t-paths", &["--nodes", "3", "--pods", "1"]);
    lab.put_behind_nat("n3", "172.30.9.9");
    lab.configure("n3", "public_address = \"172.30.9.9\"");
    wait_until("the peers know the public address", WAIT_TIMEOUT, || {
        ["n1", "n2"].iter().all(|node| peer(&lab, node, "n3")["address"] == "172.30.9.9")
    });
    assert_eq!(lab.ask("n3", &["status"])["uplink"]["addresses"], serde_json::json!(["10.77.0.2/24"]));
    lab.assert_full(3, &[]);
    lab.assert_full(3, &["--protocol", "udp"]);
    assert_at_rest(&lab, 3);
    let fdb = lab.on_node("n1", &["bridge", "fdb", "show", "dev", "tartan.1"]);
    assert!(fdb.contains("dst 172.30.9.9") && !fdb.contains("10.77.0.2"), "{fdb}");
    // Give a second node the same public address.
    lab.configure("n2", "public_address = \"172.30.9.9\"");
    wait_until("the conflict is reported", WAIT_TIMEOUT, || {
        peer(&lab, "n1", "n3")["blocked"]
            .to_string()
            .contains("n3 and n2 both have the public address 172.30.9.9")
            && peer(&lab, "n2", "n3")["address"] == "10.77.0.2"
    });
}
