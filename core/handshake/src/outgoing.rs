//! Handling of the replies to handshakes that this node initiated.

use std::net::SocketAddr;
use std::time::Duration;

use tartan_model::{NodeId, PublicKey};

use crate::Moment;
use crate::config::agree;
use crate::dial::Dial;
use crate::engine::{Engine, Output};
use crate::failure::Failure;
use crate::packet::{Cookie, Refusal};
use crate::peer::Peer;
use crate::session::Session;

/// How long this node waits for the peer's handshake to finish if both sides started one.
const COLLISION_BACKOFF: Duration = Duration::from_secs(1);

impl Engine {
    /// Handles message 2. Returns false if it belongs to no known handshake.
    pub(crate) fn prove(&mut self, id: u64, message: &[u8], now: Moment) -> bool {
        let Some((node, is_trial)) = self.dial_of(id).map(|(node, dial)| (node, dial.is_trial)) else {
            return false;
        };
        let spi = self.new_spi();
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        let offer = self.config.offer(spi, peer.config.encryption, is_trial, &mut self.random);
        let own = self.config.identity.public();
        let (config, published, pinned) =
            (&self.config, peer.config.published, self.pins.get(&node).copied());
        let check = |key: PublicKey| {
            if key == own {
                return Err(Failure::OtherNode);
            }
            // Message 3 lets the responder test one password guess, so send it only if the responder's key is trusted.
            if config.trusts(key, published, pinned) { Ok(()) } else { Err(Failure::IdentityChanged) }
        };
        if let Some(dial) = dial(peer, id)
            && let Err(failure) = dial.prove(message, offer, check, now)
        {
            fail(peer, is_trial, failure, now);
        }
        true
    }

    /// Handles message 4, which shows that the peer knows the password and has installed the keys. Returns false if the message
    /// is invalid or unexpected.
    pub(crate) fn finish(&mut self, from: SocketAddr, id: u64, message: &[u8], now: Moment) -> bool {
        let Some((node, _)) = self.dial_of(id) else { return false };
        let renew_at = self.renewal(now);
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        let Some(dial) = dial(peer, id) else { return false };
        let (line, is_trial) = (dial.lines.0, dial.is_trial);
        let Some((channel, own, offer)) = dial.finish(message) else { return false };
        if let Some(trial) = peer.trial.as_mut().filter(|_| is_trial) {
            trial.finish(true);
            return true;
        }
        if offer.node != node {
            peer.fail(Failure::OtherNode, now);
            return true;
        }
        let agreement = agree(&channel, &own, &offer, line);
        let Some((agreement, password)) = agreement.zip(self.config.passwords.get(line)) else {
            peer.fail(Failure::NoCommonCipher, now);
            return true;
        };
        let key = channel.peer();
        let session = Session::new((from, id), channel, agreement, password.clone(), offer.encryption, now);
        peer.begin(session, renew_at);
        self.completed(node, key);
        true
    }

    /// Sends message 1 again with a cookie.
    pub(crate) fn call_again(&mut self, id: u64, cookie: &Cookie, now: Moment) -> bool {
        let node = self.dial_of(id).map(|(node, _)| node);
        let peer = node.and_then(|node| self.peers.get_mut(&node));
        let dial = peer.and_then(|peer| dial(peer, id));
        dial.map(|dial| dial.call(&self.config, cookie, now)).is_some()
    }

    /// Handles a peer's refusal of a handshake. Returns false if the handshake is unknown.
    pub(crate) fn refused(&mut self, id: u64, refusal: Refusal, now: Moment) -> bool {
        let Some((node, is_trial)) = self.dial_of(id).map(|(node, dial)| (node, dial.is_trial)) else {
            return false;
        };
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        let is_password = matches!(refusal, Refusal::Line | Refusal::Password);
        match Failure::of(refusal) {
            None => peer.hold(COLLISION_BACKOFF, now),
            Some(_) if is_password && is_trial => {
                peer.trial.iter_mut().for_each(|trial| trial.finish(false));
            }
            // Try the next pair of password lines.
            Some(_) if is_password && !peer.tries.is_empty() => peer.dial = None,
            Some(failure) => fail(peer, is_trial, failure, now),
        }
        true
    }

    /// Counts a completed handshake, and pins the peer's key if it is new.
    pub(crate) fn completed(&mut self, node: NodeId, key: PublicKey) {
        self.counters.completed += 1;
        if self.pins.insert(node, key) != Some(key) {
            self.outputs.push(Output::Pin(node, key));
        }
    }

    /// Returns the outgoing handshake with this id, and its peer.
    fn dial_of(&self, id: u64) -> Option<(NodeId, &Dial)> {
        let node = self.ids.get(&id)?;
        let peer = self.peers.get(node)?;
        let trial = peer.trial.as_ref().and_then(|trial| trial.dial.as_ref());
        let mut dials = peer.dial.iter().chain(trial);
        Some((*node, dials.find(|dial| dial.id == id)?))
    }
}

fn dial(peer: &mut Peer, id: u64) -> Option<&mut Dial> {
    let trial = peer.trial.as_mut().and_then(|trial| trial.dial.as_mut());
    peer.dial.iter_mut().chain(trial).find(|dial| dial.id == id)
}

fn fail(peer: &mut Peer, is_trial: bool, failure: Failure, now: Moment) {
    match peer.trial.as_mut().filter(|_| is_trial) {
        Some(trial) => trial.fail(failure),
        None => peer.fail(failure, now),
    }
}
