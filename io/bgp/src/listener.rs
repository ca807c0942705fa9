//! Creates and configures the TCP sockets for incoming and outgoing BGP connections.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};

use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tartan_bgp::{Password, PeerConfig};

use crate::{PORT, ServerError, sys};

/// The listen backlog. It is large because every other node sends a TCP probe when an agent hangs ([`crate::monitor`]).
const BACKLOG: i32 = 1024;
/// The TTL of all outgoing packets. Only a sender on the same link can make packets arrive with this value (RFC 5082).
const TTL: u8 = 255;
/// The TOS byte with the DSCP for routing protocols, 110000 (RFC 4271, appendix E).
const ROUTING: i32 = 0b1100_0000;

/// Listens on an address. IPv6 sockets are IPv6-only, so that each family can have its own listener.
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

/// Starts a nonblocking connection to a peer, from the local address `from` if given. The socket becomes writable when the
/// attempt ends. The password and TTL security of `config` are applied, if there is one.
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

/// Enables TCP MD5 signatures and TTL security on a socket, if the peer's configuration has them.
///
/// # Errors
/// Fails if the kernel rejects a socket option. The connection must not be used then.
pub(crate) fn secure(socket: BorrowedFd<'_>, peer: IpAddr, config: &PeerConfig) -> io::Result<()> {
    if let Some(password) = &config.password {
        sys::set_password(socket, peer, password.bytes())?;
    }
    if let Some(links) = config.ttl_security {
        sys::set_min_ttl(socket, peer, TTL - (links.get() - 1))?;
    }
    Ok(())
}

/// Sets or removes the TCP MD5 password that the listeners require from a peer. The kernel checks it before a connection is
/// accepted.
///
/// # Errors
/// Fails if the kernel rejects the socket option.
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

/// Sets the DSCP for routing protocols on a socket, so that switches can drop other packets first on a congested link. `family`
/// is any address of the socket's family.
pub(crate) fn mark(socket: &impl AsFd, family: IpAddr) {
    // Ignore errors, because packets also arrive without the DSCP.
    let _ = match family {
        IpAddr::V4(_) => setsockopt(socket, sockopt::Ipv4Tos, &ROUTING),
        IpAddr::V6(_) => setsockopt(socket, sockopt::Ipv6TClass, &ROUTING),
    };
}

/// Creates a nonblocking TCP socket. Accepted connections inherit its TTL and DSCP.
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
    fn sockets_use_the_dscp_for_routing_protocols() {
        let socket = |address: &str| socket_for(address.parse().unwrap()).unwrap();
        assert_eq!(getsockopt(&socket("127.0.0.1:0"), sockopt::Ipv4Tos), Ok(ROUTING));
        assert_eq!(getsockopt(&socket("[::1]:0"), sockopt::Ipv6TClass), Ok(ROUTING));
    }
}
