//! Nodes that agree on keys with an agent: it calls, and they answer.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tartan_handshake::{Config, Engine, FIRST_BYTE, Output, PeerConfig};
use tartan_model::{Encryption, NodeId};

use crate::large_mesh::ready;

/// Where agents take handshakes, and packets of the sleeve.
pub(crate) const PORT: u16 = 8473;
/// The longest datagram in bytes.
const LONGEST: usize = 2048;

/// A socket and an engine of each node.
pub(crate) struct Handshakes {
    engines: Vec<Engine>,
    sockets: Vec<UdpSocket>,
}

/// The engine of a node that knows one other, and waits for its call.
pub(crate) fn engine(config: Config, agent: NodeId, seed: [u8; 32]) -> Engine {
    let mut engine = Engine::new(config, BTreeMap::new(), seed, Duration::ZERO);
    let peer = PeerConfig { address: None, published: None, encryption: Encryption::Preferred };
    engine.set_peer(agent, Some(peer), Duration::ZERO);
    engine
}

impl Handshakes {
    pub(crate) fn new(engines: Vec<Engine>, sockets: Vec<UdpSocket>) -> Handshakes {
        Handshakes { engines, sockets }
    }

    /// Goes on until `stop` is set.
    pub(crate) fn run(mut self, stop: &AtomicBool) {
        let start = Instant::now();
        let mut buffer = [0; LONGEST];
        while !stop.load(Ordering::Relaxed) {
            for place in ready(&self.sockets) {
                while let Ok((length, from)) = self.sockets[place].recv_from(&mut buffer) {
                    let datagram = &buffer[..length];
                    if datagram.first() == Some(&FIRST_BYTE) {
                        self.engines[place].receive(from, datagram, start.elapsed());
                    }
                }
            }
            for (engine, socket) in self.engines.iter_mut().zip(&self.sockets) {
                advance(engine, socket, start.elapsed());
            }
        }
    }
}

/// Does what is due, and what the engine wants done. No packets depend on its keys.
fn advance(engine: &mut Engine, socket: &UdpSocket, now: Duration) {
    if engine.due(now).is_some_and(|due| due <= now) {
        engine.tick(now);
    }
    for output in engine.take_outputs() {
        match output {
            Output::Send(to, datagram) => {
                // What cannot be sent is lost, as on its way.
                let _ = socket.send_to(&datagram, to);
            }
            Output::Protect(agent) => {
                let revision = engine.protection(&agent).revision;
                engine.applied(&agent, revision, now);
            }
            Output::Pin(..) => {}
        }
    }
}
