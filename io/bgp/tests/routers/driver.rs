//! Runs a speaker without a server. The test owns the sockets, so it can observe each step and control the order of events.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use tartan_bgp::{ConnectionId, Frame, Output, PeerConfig, PeerReport, SessionInput, Speaker, SpeakerConfig};
use tartan_io_bgp::PORT;
use tartan_kernel::netns;

use crate::daemons::WAIT_TIMEOUT;
use crate::lan::{Lan, addresses, prefixes};

/// A speaker that routers connect to.
pub(crate) struct Driver {
    speaker: Speaker,
    begin: Instant,
    namespace: OwnedFd,
    listeners: [TcpListener; 2],
    connections: BTreeMap<ConnectionId, Connection>,
    last_id: u64,
    /// A log of the routers' connections and messages, in the format that `core/bgp/tests/integration/recorded.rs` reads.
    pub(crate) recording: String,
}

struct Connection {
    peer: IpAddr,
    stream: TcpStream,
    is_ours: bool,
    /// The bytes of a message that has not arrived completely.
    received: Vec<u8>,
}

impl Driver {
    /// Creates a speaker that listens in a namespace and announces that namespace's prefixes. The peers must be configured as
    /// passive.
    pub(crate) fn new(
        lan: &Lan,
        number: u8,
        config: SpeakerConfig,
        peers: &BTreeMap<IpAddr, PeerConfig>,
    ) -> Driver {
        let namespace = lan.namespace(number);
        let listen = |address| {
            let listener = TcpListener::bind(SocketAddr::new(address, PORT)).unwrap();
            listener.set_nonblocking(true).unwrap();
            listener
        };
        let listeners = netns::run_in(namespace.as_fd(), || addresses(number).map(listen)).unwrap();
        let mut speaker = Speaker::new(config, false, 1);
        speaker.set_own(prefixes(number).map(|prefix| (prefix, Vec::new())).into());
        speaker.set_peers(peers, Duration::ZERO);
        Driver {
            speaker,
            begin: Instant::now(),
            namespace,
            listeners,
            connections: BTreeMap::new(),
            last_id: 0,
            recording: String::new(),
        }
    }

    /// Returns the current state of each peer.
    pub(crate) fn peers(&self) -> Vec<PeerReport> {
        self.speaker.peers().collect()
    }

    /// Returns the peer of each open connection, and whether this side opened it.
    pub(crate) fn connections(&self) -> Vec<(IpAddr, bool)> {
        self.connections.values().map(|connection| (connection.peer, connection.is_ours)).collect()
    }

    /// Accepts the routers' pending connections, without notifying the speaker.
    pub(crate) fn accept(&self) -> Vec<(IpAddr, TcpStream)> {
        let of = |listener| std::iter::from_fn(move || TcpListener::accept(listener).ok());
        let accepted = self.listeners.iter().flat_map(of);
        accepted.map(|(stream, address)| (address.ip(), stream)).collect()
    }

    /// Connects to a router, without notifying the speaker.
    pub(crate) fn connect(&self, peer: IpAddr) -> TcpStream {
        let connect = || TcpStream::connect(SocketAddr::new(peer, PORT)).unwrap();
        netns::run_in(self.namespace.as_fd(), connect).unwrap()
    }

    /// Hands a connection to the speaker.
    pub(crate) fn begin(&mut self, peer: IpAddr, stream: TcpStream, is_ours: bool) {
        stream.set_nonblocking(true).unwrap();
        self.last_id += 1;
        let id = ConnectionId(self.last_id);
        self.connections.insert(id, Connection { peer, stream, is_ours, received: Vec::new() });
        self.record(id, &format!("connects {peer}"));
        let input = if is_ours { SessionInput::Connected(id) } else { SessionInput::Accepted(id) };
        self.speaker.handle(peer, input, self.begin.elapsed());
    }

    /// Accepts new connections, and then calls `exchange`.
    pub(crate) fn step(&mut self) {
        for (peer, stream) in self.accept() {
            self.begin(peer, stream, false);
        }
        self.exchange();
    }

    /// Passes received data to the speaker and executes its outputs, without accepting new connections.
    pub(crate) fn exchange(&mut self) {
        // Take these first, or the speaker merges each OPEN with the KEEPALIVE that follows it.
        let opens = self.speaker.take_outputs();
        for id in self.connections.keys().copied().collect::<Vec<_>>() {
            self.read(id);
        }
        self.speaker.tick(self.begin.elapsed());
        for output in opens.into_iter().chain(with_closes_first(self.speaker.take_outputs())) {
            match output {
                Output::Connect(peer) => panic!("{peer} is not passive"),
                Output::Send(id, bytes) => {
                    // If the router has closed the connection, the next step notices.
                    let stream = self.connections.get_mut(&id).map(|connection| &mut connection.stream);
                    let _ = stream.map(|stream| stream.write_all(&bytes));
                }
                Output::Close(id) => self.close(id),
                Output::Route(..) | Output::Settled => {}
            }
        }
    }

    /// Closes a connection, and waits until the router has closed its end.
    fn close(&mut self, id: ConnectionId) {
        let Some(Connection { mut stream, .. }) = self.connections.remove(&id) else { return };
        stream.set_nonblocking(false).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        // Both calls fail if the router has already reset the connection.
        let _ = stream.shutdown(Shutdown::Write);
        let _ = stream.read_to_end(&mut Vec::new());
    }

    fn read(&mut self, id: ConnectionId) {
        let mut chunk = vec![0; 1 << 16];
        while let Some(connection) = self.connections.get_mut(&id) {
            let peer = connection.peer;
            let input = match connection.stream.read(&mut chunk) {
                Ok(count) if count > 0 => {
                    connection.received.extend(&chunk[..count]);
                    self.record_messages(id);
                    SessionInput::Received(id, &chunk[..count])
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                _ => {
                    self.record(id, "closes");
                    self.connections.remove(&id);
                    SessionInput::Closed(id)
                }
            };
            self.speaker.handle(peer, input, self.begin.elapsed());
        }
    }

    fn record_messages(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let mut received = std::mem::take(&mut connection.received);
        while let Some(frame) = Frame::read(&received).unwrap() {
            let body: String = frame.body.iter().map(|byte| format!("{byte:02x}")).collect();
            let length = frame.length;
            self.record(id, format!("{:?} {body}", frame.message).trim_end());
            received.drain(..length);
        }
        self.connections.get_mut(&id).unwrap().received = received;
    }

    fn record(&mut self, ConnectionId(id): ConnectionId, what: &str) {
        writeln!(self.recording, "{} {id} {what}", self.begin.elapsed().as_millis()).unwrap();
    }
}

/// Delays the KEEPALIVE on the winner of a collision until the loser is closed. FRR 8.4 queues a `BGP_Stop` event for the loser.
/// If it reads that KEEPALIVE first, the event ends the winner (`peer_xfer_conn`), and FRR connects again a second later.
fn with_closes_first(mut outputs: Vec<Output>) -> Vec<Output> {
    let mut closing = Vec::new();
    for output in &outputs {
        if let Output::Close(id) = output {
            closing.push(*id);
        }
    }
    outputs.sort_by_key(|output| matches!(output, Output::Send(id, _) if !closing.contains(id)));
    outputs
}
