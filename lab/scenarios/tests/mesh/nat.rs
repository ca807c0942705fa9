//! Meshes with members behind NAT routers.

use std::fs;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::Value;
use tartan_scenarios::policies::only_from;
use tartan_scenarios::{Lab, Wire, figures, wait_until};

use crate::mesh;

/// Maximum time for a node to join, or for traffic to recover.
const LIMIT: Duration = Duration::from_secs(10);
/// Timeout for all other waits.
const TIMEOUT: Duration = Duration::from_secs(30);
const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];

#[test]
fn port_preserving_routers() {
    let lab = mesh_behind_nat(&[], &[]);
    // Each router accepts datagrams from the other router once its own node has sent some there.
    wait_until("one node of each home finds a direct path", TIMEOUT, || {
        ["n2", "n3"].iter().any(|node| peer(&lab, "n4", node)["path"] == "sleeve")
    });
    recovers_from_changes_of_routers(&lab);
}

#[test]
fn random_port_routers() {
    let lab = mesh_behind_nat(&[], &["--random-ports"]);
    wait_until("the public node relays", TIMEOUT, || {
        ["n2", "n3"]
            .iter()
            .map(|node| peer(&lab, "n4", node))
            .all(|row| row["path"] == "relay" && row["health"] == "works")
    });
    assert_eq!(peer(&lab, "n4", "n2")["via"], "n1");
    let status = lab.verb("n4", &["status"]).stdout;
    assert!(!status.contains("UDP port"), "the status must not blame a firewall: {status}");
    let table = lab.verb("n4", &["peers"]).ok().stdout;
    assert!(table.contains("behind different NAT routers"), "{table}");
    assert_eq!(lab.verb("n4", &["join"]).ok().stdout, "tartan join gossip://172.30.0.1\n");
    recovers_from_changes_of_routers(&lab);

    let mut network = lab.ask("n1", &["get", "clusternetwork", "default"])[0].clone();
    network["spec"]["encryption"] = "off".into();
    let file = lab.file("n1", "plain.json");
    fs::write(&file, network.to_string()).unwrap();
    let forecast = lab.verb("n1", &["plan", "--check", "-f", file.to_str().unwrap()]);
    assert!(forecast.code == 1 && forecast.stdout.contains("NAT"), "{forecast:?}");

    // Send much more data than fits into one datagram, from a node behind NAT to all other nodes.
    let file = lab.file("n4", "policies.yaml");
    fs::write(
        &file,
        (0..200).map(|number| only_from(&format!("app{number}"), &["web"])).collect::<Vec<_>>().join("---\n"),
    )
    .unwrap();
    lab.verb("n4", &["apply", "--wait", "-f", file.to_str().unwrap()]).ok();
    lab.lab(&["node", "add", "n5", "--behind-nat", "office"]).ok();
    for node in ["n2", "n5"] {
        assert_eq!(lab.ask(node, &["get", "networkpolicy"]).as_array().unwrap().len(), 200, "{node}");
    }
    for verb in ["add", "rm"] {
        lab.lab(&["fault", verb, "kill", "n4"]).ok();
    }
    assert_full_within_limit(&lab, "an agent behind NAT restarts", Instant::now());
    lab.lab(&["fault", "add", "stop", "n1"]).ok();
    wait_until("the missing relay is reported", TIMEOUT, || {
        lab.verb("n4", &["peers"]).stdout.contains("no relay reaches it")
    });
    lab.lab(&["fault", "rm", "stop", "n1"]).ok();
    assert!(lab.full_within(TIMEOUT).is_some(), "{}", all_peers(&lab));
}

#[test]
fn routers_that_translate_ipv6() {
    let lab = mesh_behind_nat(&["--underlay", "ipv6"], &["--random-ports"]);
    // A restart makes the public node lose its keys, and it cannot initiate connections to the nodes behind NAT.
    for verb in ["add", "rm"] {
        lab.lab(&["fault", verb, "kill", "n1"]).ok();
    }
    assert_full_within_limit(&lab, "the public agent restarts", Instant::now());
}

#[test]
fn ipv4_nat_is_found_while_gossip_uses_ipv6() {
    let lab = mesh(1, &["--pods", "1", "--links", "2", "--underlay", "dual"]);
    // n2 is on the second link. It joins by IPv6, which is routed, and its IPv4 is masqueraded.
    lab.lab(&["node", "add", "n2"]).ok();
    lab.verb("n2", &["node", "leave"]).ok();
    lab.end_agent("n2", Signal::SIGTERM);
    lab.on_router(
        "wire",
        "nft 'add table ip home
         add chain ip home out { type nat hook postrouting priority srcnat; }
         add chain ip home in { type filter hook forward priority filter; }
         add rule ip home out ip saddr 172.29.0.0/16 masquerade fully-random
         add rule ip home in ip daddr 172.29.0.0/16 ct state new drop'",
    );
    lab.flush_router("wire");
    let config = lab.file("n2", "tartand.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("172.30.0.1", "[fd00:30::1]:8474"))
        .unwrap();
    lab.start_healthy("n2");
    lab.lab(&["pod", "add", "p2", "--node", "n2"]).ok();
    assert!(lab.full_within(TIMEOUT).is_some(), "{}", lab.verb("n1", &["peers"]).stdout);
    assert_eq!(peer(&lab, "n1", "n2")["address"], "172.30.255.254");
}

#[test]
fn two_nodes_behind_one_router_with_forwarded_ports() {
    // n2 and n4 are on the second link. The router must drop new flows to their own addresses, or it would take their packets for
    // replies and not translate them.
    let lab = mesh(4, &["--pods", "1", "--links", "2"]);
    lab.on_router(
        "wire",
        "nft 'add table ip home
         add chain ip home out { type nat hook postrouting priority srcnat; }
         add chain ip home in { type nat hook prerouting priority dstnat; }
         add chain ip home through { type filter hook forward priority filter; }
         add rule ip home through ct status dnat accept
         add rule ip home through ip daddr 172.29.0.0/16 ct state new drop
         add rule ip home out ip saddr 172.29.0.0/16 ip daddr != 172.29.0.0/16 snat to 203.0.113.5
         add rule ip home in ip daddr 203.0.113.5 meta l4proto { tcp, udp } th dport 8472-8474 dnat to 172.29.0.2
         add rule ip home in ip daddr 203.0.113.5 meta l4proto { tcp, udp } th dport 9473-9474 dnat to 172.29.0.4'",
    );
    lab.flush_router("wire");
    // Without any configuration, the mesh detects the port forwarding for the node that uses the default ports.
    wait_until("n2 is known to be reachable", TIMEOUT, || {
        lab.verb("n1", &["mesh", "status"]).stdout.contains("203.0.113.5:8474")
    });
    assert!(lab.full_within(TIMEOUT).is_some(), "{}", all_peers(&lab));
    lab.configure("n2", "public_address = \"203.0.113.5\"");
    lab.configure("n4", "public_address = \"203.0.113.5\"\nsleeve_port = 9473\nmesh_port = 9474");
    wait_until("n1 knows the public address of n2 and n4", TIMEOUT, || {
        ["n2", "n4"].iter().all(|node| peer(&lab, "n1", node)["address"] == "203.0.113.5")
    });
    assert!(lab.full_within(TIMEOUT).is_some(), "{}", all_peers(&lab));
    assert_eq!(peer(&lab, "n2", "n4")["address"], "172.29.0.4");
    lab.wait_until_healthy(&NODES);
}

/// Builds a mesh of the public node `n1`, `n2` and `n3` behind the router `home`, and `n4` behind the router `office`.
fn mesh_behind_nat(lab_options: &[&str], router_options: &[&str]) -> Lab {
    let lab = mesh(1, &[&["--pods", "1"], lab_options].concat());
    for (node, router) in [("n2", "home"), ("n3", "home"), ("n4", "office")] {
        let start = Instant::now();
        lab.lab(&[&["node", "add", node, "--behind-nat", router], router_options].concat()).ok();
        lab.lab(&["pod", "add", &node.replace('n', "p"), "--node", node]).ok();
        assert_full_within_limit(&lab, &format!("{node} joins from behind NAT"), start);
    }
    let wire = Wire::listen(&lab, NODES.len());
    lab.assert_full(4, &[]);
    lab.wait_until_healthy(&NODES);
    let heard = wire.end();
    assert!(heard.frames > 0 && heard.secrets == 0, "{heard:?}");
    let neighbor = peer(&lab, "n2", "n3");
    let own_address = lab.ask("n3", &["status"])["uplink"]["addresses"][0].as_str().unwrap().to_owned();
    assert!(
        neighbor["path"] != "relay" && neighbor["address"] == own_address.split('/').next().unwrap(),
        "{neighbor}"
    );
    lab
}

fn recovers_from_changes_of_routers(lab: &Lab) {
    let start = Instant::now();
    ["home", "office"].iter().for_each(|router| lab.flush_router(router));
    assert_full_within_limit(lab, "both routers forget their connections", start);

    let start = Instant::now();
    lab.on_router(
        "home",
        "ip -4 address flush dev eth0; ip address add 172.30.7.7/16 dev eth0; ip route add default via 172.30.255.254",
    );
    assert_full_within_limit(lab, "a router changes its address", start);
    wait_until("all nodes know the new address", TIMEOUT, || {
        ["n2", "n3"].iter().all(|node| peer(lab, "n4", node)["address"] == "172.30.7.7")
    });
    lab.wait_until_healthy(&NODES);
    lab.assert_full(4, &[]);
}

#[track_caller]
fn assert_full_within_limit(lab: &Lab, what: &str, start: Instant) {
    let is_full = lab.full_within(TIMEOUT).is_some();
    let took = start.elapsed();
    figures::row(&format!("{what}: full matrix after"), &format!("{:.1} s", took.as_secs_f64()), "10 s");
    assert!(is_full && took < LIMIT, "{what}: {took:?}\n{}", all_peers(lab));
}

fn all_peers(lab: &Lab) -> String {
    NODES.map(|node| lab.verb(node, &["peers"]).stdout).join("\n")
}

fn peer(lab: &Lab, node: &str, of: &str) -> Value {
    let peers = lab.ask(node, &["peers"]);
    peers.as_array().unwrap().iter().find(|row| row["node"] == of).cloned().unwrap_or_default()
}
