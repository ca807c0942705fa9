//! Tests the metrics of nodes that share one layer 2 segment: those of the mesh, the sleeve and address conflicts.

use std::net::UdpSocket;
use std::time::Duration;

use serde_json::json;
use tartan_scenarios::metrics::assert_complete;
use tartan_scenarios::{Place, inside, wait_until};

use crate::{REPORT_TIMEOUT, fault, lab, metrics, socket, sum};

/// Maximum time for the mesh to detect a dead node, or for an agent to count the packets that the sleeve dropped.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The UDP ports of the sleeve and of the mesh.
const PORTS: [u16; 2] = [8473, 8474];

#[test]
fn metrics_follow_the_mesh_and_the_sleeve() {
    let segment = ["--preset", "weave", "--store", "gossip", "--set", "encryption=required"];
    let lab = lab(&[&segment[..], &["--nodes", "3", "--pods", "1"]].concat());
    let members =
        |state: &str| sum(&metrics(&lab, "n1"), &format!("tartan_mesh_members{{state=\"{state}\"}}"));
    wait_until("all nodes are members", WAIT_TIMEOUT, || members("alive") > 2.0);
    for (name, least) in [("encrypted_peers", 2.0), ("handshakes_total{outcome=\"completed\"}", 1.0)] {
        wait_until(name, WAIT_TIMEOUT, || {
            sum(&metrics(&lab, "n1"), &format!("tartan_sleeve_{name}")) >= least
        });
    }

    let before = metrics(&lab, "n1");
    let address = Place::node(&lab, "n1").address;
    let stranger = inside(&lab.netns("outside"), || UdpSocket::bind("0.0.0.0:0")).expect("a socket");
    for port in PORTS {
        stranger.send_to(&[b'x'; 100], (address, port)).expect("to send");
    }
    fault(&lab, "kill n3");
    wait_until("n3 is dead", WAIT_TIMEOUT, || members("dead") > 0.0);
    let grows = [
        "tartan_mesh_messages_total{direction=\"sent\"}",
        "tartan_mesh_messages_total{direction=\"received\"}",
        "tartan_mesh_bytes_total{direction=\"sent\"}",
        "tartan_mesh_bytes_total{direction=\"received\"}",
        "tartan_mesh_dropped_total{reason=\"malformed\"}",
        "tartan_sleeve_dropped_packets_total{reason=\"malformed\"}",
    ];
    for name in grows {
        wait_until(name, WAIT_TIMEOUT, || sum(&metrics(&lab, "n1"), name) > sum(&before, name));
    }
    for prefix in ["tartan_mesh_", "tartan_sleeve_"] {
        assert_complete(&socket(&lab, "n1"), prefix);
    }
}

#[test]
fn an_address_that_two_pods_have_is_counted() {
    let lab = lab(&["--preset", "weave", "--store", "sqlite", "--nodes", "1", "--pods", "1"]);
    let conflicts = || metrics(&lab, "n1")["tartan_address_conflicts"];
    assert!(conflicts() < 1.0);
    // Write an endpoint with the same address, on a node that exists only in the store.
    let key = format!("endpoint/{:032x}/twin/eth0", 2);
    let (addresses, mac) = (lab.addresses("default/p1"), "02:00:00:00:00:02");
    let twin = json!({"pod": "default/twin", "network": "default", "addresses": addresses, "mac": mac});
    lab.write_entries(&[(key.clone(), Some(twin.to_string().into_bytes()))]);
    wait_until("the address is counted", REPORT_TIMEOUT, || conflicts() > 0.0);
    lab.write_entries(&[(key, None)]);
    wait_until("the conflict is cleared", REPORT_TIMEOUT, || conflicts() < 1.0);
}
