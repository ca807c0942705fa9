//! The worker thread that moves packets between the devices and the sockets.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags};
use nix::time::{ClockId, clock_gettime};
use quinn_udp::RecvMeta;
use tartan_model::NodeId;
use tartan_threads::inbox::Inbox;
use tartan_tunnel::{Arrival, Datagrams, Drops, Engine, Event, Moment, TunnelPeer};
use tracing::warn;

use crate::device::{Layer, Port};
use crate::socket::DatagramSocket;

/// Maximum number of packets read from one device before the other devices and sockets are served.
const BATCH: usize = 64;
/// Buffer size for the largest packet plus its virtio-net header.
const MAX_PACKET_SIZE: usize = 66_000;
/// Number of buffers filled by one receive call. Each has `BUFFER` bytes, the most that the kernel coalesces with GRO.
const BUFFERS: usize = 4;
const BUFFER: usize = 1 << 16;

/// Callback that receives the events of all worker threads.
pub(crate) type Report = Arc<dyn Fn(Event) + Send + Sync>;

pub(crate) enum Command {
    /// Replaces the peers. The worker drops the sender once the new peers are in use.
    Set(Arc<BTreeMap<NodeId, TunnelPeer>>, Sender<()>),
    /// Enables or disables carrying the frames of the cluster-wide Ethernet segment.
    UseSegment(bool),
    Handshake(SocketAddr, Vec<u8>),
    Drops(Sender<Drops>),
    Stop,
}

pub(crate) struct Worker {
    pub(crate) engine: Engine,
    pub(crate) sockets: Vec<DatagramSocket>,
    /// The TUN device for IP packets.
    pub(crate) packets: Port,
    /// The TAP device for Ethernet frames, if the segment is in use.
    pub(crate) frames: Option<Port>,
    /// True if the devices are multi-queue, with one queue for each thread.
    pub(crate) is_multi_queue: bool,
    pub(crate) inbox: Inbox<Command>,
    pub(crate) report: Report,
    pub(crate) packet: Vec<u8>,
    pub(crate) buffers: Vec<Vec<u8>>,
}

/// Returns the monotonic time since boot.
#[expect(clippy::disallowed_methods, reason = "this clock does not jump")]
pub(crate) fn now() -> Moment {
    clock_gettime(ClockId::CLOCK_MONOTONIC).map_or(Moment::ZERO, Duration::from)
}

/// Allocates a worker's buffers: one for a packet from the device, and several for received datagrams.
pub(crate) fn buffers() -> (Vec<u8>, Vec<Vec<u8>>) {
    (vec![0; MAX_PACKET_SIZE], (0..BUFFERS).map(|_| vec![0; BUFFER]).collect())
}

impl Worker {
    pub(crate) fn run(mut self) {
        loop {
            // Polling before each batch takes fewer system calls than reading every descriptor until it is empty.
            let ready = match self.wait() {
                Ok(ready) => ready,
                Err(error) => {
                    warn!("the userspace tunnel (sleeve) stopped: cannot poll for packets: {error}");
                    return;
                }
            };
            while let Some(command) = self.inbox.take() {
                match command {
                    Command::Set(peers, _in_use) => self.engine.set_peers(&peers, now()),
                    Command::UseSegment(is_used) => self.use_segment(is_used),
                    Command::Handshake(to, datagram) => self.engine.send_handshake(to, &datagram),
                    Command::Drops(answer) => drop(answer.send(self.engine.drops().clone())),
                    Command::Stop => return,
                }
            }
            let now = now();
            self.read_devices(&ready, now);
            self.read_sockets(&ready, now);
            if self.engine.deadline().is_some_and(|at| at <= now) {
                self.engine.tick(now);
            }
            self.flush(now);
            self.engine.take_events().into_iter().for_each(|event| (self.report)(event));
        }
    }

    fn use_segment(&mut self, is_used: bool) {
        let before = self.frames.take().filter(|_| is_used);
        let open = || Port::new(Layer::Ethernet, self.is_multi_queue, None, now());
        self.frames = before.or_else(|| is_used.then(open));
    }

    /// Reads waiting packets from the devices, and sends them to peers.
    fn read_devices(&mut self, ready: &[RawFd], now: Moment) {
        let Worker { engine, packets, frames, sockets, packet, .. } = self;
        let mut wire = |datagrams: &Datagrams<'_>| transmit(sockets, datagrams);
        read(packets, ready, packet, now, |packet| engine.send(packet, now, &mut wire));
        if let Some(frames) = frames {
            read(frames, ready, packet, now, |frame| engine.send_frame(frame, now, &mut wire));
        }
        self.flush(now);
    }

    /// Receives datagrams from peers, and writes their packets to the devices.
    fn read_sockets(&mut self, ready: &[RawFd], now: Moment) {
        let Worker { engine, packets, frames, sockets, buffers, .. } = self;
        for socket in sockets.iter().filter(|socket| ready.contains(&socket.fd().as_raw_fd())) {
            let mut metas = [RecvMeta::default(); BUFFERS];
            let mut slices: Vec<IoSliceMut<'_>> =
                buffers.iter_mut().map(|buffer| IoSliceMut::new(buffer)).collect();
            let count = socket.receive(&mut slices, &mut metas);
            for (buffer, meta) in buffers.iter_mut().zip(metas.iter().take(count)) {
                // Strip the IPv6 flow label and scope ID, so that the address matches the peer's configured address.
                let from = SocketAddr::new(meta.addr.ip(), meta.addr.port());
                let arrival = Arrival { from, ecn: meta.ecn.map_or(0, |ecn| ecn as u8), size: meta.stride };
                let datagrams = buffer.get_mut(..meta.len).unwrap_or_default();
                engine.receive(&arrival, datagrams, now, &mut |packet| {
                    let device = if packet.is_frame() { frames.as_ref() } else { Some(&*packets) };
                    if let Some(device) = device {
                        device.write(packet);
                    }
                });
            }
        }
    }

    fn flush(&mut self, now: Moment) {
        let Worker { engine, sockets, .. } = self;
        engine.flush(now, &mut |datagrams| transmit(sockets, datagrams));
    }

    /// Waits for a packet, a datagram, a command or the next deadline. Returns the descriptors that are ready.
    fn wait(&self) -> io::Result<Vec<RawFd>> {
        let devices = || [&self.packets].into_iter().chain(&self.frames);
        let sockets = self.sockets.iter().map(DatagramSocket::fd);
        let mut descriptors: Vec<PollFd<'_>> = devices()
            .filter_map(Port::fd)
            .chain(sockets)
            .map(|fd| PollFd::new(fd, PollFlags::POLLIN))
            .collect();
        let deadline = self.engine.deadline().into_iter().chain(devices().filter_map(Port::deadline)).min();
        self.inbox.wait(&mut descriptors, deadline.map(|at| at.saturating_sub(now())))?;
        let ready = descriptors.iter().filter(|descriptor| descriptor.any() != Some(false));
        Ok(ready.map(|descriptor| descriptor.as_fd().as_raw_fd()).collect())
    }
}

/// Reads up to `BATCH` packets from a device, and passes each to `send`.
fn read(port: &mut Port, ready: &[RawFd], buffer: &mut [u8], now: Moment, mut send: impl FnMut(&[u8])) {
    // Reading also reopens a closed device.
    if port.fd().is_some_and(|fd| !ready.contains(&fd.as_raw_fd())) {
        return;
    }
    let mut count = 0;
    while count < BATCH
        && let Some(packet) = port.read(buffer, now)
    {
        send(packet);
        count += 1;
    }
}

/// Sends datagrams through the socket of their address family, or drops them if there is no such socket. Returns false if they
/// are too large for the link.
fn transmit(sockets: &mut [DatagramSocket], datagrams: &Datagrams<'_>) -> bool {
    let socket = sockets.iter_mut().find(|socket| socket.reaches(datagrams.to));
    socket.is_none_or(|socket| socket.send(datagrams))
}
