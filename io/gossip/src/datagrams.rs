//! Short messages: each a datagram.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags};
use socket2::{Domain, Protocol, Socket, Type};

/// The longest datagram (RFC 768).
const LONGEST: usize = 65_535;
/// How many datagrams are read at a time: other descriptors have their turn then.
const AT_ONCE: usize = 256;

/// A socket for each family.
#[derive(Debug, Default)]
pub(crate) struct Datagrams {
    sockets: Vec<UdpSocket>,
    buffer: Vec<u8>,
}

impl Datagrams {
    /// Listens at an address. A socket for IPv6 takes IPv6 only, so that both families can have the port.
    pub(crate) fn listen(&mut self, address: SocketAddr) -> io::Result<()> {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_nonblocking(true)?;
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        socket.bind(&address.into())?;
        self.sockets.push(socket.into());
        self.buffer.resize(LONGEST, 0);
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sockets.is_empty()
    }

    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.sockets.first()?.local_addr().ok()
    }

    pub(crate) fn register<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        fds.extend(self.sockets.iter().map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN)));
    }

    /// Reads datagrams that wait. An error is one of an earlier datagram that did not get through (udp(7)), and leaves the others.
    pub(crate) fn receive(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        let mut received = Vec::new();
        for socket in &self.sockets {
            for _ in 0..AT_ONCE {
                match socket.recv_from(&mut self.buffer) {
                    Ok((length, from)) => {
                        received.extend(self.buffer.get(..length).map(|message| (from, message.to_vec())));
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(_) => {}
                }
            }
        }
        received
    }

    /// Sends a datagram; returns whether the kernel took it.
    pub(crate) fn send(&self, to: SocketAddr, message: &[u8]) -> bool {
        let is_of_family =
            |socket: &&UdpSocket| socket.local_addr().is_ok_and(|own| own.is_ipv4() == to.is_ipv4());
        let Some(socket) = self.sockets.iter().find(is_of_family) else { return false };
        // The first call reports what became of an earlier datagram (udp(7)).
        socket.send_to(message, to).or_else(|_| socket.send_to(message, to)).is_ok()
    }
}
