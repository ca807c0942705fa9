//! The tunnel engine, which forwards packets from the TUN and TAP devices to peers, and from peers to the devices.

mod relaying;

use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use tartan_model::{Mac, NodeId};
use tartan_probe::{EchoKind, echo_in_packet};

use crate::coalescing::{Device, Incoming, Joiner};
use crate::fragment::Reassembly;
use crate::frame::{self, HEADER, Header, Kind};
use crate::index::Index;
use crate::ip::{CONGESTED, ETHERNET};
use crate::outbox::Outbox;
use crate::peer::{Peer, node_number};
use crate::probe::Probe;
use crate::routes::Routes;
use crate::segmentation::Outgoing;
use crate::send_batch::{MAX_SEND_BATCHES, SendBatch, Wire};
use crate::timers::Timers;
use crate::{DropReason, Drops, Event, Moment, Settings, TunnelPeer};

/// Maximum length of a handshake datagram, in bytes.
const MAX_HANDSHAKE: usize = 1500;
/// Maximum number of handshake datagrams that are reported per [`FLOOD_TIME`]. More would pile up in the queue of the handshake
/// handler.
const MAX_HANDSHAKES: u32 = 1000;
const FLOOD_TIME: Duration = Duration::from_millis(100);

/// Metadata of a batch of datagrams that were received together.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    /// The source address.
    pub from: SocketAddr,
    /// The ECN field of their IP headers.
    pub ecn: u8,
    /// The length of each datagram. The last one may be shorter.
    pub size: usize,
}

/// The sender of a received datagram, and its relay if it had one.
#[derive(Debug, Clone, Copy)]
struct Origin {
    /// The source address. For a relayed datagram, this is the original sender's address.
    from: SocketAddr,
    ecn: u8,
    /// The index of the peer that relayed the datagram.
    relay: Option<usize>,
}

/// Carries packets and Ethernet frames between devices and peers.
///
/// Call [`Engine::flush`] after every call that changes the engine. Frames are queued until then, so that one system call can
/// send many of them.
pub struct Engine {
    settings: Settings,
    /// The number that identifies this node in frame headers.
    number: u32,
    peers: Vec<Peer>,
    /// Peer indexes by the source address of their datagrams.
    by_address: Index<SocketAddr>,
    /// Peer indexes by node number and SPI (key ID), to find the sender of an encrypted frame.
    by_session: Index<(u32, u32)>,
    routes: Routes,
    /// Peer indexes by source address, for packets that match no route.
    sources: HashMap<IpAddr, Routes>,
    /// Peer indexes by destination MAC address.
    macs: Index<Mac>,
    /// Indexes of the peers that receive broadcast, multicast and unknown unicast Ethernet frames.
    flooded: Vec<usize>,
    timers: Timers,
    trains: [SendBatch; MAX_SEND_BATCHES],
    outbox: Outbox,
    joiner: Joiner,
    reassembly: Reassembly,
    events: Vec<Event>,
    drops: Drops,
    /// The start of the current rate-limit window, and the number of handshake datagrams received in it.
    handshakes: (Moment, u32),
    random: u64,
}

impl Engine {
    /// Creates an engine without peers.
    pub fn new(settings: Settings) -> Engine {
        Engine {
            settings,
            number: node_number(&settings.node),
            peers: Vec::new(),
            by_address: Index::default(),
            by_session: Index::default(),
            routes: Routes::default(),
            sources: HashMap::new(),
            macs: Index::default(),
            flooded: Vec::new(),
            timers: Timers::default(),
            trains: Default::default(),
            outbox: Outbox::default(),
            joiner: Joiner::new(settings.joins_udp),
            reassembly: Reassembly::default(),
            events: Vec::new(),
            drops: Drops::new(),
            handshakes: (Moment::ZERO, 0),
            random: settings.random,
        }
    }

    /// Replaces the set of peers. Peers that remain keep their learned state.
    pub fn set_peers(&mut self, peers: &BTreeMap<NodeId, TunnelPeer>, now: Moment) {
        let mut before: HashMap<NodeId, Peer> = self.peers.drain(..).map(|peer| (peer.id, peer)).collect();
        self.by_address = Index::default();
        self.by_session = Index::default();
        self.routes = Routes::default();
        self.sources.clear();
        self.macs = Index::default();
        self.flooded.clear();
        self.timers = Timers::default();
        self.trains = Default::default();
        for (at, (id, config)) in peers.iter().enumerate() {
            let mut peer =
                before.remove(id).unwrap_or_else(|| Peer::new(*id, config, &self.settings, at, now));
            // A linear congruential generator (Knuth, MMIX).
            self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
            peer.configure(config, &self.settings, self.random, now);
            peer.check_relay(|relay| peers.contains_key(relay));
            peer.report(&mut self.events);
            peer.due = None;
            self.timers.update(at, &mut peer);
            self.by_address.add(config.address, at);
            self.by_address.add(peer.location.handshake_address(), at);
            peer.sessions().for_each(|session| self.by_session.add(session, at));
            config.routes.iter().for_each(|range| self.routes.add(*range, at));
            for (source, range) in &config.sources {
                self.sources.entry(*source).or_default().add(*range, at);
            }
            // A peer without an `unreachable` list is not ready for Ethernet frames.
            if config.unreachable.is_some() {
                config.macs.iter().for_each(|mac| self.macs.add(*mac, at));
                self.flooded.extend(config.gets_floods.then_some(at));
            }
            self.peers.push(peer);
        }
        // Peers behind one router have the same configured address, so learned addresses take precedence.
        for (at, peer) in self.peers.iter().enumerate() {
            peer.location.learned().into_iter().for_each(|address| self.by_address.add(address, at));
        }
    }

    /// Sends a packet that was read from the TUN device. `packet` starts with the kernel's `virtio_net_hdr`.
    pub fn send(&mut self, packet: &[u8], now: Moment, wire: &mut Wire<'_>) {
        if let Err(reason) = self.try_send(packet, now, wire) {
            self.count(reason);
        }
    }

    /// Sends an Ethernet frame that was read from the TAP device. `frame` starts with the kernel's `virtio_net_hdr`. If no peer
    /// has the destination MAC address, the frame goes to all peers with `gets_floods`.
    pub fn send_frame(&mut self, frame: &[u8], now: Moment, wire: &mut Wire<'_>) {
        let Some(frame) = Outgoing::read_frame(frame) else { return self.count(DropReason::Malformed) };
        let known = frame.mac().and_then(|mac| self.macs.find(mac));
        let flooded = mem::take(&mut self.flooded);
        for at in known.as_slice().iter().chain(flooded.iter().filter(|_| known.is_none())) {
            if let Err(reason) = self.send_to(*at, &frame, now, wire) {
                self.count(reason);
            }
        }
        self.flooded = flooded;
    }

    /// Processes a batch of received datagrams, modifying `bytes` in place, and writes the packets in them to `device`.
    pub fn receive(&mut self, arrival: &Arrival, bytes: &mut [u8], now: Moment, device: &mut Device<'_>) {
        let mut start = 0;
        while start < bytes.len() {
            let end = bytes.len().min(start + arrival.size.max(1));
            if let Err(reason) = self.receive_one(arrival, bytes, start..end, now, device) {
                self.count(reason);
            }
            start = end;
        }
        self.joiner.deliver(bytes, device);
    }

    /// Runs the timers that are due. Call it at [`Engine::deadline`].
    pub fn tick(&mut self, now: Moment) {
        while let Some((_, at)) = self.timers.first().filter(|(due, _)| *due <= now) {
            let through = self.peers.get(at).and_then(|peer| self.detour(peer));
            let Some(peer) = self.peers.get_mut(at) else { return };
            let (probes, needs_help) = peer.probes(through, now);
            peer.report(&mut self.events);
            self.timers.update(at, peer);
            probes.iter().for_each(|(to, probe)| self.outbox.push(*to, 0, probe));
            if needs_help {
                self.probe_relays(at, now);
            }
        }
    }

    /// Returns the time at which to call [`Engine::tick`], or `None` if there are no peers.
    pub fn deadline(&self) -> Option<Moment> {
        self.timers.first().map(|(due, _)| due)
    }

    /// Sends all queued datagrams.
    pub fn flush(&mut self, now: Moment, wire: &mut Wire<'_>) {
        for train in &mut self.trains {
            train.send(wire);
            if mem::take(&mut train.is_refused)
                && let Some(peer) = self.peers.get_mut(train.peer)
            {
                peer.on_refused(now);
                self.timers.update(train.peer, peer);
            }
        }
        self.outbox.send(wire);
    }

    /// Returns the events since the last call.
    pub fn take_events(&mut self) -> Vec<Event> {
        mem::take(&mut self.events)
    }

    /// Returns the numbers of dropped packets and frames, by reason.
    pub fn drops(&self) -> &Drops {
        &self.drops
    }

    fn count(&mut self, reason: DropReason) {
        *self.drops.entry(reason).or_default() += 1;
    }

    fn try_send(&mut self, packet: &[u8], now: Moment, wire: &mut Wire<'_>) -> Result<(), DropReason> {
        let packet = Outgoing::read(packet).ok_or(DropReason::Malformed)?;
        let destination = packet.destination().ok_or(DropReason::Malformed)?;
        let at = self
            .routes
            .find(destination)
            .or_else(|| self.sources.get(&packet.source()?)?.find(destination))
            .ok_or(DropReason::Unrouted)?;
        self.send_to(at, &packet, now, wire)
    }

    fn send_to(
        &mut self,
        at: usize,
        packet: &Outgoing<'_>,
        now: Moment,
        wire: &mut Wire<'_>,
    ) -> Result<(), DropReason> {
        let way = self.peers.get(at).map(|peer| self.way_to(peer)).ok_or(DropReason::Unrouted)?;
        if !self.trains.iter().any(|train| train.peer == at || train.is_free()) {
            self.flush(now, wire);
        }
        let own = self.trains.iter().position(|train| train.peer == at && !train.is_free());
        let free = || self.trains.iter().position(SendBatch::is_free);
        let train = own.or_else(free).and_then(|train| self.trains.get_mut(train));
        let (Some(train), Some(peer)) = (train, self.peers.get_mut(at)) else { return Ok(()) };
        train.peer = at;
        peer.send(packet, &way, train, now, wire)?;
        self.timers.update(at, peer);
        Ok(())
    }

    fn receive_one(
        &mut self,
        arrival: &Arrival,
        bytes: &mut [u8],
        place: Range<usize>,
        now: Moment,
        device: &mut Device<'_>,
    ) -> Result<(), DropReason> {
        let datagram = bytes.get_mut(place.clone()).unwrap_or_default();
        if !frame::is_relayed(datagram) {
            let origin = Origin { from: arrival.from, ecn: arrival.ecn, relay: None };
            return self.receive_frame(origin, bytes, place, now, device);
        }
        let header = Header::decode(datagram).filter(|header| header.cipher.is_none());
        let header = header.ok_or(DropReason::Malformed)?;
        let relay = self.by_address.find(arrival.from).ok_or(DropReason::Stranger)?;
        if header.destination != self.number {
            return self.relay_datagram(relay, &header, arrival.ecn, datagram);
        }
        let sender = self.numbered(header.source).and_then(|at| self.peers.get(at));
        // Report the sender's own address, so that a relayed handshake is answered like a direct one.
        let from = sender.ok_or(DropReason::Stranger)?.location.handshake_address();
        let origin = Origin { from, ecn: arrival.ecn, relay: Some(relay) };
        self.receive_frame(origin, bytes, place.start + HEADER..place.end, now, device)
    }

    /// Processes the datagram in `bytes[place]`, which is addressed to this node.
    fn receive_frame(
        &mut self,
        origin: Origin,
        bytes: &mut [u8],
        place: Range<usize>,
        now: Moment,
        device: &mut Device<'_>,
    ) -> Result<(), DropReason> {
        let datagram = bytes.get_mut(place.clone()).unwrap_or_default();
        if frame::is_handshake(datagram) {
            return self.receive_handshake(origin.from, datagram, now);
        }
        let header = Header::decode(datagram).ok_or(DropReason::Malformed)?;
        let (peer, length) = self.open(&origin, &header, datagram, now)?;
        let start = place.start + HEADER;
        let content = start..start + length;
        let kind = header.label.kind;
        let packet = Incoming {
            peer,
            counter: header.counter,
            is_frame: matches!(kind, Kind::Ethernet | Kind::EthernetFragment),
            has_partial_checksum: header.label.has_partial_checksum,
            continues: header.label.continues,
            is_congested: origin.ecn == CONGESTED,
        };
        match kind {
            Kind::Ip | Kind::Ethernet => {
                self.note_echo_reply(&packet, bytes.get(content.clone()).unwrap_or_default());
                self.joiner.add(bytes, content, packet, device)
            }
            Kind::Fragment | Kind::EthernetFragment => {
                let part = bytes.get(content).unwrap_or_default();
                let Some(mut whole) = self.reassembly.add(header.source, header.counter, part)? else {
                    return Ok(());
                };
                self.joiner.deliver(bytes, device);
                self.note_echo_reply(&packet, &whole);
                let content = 0..whole.len();
                self.joiner.add(&mut whole, content, packet, device)?;
                self.joiner.deliver(&mut whole, device);
                Ok(())
            }
            Kind::Probe => {
                let probe = bytes.get(content).and_then(Probe::decode).ok_or(DropReason::Malformed)?;
                self.receive_probe(&origin, peer, probe, header.source_queue(), now)
            }
            // A relay header inside another relay header is invalid: no node sends that.
            Kind::Relay => Err(DropReason::Malformed),
        }
    }

    /// Notifies the sending peer's path if the packet is a reply to one of the agent's health probes.
    fn note_echo_reply(&mut self, packet: &Incoming, content: &[u8]) {
        let ip = content.get(if packet.is_frame { ETHERNET } else { 0 }..).unwrap_or_default();
        if echo_in_packet(ip).is_some_and(|echo| echo.kind == EchoKind::Reply)
            && let Some(peer) = self.peers.get_mut(packet.peer)
        {
            peer.on_echo_reply();
            self.timers.update(packet.peer, peer);
        }
    }

    /// Finds the peer that sent a frame, and decrypts the frame in place. Returns the peer's index and the payload length.
    fn open(
        &mut self,
        origin: &Origin,
        header: &Header,
        frame: &mut [u8],
        now: Moment,
    ) -> Result<(usize, usize), DropReason> {
        let straight_from = origin.relay.is_none().then_some(origin.from);
        let at = match (header.cipher, straight_from) {
            (None, _) if header.destination != self.number => None,
            (None, Some(from)) => self.by_address.find(from),
            (None, None) => self.numbered(header.source),
            (Some(_), _) => self.by_session.find((header.source, header.destination)),
        };
        let at = at.ok_or(DropReason::Stranger)?;
        let peer = self.peers.get_mut(at).ok_or(DropReason::Stranger)?;
        let length = match header.cipher {
            None => peer.accepts_plain(header, straight_from).map(|()| frame.len().saturating_sub(HEADER))?,
            Some(cipher) => peer.open(cipher, header, frame)?,
        };
        if let Some(from) = straight_from {
            if header.cipher.is_some() && peer.location.follow(from) {
                self.by_address.add(from, at);
            }
            peer.path.on_frame_received(now);
            self.timers.update(at, peer);
        }
        Ok((at, length))
    }

    fn receive_probe(
        &mut self,
        origin: &Origin,
        at: usize,
        probe: Probe,
        queue: u8,
        now: Moment,
    ) -> Result<(), DropReason> {
        let back = self.peers.get(at).map(|peer| {
            let relay = origin.relay.and_then(|relay| self.peers.get(relay));
            relay.map_or_else(|| peer.straight(), |relay| self.through(relay, peer))
        });
        let (Some(peer), Some(back)) = (self.peers.get_mut(at), back) else { return Ok(()) };
        if probe.is_answer {
            peer.on_answer(probe, now)?;
        } else if let Some(answer) = peer.answer(probe, queue, &back) {
            self.outbox.push(back.to, 0, &answer);
        }
        peer.report(&mut self.events);
        self.timers.update(at, peer);
        Ok(())
    }

    fn receive_handshake(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
        now: Moment,
    ) -> Result<(), DropReason> {
        let (begin, count) = &mut self.handshakes;
        if now >= *begin + FLOOD_TIME {
            (*begin, *count) = (now, 0);
        }
        *count = count.saturating_add(1);
        if *count > MAX_HANDSHAKES {
            return Err(DropReason::HandshakeFlood);
        }
        if datagram.len() > MAX_HANDSHAKE {
            return Err(DropReason::Malformed);
        }
        self.events.push(Event::Handshake(from, datagram.to_vec()));
        Ok(())
    }
}
