//! Handling of incoming handshakes, in which this node is the responder.
//!
//! A known peer is answered immediately, unless many handshakes are in progress. An unknown address must first return a cookie,
//! and is answered only if the configuration accepts unknown addresses. Replies to unverified addresses are shorter than the
//! request, which prevents amplification.

use std::net::{IpAddr, SocketAddr};

use crate::Moment;
use crate::config::agree;
use crate::engine::{Engine, Output};
use crate::exchange::Answerer;
use crate::half_open::{Entry, Key, State};
use crate::packet::{Call, Packet, Refusal};
use crate::password::PasswordKey;
use crate::payload::Offer;
use crate::peer::Peer;
use crate::session::Session;

impl Engine {
    /// Answers message 1.
    pub(crate) fn answer(&mut self, from: SocketAddr, id: u64, call: &Call<'_>, now: Moment) {
        let key = (from, id);
        if let Some(entry) = self.half_open.get(&key) {
            if let State::Answered { datagram, .. } = &entry.state
                && entry.call == call.noise
            {
                self.outputs.push(Output::Send(from, datagram.clone()));
            }
            return;
        }
        let (ip, is_peer) = (from.ip(), self.is_peer(from.ip()));
        if !is_peer && !self.config.accepts_unknown_addresses {
            self.counters.strangers += 1;
            return;
        }
        // If the id is already in use, the message is late, duplicated, or arrived by a second route. A second answer would not
        // match the initiator's proof, which would then count as a wrong password.
        if self.ids.contains_key(&id) || self.half_open.has_id(id) || self.own_handshake_wins(from, call, now)
        {
            return;
        }
        let needs_cookie = !is_peer || self.half_open.is_busy(ip);
        let (random, cookies) = (&mut self.random, &mut self.cookies);
        if needs_cookie && !cookies.is_valid(call.cookie, from, call.noise, random, now) {
            let cookie = cookies.make(from, call.noise, random, now);
            self.counters.cookies += 1;
            self.outputs.push(Output::Send(from, Packet::Cookie(&cookie).encode(id)));
            return;
        }
        let credentials = if call.cluster == self.config.cluster.as_str().as_bytes() {
            self.config.credentials(call.line).ok_or(Refusal::Line)
        } else {
            Err(Refusal::Cluster)
        };
        let credentials = match credentials {
            Ok(credentials) => credentials,
            Err(refusal) => {
                self.outputs.push(Output::Send(from, Packet::Refusal(refusal).encode(id)));
                return;
            }
        };
        if !self.half_open.make_room(ip, is_peer) || !self.guesses.may_try(ip, now) {
            self.counters.dropped += 1;
            return;
        }
        let Ok((answerer, message)) = Answerer::new(&credentials, call.noise, &mut self.random) else {
            self.counters.malformed += 1;
            return;
        };
        let datagram = Packet::Answer(&message).encode(id);
        // The duration of SPAKE2 may depend on the password. Sending the answer on a millisecond boundary hides this timing.
        let at = Moment::from_millis(now.as_millis() as u64 + 2);
        self.delayed.push((at, from, datagram.clone()));
        let password = credentials.password.clone();
        let (answerer, is_trial) = (Box::new(answerer), call.is_trial);
        let state = State::Answered { answerer, datagram, password, is_trial };
        self.half_open.insert(key, Entry { since: now, is_peer, call: call.noise.to_vec(), state });
    }

    /// Returns true if this node's own handshake to the same peer takes precedence over the incoming one. The node with the
    /// smaller id continues.
    fn own_handshake_wins(&mut self, from: SocketAddr, call: &Call<'_>, now: Moment) -> bool {
        let greater = self.peers.range_mut(self.config.node..).map(|(_, peer)| peer);
        let callers = greater.filter(|peer| !call.is_trial && peer.address() == Some(from));
        let mut dials = callers.filter_map(|peer| peer.dial.as_mut());
        let first = dials.find(|dial| dial.has_precedence(now));
        first.map(|dial| dial.hurry(now)).is_some()
    }

    /// Handles message 3. Returns false if it belongs to no known handshake.
    pub(crate) fn accept(&mut self, from: SocketAddr, id: u64, message: &[u8], now: Moment) -> bool {
        let key = (from, id);
        let Some(entry) = self.half_open.remove(&key) else {
            // A retransmission: message 4 was lost, or is held back until the data path has the keys.
            let peer = self.ids.get(&id).and_then(|peer| self.peers.get(peer));
            let Some(peer) = peer.filter(|peer| peer.has(id)) else { return false };
            if let Some((_, datagram)) = peer.confirmation(id) {
                self.outputs.push(Output::Send(from, datagram.clone()));
            }
            return true;
        };
        let datagram = match entry.state {
            State::Answered { answerer, password, is_trial, .. } => {
                match self.authenticate_initiator(key, *answerer, password, message, entry.since, now) {
                    Ok(Some(confirmation)) => confirmation,
                    Ok(None) => return true,
                    Err(refusal) => {
                        // Do not question the session after a password test. The peer still has the keys, and its kernel uses
                        // them even if its agent stops and cannot answer.
                        if refusal == Refusal::Password && !is_trial {
                            self.verify_peer_has_keys(from.ip(), now);
                        }
                        Packet::Refusal(refusal).encode(id)
                    }
                }
            }
            State::Done(datagram) => datagram,
        };
        self.outputs.push(Output::Send(from, datagram.clone()));
        self.half_open.insert(key, Entry { state: State::Done(datagram), ..entry });
        true
    }

    /// Asks the peers at an address whether they still have their keys, after a handshake from that address used a wrong
    /// password.
    fn verify_peer_has_keys(&mut self, from: IpAddr, now: Moment) {
        let is_from = |peer: &&mut Peer| peer.address().is_some_and(|address| address.ip() == from);
        self.peers.values_mut().filter(is_from).for_each(|peer| peer.verify_peer_has_keys(now));
    }

    /// Authenticates the initiator by its message 3. For a password test, returns message 4 as a datagram. Otherwise message 4
    /// is sent later, once the data path has the keys.
    fn authenticate_initiator(
        &mut self,
        (from, id): Key,
        answerer: Answerer,
        password: PasswordKey,
        message: &[u8],
        since: Moment,
        now: Moment,
    ) -> Result<Option<Vec<u8>>, Refusal> {
        let Ok((mut channel, payload)) = answerer.finish(message) else {
            self.counters.wrong_passwords += 1;
            self.guesses.fail(from.ip(), now);
            return Err(Refusal::Password);
        };
        // The password file may have changed since message 2.
        let line = self.config.passwords.line_of(&password).ok_or(Refusal::Line)?;
        // With node key authentication, the password is a public constant. Knowing it must not lift the rate limit.
        if !self.config.passwords.are_public() {
            self.guesses.succeed(from.ip());
        }
        let offer = Offer::decode(&payload).ok_or(Refusal::Cipher)?;
        let (node, key, spi, renew_at) = (offer.node, channel.peer(), self.new_spi(), self.renewal(now));
        let known = self.pins.get(&node).copied();
        let peer = self.peers.get_mut(&node).ok_or(Refusal::Node)?;
        if !self.config.trusts(key, peer.config.published, known) {
            self.guesses.fail(from.ip(), now);
            return Err(Refusal::Identity);
        }
        self.guesses.succeed(from.ip());
        let own = self.config.offer(spi, peer.config.encryption, offer.is_trial, &mut self.random);
        let mut confirm = || -> Result<Vec<u8>, Refusal> {
            let (_, message) = channel.seal(&own.encode()).map_err(|_| Refusal::Cipher)?;
            Ok(Packet::Confirmation(&message).encode(id))
        };
        if offer.is_trial {
            return confirm().map(Some);
        }
        // If both sides started a handshake, only the one from the node with the smaller id continues. It may already have
        // finished.
        let is_proven = peer.dial.as_ref().is_some_and(|dial| dial.is_proven());
        let has_newer = peer.main.as_ref().is_some_and(|main| main.since > since);
        if (is_proven && self.config.node < node) || has_newer {
            return Err(Refusal::Crossed);
        }
        let confirmation = confirm()?;
        let agreement = agree(&channel, &own, &offer, line).ok_or(Refusal::Cipher)?;
        let mut session = Session::new((from, id), channel, agreement, password, offer.encryption, now);
        session.confirmation = Some(confirmation);
        peer.accept(session, renew_at);
        self.ids.insert(id, node);
        self.completed(node, key);
        Ok(None)
    }
}
