//! A UDP echo server that answers a [`Probe`](crate::Probe) at an address that does not belong to a pod.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};

use crate::inside;
use crate::probe::PORT;

/// The socket's read timeout, which sets how often the thread checks whether it must stop.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The receive buffer size in bytes. It holds datagrams while the thread is not scheduled.
const RECEIVE_BUFFER: usize = 8 << 20;

/// A UDP server that sends every datagram back to its sender. It stops on drop.
pub struct Echo {
    stop: Arc<AtomicBool>,
    senders: Arc<Mutex<BTreeSet<SocketAddr>>>,
    /// The server thread. `None` after it has been joined.
    thread: Option<JoinHandle<()>>,
}

impl Echo {
    /// Starts the server on `address` in a network namespace.
    pub fn start(netns: &Path, address: IpAddr) -> Echo {
        let socket = inside(netns, || UdpSocket::bind((address, PORT))).expect("a socket");
        setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER).expect("a larger receive buffer");
        socket.set_read_timeout(Some(POLL_INTERVAL)).expect("a read timeout");
        let (stop, senders) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(BTreeSet::new())));
        let (ends, seen) = (stop.clone(), senders.clone());
        let thread = thread::spawn(move || answer(&socket, &ends, &seen));
        Echo { stop, senders, thread: Some(thread) }
    }

    /// Returns the number of distinct source addresses and ports that have sent a datagram.
    pub fn senders(&self) -> usize {
        self.senders.lock().expect("the thread did not panic").len()
    }
}

impl Drop for Echo {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn answer(socket: &UdpSocket, stop: &AtomicBool, senders: &Mutex<BTreeSet<SocketAddr>>) {
    let mut datagram = [0; 512];
    while !stop.load(Ordering::Relaxed) {
        let Ok((length, sender)) = socket.recv_from(&mut datagram) else { continue };
        // Ignore errors: if the kernel rejects a reply, the probe counts it as lost.
        let _ = socket.send_to(&datagram[..length], sender);
        senders.lock().expect("the mutex should not be poisoned").insert(sender);
    }
}
