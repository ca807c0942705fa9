//! Tests that a new record begins when a flow's pod or verdict changes, and that queries report gaps in the log.

use std::io::{Read, Write};
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use serde_json::{Value, json};
use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::policies::{add_pods, apply, only_from};
use tartan_scenarios::{Container, Lab, holds_within, inside, wait_until};

use crate::testbed::{PORT, TIMEOUT, Testbed, flows, flush_conntrack, set, tartan, wait_until_active};

/// Waits until the records for [`PORT`] equal `expected`. Each row is the source pod, destination pod, verdict and bytes sent.
#[track_caller]
fn assert_records(lab: &Lab, expected: &Value) {
    let row = |flow: &Value| {
        let bytes = (flow["verdict"] == "allowed").then_some(&flow["bytes_sent"]);
        json!([flow["source"]["pod"], flow["destination"]["pod"], flow["verdict"], bytes])
    };
    let records = || flows(lab, &["--port", &PORT.to_string()]).iter().map(row).collect::<Value>();
    holds_within(TIMEOUT, || records() == *expected);
    assert_eq!(records(), *expected);
}

/// Sends datagrams of 100 bytes each, including the IP and UDP headers.
fn send(socket: &UdpSocket, to: IpAddr, count: usize) {
    for _ in 0..count {
        socket.send_to(&[0; 72], (to, PORT)).unwrap();
        std::thread::sleep(Duration::from_micros(200));
    }
}

fn bind(netns: &std::path::Path, port: u16) -> UdpSocket {
    inside(netns, || UdpSocket::bind(("0.0.0.0", port))).unwrap()
}

/// Adds a pod on `n2`, and waits until `n1` knows it.
fn add(lab: &Lab, number: usize, name: &str, addresses: &[IpAddr]) -> (Container, Vec<IpAddr>) {
    let container = Container::make(lab, "n2", number);
    let addresses = container.add_as(name, addresses);
    wait_until("n1 knows the pod", TIMEOUT, || lab.ask("n1", &["pods"]).to_string().contains(name));
    (container, addresses)
}

#[test]
fn a_socket_that_outlives_its_server_gets_a_record_for_the_next_pod() {
    let lab = Lab::up("t-flows", &["--preset", "canal", "--nodes", "2", "--pods", "0"]);
    add_pods(&lab, &["web@n1"]);
    let ((old, addresses), client) = (add(&lab, 1, "former", &[]), bind(&lab.netns("default_web"), 5000));
    let _server = bind(&old.netns(), PORT);
    send(&client, addresses[0], 10);
    old.del();
    let (new, _) = add(&lab, 2, "successor", &addresses);
    let _server = bind(&new.netns(), PORT);
    wait_until("the earlier flow has ended", TIMEOUT, || {
        flows(&lab, &["--node", "n1"])[0]["end"].is_string()
    });
    send(&client, addresses[0], 100);
    assert_records(
        &lab,
        &json!([["web", "former", "allowed", 1000], ["web", "successor", "allowed", 10_000]]),
    );
}

#[test]
fn the_denied_datagrams_of_a_successor_are_not_the_previous_pods() {
    let lab = Lab::up("t-flows", &["--preset", "canal", "--nodes", "2", "--pods", "0"]);
    add_pods(&lab, &["db@n1"]);
    apply(&lab, &only_from("db", &["web"]));
    let (db, _server) = (lab.addresses("default/db")[0], bind(&lab.netns("default_db"), PORT));
    let (old, addresses) = add(&lab, 1, "web", &[]);
    send(&bind(&old.netns(), 5000), db, 10);
    old.del();
    let (new, _) = add(&lab, 2, "successor", &addresses);
    send(&bind(&new.netns(), 5000), db, 10);
    assert_records(&lab, &json!([["web", "db", "allowed", 1000], ["successor", "db", "denied", null]]));
}

#[test]
fn a_connection_that_is_allowed_again_is_listed_as_allowed() {
    let bed = Testbed::new("--preset canal");
    let (mut client, mut server) = bed.in_client(|| bed.connect(10_000, bed.server(Family::Ipv4)));
    let mut message = vec![0; 50_000];
    apply(&bed.lab, &only_from("server", &[]).replace("to-server", "server"));
    client.write_all(&[0]).unwrap();
    wait_until("the denial is logged", TIMEOUT, || {
        flows(&bed.lab, &["--denied", "--port", "7000"]).len() == 1
    });
    apply(&bed.lab, &only_from("server", &["client"]).replace("to-server", "server"));
    server.read_exact(&mut [0]).unwrap();
    (0..160).for_each(|_| client.write_all(&message).and_then(|()| server.read_exact(&mut message)).unwrap());
    let all = flows(&bed.lab, &["--port", "7000"]);
    let [allowed, denied] =
        ["allowed", "denied"].map(|verdict| all.iter().find(|it| it["verdict"] == verdict));
    let (allowed, denied) = allowed.zip(denied).unwrap_or_else(|| panic!("{all:?}"));
    assert!(allowed["end"].is_null() && allowed["bytes_sent"].as_u64() > Some(8_000_000), "{allowed}");
    assert!(denied["bytes_sent"].as_u64() < Some(1000) && all.len() == 2, "{all:?}");
    let suggestion = tartan(&bed.lab, &["policy", "suggest", "-n", "default"]).ok().stdout;
    assert!(suggestion.contains("port: 7000"), "{suggestion}");
}

#[test]
fn bytes_that_an_earlier_agent_has_cached_are_unknown() {
    let bed = Testbed::new("--preset canal");
    let (mut client, mut server) = bed.in_client(|| bed.connect(10_000, bed.server(Family::Ipv4)));
    let mut message = vec![0; 50_000];
    (0..160).for_each(|_| client.write_all(&message).and_then(|()| server.read_exact(&mut message)).unwrap());
    set(&bed.lab, "fastPath", "off");
    for node in ["n1", "n2"] {
        bed.lab.restart_agent_of(bed.lab.programs(), node);
        wait_until_active(&bed.lab, node);
    }
    assert_records(&bed.lab, &json!([["client", "server", "allowed", null]]));
}

#[test]
fn sysctls_that_another_program_resets_are_restored_and_the_gap_is_named() {
    let bed = Testbed::new("--preset canal");
    let names = ["events", "acct", "timestamp"].map(|name| format!("net.netfilter.nf_conntrack_{name}"));
    let sysctl = |option: &str, suffix: &str| {
        bed.lab.on_node(
            "n1",
            &["sh", "-c", &format!("sysctl {option} {}{suffix}", names.join(&format!("{suffix} ")))],
        )
    };
    sysctl("-qw", "=0");
    wait_until("the agent restores them without a query", TIMEOUT, || sysctl("-n", "") == "1\n1\n1\n");
    bed.in_client(|| bed.exchange(Type::DGRAM, 10_000, bed.server(Family::Ipv4), 1, 72));
    flush_conntrack(&bed.lab, "n1");
    let run = tartan(&bed.lab, &["flows", "--node", "n1", "--port", "7000", "-o", "json"]).ok();
    assert!(run.json()["bytes_sent"] == 100 && run.json()["start"].is_string(), "{run:?}");
    assert!(
        run.stderr.contains("on node n1 between") && run.stderr.contains("nf_conntrack_events"),
        "{run:?}"
    );
}
