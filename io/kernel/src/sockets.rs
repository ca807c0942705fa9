//! Looks up individual TCP sockets with sock_diag(7).

use std::net::SocketAddr;

use netlink_packet_core::{NLM_F_REQUEST, NLMSG_ERROR};
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::KernelError;
use crate::rtnl::{self, MAX_DATAGRAM_LEN, Messages, ack_result};
use crate::wire::octets;

/// Looks up TCP sockets in the network namespace in which it was opened.
#[derive(Debug)]
pub(crate) struct TcpSockets {
    socket: Socket,
    sequence: u32,
    buffer: Vec<u8>,
}

impl TcpSockets {
    /// # Errors
    /// Fails if the kernel lacks sock_diag.
    pub(crate) fn open() -> Result<TcpSockets, KernelError> {
        let socket = rtnl::socket(NETLINK_SOCK_DIAG).map_err(KernelError::Socket)?;
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::seconds(10))
            .map_err(|errno| KernelError::Socket(errno.into()))?;
        Ok(TcpSockets { socket, sequence: 0, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN) })
    }

    /// Returns true if a socket exists for the connection from `local` to `remote`. The kernel uses a hash lookup, so
    /// the cost does not depend on the number of sockets.
    ///
    /// # Errors
    /// Fails if the sock_diag request fails.
    pub(crate) fn has(&mut self, local: &SocketAddr, remote: &SocketAddr) -> Result<bool, KernelError> {
        /// From include/net/tcp_states.h.
        const TCP_LISTEN: u8 = 10;
        self.sequence = self.sequence.wrapping_add(1);
        self.socket.send(&lookup_request(self.sequence, local, remote), 0).map_err(KernelError::Io)?;
        loop {
            rtnl::receive(&self.socket, &mut self.buffer, 0).map_err(KernelError::Io)?;
            let mut messages = Messages(&self.buffer);
            let Some(message) = messages.find(|message| message.sequence == self.sequence) else { continue };
            if message.kind != NLMSG_ERROR {
                // If no connection matches, the kernel returns the socket that listens on the port (`inet_lookup`).
                return Ok(message.byte(1) != TCP_LISTEN);
            }
            return match ack_result(&message) {
                Err(source) if source.errno != libc::ENOENT => {
                    Err(KernelError::Refused { action: "look up", object: "a TCP socket".into(), source })
                }
                _ => Ok(false),
            };
        }
    }
}

/// Builds the request for one connection's socket (linux/inet_diag.h, `struct inet_diag_req_v2`).
fn lookup_request(sequence: u32, local: &SocketAddr, remote: &SocketAddr) -> Vec<u8> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const TCP: u8 = 6;
    const LENGTH: u32 = 72;
    let family = if local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let mut bytes = Vec::new();
    bytes.extend_from_slice(&LENGTH.to_ne_bytes());
    bytes.extend_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend_from_slice(&NLM_F_REQUEST.to_ne_bytes());
    bytes.extend_from_slice(&sequence.to_ne_bytes());
    bytes.extend_from_slice(&0u32.to_ne_bytes());
    bytes.extend_from_slice(&[family as u8, TCP, 0, 0]);
    // Match any TCP state.
    bytes.extend_from_slice(&u32::MAX.to_ne_bytes());
    bytes.extend_from_slice(&local.port().to_be_bytes());
    bytes.extend_from_slice(&remote.port().to_be_bytes());
    for end in [local, remote] {
        let mut address = octets(end.ip());
        address.resize(16, 0);
        bytes.extend(address);
    }
    // Match any interface and any socket cookie (INET_DIAG_NOCOOKIE).
    bytes.extend_from_slice(&0u32.to_ne_bytes());
    bytes.extend_from_slice(&[u8::MAX; 8]);
    bytes
}
