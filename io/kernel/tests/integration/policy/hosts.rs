//! Links of the node are judged: here the router's, `c` to the client and `s` to the server.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use tartan_dataplane::Row;
use tartan_dataplane::policy::Direction::{self, Egress, Ingress};
use tartan_dataplane::policy::{Judgement, PeerSet, PolicyRow, Stage};
use tartan_kernel::netns;

use super::world::{
    CLIENT, Flow, OTHER, SERVER, World, at, create_all, everybody, host, identity, ip, is_refused, judge_at,
    nft, open, own, passes, remotes, serve_in, socket,
};
use crate::common::{change, done, remove};

/// The router's addresses at the client's link, and at the server's.
const ROUTER: [&str; 2] = ["10.1.0.1", "fd00:1::1"];
const ROUTER_AT_SERVER: [&str; 2] = ["10.2.0.1", "fd00:2::1"];

/// Remotes that are all judged alike.
fn all(id: u64, direction: Direction, judgement: Judgement) -> Row {
    Row::Policy(PolicyRow::PeerSet(everybody(id, direction, judgement)))
}

/// The same for stages that know packets only.
fn by_packet(id: u64, direction: Direction, judgement: Judgement) -> Row {
    let row = PeerSet { by_packet: true, ..everybody(id, direction, judgement) };
    Row::Policy(PolicyRow::PeerSet(row))
}

/// The port 8080 may be called at one link, and by the router; 22 is open.
fn local(epoch: u64) -> Vec<Row> {
    let mut rows = vec![
        judge_at(epoch, &[Stage::Local]),
        remotes(1, Ingress, &[]),
        remotes(2, Egress, &[]),
        all(3, Ingress, Judgement::Allow),
        all(4, Egress, Judgement::Allow),
        identity(5, Ingress, &[(8080, 8080, 3)], 1),
        identity(6, Egress, &[(8080, 8080, 4)], 2),
        host(Stage::Local, Ingress, Some("c"), 5),
        host(Stage::Local, Egress, None, 6),
    ];
    rows.extend(["0.0.0.0/0", "::/0"].map(|peers| open(Ingress, peers, 17, Some(22))));
    rows
}

#[test]
fn a_node_takes_and_opens_the_connections_that_it_may() {
    let world = World::new();
    let mut kernel = world.router.kernel();
    for family in 0..2 {
        [22, 8080, 8081].iter().for_each(|port| serve_in(&world.router, ROUTER[family], *port));
        serve_in(&world.router, ROUTER_AT_SERVER[family], 8081);
        [22, 8080, 8081].iter().for_each(|port| world.serve(SERVER[family], *port));
    }
    done(&mut kernel, &create_all(&local(0)));
    for family in 0..2 {
        let (client, server, router) = (CLIENT[family], SERVER[family], ROUTER[family]);
        assert!(passes(&world, client, router, 8080) && passes(&world, client, router, 22));
        assert!(is_refused(&world, client, router, 8081), "another port");
        let by_server = |port| Flow::of(&world.server, server, ROUTER_AT_SERVER[family], port);
        assert!(by_server(8081).passes(), "nobody judges what comes by the other link");
        let opened = |port| Flow::of(&world.router, ROUTER_AT_SERVER[family], server, port);
        assert!(opened(8080).passes() && opened(8081).is_cut());
        assert!(opened(22).is_cut(), "it is open to others only");
        assert!(passes(&world, client, server, 8081), "what is forwarded is not the node's");
    }
}

/// The address that it calls is at the client's link, which nobody judges. Only behind the translation is it known that the packet
/// leaves by the other one.
#[test]
fn what_a_node_opens_is_judged_by_the_real_server() {
    let world = World::new();
    let mut kernel = world.router.kernel();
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
        let (done, text) = nft(&world.router, &rule.split(' ').collect::<Vec<_>>());
        assert!(done, "{rule}: {text}");
    }
    let called = ["10.1.0.9", "fd00:1::9"];
    let opened =
        |family: usize, port| Flow::of(&world.router, ROUTER_AT_SERVER[family], called[family], port);
    for (family, server) in SERVER.into_iter().enumerate() {
        [8080, 8081].iter().for_each(|port| world.serve(server, *port));
        assert!(opened(family, 53).passes() && opened(family, 54).passes(), "nobody is judged");
    }
    let rows = [
        judge_at(0, &[Stage::Local]),
        remotes(1, Egress, &[]),
        all(2, Egress, Judgement::Allow),
        identity(3, Egress, &[(8080, 8080, 2)], 1),
        host(Stage::Local, Egress, Some("s"), 3),
    ];
    done(&mut kernel, &create_all(&rows));
    for family in 0..2 {
        assert!(opened(family, 53).passes(), "it leads to 8080");
        assert!(opened(family, 54).is_cut(), "it leads to 8081");
    }
}

/// After a change of policy the server's next packet comes first.
#[test]
fn an_answer_is_judged_as_its_connection() {
    let world = World::new();
    let mut kernel = world.router.kernel();
    let served = socket(&world.router, ROUTER[0], 8080);
    served.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    done(&mut kernel, &create_all(&local(0)));
    let calling = socket(&world.client, CLIENT[0], 0);
    calling.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    calling.send_to(b"call", SocketAddr::new(ip(ROUTER[0]), 8080)).unwrap();
    let mut buffer = [0; 64];
    let (_, from) = served.recv_from(&mut buffer).unwrap();
    done(&mut kernel, &[change(&local(0)[0], &local(1)[0])]);
    served.send_to(b"late", from).unwrap();
    let answered = calling.recv(&mut buffer);
    assert_eq!(answered.unwrap(), 4, "the port may be called, though the node may not call the client");
    let closed = identity(5, Ingress, &[], 1);
    done(&mut kernel, &[change(&local(1)[0], &local(2)[0]), change(&local(1)[5], &closed)]);
    served.send_to(b"too late", from).ok();
    calling.set_read_timeout(Some(Duration::from_millis(250))).unwrap();
    assert!(calling.recv(&mut buffer).is_err(), "it ends with its right");
}

/// Only between the links of the node: a pod's own policies judge what it sends, and what it receives.
#[test]
fn what_is_forwarded_passes_both_links() {
    let world = World::new();
    let mut kernel = world.router.kernel();
    let rows = [
        judge_at(0, &[Stage::Local, Stage::Forwarded]),
        remotes(1, Ingress, &[("10.1.0.2", "10.1.0.2"), ("fd00:1::2", "fd00:1::2")]),
        remotes(2, Egress, &[]),
        all(3, Egress, Judgement::Allow),
        at(Stage::Forwarded, identity(4, Ingress, &[], 1)),
        at(Stage::Forwarded, identity(5, Egress, &[(8080, 8080, 3)], 2)),
        host(Stage::Forwarded, Ingress, Some("c"), 4),
        host(Stage::Forwarded, Egress, Some("s"), 5),
    ];
    SERVER.iter().for_each(|server| [8080, 8081].iter().for_each(|port| world.serve(server, *port)));
    done(&mut kernel, &create_all(&rows));
    for family in 0..2 {
        let (client, other, server) = (CLIENT[family], OTHER[family], SERVER[family]);
        assert!(passes(&world, client, server, 8080));
        assert!(is_refused(&world, other, server, 8080), "by the link that it comes by");
        assert!(is_refused(&world, client, server, 8081), "by the link that it leaves by");
        done(&mut kernel, &create_all(&[own(other)]));
        assert!(passes(&world, other, server, 8080), "a pod's own link is none of the node's");
        done(&mut kernel, &create_all(&[own(server)]));
        assert!(passes(&world, other, server, 8081));
        done(&mut kernel, &[remove(own(other)), remove(own(server))]);
    }
}

/// What may pass by the address that was called is not asked at the link any more, and lives on when policies change.
#[test]
fn what_is_called_is_judged_before_it_is_translated() {
    let world = World::new();
    let mut kernel = world.router.kernel();
    for rule in [
        "add table ip nat",
        "add chain ip nat pre { type nat hook prerouting priority -100; }",
        "add rule ip nat pre ip daddr 10.9.9.9 udp dport 53 dnat to 10.2.0.2:8080",
        "add rule ip nat pre ip daddr 10.9.9.9 udp dport 54 dnat to 10.2.0.2:8080",
        "add rule ip nat pre ip daddr 10.9.9.9 udp dport 55 dnat to 10.2.0.2:8080",
    ] {
        let (done, text) = nft(&world.router, &rule.split(' ').collect::<Vec<_>>());
        assert!(done, "{rule}: {text}");
    }
    let table = |epoch| judge_at(epoch, &[Stage::Local, Stage::Forwarded, Stage::BeforeDnat]);
    let rows = [
        table(0),
        remotes(1, Ingress, &[]),
        by_packet(2, Ingress, Judgement::Allow),
        by_packet(3, Ingress, Judgement::Undecided),
        by_packet(4, Ingress, Judgement::Deny),
        at(Stage::Forwarded, identity(5, Ingress, &[], 1)),
        at(Stage::BeforeDnat, identity(6, Ingress, &[(53, 53, 2), (55, 55, 4)], 3)),
        host(Stage::Forwarded, Ingress, Some("c"), 5),
        host(Stage::BeforeDnat, Ingress, None, 6),
    ];
    let served = socket(&world.server, SERVER[0], 8080);
    served.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    done(&mut kernel, &create_all(&rows));
    let calling = socket(&world.client, CLIENT[0], 0);
    let call = |port| calling.send_to(b"call", SocketAddr::new(ip("10.9.9.9"), port)).unwrap();
    let mut buffer = [0; 64];
    calling.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    call(53);
    let (_, from) = served.recv_from(&mut buffer).unwrap();
    done(&mut kernel, &[change(&table(0), &table(1))]);
    // Twice: no answer takes the place of the client's packets.
    for _ in 0..2 {
        served.send_to(b"late", from).unwrap();
        assert_eq!(calling.recv(&mut buffer).unwrap(), 4);
    }
    served.set_read_timeout(Some(Duration::from_millis(250))).unwrap();
    // The link decides about one, the port that was called about the other.
    for port in [54, 55] {
        call(port);
        assert!(served.recv_from(&mut buffer).is_err(), "{port}");
    }
    let nobody = at(Stage::BeforeDnat, identity(6, Ingress, &[], 4));
    done(&mut kernel, &[change(&table(1), &table(2)), change(&rows[6], &nobody)]);
    served.send_to(b"late", from).unwrap();
    calling.recv(&mut buffer).unwrap();
    call(53);
    assert!(served.recv_from(&mut buffer).is_err(), "the client's next packet ends it");
}

/// Answers need rules of their own, and no packet has an entry in the connection table.
#[test]
fn what_is_not_tracked_is_judged_packet_by_packet() {
    let world = World::new();
    let mut kernel = world.router.kernel();
    for family in 0..2 {
        world.serve(SERVER[family], 8080);
        let (client, server) = (CLIENT[family], SERVER[family]);
        let rows = [
            judge_at(0, &[Stage::Local, Stage::Untracked]),
            by_packet(1, Ingress, Judgement::Deny),
            by_packet(2, Ingress, Judgement::Allow),
            at(Stage::Untracked, identity(3, Ingress, &[(8080, 8080, 2)], 1)),
            host(Stage::Untracked, Ingress, Some("c"), 3),
        ];
        done(&mut kernel, &create_all(&rows));
        assert!(passes(&world, client, server, 8080));
        assert!(is_refused(&world, client, server, 7));
        let answers = [
            at(Stage::Untracked, identity(4, Ingress, &[], 1)),
            host(Stage::Untracked, Ingress, Some("s"), 4),
        ];
        done(&mut kernel, &create_all(&answers));
        assert!(is_refused(&world, client, server, 8080), "the server's packets are judged by themselves");
        let is_open = open(Egress, &format!("{server}/{}", [32, 128][family]), 17, Some(8080));
        done(&mut kernel, &create_all(&[is_open]));
        assert!(passes(&world, client, server, 8080), "they are answers of an open port");
        done(&mut kernel, &[remove(rows[0].clone())]);
    }
    let read = || fs::read_to_string("/proc/thread-self/net/nf_conntrack").unwrap();
    let text = netns::run_in(world.router.fd(), read).unwrap();
    // The second tuple is that of answers.
    let called = |line: &str| line.split("src=").nth(1).map(str::to_owned);
    let is_tracked = |call: &String| call.starts_with("10.1.0.2 ") && call.contains("dport=8080 ");
    assert_eq!(text.lines().filter_map(called).find(is_tracked), None);
}
