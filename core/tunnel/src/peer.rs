//! The state of one peer: its keys, its address, and the direct and relayed paths to it.

mod rounds;

use std::net::SocketAddr;
use std::time::Duration;

use tartan_handshake::DirectionKeys;
use tartan_model::{Cipher, Mtu, NodeId};
use tartan_probe::EchoKind;

use crate::fragment;
use crate::frame::{HEADER, Header, Kind, Label};
use crate::location::Location;
use crate::next_hop::{RelayPath, Way};
use crate::path::Path;
use crate::probe::{self, Probe};
use crate::seal::{Opener, Sealer, first_counter};
use crate::segmentation::Outgoing;
use crate::send_batch::{MAX_BYTES, SendBatch, Wire};
use crate::{DropReason, Event, Moment, Settings, TunnelPeer};

/// The delay between the first probes to successive peers, so that thousands of peers are not probed at once.
const FIRST_PROBE_SPACING: Duration = Duration::from_micros(100);

pub(crate) struct Peer {
    pub(crate) id: NodeId,
    /// The direct path to the peer.
    pub(crate) path: Path,
    /// The relayed path, while it is in use.
    detour: Option<RelayPath>,
    /// The candidate relays through which the peer was last probed.
    asked: Vec<RelayPath>,
    /// The earliest time at which to look for a relay because the straight path is lossy.
    relay_search_at: Moment,
    /// The deadline under which the peer is registered in the engine's timers.
    pub(crate) due: Option<Moment>,
    pub(crate) location: Location,
    requires_sealing: bool,
    gets_floods: bool,
    is_fallback: bool,
    may_relay: bool,
    /// The nodes that the peer cannot reach, or `None` if it does not support relaying.
    unreachable: Option<Vec<NodeId>>,
    sealer: Sealer,
    /// The decryption state for the current keys, then for `old_keys`.
    openers: [Option<Opener>; 2],
    /// A random value that this node's probes carry and that replies must repeat.
    token: u64,
    /// The state that was last reported in events.
    reported: Reported,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Reported {
    is_alive: Option<bool>,
    mtu: Option<u16>,
    relay: Option<NodeId>,
    loss: Option<u8>,
}

/// Returns the number that identifies a node in frame headers: the first four bytes of its ID.
pub(crate) fn node_number(id: &NodeId) -> u32 {
    let [a, b, c, d, ..] = *id.bytes();
    u32::from_be_bytes([a, b, c, d])
}

impl Peer {
    /// Creates a peer. `position` is its index among all peers, and is used to stagger the first probes.
    pub(crate) fn new(
        id: NodeId,
        config: &TunnelPeer,
        settings: &Settings,
        position: usize,
        now: Moment,
    ) -> Peer {
        let start = now + FIRST_PROBE_SPACING * u32::try_from(position).unwrap_or(u32::MAX);
        Peer {
            id,
            path: Path::new(datagram_limit(settings.mtu, config.address), start),
            detour: None,
            asked: Vec::new(),
            relay_search_at: now,
            due: None,
            location: Location::new(&id, config),
            requires_sealing: config.requires_sealing,
            gets_floods: config.gets_floods,
            is_fallback: config.is_fallback,
            may_relay: config.may_relay,
            unreachable: config.unreachable.clone(),
            sealer: sealer(&id, config, settings, now),
            openers: [None, None],
            token: 0,
            reported: Reported::default(),
        }
    }

    /// Applies a new configuration. `random` must be a fresh value for each call.
    pub(crate) fn configure(&mut self, config: &TunnelPeer, settings: &Settings, random: u64, now: Moment) {
        let has_moved = self.location.configure(&self.id, config);
        let has_new_keys = self.sealer.keys() != config.keys.as_ref().map(|keys| &keys.send);
        if has_new_keys {
            self.sealer = sealer(&self.id, config, settings, now);
        }
        if has_moved || has_new_keys {
            self.path.retry(datagram_limit(settings.mtu, config.address), now);
        }
        if self.token == 0 {
            self.token = random;
        }
        if config.gets_floods && !self.gets_floods || config.is_fallback && !self.is_fallback {
            // Another transport carried the packets until now, and has just failed. Probe now, because this path may also be
            // down or have a smaller MTU.
            self.path.begin_by(now);
        }
        self.path.set_keepalive(config.needs_keepalive, now);
        self.requires_sealing = config.requires_sealing;
        self.gets_floods = config.gets_floods;
        self.is_fallback = config.is_fallback;
        self.may_relay = config.may_relay;
        self.unreachable.clone_from(&config.unreachable);
        self.choose_openers(config);
    }

    /// Drops the relayed path if the relay is no longer a peer, or if relaying is no longer allowed.
    pub(crate) fn check_relay(&mut self, is_known: impl Fn(&NodeId) -> bool) {
        let may_relay = self.may_be_relayed();
        self.detour = self.detour.take().filter(|detour| may_relay && is_known(&detour.relay));
    }

    /// Returns true if relaying to this peer is allowed and the peer supports it.
    pub(crate) fn may_be_relayed(&self) -> bool {
        self.may_relay && self.unreachable.is_some()
    }

    /// Returns true if the peer can act as a relay for this node.
    pub(crate) fn can_act_as_relay(&self) -> bool {
        self.unreachable.is_some() && self.path.is_alive() == Some(true) && self.is_direct_path_good()
    }

    /// Returns true if neither this peer nor `other` has published that it cannot reach the other.
    pub(crate) fn reaches(&self, other: &Peer) -> bool {
        let misses = |one: &Peer, two: &Peer| one.unreachable.iter().flatten().any(|id| *id == two.id);
        !misses(self, other) && !misses(other, self)
    }

    /// Returns the pairs of node number and SPI that identify the peer's encrypted frames, the current keys first.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = (u32, u32)> {
        let source = node_number(&self.id);
        self.openers.iter().flatten().map(move |opener| (source, opener.keys().spi))
    }

    /// Returns the direct route to the peer.
    pub(crate) fn straight(&self) -> Way {
        Way::straight(self.location.current())
    }

    /// Returns the node that currently relays datagrams to the peer, if any.
    pub(crate) fn relay(&self) -> Option<NodeId> {
        self.detour.as_ref().map(|detour| detour.relay)
    }

    /// Returns the earliest deadline of the direct and the relayed path.
    pub(crate) fn next_round(&self) -> Moment {
        let straight = self.path.due();
        self.detour.as_ref().map_or(straight, |detour| detour.path.due().min(straight))
    }

    /// Encapsulates a packet in frames for the route `way`, segmenting or fragmenting it as needed, and queues them in `train`.
    pub(crate) fn send(
        &mut self,
        packet: &Outgoing<'_>,
        way: &Way,
        train: &mut SendBatch,
        now: Moment,
        wire: &mut Wire<'_>,
    ) -> Result<(), DropReason> {
        let (to, ecn, size) = (way.to, packet.ecn(), self.path_in_use().size());
        let sealer = self.sealer().ok_or(DropReason::Unsealed)?;
        let (overhead, queue) = (way.overhead() + sealer.overhead(), sealer.queue());
        let room = size.saturating_sub(overhead);
        let segments = packet.segments(room).ok_or(DropReason::Malformed)?;
        let ([kind, part_kind], has_partial_checksum) = (packet.kinds(), packet.has_partial_checksum);
        let label = Label { kind, queue, has_partial_checksum, continues: false };
        let mut number = 0;
        while let Some(length) = segments.length(number) {
            if length <= room {
                let datagram = train.add(length + overhead, to, ecn, wire).ok_or(DropReason::Malformed)?;
                let frame = way.begin(datagram, queue);
                segments.write(number, frame.get_mut(HEADER..HEADER + length).unwrap_or_default());
                sealer.close(frame, Label { continues: number > 0, ..label });
            } else {
                let mut whole = vec![0; length];
                segments.write(number, &mut whole);
                for (prefix, part) in fragment::split(&whole, room).ok_or(DropReason::Malformed)? {
                    let content = [&prefix[..], part].concat();
                    let datagram = train.add(content.len() + overhead, to, ecn, wire);
                    let frame = way.begin(datagram.ok_or(DropReason::Malformed)?, queue);
                    let place = frame.get_mut(HEADER..HEADER + content.len()).unwrap_or_default();
                    place.copy_from_slice(&content);
                    sealer.close(frame, Label { kind: part_kind, ..label });
                }
            }
            number += 1;
        }
        train.end_packet(wire);
        match packet.echo() {
            None if packet.is_link_control() => self.path_in_use().on_link_control(now),
            None => self.path_in_use().on_sent(now),
            Some(EchoKind::Request) => self.path_in_use().on_echo_request(now),
            Some(EchoKind::Reply) => {}
        }
        Ok(())
    }

    /// Records the peer's reply to one of the agent's health probes.
    pub(crate) fn on_echo_reply(&mut self) {
        self.path.on_echo_reply();
        self.path_in_use().on_echo_reply();
    }

    /// Records that the local link rejected datagrams to the peer as too large.
    pub(crate) fn on_refused(&mut self, now: Moment) {
        self.path_in_use().on_refused(now);
    }

    /// Checks that an unencrypted frame comes from this peer and is allowed. `from` is `None` if the frame was relayed.
    pub(crate) fn accepts_plain(&self, header: &Header, from: Option<SocketAddr>) -> Result<(), DropReason> {
        let is_from_here = from.is_none_or(|from| from == self.location.configured());
        if header.source != node_number(&self.id) || !is_from_here {
            return Err(DropReason::Stranger);
        }
        if self.requires_sealing { Err(DropReason::Unsealed) } else { Ok(()) }
    }

    /// Decrypts a frame in place, and returns the length of its payload.
    pub(crate) fn open(
        &mut self,
        cipher: Cipher,
        header: &Header,
        frame: &mut [u8],
    ) -> Result<usize, DropReason> {
        let mut openers = self.openers.iter_mut().flatten();
        let opener = openers.find(|opener| opener.keys().spi == header.destination);
        opener.ok_or(DropReason::Stranger)?.open(cipher, header, frame)
    }

    /// Appends an event for each change since the last call.
    pub(crate) fn report(&mut self, events: &mut Vec<Event>) {
        let (id, relay) = (self.id, self.relay());
        let overhead = self.sealer.overhead() + if relay.is_some() { HEADER } else { 0 };
        let mtu = self.path_in_use().found().map(|size| size.saturating_sub(overhead as u16));
        let now = Reported { is_alive: self.path.is_alive(), mtu, relay, loss: self.path.loss() };
        if now.is_alive != self.reported.is_alive {
            let event = |is_alive| if is_alive { Event::Alive(id) } else { Event::Silent(id) };
            events.extend(now.is_alive.map(event));
        }
        if now.mtu != self.reported.mtu {
            events.extend(mtu.map(|mtu| Event::PathMtu(id, mtu)));
        }
        if now.loss != self.reported.loss {
            events.push(Event::Loss(id, now.loss));
        }
        if relay != self.reported.relay {
            events.push(Event::Relayed(id, relay));
        }
        self.reported = now;
    }

    /// Returns the path that packets currently take: the relayed one if it exists, otherwise the direct one.
    fn path_in_use(&mut self) -> &mut Path {
        match &mut self.detour {
            Some(detour) => &mut detour.path,
            None => &mut self.path,
        }
    }

    /// Builds a probe datagram, padded to at least `length` bytes. It is addressed to the peer's queue `queue`, which defaults
    /// to this engine's own queue number.
    fn probe(&mut self, probe: Probe, queue: Option<u8>, way: &Way, length: usize) -> Option<Vec<u8>> {
        let sealer = self.sealer()?;
        let queue = queue.unwrap_or(sealer.queue());
        let mut datagram = vec![0; length.max(way.overhead() + sealer.overhead() + probe::LENGTH)];
        let frame = way.begin(&mut datagram, queue);
        *frame.get_mut(HEADER..)?.first_chunk_mut()? = probe.encode();
        let label = Label { kind: Kind::Probe, queue, has_partial_checksum: false, continues: false };
        sealer.close(frame, label);
        Some(datagram)
    }

    /// Returns the sealer, or `None` if encryption is required but there are no keys yet.
    fn sealer(&mut self) -> Option<&mut Sealer> {
        Some(&mut self.sealer).filter(|sealer| sealer.keys().is_some() || !self.requires_sealing)
    }

    /// Sets up decryption for the configured keys. Existing openers are reused, because they hold the replay windows.
    fn choose_openers(&mut self, config: &TunnelPeer) {
        let mut before: Vec<Opener> = self.openers.iter_mut().filter_map(Option::take).collect();
        let mut opener = |keys: &DirectionKeys| {
            let known = before.iter().position(|opener| opener.keys() == keys);
            known.map_or_else(|| Opener::new(keys.clone()), |at| before.swap_remove(at))
        };
        self.openers =
            [&config.keys, &config.old_keys].map(|keys| keys.as_ref().map(|keys| opener(&keys.receive)));
    }
}

fn sealer(id: &NodeId, config: &TunnelPeer, settings: &Settings, now: Moment) -> Sealer {
    let keys = config.keys.as_ref().map(|keys| keys.send.clone());
    let nodes = [node_number(&settings.node), node_number(id)];
    Sealer::new(keys, config.cipher, nodes, first_counter(settings.queue, now))
}

/// Returns the largest UDP payload that can be sent to `to` over a link with this MTU.
pub(crate) fn datagram_limit(mtu: Mtu, to: SocketAddr) -> u16 {
    let headers = if to.is_ipv4() { 28 } else { 48 };
    let limit = u32::from(mtu).saturating_sub(headers);
    u16::try_from(limit).unwrap_or(u16::MAX).min(MAX_BYTES as u16)
}
