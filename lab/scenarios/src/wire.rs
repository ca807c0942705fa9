//! Checks for plaintext between nodes: pods send each other a secret while the nodes' links are captured.

use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tartan_kernel::{PacketSocket, netns};

use crate::{Lab, inside};

/// The payload that pods send. With encryption, it must never appear on the wire.
pub const SECRET: &[u8] = b"nobody on the wire may read this";
/// Minimum interval at which each pod sends the secret.
const MIN_SEND_INTERVAL: Duration = Duration::from_millis(2);
/// Minimum average time per message, over all pods. Every pod sends to every pod, so without this limit five nodes would
/// saturate two cores.
const MIN_TIME_PER_MESSAGE: Duration = Duration::from_micros(400);
/// Every `LONG_MESSAGE_PERIOD`th message repeats the secret `REPEATED` times, because large packets may take a different path from small ones.
const LONG_MESSAGE_PERIOD: usize = 10;
const REPEATED: usize = 40;
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(20);

/// Makes the first pod of each node send a secret to the others, and captures the frames on each node's link.
pub struct Wire {
    stop: Arc<AtomicBool>,
    talkers: Vec<JoinHandle<()>>,
    listeners: Vec<JoinHandle<Heard>>,
}

/// The counts of captured frames.
#[derive(Debug, Default)]
pub struct Heard {
    /// Total number of frames.
    pub frames: usize,
    /// Number of frames that contained the secret in plaintext.
    pub secrets: usize,
}

impl Wire {
    /// Starts the traffic and the capture on the nodes `n1` to `nN`, whose first pods are `p1` to `pN`.
    #[track_caller]
    pub fn listen(lab: &Lab, nodes: usize) -> Wire {
        let stop = Arc::new(AtomicBool::new(false));
        let listeners = (1..=nodes).map(|node| {
            let netns = netns::open(&lab.netns(&format!("n{node}"))).expect("the namespace");
            let link = "eth0".parse().expect("a name");
            let socket = PacketSocket::open_in(netns.as_fd(), &link).expect("a socket");
            let stop = stop.clone();
            thread::spawn(move || listen(&socket, &stop))
        });
        let listeners = listeners.collect();
        let addresses: Vec<_> = (1..=nodes).map(|pod| lab.addresses(&format!("default/p{pod}"))).collect();
        let beat =
            MIN_SEND_INTERVAL.max(MIN_TIME_PER_MESSAGE * u32::try_from(nodes * nodes).expect("few nodes"));
        let talkers = (1..=nodes).map(|pod| {
            let netns = lab.netns(&format!("default_p{pod}"));
            let open = |own: &IpAddr| {
                let any = if own.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
                inside(&netns, || UdpSocket::bind(any)).expect("a socket")
            };
            let sockets: Vec<UdpSocket> = addresses[pod - 1].iter().map(open).collect();
            let (to, stop) = (addresses.clone(), stop.clone());
            thread::spawn(move || {
                let long = SECRET.repeat(REPEATED);
                for turn in 0usize.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let message =
                        if turn.is_multiple_of(LONG_MESSAGE_PERIOD) { long.as_slice() } else { SECRET };
                    // Alternate between the address families so that each also gets long messages. Sending fails while there is
                    // no route; ignore that.
                    let family = turn / LONG_MESSAGE_PERIOD % sockets.len();
                    to.iter().for_each(|pod| drop(sockets[family].send_to(message, (pod[family], 81))));
                    thread::sleep(beat);
                }
            })
        });
        Wire { talkers: talkers.collect(), listeners, stop }
    }

    /// Stops the traffic and the capture, and returns the counts summed over all nodes.
    #[track_caller]
    pub fn end(self) -> Heard {
        self.stop.store(true, Ordering::Relaxed);
        self.talkers.into_iter().for_each(|thread| thread.join().expect("it did not panic"));
        let all = self.listeners.into_iter().map(|thread| thread.join().expect("it did not panic"));
        all.fold(Heard::default(), |sum, heard| Heard {
            frames: sum.frames + heard.frames,
            secrets: sum.secrets + heard.secrets,
        })
    }
}

fn listen(socket: &PacketSocket, stop: &AtomicBool) -> Heard {
    let mut heard = Heard::default();
    while !stop.load(Ordering::Relaxed) {
        if let Some(frame) = socket.receive(RECEIVE_TIMEOUT).expect("the link is there") {
            heard.frames += 1;
            heard.secrets += usize::from(frame.windows(SECRET.len()).any(|part| part == SECRET));
        }
    }
    heard
}
