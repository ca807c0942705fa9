//! Who reaches whom: many questions at once, each by a socket of its own.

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

/// How long is waited for what must not come.
const SHORT: Duration = Duration::from_millis(300);
/// How long what must come may take when it is asked for again: its packets may have been lost in the crowd.
const PATIENCE: Duration = Duration::from_secs(5);
/// How many sockets are told of at once.
const EVENTS: usize = 256;
/// What questions of protocols without sockets are told apart by, which is also the port that SCTP asks from: some of those
/// that the kernel takes for other protocols.
const IDS: std::ops::Range<u16> = 32_768..60_000;

/// Whether something is reached.
pub struct Question<'a> {
    pub from: &'a Place,
    pub to: &'a Place,
    pub family: Family,
    pub probe: Probe,
    /// What has to come of it.
    pub expected: bool,
    /// What the answer is told with.
    pub about: String,
}

/// A question, and the port that it is asked from if that matters.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    pub question: &'a Question<'a>,
    pub port: Option<u16>,
}

/// A question that is being asked.
struct Asked {
    socket: OwnedFd,
    /// What tells it from others of a protocol without connections.
    id: u16,
}

/// Asks all of them from any port, and tells which were not answered as expected. Who reaches whom when it should is asked
/// twice at most.
pub fn wrong(questions: &[Question<'_>]) -> Vec<String> {
    wrong_calls(&questions.iter().map(|question| Call { question, port: None }).collect::<Vec<_>>())
}

/// The same for questions that may be asked from certain ports.
pub fn wrong_calls(calls: &[Call<'_>]) -> Vec<String> {
    let mut open = calls.to_vec();
    let mut wrong = Vec::new();
    for patience in [SHORT, PATIENCE] {
        let answered = ask(&open, patience);
        let tell = |call: Call<'_>| format!("{call} passes and should not");
        let (heard, silent): (Vec<_>, Vec<_>) =
            open.into_iter().zip(answered).partition(|(_, answered)| *answered);
        let heard = heard.into_iter().map(|(call, _)| call);
        wrong.extend(heard.filter(|call| !call.question.expected).map(tell));
        open = silent.into_iter().map(|(call, _)| call).filter(|call| call.question.expected).collect();
    }
    wrong.extend(open.iter().map(|call| format!("{call} does not pass and should")));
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

/// Which of them are answered in time. What should not be is waited for all the while.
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
        // An interrupted wait looks once too often.
        let count = epoll.wait(&mut events, timeout).unwrap_or_default();
        for at in events[..count].iter().map(|event| event.data() as usize) {
            if asked[at].as_ref().is_some_and(|asked| calls[at].is_answered(asked)) {
                // Closing a socket takes it out of the loop as well.
                (answered[at], asked[at]) = (true, None);
            }
        }
    }
    answered
}

/// A socket for each of them, made where it is asked; none where the kernel there knows no way.
fn open(calls: &[Call<'_>]) -> Vec<Option<Asked>> {
    let mut by_place = BTreeMap::<&str, Vec<usize>>::new();
    for (at, call) in calls.iter().enumerate() {
        by_place.entry(&call.question.from.name).or_default().push(at);
    }
    let mut asked: Vec<Option<Asked>> = calls.iter().map(|_| None).collect();
    for all in by_place.values() {
        let of_place = || all.iter().map(|at| (*at, calls[*at].put())).collect::<Vec<_>>();
        let netns = calls[all[0]].question.from.netns.as_fd();
        for (at, put) in netns::run_in(netns, of_place).expect("to enter") {
            asked[at] = put;
        }
    }
    asked
}

impl Call<'_> {
    fn is_tcp(&self) -> bool {
        matches!(self.question.probe, Probe::Port(Protocol::Tcp, _))
    }

    /// Asks, in the calling thread's namespace.
    fn put(&self) -> Option<Asked> {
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
            self.call_from(&socket);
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
        Some(Asked { socket, id })
    }

    /// Takes the port that it has to be asked from, if there is one. Several may call different servers from it, and it is
    /// free again when they are done.
    fn call_from(&self, socket: &OwnedFd) {
        let Some(port) = self.port else { return };
        let at_once = libc::linger { l_onoff: 1, l_linger: 0 };
        setsockopt(socket, sockopt::Linger, &at_once).expect("to say how it closes");
        setsockopt(socket, sockopt::ReuseAddr, &true).expect("to share the port");
        let any: IpAddr = match self.question.family {
            Family::Ipv4 => [0u8; 4].into(),
            Family::Ipv6 => [0u8; 16].into(),
        };
        let bound = bind(socket.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(any, port)));
        bound.unwrap_or_else(|error| panic!("{self}: {error}"));
    }

    /// Whether what has come is the answer.
    fn is_answered(&self, asked: &Asked) -> bool {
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
