//! Message handling: dispatches received messages to the mesh's components, and sends outgoing messages after the state that
//! they depend on is saved.

use std::mem;
use std::net::SocketAddr;

use crate::env::{Sender, Step, Writes};
use crate::life::{Life, Peer};
use crate::mesh::Mesh;
use crate::ring::message::RingMessage;
use crate::saved::encode;
use crate::wire::{Changes, Envelope, Message};
use crate::{MAX_DATAGRAM, Moment, Output, Sighting, nat};

/// Delay before received changes are written to disk, so that several changes share one write.
const WRITE_DELAY: Moment = Moment::from_millis(200);
/// Maximum number of extra hops for a forwarded message, and the number of members that it is forwarded through in parallel.
const HOPS: u8 = 3;
const FORWARD_FANOUT: usize = 2;

impl Mesh {
    /// Handles a decrypted message.
    pub(crate) fn hear(&mut self, from: SocketAddr, bytes: &[u8]) {
        let Some(envelope) = Envelope::read(bytes) else {
            self.env.drops.malformed += 1;
            return;
        };
        let (sender, ip, is_datagram) = (envelope.from, from.ip().to_canonical(), from.port() != 0);
        let own_port = if envelope.port == 0 { self.ring.port() } else { envelope.port };
        let address = SocketAddr::new(ip, if is_datagram { from.port() } else { own_port });
        if sender != self.me {
            self.members.note_address(sender, address, is_datagram, self.env.now.moment);
        }
        self.read(envelope, Some(address));
        if is_datagram && sender != self.me {
            self.report_source(sender, address, own_port);
        }
    }

    /// Reports to a member that may be behind NAT which source address its datagrams have. A second copy, sent over TCP, tests
    /// whether the member's ports are forwarded.
    fn report_source(&mut self, to: Peer, source: SocketAddr, port: u16) {
        let (address, now) = (source.ip(), self.env.now.moment);
        let life = self.ring.table.life(&to);
        let Some(before) = life.and_then(|life| self.nat.observe(life, address, now)) else { return };
        self.env.call(source, Message::Seen { to, address, before, padding: Vec::new() });
        if life.is_some_and(|life| life.own_address(&address) != Some(address)) {
            let padding = vec![0; 2 * MAX_DATAGRAM];
            self.env.call(SocketAddr::new(address, port), Message::Seen { to, address, before, padding });
        }
    }

    /// Dispatches a message. `address` is the sender's address, or `None` if other members forwarded the message.
    fn read(&mut self, envelope: Envelope, address: Option<SocketAddr>) {
        let Envelope { from, port, latest_ms, message } = envelope;
        if from == self.me {
            // One of the configured contacts may be this node itself.
            if let (Message::Ring(RingMessage::Register { life, .. }), Some(address)) = (message, address)
                && let Some(refusal) = self.ring.refuse_duplicate_name(&life)
            {
                self.env.call(address, Message::Ring(refusal));
            }
            return;
        }
        let now = self.env.now;
        self.note_presence();
        self.records.note_stamp(latest_ms);
        let sender = Sender { peer: from, is_relayed: address.is_none() };
        self.env.rumors.source = Some(from);
        match message {
            Message::Swim { state, bytes } => self.hear_swim(from, state, &bytes),
            Message::AskMembers if self.ring.is_registered() => {
                self.env.reply(sender, Message::Members(self.members.list()));
            }
            Message::AskMembers => {}
            // With one known member, a node that registers later would not ask for the whole list.
            Message::Members(_) if !self.ring.is_registered() => {}
            Message::Members(list) => {
                if !self.members.add(&list, now) {
                    self.env.drops.malformed += 1;
                }
                self.comparisons.plan(from, now.moment);
            }
            Message::Push(changes) => self.take_changes(changes),
            Message::Compare { salt, digests, is_new } => self.handle_compare(sender, salt, &digests, is_new),
            Message::Contents { buckets, changes, is_all } => {
                self.handle_contents(from, &buckets, changes, is_all);
            }
            Message::Items { buckets, items } => self.handle_items(sender, &buckets, items),
            Message::Want(items) => self.handle_want(sender, items),
            Message::Ring(message) => {
                let is_registration = matches!(message, RingMessage::Register { .. });
                let answers = is_registration && self.members.answers(from);
                self.ring.hear(sender, message, answers, &mut self.env);
            }
            Message::Forward { to, hops, message } => self.forward(sender, to, hops, message),
            Message::Part { message, part, parts, bytes } => {
                if let Some(bytes) = self.parts.add((from, message), (part, parts), bytes, now.moment) {
                    let is_whole = |whole: &Envelope| !matches!(whole.message, Message::Part { .. });
                    match Envelope::read(&bytes).filter(is_whole) {
                        Some(whole) if whole.from == from => self.read(whole, address),
                        _ => self.env.drops.malformed += 1,
                    }
                }
            }
            Message::Barrier { barrier, objects } => self.handle_barrier_request(sender, barrier, objects),
            Message::AskReport(number) => {
                self.env.reply(sender, Message::Report(number, self.reports.own.clone()))
            }
            Message::Report(number, report) => self.reports.receive(from, number, report),
            Message::Settled { barrier, reasons } => self.handle_barrier_reply(sender, barrier, reasons),
            Message::Seen { to, address, before, padding } if to == self.me => {
                let sighting = |life: &Life| Sighting {
                    by: life.node,
                    address,
                    before,
                    is_forwarded: !padding.is_empty(),
                };
                self.ring
                    .table
                    .life(&from)
                    .map(sighting)
                    .into_iter()
                    .for_each(|seen| self.env.report(Output::Seen(seen)));
            }
            // The message is meant for another node: the NAT router forwards the port to this node instead.
            Message::Seen { .. } => {}
            Message::Fetch(token) => {
                let at = address.map(|address| SocketAddr::new(address.ip(), port));
                at.into_iter().for_each(|at| self.env.report(Output::Fetch(at, token)));
            }
        }
        self.env.rumors.source = None;
    }

    fn hear_swim(&mut self, from: Peer, state: u64, bytes: &[u8]) {
        if !self.ring.is_registered() {
            return;
        }
        if !self.members.hear(bytes, self.env.now) {
            self.env.drops.malformed += 1;
        }
        if state != self.state() {
            self.comparisons.plan(from, self.env.now.moment);
        }
    }

    /// Returns the hash of all gossiped state.
    fn state(&self) -> u64 {
        self.records.hashes().total() ^ self.ring.table.hashes().total()
    }

    /// Handles a forwarded message if it is addressed to this node, and otherwise forwards it further.
    fn forward(&mut self, hop: Sender, to: Peer, hops: u8, message: Vec<u8>) {
        if to == self.me {
            match Envelope::read(&message) {
                Some(inner) if !hop.is_relayed && !matches!(inner.message, Message::Forward { .. }) => {
                    self.nat.note_last_hop(inner.from, hop.peer, self.env.now.moment);
                    self.read(inner, None);
                }
                _ => self.env.drops.malformed += 1,
            }
            return;
        }
        let now = self.env.now.moment;
        let is_near = self.members.address(to, now).is_some_and(|(_, is_fresh)| is_fresh);
        let mut next = vec![to];
        if hops > 0 && !is_near && self.members.answers(to) {
            let others = self.members.living().filter(|peer| *peer != to);
            next.extend(self.env.random.choose(FORWARD_FANOUT, others));
        }
        self.env.tell(next, Message::Forward { to, hops: hops.saturating_sub(1), message });
    }

    /// Converts the components' pending actions into outputs. Disk writes come before the messages that depend on them.
    pub(crate) fn finish(&mut self) {
        let (writes, steps) = self.env.take_steps();
        self.write(writes);
        for step in steps {
            match step {
                Step::SendToMembers { to, message, is_relayed } => {
                    let Some(message) = self.sendable(message) else { continue };
                    self.post(&to, message, is_relayed);
                }
                Step::Call(address, message) => {
                    let Some(message) = self.sendable(message) else { continue };
                    let packed = self.envelope(message).pack(self.env.random.number());
                    self.outputs.extend(packed.into_iter().map(|bytes| Output::Send(address, bytes)));
                }
                Step::Report(output) => self.outputs.push(output),
            }
        }
        let (messages, state) = (self.members.take_messages(), self.state());
        if self.ring.is_registered() {
            for (peer, bytes) in messages {
                self.post(&[peer], Message::Swim { state, bytes }, false);
            }
        }
    }

    /// Returns the part of a message that is safe to send while disk writes fail. A node that promised an address block and
    /// then lost the unsaved promise could hand the block out twice.
    fn sendable(&self, message: Message) -> Option<Message> {
        match message {
            message if !self.is_disk_failing => Some(message),
            Message::Ring(_) | Message::Contents { .. } => None,
            Message::Push(keepalive) if keepalive == Changes::default() => Some(Message::Push(keepalive)),
            Message::Push(Changes { records, .. }) => {
                (!records.is_empty()).then(|| Message::Push(Changes { records, ..Changes::default() }))
            }
            message => Some(message),
        }
    }

    fn write(&mut self, writes: Writes) {
        let now = self.env.now.moment;
        if writes == Writes::Later && self.save.is_none_or(|due| due > now) {
            if self.ring.table.is_unsaved() || self.records.is_unsaved() {
                self.save.get_or_insert(now + WRITE_DELAY);
            }
            return;
        }
        self.save = None;
        self.ring.set_revivals(self.members.revivals());
        let mut entries = mem::take(&mut self.entries);
        self.ring.save(&mut entries);
        self.records.save(&mut entries);
        let is_durable = writes == Writes::Durable;
        if entries.is_empty() && is_durable && self.has_unsynced_write {
            // A durable write also syncs all earlier writes, so write a small entry to force the sync.
            entries.push(("heard".into(), Some(encode(&self.heard))));
        }
        if !entries.is_empty() {
            self.has_unsynced_write = !is_durable;
            self.outputs.push(Output::Save { entries, is_durable });
        }
    }

    fn envelope(&self, message: Message) -> Envelope {
        Envelope { from: self.me, port: self.ring.port(), latest_ms: self.records.latest_ms(), message }
    }

    /// Sends a message to the given members. If `is_relayed` is true, copies also go through other members, unless the
    /// recipient is considered dead.
    fn post(&mut self, to: &[Peer], message: Message, is_relayed: bool) {
        let is_forwarded = matches!(message, Message::Forward { .. });
        let packed = self.envelope(message).pack(self.env.random.number());
        let is_long = packed.iter().any(|bytes| bytes.len() > MAX_DATAGRAM);
        let me = self.me;
        for peer in to.iter().copied().filter(|peer| *peer != me) {
            self.send_directly(peer, &packed);
            let mut helpers = Vec::new();
            if is_relayed && self.members.answers(peer) {
                helpers = self
                    .env
                    .random
                    .choose(FORWARD_FANOUT, self.members.living().filter(|other| *other != peer));
            }
            if !is_forwarded {
                helpers.extend(self.nat_helper(peer, is_long).filter(|helper| !helpers.contains(helper)));
            }
            for helper in helpers {
                for message in packed.iter().cloned() {
                    let forward = self.envelope(Message::Forward { to: peer, hops: HOPS, message });
                    let forward = forward.pack(self.env.random.number());
                    self.send_directly(helper, &forward);
                }
            }
        }
    }

    /// Returns the anchors, excluding this node. Anchors are the members to which nodes behind NAT send keepalives.
    pub(crate) fn anchors(&self) -> Vec<Peer> {
        let living = self.members.living().chain([self.me]).filter_map(|peer| self.ring.table.life(&peer));
        nat::anchors(living).into_iter().filter(|anchor| *anchor != self.me).collect()
    }

    /// Sends to the anchors in each address family. Gossip uses only one, and NAT in the other would go unnoticed.
    pub(crate) fn survey_families(&mut self, anchors: Vec<Peer>) {
        for life in anchors.iter().filter_map(|anchor| self.ring.table.life(anchor)) {
            let first = |is_ipv4| life.addresses.iter().find(|address| address.is_ipv4() == is_ipv4);
            for address in [true, false].into_iter().filter_map(first) {
                self.env.call(*address, Message::Push(Changes::default()));
            }
        }
    }

    /// Returns a member to forward a message through, if NAT may block the direct route to a peer.
    fn nat_helper(&mut self, peer: Peer, is_long: bool) -> Option<Peer> {
        let (life, now) = (self.ring.table.life(&peer)?, self.env.now.moment);
        let (is_hidden, is_self_hidden) = (life.hidden_behind().is_some(), self.ring.is_hidden());
        // If both nodes are behind NAT without port forwarding, neither can open a TCP connection for a long message.
        let is_open = |(address, is_fresh): (SocketAddr, bool)| {
            is_fresh && !(is_long && is_hidden && is_self_hidden && !life.listens_at(address.ip()))
        };
        if self.members.address(peer, now).is_some_and(is_open) {
            return None;
        }
        // A member that is still joining may not have published its router's address yet.
        let may_be_hidden = is_hidden || is_self_hidden || !life.run.is_member;
        let last_hop = self.nat.last_hop(peer, now).filter(|hop| may_be_hidden && self.members.answers(*hop));
        if last_hop.is_some() || !is_hidden {
            return last_hop;
        }
        let anchors = self.anchors();
        self.env.random.choose(1, anchors).pop()
    }

    /// Sends the parts of a message directly to a member. A member behind NAT is asked to fetch the parts that are too long for
    /// a datagram.
    fn send_directly(&mut self, peer: Peer, packed: &[Vec<u8>]) {
        let Some(address) = self.address(peer) else { return };
        let life = self.ring.table.life(&peer).filter(|life| !life.addresses.is_empty());
        let is_translated = life.is_some_and(|life| !life.listens_at(address.ip()));
        let is_hidden = life.is_some_and(|life| life.hidden_behind().is_some());
        let port =
            life.and_then(|life| life.addresses.first()).filter(|_| is_translated).map(SocketAddr::port);
        for bytes in packed {
            if bytes.len() <= MAX_DATAGRAM {
                self.outputs.push(Output::Send(address, bytes.clone()));
                continue;
            }
            if is_translated {
                let token = self.env.random.bytes();
                self.outputs.push(Output::Offer(token, bytes.clone()));
                let invitation = self.envelope(Message::Fetch(token)).pack(0);
                self.outputs.extend(invitation.into_iter().map(|bytes| Output::Send(address, bytes)));
            }
            // A machine with several addresses also appears to be behind NAT, and can be reached directly.
            if !(is_translated && is_hidden) {
                let listener = SocketAddr::new(address.ip(), port.unwrap_or(address.port()));
                self.outputs.push(Output::Send(listener, bytes.clone()));
            }
        }
    }

    /// Chooses the address at which to reach a member: the source of its recent messages, or else a published address. For a
    /// silent member, one call in four picks a random published address.
    fn address(&mut self, peer: Peer) -> Option<SocketAddr> {
        let heard = self.members.address(peer, self.env.now.moment);
        let life = self.ring.table.life(&peer);
        // The private address of a member behind NAT is reachable only from behind the same router.
        let is_out_of_reach =
            |life: &&Life| life.hidden_behind().is_some() && !self.ring.shares_router_with(life);
        let told = life.iter().filter(|life| !is_out_of_reach(life)).flat_map(|life| &life.addresses);
        let told: Vec<SocketAddr> = told.copied().filter(|address| address.port() != 0).collect();
        if let Some((address, is_fresh)) = heard
            && (is_fresh || told.is_empty())
        {
            return Some(address);
        }
        if self.env.random.number().is_multiple_of(4) {
            return self.env.random.choose(1, told.iter().copied()).pop();
        }
        let last = heard.map(|(address, _)| address).filter(|address| told.contains(address));
        let is_reached = |address: &&SocketAddr| self.ring.has_family_of(address);
        last.or_else(|| told.iter().find(is_reached).or(told.first()).copied())
    }
}
