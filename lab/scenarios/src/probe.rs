//! Measures packet loss by sending a stream of numbered UDP packets between two pods and counting the replies.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{setsockopt, sockopt};

use crate::{Lab, inside, wait_for_pod_qdiscs};

/// The UDP port on which the target replies.
pub(crate) const PORT: u16 = 80;
/// How long to wait for outstanding replies after the last packet.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The receive buffer size in bytes. It is large because the probe's thread may not be scheduled for seconds, which must not
/// count as packet loss.
const RECEIVE_BUFFER: usize = 8 << 20;

/// A running stream of numbered UDP packets. It stops on drop.
pub struct Probe {
    /// The number of sent packets at which the stream stops.
    end: Arc<AtomicU64>,
    /// The sending thread. `None` after it has been joined.
    thread: Option<JoinHandle<Outcome>>,
}

/// The result of a probe: how many packets were sent, and which were lost.
#[derive(Debug)]
pub struct Outcome {
    /// The number of packets sent.
    pub sent: u64,
    /// The sequence numbers of the packets that got no reply.
    pub lost: Vec<u64>,
    /// The send time of each lost packet, relative to the start of the probe.
    pub lost_at: Vec<Duration>,
    /// The lost packets that the sender's own kernel refused to send, by sequence number, with the error.
    pub refused: Vec<(u64, Errno)>,
    /// The time at which the probe started.
    start: Instant,
}

impl Probe {
    /// Starts sending a datagram to a pod's responder every `interval`, from the network namespace `from`. If the thread is not
    /// scheduled in time, it sends the overdue datagrams in a burst.
    pub fn start(from: &Path, to: IpAddr, interval: Duration) -> Probe {
        wait_for_pod_qdiscs();
        let end = Arc::new(AtomicU64::new(u64::MAX));
        let any: IpAddr = if to.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() };
        let socket = inside(from, || UdpSocket::bind((any, 0))).expect("a socket");
        setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER).expect("a larger receive buffer");
        socket.connect(SocketAddr::new(to, PORT)).expect("to connect");
        socket.set_nonblocking(true).expect("a nonblocking socket");
        let shared = end.clone();
        let thread = thread::spawn(move || stream(&socket, interval, &shared));
        Probe { end, thread: Some(thread) }
    }

    /// Stops the stream, waits for the last replies, and returns the result.
    pub fn finish(self) -> Outcome {
        // Send at least one packet: a probe that sent nothing proves nothing.
        self.finish_after(1)
    }

    /// Stops the stream like [`Probe::finish`], but only after it has sent at least `packets` packets.
    pub fn finish_after(mut self, packets: u64) -> Outcome {
        self.end(packets).expect("the thread should not be joined yet").expect("the stream did not panic")
    }

    fn end(&mut self, packets: u64) -> Option<thread::Result<Outcome>> {
        self.end.store(packets, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join)
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        drop(self.end(0));
    }
}

impl Outcome {
    /// Returns the duration of the longest outage. `interval` is the time between two packets.
    pub fn longest_gap(&self, interval: Duration) -> Duration {
        let (mut longest, mut begin, mut last) = (Duration::ZERO, Duration::ZERO, None);
        for at in &self.lost_at {
            // A new outage starts if more than a few packets got through since the last loss.
            if last.is_none_or(|last| *at > last + interval * 5) {
                begin = *at;
            }
            last = Some(*at);
            longest = longest.max(*at + interval - begin);
        }
        longest
    }

    /// Returns how long the outage at `moment` continued after that moment. `interval` is the time between two packets.
    pub fn gap_after(&self, moment: Instant, interval: Duration) -> Duration {
        let mut end = moment;
        for at in self.lost_at.iter().map(|at| self.start + *at).filter(|at| *at >= moment) {
            if at > end + interval * 5 {
                break;
            }
            end = at + interval;
        }
        end - moment
    }
}

/// Probes between all pairs of some pods in the namespace `default`, in both directions and to every address of the target.
pub struct Probes(Vec<Probe>);

impl Probes {
    /// Starts a probe from each of these pods to every other one, with [`Probe::start`].
    #[track_caller]
    pub fn between_all(lab: &Lab, pods: &[&str], interval: Duration) -> Probes {
        let addresses: Vec<_> = pods.iter().map(|pod| lab.addresses(&format!("default/{pod}"))).collect();
        let pair = |from: usize, to: usize| {
            let netns = lab.netns(&format!("default_{}", pods[from]));
            addresses[to].iter().map(move |address| Probe::start(&netns, *address, interval))
        };
        let all = 0..pods.len();
        let pairs = all.clone().flat_map(|from| all.clone().map(move |to| (from, to)));
        Probes(pairs.filter(|(from, to)| from != to).flat_map(|(from, to)| pair(from, to)).collect())
    }

    /// Returns the number of probes.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Stops each probe once it has sent `at_least` packets, and asserts that none was lost. Returns the total number of
    /// packets sent.
    #[track_caller]
    pub fn assert_none_lost(self, at_least: u64) -> u64 {
        let mut sent = 0;
        for probe in self.0 {
            let outcome = probe.finish_after(at_least);
            assert!(outcome.lost.is_empty(), "{outcome:?}");
            sent += outcome.sent;
        }
        sent
    }
}

fn stream(socket: &UdpSocket, interval: Duration, end: &AtomicU64) -> Outcome {
    let mut waiting = BTreeMap::new();
    let mut refused = Vec::new();
    let mut sent = 0u64;
    let start = Instant::now();
    while sent < end.load(Ordering::Relaxed) {
        refused.extend(send(socket, sent).map(|errno| (sent, errno)));
        waiting.insert(sent, start.elapsed());
        sent += 1;
        let next = start + interval * u32::try_from(sent).expect("a short stream");
        while Instant::now() < next {
            receive_replies(socket, &mut waiting);
            thread::sleep(next.saturating_duration_since(Instant::now()).min(Duration::from_micros(500)));
        }
    }
    let deadline = Instant::now() + REPLY_TIMEOUT;
    while !waiting.is_empty() && Instant::now() < deadline {
        receive_replies(socket, &mut waiting);
        thread::sleep(Duration::from_millis(1));
    }
    let (lost, lost_at) = waiting.into_iter().unzip();
    Outcome { sent, lost, lost_at, refused, start }
}

/// Sends a packet, and returns the error if the kernel refuses it, which counts as a loss. A full send queue only means that
/// the probe sends too fast, so that case is retried.
fn send(socket: &UdpSocket, number: u64) -> Option<Errno> {
    loop {
        let error = socket.send(number.to_string().as_bytes()).err()?;
        if error.kind() != ErrorKind::WouldBlock {
            return error.raw_os_error().map(Errno::from_raw);
        }
        thread::sleep(Duration::from_micros(100));
    }
}

fn receive_replies(socket: &UdpSocket, waiting: &mut BTreeMap<u64, Duration>) {
    let mut answer = [0; 512];
    while let Ok(length) = socket.recv(&mut answer) {
        let text = String::from_utf8_lossy(&answer[..length]);
        if let Some(number) = text.split_whitespace().last().and_then(|number| number.parse().ok()) {
            waiting.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn refused_packet_counts_as_lost_and_records_the_error() {
        // The socket is not connected, so every send fails.
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        socket.set_nonblocking(true).unwrap();
        let outcome = stream(&socket, Duration::from_millis(1), &AtomicU64::new(1));
        assert_eq!((outcome.sent, outcome.lost), (1, vec![0]));
        assert_eq!(outcome.refused, [(0, Errno::EDESTADDRREQ)]);
    }
}
