//! Tests that Tartan reports the faults that it cannot prevent.

use std::net::TcpStream;
use std::time::Duration;

use socket2::Type;
use tartan_model::Family;
use tartan_scenarios::{inside, metrics, wait_until};

use crate::host::Host;
use crate::pair::{Pair, TIMEOUT, drain, next_port, socket};
use crate::safety::frame;
use crate::testbed::{CANAL, Testbed};

/// Returns the message of a node's condition.
fn condition(bed: &Testbed, node: &Host, code: &str) -> Option<String> {
    let status = bed.lab.status(&node.name);
    let found = status["conditions"].as_array().unwrap().iter().find(|it| it["code"] == code)?;
    Some(found["message"].as_str().unwrap().into())
}

#[test]
fn on_an_underlay_that_needs_udp_checksums_the_kernel_encapsulates() {
    let bed = Testbed::new(CANAL);
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
    pair.warm_up();
    bed.wire.set_rules(
        "bridge",
        "chain c { type filter hook forward priority 0; udp dport 8472 udp checksum 0 drop; }",
    );
    // Send no status request until all packets arrive again, so that the agents must recover unprompted.
    let all_arrive = |(from, to): (_, _)| {
        (0..50).for_each(|_| drop(socket2::Socket::send(from, b"x")));
        drain(to).len() == 50
    };
    let directions = [(&pair.client, &pair.server), (&pair.server, &pair.client)];
    assert!(!directions.into_iter().all(all_arrive));
    wait_until("all datagrams arrive", TIMEOUT, || directions.map(all_arrive) == [true; 2]);
    assert!(condition(&bed, &bed.n1, "UnderlayNeedsChecksum").unwrap().contains("n2"));
    bed.assert_cached(&pair, &[&bed.n1]);
    bed.wire.set_rules("bridge", "");
    wait_until("the warning ends", 3 * TIMEOUT, || {
        condition(&bed, &bed.n1, "UnderlayNeedsChecksum").is_none()
    });
}

#[test]
fn a_damaged_datagram_without_its_own_checksum_is_dropped() {
    let bed = Testbed::new(CANAL);
    bed.set_offloads("off");
    let pair = Pair::open(&bed.a, &bed.c, Family::Ipv4, Type::DGRAM);
    pair.warm_up();
    // Changes the first byte of every tenth datagram's payload, which follows 58 bytes of UDP, VXLAN and inner headers.
    let damage = "udp dport 8472 @th,464,32 0x61616161 numgen inc mod 10 9 @th,464,8 set 0x62";
    bed.wire.set_rules("bridge", &format!("chain c {{ type filter hook forward priority 0; {damage}; }}"));
    let macs = [bed.a.mac("eth0"), bed.n1.mac(&bed.link_of(&bed.n1, &bed.a))];
    let (mut frame, link) =
        (frame(macs, [pair.client_address(), pair.server_address()], 64, b"aaaa"), bed.a.tap("eth0"));
    frame[40..42].fill(0);
    (0..100).for_each(|_| link.0.send(&frame).unwrap());
    assert_eq!(drain(&pair.server), vec![b"aaaa"; 90]);
}

/// Asserts that the agent reports a flowtable that bypasses policy. Needs a kernel with flowtables.
pub(crate) fn assert_flowtables_are_reported(bed: &Testbed) {
    let flowtable = "flowtable f { hook ingress priority 0; devices = { eth0 }; }
        chain c { type filter hook forward priority 10; ct state established flow add @f; }";
    let message = || condition(bed, &bed.n1, "FlowtableBypassesPolicy");
    assert_eq!(message(), None);
    bed.n1.set_rules("inet", flowtable);
    wait_until("the flowtable is reported", TIMEOUT, || {
        message().is_some_and(|it| it.contains("inet other"))
    });
    assert!(bed.lab.verb("n1", &["status"]).stdout.contains("past network policy"));
    bed.lab.on_node("n1", &["nft", "flush chain inet other c"]);
    assert!(message().is_some());
    bed.lab.on_node("n1", &["nft", "delete flowtable inet other f"]);
    wait_until("the warning ends", TIMEOUT, || message().is_none());
    bed.n1.set_rules("inet", "");
}

/// Asserts that the agent reports a full conntrack table. Changes `nf_conntrack_max`, which affects the whole machine.
pub(crate) fn assert_a_full_table_is_reported(bed: &Testbed) {
    const LIMIT: &str = "/proc/sys/net/netfilter/nf_conntrack_max";
    let metrics_socket = bed.lab.file("n1", "metrics.sock");
    bed.lab.configure("n1", &format!("metrics_listen = \"unix:{}\"", metrics_socket.display()));
    let (listener, port) = (socket(&bed.c, Family::Ipv4, Type::STREAM), next_port());
    let target = std::net::SocketAddr::new(bed.c.address(Family::Ipv4), port);
    listener.bind(&target.into()).and_then(|()| listener.listen(1000)).unwrap();
    let (before, limit) = (std::fs::read_to_string(LIMIT).unwrap(), bed.n1.conntrack_entries().len() + 100);
    std::fs::write(LIMIT, limit.to_string()).unwrap();
    let connect = || TcpStream::connect_timeout(&target, Duration::from_secs(2)).ok();
    let open: Vec<TcpStream> = inside(&bed.a.netns, || std::iter::from_fn(connect).take(900).collect());
    assert!(open.len() <= limit);
    assert!(condition(bed, &bed.n1, "ConntrackTableFull").unwrap().contains("nf_conntrack_max"));
    assert_eq!(bed.lab.status("n1")["state"], "degraded");
    assert!(bed.lab.verb("n1", &["explain", "p1", "p2:7000"]).stdout.contains("conntrack table"));
    let samples = metrics::samples(&metrics_socket);
    assert_eq!(samples["tartan_conntrack_capacity"], limit as f64);
    assert!(samples["tartan_conntrack_entries"] >= 0.9 * limit as f64);
    std::fs::write(LIMIT, before).unwrap();
    assert_eq!(condition(bed, &bed.n1, "ConntrackTableFull"), None);
}
