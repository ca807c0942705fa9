//! Tests of the preset `calico`, in which nodes exchange routes over BGP and use no overlay.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::Value;
use tartan_scenarios::{Lab, Place, Probe, Probes, inside, policies, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn calico(name: &str) -> Lab {
    Lab::up(name, &["--preset", "calico", "--nodes", "3", "--pods", "2", "--family", "dual"])
}

/// Returns a node's IPv4 and IPv6 routes to the pods of other nodes.
fn learned(lab: &Lab, node: &str) -> Vec<String> {
    let list = |family| lab.on_node(node, &["ip", family, "route", "show", "proto", "116"]);
    let lists = ["-4", "-6"].map(list);
    let lines = lists.iter().flat_map(|list| list.lines()).filter(|line| line.contains(" via "));
    lines.map(str::to_owned).collect()
}

/// Returns the number of a node's established BGP sessions.
fn established(lab: &Lab, node: &str) -> usize {
    let peers = lab.ask(node, &["bgp", "peers"]);
    peers.as_array().unwrap().iter().filter(|peer| peer["state"] == "Established").count()
}

fn wait_for_bfd(lab: &Lab) {
    let is_up = |node: &str| {
        // An agent that was just started may not answer yet.
        let run = lab.verb(node, &["bgp", "peers", "-o", "json"]);
        let ups = |peers: Value| peers.as_array().unwrap().iter().filter(|peer| peer["bfd"] == "Up").count();
        run.code == 0 && ups(run.json()) == 2
    };
    wait_until("BFD is up between all nodes", WAIT_TIMEOUT, || {
        ["n1", "n2", "n3"].iter().all(|node| is_up(node))
    });
}

#[test]
fn pods_are_reached_by_plain_routes() {
    let lab = calico("t-bgp");
    lab.assert_full(6, &[]);
    for node in ["n1", "n2", "n3"] {
        assert_eq!(lab.on_node(node, &["ip", "-o", "link", "show", "type", "vxlan"]), "");
        // Wait, because pods can be reachable before the first BGP session is up.
        wait_until(&format!("{node} has both BGP sessions"), WAIT_TIMEOUT, || established(&lab, node) == 2);
        let routes = learned(&lab, node);
        assert!(routes.len() == 4 && routes.iter().all(|route| route.contains("dev eth0")), "{routes:?}");
    }
    let is_done = || lab.ask("n1", &["plan"])["steps"] == serde_json::json!([]);
    wait_until("nothing is left to change", WAIT_TIMEOUT, is_done);
    // Packets of the full underlay MTU must pass end to end.
    for address in lab.addresses("default/p2") {
        let payload = if address.is_ipv4() { "1472" } else { "1452" };
        lab.in_pod("default/p1", &["ping", "-c1", "-W1", "-Mdo", "-s", payload, &address.to_string()]);
    }

    // Run the remaining checks sequentially, reusing this lab.
    nodes_reach_pods_from_their_own_addresses(&lab);
    a_node_with_another_mac_address_is_reached_at_once(&lab);
    pods_cannot_reach_the_speakers(&lab);
    calico_objects_control_bgp_peering(&lab);
    an_overlay_on_the_same_nodes_stays_apart(&lab);
}

fn nodes_reach_pods_from_their_own_addresses(lab: &Lab) {
    let nodes = lab.ask("n1", &["nodes"]);
    let own = nodes.as_array().unwrap().iter().find(|row| row["this"] == true).unwrap();
    let from: Vec<String> = serde_json::from_value(own["calls_pods_from"].clone()).unwrap();
    for address in lab.addresses("default/p2") {
        let route = lab.on_node("n1", &["ip", "route", "get", &address.to_string()]);
        assert!(from.iter().any(|own| route.contains(&format!("src {own} "))), "{route} {from:?}");
        let probe = Probe::start(&lab.netns("n1"), address, Duration::from_millis(10));
        std::thread::sleep(Duration::from_millis(200));
        assert!(probe.finish().lost.is_empty());
    }
}

/// Changes a node's MAC address, as when its network card is replaced. The other nodes still have the previous address cached.
fn a_node_with_another_mac_address_is_reached_at_once(lab: &Lab) {
    assert_eq!(passes(lab, "p1", "p2"), [true; 2]);
    lab.on_node("n2", &["ip", "link", "set", "eth0", "address", "02:00:5e:00:53:01"]);
    wait_until("pods of n1 and n2 reach each other", Duration::from_secs(2), || {
        [("p1", "p2"), ("p2", "p1")].iter().all(|(from, to)| passes(lab, from, to) == [true; 2])
    });
}

/// Returns true if the pod or node `from` can connect to the BGP port of `to`.
fn connects(lab: &Lab, from: &str, to: IpAddr) -> bool {
    let to = SocketAddr::new(to, 179);
    inside(&lab.netns(from), || TcpStream::connect_timeout(&to, Duration::from_millis(500)).is_ok())
}

/// Checks that a pod cannot reach the BGP and BFD ports of its own node or of other nodes.
fn pods_cannot_reach_the_speakers(lab: &Lab) {
    let refused = || -> u64 {
        let rows = lab.ask("n1", &["denied"]);
        let rows = rows.as_array().unwrap().iter().filter(|row| row["reason"] == "control");
        rows.map(|row| row["packets"].as_u64().unwrap()).sum()
    };
    for address in ["172.30.0.1", "172.30.0.2", "fd00:30::1", "fd00:30::2"] {
        let address: IpAddr = address.parse().unwrap();
        wait_until("nodes reach BGP's port", WAIT_TIMEOUT, || connects(lab, "n3", address));
        assert!(!connects(lab, "default_p1", address), "{address}");
        // BFD answers only its peers, so a missing reply proves nothing. Check the guard's drop counter instead.
        let before = refused();
        let any: IpAddr = if address.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() };
        let send = || UdpSocket::bind((any, 0))?.send_to(b"x", (address, 3784));
        inside(&lab.netns("default_p1"), send).unwrap();
        wait_until(&format!("a packet to BFD's port of {address} is refused"), WAIT_TIMEOUT, || {
            refused() > before
        });
    }
}

/// Objects that disable the full mesh, make n1 a route reflector, and peer all other nodes with the nodes labeled `reflector`.
const REFLECTOR: &str = "
apiVersion: projectcalico.org/v3
kind: BGPConfiguration
metadata: {name: default}
spec: {nodeToNodeMeshEnabled: false}
---
apiVersion: projectcalico.org/v3
kind: Node
metadata: {name: n1}
spec: {bgp: {routeReflectorClusterID: 244.0.0.1}}
---
apiVersion: projectcalico.org/v3
kind: BGPPeer
metadata: {name: reflectors}
spec: {nodeSelector: '!has(reflector)', peerSelector: has(reflector)}
";

fn calico_objects_control_bgp_peering(lab: &Lab) {
    let sessions = || ["n1", "n2", "n3"].map(|node| established(lab, node));
    wait_until("all nodes peer with each other", WAIT_TIMEOUT, || sessions() == [2, 2, 2]);
    policies::apply(lab, REFLECTOR);
    wait_until("no BGP session is established", WAIT_TIMEOUT, || sessions() == [0, 0, 0]);
    lab.verb("n2", &["node", "label", "n1", "reflector=yes"]).ok();
    wait_until("n3 knows the label", WAIT_TIMEOUT, || {
        let nodes = lab.ask("n3", &["nodes"]);
        nodes.as_array().unwrap().iter().any(|row| row["labels"]["reflector"] == "yes")
    });
    wait_until("n2 and n3 peer with n1", WAIT_TIMEOUT, || sessions() == [2, 1, 1]);
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "n2 and n3 do not learn each other's routes");
    lab.verb("n1", &["delete", "BGPConfiguration", "default"]).ok();
    // Without the BGPConfiguration, all nodes except the reflector form a full mesh again.
    wait_until("n2 and n3 peer with each other", WAIT_TIMEOUT, || sessions() == [2, 2, 2]);
}

/// Returns a `Place` for each of a pod's addresses.
fn places(lab: &Lab, pod: &str) -> Vec<Place> {
    let netns = lab.netns(&format!("default_{pod}"));
    let addresses = lab.addresses(&format!("default/{pod}"));
    addresses.into_iter().map(|address| Place { netns: netns.clone(), address }).collect()
}

/// Returns whether an IPv4 datagram and an IPv6 datagram get from one pod to another.
fn passes(lab: &Lab, from: &str, to: &str) -> [bool; 2] {
    let (from, to) = (places(lab, from), places(lab, to));
    [true, false].map(|is_ipv4| {
        let of = |places: &[Place]| places.iter().find(|it| it.address.is_ipv4() == is_ipv4).unwrap().clone();
        of(&from).reaches(&of(&to), 7)
    })
}

fn an_overlay_on_the_same_nodes_stays_apart(lab: &Lab) {
    let blue = "{preset: flannel, pools: [{cidr: 10.99.0.0/16}, {cidr: \"fd00:99::/56\"}], vxlan: {vni: 7}}";
    lab.apply("blue", blue).ok();
    for (pod, node) in [("b1", "n1"), ("b2", "n2")] {
        wait_until(&format!("{node} has a block for {pod}"), WAIT_TIMEOUT, || {
            lab.lab(&["pod", "add", pod, "--node", node, "--network", "blue"]).code == 0
        });
    }
    wait_until("both networks have full connectivity", WAIT_TIMEOUT, || {
        ["blue", "default"].iter().all(|network| lab.lab(&["matrix", "--network", network]).code == 0)
    });
    for (from, to) in [("b1", "b2"), ("p1", "p2")] {
        assert_eq!(passes(lab, from, to), [true; 2], "{from} to {to}");
    }
    // No traffic passes between the networks, neither on one node nor between nodes.
    for (from, to) in [("b1", "p1"), ("p1", "b1"), ("b1", "p2"), ("p1", "b2")] {
        assert_eq!(passes(lab, from, to), [false; 2], "{from} to {to}");
    }
}

#[test]
fn agent_downtime_and_node_removal_lose_no_packets() {
    let lab = calico("t-bgp-away");
    wait_for_bfd(&lab);
    let probes = Probes::between_all(&lab, &["p1", "p2"], Duration::from_millis(1));
    // Keep the agent down until BFD fails. The other nodes must detect that n1's kernel still forwards.
    for fault in ["kill", "stop"] {
        lab.lab(&["fault", "add", fault, "n1"]).ok();
        wait_until("BFD has failed", WAIT_TIMEOUT, || {
            lab.ask("n2", &["bgp", "peers"]).as_array().unwrap().iter().any(|peer| peer["bfd"] == "Down")
        });
        // The routes must stay after the failure.
        std::thread::sleep(Duration::from_secs(2));
        assert_eq!(learned(&lab, "n2").len(), 4);
        lab.lab(&["fault", "clear"]).ok();
        wait_for_bfd(&lab);
    }
    // Now keep the agent down only briefly, and kill it again as soon as its sessions are up.
    for _ in 0..3 {
        lab.lab(&["fault", "add", "kill", "n1"]).ok();
        std::thread::sleep(Duration::from_millis(300));
        lab.lab(&["fault", "clear"]).ok();
        wait_until("n1 has both BGP sessions again", WAIT_TIMEOUT, || {
            // The agent may not answer yet.
            let run = lab.verb("n1", &["bgp", "peers", "-o", "json"]);
            let is_up = |peer: &&Value| peer["state"] == "Established" && peer["received"] == 2;
            run.code == 0 && run.json().as_array().unwrap().iter().filter(is_up).count() == 2
        });
    }
    lab.verb("n3", &["node", "leave", "--force"]).ok();
    wait_until("the routes to n3 are gone", WAIT_TIMEOUT, || learned(&lab, "n1").len() == 2);
    probes.assert_none_lost(6000);
}

#[test]
fn routes_to_a_node_that_is_cut_off_are_gone_within_a_second() {
    let lab = calico("t-bgp-cut");
    wait_for_bfd(&lab);
    for other in ["n1", "n2"] {
        lab.lab(&["fault", "add", "partition", "n3", other]).ok();
    }
    wait_until("the routes to n3 are gone", Duration::from_secs(1), || {
        ["n1", "n2"].iter().all(|node| learned(&lab, node).len() == 2)
    });
    // Remove the faults one by one. `fault clear` would query the agents, which affects their probes.
    for other in ["n1", "n2"] {
        lab.lab(&["fault", "rm", "partition", "n3", other]).ok();
    }
    assert!(lab.full_within(WAIT_TIMEOUT).is_some(), "n3 is not reached again");
    lab.wait_until_healthy(&["n1", "n2", "n3"]);
}
