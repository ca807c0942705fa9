//! Clients for the responders in lab pods. A reply shows which pod a connection reached, and which source address that pod saw.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::libc::linger;
use nix::sys::socket::{setsockopt, sockopt};
use tartan_model::Protocol;

use crate::inside;

/// The connection timeout. It is longer than the first SYN retransmission timeout, so that a busy machine does not cause
/// failures.
pub const TIMEOUT: Duration = Duration::from_secs(3);

/// The result of one connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Answer {
    /// A pod answered. `client` is the source address that it saw.
    From {
        pod: String,
        client: IpAddr,
    },
    Refused,
    /// The connection timed out, or failed with an error other than a refusal.
    Silent,
}

impl Answer {
    /// Returns the name of the pod that answered, without its namespace.
    pub fn pod(&self) -> Option<&str> {
        if let Answer::From { pod, .. } = self { Some(pod) } else { None }
    }

    /// Returns the source address that the pod saw.
    pub fn client(&self) -> Option<IpAddr> {
        if let Answer::From { client, .. } = self { Some(*client) } else { None }
    }

    fn parse(result: io::Result<Vec<u8>>) -> Answer {
        let parse = |bytes: &[u8]| {
            let mut words = str::from_utf8(bytes).ok()?.split_whitespace();
            let (pod, client) = (words.next()?.rsplit('/').next()?.into(), words.next()?.parse().ok()?);
            Some(Answer::From { pod, client })
        };
        match result {
            Ok(bytes) => parse(&bytes).unwrap_or(Answer::Silent),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Answer::Refused,
            Err(_) => Answer::Silent,
        }
    }
}

/// Makes one connection from the calling thread's network namespace.
pub fn call(protocol: Protocol, target: SocketAddr, timeout: Duration) -> Answer {
    if protocol == Protocol::Udp {
        return datagram_socket(target).map_or(Answer::Silent, |socket| call_on(&socket, timeout));
    }
    Answer::parse(TcpStream::connect_timeout(&target, timeout).and_then(|mut stream| {
        // Close with a reset, to keep the conntrack table small.
        setsockopt(&stream, sockopt::Linger, &linger { l_onoff: 1, l_linger: 0 })?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).map(|_| bytes)
    }))
}

/// Returns a UDP socket in the calling thread's network namespace that is connected to a target.
///
/// # Errors
/// Fails if there is no route to the target.
pub fn datagram_socket(target: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr =
        if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(target).map(|()| socket)
}

/// Sends one datagram on a connected socket, and waits for the answer.
pub fn call_on(socket: &UdpSocket, timeout: Duration) -> Answer {
    let mut bytes = vec![0; 256];
    let received = socket
        .set_read_timeout(Some(timeout))
        .and_then(|()| socket.send(b"\n"))
        // If a local rule drops or rejects the datagram, `send` fails with EPERM. Ignore that, so that `recv` shows which of
        // the two happened.
        .or_else(|error| if error.kind() == ErrorKind::PermissionDenied { Ok(0) } else { Err(error) })
        .and_then(|_| socket.recv(&mut bytes));
    Answer::parse(received.map(|length| bytes[..length].to_vec()))
}

/// Sends one datagram from a new socket in the calling thread's network namespace, and returns true if any reply arrives.
pub fn is_echoed(target: SocketAddr, timeout: Duration) -> bool {
    let exchange = || {
        let socket = datagram_socket(target)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.send(b"\n")?;
        socket.recv(&mut [0; 256])
    };
    exchange().is_ok()
}

/// Makes `count` connections from a network namespace, and returns the distinct answers. Stops at the first [`Answer::Silent`].
pub fn answers(from: &Path, protocol: Protocol, target: SocketAddr, count: usize) -> BTreeSet<Answer> {
    inside(from, || {
        let mut all = BTreeSet::new();
        for _ in 0..count {
            all.insert(call(protocol, target, TIMEOUT));
            if all.contains(&Answer::Silent) {
                break;
            }
        }
        all
    })
}

/// Returns the pods that answer TCP connections. A failed connection is listed as `refused` or `silent`.
pub fn pods_at(from: &Path, target: SocketAddr) -> BTreeSet<String> {
    let name = |answer: Answer| answer.pod().map_or_else(|| format!("{answer:?}").to_lowercase(), Into::into);
    answers(from, Protocol::Tcp, target, 64).into_iter().map(name).collect()
}

/// A background thread that repeats a request until it is stopped or dropped.
pub struct Load {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<(u64, Vec<String>)>>,
}

impl Load {
    /// Starts making TCP connections from the network namespace `from` to a pod's responder.
    pub fn start(from: &Path, target: SocketAddr) -> Load {
        Load::of(from, move || match call(Protocol::Tcp, target, TIMEOUT) {
            Answer::From { .. } => Ok(()),
            other => Err(format!("{target}: {other:?}")),
        })
    }

    /// Starts opening UDP flows of one datagram each. Nothing is sent again, so every lost packet is a failure.
    pub fn udp(from: &Path, target: SocketAddr) -> Load {
        Load::of(
            from,
            move || if is_echoed(target, TIMEOUT) { Ok(()) } else { Err(format!("{target}: no reply")) },
        )
    }

    /// Starts making HTTP requests from the network namespace `from`.
    pub fn http(from: &Path, target: SocketAddr) -> Load {
        Load::of(from, move || match get(target, "/") {
            Ok((200, _)) => Ok(()),
            other => Err(format!("{target}: {other:?}")),
        })
    }

    fn of(from: &Path, request: impl Fn() -> Result<(), String> + Sync + Send + 'static) -> Load {
        let (stop, from, start) = (Arc::new(AtomicBool::new(false)), from.to_owned(), Instant::now());
        let (is_stopped, netns) = (stop.clone(), from.clone());
        let run = move || {
            let (mut count, mut failures) = (0, Vec::new());
            while count == 0 || !is_stopped.load(Ordering::Relaxed) {
                let failed = request().err();
                failures.extend(
                    failed.map(|error| format!("{} after {:?}: {error}", from.display(), start.elapsed())),
                );
                count += 1;
                thread::sleep(Duration::from_millis(10));
            }
            (count, failures)
        };
        Load { stop, thread: Some(thread::spawn(move || inside(&netns, run))) }
    }

    /// Stops all loads, asserts that no request has failed, and returns the number of requests.
    #[track_caller]
    pub fn assert_none_failed(loads: impl IntoIterator<Item = Load>) -> u64 {
        let (counts, failures): (Vec<u64>, Vec<Vec<String>>) =
            loads.into_iter().filter_map(|mut load| load.end()).map(|it| it.expect("no panic")).unzip();
        assert!(failures.iter().all(Vec::is_empty), "of {counts:?} requests, these failed: {failures:#?}");
        counts.iter().sum()
    }

    fn end(&mut self) -> Option<thread::Result<(u64, Vec<String>)>> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        drop(self.end());
    }
}

/// Makes an HTTP request from the calling thread's network namespace, and returns the status and the body.
///
/// # Errors
/// Fails if the connection fails, or the response has no status.
pub fn get(target: SocketAddr, path: &str) -> io::Result<(u16, String)> {
    request("GET", target, path)
}

/// Makes an HTTP request with any method, and returns the status and the body.
///
/// # Errors
/// See [`get`].
pub fn request(method: &str, target: SocketAddr, path: &str) -> io::Result<(u16, String)> {
    let (mut stream, mut response) = (TcpStream::connect_timeout(&target, TIMEOUT)?, String::new());
    stream.set_read_timeout(Some(TIMEOUT))?;
    io::Write::write_all(&mut stream, format!("{method} {path} HTTP/1.0\r\nHost: lab\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut response)?;
    let status = response.split(' ').nth(1).and_then(|it| it.parse().ok()).ok_or(ErrorKind::InvalidData)?;
    Ok((status, response.split_once("\r\n\r\n").unwrap_or_default().1.into()))
}
