//! Generates traffic between two network namespaces, and measures throughput, latency and CPU time.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::figures::quantile;
use crate::inside;
use nix::libc;
use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::socket::{setsockopt, sockopt};
use nix::unistd::Pid;

/// Duration of each throughput measurement.
const TIME: Duration = Duration::from_millis(200);
/// Duration of a CPU time measurement. It is longer because the kernel accounts CPU time in steps of 10 ms.
const CPU_TIME: Duration = Duration::from_millis(500);
/// How long the receiver waits for another datagram before it stops.
const RECEIVE_IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// Size of each write and each read, in bytes.
const CHUNK: usize = 128 << 10;
/// Payload size of a small datagram, in bytes.
const SMALL: usize = 64;
const ROUND_TRIPS: usize = 4000;
/// The number of connections in one measurement.
pub const CONNECTIONS: usize = 400;
/// The CPU core that a single flow is pinned to.
const CORE: usize = 0;
/// The CPU core that the datagram receiver is pinned to.
const RECEIVER: usize = 1;
/// Receive buffer size of the datagram receiver, in bytes.
const BACKLOG: usize = 8 << 20;
/// Clock ticks per second in the kernel's CPU accounting (`USER_HZ`, proc_stat(5)).
const TICKS: f64 = 100.0;

/// A network path to measure, from one namespace to an address in another.
#[derive(Debug, Clone)]
pub struct Way {
    /// The client's network namespace.
    pub from: PathBuf,
    /// The server's network namespace.
    pub to: PathBuf,
    /// The server's address.
    pub address: IpAddr,
}

/// A quantity that can be measured on a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Metric {
    /// Throughput of one TCP stream on one core, in Gbit/s.
    OneStream,
    /// Total throughput of four TCP streams, each pinned to one core, in Gbit/s.
    FourStreams,
    /// CPU seconds per gigabyte for one stream. Compared with the throughput, this reveals work done on other cores.
    Cpu,
    /// Small datagrams received per second, in thousands. The receiver busy-polls on a different core from the sender.
    Datagrams,
    /// Round-trip time of one byte on one core, in microseconds.
    RoundTrip,
    /// Time to establish a TCP connection on one core, in microseconds.
    Connect,
    /// Microseconds to connect, exchange a request and its response, and close, on one core.
    ShortConnection,
}

impl Metric {
    pub const ALL: [Metric; 7] = [
        Metric::OneStream,
        Metric::FourStreams,
        Metric::Cpu,
        Metric::Datagrams,
        Metric::RoundTrip,
        Metric::Connect,
        Metric::ShortConnection,
    ];

    /// Returns the metric's name for display.
    pub fn name(self) -> &'static str {
        match self {
            Metric::OneStream => "TCP, 1 stream",
            Metric::FourStreams => "TCP, 4 streams",
            Metric::Cpu => "CPU time per GB",
            Metric::Datagrams => "64-byte UDP datagrams",
            Metric::RoundTrip => "TCP round trip",
            Metric::Connect => "TCP handshake",
            Metric::ShortConnection => "Connect, request and close",
        }
    }

    /// Formats a value of this metric with its unit.
    pub fn shown(self, value: f64) -> String {
        match self {
            Metric::OneStream | Metric::FourStreams => format!("{value:.1} Gbit/s"),
            Metric::Cpu => format!("{value:.2} s"),
            Metric::Datagrams => format!("{value:.0} k/s"),
            Metric::RoundTrip | Metric::Connect | Metric::ShortConnection => format!("{value:.1} µs"),
        }
    }

    /// Returns true if the metric is a rate, for which higher values are better.
    pub fn is_rate(self) -> bool {
        matches!(self, Metric::OneStream | Metric::FourStreams | Metric::Datagrams)
    }
}

impl Way {
    /// Measures the metric once.
    pub fn measure(&self, metric: Metric) -> f64 {
        match metric {
            Metric::OneStream => self.stream(1, TIME, true).0,
            Metric::FourStreams => self.stream(4, TIME, true).0,
            Metric::Cpu => self.stream(1, CPU_TIME, true).1,
            Metric::Datagrams => self.datagrams(),
            Metric::RoundTrip => self.round_trip(),
            Metric::Connect => self.connect(),
            Metric::ShortConnection => self.short_connection(),
        }
    }

    /// Measures one TCP stream that is not pinned to a core. Returns Gbit/s and CPU seconds per gigabyte. Use this for paths
    /// that also need other cores.
    pub fn free_stream(&self) -> (f64, f64) {
        self.stream(1, CPU_TIME, false)
    }

    /// Measures `streams` parallel TCP streams, each pinned to a core if `has_cores` is true. Returns the total Gbit/s and CPU
    /// seconds per gigabyte.
    fn stream(&self, streams: usize, time: Duration, has_cores: bool) -> (f64, f64) {
        let (listener, to) = self.listen();
        let ends: Vec<_> = (0..streams).map(|_| self.connected(&listener, to)).collect();
        let busy = busy();
        let start = Instant::now();
        let both = |(core, (near, far))| {
            let core = has_cores.then_some(core);
            (send(core, near, start + time), drain(core, far))
        };
        let (senders, readers): (Vec<_>, Vec<_>) = ends.into_iter().enumerate().map(both).unzip();
        for sender in senders {
            sender.join().expect("a sender");
        }
        let bytes: usize = readers.into_iter().map(|reader| reader.join().expect("a reader")).sum();
        let seconds = start.elapsed().as_secs_f64();
        (bytes as f64 * 8e-9 / seconds, (self::busy() - busy) / (bytes as f64 * 1e-9))
    }

    /// Returns how many thousand small datagrams arrive per second from one sender at full speed.
    ///
    /// The receiver runs on its own core, because its work is not part of the path's cost. It busy-polls: otherwise the
    /// sender's core would have to wake it, and would do so more often on slower paths.
    fn datagrams(&self) -> f64 {
        let receiver = inside(&self.to, || UdpSocket::bind((self.address, 0))).expect("a socket");
        setsockopt(&receiver, sockopt::RcvBufForce, &BACKLOG).expect("a larger receive buffer");
        receiver.set_nonblocking(true).expect("a nonblocking socket");
        let to = receiver.local_addr().expect("an address");
        let sender = inside(&self.from, || UdpSocket::bind((any(self.address), 0))).expect("a socket");
        sender.connect(to).expect("to connect");
        let start = Instant::now();
        let sending = on_core(CORE, move || {
            while start.elapsed() < TIME {
                // Ignore errors: the datagram is dropped if the queue is full.
                let _ = sender.send(&[0; SMALL]);
            }
        });
        let receiving = on_core(RECEIVER, move || {
            let (mut received, mut last) = (0, start);
            let mut buffer = [0; SMALL];
            loop {
                let late = last.elapsed() > RECEIVE_IDLE_TIMEOUT;
                if receiver.recv(&mut buffer).is_ok() {
                    received += 1;
                    last = Instant::now();
                } else if late {
                    return (received, last);
                }
            }
        });
        sending.join().expect("a sender");
        let (received, last) = receiving.join().expect("a receiver");
        f64::from(received) / 1e3 / (last - start).as_secs_f64().max(TIME.as_secs_f64())
    }

    /// Returns the median round-trip time of one byte, in microseconds.
    pub fn round_trip(&self) -> f64 {
        let (listener, to) = self.listen();
        let (mut near, mut far) = self.connected(&listener, to);
        near.set_nodelay(true).expect("no delay");
        far.set_nodelay(true).expect("no delay");
        let echo = on_core(CORE, move || {
            let mut byte = [0];
            while far.read_exact(&mut byte).is_ok() && far.write_all(&byte).is_ok() {}
        });
        let times = on_core(CORE, move || {
            let mut byte = [0];
            let timed = |_| {
                let start = Instant::now();
                near.write_all(&byte).expect("to write");
                near.read_exact(&mut byte).expect("to read");
                start.elapsed()
            };
            (0..ROUND_TRIPS).map(timed).collect()
        });
        let mut times: Vec<Duration> = times.join().expect("round trips");
        echo.join().expect("an echo");
        quantile(&mut times, 0.5) * 1e3
    }

    /// Returns the median time to establish a TCP connection, in microseconds. One thread drives both ends.
    pub fn connect(&self) -> f64 {
        let ((listener, to), from) = (self.listen(), self.from.clone());
        let timed = move |_| {
            let start = Instant::now();
            let client = TcpStream::connect(to).expect("to connect");
            let time = start.elapsed();
            // Accept first. With a userspace tunnel, another core sends the handshake's last packet, and a reset could overtake it.
            let server = listener.accept().expect("a connection").0;
            for stream in [client, server] {
                reset_at_close(&stream);
            }
            time
        };
        let times = on_core(CORE, move || inside(&from, || (0..CONNECTIONS).map(timed).collect()));
        let mut times: Vec<Duration> = times.join().expect("connections");
        quantile(&mut times, 0.5) * 1e3
    }

    /// Returns the median duration of a connection with one request and one response, in microseconds. One thread drives both
    /// ends.
    fn short_connection(&self) -> f64 {
        let ((listener, to), from) = (self.listen(), self.from.clone());
        let timed = move |_| {
            let (start, mut message) = (Instant::now(), [0; SMALL]);
            let client = TcpStream::connect(to).expect("to connect");
            let server = listener.accept().expect("a connection").0;
            for (mut sender, mut receiver) in [(&client, &server), (&server, &client)] {
                sender.write_all(&message).expect("to write");
                receiver.read_exact(&mut message).expect("to read");
            }
            drop((server, client));
            start.elapsed()
        };
        let times = on_core(CORE, move || inside(&from, || (0..CONNECTIONS).map(timed).collect()));
        let mut times: Vec<Duration> = times.join().expect("connections");
        quantile(&mut times, 0.5) * 1e3
    }

    fn listen(&self) -> (TcpListener, SocketAddr) {
        let listener = inside(&self.to, || TcpListener::bind((self.address, 0))).expect("a listener");
        let to = listener.local_addr().expect("an address");
        (listener, to)
    }

    /// Opens a connection, and returns the client's socket and the server's socket.
    fn connected(&self, listener: &TcpListener, to: SocketAddr) -> (TcpStream, TcpStream) {
        let near = inside(&self.from, || TcpStream::connect(to)).expect("to connect");
        (near, listener.accept().expect("a connection").0)
    }
}

/// Runs `work` in a thread that is pinned to `core`, modulo the number of cores.
///
/// Both ends of a stream use the same core, for two reasons. The result then shows the cost of the path, not the wakeup latency
/// of another core. And segments are not reordered: data that an ACK releases is sent by the core that processes the ACK, and
/// could overtake data queued on another core.
fn on_core<T: Send + 'static>(core: usize, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    on(Some(core), work)
}

/// Runs `work` in a thread that is pinned to `core`, or is not pinned if `core` is `None`.
fn on<T: Send + 'static>(core: Option<usize>, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    thread::spawn(move || {
        if let Some(core) = core {
            let cores = thread::available_parallelism().map_or(1, usize::from);
            let mut only = CpuSet::new();
            only.set(core % cores).expect("a core");
            sched_setaffinity(Pid::from_raw(0), &only).expect("to pin the thread");
        }
        work()
    })
}

/// Spawns a thread that writes to the stream until the time `end`.
fn send(core: Option<usize>, mut stream: TcpStream, end: Instant) -> JoinHandle<()> {
    on(core, move || {
        let chunk = vec![0; CHUNK];
        while Instant::now() < end {
            stream.write_all(&chunk).expect("to write");
        }
    })
}

/// Spawns a thread that reads the stream to its end and returns the number of bytes.
fn drain(core: Option<usize>, mut stream: TcpStream) -> JoinHandle<usize> {
    on(core, move || {
        let mut buffer = vec![0; CHUNK];
        let mut bytes = 0;
        loop {
            match stream.read(&mut buffer) {
                Ok(0) | Err(_) => return bytes,
                Ok(read) => bytes += read,
            }
        }
    })
}

/// Makes closing the socket send a reset, so that no connection stays in TIME_WAIT.
fn reset_at_close(stream: &TcpStream) {
    let at_once = libc::linger { l_onoff: 1, l_linger: 0 };
    setsockopt(stream, sockopt::Linger, &at_once).expect("to set SO_LINGER");
}

fn any(like: IpAddr) -> IpAddr {
    if like.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() }
}

/// Returns the busy time of all cores since boot, in seconds (proc_stat(5)). Idle, iowait and steal time are excluded.
fn busy() -> f64 {
    let text = fs::read_to_string("/proc/stat").expect("the kernel's accounting");
    let line = text.lines().next().expect("a line for all cores");
    let ticks: Vec<f64> = line.split_whitespace().skip(1).take(7).filter_map(|n| n.parse().ok()).collect();
    (ticks.iter().sum::<f64>() - ticks[3] - ticks[4]) / TICKS
}
