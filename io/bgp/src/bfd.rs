//! The UDP sockets of BFD (RFC 5881, sections 4 and 5).

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use nix::cmsg_space;
use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, setsockopt, sockopt};

use crate::listener::mark;

/// The destination port of BFD control packets.
pub(crate) const PORT: u16 = 3784;
/// The allowed source ports of BFD control packets.
const SOURCE_PORTS: RangeInclusive<u16> = 49152..=u16::MAX;
/// The TTL that packets are sent with and must arrive with. It proves that no router forwarded them, so hosts outside the link
/// cannot forge them.
const TTL: i32 = 255;
/// The size of the receive buffer. The longest BFD packet has 52 bytes, with authentication.
const BUFFER_SIZE: usize = 64;
/// Maximum number of datagrams that one call of `receive` reads.
const BATCH: usize = 512;

/// The BFD sockets for one local address.
#[derive(Debug)]
pub(crate) struct BfdSocket {
    address: IpAddr,
    receiver: UdpSocket,
    sender: UdpSocket,
}

impl BfdSocket {
    /// Opens the receiving and the sending socket on a local address.
    ///
    /// # Errors
    /// Fails if a socket cannot be bound, usually because another program uses the BFD port.
    pub(crate) fn open(address: IpAddr) -> io::Result<BfdSocket> {
        let receiver = UdpSocket::bind((address, PORT))?;
        let is_free = |bound: &io::Result<UdpSocket>| {
            !bound.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        };
        let sender = SOURCE_PORTS.map(|port| UdpSocket::bind((address, port))).find(is_free);
        let sender = sender.unwrap_or_else(|| Err(ErrorKind::AddrInUse.into()))?;
        sender.set_nonblocking(true)?;
        mark(&sender, address);
        if address.is_ipv4() {
            setsockopt(&receiver, sockopt::Ipv4RecvTtl, &true)?;
            setsockopt(&sender, sockopt::Ipv4Ttl, &TTL)?;
        } else {
            setsockopt(&receiver, sockopt::Ipv6RecvHopLimit, &true)?;
            setsockopt(&sender, sockopt::Ipv6Ttl, &TTL)?;
        }
        Ok(BfdSocket { address, receiver, sender })
    }

    /// Returns the local address that the sockets are bound to.
    pub(crate) fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the file descriptor to poll for incoming datagrams.
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.receiver.as_fd()
    }

    /// Sends a datagram. Errors are ignored, because BFD treats them like packet loss.
    pub(crate) fn send(&self, to: IpAddr, datagram: &[u8]) {
        let _ = self.sender.send_to(datagram, (to, PORT));
    }

    /// Returns the pending datagrams from hosts on the local link, each with its source address.
    pub(crate) fn receive(&self) -> Vec<(IpAddr, Vec<u8>)> {
        let mut received = Vec::new();
        for _ in 0..BATCH {
            match receive(&self.receiver) {
                Ok(datagram) => received.extend(datagram),
                Err(Errno::EAGAIN) => break,
                // The kernel reports each socket error only once, so keep reading.
                Err(_) => {}
            }
        }
        received
    }
}

/// Receives a datagram. Returns `None` if its TTL shows that a router forwarded it.
fn receive(socket: &UdpSocket) -> nix::Result<Option<(IpAddr, Vec<u8>)>> {
    let mut buffer = [0; BUFFER_SIZE];
    let mut parts = [IoSliceMut::new(&mut buffer)];
    let mut control = cmsg_space!(i32);
    let control = Some(control.as_mut_slice());
    let got = recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, control, MsgFlags::MSG_DONTWAIT)?;
    let is_near = got.cmsgs()?.any(|message| {
        matches!(message, ControlMessageOwned::Ipv4Ttl(TTL) | ControlMessageOwned::Ipv6HopLimit(TTL))
    });
    let (length, address) = (got.bytes, got.address);
    let from = address.filter(|_| is_near).and_then(|address| ip_address(&address));
    let datagram = buffer.get(..length).unwrap_or_default();
    Ok(from.map(|from| (from, datagram.to_vec())))
}

fn ip_address(address: &SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
    ipv4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use super::*;

    #[test]
    fn datagrams_that_a_router_has_forwarded_are_dropped() {
        let [receiver, sender] = [(); 2].map(|()| UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
        setsockopt(&receiver, sockopt::Ipv4RecvTtl, &true).unwrap();
        receiver.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let is_taken = |ttl| {
            sender.set_ttl(ttl).unwrap();
            sender.send_to(b"x", receiver.local_addr().unwrap()).unwrap();
            receiver.peek(&mut [0]).unwrap();
            receive(&receiver).unwrap().is_some()
        };
        assert_eq!([255, 254].map(is_taken), [true, false]);
    }
}
