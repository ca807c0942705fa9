//! Short TCP connections in the differential test: each has one request and one response.

use std::net::SocketAddr;
use std::time::Duration;

use socket2::Type;

use super::cluster::{Cluster, FIRST_PORT};
use super::script::{Burst, SLOTS, Slot};
use crate::host::{Host, MAX_DELAY};
use crate::pair::{TIMEOUT, socket};
use crate::short::{Listeners, MARKER};

/// The server port of all short connections.
pub(super) const PORT: u16 = FIRST_PORT + SLOTS as u16;
/// Each connection has its own client port, so that both labs have the same conntrack entries.
const FIRST_CLIENT_PORT: u16 = 21_000;

/// What a burst of short connections has done.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Outcome {
    /// For each connection, its server and the client that the server saw. `None` if it was not established.
    pub(super) connections: Vec<Option<[String; 2]>>,
    /// The hosts that received TCP segments. Only recorded for connections that are expected to fail.
    reached: Vec<String>,
    /// The hosts that received packets with a congestion mark.
    congested: Vec<String>,
    /// True if the data was readable between the nodes. Not recorded for connections with ECN.
    pub(super) is_readable: bool,
}

/// Opens the connections of a burst. `earlier` is the number of connections in previous bursts.
pub(super) fn run(cluster: &Cluster, burst: Burst, earlier: usize) -> Outcome {
    let Burst { target, family, count, size, is_reversed, is_cut, uses_ecn } = burst;
    let (mut client, mut address) = cluster.ends(SLOTS, Slot { is_tcp: true, family, target });
    if is_reversed {
        address.set_ip(client.address(family));
        client = &cluster.backends[0].host;
    }
    let mut hosts = vec![&cluster.client.host, &cluster.outside];
    hosts.extend(cluster.backends.iter().map(|pod| &pod.host));
    let listeners = Listeners::bind(&hosts, family, PORT);
    let ecn_setting = client.sysctl("ipv4/tcp_ecn");
    if uses_ecn {
        client.run("echo 1 >/proc/sys/net/ipv4/tcp_ecn");
    }
    // A VXLAN device drops the congestion mark of a packet while a capture still holds a clone of it.
    let tap = if uses_ecn { None } else { Some(cluster.wire.tap("port0")) };
    let before: Vec<_> = hosts.iter().map(|host| counters(host)).collect();
    let timeout: Duration = if is_cut { MAX_DELAY } else { TIMEOUT };
    let mut connections = Vec::new();
    for number in earlier..earlier + count {
        let socket = socket(client, family, Type::STREAM);
        let source = SocketAddr::new(client.address(family), FIRST_CLIENT_PORT + number as u16);
        socket.bind(&source.into()).unwrap();
        let served = listeners.serve(socket, address, size, timeout);
        connections.push(served.map(|(server, seen)| [server.name.clone(), cluster.name_of(seen)]));
    }
    let is_readable = tap.is_some_and(|tap| !tap.frames_with(MARKER).is_empty());
    let mut outcome = Outcome { connections, reached: Vec::new(), congested: Vec::new(), is_readable };
    for (host, [segments, marks]) in hosts.iter().zip(before) {
        let after = counters(host);
        if is_cut && after[0] > segments {
            outcome.reached.push(host.name.clone());
        }
        if after[1] > marks {
            outcome.congested.push(host.name.clone());
        }
    }
    if uses_ecn {
        client.run(&format!("echo {ecn_setting} >/proc/sys/net/ipv4/tcp_ecn"));
    }
    outcome
}

/// Returns how many TCP segments, and how many packets with a congestion mark, a host has received.
fn counters(host: &Host) -> [u64; 2] {
    let [segments, ipv4, ipv6] = host.counters(["TcpInSegs", "IpExtInCEPkts", "Ip6InCEPkts"]);
    [segments, ipv4 + ipv6]
}
