//! Sockets for gossip. Short messages are sent as UDP datagrams, and each longer message uses its own TCP connection.
//!
//! [`Sockets`] has no thread or runtime. The caller polls all file descriptors, and then calls [`Sockets::receive`] to do the
//! pending work. A client that opens idle connections cannot exhaust memory or block others: connections are limited in total
//! and per address, and the oldest is closed to make room.

mod datagrams;
mod streams;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::PollFd;
use thiserror::Error;

use datagrams::Datagrams;
use streams::Streams;

/// Maximum size in bytes of a message that is sent as a datagram. It needs at most two fragments on any link that supports
/// IPv6.
pub const MAX_DATAGRAM: usize = 1280;
/// Maximum size of a message in bytes. Longer messages are neither sent nor received.
pub const MAX_MESSAGE: usize = 64 << 10;

/// A point in time, as the duration since a fixed earlier starting point.
pub type Moment = Duration;

/// A random ID with which a peer fetches an offered message. See [`Sockets::offer`].
pub type Token = [u8; 16];

/// Traffic counters since the sockets were opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Number of messages accepted for sending. They may not all have been delivered.
    pub sent: u64,
    /// Total size of the sent messages.
    pub sent_bytes: u64,
    /// Number of messages received.
    pub received: u64,
    /// Total size of the received messages.
    pub received_bytes: u64,
    /// Number of connections that were closed to make room for new ones.
    pub crowded_out: u64,
}

/// The error when the gossip port cannot be bound.
#[derive(Debug, Error)]
#[error("cannot listen on {address} for gossip: {source}{}", hint(source))]
pub struct ListenError {
    /// The address and port.
    pub address: SocketAddr,
    /// The kernel's error.
    #[source]
    pub source: io::Error,
}

fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "; another process is using the port (see: ss -lntup): stop it, or set another mesh_port"
        }
        _ => "",
    }
}

/// The UDP and TCP sockets that this node uses for gossip.
#[derive(Debug, Default)]
pub struct Sockets {
    datagrams: Datagrams,
    streams: Streams,
    traffic: Traffic,
}

impl Sockets {
    /// Listens on `port` on all addresses. Succeeds even if the machine supports only one of IPv4 and IPv6.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub fn open(port: u16) -> Result<Sockets, ListenError> {
        let any = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
        let mut sockets = Sockets::default();
        let mut missing = None;
        for ip in any {
            match sockets.listen(SocketAddr::new(ip, port)) {
                Err(error) if error.source.raw_os_error() == Some(Errno::EAFNOSUPPORT as i32) => {
                    missing = Some(error);
                }
                outcome => outcome?,
            }
        }
        match missing.filter(|_| sockets.datagrams.is_empty()) {
            Some(error) => Err(error),
            None => Ok(sockets),
        }
    }

    /// Listens on a single address.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub fn open_at(address: SocketAddr) -> Result<Sockets, ListenError> {
        let mut sockets = Sockets::default();
        sockets.listen(address)?;
        Ok(sockets)
    }

    fn listen(&mut self, address: SocketAddr) -> Result<(), ListenError> {
        let refused = |source| ListenError { address, source };
        let listener = streams::listen(address).map_err(refused)?;
        // With port 0 the kernel picks a free TCP port. Use the same port for UDP.
        let address = listener.local_addr().map_err(refused)?;
        self.datagrams.listen(address).map_err(refused)?;
        self.streams.add(listener);
        Ok(())
    }

    /// Returns the listening address, or the first one if there are several.
    pub fn address(&self) -> Option<SocketAddr> {
        self.datagrams.address()
    }

    /// Adds the file descriptors that the caller must poll to `fds`.
    pub fn register<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        self.datagrams.register(fds);
        self.streams.register(fds);
    }

    /// Returns the time at which [`Sockets::receive`] must be called even if no file descriptor is ready.
    pub fn deadline(&self) -> Option<Moment> {
        self.streams.deadline()
    }

    /// Returns the received messages with their senders, and continues pending sends. A sender's port is its UDP source port,
    /// or 0 if the message arrived over TCP.
    pub fn receive(&mut self, now: Moment) -> Vec<(SocketAddr, Vec<u8>)> {
        let mut received = self.datagrams.receive();
        received.extend(self.streams.exchange(now));
        self.traffic.received += received.len() as u64;
        self.traffic.received_bytes += received.iter().map(|(_, message)| message.len() as u64).sum::<u64>();
        received
    }

    /// Sends a message, without a guarantee of delivery. Returns false if the message is too long, too many are pending, or the
    /// kernel refuses it.
    pub fn send(&mut self, to: SocketAddr, message: &[u8], now: Moment) -> bool {
        let is_sent = if message.len() <= MAX_DATAGRAM {
            self.datagrams.send(to, message)
        } else {
            message.len() <= MAX_MESSAGE && self.streams.send(to, message, now)
        };
        if is_sent {
            self.traffic.sent += 1;
            self.traffic.sent_bytes += message.len() as u64;
        }
        is_sent
    }

    /// Stores a message for a few seconds, so that a node that cannot accept connections can fetch it with [`Sockets::fetch`].
    pub fn offer(&mut self, token: Token, message: Vec<u8>, now: Moment) {
        let length = message.len();
        if length <= MAX_MESSAGE && self.streams.offer(token, message, now) {
            self.traffic.sent += 1;
            self.traffic.sent_bytes += length as u64;
        }
    }

    /// Starts fetching a message that another node offers. [`Sockets::receive`] returns it later, unless it is lost.
    pub fn fetch(&mut self, from: SocketAddr, token: &Token, now: Moment) {
        self.streams.fetch(from, token, now);
    }

    /// Returns the traffic counters.
    pub fn traffic(&self) -> Traffic {
        Traffic { crowded_out: self.streams.crowded_out(), ..self.traffic }
    }
}
