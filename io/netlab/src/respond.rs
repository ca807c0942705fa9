//! The server that runs in each lab pod. It replies on TCP and UDP ports 80 and 81 with `namespace/name CLIENT-ADDRESS`.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tartan_model::PodName;

use crate::wire::has_ipv6;
use tartan_kernel::buffers;

/// The ports that every pod answers on.
pub const PORTS: [u16; 2] = [80, 81];
/// Maximum number of request bytes that a UDP reply echoes after its text, so that clients can number their probes.
pub const ECHO: usize = 64;
/// Maximum number of open client connections. Above it, the oldest connections are closed.
const MAX_CLIENTS: usize = 512;
/// Size of each UDP socket's receive buffer in bytes, including the kernel's overhead per datagram.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// Maximum time for a client to close its connection after the reply.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of datagrams or connections that are taken from one socket before the next socket is served.
const MAX_BATCH: usize = 64;

/// A pod's server, with its sockets bound. [`Responder::serve`] runs it.
#[derive(Debug)]
pub struct Responder {
    name: PodName,
    listeners: Vec<TcpListener>,
    datagrams: Vec<UdpSocket>,
    callers: VecDeque<ClientConnection>,
}

/// A client connection that has been answered, and stays open until the client closes it. If the server closed it with unread
/// data from the client, the kernel would send a reset (RFC 1122, section 4.2.2.13).
#[derive(Debug)]
struct ClientConnection {
    stream: TcpStream,
    until: Instant,
}

impl Responder {
    /// Listens in the calling thread's network namespace.
    ///
    /// # Errors
    /// Fails if a port is in use.
    pub fn bind(name: PodName) -> Result<Responder> {
        let mut responder =
            Responder { name, listeners: Vec::new(), datagrams: Vec::new(), callers: VecDeque::new() };
        for port in PORTS {
            let address = SocketAddr::new(any_address(), port);
            let listener =
                TcpListener::bind(address).with_context(|| format!("cannot listen on {address}/tcp"))?;
            listener.set_nonblocking(true)?;
            let datagrams =
                UdpSocket::bind(address).with_context(|| format!("cannot listen on {address}/udp"))?;
            datagrams.set_nonblocking(true)?;
            // 4 MiB hold thousands of small datagrams, so none is lost if this process is not scheduled for a while.
            buffers::set_receive_buffer(&datagrams, RECEIVE_BUFFER_BYTES)?;
            responder.listeners.push(listener);
            responder.datagrams.push(datagrams);
        }
        Ok(responder)
    }

    /// Answers requests until the process exits.
    ///
    /// # Errors
    /// Fails if poll(2) fails.
    pub fn serve(mut self) -> Result<()> {
        loop {
            self.wait()?;
            for socket in &self.datagrams {
                answer_datagrams(&self.name, socket);
            }
            let called = self.listeners.iter().flat_map(|listener| answer_clients(&self.name, listener));
            self.callers.extend(called.collect::<Vec<_>>());
            self.callers.retain_mut(ClientConnection::keep_open);
            let over = self.callers.len().saturating_sub(MAX_CLIENTS);
            self.callers.drain(..over);
        }
    }

    fn wait(&self) -> Result<()> {
        let listeners = self.listeners.iter().map(AsFd::as_fd);
        let datagrams = self.datagrams.iter().map(AsFd::as_fd);
        let callers = self.callers.iter().map(|caller| caller.stream.as_fd());
        let all = listeners.chain(datagrams).chain(callers);
        let mut ready: Vec<PollFd<'_>> = all.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let timeout = match self.callers.front() {
            Some(oldest) => PollTimeout::try_from(oldest.until.saturating_duration_since(Instant::now()))
                .unwrap_or(PollTimeout::MAX),
            None => PollTimeout::NONE,
        };
        match poll(&mut ready, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => Ok(()),
            Err(errno) => Err(errno).context("cannot poll for client connections"),
        }
    }
}

impl ClientConnection {
    /// Discards data from the client. Returns false if the client has closed the connection or timed out.
    fn keep_open(&mut self) -> bool {
        let mut buffer = [0; 4096];
        match self.stream.read(&mut buffer) {
            Ok(0) => false,
            Ok(_) => Instant::now() < self.until,
            Err(error) => error.kind() == ErrorKind::WouldBlock && Instant::now() < self.until,
        }
    }
}

/// Runs a pod's responder. Prints `ready` or the startup error on standard output, then detaches and serves.
///
/// # Errors
/// Fails if a port is in use or the process cannot detach from its terminal.
pub fn run(name: PodName) -> Result<()> {
    detach(Responder::bind(name))?.serve()
}

/// Returns the wildcard address to listen on. The IPv6 wildcard also accepts IPv4 clients, as mapped addresses (ipv6(7)).
pub(crate) fn any_address() -> IpAddr {
    if has_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

/// Reports to the parent process whether a server has started, and detaches from it.
pub(crate) fn detach<T>(started: Result<T>) -> Result<T> {
    // Fails only for the leader of a process group, which is detached already.
    nix::unistd::setsid().ok();
    let server = started.inspect_err(|error| println!("{error:#}"))?;
    println!("ready");
    let null = std::fs::OpenOptions::new().read(true).write(true).open("/dev/null")?;
    nix::unistd::dup2_stdin(&null)?;
    nix::unistd::dup2_stdout(&null)?;
    nix::unistd::dup2_stderr(&null)?;
    Ok(server)
}

fn answer(name: &PodName, caller: SocketAddr) -> String {
    format!("{name} {}\n", caller.ip().to_canonical())
}

fn answer_datagrams(name: &PodName, socket: &UdpSocket) {
    let mut payload = [0; ECHO];
    for _ in 0..MAX_BATCH {
        let Ok((length, caller)) = socket.recv_from(&mut payload) else { return };
        let mut reply = answer(name, caller).into_bytes();
        reply.extend_from_slice(payload.get(..length).unwrap_or_default());
        // Ignore send errors: the client may be gone.
        socket.send_to(&reply, caller).ok();
    }
}

fn answer_clients(name: &PodName, listener: &TcpListener) -> Vec<ClientConnection> {
    let mut callers = Vec::new();
    for _ in 0..MAX_BATCH {
        let Ok((mut stream, caller)) = listener.accept() else { break };
        let told = stream
            .set_nonblocking(true)
            .and_then(|()| stream.write_all(answer(name, caller).as_bytes()))
            .and_then(|()| stream.shutdown(Shutdown::Write));
        if told.is_ok() {
            callers.push(ClientConnection { stream, until: Instant::now() + CLOSE_TIMEOUT });
        }
    }
    callers
}
