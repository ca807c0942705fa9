//! Simulated mesh members, which join through a real agent's node and answer its gossip.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tartan_gossip::{Input, Mesh, Now, Output, Own, Sealer, Start};
use tartan_model::NodeId;

use crate::large_mesh::ready;

/// The UDP port on which agents receive gossip.
pub(crate) const PORT: u16 = 8474;
/// Wire codes of two message kinds. `SWIM` is a liveness probe or its reply. `COMPARE` carries hashes of all of a node's
/// entries.
const SWIM: &[u8] = &[0];
const COMPARE: &[u8] = &[4];
/// Maximum datagram size in bytes.
const MAX_DATAGRAM_SIZE: usize = 2048;
/// The simulated time at which nodes join. Each node has its own simulated clock.
const BEGIN: Now = Now { moment: Duration::from_secs(1), wall_ms: 1_700_000_000_000 };
/// Simulated time that two nodes get to synchronize during a join. `STEP` is the clock increment.
const JOINING: Duration = Duration::from_millis(500);
const STEP: Duration = Duration::from_millis(10);
/// Interval between a member's liveness probes.
const PERIOD: Duration = Duration::from_secs(1);
/// Number of members that probe the agent in one batch. `PACE` is the pause between batches. The limit exists because the agent
/// can buffer only a few hundred datagrams.
const PROBE_BATCH_SIZE: usize = 8;
const PACE: Duration = Duration::from_millis(10);

/// A store entry to write: a key, and a value or `None` to delete the key.
pub(crate) type Entry = (String, Option<Vec<u8>>);

/// A simulation of the agent's node, through which all other nodes join while the real agent is stopped.
pub(crate) struct Host {
    own: Own,
    address: SocketAddr,
    /// The entries in the agent's mesh database.
    saved: Vec<(String, Vec<u8>)>,
    /// The entries that the agent would have saved during the joins.
    learned: BTreeMap<String, Option<Vec<u8>>>,
}

/// A simulated mesh member.
pub(crate) struct Member {
    mesh: Mesh,
    /// The member's clock. It advances only when the member probes the agent.
    now: Now,
    /// True if the agent has replied, and therefore knows that this member is alive.
    is_known: bool,
}

/// All simulated members, with their sockets.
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

    /// Creates the host's mesh engine from the saved entries, as a restarting agent does.
    pub(crate) fn start(&self) -> Mesh {
        let start = Start::Resume { entries: self.saved.clone(), is_same_boot: true };
        Mesh::new(self.own.clone(), start, [0; 32], BEGIN).unwrap()
    }

    /// Joins a node through the host, and publishes the node's entries. The two know no other members, so the join is fast, and
    /// the node later probes only the host. `seed` is the joining node's random seed.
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

    /// Delivers the pending messages between the host and the joining node. Returns false if neither had any output.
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

    /// Records the entries whose keys are not in the host's database yet. These describe the joining node.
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

    /// Answers the agent until `stop` is set.
    ///
    /// After the first message from the agent, each member probes the agent until it replies, as a real member would within a
    /// second. The member's clock then stops, because a thousand members probing each other would overload one machine.
    pub(crate) fn run(mut self, stop: &AtomicBool) {
        let (mut is_awake, mut next, mut call_at) = (false, 0, Instant::now());
        while !stop.load(Ordering::Relaxed) {
            for place in ready(&self.sockets) {
                is_awake |= self.answer(place);
            }
            if is_awake && Instant::now() >= call_at {
                call_at = Instant::now() + PACE;
                for _ in 0..PROBE_BATCH_SIZE {
                    self.call(next);
                    next = (next + 1) % self.members.len();
                }
            }
        }
    }

    /// Handles the datagrams that a member has received. Returns true if any of them was a valid gossip message.
    fn answer(&mut self, place: usize) -> bool {
        let (member, socket) = (&mut self.members[place], &self.sockets[place]);
        let (mut buffer, mut is_heard) = ([0; MAX_DATAGRAM_SIZE], false);
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let Some(message) = self.sealer.open(&buffer[..length]) else { continue };
            is_heard = true;
            let kind = kind(&message);
            // Ignore COMPARE messages. In a converged mesh the hashes would match, but these members know only the agent's
            // node, and must not request the other entries.
            if kind != Some(COMPARE) {
                member.is_known |= kind == Some(SWIM);
                member.mesh.handle(Input::Message(from, message), member.now);
            }
        }
        self.send(place);
        is_heard
    }

    /// Makes a member probe the agent, unless the agent already knows that the member is alive.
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
                // Treat a failed send like packet loss.
                let _ = self.sockets[place].send_to(&self.sealer.seal(&bytes), to);
            }
        }
    }
}

fn later(Now { moment, wall_ms }: Now, time: Duration) -> Now {
    Now { moment: moment + time, wall_ms: wall_ms + time.as_millis() as u64 }
}

/// Returns the kind of a message. The kind follows the 8-byte sender ID and two varints (port and time). A varint ends with a
/// byte below 128.
fn kind(message: &[u8]) -> Option<&[u8]> {
    message.get(8..)?.split_inclusive(|byte| *byte < 128).nth(2)
}
