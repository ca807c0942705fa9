//! The tunnel as the agent sees it.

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

/// A running tunnel. Dropped, it leaves the devices behind for the next one.
pub struct Tunnel {
    threads: Vec<(Commands<Command>, JoinHandle<()>)>,
}

impl Tunnel {
    /// Opens device and sockets. `report` is called by the threads, which wait for it. Keys from before must not be used for
    /// it: frames that were recorded then would count again.
    ///
    /// # Errors
    /// When there is no TUN device to be had, the port is in use, or the system has no room for a thread.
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
                joins_udp: device.takes_udp,
                random: config.random,
            };
            let (commands, inbox) = tartan_threads::inbox::open().map_err(TunnelError::Start)?;
            let (packet, buffers) = worker::buffers();
            let worker = Worker {
                engine: Engine::new(settings),
                sockets,
                packets: Port::new(Layer::Ip, queues > 1, Some(device), worker::now()),
                frames: None,
                has_queues: queues > 1,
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

    /// Replaces the peers. They are in use when this returns.
    pub fn set(&self, peers: BTreeMap<NodeId, TunnelPeer>) {
        let (peers, (sender, in_use)) = (Arc::new(peers), channel());
        for (commands, _) in &self.threads {
            commands.send(Command::Set(peers.clone(), sender.clone()));
        }
        drop(sender);
        // Nothing is ever sent: it ends with the last sender.
        let _ = in_use.recv();
    }

    /// Opens the TAP device for the frames of a segment over all nodes, or closes it. It stays in the kernel, so whoever wants it gone
    /// deletes it after that.
    pub fn use_segment(&self, is_used: bool) {
        self.threads.iter().for_each(|(commands, _)| commands.send(Command::UseSegment(is_used)));
    }

    /// Sends a datagram of a handshake, to a peer that does not answer also through others. One that cannot be sent is lost, as on its
    /// way.
    pub fn send_handshake(&self, to: SocketAddr, datagram: Vec<u8>) {
        if let Some((commands, _)) = self.threads.first() {
            commands.send(Command::Handshake(to, datagram));
        }
    }

    /// How many packets and frames were dropped since the start, by reason. Waits for the threads.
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

    /// Ends the tunnel for good, and deletes the devices with their addresses and routes.
    ///
    /// # Errors
    /// When the kernel refuses.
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

/// All threads learn the same of the way to peers; one of them reports it.
fn only_handshakes(report: Report) -> Report {
    Arc::new(move |event| {
        if matches!(event, Event::Handshake(..)) {
            report(event);
        }
    })
}
