//! The client and server sockets of one connection slot in the differential test.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{SockAddr, Socket, Type};
use tartan_model::Family;

use super::script::{End, MTU, Slot, Traffic};
use super::stray;
use crate::host::Host;
use crate::pair::{pattern, socket};

/// Offset from the server's port to the client's port.
const CLIENT_PORT_OFFSET: u16 = 13_000;
/// How long to wait for a message that should arrive, and for one that may be dropped.
const TIMEOUT: Duration = Duration::from_secs(3);
const SHORT_TIMEOUT: Duration = Duration::from_millis(50);
/// Pause between messages, which gives the agent time to cache a flow.
const PAUSE: Duration = Duration::from_micros(150);

/// What an application has received on all its connections so far.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Received {
    pub(super) bytes: usize,
    digest: u64,
    /// New connections, ends of file and errors, in order.
    pub(super) events: Vec<String>,
}

/// One end of a connection.
struct Open {
    host: Host,
    socket: Socket,
    /// The destination of a UDP server's datagrams.
    peer: Option<SockAddr>,
    is_at_end: bool,
    is_shut_down: bool,
    has_failed: bool,
}

pub(super) struct Connection {
    slot: Slot,
    client_host: Host,
    target: SocketAddr,
    /// The listening socket of each host that can be the server.
    listeners: Vec<(Host, Socket)>,
    client: Option<Open>,
    server: Option<Open>,
    /// The total number of received bytes that is expected once the latest messages have arrived.
    expected: usize,
    /// True if the latest traffic has timed out.
    pub(super) has_stalled: bool,
    /// For each node, true if its conntrack entry was deleted since the connection opened.
    pub(super) is_picked_up: [bool; 2],
    /// True if the connection has sent more than one segment at a time since a conntrack entry was deleted.
    pub(super) has_streamed: bool,
    /// True if the connection stalled in this lab but not in the other, so that their byte counts differ.
    pub(super) has_retransmitted: bool,
    /// The received data, by the name of the receiving host.
    pub(super) received: BTreeMap<String, Received>,
}

fn bound(host: &Host, slot: Slot, port: u16) -> Socket {
    let socket = socket(host, slot.family, if slot.is_tcp { Type::STREAM } else { Type::DGRAM });
    let any: IpAddr =
        if slot.family == Family::Ipv4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    socket.set_nonblocking(true).unwrap();
    setsockopt(&socket, sockopt::RcvBufForce, &(4 << 20)).unwrap();
    socket.bind(&SocketAddr::new(any, port).into()).unwrap();
    socket
}

fn digest(start: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(start, |sum, byte| sum.wrapping_mul(31).wrapping_add((*byte).into()))
}

impl Open {
    fn new(host: &Host, socket: Socket, peer: Option<SockAddr>) -> Open {
        Open { host: host.clone(), socket, peer, is_at_end: false, is_shut_down: false, has_failed: false }
    }

    fn fail(&mut self, error: &io::Error, received: &mut BTreeMap<String, Received>) {
        received.entry(self.host.name.clone()).or_default().events.push(format!("{:?}", error.kind()));
        self.has_failed = true;
    }

    fn read(&mut self, is_tcp: bool, all: &mut BTreeMap<String, Received>) {
        let mut buffer = [0; 1 << 16];
        while !self.has_failed {
            let received = all.entry(self.host.name.clone()).or_default();
            match (&self.socket).read(&mut buffer) {
                Ok(0) => {
                    received.events.extend((!self.is_at_end).then(|| "end of file".into()));
                    self.is_at_end = true;
                    return self.socket.take_error().unwrap().map_or((), |error| self.fail(&error, all));
                }
                Ok(length) => {
                    received.bytes += length;
                    // Datagrams can be reordered on the kernel's path too, so their order is not compared.
                    received.digest = if is_tcp {
                        digest(received.digest, &buffer[..length])
                    } else {
                        received.digest.wrapping_add(digest(1, &buffer[..length]))
                    };
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) => self.fail(&error, all),
            }
        }
    }
}

impl Connection {
    pub(super) fn new(slot: Slot, client_host: &Host, target: SocketAddr) -> Connection {
        let (client_host, listeners, received) = (client_host.clone(), Vec::new(), BTreeMap::new());
        Connection {
            slot,
            client_host,
            target,
            listeners,
            client: None,
            server: None,
            expected: 0,
            has_stalled: false,
            is_picked_up: [false; 2],
            has_streamed: false,
            has_retransmitted: false,
            received,
        }
    }

    pub(super) fn listen(&mut self, host: &Host) {
        let listener = bound(host, self.slot, self.target.port());
        if self.slot.is_tcp {
            listener.listen(8).unwrap();
        }
        self.listeners.push((host.clone(), listener));
    }

    /// Closes the sockets of a pod that was deleted.
    pub(super) fn remove(&mut self, name: &str) {
        self.listeners.retain(|(host, _)| host.name != name);
        self.server.take_if(|server| server.host.name == name);
    }

    /// Accepts pending connections, and reads all data that has arrived.
    pub(super) fn poll(&mut self) {
        let is_tcp = self.slot.is_tcp;
        for (host, listener) in &self.listeners {
            if is_tcp && let Ok((socket, _)) = listener.accept() {
                socket.set_nonblocking(true).unwrap();
                self.received.entry(host.name.clone()).or_default().events.push("accepted".into());
                self.server = Some(Open::new(host, socket, None));
            } else if !is_tcp && let Ok(peer) = listener.peek_sender() {
                self.server = Some(Open::new(host, listener.try_clone().unwrap(), Some(peer)));
            }
            self.server.iter_mut().for_each(|server| server.read(is_tcp, &mut self.received));
        }
        self.client.iter_mut().for_each(|client| client.read(is_tcp, &mut self.received));
    }

    fn wait(&mut self, timeout: Duration, is_done: impl Fn(&Connection) -> bool) -> bool {
        let start = Instant::now();
        loop {
            self.poll();
            if is_done(self) || self.has_failed() || start.elapsed() > timeout {
                return is_done(self);
            }
            sleep(PAUSE);
        }
    }

    fn ends(&self) -> impl Iterator<Item = &Open> {
        self.client.iter().chain(&self.server)
    }

    fn has_failed(&self) -> bool {
        self.ends().any(|end| end.has_failed)
    }

    fn end(&mut self, end: End) -> &mut Option<Open> {
        if end == End::Client { &mut self.client } else { &mut self.server }
    }

    fn total(&self) -> usize {
        self.received.values().map(|received| received.bytes).sum()
    }

    /// Sends a message. Returns false if the sender has no connection, or gets an error.
    fn write(&mut self, from: End, message: &[u8]) -> bool {
        let (mut rest, start) = (message, Instant::now());
        while !rest.is_empty() && start.elapsed() < TIMEOUT {
            let sender = if from == End::Client { &mut self.client } else { &mut self.server };
            let Some(sender) = sender.as_mut().filter(|sender| !sender.has_failed) else { return false };
            match sender
                .peer
                .as_ref()
                .map_or_else(|| sender.socket.send(rest), |to| sender.socket.send_to(rest, to))
            {
                Ok(length) => rest = &rest[length..],
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.poll(),
                Err(error) => sender.fail(&error, &mut self.received),
            }
        }
        rest.is_empty()
    }

    /// Sends messages, and returns true once all have arrived.
    fn deliver(&mut self, from: End, count: usize, size: usize, timeout: Duration) -> bool {
        let expected = self.total() + count * size;
        let write = |number| {
            sleep(PAUSE);
            let is_written = self.write(from, &pattern(size, number));
            self.expected = if is_written { expected } else { 0 };
            is_written
        };
        (0..count).all(write) && self.wait(timeout, |connection| connection.total() >= expected)
    }

    fn open(&mut self) {
        (self.is_picked_up, self.has_streamed) = ([false; 2], false);
        let socket = bound(&self.client_host, self.slot, self.target.port() + CLIENT_PORT_OFFSET);
        // Ignore the result: a nonblocking TCP connect returns EINPROGRESS.
        socket.connect(&self.target.into()).ok();
        self.client = Some(Open::new(&self.client_host, socket, None));
        if self.slot.is_tcp {
            self.wait(TIMEOUT, |connection| connection.server.is_some());
        }
    }

    /// Closes one end of the connection, with a reset if the connection is still open.
    fn abort(&mut self, end: End) {
        if let Some(open) = self.end(end).take() {
            open.socket.set_linger(Some(Duration::ZERO)).unwrap();
        }
    }

    /// Waits for the TCP segments in flight, acknowledges them, and closes the connection if it has ended.
    pub(super) fn settle(&mut self) {
        if self.slot.is_tcp {
            self.wait(TIMEOUT, |connection| {
                let count = |test: fn(&Open) -> bool| connection.ends().filter(|end| test(end)).count();
                connection.total() >= connection.expected
                    && count(|end| end.is_at_end) >= count(|end| end.is_shut_down)
            });
            self.ends().for_each(|end| end.socket.set_tcp_quickack(true).unwrap());
        }
        self.expected = self.total();
        if self.has_failed() {
            [End::Client, End::Server].into_iter().for_each(|end| self.abort(end));
            sleep(SHORT_TIMEOUT / 10);
        } else if self.ends().filter(|end| end.is_shut_down).count() == 2 {
            (self.client, self.server) = (None, None);
        }
    }

    /// Records that the latest traffic ended with a reset instead of a timeout.
    pub(super) fn count_stall_as_reset(&mut self) {
        let events = &mut self.received.get_mut(&self.client_host.name).unwrap().events;
        let stall = events.last_mut().unwrap();
        *stall = stall.replace("TimedOut", "ConnectionReset");
        self.has_retransmitted = true;
    }

    /// Runs one traffic step. `is_denied` is true while the policy may drop the packets.
    pub(super) fn play(&mut self, traffic: Traffic, is_denied: bool) {
        self.has_stalled = false;
        let timeout = if self.slot.is_tcp && !is_denied { TIMEOUT } else { SHORT_TIMEOUT };
        if self.client.is_none() && (!self.slot.is_tcp || matches!(traffic, Traffic::Exchange { .. })) {
            self.open();
        }
        match traffic {
            Traffic::Exchange { count, size } => {
                let mut turns = [End::Client, End::Server].into_iter().cycle().take(2 * count);
                let is_stalled =
                    !turns.all(|from| self.deliver(from, 1, size, TIMEOUT)) && !self.has_failed();
                if let Some(client) = self.client.as_mut().filter(|_| is_stalled && self.slot.is_tcp) {
                    client.fail(&ErrorKind::TimedOut.into(), &mut self.received);
                    self.has_stalled = true;
                }
            }
            Traffic::Send { from, count, size } => {
                self.has_streamed |= self.is_picked_up.contains(&true) && count * size > MTU;
                // If two CPUs handle a stream, conntrack can keep the timeout for unacknowledged data after the last
                // acknowledgment, even without the fast path. Sending one more byte corrects the timeout.
                if self.deliver(from, count, size, timeout) && self.slot.is_tcp && count * size > MTU {
                    sleep(SHORT_TIMEOUT / 5);
                    self.deliver(from, 1, 1, timeout);
                }
            }
            Traffic::Segmented { count, segment } => {
                let split = |connection: &Connection, size: usize| {
                    let Some(client) = &connection.client else { return };
                    setsockopt(&client.socket, sockopt::UdpGsoSegment, &(size as i32)).unwrap();
                };
                split(self, segment);
                self.deliver(End::Client, count, 2 * segment + 200, timeout);
                split(self, 0);
            }
            Traffic::Stray { from, kind, is_ahead } => {
                let Some(tap) = self.end(from).as_ref().map(|sender| sender.host.tap("eth0")) else { return };
                if self.deliver(from, 1, stray::MARKER_SIZE, timeout) {
                    self.settle();
                    stray::send(&tap, &pattern(stray::MARKER_SIZE, 0), kind, is_ahead);
                    sleep(SHORT_TIMEOUT / 5);
                }
            }
            Traffic::Shutdown(end) => {
                if let Some(open) = self.end(end) {
                    open.socket.shutdown(Shutdown::Write).unwrap();
                    open.is_shut_down = true;
                }
            }
            Traffic::Reset(end) => {
                self.abort(end);
                self.wait(TIMEOUT, |connection| connection.ends().count() == 0);
            }
        }
        if !is_denied {
            self.settle();
        }
    }
}
