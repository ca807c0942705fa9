//! Binds a socket to each published port. nftables forwards the packets, but only a bound socket prevents Docker and
//! other programs from taking the port. Binding also detects whether the port is already in use.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use nix::sys::resource::{Resource, getrlimit};
use socket2::{Domain, Socket, Type};
use tartan_model::{HostPort, Protocol};

/// Another program has bound the port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InUse;

/// The sockets of published ports.
pub(crate) struct HeldPorts {
    /// Each port's socket, or `None` if binding failed for a reason other than a conflict, or if `limit` was reached.
    sockets: BTreeMap<HostPort, Option<Socket>>,
    /// Maximum number of sockets: half of the descriptors that the agent may open. Further ports are only checked.
    limit: usize,
}

impl HeldPorts {
    pub(crate) fn new() -> HeldPorts {
        let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
        HeldPorts { sockets: BTreeMap::new(), limit: usize::try_from(descriptors / 2).unwrap_or(usize::MAX) }
    }

    /// Reserves a port by binding a socket to it. Succeeds if the port is already reserved.
    pub(crate) fn hold(&mut self, port: HostPort) -> Result<(), InUse> {
        if !self.sockets.contains_key(&port) {
            let socket = match bind(&port) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => return Err(InUse),
                socket => socket.ok().filter(|_| self.sockets.len() < self.limit),
            };
            self.sockets.insert(port, socket);
        }
        Ok(())
    }

    /// Releases all ports except `ports`.
    pub(crate) fn retain(&mut self, ports: &BTreeSet<HostPort>) {
        self.sockets.retain(|port, _| ports.contains(port));
    }
}

/// Binds a socket but does not listen, so that connections that nftables does not forward (as to `::1`) are refused.
fn bind(port: &HostPort) -> io::Result<Socket> {
    let bind_to = |address: IpAddr| {
        let kind = match port.protocol {
            Protocol::Tcp => Type::STREAM,
            Protocol::Udp => Type::DGRAM,
            // Opening an SCTP socket would load a kernel module.
            Protocol::Sctp => return Err(ErrorKind::Unsupported.into()),
        };
        let address = SocketAddr::new(address, port.port.get());
        let socket = Socket::new(Domain::for_address(address), kind, None)?;
        socket.set_recv_buffer_size(0)?;
        // Use `IP_FREEBIND`, because the host may get the address later, as with a failover address.
        if address.is_ipv6() {
            socket.set_only_v6(port.address.is_some())?;
            socket.set_freebind_v6(true)?;
        } else {
            socket.set_freebind_v4(true)?;
        }
        match socket.bind(&address.into()) {
            // A previous server's connections in TIME_WAIT are not a conflict, so retry with `SO_REUSEADDR`. Clearing
            // the option afterwards prevents other sockets from listening on the port (net/ipv4/inet_connection_sock.c,
            // `inet_bind_conflict`).
            Err(error) if error.kind() == ErrorKind::AddrInUse && kind == Type::STREAM => {
                socket.set_reuse_address(true)?;
                socket.bind(&address.into())?;
                socket.set_reuse_address(false)?;
            }
            bound => bound?,
        }
        Ok(socket)
    };
    match port.address {
        Some(address) => bind_to(address),
        None => match bind_to(Ipv6Addr::UNSPECIFIED.into()) {
            // Fall back to IPv4 if the kernel has no IPv6.
            Err(error) if error.kind() != ErrorKind::AddrInUse => bind_to(Ipv4Addr::UNSPECIFIED.into()),
            bound => bound,
        },
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use tartan_model::Port;

    use super::*;

    fn port(protocol: Protocol, address: SocketAddr) -> HostPort {
        let port = Port::new(address.port()).unwrap();
        HostPort { protocol, port, address: None, to: port }
    }

    #[test]
    fn a_port_belongs_to_whoever_bound_it_first() {
        let mut held = HeldPorts::new();
        let (listener, socket) =
            (TcpListener::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let (tcp, udp) = (listener.local_addr().unwrap(), socket.local_addr().unwrap());
        let ports = [port(Protocol::Tcp, tcp), port(Protocol::Udp, udp)];
        assert_eq!(ports.map(|port| held.hold(port)), [Err(InUse); 2]);

        // The server closes first, which leaves its end of the connection in TIME_WAIT.
        let client = TcpStream::connect(tcp).unwrap();
        drop((listener.accept().unwrap(), client, listener, socket));
        assert_eq!(ports.map(|port| held.hold(port)), [Ok(()); 2]);
        assert!(TcpListener::bind(tcp).is_err() && UdpSocket::bind(udp).is_err());
        assert_eq!(TcpStream::connect(tcp).unwrap_err().kind(), ErrorKind::ConnectionRefused);

        held.retain(&BTreeSet::new());
        assert!(TcpListener::bind(tcp).is_ok() && UdpSocket::bind(udp).is_ok());
    }
}
