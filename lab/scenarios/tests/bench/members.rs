//! Members of a mesh: how they join through an agent's node, and how they answer its gossip.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tartan_gossip::{Input, Mesh, Now, Output, Own, Sealer, Start};
use tartan_model::NodeId;

use crate::large_mesh::ready;

/// Where agents take gossip.
pub(crate) const PORT: u16 = 8474;
/// The kinds of two messages, as they are numbered on the wire: a question who lives, or its answer; and hashes of all that a
/// node knows.
const SWIM: &[u8] = &[0];
const COMPARE: &[u8] = &[4];
/// The longest datagram in bytes.
const LONGEST: usize = 2048;
/// When nodes join. Their clocks are their own.
const BEGIN: Now = Now { moment: Duration::from_secs(1), wall_ms: 1_700_000_000_000 };
/// How long two nodes have to tell each other everything, and the step in which that passes.
const JOINING: Duration = Duration::from_millis(500);
const STEP: Duration = Duration::from_millis(10);
/// How often a member asks another one whether it lives.
const PERIOD: Duration = Duration::from_secs(1);
/// How many members call the agent together, and how long the next ones wait: it has room for some hundred datagrams.
const TOGETHER: usize = 8;
const PACE: Duration = Duration::from_millis(10);

/// An entry of a store, to be written.
pub(crate) type Entry = (String, Option<Vec<u8>>);

/// The node that all others join through, while its agent is away.
pub(crate) struct Host {
    own: Own,
    address: SocketAddr,
    /// What its mesh has on disk.
    saved: Vec<(String, Vec<u8>)>,
    /// What it would have written there since.
    learned: BTreeMap<String, Option<Vec<u8>>>,
}

/// One of the others.
pub(crate) struct Member {
    mesh: Mesh,
    /// Its clock stands still unless it calls.
    now: Now,
    /// The agent has answered, and so knows that it lives.
    is_known: bool,
}

/// All others with their sockets.
pub(crate) struct Members {
    members: Vec<Member>,
    sockets: Vec<UdpSocket>,
    sealer: Sealer,
}

impl Host {
    pub(crate) fn new(saved: Vec<(String, Vec<u8>)>, address: SocketAddr) -> Host {
        let node = saved.iter().find_map(|(key, _)| key.strip_prefix("record/node/"));
        let own = Own { node: node.unwrap().parse().unwrap(), name: "n1".parse().unwrap(), machine: 0 };
        Host { own, address, saved, learned: BTreeMap::new() }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.own.node
    }

    /// Its part of the mesh, as an agent has it that starts again.
    pub(crate) fn start(&self) -> Mesh {
        let start = Start::Resume { entries: self.saved.clone(), is_same_boot: true };
        Mesh::new(self.own.clone(), start, [0; 32], BEGIN).unwrap()
    }

    /// Has a node join and publish its entries. The two know of no other, so that it is soon done, and the node goes on to call
    /// this one. `seed` is the node's own.
    pub(crate) fn admit(
        &mut self,
        own: Own,
        address: SocketAddr,
        entries: Vec<Entry>,
        seed: [u8; 32],
    ) -> Member {
        let (mut host, mut now) = (self.start(), BEGIN);
        let mut mesh = Mesh::new(own, Start::Join(host.charter().clone()), seed, now).unwrap();
        host.handle(Input::Addresses(vec![self.address]), now);
        mesh.handle(Input::Addresses(vec![address]), now);
        mesh.handle(Input::Contacts(vec![self.address]), now);
        for (key, value) in entries {
            mesh.handle(Input::Put { key, value }, now);
        }
        while now.moment < BEGIN.moment + JOINING {
            while self.exchange(&mut host, &mut mesh, address, now) {}
            now = later(now, STEP);
            for node in [&mut host, &mut mesh] {
                if node.deadline().is_some_and(|due| due <= now.moment) {
                    node.tick(now);
                }
            }
        }
        assert!(mesh.status().is_member);
        Member { mesh, now, is_known: false }
    }

    /// Carries the messages of both to the other; returns false if there was nothing to do.
    fn exchange(&mut self, host: &mut Mesh, mesh: &mut Mesh, address: SocketAddr, now: Now) -> bool {
        let (asked, answered) = (mesh.take_outputs(), host.take_outputs());
        let is_busy = !asked.is_empty() || !answered.is_empty();
        for output in asked {
            if let Output::Send(_, bytes) = output {
                host.handle(Input::Message(address, bytes), now);
            }
        }
        for output in answered {
            match output {
                Output::Send(_, bytes) => mesh.handle(Input::Message(self.address, bytes), now),
                Output::Save { entries, .. } => self.learn(entries),
                _ => {}
            }
        }
        is_busy
    }

    /// Keeps what is new on its disk: that is about the other node.
    fn learn(&mut self, entries: Vec<Entry>) {
        let is_new = |(key, _): &Entry| self.saved.iter().all(|(saved, _)| saved != key);
        self.learned.extend(entries.into_iter().filter(is_new));
    }

    pub(crate) fn into_learned(self) -> Vec<Entry> {
        self.learned.into_iter().collect()
    }
}

impl Members {
    pub(crate) fn new(members: Vec<Member>, sockets: Vec<UdpSocket>, sealer: Sealer) -> Members {
        Members { members, sockets, sealer }
    }

    /// Answers the agent until `stop` is set. As soon as the agent is heard, each member calls it, as it would within a second,
    /// until it answers. Then their clocks stand still: a thousand that asked each other would need more than one machine.
    pub(crate) fn run(mut self, stop: &AtomicBool) {
        let (mut is_awake, mut next, mut call_at) = (false, 0, Instant::now());
        while !stop.load(Ordering::Relaxed) {
            for place in ready(&self.sockets) {
                is_awake |= self.answer(place);
            }
            if is_awake && Instant::now() >= call_at {
                call_at = Instant::now() + PACE;
                for _ in 0..TOGETHER {
                    self.call(next);
                    next = (next + 1) % self.members.len();
                }
            }
        }
    }

    /// Has a member take in what has come; returns whether that was gossip.
    fn answer(&mut self, place: usize) -> bool {
        let (member, socket) = (&mut self.members[place], &self.sockets[place]);
        let (mut buffer, mut is_heard) = ([0; LONGEST], false);
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let Some(message) = self.sealer.open(&buffer[..length]) else { continue };
            is_heard = true;
            let kind = kind(&message);
            // In a mesh at rest all know the same. These have only heard of the agent's node, and do not ask for the rest.
            if kind != Some(COMPARE) {
                member.is_known |= kind == Some(SWIM);
                member.mesh.handle(Input::Message(from, message), member.now);
            }
        }
        self.send(place);
        is_heard
    }

    /// Has a member ask whether the agent lives, unless the agent knows it already.
    fn call(&mut self, place: usize) {
        let member = &mut self.members[place];
        if !member.is_known {
            member.now = later(member.now, PERIOD);
            member.mesh.tick(member.now);
            self.send(place);
        }
    }

    fn send(&mut self, place: usize) {
        for output in self.members[place].mesh.take_outputs() {
            if let Output::Send(to, bytes) = output {
                // What cannot be sent is lost, as on its way.
                let _ = self.sockets[place].send_to(&self.sealer.seal(&bytes), to);
            }
        }
    }
}

fn later(Now { moment, wall_ms }: Now, time: Duration) -> Now {
    Now { moment: moment + time, wall_ms: wall_ms + time.as_millis() as u64 }
}

/// The kind of a message. It stands behind the sender's 8 bytes, its port and a time, whose last bytes are below 128.
fn kind(message: &[u8]) -> Option<&[u8]> {
    message.get(8..)?.split_inclusive(|byte| *byte < 128).nth(2)
}
