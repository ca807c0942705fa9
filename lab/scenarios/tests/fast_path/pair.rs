//! A pair of connected sockets, with helpers that send data between them and verify it.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tartan_model::Family;
use tartan_scenarios::inside;

use crate::host::{Host, MAX_DELAY};

/// How long to wait for data that must arrive.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
/// The port range that the testbed's policy allows. Ports from 7900 up are reserved for tests that need a fixed port.
pub(crate) const PORTS: (u16, u16) = (7000, 7999);
pub(crate) const BOTH: [Type; 2] = [Type::STREAM, Type::DGRAM];

pub(crate) struct Pair {
    pub(crate) client: Socket,
    pub(crate) server: Socket,
}

/// Returns an allowed port that no other connection uses.
pub(crate) fn next_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(PORTS.0 + 1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

pub(crate) fn socket(host: &Host, family: Family, kind: Type) -> Socket {
    let domain = if family == Family::Ipv4 { Domain::IPV4 } else { Domain::IPV6 };
    let socket = inside(&host.netns, || Socket::new(domain, kind, None)).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.set_write_timeout(Some(TIMEOUT)).unwrap();
    if kind == Type::STREAM {
        socket.set_tcp_nodelay(true).unwrap();
    }
    socket
}

impl Pair {
    /// Connects to a new port of the server.
    #[track_caller]
    pub(crate) fn open(client: &Host, server: &Host, family: Family, kind: Type) -> Pair {
        let port = next_port();
        Pair::through(client, (server.address(family), port).into(), server, port, kind)
    }

    /// Connects to `target`, which is routed or translated to `port` on the server.
    #[track_caller]
    pub(crate) fn through(client: &Host, target: SocketAddr, server: &Host, port: u16, kind: Type) -> Pair {
        let family = Family::of(target.ip());
        let (client, listener) = (socket(client, family, kind), socket(server, family, kind));
        listener.bind(&SocketAddr::new(server.address(family), port).into()).unwrap();
        if kind == Type::STREAM {
            listener.listen(1).unwrap();
            client.connect_timeout(&target.into(), TIMEOUT).unwrap();
            return Pair { client, server: listener.accept().unwrap().0 };
        }
        client.connect(&target.into()).unwrap();
        client.send(b"hello").unwrap();
        listener.connect(&listener.peek_sender().unwrap()).unwrap();
        assert_eq!(receive(&listener), b"hello");
        Pair { client, server: listener }
    }

    pub(crate) fn client_address(&self) -> SocketAddr {
        self.client.local_addr().unwrap().as_socket().unwrap()
    }

    pub(crate) fn server_address(&self) -> SocketAddr {
        self.server.local_addr().unwrap().as_socket().unwrap()
    }

    /// Exchanges enough messages that both directions are cached.
    #[track_caller]
    pub(crate) fn warm_up(&self) {
        self.exchange(10, 100);
        if self.client.r#type().unwrap() == Type::STREAM {
            // TCP is cached only after the agents relax the window check of its conntrack entries. `Testbed::assert_cached`
            // waits for that.
            thread::sleep(Duration::from_millis(10));
            self.exchange(2, 100);
        }
    }

    /// Sends `count` messages in each direction, in turns.
    #[track_caller]
    pub(crate) fn exchange(&self, count: usize, size: usize) {
        let is_datagram = self.client.r#type().unwrap() == Type::DGRAM;
        for number in 0..count {
            // Without a gap in the traffic, a UDP flow moves to the cache only after 10 ms (`MAX_WAIT_NS` in replay.h). That
            // delay recurs after each invalidation, which a new neighbor can cause at any time.
            if is_datagram {
                thread::sleep(Duration::from_micros(300));
            }
            let sent = pattern(size, number);
            for (from, mut to) in [(&self.client, &self.server), (&self.server, &self.client)] {
                assert_eq!(from.send(&sent).unwrap(), size);
                let mut received = vec![0; size];
                to.read_exact(&mut received).unwrap();
                assert!(received == sent, "message {number} has changed");
            }
        }
    }
}

/// Sends a TCP stream, and verifies it.
#[track_caller]
pub(crate) fn stream(mut from: &Socket, mut to: &Socket, megabytes: usize) {
    let sent = pattern(1 << 20, megabytes);
    thread::scope(|scope| {
        scope.spawn(|| (0..megabytes).for_each(|_| from.write_all(&sent).unwrap()));
        let mut received = vec![0; sent.len()];
        for number in 0..megabytes {
            to.read_exact(&mut received).unwrap();
            assert!(received == sent, "megabyte {number} has changed");
        }
    });
}

pub(crate) fn pattern(size: usize, seed: usize) -> Vec<u8> {
    // The pattern repeats after a prime number of bytes, so that misplaced segments are detected.
    let period: Vec<u8> = (0..251).map(|at| (at * 7 + seed + 1) as u8).collect();
    let mut bytes = period.repeat(size.div_ceil(period.len()));
    bytes.truncate(size);
    bytes
}

#[track_caller]
pub(crate) fn receive(mut socket: &Socket) -> Vec<u8> {
    let mut buffer = vec![0; 1 << 16];
    let length = socket.read(&mut buffer).unwrap();
    buffer.truncate(length);
    buffer
}

/// Returns the messages that have arrived or are on their way.
pub(crate) fn drain(mut socket: &Socket) -> Vec<Vec<u8>> {
    socket.set_read_timeout(Some(MAX_DELAY)).unwrap();
    let (mut buffer, mut messages) = (vec![0; 1 << 16], Vec::new());
    while let Ok(length @ 1..) = socket.read(&mut buffer) {
        messages.push(buffer[..length].to_vec());
    }
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    messages
}
