//! The UDP sockets of BFD (RFC 5881, sections 4 and 5).

use std::io::{self, ErrorKind, IoSliceMut};
use std::net::{IpAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use nix::cmsg_space;
use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, setsockopt, sockopt};

use crate::listener::mark;

/// The port that packets go to.
pub(crate) const PORT: u16 = 3784;
/// The ports that packets come from.
const SOURCE_PORTS: RangeInclusive<u16> = 49152..=u16::MAX;
/// What packets are sent with, and must arrive with: no router has passed them on then, and nobody beyond the link can
/// forge them.
const TTL: i32 = 255;
/// Room for a datagram. The longest packet has 52 bytes, with authentication.
const LONGEST: usize = 64;
/// How many datagrams are taken in one go.
const BATCH: usize = 512;

/// The sockets of one of this node's addresses.
#[derive(Debug)]
pub(crate) struct BfdSocket {
    address: IpAddr,
    receiver: UdpSocket,
    sender: UdpSocket,
}

impl BfdSocket {
    /// Opens the sockets of an address.
    ///
    /// # Errors
    /// When another program has the port.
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

    /// The address that they are bound to.
    pub(crate) fn address(&self) -> IpAddr {
        self.address
    }

    /// Readable when datagrams wait.
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.receiver.as_fd()
    }

    /// Sends a datagram. One that cannot be sent is lost like one that is lost on its way.
    pub(crate) fn send(&self, to: IpAddr, datagram: &[u8]) {
        let _ = self.sender.send_to(datagram, (to, PORT));
    }

    /// Returns the datagrams of systems on this link, each with its sender.
    pub(crate) fn receive(&self) -> Vec<(IpAddr, Vec<u8>)> {
        let mut received = Vec::new();
        for _ in 0..BATCH {
            match receive(&self.receiver) {
                Ok(datagram) => received.extend(datagram),
                Err(Errno::EAGAIN) => break,
                // The kernel reports an error once.
                Err(_) => {}
            }
        }
        received
    }
}

/// Receives a datagram; None if a router has passed it on.
fn receive(socket: &UdpSocket) -> nix::Result<Option<(IpAddr, Vec<u8>)>> {
    let mut buffer = [0; LONGEST];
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
