//! Listeners on every port that a policy scenario may probe, in addition to the responders in the lab's pods.

use std::collections::HashMap;
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrLike, SockaddrStorage, bind, recvfrom,
    sendto, socket,
};
use tartan_kernel::netns;
use tartan_oracle::cases::world::SERVED_PORTS;

use super::Place;
use super::messages::{init_ack, payload};

/// The TCP and UDP ports to listen on. SCTP is answered on all ports.
pub(super) const PORTS: [u16; 9] = [1, 53, 79, 80, 81, 82, 90, 91, 65_535];
/// Maximum number of events returned by one `epoll_wait`.
const EVENTS: usize = 64;
/// Interval at which the thread checks whether it must stop, in milliseconds.
const POLL_INTERVAL_MS: u8 = 50;

/// A background thread that answers on all test ports. It stops on drop.
pub struct Listeners {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

enum ListenSocket {
    Tcp(TcpListener),
    Udp(UdpSocket),
    Sctp(OwnedFd),
}

impl Listeners {
    pub fn at(places: &[Place]) -> Listeners {
        let listen_sockets: Vec<ListenSocket> = places.iter().flat_map(listen_sockets).collect();
        let stop = Arc::<AtomicBool>::default();
        let flag = stop.clone();
        let thread = thread::spawn(move || listen(&listen_sockets, &flag));
        Listeners { stop, thread: Some(thread) }
    }
}

impl Drop for Listeners {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // Ignore a panic in the thread: its message has already been printed.
            let _ = thread.join();
        }
    }
}

/// Opens the listening sockets of a place. Each is bound to a single address, so that replies come from the address that was
/// probed.
fn listen_sockets(place: &Place) -> Vec<ListenSocket> {
    let open = || -> Vec<ListenSocket> {
        let ports = PORTS.iter().filter(|port| !(place.is_pod() && SERVED_PORTS.contains(*port)));
        let on = |port: &u16| {
            let port = *port;
            place.addresses.iter().flat_map(move |at| [tcp(*at, port), udp(*at, port)])
        };
        ports.flat_map(on).chain(place.addresses.iter().copied().map(sctp)).collect()
    };
    netns::run_in(place.netns.as_fd(), open).expect("to enter the namespace")
}

fn tcp(at: IpAddr, port: u16) -> ListenSocket {
    let listener = TcpListener::bind((at, port)).unwrap_or_else(|error| panic!("{at} {port}: {error}"));
    listener.set_nonblocking(true).expect("a nonblocking socket");
    ListenSocket::Tcp(listener)
}

fn udp(at: IpAddr, port: u16) -> ListenSocket {
    let socket = UdpSocket::bind((at, port)).unwrap_or_else(|error| panic!("{at} {port}: {error}"));
    socket.set_nonblocking(true).expect("a nonblocking socket");
    ListenSocket::Udp(socket)
}

fn sctp(at: IpAddr) -> ListenSocket {
    let family = if at.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let made = socket(family, SockType::Raw, flags, SockProtocol::Sctp).expect("a raw socket");
    bind(made.as_raw_fd(), &SockaddrStorage::from(std::net::SocketAddr::new(at, 0))).expect("its address");
    ListenSocket::Sctp(made)
}

fn listen(listen_sockets: &[ListenSocket], stop: &AtomicBool) {
    let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).expect("an epoll");
    let mut by_key = HashMap::new();
    for (key, ear) in (0..).zip(listen_sockets) {
        let fd = match ear {
            ListenSocket::Tcp(listener) => listener.as_fd(),
            ListenSocket::Udp(socket) => socket.as_fd(),
            ListenSocket::Sctp(socket) => socket.as_fd(),
        };
        epoll.add(fd, EpollEvent::new(EpollFlags::EPOLLIN, key)).expect("to listen");
        by_key.insert(key, ear);
    }
    let mut events = [EpollEvent::empty(); EVENTS];
    while !stop.load(Ordering::Relaxed) {
        // Treat an interrupted wait as zero events, and wait again.
        let count = epoll.wait(&mut events, EpollTimeout::from(POLL_INTERVAL_MS)).unwrap_or_default();
        events[..count].iter().for_each(|event| answer(by_key[&event.data()]));
    }
}

/// Answers everything that is pending on a socket. Send errors are ignored, because the client detects a missing reply.
fn answer(ear: &ListenSocket) {
    let mut buffer = [0; 2048];
    match ear {
        ListenSocket::Tcp(listener) => while listener.accept().is_ok() {},
        ListenSocket::Udp(socket) => {
            while let Ok((length, caller)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(&buffer[..length], caller);
            }
        }
        ListenSocket::Sctp(socket) => {
            while let Ok((length, Some(caller))) =
                recvfrom::<SockaddrStorage>(socket.as_raw_fd(), &mut buffer)
            {
                let from_ipv4 = caller.family() == Some(AddressFamily::Inet);
                if let Some(answer) = init_ack(payload(from_ipv4, &buffer[..length])) {
                    let _ = sendto(socket.as_raw_fd(), &answer, &caller, MsgFlags::empty());
                }
            }
        }
    }
}
