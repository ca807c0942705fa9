//! Messages: from the network to the parts of the mesh, and back, once what they depend on is written.

use std::mem;
use std::net::SocketAddr;

use crate::env::{Sender, Step, Writes};
use crate::life::Peer;
use crate::mesh::Mesh;
use crate::ring::message::RingMessage;
use crate::saved::encode;
use crate::wire::{Changes, Envelope, Message};
use crate::{Moment, Output};

/// What is heard is written together with more of it.
const GATHERING: Moment = Moment::from_millis(200);
/// Through how many other members a message goes if it does not arrive directly, and by how many ways.
const HOPS: u8 = 3;
const WAYS: usize = 2;

impl Mesh {
    /// Takes in a message that was opened.
    pub(crate) fn hear(&mut self, from: SocketAddr, bytes: &[u8]) {
        let Some(envelope) = Envelope::read(bytes) else {
            self.env.drops.malformed += 1;
            return;
        };
        let port = if envelope.port == 0 { from.port() } else { envelope.port };
        self.read(envelope, Some(SocketAddr::new(from.ip().to_canonical(), port)));
    }

    /// Takes in a message from a node at an address, or through others.
    fn read(&mut self, envelope: Envelope, address: Option<SocketAddr>) {
        let Envelope { from, latest_ms, message, .. } = envelope;
        if from == self.me {
            // A contact may be this node itself.
            if let (Message::Ring(RingMessage::Register { life, .. }), Some(address)) = (message, address)
                && let Some(refusal) = self.ring.refuse_namesake(&life)
            {
                self.env.call(address, Message::Ring(refusal));
            }
            return;
        }
        let now = self.env.now;
        if let Some(address) = address {
            self.members.note_address(from, address, now.moment);
        }
        self.note_presence();
        self.records.note_stamp(latest_ms);
        let sender = Sender { peer: from, is_relayed: address.is_none() };
        self.env.rumors.source = Some(from);
        match message {
            Message::Swim { state, bytes } => self.hear_swim(from, state, &bytes),
            Message::AskMembers if self.ring.is_on_record() => {
                self.env.reply(sender, Message::Members(self.members.list()));
            }
            Message::AskMembers => {}
            Message::Members(list) => {
                if !self.members.add(&list, now) {
                    self.env.drops.malformed += 1;
                }
                self.comparisons.plan(from, now.moment);
            }
            Message::Push(changes) => self.take_changes(changes),
            Message::Compare { salt, digests, is_new } => self.hear_compare(sender, salt, &digests, is_new),
            Message::Contents { buckets, changes, is_all } => {
                self.hear_contents(from, &buckets, changes, is_all);
            }
            Message::Items { buckets, items } => self.hear_items(sender, &buckets, items),
            Message::Want(items) => self.hear_want(sender, items),
            Message::Ring(message) => {
                let is_registration = matches!(message, RingMessage::Register { .. });
                let answers = is_registration && self.members.answers(from);
                self.ring.hear(sender, message, answers, &mut self.env);
            }
            Message::Forward { to, hops, message } => self.forward(to, hops, message, address.is_some()),
            Message::Part { message, part, parts, bytes } => {
                if let Some(bytes) = self.parts.add((from, message), (part, parts), bytes, now.moment) {
                    let is_whole = |whole: &Envelope| !matches!(whole.message, Message::Part { .. });
                    match Envelope::read(&bytes).filter(is_whole) {
                        Some(whole) if whole.from == from => self.read(whole, address),
                        _ => self.env.drops.malformed += 1,
                    }
                }
            }
            Message::Barrier { barrier, objects } => self.hear_barrier(sender, barrier, objects),
            Message::Settled { barrier, reasons } => self.hear_settled(sender, barrier, reasons),
        }
        self.env.rumors.source = None;
    }

    fn hear_swim(&mut self, from: Peer, state: u64, bytes: &[u8]) {
        if !self.ring.is_on_record() {
            return;
        }
        if !self.members.hear(bytes, self.env.now) {
            self.env.drops.malformed += 1;
        }
        if state != self.state() {
            self.comparisons.plan(from, self.env.now.moment);
        }
    }

    /// The hash of everything that is gossiped.
    fn state(&self) -> u64 {
        self.records.hashes().total() ^ self.ring.table.hashes().total()
    }

    /// Takes in a message that came for this node through others, or hands it on.
    fn forward(&mut self, to: Peer, hops: u8, message: Vec<u8>, is_direct: bool) {
        if to == self.me {
            match Envelope::read(&message) {
                Some(inner) if is_direct && !matches!(inner.message, Message::Forward { .. }) => {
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
            next.extend(self.env.random.choose(WAYS, others));
        }
        self.env.tell(next, Message::Forward { to, hops: hops.saturating_sub(1), message });
    }

    /// Turns what the parts want into outputs: first what has to be written.
    pub(crate) fn finish(&mut self) {
        let (writes, steps) = self.env.take_steps();
        self.write(writes);
        for step in steps {
            match step {
                Step::Tell { to, message, is_relayed } => {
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
        if self.ring.is_on_record() {
            for (peer, bytes) in messages {
                self.post(&[peer], Message::Swim { state, bytes }, false);
            }
        }
    }

    /// The part of a message that may be sent now. A node that promised an address block and then lost that promise with its
    /// unwritten state could hand the block out twice.
    fn sendable(&self, message: Message) -> Option<Message> {
        match message {
            message if !self.is_disk_failing => Some(message),
            Message::Ring(_) | Message::Contents { .. } => None,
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
                self.save.get_or_insert(now + GATHERING);
            }
            return;
        }
        self.save = None;
        self.ring.set_revivals(self.members.revivals());
        let mut entries = mem::take(&mut self.entries);
        self.ring.save(&mut entries);
        self.records.save(&mut entries);
        let is_durable = writes == Writes::Durable;
        if entries.is_empty() && is_durable && self.is_soft {
            // Whatever is written for good takes along what was written before.
            entries.push(("heard".into(), Some(encode(&self.heard))));
        }
        if !entries.is_empty() {
            self.is_soft = !is_durable;
            self.outputs.push(Output::Save { entries, is_durable });
        }
    }

    fn envelope(&self, message: Message) -> Envelope {
        Envelope { from: self.me, port: self.ring.port(), latest_ms: self.records.latest_ms(), message }
    }

    /// Sends a message to members. If it `is_relayed`, it also goes through others, unless the member answers nobody.
    fn post(&mut self, to: &[Peer], message: Message, is_relayed: bool) {
        let packed = self.envelope(message).pack(self.env.random.number());
        let me = self.me;
        for peer in to.iter().copied().filter(|peer| *peer != me) {
            if let Some(address) = self.address(peer) {
                self.outputs.extend(packed.iter().map(|bytes| Output::Send(address, bytes.clone())));
            }
            if is_relayed && self.members.answers(peer) {
                let others = self.members.living().filter(|other| *other != peer);
                for helper in self.env.random.choose(WAYS, others) {
                    let Some(address) = self.address(helper) else { continue };
                    for message in packed.iter().cloned() {
                        let forward = self.envelope(Message::Forward { to: peer, hops: HOPS, message });
                        let forward = forward.pack(self.env.random.number());
                        self.outputs.extend(forward.into_iter().map(|bytes| Output::Send(address, bytes)));
                    }
                }
            }
        }
    }

    /// Where a member takes messages: where it was heard a moment ago, or where it says. If it is not heard, now and then any of
    /// its addresses is tried.
    fn address(&mut self, peer: Peer) -> Option<SocketAddr> {
        let heard = self.members.address(peer, self.env.now.moment);
        let told = self.ring.table.life(&peer).map(|life| life.addresses.as_slice()).unwrap_or_default();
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
