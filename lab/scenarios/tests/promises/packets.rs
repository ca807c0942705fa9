//! Helpers that send genuine and forged datagrams to every kind of address, and a server that reports which ones arrive.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use etherparse::PacketBuilder;
use nix::net::if_::if_nametoindex;
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use tartan_kernel::{PacketSocket, netns};
use tartan_scenarios::{Lab, inside, run_command, wait_until};

use crate::TIMEOUT;

/// Time allowed for a datagram to arrive. Datagrams that must arrive are resent until they do.
const DELIVERY_TIME: Duration = Duration::from_millis(120);
const GROUP_IPV4: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
const GROUP_IPV6: Ipv6Addr = Ipv6Addr::new(0xff05, 0, 0, 0, 0, 0, 0, 0x1234);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// A pod in the namespace `default`.
pub(crate) struct Pod {
    pub(crate) name: String,
    netns: PathBuf,
    /// The addresses that Tartan has assigned.
    pub(crate) addresses: Vec<IpAddr>,
    /// The index of the pod's `eth0`.
    link: u32,
}

/// UDP sockets in a pod that receive datagrams for one port on any address.
pub(crate) struct Server(Vec<UdpSocket>);

impl Pod {
    pub(crate) fn of(lab: &Lab, name: &str) -> Pod {
        Pod::at(name, lab.netns(&format!("default_{name}")), lab.addresses(&format!("default/{name}")))
    }

    pub(crate) fn at(name: &str, netns: PathBuf, addresses: Vec<IpAddr>) -> Pod {
        let link = inside(&netns, || if_nametoindex("eth0")).unwrap();
        Pod { name: name.into(), netns, addresses, link }
    }

    /// Returns every address at which the pod receives datagrams: its unicast (including link-local), broadcast and multicast
    /// addresses.
    pub(crate) fn all_addresses(&self) -> Vec<IpAddr> {
        let mut all: Vec<IpAddr> = vec![Ipv4Addr::BROADCAST.into(), Ipv4Addr::new(224, 0, 0, 1).into()];
        all.extend([IpAddr::from(GROUP_IPV4), GROUP_IPV6.into(), ALL_NODES.into()]);
        for info in ip(&self.netns, "address show eth0")[0]["addr_info"].as_array().unwrap() {
            let address: IpAddr = info["local"].as_str().unwrap().parse().unwrap();
            all.push(address);
            if let (IpAddr::V4(address), length @ ..31) = (address, info["prefixlen"].as_u64().unwrap()) {
                all.push(Ipv4Addr::from_bits(address.to_bits() | u32::MAX >> length).into());
            }
        }
        all
    }

    /// Listens on a port, and joins the multicast groups.
    pub(crate) fn listen(&self, port: u16) -> Server {
        let sockets = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].map(|any: IpAddr| {
            let socket = self.socket(any);
            // Retry the bind, because a child process of another thread holds a copy of the previous server's socket between
            // fork(2) and execve(2).
            wait_until("the port is free", TIMEOUT, || {
                socket.bind(&SocketAddr::new(any, port).into()).is_ok()
            });
            match any {
                IpAddr::V4(_) => socket
                    .join_multicast_v4_n(&GROUP_IPV4, &socket2::InterfaceIndexOrAddress::Index(self.link)),
                IpAddr::V6(_) => socket.join_multicast_v6(&GROUP_IPV6, self.link),
            }
            .unwrap();
            UdpSocket::from(socket)
        });
        Server(sockets.into())
    }

    /// Sends a datagram to `port` on each address. The payload contains the sender's name and the destination address.
    pub(crate) fn send(&self, addresses: &[IpAddr], port: u16) {
        for address in addresses {
            let socket = self.socket(*address);
            socket.bind_device(Some(b"eth0")).unwrap();
            let to = match address {
                IpAddr::V4(_) => SocketAddr::new(*address, port),
                IpAddr::V6(address) => SocketAddrV6::new(*address, port, 0, self.link).into(),
            };
            // A failed send counts as a datagram that does not arrive.
            let _ = socket.send_to(format!("{} to {address}", self.name).as_bytes(), &to.into());
        }
    }

    /// Returns true if this pod reaches `port` on all assigned addresses of `other`.
    pub(crate) fn reaches(&self, other: &Pod, port: u16) -> bool {
        let server = other.listen(port);
        self.send(&other.addresses, port);
        server.arrivals().len() == other.addresses.len()
    }

    fn socket(&self, like: IpAddr) -> Socket {
        let domain = Domain::for_address(SocketAddr::new(like, 0));
        let socket = inside(&self.netns, || Socket::new(domain, Type::DGRAM, None)).unwrap();
        if like.is_ipv4() { socket.set_broadcast(true) } else { socket.set_only_v6(true) }.unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    }
}

impl Server {
    /// Sends a datagram from this port to the same port of each address.
    pub(crate) fn greet(&self, addresses: &[IpAddr]) {
        for address in addresses {
            let socket = &self.0[usize::from(address.is_ipv6())];
            // A failed send counts as a datagram that does not arrive.
            let _ = socket.send_to(b"greeting", (*address, socket.local_addr().unwrap().port()));
        }
    }

    /// Sends each received datagram back to its sender.
    pub(crate) fn echo(&self) {
        let mut buffer = [0; 256];
        for socket in &self.0 {
            while let Ok((length, sender)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(&buffer[..length], sender);
            }
        }
    }

    /// Waits for datagrams in flight, and returns the payloads that have arrived.
    pub(crate) fn arrivals(&self) -> BTreeSet<String> {
        sleep(DELIVERY_TIME);
        self.arrived()
    }

    /// Returns the datagrams that have arrived, without waiting.
    pub(crate) fn arrived(&self) -> BTreeSet<String> {
        let (mut texts, mut buffer) = (BTreeSet::new(), [0; 256]);
        for socket in &self.0 {
            while let Ok(length) = socket.recv(&mut buffer) {
                texts.insert(String::from_utf8_lossy(&buffer[..length]).into_owned());
            }
        }
        texts
    }
}

/// Sends unencrypted datagrams from the underlay to a node's uplink, with the addresses of the pod `from` as their forged
/// source.
pub(crate) fn forge(lab: &Lab, (node, subnet): (&str, u8), from: &Pod, to: &[IpAddr], port: u16) {
    let link = ip(&lab.netns(node), "link show eth0");
    let bytes = link[0]["address"].as_str().unwrap().split(':').map(|it| u8::from_str_radix(it, 16).unwrap());
    let mac: [u8; 6] = bytes.collect::<Vec<u8>>().try_into().unwrap();
    let wire = netns::open(&lab.netns("wire")).unwrap();
    let socket =
        PacketSocket::open_in(wire.as_fd(), &tartan_netlab::wire::bridge(subnet).parse().unwrap()).unwrap();
    for (source, destination) in from.addresses.iter().zip(to) {
        let ethernet = PacketBuilder::ethernet2([2, 0, 0, 0, 0, 9], mac);
        let packet = match (source, destination) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                ethernet.ipv4(source.octets(), destination.octets(), 64)
            }
            (IpAddr::V6(source), IpAddr::V6(destination)) => {
                ethernet.ipv6(source.octets(), destination.octets(), 64)
            }
            _ => panic!("both address lists must have the same order of families"),
        };
        let (mut frame, text) = (Vec::new(), format!("the wire as {} to {destination}", from.name));
        packet.udp(40_000, port).write(&mut frame, text.as_bytes()).unwrap();
        socket.send(&frame).unwrap();
    }
}

/// Returns the JSON output of `ip` in a network namespace.
fn ip(netns: &Path, words: &str) -> Value {
    let mut command = Command::new("ip");
    command.arg("-n").arg(netns.file_name().unwrap()).arg("-j").args(words.split(' '));
    run_command(&mut command).ok().json()
}
