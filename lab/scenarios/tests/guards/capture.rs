//! Packet capture, to detect packets that get past the anti-spoofing guards.

use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sys::socket::sockopt::ReceiveTimeout;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket};
use nix::sys::time::{TimeVal, TimeValLike};
use tartan_kernel::{PacketSocket, netns};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A packet capture that receives on its own thread and stores the packets.
pub(crate) struct Capture {
    packets: Arc<Mutex<Vec<Vec<u8>>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Capture {
    /// Captures all frames on the interface of a pod.
    pub(crate) fn of_pod(pod: &Path) -> Capture {
        let netns = netns::open(pod).expect("the pod's namespace");
        let socket = PacketSocket::open_in(netns.as_fd(), &"eth0".parse().unwrap()).expect("a packet socket");
        Capture::start(move || socket.receive(POLL_INTERVAL).expect("a frame or none"))
    }

    /// Captures the packets of one protocol that a node receives, after all its filters.
    pub(crate) fn of_node(node: &Path, family: AddressFamily, protocol: SockProtocol) -> Capture {
        let netns = netns::open(node).expect("the node's namespace");
        let opened = netns::run_in(netns.as_fd(), || {
            socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol).expect("a raw socket")
        });
        let socket = opened.expect("to enter the namespace");
        setsockopt(&socket, ReceiveTimeout, &TimeVal::milliseconds(10)).expect("a timeout");
        Capture::start(move || {
            let mut packet = vec![0; 2048];
            let length = recv(socket.as_raw_fd(), &mut packet, MsgFlags::empty()).ok()?;
            packet.truncate(length);
            Some(packet)
        })
    }

    fn start(mut next: impl FnMut() -> Option<Vec<u8>> + Send + 'static) -> Capture {
        let (packets, stop) = (Arc::<Mutex<Vec<Vec<u8>>>>::default(), Arc::<AtomicBool>::default());
        let (stored, stopped) = (packets.clone(), stop.clone());
        let thread = thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                // Receive before locking. With one processor, a reader would otherwise never get the lock.
                let packet = next();
                stored.lock().unwrap().extend(packet);
            }
        });
        Capture { packets, stop, thread: Some(thread) }
    }

    /// Returns true if a captured packet contains `marker`.
    pub(crate) fn contains(&self, marker: &[u8]) -> bool {
        let packets = self.packets.lock().unwrap();
        packets.iter().any(|frame| frame.windows(marker.len()).any(|window| window == marker))
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the capture did not panic");
        }
    }
}
