//! Sends and receives short gossip messages, each in one UDP datagram.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags};
use socket2::{Domain, Protocol, Socket, Type};

/// Maximum size of a UDP datagram in bytes (RFC 768).
const MAX_UDP_SIZE: usize = 65_535;
/// Maximum number of datagrams read from a socket in one call, so that other file descriptors are not starved.
const MAX_READS_PER_CALL: usize = 256;

/// The UDP sockets, one per address family.
#[derive(Debug, Default)]
pub(crate) struct Datagrams {
    sockets: Vec<UdpSocket>,
    buffer: Vec<u8>,
}

impl Datagrams {
    /// Binds a socket to `address`. An IPv6 socket is IPv6-only, so that both families can use the same port.
    pub(crate) fn listen(&mut self, address: SocketAddr) -> io::Result<()> {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_nonblocking(true)?;
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        socket.bind(&address.into())?;
        self.sockets.push(socket.into());
        self.buffer.resize(MAX_UDP_SIZE, 0);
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

    /// Reads pending datagrams. Errors are skipped, because they refer to an earlier datagram that was not delivered (udp(7))
    /// and do not affect the queued ones.
    pub(crate) fn receive(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        let mut received = Vec::new();
        for socket in &self.sockets {
            for _ in 0..MAX_READS_PER_CALL {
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

    /// Sends a datagram. Returns true if the kernel accepted it.
    pub(crate) fn send(&self, to: SocketAddr, message: &[u8]) -> bool {
        let is_of_family =
            |socket: &&UdpSocket| socket.local_addr().is_ok_and(|own| own.is_ipv4() == to.is_ipv4());
        let Some(socket) = self.sockets.iter().find(is_of_family) else { return false };
        // Retry once, because the first call may fail with the error of an earlier datagram (udp(7)).
        socket.send_to(message, to).or_else(|_| socket.send_to(message, to)).is_ok()
    }
}
