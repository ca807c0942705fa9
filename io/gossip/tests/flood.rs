//! Tests a flood of 10,000 idle connections. The test has its own binary, because it measures the memory of the whole process.
#![allow(clippy::unwrap_used, reason = "tests panic on unexpected results")]

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};
use tartan_io_gossip::{MAX_DATAGRAM, Sockets};

const IDLE_CONNECTIONS: u32 = 10_000;
/// Number of idle connections that stay open at a time. A process has only 1,024 file descriptors by default.
const MAX_OPEN_CONNECTIONS: usize = 512;

/// Opens an idle connection from `from`, which can be any address in 127.0.0.0/8.
fn connect(from: IpAddr, to: SocketAddr) -> Socket {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP)).unwrap();
    socket.bind(&SocketAddr::new(from, 0).into()).unwrap();
    socket.connect(&to.into()).unwrap();
    socket
}

/// Returns the resident memory of this process in KiB (proc(5)).
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn ten_thousand_idle_connections_use_little_memory_and_block_no_message() {
    let start = Instant::now();
    let mut node = Sockets::open_at((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let mut member = Sockets::open_at((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = node.address().unwrap();
    let before = resident();
    let mut open = VecDeque::new();
    for stranger in 0..IDLE_CONNECTIONS {
        open.push_back(connect(Ipv4Addr::from_bits(0x7f01_0000 + stranger).into(), address));
        if open.len() > MAX_OPEN_CONNECTIONS {
            open.pop_front();
        }
        if stranger % 32 == 0 {
            assert!(node.receive(Duration::ZERO).is_empty());
        }
    }
    assert!(node.traffic().crowded_out > 9_000);
    let grown = resident().saturating_sub(before);
    assert!(grown < 2048, "{grown} KiB more");

    let message = vec![7; 10 * MAX_DATAGRAM];
    assert!(member.send(address, &message, Duration::ZERO));
    let received = loop {
        assert!(start.elapsed() < Duration::from_secs(60), "the idle connections blocked the message");
        member.receive(Duration::ZERO);
        if let Some((_, received)) = node.receive(Duration::ZERO).pop() {
            break received;
        }
    };
    assert!(received == message);
}
