//! Tests host endpoint policies on the router's links: `c` leads to the client, and `s` to the server.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use tartan_dataplane::Row;
use tartan_dataplane::policy::Direction::{self, Egress, Ingress};
use tartan_dataplane::policy::{PeerSet, PolicyRow, Stage, StageVerdict};
use tartan_kernel::netns;

use super::fixtures::{
    CLIENT, Flow, OTHER, SERVER, Topology, at_stage, create_all, failsafe, host_endpoint, identity, ip,
    is_denied, local_pod, nft, passes, peer_set, serve_in, socket, table_with_stages, uniform_peers,
};
use crate::common::{apply_ok, change, remove};

// The router's addresses on the client's link and on the server's link.
const ROUTER: [&str; 2] = ["10.1.0.1", "fd00:1::1"];
const ROUTER_AT_SERVER: [&str; 2] = ["10.2.0.1", "fd00:2::1"];

/// Returns a peer set that gives every peer the same verdict.
fn all(id: u64, direction: Direction, verdict: StageVerdict) -> Row {
    Row::Policy(PolicyRow::PeerSet(uniform_peers(id, direction, verdict)))
}

/// Returns a peer set that gives every peer the same verdict, for the stages that match on packet headers.
fn by_packet(id: u64, direction: Direction, verdict: StageVerdict) -> Row {
    let row = PeerSet { by_packet: true, ..uniform_peers(id, direction, verdict) };
    Row::Policy(PolicyRow::PeerSet(row))
}

/// Returns rows that allow only port 8080, both for ingress on link `c` and for egress on all links. An ingress
/// failsafe rule allows port 22.
fn local(epoch: u64) -> Vec<Row> {
    let mut rows = vec![
        table_with_stages(epoch, &[Stage::Local]),
        peer_set(1, Ingress, &[]),
        peer_set(2, Egress, &[]),
        all(3, Ingress, StageVerdict::Allow),
        all(4, Egress, StageVerdict::Allow),
        identity(5, Ingress, &[(8080, 8080, 3)], 1),
        identity(6, Egress, &[(8080, 8080, 4)], 2),
        host_endpoint(Stage::Local, Ingress, Some("c"), 5),
        host_endpoint(Stage::Local, Egress, None, 6),
    ];
    rows.extend(["0.0.0.0/0", "::/0"].map(|peers| failsafe(Ingress, peers, 17, Some(22))));
    rows
}

#[test]
fn local_stage_filters_ingress_and_egress() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    for family in 0..2 {
        [22, 8080, 8081].iter().for_each(|port| serve_in(&net.router, ROUTER[family], *port));
        serve_in(&net.router, ROUTER_AT_SERVER[family], 8081);
        [22, 8080, 8081].iter().for_each(|port| net.serve(SERVER[family], *port));
    }
    apply_ok(&mut kernel, &create_all(&local(0)));
    for family in 0..2 {
        let (client, server, router) = (CLIENT[family], SERVER[family], ROUTER[family]);
        assert!(passes(&net, client, router, 8080) && passes(&net, client, router, 22));
        assert!(is_denied(&net, client, router, 8081), "another port");
        let by_server = |port| Flow::of(&net.server, server, ROUTER_AT_SERVER[family], port);
        assert!(by_server(8081).passes(), "the other link has no ingress policy");
        let opened = |port| Flow::of(&net.router, ROUTER_AT_SERVER[family], server, port);
        assert!(opened(8080).passes() && opened(8081).is_cut());
        assert!(opened(22).is_cut(), "the failsafe rule covers only ingress");
        assert!(passes(&net, client, server, 8081), "local policies ignore forwarded traffic");
    }
}

/// The original destination is on the client's link, which has no host endpoint. Only after DNAT is it known that the
/// packet leaves through the server's link.
#[test]
fn node_egress_is_evaluated_after_dnat() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    for rule in [
        "add table ip nat",
        "add chain ip nat out { type nat hook output priority -100; }",
        "add rule ip nat out ip daddr 10.1.0.9 udp dport 53 dnat to 10.2.0.2:8080",
        "add rule ip nat out ip daddr 10.1.0.9 udp dport 54 dnat to 10.2.0.2:8081",
        "add table ip6 nat",
        "add chain ip6 nat out { type nat hook output priority -100; }",
        "add rule ip6 nat out ip6 daddr fd00:1::9 udp dport 53 dnat to [fd00:2::2]:8080",
        "add rule ip6 nat out ip6 daddr fd00:1::9 udp dport 54 dnat to [fd00:2::2]:8081",
    ] {
        let (done, text) = nft(&net.router, &rule.split(' ').collect::<Vec<_>>());
        assert!(done, "{rule}: {text}");
    }
    let original = ["10.1.0.9", "fd00:1::9"];
    let opened =
        |family: usize, port| Flow::of(&net.router, ROUTER_AT_SERVER[family], original[family], port);
    for (family, server) in SERVER.into_iter().enumerate() {
        [8080, 8081].iter().for_each(|port| net.serve(server, *port));
        assert!(opened(family, 53).passes() && opened(family, 54).passes(), "no policy applies yet");
    }
    let rows = [
        table_with_stages(0, &[Stage::Local]),
        peer_set(1, Egress, &[]),
        all(2, Egress, StageVerdict::Allow),
        identity(3, Egress, &[(8080, 8080, 2)], 1),
        host_endpoint(Stage::Local, Egress, Some("s"), 3),
    ];
    apply_ok(&mut kernel, &create_all(&rows));
    for family in 0..2 {
        assert!(opened(family, 53).passes(), "DNAT to port 8080");
        assert!(opened(family, 54).is_cut(), "DNAT to port 8081");
    }
}

/// After a policy change, the first packet of the established connection comes from the server.
#[test]
fn reply_is_evaluated_as_its_connection() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    let server_socket = socket(&net.router, ROUTER[0], 8080);
    server_socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    apply_ok(&mut kernel, &create_all(&local(0)));
    let client_socket = socket(&net.client, CLIENT[0], 0);
    client_socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    client_socket.send_to(b"call", SocketAddr::new(ip(ROUTER[0]), 8080)).unwrap();
    let mut buffer = [0; 64];
    let (_, from) = server_socket.recv_from(&mut buffer).unwrap();
    apply_ok(&mut kernel, &[change(&local(0)[0], &local(1)[0])]);
    server_socket.send_to(b"late", from).unwrap();
    let answered = client_socket.recv(&mut buffer);
    assert_eq!(answered.unwrap(), 4, "ingress allows the connection, so egress policy does not apply");
    let closed = identity(5, Ingress, &[], 1);
    apply_ok(&mut kernel, &[change(&local(1)[0], &local(2)[0]), change(&local(1)[5], &closed)]);
    server_socket.send_to(b"too late", from).ok();
    client_socket.set_read_timeout(Some(Duration::from_millis(250))).unwrap();
    assert!(client_socket.recv(&mut buffer).is_err(), "revoking access cuts the connection");
}

/// Host endpoint policies apply only to the node's links. On a pod's link, the pod's own policies apply instead.
#[test]
fn forwarded_traffic_is_evaluated_on_both_links() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    let rows = [
        table_with_stages(0, &[Stage::Local, Stage::Forwarded]),
        peer_set(1, Ingress, &[("10.1.0.2", "10.1.0.2"), ("fd00:1::2", "fd00:1::2")]),
        peer_set(2, Egress, &[]),
        all(3, Egress, StageVerdict::Allow),
        at_stage(Stage::Forwarded, identity(4, Ingress, &[], 1)),
        at_stage(Stage::Forwarded, identity(5, Egress, &[(8080, 8080, 3)], 2)),
        host_endpoint(Stage::Forwarded, Ingress, Some("c"), 4),
        host_endpoint(Stage::Forwarded, Egress, Some("s"), 5),
    ];
    SERVER.iter().for_each(|server| [8080, 8081].iter().for_each(|port| net.serve(server, *port)));
    apply_ok(&mut kernel, &create_all(&rows));
    for family in 0..2 {
        let (client, other, server) = (CLIENT[family], OTHER[family], SERVER[family]);
        assert!(passes(&net, client, server, 8080));
        assert!(is_denied(&net, other, server, 8080), "denied on the input link");
        assert!(is_denied(&net, client, server, 8081), "denied on the output link");
        apply_ok(&mut kernel, &create_all(&[local_pod(other)]));
        assert!(passes(&net, other, server, 8080), "a pod's link is not a host endpoint");
        apply_ok(&mut kernel, &create_all(&[local_pod(server)]));
        assert!(passes(&net, other, server, 8081));
        apply_ok(&mut kernel, &[remove(local_pod(other)), remove(local_pod(server))]);
    }
}

/// A connection that a pre-DNAT policy allows skips the input link's forward policy, and survives an epoch change.
#[test]
fn pre_dnat_stage_matches_original_destination() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    for rule in [
        "add table ip nat",
        "add chain ip nat pre { type nat hook prerouting priority -100; }",
        "add rule ip nat pre ip daddr 10.9.9.9 udp dport 53 dnat to 10.2.0.2:8080",
        "add rule ip nat pre ip daddr 10.9.9.9 udp dport 54 dnat to 10.2.0.2:8080",
        "add rule ip nat pre ip daddr 10.9.9.9 udp dport 55 dnat to 10.2.0.2:8080",
    ] {
        let (done, text) = nft(&net.router, &rule.split(' ').collect::<Vec<_>>());
        assert!(done, "{rule}: {text}");
    }
    let table = |epoch| table_with_stages(epoch, &[Stage::Local, Stage::Forwarded, Stage::BeforeDnat]);
    let rows = [
        table(0),
        peer_set(1, Ingress, &[]),
        by_packet(2, Ingress, StageVerdict::Allow),
        by_packet(3, Ingress, StageVerdict::Undecided),
        by_packet(4, Ingress, StageVerdict::Deny),
        at_stage(Stage::Forwarded, identity(5, Ingress, &[], 1)),
        at_stage(Stage::BeforeDnat, identity(6, Ingress, &[(53, 53, 2), (55, 55, 4)], 3)),
        host_endpoint(Stage::Forwarded, Ingress, Some("c"), 5),
        host_endpoint(Stage::BeforeDnat, Ingress, None, 6),
    ];
    let server_socket = socket(&net.server, SERVER[0], 8080);
    server_socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    apply_ok(&mut kernel, &create_all(&rows));
    let client_socket = socket(&net.client, CLIENT[0], 0);
    let call = |port| client_socket.send_to(b"call", SocketAddr::new(ip("10.9.9.9"), port)).unwrap();
    let mut buffer = [0; 64];
    client_socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    call(53);
    let (_, from) = server_socket.recv_from(&mut buffer).unwrap();
    apply_ok(&mut kernel, &[change(&table(0), &table(1))]);
    // Send two replies: the first must not mark the connection as evaluated, nor cause the second to be dropped.
    for _ in 0..2 {
        server_socket.send_to(b"late", from).unwrap();
        assert_eq!(client_socket.recv(&mut buffer).unwrap(), 4);
    }
    server_socket.set_read_timeout(Some(Duration::from_millis(250))).unwrap();
    // The link's forward policy denies port 54, and the pre-DNAT policy denies port 55.
    for port in [54, 55] {
        call(port);
        assert!(server_socket.recv_from(&mut buffer).is_err(), "{port}");
    }
    let deny_all = at_stage(Stage::BeforeDnat, identity(6, Ingress, &[], 4));
    apply_ok(&mut kernel, &[change(&table(1), &table(2)), change(&rows[6], &deny_all)]);
    server_socket.send_to(b"late", from).unwrap();
    client_socket.recv(&mut buffer).unwrap();
    call(53);
    assert!(server_socket.recv_from(&mut buffer).is_err(), "the client's next packet is denied");
}

/// Replies need their own rules, and allowed packets create no conntrack entry.
#[test]
fn untracked_stage_evaluates_every_packet() {
    let net = Topology::new();
    let mut kernel = net.router.kernel();
    for family in 0..2 {
        net.serve(SERVER[family], 8080);
        let (client, server) = (CLIENT[family], SERVER[family]);
        let rows = [
            table_with_stages(0, &[Stage::Local, Stage::Untracked]),
            by_packet(1, Ingress, StageVerdict::Deny),
            by_packet(2, Ingress, StageVerdict::Allow),
            at_stage(Stage::Untracked, identity(3, Ingress, &[(8080, 8080, 2)], 1)),
            host_endpoint(Stage::Untracked, Ingress, Some("c"), 3),
        ];
        apply_ok(&mut kernel, &create_all(&rows));
        assert!(passes(&net, client, server, 8080));
        assert!(is_denied(&net, client, server, 7));
        let answers = [
            at_stage(Stage::Untracked, identity(4, Ingress, &[], 1)),
            host_endpoint(Stage::Untracked, Ingress, Some("s"), 4),
        ];
        apply_ok(&mut kernel, &create_all(&answers));
        assert!(is_denied(&net, client, server, 8080), "replies are evaluated separately");
        let is_open = failsafe(Egress, &format!("{server}/{}", [32, 128][family]), 17, Some(8080));
        apply_ok(&mut kernel, &create_all(&[is_open]));
        assert!(passes(&net, client, server, 8080), "replies from a failsafe port pass");
        apply_ok(&mut kernel, &[remove(rows[0].clone())]);
    }
    let read = || fs::read_to_string("/proc/thread-self/net/nf_conntrack").unwrap();
    let text = netns::run_in(net.router.fd(), read).unwrap();
    // Take the first tuple of each entry, which is the original direction. The second is the reply direction.
    let original = |line: &str| line.split("src=").nth(1).map(str::to_owned);
    let is_tracked = |call: &String| call.starts_with("10.1.0.2 ") && call.contains("dport=8080 ");
    assert_eq!(text.lines().filter_map(original).find(is_tracked), None);
}
