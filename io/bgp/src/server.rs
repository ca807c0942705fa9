//! The thread that runs the BGP speaker, and the handle that controls it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags};
use tartan_bgp::bfd::{self, Failure};
use tartan_bgp::{
    AnyCommunity, ConnectionId, NO_ANSWER, Output, Password, PathReport, PeerConfig, PeerReport,
    SessionInput, Speaker, SpeakerConfig, State,
};
use tartan_model::Cidr;
use tartan_threads::inbox::{Commands, Inbox};
use tracing::{debug, warn};

use crate::connection::Connection;
use crate::listener::{connect, expect_password, listen, secure};
use crate::monitor::PeerMonitor;
use crate::reason::{self, Drops};
use crate::session_log::SessionLog;
use crate::{Desired, Report, Routes, ServerError};

/// A running speaker. Dropping it closes the sessions without a NOTIFICATION, so that peers keep its routes for the graceful
/// restart time.
#[derive(Debug)]
pub struct Server {
    commands: Arc<Commands<Command>>,
    thread: Option<JoinHandle<()>>,
    /// The BFD monitor. It stops after the speaker, so that peers already know whether to keep the routes when BFD goes down.
    monitor: PeerMonitor,
}

#[derive(Debug)]
enum Command {
    Set {
        peers: BTreeMap<IpAddr, PeerConfig>,
        own: BTreeMap<Cidr, Vec<AnyCommunity>>,
    },
    Unreachable(BTreeSet<IpAddr>),
    Report(Sender<Vec<PeerReport>>),
    Paths {
        range: Option<Cidr>,
        max: usize,
        answer: Sender<Vec<PathReport>>,
    },
    Plan {
        peers: BTreeMap<IpAddr, PeerConfig>,
        answer: Sender<Routes>,
    },
    /// BFD came up with a peer (`None`), or the peer has failed.
    Bfd(IpAddr, Option<Failure>),
    Stop {
        keeps_routes: bool,
    },
}

struct Worker<F> {
    speaker: Speaker,
    peers: BTreeMap<IpAddr, PeerConfig>,
    listeners: Vec<TcpListener>,
    connections: BTreeMap<ConnectionId, Connection>,
    /// Peers that have sent nothing since a connection attempt began, each with the kernel's drop counters at that time.
    silent: BTreeMap<IpAddr, Drops>,
    log: SessionLog,
    /// The local addresses by which peers know this node.
    addresses: Vec<IpAddr>,
    next_id: u64,
    begin: Instant,
    inbox: Inbox<Command>,
    report: F,
}

impl Server {
    /// Starts a speaker that listens on `listen_at` and has no peers yet. `report` is called with route changes and on initial
    /// convergence.
    ///
    /// # Errors
    /// Fails if the speaker cannot listen on an address, or a thread cannot be started.
    pub fn start(
        config: SpeakerConfig,
        is_restarted: bool,
        listen_at: &[SocketAddr],
        random: u64,
        report: impl FnMut(Report) + Send + 'static,
    ) -> Result<Server, ServerError> {
        let listeners = listen_at.iter().map(|address| listen(*address)).collect::<Result<_, _>>()?;
        let (commands, inbox) = tartan_threads::inbox::open().map_err(ServerError::Start)?;
        let commands = Arc::new(commands);
        let addresses: Vec<IpAddr> = listen_at.iter().map(SocketAddr::ip).collect();
        let from_bfd = commands.clone();
        let monitor = PeerMonitor::start(addresses.clone(), random, move |peer, failure| {
            from_bfd.send(Command::Bfd(peer, failure));
        });
        let monitor = monitor.map_err(ServerError::Start)?;
        let worker = Worker {
            speaker: Speaker::new(config, is_restarted, random),
            peers: BTreeMap::new(),
            listeners,
            connections: BTreeMap::new(),
            silent: BTreeMap::new(),
            log: SessionLog::default(),
            addresses,
            next_id: 0,
            begin: Instant::now(),
            inbox,
            report,
        };
        let thread = std::thread::Builder::new().name("bgp".into()).spawn(move || worker.run());
        Ok(Server { commands, thread: Some(thread.map_err(ServerError::Start)?), monitor })
    }

    /// Replaces the peers, the announced prefixes and the BFD settings.
    pub fn set(&self, Desired { peers, own, bfd }: Desired) {
        self.monitor.watch(&bfd, &peers);
        self.commands.send(Command::Set { peers, own });
    }

    /// Sets the next hops to which this node has no route.
    pub fn set_unreachable(&self, next_hops: BTreeSet<IpAddr>) {
        self.commands.send(Command::Unreachable(next_hops));
    }

    /// Returns the current state of each peer, or `None` if the speaker has stopped.
    pub fn peers(&self) -> Option<Vec<PeerReport>> {
        let (sender, answer) = channel();
        self.commands.send(Command::Report(sender));
        answer.recv().ok()
    }

    /// Returns the state of each peer's BFD session, or `None` if the BFD thread has stopped.
    pub fn bfd_states(&self) -> Option<BTreeMap<IpAddr, bfd::State>> {
        self.monitor.states()
    }

    /// Requests at most `max` paths, for all prefixes or only for those within `range`. The channel closes without an answer if
    /// the speaker has stopped.
    pub fn ask_paths(&self, range: Option<Cidr>, max: usize) -> Receiver<Vec<PathReport>> {
        let (answer, paths) = channel();
        self.commands.send(Command::Paths { range, max, answer });
        paths
    }

    /// Returns the routes that would change under these peer settings, assuming that the peers' announcements stay the same.
    /// The result is empty if the speaker has stopped.
    pub fn plan(&self, peers: BTreeMap<IpAddr, PeerConfig>) -> Routes {
        let (answer, routes) = channel();
        self.commands.send(Command::Plan { peers, answer });
        routes.recv().unwrap_or_default()
    }

    /// Withdraws all routes and stops the speaker.
    pub fn leave(mut self) {
        self.end(false);
    }

    fn end(&mut self, keeps_routes: bool) {
        self.commands.send(Command::Stop { keeps_routes });
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.end(true);
    }
}

impl<F: FnMut(Report)> Worker<F> {
    fn run(mut self) {
        loop {
            let ready = match self.sleep() {
                Ok(ready) => ready,
                Err(error) => {
                    warn!("the BGP speaker stopped: cannot poll its sockets: {error}");
                    return;
                }
            };
            let now = self.now();
            while let Some(command) = self.inbox.take() {
                match command {
                    Command::Set { peers, own } => self.set(peers, own, now),
                    Command::Unreachable(next_hops) => self.speaker.set_unreachable(next_hops, now),
                    Command::Report(answer) => drop(answer.send(self.report_peers())),
                    Command::Bfd(peer, None) => self.speaker.connect(peer, now),
                    Command::Bfd(peer, Some(failure)) => self.speaker.lose(peer, failure, now),
                    Command::Paths { range, max, answer } => {
                        let paths =
                            self.speaker.table().report(range).chain(self.speaker.discarded(range)).take(max);
                        // The requester may have dropped the receiver.
                        let _ = answer.send(paths.collect());
                    }
                    Command::Plan { peers, answer } => drop(answer.send(self.speaker.plan(&peers))),
                    Command::Stop { keeps_routes } => {
                        self.speaker.stop(keeps_routes, now);
                        self.process_outputs();
                        return self.log.write(now);
                    }
                }
            }
            self.accept();
            self.exchange(ready);
            if self.speaker.deadline().is_some_and(|at| at <= now) {
                self.speaker.tick(now);
            }
            self.process_outputs();
        }
    }

    fn now(&self) -> Duration {
        self.begin.elapsed()
    }

    fn set(
        &mut self,
        peers: BTreeMap<IpAddr, PeerConfig>,
        own: BTreeMap<Cidr, Vec<AnyCommunity>>,
        now: Duration,
    ) {
        let all: BTreeSet<IpAddr> = self.peers.keys().chain(peers.keys()).copied().collect();
        for address in all {
            if peers.get(&address) != self.peers.get(&address) {
                self.silent.remove(&address);
            }
            let password = password_of(&peers, address);
            // If the kernel rejects the password, connections with the peer are closed as soon as they are made.
            if password != password_of(&self.peers, address)
                && let Err(error) = expect_password(&self.listeners, address, password)
            {
                warn!("cannot enable TCP MD5 signatures for BGP peer {address}: {error}");
            }
        }
        self.speaker.set_own(own);
        self.speaker.set_peers(&peers, now);
        self.peers = peers;
    }

    /// Returns the current state of each peer. For peers that do not answer, it adds a likely cause from the kernel's drop
    /// counters.
    fn report_peers(&self) -> Vec<PeerReport> {
        let drops = Drops::read();
        let explain = |mut report: PeerReport| {
            let silent = self.silent.get(&report.address).zip(self.peers.get(&report.address));
            if let Some((before, config)) = silent.filter(|_| report.state < State::Established) {
                // If the peer is passive, only its own kernel counts the dropped packets, so guess the cause.
                let is_signed = config.password.is_some() && report.last_error.as_deref() == Some(NO_ANSWER);
                let guess = is_signed.then_some("the peer may have a different password");
                if let Some(reason) = drops.reason_since(before, config).or(guess) {
                    report.last_error = Some(format!("{NO_ANSWER}; {reason}"));
                }
            }
            report
        };
        self.speaker.peers().map(explain).collect()
    }

    /// Blocks until a socket is ready, a command arrives, or a timer is due. Returns the connections that are ready.
    fn sleep(&self) -> io::Result<Vec<ConnectionId>> {
        let wanted = self.connections.values().map(|connection| {
            let write = if connection.wants_to_write() { PollFlags::POLLOUT } else { PollFlags::empty() };
            PollFd::new(connection.stream.as_fd(), PollFlags::POLLIN | write)
        });
        let listeners =
            self.listeners.iter().map(|listener| PollFd::new(listener.as_fd(), PollFlags::POLLIN));
        let mut fds: Vec<PollFd<'_>> = wanted.chain(listeners).collect();
        let deadline = self.speaker.deadline().into_iter().chain(self.log.deadline()).min();
        self.inbox.wait(&mut fds, deadline.map(|at| at.saturating_sub(self.now())))?;
        let ready = self.connections.keys().zip(&fds).filter(|(_, fd)| fd.any() != Some(false));
        Ok(ready.map(|(id, _)| *id).collect())
    }

    fn accept(&mut self) {
        let accepted: Vec<_> = self
            .listeners
            .iter()
            .flat_map(|listener| std::iter::from_fn(move || listener.accept().ok()))
            .collect();
        for (stream, address) in accepted {
            let peer = address.ip();
            // Apply the peer's settings now. The listener checks no TTL, because that would affect all peers, and it may have
            // accepted the connection before the password was set.
            let secured = self.peers.get(&peer).map_or(Ok(()), |config| secure(stream.as_fd(), peer, config));
            if let Err(error) = secured.and_then(|()| stream.set_nonblocking(true)) {
                debug!("closed a BGP connection from {peer}: {error}");
                continue;
            }
            let id = self.take_id();
            self.connections.insert(id, Connection::new(peer, stream, false));
            let now = self.now();
            if self.speaker.handle(peer, SessionInput::Accepted(id), now) {
                self.silent.entry(peer).or_insert_with(Drops::read);
            } else {
                debug!("refused a BGP connection from {peer}, which is not a configured peer");
                self.connections.remove(&id);
            }
        }
    }

    fn take_id(&mut self) -> ConnectionId {
        self.next_id += 1;
        ConnectionId(self.next_id)
    }

    /// Handles the connections that are ready: completes pending connects, reads data, and sends queued data.
    fn exchange(&mut self, ready: Vec<ConnectionId>) {
        for id in ready {
            let now = self.now();
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            let peer = connection.peer;
            if connection.is_connecting {
                match connection.stream.take_error() {
                    Ok(None) if connection.stream.peer_addr().is_ok() => {
                        connection.is_connecting = false;
                        if !self.speaker.handle(peer, SessionInput::Connected(id), now) {
                            self.connections.remove(&id);
                        }
                    }
                    // The TCP handshake is still in progress.
                    Ok(None) => {}
                    Ok(Some(error)) | Err(error) => {
                        self.connections.remove(&id);
                        let reason = reason::of_error(&error, peer);
                        self.speaker.handle(peer, SessionInput::NotConnected(&reason), now);
                    }
                }
                continue;
            }
            // Read first, because a peer that has closed the connection may have sent a NOTIFICATION with the reason.
            let (read, sent) = (connection.read(), connection.flush(now));
            let is_closing = connection.is_closing;
            let input = match &read {
                Ok(Some(bytes)) if !bytes.is_empty() => {
                    self.silent.remove(&peer);
                    SessionInput::Received(id, bytes)
                }
                Ok(Some(_)) if sent.is_ok() => continue,
                _ => {
                    self.connections.remove(&id);
                    SessionInput::Closed(id)
                }
            };
            if !is_closing {
                self.speaker.handle(peer, input, now);
            }
        }
        self.drop_closed();
    }

    fn drop_closed(&mut self) {
        let now = self.now();
        self.connections.retain(|_, connection| !connection.is_over(now));
    }

    /// Executes the speaker's outputs until there are none left.
    fn process_outputs(&mut self) {
        let mut routes = Routes::new();
        let mut is_settled = false;
        loop {
            let outputs = self.speaker.take_outputs();
            if outputs.is_empty() {
                break;
            }
            for output in outputs {
                let now = self.now();
                match output {
                    Output::Connect(peer) => self.connect(peer, now),
                    Output::Send(id, bytes) => {
                        let Some(connection) = self.connections.get_mut(&id) else { continue };
                        let peer = connection.peer;
                        if let Err(error) = connection.send(&bytes, now) {
                            debug!("closed the connection with BGP peer {peer}: {error}");
                            self.connections.remove(&id);
                            self.speaker.handle(peer, SessionInput::Closed(id), now);
                        }
                    }
                    Output::Close(id) => {
                        if let Some(connection) = self.connections.get_mut(&id) {
                            connection.is_closing = true;
                        }
                    }
                    Output::Route(prefix, route) => routes.push((prefix, route)),
                    Output::Settled => is_settled = true,
                }
            }
        }
        self.drop_closed();
        let now = self.now();
        for change in self.speaker.take_session_changes() {
            self.log.note(change, now);
        }
        self.log.poll(now);
        for (peer, prefix, reason) in self.speaker.take_discards() {
            warn!("BGP peer {peer}: discarded the route to {prefix}: {reason}; see all: tartan bgp routes");
        }
        if !routes.is_empty() {
            (self.report)(Report::Routes(routes));
        }
        if is_settled {
            (self.report)(Report::Settled);
        }
    }

    fn connect(&mut self, peer: IpAddr, now: Duration) {
        // Abandon any earlier attempt to connect to this peer that is still pending.
        self.connections.retain(|_, connection| !connection.is_connecting || connection.peer != peer);
        let Some(config) = self.peers.get(&peer) else { return };
        self.silent.entry(peer).or_insert_with(Drops::read);
        let from = self.addresses.iter().find(|address| address.is_ipv4() == peer.is_ipv4()).copied();
        match connect(peer, from.filter(|address| !address.is_unspecified()), Some(config)) {
            Ok(stream) => {
                let id = self.take_id();
                self.connections.insert(id, Connection::new(peer, stream, true));
            }
            Err(error) => {
                debug!("cannot connect to BGP peer {peer}: {error}");
                let reason = reason::of_error(&error, peer);
                self.speaker.handle(peer, SessionInput::NotConnected(&reason), now);
            }
        }
    }
}

fn password_of(peers: &BTreeMap<IpAddr, PeerConfig>, address: IpAddr) -> Option<&Password> {
    peers.get(&address)?.password.as_ref()
}
