//! Tests the sender's check of remote pods' ingress policies with real traffic.

use std::net::SocketAddr;
use std::process::Command;

use nix::sys::socket::{setsockopt, sockopt};
use tartan_dataplane::Row;
use tartan_dataplane::policy::PortClass;
use tartan_model::Family;

use super::fixtures::{
    CLIENT, OTHER, Ports, SERVER, Topology, counted, create_all, ip, is_denied, local_pod, passes,
    policy_table, remote_entry, remote_identity, remote_peer_set, remote_pod, run_nft, socket,
};
use crate::common::{apply_ok, remove};

const ALL: Ports = PortClass::ALL;
const UDP: u8 = 17;
/// Peer sets that deny and allow all local pods.
const CLOSED: u32 = 1;
const OPEN: u32 = 2;

/// Returns a table in which both clients are local pods, and the server is a remote pod with these port classes.
fn rows(classes: &[(u8, Ports, Ports, u32)], otherwise: u32) -> Vec<Row> {
    let mut rows = vec![
        policy_table(0),
        remote_peer_set(CLOSED, &[]),
        remote_peer_set(OPEN, &Family::ALL),
        remote_identity(9, classes, otherwise),
    ];
    rows.extend(SERVER.map(|server| remote_pod(server, 9)));
    rows.extend(CLIENT.into_iter().chain(OTHER).map(local_pod));
    rows
}

/// Probes both sides of every boundary of the ranges and of their blocks.
#[test]
fn port_ranges_match_exactly() {
    let net = Topology::new();
    let classes = [
        (UDP, (53, 53), ALL, OPEN),
        (UDP, (1023, 12_305), ALL, OPEN),
        (UDP, (15, 32), (4095, 8465), OPEN),
        (UDP, (20_000, 65_535), (123, 123), OPEN),
        (6, (33, 1022), ALL, OPEN),
    ];
    apply_ok(&mut net.router.kernel(), &create_all(&rows(&classes, CLOSED)));
    let servers =
        [14, 15, 16, 31, 32, 33, 52, 53, 54, 1022, 1023, 1024, 4096, 12_288, 12_305, 12_306, 20_000, 65_535];
    let clients = [122, 123, 124, 4094, 4095, 4096, 8192, 8448, 8465, 8466];
    let is_allowed = |server: u16, client: u16| {
        let has = |(first, last): Ports, port| (first..=last).contains(&port);
        classes.iter().any(|class| class.0 == UDP && has(class.1, server) && has(class.2, client))
    };
    let pairs = servers.into_iter().flat_map(|server| clients.map(|client| (server, client)));
    let allowed: Vec<String> = pairs
        .filter(|(server, client)| is_allowed(*server, *client))
        .map(|(s, c)| format!("{s} . {c}"))
        .collect();
    run_nft(
        &net.server,
        &format!(
            "table inet test {{ counter right {{}}; counter wrong {{}}; chain input {{ type filter hook input priority 0; \
             udp dport . udp sport {{ {} }} counter name right drop; meta l4proto udp counter name wrong drop; }}; }}",
            allowed.join(", ")
        ),
    );
    for (client, server) in CLIENT.into_iter().zip(SERVER) {
        for socket in clients.map(|port| socket(&net.client, client, port)) {
            servers.iter().for_each(|port| drop(socket.send_to(b"x", SocketAddr::new(ip(server), *port))));
        }
    }
    assert_eq!((counted(&net.server, "right"), counted(&net.server, "wrong")), (2 * allowed.len() as u64, 0));
}

#[test]
fn entries_override_the_default_of_their_family() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    let mut rows = rows(&[], 3);
    rows.extend([
        remote_peer_set(3, &[Family::Ipv4]),
        remote_entry(3, OTHER[0], false),
        remote_entry(3, OTHER[1], true),
    ]);
    apply_ok(&mut kernel, &create_all(&rows));
    assert!(passes(&net, CLIENT[0], SERVER[0], 7) && is_denied(&net, OTHER[0], SERVER[0], 7));
    assert!(is_denied(&net, CLIENT[1], SERVER[1], 7) && passes(&net, OTHER[1], SERVER[1], 7));
    // The server's own node evaluates clients that are not local pods.
    apply_ok(&mut kernel, &[remove(local_pod(CLIENT[1]))]);
    assert!(passes(&net, CLIENT[1], SERVER[1], 7));
    // A pod whose identity is missing accepts nothing.
    apply_ok(&mut kernel, &[remove(remote_identity(9, &[], 3))]);
    assert!(is_denied(&net, CLIENT[0], SERVER[0], 7));
}

#[test]
fn icmp_is_matched_by_type() {
    // The types of an echo request are 8 and 128.
    for (ipv4_type, ipv6_type, is_answered) in [(8, 128, true), (13, 139, false)] {
        let net = Topology::new();
        let of_type = |kind: u16| (kind << 8, kind << 8 | 0xff);
        let classes = [(1, of_type(ipv4_type), ALL, OPEN), (58, of_type(ipv6_type), ALL, OPEN)];
        apply_ok(&mut net.router.kernel(), &create_all(&rows(&classes, CLOSED)));
        for server in SERVER {
            let seconds = if is_answered { "5" } else { "0.2" };
            let ping = ["netns", "exec", &net.client.name, "ping", "-c1", "-W", seconds, server];
            assert_eq!(
                Command::new("ip").args(ping).output().unwrap().status.success(),
                is_answered,
                "{server}"
            );
        }
    }
}

#[test]
fn marks_and_usual_priorities_are_kept() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    apply_ok(&mut kernel, &create_all(&rows(&[(UDP, (1000, 1007), ALL, OPEN)], CLOSED)));
    let for_ports = |rule: fn(u16, u16) -> String| (0..=7).map(|it| rule(1000 + it, it)).collect::<String>();
    let before =
        for_ports(|port, it| format!("udp dport {port} meta priority set 0:{it} meta mark set 0x80ffffff; "));
    let after = for_ports(|port, it| {
        format!("udp dport {port} meta priority 0:{it} meta mark 0x80ffffff counter name kept drop; ")
    });
    run_nft(
        &net.router,
        &format!(
            "table inet test {{ counter kept {{}}; counter cleared {{}}; \
             chain before {{ type filter hook forward priority -20; {before} }}; \
             chain after {{ type filter hook forward priority 20; {after} \
             udp dport 1007 meta priority 0:0 counter name cleared drop; }}; }}"
        ),
    );
    let send = || {
        for (client, server) in CLIENT.into_iter().zip(SERVER) {
            let socket = socket(&net.client, client, 0);
            // A pod's own priority does not cross its veth pair.
            setsockopt(&socket, sockopt::Priority, &9).unwrap();
            (1000..=1007).for_each(|port| drop(socket.send_to(b"x", SocketAddr::new(ip(server), port))));
        }
    };
    send();
    assert_eq!((counted(&net.router, "kept"), counted(&net.router, "cleared")), (14, 2));
    // Packets to other destinations keep any priority.
    apply_ok(&mut kernel, &SERVER.map(|server| remove(remote_pod(server, 9))));
    send();
    assert_eq!((counted(&net.router, "kept"), counted(&net.router, "cleared")), (14 + 16, 2));
}
