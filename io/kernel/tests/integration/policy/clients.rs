//! Tests that `ClientLookup` finds the original client address of a connection, even behind NAT.

use std::net::{SocketAddr, TcpListener, TcpStream};

use tartan_kernel::{ClientLookup, netns};

use super::fixtures::{SERVER, Topology, ip, nft};

#[test]
fn finds_client_of_masqueraded_connection() {
    let net = Topology::new();
    for family in ["ip", "ip6"] {
        for line in [
            format!("add table {family} nat"),
            format!("add chain {family} nat post {{ type nat hook postrouting priority 100; }}"),
            format!("add rule {family} nat post masquerade"),
        ] {
            let (done, text) = nft(&net.router, &line.split(' ').collect::<Vec<_>>());
            assert!(done, "{line}: {text}");
        }
    }
    let mut lookup = netns::run_in(net.router.fd(), ClientLookup::open).unwrap().unwrap();
    for server in SERVER.map(|server| SocketAddr::new(ip(server), 80)) {
        let listener = netns::run_in(net.server.fd(), || TcpListener::bind(server)).unwrap().unwrap();
        let client = netns::run_in(net.client.fd(), || TcpStream::connect(server)).unwrap().unwrap();
        let (_stream, seen) = listener.accept().unwrap();
        let own = client.local_addr().unwrap();
        assert_ne!(seen.ip(), own.ip(), "the client is masqueraded");
        assert_eq!(lookup.client_of(seen, server).unwrap(), Some(own.ip()));
        let other = SocketAddr::new(server.ip(), 81);
        assert_eq!(lookup.client_of(seen, other).unwrap(), None, "no such connection");
    }
}

#[test]
fn finds_local_client_without_conntrack() {
    let net = Topology::new();
    let mut lookup = netns::run_in(net.router.fd(), ClientLookup::open).unwrap().unwrap();
    for server in SERVER.map(|server| SocketAddr::new(ip(server), 80)) {
        let _listener = netns::run_in(net.server.fd(), || TcpListener::bind(server)).unwrap().unwrap();
        let client = netns::run_in(net.router.fd(), || TcpStream::connect(server)).unwrap().unwrap();
        let own = client.local_addr().unwrap();
        assert_eq!(lookup.client_of(own, server).unwrap(), Some(own.ip()));
        let other = SocketAddr::new(server.ip(), 81);
        assert_eq!(lookup.client_of(own, other).unwrap(), None, "no connection to that port");
        let bind = || TcpListener::bind(SocketAddr::new(own.ip(), 0));
        let listener = netns::run_in(net.router.fd(), bind).unwrap().unwrap();
        let listening = listener.local_addr().unwrap();
        assert_eq!(lookup.client_of(listening, server).unwrap(), None, "a listener is not a client");
    }
}
