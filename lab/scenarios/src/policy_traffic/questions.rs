//! Runs many reachability checks concurrently, each with its own socket.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::libc;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, bind, connect, getsockopt,
    recv, send, setsockopt, socket, sockopt,
};
use tartan_kernel::netns;
use tartan_model::Family;
use tartan_objects::policy::Protocol;
use tartan_oracle::cases::Probe;

use super::Place;
use super::messages::{echo_request, icmp_request, init, is_echo_reply, is_icmp_reply, is_init_ack, payload};

/// The timeout of the first round. A probe that is expected to be denied passes if it gets no reply within this time.
const FIRST_ROUND_TIMEOUT: Duration = Duration::from_millis(300);
/// The timeout when retrying probes that are expected to succeed. Their packets may have been lost in the first round's burst.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of events returned by one `epoll_wait`.
const EVENTS: usize = 256;
/// The identifiers that distinguish probes on raw sockets. SCTP probes also use the identifier as their source port, so the
/// range lies within the kernel's ephemeral ports.
const IDS: std::ops::Range<u16> = 32_768..60_000;

/// A reachability check from one place to another, with its expected result.
pub struct Question<'a> {
    pub from: &'a Place,
    pub to: &'a Place,
    pub family: Family,
    pub probe: Probe,
    /// True if the probe is expected to get a reply.
    pub expected: bool,
    /// The context for failure messages, such as the scenario's name and line.
    pub about: String,
}

/// A reachability check with an optional fixed source port.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    pub question: &'a Question<'a>,
    pub port: Option<u16>,
}

/// A probe that has been sent and is waiting for a reply.
struct PendingProbe {
    socket: OwnedFd,
    /// The ICMP identifier or SCTP source port that distinguishes this probe's reply on a raw socket.
    id: u16,
}

/// Runs all checks from arbitrary source ports, and returns a message for each unexpected result. A probe that should succeed
/// is retried once.
pub fn wrong(questions: &[Question<'_>]) -> Vec<String> {
    wrong_calls(&questions.iter().map(|question| Call { question, port: None }).collect::<Vec<_>>())
}

/// Runs checks like [`wrong`], but each may have a fixed source port.
pub fn wrong_calls(calls: &[Call<'_>]) -> Vec<String> {
    let mut open = calls.to_vec();
    let mut wrong = Vec::new();
    for patience in [FIRST_ROUND_TIMEOUT, RETRY_TIMEOUT] {
        let answered = ask(&open, patience);
        let tell = |call: Call<'_>| format!("{call} is allowed but should be denied");
        let (heard, silent): (Vec<_>, Vec<_>) =
            open.into_iter().zip(answered).partition(|(_, answered)| *answered);
        let heard = heard.into_iter().map(|(call, _)| call);
        wrong.extend(heard.filter(|call| !call.question.expected).map(tell));
        open = silent.into_iter().map(|(call, _)| call).filter(|call| call.question.expected).collect();
    }
    wrong.extend(open.iter().map(|call| format!("{call} is denied but should be allowed")));
    wrong
}

impl std::fmt::Display for Question<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Question { from, to, family, probe, about, .. } = self;
        write!(f, "{about}: {} -> {} ({}) by {family}, ", from.name, to.name, to.address(*family))?;
        match probe {
            Probe::Port(protocol, port) => write!(f, "{protocol:?} {port}"),
            Probe::Icmp => write!(f, "ICMP"),
            Probe::Message(kind, code) => write!(f, "ICMP {kind}/{code}"),
        }
    }
}

impl std::fmt::Display for Call<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.question)?;
        self.port.map_or(Ok(()), |port| write!(f, " from {port}"))
    }
}

/// Sends all probes, and returns for each whether it got a reply in time. If any is denied, this takes the whole timeout.
fn ask(calls: &[Call<'_>], patience: Duration) -> Vec<bool> {
    let mut asked = open(calls);
    let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).expect("an epoll");
    for (at, asked) in asked.iter().enumerate() {
        if let Some(asked) = asked {
            let ready = if calls[at].is_tcp() { EpollFlags::EPOLLOUT } else { EpollFlags::EPOLLIN };
            epoll.add(&asked.socket, EpollEvent::new(ready, at as u64)).expect("to listen");
        }
    }
    let mut answered = vec![false; calls.len()];
    let deadline = Instant::now() + patience;
    let mut events = [EpollEvent::empty(); EVENTS];
    while answered.contains(&false) {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            break;
        }
        let timeout = EpollTimeout::try_from(left).expect("a short time");
        // Treat an interrupted wait as zero events, and wait again.
        let count = epoll.wait(&mut events, timeout).unwrap_or_default();
        for at in events[..count].iter().map(|event| event.data() as usize) {
            if asked[at].as_ref().is_some_and(|asked| calls[at].is_answered(asked)) {
                // Closing the socket also removes it from the epoll set.
                (answered[at], asked[at]) = (true, None);
            }
        }
    }
    answered
}

/// Opens a socket and sends the probe for each call, in its source's network namespace. An entry is `None` if the kernel
/// refused to send.
fn open(calls: &[Call<'_>]) -> Vec<Option<PendingProbe>> {
    let mut by_place = BTreeMap::<&str, Vec<usize>>::new();
    for (at, call) in calls.iter().enumerate() {
        by_place.entry(&call.question.from.name).or_default().push(at);
    }
    let mut asked: Vec<Option<PendingProbe>> = calls.iter().map(|_| None).collect();
    for all in by_place.values() {
        let of_place = || all.iter().map(|at| (*at, calls[*at].put())).collect::<Vec<_>>();
        let netns = calls[all[0]].question.from.netns.as_fd();
        for (at, put) in netns::run_in(netns, of_place).expect("to enter the namespace") {
            asked[at] = put;
        }
    }
    asked
}

impl Call<'_> {
    fn is_tcp(&self) -> bool {
        matches!(self.question.probe, Probe::Port(Protocol::Tcp, _))
    }

    /// Opens a socket in the calling thread's network namespace, and sends the probe. Returns `None` if sending fails.
    fn put(&self) -> Option<PendingProbe> {
        static NEXT: AtomicU16 = AtomicU16::new(0);
        let Question { to, family, probe, .. } = *self.question;
        let (kind, protocol, port) = match (probe, family) {
            (Probe::Port(Protocol::Tcp, port), _) => (SockType::Stream, SockProtocol::Tcp, port),
            (Probe::Port(Protocol::Udp, port), _) => (SockType::Datagram, SockProtocol::Udp, port),
            (Probe::Port(Protocol::Sctp, _), _) => (SockType::Raw, SockProtocol::Sctp, 0),
            (Probe::Icmp | Probe::Message(..), Family::Ipv4) => (SockType::Raw, SockProtocol::Icmp, 0),
            (Probe::Icmp | Probe::Message(..), Family::Ipv6) => (SockType::Raw, SockProtocol::IcmpV6, 0),
        };
        let of_family = if family == Family::Ipv4 { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(of_family, kind, flags, protocol).expect("a socket");
        if matches!(probe, Probe::Port(Protocol::Tcp | Protocol::Udp, _)) {
            self.bind_source_port(&socket);
        }
        match connect(socket.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(to.address(family), port))) {
            Ok(()) | Err(Errno::EINPROGRESS) => {}
            Err(error) => panic!("{self}: {error}"),
        }
        let id = IDS.start + NEXT.fetch_add(1, Ordering::Relaxed) % (IDS.end - IDS.start);
        let id = self.port.unwrap_or(id);
        let words = match probe {
            Probe::Port(Protocol::Tcp, _) => Vec::new(),
            Probe::Port(Protocol::Udp, _) => b"?".to_vec(),
            Probe::Port(Protocol::Sctp, port) => init(id, port),
            Probe::Icmp => echo_request(family, id),
            Probe::Message(kind, code) => icmp_request(kind, code, id),
        };
        if !words.is_empty() {
            send(socket.as_raw_fd(), &words, MsgFlags::empty()).ok()?;
        }
        Some(PendingProbe { socket, id })
    }

    /// Binds the socket to the fixed source port, if there is one. The socket options let probes to different servers share the
    /// port, and free it as soon as they close.
    fn bind_source_port(&self, socket: &OwnedFd) {
        let Some(port) = self.port else { return };
        let at_once = libc::linger { l_onoff: 1, l_linger: 0 };
        setsockopt(socket, sockopt::Linger, &at_once).expect("to set SO_LINGER");
        setsockopt(socket, sockopt::ReuseAddr, &true).expect("to share the port");
        let any: IpAddr = match self.question.family {
            Family::Ipv4 => [0u8; 4].into(),
            Family::Ipv6 => [0u8; 16].into(),
        };
        let bound = bind(socket.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(any, port)));
        bound.unwrap_or_else(|error| panic!("{self}: {error}"));
    }

    /// Returns true if the TCP connection is established, or the received packet is the reply to this probe.
    fn is_answered(&self, asked: &PendingProbe) -> bool {
        if self.is_tcp() {
            return match getsockopt(&asked.socket, sockopt::SocketError).expect("a socket") {
                0 => true,
                error => panic!("{self}: {}", Errno::from_raw(error)),
            };
        }
        let mut buffer = [0; 2048];
        let packet = match recv(asked.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            Ok(length) => &buffer[..length],
            Err(Errno::EAGAIN | Errno::EINTR) => return false,
            Err(error) => panic!("{self}: {error}"),
        };
        let family = self.question.family;
        let message = payload(family == Family::Ipv4, packet);
        match self.question.probe {
            Probe::Port(Protocol::Sctp, port) => is_init_ack(message, asked.id, port),
            Probe::Port(..) => true,
            Probe::Icmp => is_echo_reply(family, message, asked.id),
            Probe::Message(kind, _) => is_icmp_reply(kind, message, asked.id),
        }
    }
}
