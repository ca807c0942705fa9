//! One-way UDP tests. Datagrams are counted at the receiver, so each direction is tested independently.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};

use crate::{Lab, inside};

/// How long to wait for datagrams. One that has not arrived by then counts as lost.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(300);
/// The receive buffer size in bytes.
const RECEIVE_BUFFER: usize = 8 << 20;

/// A node or pod that sends or receives datagrams, given by its network namespace and address.
#[derive(Debug, Clone)]
pub struct Place {
    /// The path of the network namespace.
    pub netns: PathBuf,
    pub address: IpAddr,
}

impl Place {
    /// Returns the place of a node, with its underlay address.
    #[track_caller]
    pub fn node(lab: &Lab, name: &str) -> Place {
        let status = lab.lab(&["status", "-o", "json"]).ok().json();
        let nodes = status["nodes"].as_array().expect("a list of nodes").clone();
        let row = nodes.iter().find(|row| row["name"] == name).expect("the node");
        let address = row["address"].as_str().expect("text").parse().expect("an address");
        Place { netns: lab.netns(name), address }
    }

    /// Returns the place of a pod in the namespace `default`, with its first address.
    #[track_caller]
    pub fn pod(lab: &Lab, name: &str) -> Place {
        let address = lab.addresses(&format!("default/{name}"))[0];
        Place { netns: lab.netns(&format!("default_{name}")), address }
    }

    /// Sends `count` datagrams of `length` bytes to a port of `to`, and returns how many arrive.
    pub fn send(&self, to: &Place, port: u16, count: usize, length: usize) -> usize {
        let receiver = to.socket(port);
        let sender = self.socket(0);
        for _ in 0..count {
            // Ignore errors: a datagram that the sender's kernel rejects simply does not arrive.
            let _ = sender.send_to(&vec![0; length], SocketAddr::new(to.address, port));
        }
        let mut buffer = vec![0; length];
        let mut arrived = 0;
        let end = Instant::now() + RECEIVE_TIMEOUT;
        while arrived < count {
            // Receive before checking the deadline, so that queued datagrams count even if this thread was not scheduled in
            // time.
            if receiver.recv(&mut buffer).is_ok() {
                arrived += 1;
            } else if Instant::now() >= end {
                break;
            }
        }
        arrived
    }

    /// Returns true if a small datagram arrives at a port of `to`.
    pub fn reaches(&self, to: &Place, port: u16) -> bool {
        self.send(to, port, 1, 8) == 1
    }

    fn socket(&self, port: u16) -> UdpSocket {
        let socket = inside(&self.netns, || UdpSocket::bind((self.address, port))).expect("a socket");
        setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER).expect("a larger receive buffer");
        socket.set_read_timeout(Some(Duration::from_millis(20))).expect("a read timeout");
        socket
    }
}
