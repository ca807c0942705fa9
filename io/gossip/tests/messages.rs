//! Messages between two nodes on the loopback interface.
#![allow(clippy::unwrap_used, reason = "tests panic on unexpected results")]

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use tartan_io_gossip::{MAX_DATAGRAM, MAX_MESSAGE, Sockets};

/// Opens the TCP and UDP sockets on a free port. Retries, because the kernel picks a free TCP port that another process may be
/// using for UDP.
fn open(address: impl Into<SocketAddr>) -> Sockets {
    let address = address.into();
    (0..10).find_map(|_| Sockets::open_at(address).ok()).unwrap()
}

/// Polls both nodes until `receiver` gets a message, and returns it.
fn next(sender: &mut Sockets, receiver: &mut Sockets) -> (SocketAddr, Vec<u8>) {
    let start = Instant::now();
    loop {
        assert!(start.elapsed() < Duration::from_secs(10), "no message arrived");
        sender.receive(start.elapsed());
        if let Some(received) = receiver.receive(start.elapsed()).pop() {
            return received;
        }
    }
}

#[test]
fn messages_of_every_length_arrive_unchanged() {
    let (ipv4, ipv6) = ((Ipv4Addr::LOCALHOST, 0), (Ipv6Addr::LOCALHOST, 0));
    for own in [SocketAddr::from(ipv4), SocketAddr::from(ipv6)] {
        let (mut one, mut other) = (open(own), open(own));
        let (from, to) = (one.address().unwrap(), other.address().unwrap());
        for length in [1, MAX_DATAGRAM, MAX_DATAGRAM + 1, MAX_MESSAGE] {
            let message: Vec<u8> = (0..length).map(|at| at as u8).collect();
            assert!(one.send(to, &message, Duration::ZERO));
            let (sender, received) = next(&mut one, &mut other);
            assert!(received == message, "{length} bytes");
            let port = if length <= MAX_DATAGRAM { from.port() } else { 0 };
            assert_eq!(sender, SocketAddr::new(from.ip(), port));
        }
        assert!(!one.send(to, &vec![0; MAX_MESSAGE + 1], Duration::ZERO));
        assert_eq!((one.traffic().sent, other.traffic().received), (4, 4));
    }
}

#[test]
fn many_concurrent_long_messages_all_arrive() {
    let (mut one, mut other) = (open((Ipv4Addr::LOCALHOST, 0)), open((Ipv4Addr::LOCALHOST, 0)));
    let all: BTreeSet<u8> = (0..100).collect();
    for number in &all {
        assert!(one.send(other.address().unwrap(), &vec![*number; MAX_MESSAGE], Duration::ZERO));
    }
    let (start, mut received) = (Instant::now(), BTreeSet::new());
    while received != all {
        assert!(start.elapsed() < Duration::from_secs(60), "only {received:?}");
        one.receive(Duration::ZERO);
        let messages = other.receive(Duration::ZERO).into_iter();
        received.extend(messages.filter_map(|(_, message)| message.first().copied()));
    }
    assert_eq!(other.traffic().crowded_out, 0);
}

#[test]
fn oversized_length_prefix_closes_the_connection() {
    let (mut one, mut other) = (open((Ipv4Addr::LOCALHOST, 0)), open((Ipv4Addr::LOCALHOST, 0)));
    let (start, to) = (Instant::now(), other.address().unwrap());
    for length in [u32::try_from(MAX_MESSAGE + 1).unwrap(), u32::MAX] {
        let mut stranger = TcpStream::connect(to).unwrap();
        stranger.write_all(&length.to_be_bytes()).unwrap();
        stranger.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
        // The receiver's clock does not advance, so a timeout cannot be what closes the connection.
        while stranger.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            assert!(
                start.elapsed() < Duration::from_secs(60),
                "the receiver is still waiting for {length} bytes"
            );
            assert!(other.receive(Duration::ZERO).is_empty());
        }
    }
    assert!(one.send(to, &vec![7; MAX_MESSAGE], Duration::ZERO));
    assert_eq!(next(&mut one, &mut other).1.len(), MAX_MESSAGE);
}

#[test]
fn opening_a_port_in_use_fails() {
    let first = open((Ipv4Addr::LOCALHOST, 0));
    let refused = Sockets::open_at(first.address().unwrap()).unwrap_err();
    assert!(refused.to_string().ends_with("set another mesh_port"), "{refused}");
}

#[test]
fn idle_connection_times_out() {
    let mut sockets = open((Ipv4Addr::LOCALHOST, 0));
    let _silent = TcpStream::connect(sockets.address().unwrap()).unwrap();
    let start = Instant::now();
    while sockets.deadline().is_none() {
        assert!(start.elapsed() < Duration::from_secs(10), "the connection was not accepted");
        assert!(sockets.receive(Duration::ZERO).is_empty());
    }
    let end = sockets.deadline().unwrap();
    sockets.receive(end);
    assert_eq!(sockets.deadline(), None);
}
