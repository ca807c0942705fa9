//! Letting newcomers in: a member shakes hands with them by the password, and gives them the secret of the mesh.
//!
//! Gossip is sealed by keys from that secret, so that nobody outside can guess a weak password from what is on the wire.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use tartan_gossip::{MeshId, Sealer};
use tartan_handshake::{Ciphers, Config, Engine, Identity, Moment, Output, PasswordKeys, PeerConfig};
use tartan_model::{Encryption, NodeId, PublicKey};
use zeroize::Zeroizing;

/// How long a newcomer may take, and how many there may be at a time.
const PATIENCE: Duration = Duration::from_secs(10);
const MOST: usize = 64;

/// The secret of a mesh, drawn by its founder.
pub(super) type Secret = Zeroizing<[u8; 32]>;
/// A message and where it goes.
pub(super) type Datagram = (SocketAddr, Vec<u8>);

/// The newcomers that shake hands now.
pub(super) struct Admission {
    engine: Engine,
    secret: Secret,
    newcomers: BTreeMap<NodeId, Newcomer>,
}

struct Newcomer {
    address: SocketAddr,
    until: Moment,
    /// The secret, sealed by the keys of the handshake.
    letter: Option<Vec<u8>>,
}

/// An engine for handshakes about a mesh. Both sides accept any address, as the mesh tells them none yet.
pub(super) fn engine(
    node: NodeId,
    identity: &Identity,
    mesh: MeshId,
    passwords: PasswordKeys,
    seed: [u8; 32],
    now: Moment,
) -> Option<Engine> {
    let config = Config {
        node,
        identity: identity.clone(),
        cluster: mesh.to_string().parse().ok()?,
        passwords,
        ciphers: Ciphers::automatic(true),
        has_esp: false,
        accepts_unknown_addresses: true,
    };
    Some(Engine::new(config, BTreeMap::new(), seed, now))
}

/// A peer as such an engine knows it; only the newcomer has the address of the other.
pub(super) fn peer(address: Option<SocketAddr>, key: PublicKey) -> PeerConfig {
    PeerConfig { address, published: Some(key), encryption: Encryption::Preferred }
}

/// Does what an engine wants done, as no packets depend on it. Returns what is to be sent, and whose keys have changed.
pub(super) fn settle(engine: &mut Engine, now: Moment) -> (Vec<Datagram>, BTreeSet<NodeId>) {
    let (mut datagrams, mut changed) = (Vec::new(), BTreeSet::new());
    loop {
        let outputs = engine.take_outputs();
        if outputs.is_empty() {
            return (datagrams, changed);
        }
        for output in outputs {
            match output {
                Output::Send(to, datagram) => datagrams.push((to, datagram)),
                Output::Protect(peer) => {
                    let revision = engine.protection(&peer).revision;
                    engine.applied(&peer, revision, now);
                    changed.insert(peer);
                }
                Output::Pin(..) => {}
            }
        }
    }
}

/// The part of a handshake's key that seals the secret.
pub(super) fn letter_key(key: &[u8; 36]) -> Secret {
    Zeroizing::new(key.first_chunk().copied().unwrap_or_default())
}

impl Admission {
    pub(super) fn new(engine: Engine, secret: Secret) -> Admission {
        Admission { engine, secret, newcomers: BTreeMap::new() }
    }

    /// Shakes hands by these passwords from now on.
    pub(super) fn set_passwords(&mut self, passwords: PasswordKeys, now: Moment) {
        self.engine.set_passwords(passwords, now);
    }

    /// A node has asked who is there: from now on it may begin a handshake. If it has done so already, it may lack the secret
    /// only. Returns false if there are too many newcomers.
    pub(super) fn expect(&mut self, from: SocketAddr, node: NodeId, key: PublicKey, now: Moment) -> bool {
        if let Some(newcomer) = self.newcomers.get_mut(&node) {
            newcomer.address = from;
            return true;
        }
        if self.newcomers.len() >= MOST {
            return false;
        }
        self.engine.set_peer(node, Some(peer(None, key)), now);
        self.newcomers.insert(node, Newcomer { address: from, until: now + PATIENCE, letter: None });
        true
    }

    /// The sealed secret for a newcomer that has the keys to open it.
    pub(super) fn letter(&self, node: &NodeId) -> Option<Datagram> {
        let newcomer = self.newcomers.get(node)?;
        Some((newcomer.address, newcomer.letter.clone()?))
    }

    /// Takes in a datagram of a handshake.
    pub(super) fn receive(&mut self, from: SocketAddr, datagram: &[u8], now: Moment) {
        self.engine.receive(from, datagram, now);
    }

    /// Does what is due, and returns what is to be sent.
    pub(super) fn advance(&mut self, now: Moment) -> Vec<Datagram> {
        let late = self.newcomers.extract_if(.., |_, newcomer| now >= newcomer.until);
        for (node, _) in late {
            self.engine.set_peer(node, None, now);
            self.engine.forget(&node, now);
        }
        if self.engine.due(now).is_some_and(|due| due <= now) {
            self.engine.tick(now);
        }
        let (mut datagrams, changed) = settle(&mut self.engine, now);
        for node in changed {
            let Some(newcomer) = self.newcomers.get_mut(&node) else { continue };
            let Some(agreement) = self.engine.protection(&node).send else { continue };
            let key = letter_key(&agreement.keys.send.sleeve);
            // The key seals nothing else, so that it needs no random nonce.
            let letter = Sealer::new(vec![key], [0; 32]).seal(self.secret.as_slice());
            datagrams.push((newcomer.address, letter.clone()));
            newcomer.letter = Some(letter);
        }
        datagrams
    }

    /// When [`Admission::advance`] is due.
    pub(super) fn due(&self, now: Moment) -> Option<Moment> {
        let late = self.newcomers.values().map(|newcomer| newcomer.until).min();
        late.into_iter().chain(self.engine.due(now)).min()
    }
}
