//! Simulated nodes that answer the key exchange handshakes that a real agent initiates.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tartan_handshake::{Config, Engine, FIRST_BYTE, Output, PeerConfig};
use tartan_model::{Encryption, NodeId};

use crate::large_mesh::ready;

/// The UDP port on which agents receive handshakes and sleeve packets.
pub(crate) const PORT: u16 = 8473;
/// Maximum datagram size in bytes.
const MAX_DATAGRAM_SIZE: usize = 2048;

/// A handshake engine and a socket for each simulated node.
pub(crate) struct Handshakes {
    engines: Vec<Engine>,
    sockets: Vec<UdpSocket>,
}

/// Creates the engine of a simulated node. Its only peer is the agent, and it waits for the agent to start the handshake.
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

    /// Answers handshakes until `stop` is set.
    pub(crate) fn run(mut self, stop: &AtomicBool) {
        let start = Instant::now();
        let mut buffer = [0; MAX_DATAGRAM_SIZE];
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

/// Runs the engine's due timers and handles its outputs. Keys are reported as applied at once, because no traffic uses them.
fn advance(engine: &mut Engine, socket: &UdpSocket, now: Duration) {
    if engine.due(now).is_some_and(|due| due <= now) {
        engine.tick(now);
    }
    for output in engine.take_outputs() {
        match output {
            Output::Send(to, datagram) => {
                // Treat a failed send like packet loss.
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
