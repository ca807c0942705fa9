//! Runs the peer monitor, which exchanges BFD packets and sends TCP probes to check whether a node's kernel is alive.
//!
//! A probe is a connection attempt to the BGP port. A refused connection also shows that the kernel is running. Firewalls that
//! allow BGP also allow the probe, whereas many of them block ICMP echo requests.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, TcpStream};
use std::os::fd::AsFd;
use std::sync::mpsc::{Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags};
use tartan_bgp::PeerConfig;
use tartan_bgp::bfd::{Failure, Monitor, MonitorOutput, State, Watch};
use tartan_threads::inbox::{Commands, Inbox};
use tracing::{debug, warn};

use crate::bfd::{BfdSocket, PORT};
use crate::listener::connect;

/// Monitors peers on its own thread, so that BFD packets are sent on time even when the speaker is busy. When dropped, it
/// notifies the peers that their BFD sessions end.
#[derive(Debug)]
pub(crate) struct PeerMonitor {
    commands: Commands<Command>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
enum Command {
    Watch { peers: BTreeMap<IpAddr, Option<Watch>>, signed: BTreeMap<IpAddr, PeerConfig> },
    Report(Sender<BTreeMap<IpAddr, State>>),
    Stop,
}

struct Worker<F> {
    monitor: Monitor,
    /// The monitored peers that have a TCP MD5 password.
    signed: BTreeMap<IpAddr, PeerConfig>,
    /// The local addresses by which peers know this node.
    addresses: Vec<IpAddr>,
    /// The BFD sockets. Empty while no peer is monitored, or if another program uses the port.
    sockets: Vec<BfdSocket>,
    /// The pending TCP probes, each with its peer.
    questions: Vec<(IpAddr, TcpStream)>,
    /// The last logged error from opening the sockets, kept so that it is not logged again.
    failure: Option<String>,
    begin: Instant,
    inbox: Inbox<Command>,
    report: F,
}

impl PeerMonitor {
    /// Starts the monitor without peers. `report` is called with `None` when BFD comes up with a peer, and with the cause when
    /// a peer fails.
    ///
    /// # Errors
    /// Fails if the thread or its file descriptor cannot be created.
    pub(crate) fn start(
        addresses: Vec<IpAddr>,
        random: u64,
        report: impl Fn(IpAddr, Option<Failure>) + Send + 'static,
    ) -> io::Result<PeerMonitor> {
        let (commands, inbox) = tartan_threads::inbox::open()?;
        let worker = Worker {
            monitor: Monitor::new(random),
            signed: BTreeMap::new(),
            addresses,
            sockets: Vec::new(),
            questions: Vec::new(),
            failure: None,
            begin: Instant::now(),
            inbox,
            report,
        };
        let thread = thread::Builder::new().name("bfd".into()).spawn(move || worker.run())?;
        Ok(PeerMonitor { commands, thread: Some(thread) })
    }

    /// Replaces the peers. `configs` has the BGP settings of all peers, and `watched` has the peers to monitor with BFD.
    pub(crate) fn watch(&self, watched: &BTreeMap<IpAddr, Watch>, configs: &BTreeMap<IpAddr, PeerConfig>) {
        let signed = configs.iter().filter(|(_, config)| config.password.is_some());
        let signed = signed.filter(|(address, _)| watched.contains_key(*address));
        let signed = signed.map(|(address, config)| (*address, config.clone())).collect();
        let peers = configs.keys().map(|address| (*address, watched.get(address).copied())).collect();
        self.commands.send(Command::Watch { peers, signed });
    }

    /// Returns the state of each peer's BFD session, or `None` if the thread has ended.
    pub(crate) fn states(&self) -> Option<BTreeMap<IpAddr, State>> {
        let (sender, answer) = channel();
        self.commands.send(Command::Report(sender));
        answer.recv().ok()
    }
}

impl Drop for PeerMonitor {
    fn drop(&mut self) {
        self.commands.send(Command::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl<F: Fn(IpAddr, Option<Failure>)> Worker<F> {
    fn run(mut self) {
        loop {
            if let Err(error) = self.sleep() {
                warn!("BFD stopped: cannot poll for packets: {error}");
                return;
            }
            let now = self.begin.elapsed();
            while let Some(command) = self.inbox.take() {
                match command {
                    Command::Watch { peers, signed } => self.set_peers(&peers, signed, now),
                    Command::Report(answer) => drop(answer.send(self.monitor.states().collect())),
                    Command::Stop => return self.stop(),
                }
            }
            self.exchange(now);
        }
    }

    /// Blocks until a socket is ready, a command arrives, or a timer is due.
    fn sleep(&self) -> io::Result<()> {
        let sockets = self.sockets.iter().map(|socket| PollFd::new(socket.fd(), PollFlags::POLLIN));
        let questions = self.questions.iter();
        let questions = questions.map(|(_, stream)| PollFd::new(stream.as_fd(), PollFlags::POLLOUT));
        let mut fds: Vec<PollFd<'_>> = sockets.chain(questions).collect();
        let deadline = self.monitor.deadline();
        self.inbox.wait(&mut fds, deadline.map(|at| at.saturating_sub(self.begin.elapsed())))
    }

    fn set_peers(
        &mut self,
        peers: &BTreeMap<IpAddr, Option<Watch>>,
        signed: BTreeMap<IpAddr, PeerConfig>,
        now: Duration,
    ) {
        if self.sockets.is_empty() && peers.values().any(Option::is_some) {
            self.open_sockets();
        }
        // Without sockets, configure no peers: their sessions could not come up, and each would wake the thread every second.
        let none = BTreeMap::new();
        self.monitor.set_peers(if self.sockets.is_empty() { &none } else { peers }, now);
        self.signed = signed;
    }

    /// Notifies all peers that their BFD sessions end.
    fn stop(&mut self) {
        self.monitor.stop();
        for output in self.monitor.take_outputs() {
            if let MonitorOutput::Send(peer, datagram) = output {
                self.send(peer, &datagram);
            }
        }
    }

    /// Processes received packets and probe results, sends the packets that are due, and reports peers that came up or failed.
    fn exchange(&mut self, now: Duration) {
        let Worker { monitor, sockets, questions, .. } = self;
        // Receive before checking timers, so that packets that arrived while the thread waited for a CPU do not count as lost.
        for (from, datagram) in sockets.iter().flat_map(BfdSocket::receive) {
            monitor.receive(from, &datagram, now);
        }
        questions.retain(|(peer, stream)| {
            let answer = probe_outcome(stream);
            if matches!(answer, ProbeOutcome::Accepted | ProbeOutcome::Refused) {
                monitor.kernel_answered(*peer, answer == ProbeOutcome::Accepted, now);
            }
            answer == ProbeOutcome::Pending
        });
        monitor.tick(now);
        for output in monitor.take_outputs() {
            match output {
                MonitorOutput::Send(peer, datagram) => self.send(peer, &datagram),
                MonitorOutput::ProbeKernel(peer) => self.ask(peer),
                MonitorOutput::Up(peer) => {
                    debug!("BFD is up with {peer}");
                    self.cancel_probes(peer);
                    (self.report)(peer, None);
                }
                MonitorOutput::Failed(peer, failure) => {
                    // The speaker logs the end of the session.
                    debug!("BGP peer {peer} no longer responds");
                    self.cancel_probes(peer);
                    (self.report)(peer, Some(failure));
                }
            }
        }
        if self.monitor.deadline().is_none() {
            // No peer is monitored any more, so free the port for other programs.
            self.sockets.clear();
        }
    }

    fn open_sockets(&mut self) {
        let sockets: io::Result<Vec<_>> =
            self.addresses.iter().map(|address| BfdSocket::open(*address)).collect();
        let failure = match sockets {
            Ok(sockets) => {
                self.sockets = sockets;
                None
            }
            Err(error) => Some(error.to_string()),
        };
        if failure != self.failure
            && let Some(error) = &failure
        {
            warn!(
                "cannot listen on UDP port {PORT} for BFD: {error}; another BFD daemon may be running, such as FRR's \
                 bfdd. Routes from failed peers remain until the BGP hold time expires"
            );
        }
        self.failure = failure;
    }

    fn socket_for(&self, peer: IpAddr) -> Option<&BfdSocket> {
        self.sockets.iter().find(|socket| socket.address().is_ipv4() == peer.is_ipv4())
    }

    fn send(&self, peer: IpAddr, datagram: &[u8]) {
        if let Some(socket) = self.socket_for(peer) {
            socket.send(peer, datagram);
        }
    }

    /// Sends a new TCP probe to a peer's kernel, and abandons the previous one.
    fn ask(&mut self, peer: IpAddr) {
        self.cancel_probes(peer);
        let from = self.socket_for(peer).map(BfdSocket::address);
        // If the peer has a password, send both a signed and an unsigned probe. Its kernel answers only the signed one if a
        // process listens, and only the unsigned one otherwise (tcp_v4_send_reset in net/ipv4/tcp_ipv4.c).
        for config in [None].into_iter().chain(self.signed.get(&peer).map(Some)) {
            match connect(peer, from, config) {
                Ok(stream) => self.questions.push((peer, stream)),
                Err(error) => debug!("cannot send a TCP probe to {peer}: {error}"),
            }
        }
    }

    fn cancel_probes(&mut self, peer: IpAddr) {
        self.questions.retain(|(other, _)| *other != peer);
    }
}

/// The outcome of a TCP probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeOutcome {
    /// The probe has not been answered yet.
    Pending,
    /// The connection was accepted, so a process listens.
    Accepted,
    /// The connection was refused: the kernel is running, but no process listens.
    Refused,
    /// The connection failed with another error, such as an unreachable host.
    Failed,
}

fn probe_outcome(question: &TcpStream) -> ProbeOutcome {
    match question.take_error() {
        Ok(None) if question.peer_addr().is_ok() => ProbeOutcome::Accepted,
        Ok(None) => ProbeOutcome::Pending,
        Ok(Some(error)) if error.kind() == ErrorKind::ConnectionRefused => ProbeOutcome::Refused,
        _ => ProbeOutcome::Failed,
    }
}
