//! Accepting and making connections.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};

use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tartan_bgp::{Password, PeerConfig};

use crate::{PORT, ServerError, sys};

/// How many connections may wait to be accepted. When an agent hangs, every other node asks for one
/// ([`crate::monitor`]).
const BACKLOG: i32 = 1024;
/// The TTL of all packets. A router on the same link gets them with this value, and nobody else can send such (RFC 5082).
const TTL: u8 = 255;
/// The byte of the IP header with the DSCP of routing protocols, 110000 (RFC 4271, appendix E).
const ROUTING: i32 = 0b1100_0000;

/// Listens at an address. IPv6 sockets take IPv6 only, so that both families can have one.
pub(crate) fn listen(address: SocketAddr) -> Result<TcpListener, ServerError> {
    let open = || -> io::Result<TcpListener> {
        let socket = socket_for(address)?;
        socket.set_reuse_address(true)?;
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        socket.bind(&SockAddr::from(address))?;
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    };
    open().map_err(|source| ServerError::Listen { address, source })
}

/// Begins to connect, from an address of this side that the peer knows; the socket is writable when that is done. The
/// kernel checks the peer's packets as its configuration says, and without one not at all.
pub(crate) fn connect(
    peer: IpAddr,
    from: Option<IpAddr>,
    config: Option<&PeerConfig>,
) -> io::Result<TcpStream> {
    let address = SocketAddr::new(peer, PORT);
    let socket = socket_for(address)?;
    if let Some(config) = config {
        secure(socket.as_fd(), peer, config)?;
    }
    if let Some(from) = from {
        socket.bind(&SockAddr::from(SocketAddr::new(from, 0)))?;
    }
    match socket.connect(&SockAddr::from(address)) {
        Err(error) if error.raw_os_error() != Some(Errno::EINPROGRESS as i32) => Err(error),
        _ => Ok(socket.into()),
    }
}

/// Has the kernel check the packets of a connection with a peer.
///
/// # Errors
/// When the kernel cannot do that; the connection must not be used then.
pub(crate) fn secure(socket: BorrowedFd<'_>, peer: IpAddr, config: &PeerConfig) -> io::Result<()> {
    if let Some(password) = &config.password {
        sys::set_password(socket, peer, password.bytes())?;
    }
    if let Some(links) = config.ttl_security {
        sys::set_min_ttl(socket, peer, TTL - (links.get() - 1))?;
    }
    Ok(())
}

/// Has listening sockets ask connections from a peer for a password, or for none. The kernel checks it before a connection
/// is accepted.
///
/// # Errors
/// When the kernel cannot do that.
pub(crate) fn expect_password(
    listeners: &[TcpListener],
    peer: IpAddr,
    password: Option<&Password>,
) -> io::Result<()> {
    let is_of_family = |listener: &&TcpListener| {
        listener.local_addr().is_ok_and(|address| address.is_ipv4() == peer.is_ipv4())
    };
    let password = password.map(Password::bytes).unwrap_or_default();
    listeners
        .iter()
        .filter(is_of_family)
        .try_for_each(|listener| sys::set_password(listener.as_fd(), peer, password))
}

/// Marks a socket's packets as those of a routing protocol: on a full link, switches can drop others first. `family` is an
/// address of the socket's family.
pub(crate) fn mark(socket: &impl AsFd, family: IpAddr) {
    // Without the mark they arrive all the same.
    let _ = match family {
        IpAddr::V4(_) => setsockopt(socket, sockopt::Ipv4Tos, &ROUTING),
        IpAddr::V6(_) => setsockopt(socket, sockopt::Ipv6TClass, &ROUTING),
    };
}

/// A socket that does not block. Accepted connections inherit its TTL and its mark.
fn socket_for(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    match address {
        SocketAddr::V4(_) => socket.set_ttl_v4(TTL.into())?,
        SocketAddr::V6(_) => socket.set_unicast_hops_v6(TTL.into())?,
    }
    mark(&socket, address.ip());
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use nix::sys::socket::getsockopt;

    use super::*;

    #[test]
    fn packets_are_marked_as_those_of_a_routing_protocol() {
        let socket = |address: &str| socket_for(address.parse().unwrap()).unwrap();
        assert_eq!(getsockopt(&socket("127.0.0.1:0"), sockopt::Ipv4Tos), Ok(ROUTING));
        assert_eq!(getsockopt(&socket("[::1]:0"), sockopt::Ipv6TClass), Ok(ROUTING));
    }
}
