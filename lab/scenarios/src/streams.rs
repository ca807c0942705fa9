//! Continuous test traffic that records when data last arrived.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::inside;

/// Interval between sends.
const SEND_INTERVAL: Duration = Duration::from_millis(1);

/// The traffic pattern of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A TCP connection on which the server sends, and the client only listens.
    Push,
    /// A TCP connection on which the client sends requests and the server responds.
    Ask,
    /// UDP datagrams from the client to the server, without replies.
    OneWay,
}

impl Kind {
    pub const ALL: [Kind; 3] = [Kind::Push, Kind::Ask, Kind::OneWay];
}

/// A running stream of test traffic. Dropping it stops the traffic.
pub struct Stream {
    kind: Kind,
    stop: Arc<AtomicBool>,
    last: Arc<Mutex<Option<Instant>>>,
    threads: Vec<JoinHandle<()>>,
}

impl Stream {
    /// Starts a stream from the namespace `from` to `address` in the namespace `to`. Each stream needs its own `port`.
    #[track_caller]
    pub fn start(kind: Kind, from: &Path, to: &Path, address: IpAddr, port: u16) -> Stream {
        let at = SocketAddr::new(address, port);
        Stream::through(kind, from, at, to, at)
    }

    /// Opens a stream to `target`, which NAT translates to the address `at` in the server's namespace.
    #[track_caller]
    pub fn through(kind: Kind, from: &Path, target: SocketAddr, to: &Path, at: SocketAddr) -> Stream {
        let (stop, last) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(None)));
        let (ends, heard) = (stop.clone(), last.clone());
        let threads = match kind {
            Kind::OneWay => {
                let server = inside(to, || UdpSocket::bind(at)).expect("a socket");
                server.set_read_timeout(Some(SEND_INTERVAL)).expect("to set the timeout");
                let any: IpAddr = if target.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() };
                let client = inside(from, || UdpSocket::bind((any, 0))).expect("a socket");
                let (sends, receives) = (ends.clone(), ends);
                vec![
                    thread::spawn(move || {
                        while !sends.load(Ordering::Relaxed) {
                            // Ignore send errors: a rejected datagram simply does not arrive.
                            let _ = client.send_to(b"x", target);
                            thread::sleep(SEND_INTERVAL);
                        }
                    }),
                    thread::spawn(move || {
                        while !receives.load(Ordering::Relaxed) {
                            if server.recv(&mut [0; 8]).is_ok() {
                                *heard.lock().expect("the lock") = Some(Instant::now());
                            }
                        }
                    }),
                ]
            }
            Kind::Push | Kind::Ask => {
                let listener = inside(to, || TcpListener::bind(at)).expect("a socket");
                let client = inside(from, || TcpStream::connect_timeout(&target, Duration::from_secs(5)));
                let client = client.expect("a connection");
                let (server, _) = listener.accept().expect("a connection");
                for end in [&client, &server] {
                    end.set_nodelay(true).expect("to set the option");
                    end.set_read_timeout(Some(SEND_INTERVAL)).expect("to set the timeout");
                    end.set_nonblocking(true).expect("to set the option");
                }
                let (writer, reader) = if kind == Kind::Push { (server, client) } else { (client, server) };
                let answers = kind == Kind::Ask;
                vec![thread::spawn(move || relay(writer, reader, answers, &ends, &heard))]
            }
        };
        Stream { kind, stop, last, threads }
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the time at which data last arrived.
    pub fn last(&self) -> Option<Instant> {
        *self.last.lock().expect("the lock")
    }

    /// Returns true if new data arrives within the next two seconds.
    pub fn lives(&self) -> bool {
        let now = Instant::now();
        crate::holds_within(Duration::from_secs(2), || self.last().is_some_and(|last| last > now))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Writes to `writer` and reads from `reader` at every interval, until `stop` is set, and records the arrival time in `last`.
/// If `answers` is true, `reader` replies, and only the arrival of the reply is recorded.
fn relay(
    mut writer: TcpStream,
    mut reader: TcpStream,
    answers: bool,
    stop: &AtomicBool,
    last: &Mutex<Option<Instant>>,
) {
    let mut buffer = [0; 64 << 10];
    while !stop.load(Ordering::Relaxed) {
        let _ = writer.write(b"12345678");
        let read = matches!(reader.read(&mut buffer), Ok(length) if length > 0);
        if read && answers {
            let _ = reader.write(b"87654321");
        }
        let answered = answers && matches!(writer.read(&mut buffer), Ok(length) if length > 0);
        if answered || read && !answers {
            *last.lock().expect("the lock") = Some(Instant::now());
        }
        thread::sleep(SEND_INTERVAL);
    }
}
