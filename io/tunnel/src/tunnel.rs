//! The interface through which the agent controls the tunnel.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread::{self, JoinHandle};

use tartan_kernel::Rtnl;
use tartan_model::NodeId;
use tartan_threads::inbox::Commands;
use tartan_tunnel::{Drops, Engine, Event, Settings, TunnelPeer};

use crate::device::{Device, Layer, Port};
use crate::worker::{self, Command, Report, Worker};
use crate::{Config, TunnelError, socket};

/// A running tunnel. Dropping it stops the threads, but leaves the devices in place for the next tunnel.
pub struct Tunnel {
    threads: Vec<(Commands<Command>, JoinHandle<()>)>,
}

impl Tunnel {
    /// Opens the device and the sockets, and starts the worker threads. The workers call `report` and block until it returns.
    ///
    /// Do not reuse the keys of a previous tunnel, because frames recorded earlier could then be replayed.
    ///
    /// # Errors
    /// Fails if the TUN device cannot be opened, the port is in use, or a thread cannot be created.
    pub fn start(
        config: Config,
        report: impl Fn(Event) + Send + Sync + 'static,
    ) -> Result<Tunnel, TunnelError> {
        let (queues, report): (u8, Report) = (config.queues.max(1), Arc::new(report));
        let all_sockets = socket::open(&config.listen, queues)?;
        let mut tunnel = Tunnel { threads: Vec::new() };
        for (queue, sockets) in (0..queues).zip(all_sockets) {
            let device = Device::open(Layer::Ip, queues > 1)?;
            let settings = Settings {
                node: config.node,
                queue,
                mtu: config.mtu,
                joins_udp: device.supports_udp_offload,
                random: config.random,
            };
            let (commands, inbox) = tartan_threads::inbox::open().map_err(TunnelError::Start)?;
            let (packet, buffers) = worker::buffers();
            let worker = Worker {
                engine: Engine::new(settings),
                sockets,
                packets: Port::new(Layer::Ip, queues > 1, Some(device), worker::now()),
                frames: None,
                is_multi_queue: queues > 1,
                inbox,
                report: if queue == 0 { report.clone() } else { only_handshakes(report.clone()) },
                packet,
                buffers,
            };
            let thread = thread::Builder::new().name("sleeve".into()).spawn(move || worker.run());
            tunnel.threads.push((commands, thread.map_err(TunnelError::Start)?));
        }
        Ok(tunnel)
    }

    /// Replaces the set of peers, and waits until all threads use the new set.
    pub fn set(&self, peers: BTreeMap<NodeId, TunnelPeer>) {
        let (peers, (sender, in_use)) = (Arc::new(peers), channel());
        for (commands, _) in &self.threads {
            commands.send(Command::Set(peers.clone(), sender.clone()));
        }
        drop(sender);
        // Nothing is sent on this channel. `recv` returns when the last worker has dropped its sender.
        let _ = in_use.recv();
    }

    /// Opens or closes the TAP device that carries the cluster-wide Ethernet segment. Closing leaves the device in the kernel,
    /// and the caller may delete it afterward.
    pub fn use_segment(&self, is_used: bool) {
        self.threads.iter().for_each(|(commands, _)| commands.send(Command::UseSegment(is_used)));
    }

    /// Sends a handshake datagram. If the peer is not responding, the datagram is also relayed through other peers. A datagram
    /// that cannot be sent is dropped silently.
    pub fn send_handshake(&self, to: SocketAddr, datagram: Vec<u8>) {
        if let Some((commands, _)) = self.threads.first() {
            commands.send(Command::Handshake(to, datagram));
        }
    }

    /// Returns the number of packets and frames dropped since the start, by reason. Blocks until all threads have answered.
    pub fn drops(&self) -> Drops {
        let ask = |(commands, _): &(Commands<Command>, JoinHandle<()>)| {
            let (sender, answer) = channel();
            commands.send(Command::Drops(sender));
            answer
        };
        let answers: Vec<Receiver<Drops>> = self.threads.iter().map(ask).collect();
        let mut all = Drops::new();
        for (reason, count) in answers.into_iter().filter_map(|answer| answer.recv().ok()).flatten() {
            *all.entry(reason).or_default() += count;
        }
        all
    }

    /// Stops the tunnel permanently, and deletes the devices with their addresses and routes.
    ///
    /// # Errors
    /// Fails if the kernel cannot delete a device.
    pub fn remove(self) -> Result<(), TunnelError> {
        drop(self);
        let mut links = Rtnl::open()?;
        for device in [Layer::Ip, Layer::Ethernet].map(Layer::device) {
            links.delete_link(&device)?;
        }
        Ok(())
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.threads.iter().for_each(|(commands, _)| commands.send(Command::Stop));
        for (_, thread) in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Wraps `report` so that it passes on only handshake events. All threads learn the same state of the paths to peers, so only
/// the first thread reports that state.
fn only_handshakes(report: Report) -> Report {
    Arc::new(move |event| {
        if matches!(event, Event::Handshake(..)) {
            report(event);
        }
    })
}
