//! Helpers for tests of egress gateways: the object, and a server that reports the source address of its clients.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tartan_model::Family;

use crate::inside;
use crate::lookups::serve_streams;

/// Egress addresses in the subnets of a lab's nodes, IPv4 first.
pub const FLOATING: [&str; 2] = ["172.30.201.1", "fd00:30::201:1"];

/// Returns the address of a lab's outside host.
pub fn outside(family: Family) -> IpAddr {
    let address = if family == Family::Ipv4 { "192.0.2.2" } else { "2001:db8:ffff::2" };
    address.parse().expect("an address")
}

/// Returns the EgressGateway `bank`. An empty `addresses` stands for the candidates' own.
pub fn gateway(selector: &str, candidates: &[&str], addresses: &[&str]) -> Value {
    let nodes = format!("kubernetes.io/hostname in {{'{}'}}", candidates.join("', '"));
    let spec = json!({"selector": selector, "nodeSelector": nodes, "addresses": addresses});
    json!({"apiVersion": "tartan.dev/v1alpha1", "kind": "EgressGateway", "metadata": {"name": "bank"}, "spec": spec})
}

/// Answers every TCP connection to a port with the client's address, until the test ends.
pub fn serve_sources(netns: &Path, port: u16) {
    serve_streams(netns, (Ipv6Addr::UNSPECIFIED, port).into(), |mut stream| {
        let client = stream.peer_addr()?.ip().to_canonical();
        stream.write_all(client.to_string().as_bytes())
    });
}

/// Returns the address that [`serve_sources`] sees for a new connection, or `None` if the connection fails.
pub fn source_seen(client: &Path, server: SocketAddr, timeout: Duration) -> Option<IpAddr> {
    let mut stream = inside(client, || TcpStream::connect_timeout(&server, timeout)).ok()?;
    stream.set_read_timeout(Some(timeout)).expect("a timeout above zero");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    answer.parse().ok()
}
