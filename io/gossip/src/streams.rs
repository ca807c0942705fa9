//! Sends and receives long gossip messages. Each uses its own TCP connection, and is prefixed with a four-byte length.
//!
//! A node behind NAT cannot accept connections. It connects to the sender instead and sends a token. The reply is the message
//! that was offered with that token.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::mem;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags};
use socket2::{Domain, Protocol, Socket, Type};

use crate::{MAX_MESSAGE, Moment, Token};

/// Maximum number of incoming connections, in total and from one address.
const MAX_INCOMING: usize = 128;
const MAX_INCOMING_PER_ADDRESS: usize = 16;
/// Maximum number of pending outgoing messages, and maximum number of connections to one address. Further messages to that
/// address wait, because the receiver would close older connections to accept new ones.
const MAX_OUTGOING: usize = 128;
const MAX_OUTGOING_PER_ADDRESS: usize = MAX_INCOMING_PER_ADDRESS / 2;
/// Maximum number of offered messages that are waiting to be fetched.
const MAX_OFFERS: usize = 256;
/// Timeout for sending, receiving or fetching a message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The listen backlog, and the maximum number of connections accepted from a listener in one call.
const BACKLOG: i32 = 256;
const MAX_ACCEPTS_PER_CALL: usize = 64;
/// How long to stop accepting after `accept` ran out of file descriptors or memory. An immediate retry would fail again.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Size in bytes of the length prefix of a message.
const HEADER: usize = 4;
/// Size of the read buffer in bytes.
const READ_BUFFER_SIZE: usize = 16 << 10;

/// The TCP listeners and connections for long messages.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    listeners: Vec<TcpListener>,
    /// The connections that are receiving a message, oldest first.
    incoming: VecDeque<Incoming>,
    outgoing: Vec<Outgoing>,
    /// The offered messages that are waiting to be fetched, oldest first.
    offers: VecDeque<Offer>,
    /// The time at which accepting resumes, if it is paused.
    accept_at: Option<Moment>,
    crowded_out: u64,
}

#[derive(Debug)]
struct Offer {
    token: Token,
    message: Vec<u8>,
    until: Moment,
}

#[derive(Debug)]
struct Incoming {
    stream: TcpStream,
    from: IpAddr,
    /// The bytes received so far, including the length prefix.
    bytes: Vec<u8>,
    /// True if this node opened the connection to fetch an offered message.
    is_reply: bool,
    until: Moment,
}

#[derive(Debug)]
struct Outgoing {
    to: SocketAddr,
    /// The connection, or `None` while the message waits for other connections to the same address to finish.
    stream: Option<TcpStream>,
    /// The message with its length prefix. The unsent part starts at index `sent`.
    bytes: Vec<u8>,
    sent: usize,
    /// True if the message is a token, to which the peer replies with the offered message.
    expects_reply: bool,
    until: Moment,
}

/// The state of a read or write on a connection.
#[derive(Debug, PartialEq, Eq)]
enum Progress<T> {
    Open,
    Done(T),
    Failed,
}

/// Listens on `address`. An IPv6 socket is IPv6-only, so that both families can use the same port.
pub(crate) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket_for(address)?;
    // Allow a restarted agent to bind the port while the previous agent's connections still linger.
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn socket_for(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

impl Streams {
    pub(crate) fn add(&mut self, listener: TcpListener) {
        self.listeners.push(listener);
    }

    pub(crate) fn register<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if self.accept_at.is_none() {
            fds.extend(self.listeners.iter().map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN)));
        }
        fds.extend(self.incoming.iter().map(|it| PollFd::new(it.stream.as_fd(), PollFlags::POLLIN)));
        fds.extend(self.outgoing.iter().filter_map(|it| {
            let is_written = it.sent == it.bytes.len();
            let event = if is_written { PollFlags::POLLIN } else { PollFlags::POLLOUT };
            Some(PollFd::new(it.stream.as_ref()?.as_fd(), event))
        }));
    }

    pub(crate) fn deadline(&self) -> Option<Moment> {
        let incoming = self.incoming.front().map(|oldest| oldest.until);
        let outgoing = self.outgoing.iter().map(|connection| connection.until).min();
        [incoming, outgoing, self.accept_at].into_iter().flatten().min()
    }

    pub(crate) fn crowded_out(&self) -> u64 {
        self.crowded_out
    }

    /// Starts sending a message. Returns false if too many messages are pending, or if the kernel refuses.
    pub(crate) fn send(&mut self, to: SocketAddr, message: &[u8], now: Moment) -> bool {
        self.begin(Outgoing::new(to, message, now), now)
    }

    /// Stores a message for the node that presents `token`. Returns false if too many offers are waiting.
    pub(crate) fn offer(&mut self, token: Token, message: Vec<u8>, now: Moment) -> bool {
        self.offers.retain(|offer| now < offer.until);
        let has_room = self.offers.len() < MAX_OFFERS;
        if has_room {
            self.offers.push_back(Offer { token, message, until: now + MESSAGE_TIMEOUT });
        }
        has_room
    }

    /// Starts fetching a message that another node offers.
    pub(crate) fn fetch(&mut self, from: SocketAddr, token: &Token, now: Moment) -> bool {
        self.begin(Outgoing { expects_reply: true, ..Outgoing::new(from, token, now) }, now)
    }

    fn begin(&mut self, mut outgoing: Outgoing, now: Moment) -> bool {
        let to = outgoing.to;
        if self.outgoing.len() >= MAX_OUTGOING {
            return false;
        }
        if self.connections_to(to.ip()) < MAX_OUTGOING_PER_ADDRESS && !outgoing.connect(now) {
            return false;
        }
        self.outgoing.push(outgoing);
        true
    }

    fn connections_to(&self, address: IpAddr) -> usize {
        let replies = self.incoming.iter().filter(|it| it.is_reply && it.from == address);
        self.outgoing.iter().filter(|it| it.stream.is_some() && it.to.ip() == address).count()
            + replies.count()
    }

    /// Returns the index of the first waiting message whose destination is now below the connection limit.
    fn next_waiting(&self) -> Option<usize> {
        let has_turn =
            |it: &Outgoing| it.stream.is_none() && self.connections_to(it.to.ip()) < MAX_OUTGOING_PER_ADDRESS;
        self.outgoing.iter().position(has_turn)
    }

    fn connect_waiting(&mut self, now: Moment) {
        while let Some(next) = self.next_waiting() {
            let is_begun = self.outgoing.get_mut(next).is_some_and(|waiting| waiting.connect(now));
            if !is_begun {
                self.outgoing.remove(next);
            }
        }
    }

    /// Accepts, reads and writes as much as possible without blocking. Returns the completely received messages.
    pub(crate) fn exchange(&mut self, now: Moment) -> Vec<(SocketAddr, Vec<u8>)> {
        self.accept_at.take_if(|at| now >= *at);
        if self.accept_at.is_none() {
            self.accept(now);
        }
        self.offers.retain(|offer| now < offer.until);
        for mut connection in mem::take(&mut self.outgoing).into_iter().filter(|it| now < it.until) {
            match (connection.write(), connection.expects_reply) {
                (Progress::Open, _) => self.outgoing.push(connection),
                (Progress::Done(()), true) => {
                    let (from, until) = (connection.to.ip(), now + MESSAGE_TIMEOUT);
                    let reply = |stream| Incoming { stream, from, bytes: Vec::new(), is_reply: true, until };
                    self.incoming.extend(connection.stream.map(reply));
                }
                (Progress::Done(()) | Progress::Failed, _) => {}
            }
        }
        let mut received = Vec::new();
        for mut connection in mem::take(&mut self.incoming) {
            let from = SocketAddr::new(connection.from, 0);
            match connection.read() {
                Progress::Open if now < connection.until => self.incoming.push_back(connection),
                Progress::Done(message) => match self.take_offer(&message) {
                    Some(offer) => {
                        let reply = Outgoing::new(from, &offer.message, now);
                        self.outgoing.push(Outgoing { stream: Some(connection.stream), ..reply });
                    }
                    None => received.push((from, message)),
                },
                Progress::Open | Progress::Failed => {}
            }
        }
        self.connect_waiting(now);
        received
    }

    fn take_offer(&mut self, token: &[u8]) -> Option<Offer> {
        self.offers.remove(self.offers.iter().position(|offer| offer.token == token)?)
    }

    fn accept(&mut self, now: Moment) {
        let mut accepted = Vec::new();
        for listener in &self.listeners {
            for _ in 0..MAX_ACCEPTS_PER_CALL {
                match listener.accept() {
                    Ok(connection) => accepted.push(connection),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) if is_out_of_resources(&error) => {
                        self.accept_at = Some(now + ACCEPT_RETRY_DELAY);
                        break;
                    }
                    // The connection was aborted while it was in the accept queue (accept(2)).
                    Err(_) => {}
                }
            }
        }
        for (stream, from) in accepted {
            if stream.set_nonblocking(true).is_ok() {
                self.make_room(from.ip());
                let until = now + MESSAGE_TIMEOUT;
                self.incoming.push_back(Incoming {
                    stream,
                    from: from.ip(),
                    bytes: Vec::new(),
                    is_reply: false,
                    until,
                });
            }
        }
    }

    /// Closes the oldest connection from `from` if that address is at its limit, or else the oldest of all if the total limit
    /// is reached.
    fn make_room(&mut self, from: IpAddr) {
        let of_it = self.incoming.iter().filter(|connection| connection.from == from).count();
        let oldest = if of_it >= MAX_INCOMING_PER_ADDRESS {
            self.incoming.iter().position(|connection| connection.from == from)
        } else {
            (self.incoming.len() >= MAX_INCOMING).then_some(0)
        };
        if oldest.and_then(|place| self.incoming.remove(place)).is_some() {
            self.crowded_out += 1;
        }
    }
}

impl Incoming {
    /// Reads the available bytes. Allocates memory only for bytes that have arrived, not for the announced length.
    fn read(&mut self) -> Progress<Vec<u8>> {
        let mut part = [0; READ_BUFFER_SIZE];
        loop {
            let count = match self.stream.read(&mut part) {
                Ok(0) => return Progress::Failed,
                Ok(count) => count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Progress::Open,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(_) => return Progress::Failed,
            };
            self.bytes.extend(part.get(..count).unwrap_or_default());
            let Some((header, message)) = self.bytes.split_first_chunk::<HEADER>() else { continue };
            let length = u32::from_be_bytes(*header) as usize;
            if length > MAX_MESSAGE || message.len() > length {
                return Progress::Failed;
            }
            if message.len() == length {
                return Progress::Done(message.to_vec());
            }
        }
    }
}

impl Outgoing {
    /// Creates an outgoing message without a connection. `message` must have at most [`MAX_MESSAGE`] bytes.
    fn new(to: SocketAddr, message: &[u8], now: Moment) -> Outgoing {
        let bytes = [(message.len() as u32).to_be_bytes().as_slice(), message].concat();
        Outgoing { to, stream: None, bytes, sent: 0, expects_reply: false, until: now + MESSAGE_TIMEOUT }
    }

    /// Starts connecting and restarts the timeout. Returns false if the kernel refuses.
    fn connect(&mut self, now: Moment) -> bool {
        (self.stream, self.until) = (connect(self.to).ok(), now + MESSAGE_TIMEOUT);
        self.stream.is_some()
    }

    /// Writes as much as the kernel accepts. Unless a reply is expected, the send is done only when the receiver closes the
    /// connection, which it does after reading the whole message.
    fn write(&mut self) -> Progress<()> {
        let Some(stream) = &mut self.stream else { return Progress::Open };
        while let Some(rest) = self.bytes.get(self.sent..).filter(|rest| !rest.is_empty()) {
            match stream.write(rest) {
                Ok(0) => return Progress::Failed,
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The socket is not connected yet, or its buffer is full.
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::NotConnected) => {
                    return Progress::Open;
                }
                Err(_) => return Progress::Failed,
            }
        }
        if self.expects_reply {
            return Progress::Done(());
        }
        match stream.read(&mut [0]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Progress::Open,
            _ => Progress::Done(()),
        }
    }
}

fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    let socket = socket_for(to)?;
    match socket.connect(&to.into()) {
        Err(error) if error.raw_os_error() != Some(Errno::EINPROGRESS as i32) => Err(error),
        _ => Ok(socket.into()),
    }
}

fn is_out_of_resources(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EMFILE | Errno::ENFILE | Errno::ENOBUFS | Errno::ENOMEM))
}
