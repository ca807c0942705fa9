//! Incoming handshakes whose initiator has not authenticated yet. Their number and lifetime are limited, so that an attacker
//! cannot exhaust memory.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::Moment;
use crate::exchange::Answerer;
use crate::password::PasswordKey;

/// Maximum number of half-open handshakes.
const MAX_HALF_OPEN: usize = 256;
/// Maximum number of handshakes from one IP address that wait for message 3. Several nodes may share an address behind NAT.
const MAX_PER_ADDRESS: usize = 16;
/// Thresholds from which known peers must also return a cookie: the total number of handshakes, and the number from one address
/// that wait for message 3. An attacker can spoof a peer's address, but cannot receive the cookie.
const COOKIE_THRESHOLD: usize = 32;
const COOKIE_THRESHOLD_PER_ADDRESS: usize = 4;
/// How long a half-open handshake is kept.
pub(crate) const LIFETIME: Duration = Duration::from_secs(5);

/// Identifies an incoming handshake by its source address and the id that the initiator chose.
pub(crate) type Key = (SocketAddr, u64);

/// The table of half-open incoming handshakes.
#[derive(Default)]
pub(crate) struct HalfOpen(BTreeMap<Key, Entry>);

/// One half-open incoming handshake.
pub(crate) struct Entry {
    pub(crate) since: Moment,
    /// True if the source address belongs to a known peer.
    pub(crate) is_peer: bool,
    /// Message 1, kept so that a retransmission gets the same answer.
    pub(crate) call: Vec<u8>,
    pub(crate) state: State,
}

/// The progress of an incoming handshake.
pub(crate) enum State {
    /// Message 2 was sent.
    Answered {
        answerer: Box<Answerer>,
        /// Message 2 as a datagram.
        datagram: Vec<u8>,
        /// The key of the password in use. The line number is not stored, because the password file may change before message 3
        /// arrives.
        password: PasswordKey,
        /// True if the initiator says that it is only testing its passwords.
        is_trial: bool,
    },
    /// The handshake ended with this datagram: a refusal, or message 4 of a password test. A retransmitted message 3 gets the
    /// same datagram.
    Done(Vec<u8>),
}

impl HalfOpen {
    pub(crate) fn get(&self, key: &Key) -> Option<&Entry> {
        self.0.get(key)
    }

    /// Returns true if a handshake with this id has begun from any address.
    pub(crate) fn has_id(&self, id: u64) -> bool {
        self.0.keys().any(|(_, other)| *other == id)
    }

    pub(crate) fn insert(&mut self, key: Key, entry: Entry) {
        self.0.insert(key, entry);
    }

    pub(crate) fn remove(&mut self, key: &Key) -> Option<Entry> {
        self.0.remove(key)
    }

    /// Returns true if so many handshakes are in progress that even a known peer must return a cookie first.
    pub(crate) fn is_busy(&self, from: IpAddr) -> bool {
        self.0.len() >= COOKIE_THRESHOLD || self.of(from) >= COOKIE_THRESHOLD_PER_ADDRESS
    }

    /// Counts the handshakes from an address that wait for message 3. Finished handshakes do not count, because a peer that
    /// tests its passwords finishes many within seconds.
    fn of(&self, from: IpAddr) -> usize {
        let waits = |entry: &Entry| matches!(entry.state, State::Answered { .. });
        self.0.iter().filter(|((address, _), entry)| address.ip() == from && waits(entry)).count()
    }

    /// Removes the expired handshakes.
    pub(crate) fn expire(&mut self, now: Moment) {
        self.0.retain(|_, entry| now < entry.since + LIFETIME);
    }

    /// Returns when the next handshake expires.
    pub(crate) fn due(&self) -> Option<Moment> {
        self.0.values().map(|entry| entry.since + LIFETIME).min()
    }

    /// Returns true if another handshake from this address fits. If the table is full, a known peer evicts the oldest handshake
    /// from an unknown address.
    pub(crate) fn make_room(&mut self, from: IpAddr, is_peer: bool) -> bool {
        if self.of(from) >= MAX_PER_ADDRESS {
            return false;
        }
        if self.0.len() < MAX_HALF_OPEN {
            return true;
        }
        let strangers = self.0.iter().filter(|(_, entry)| !entry.is_peer);
        let oldest = strangers.min_by_key(|(_, entry)| entry.since).map(|(key, _)| *key);
        oldest.filter(|_| is_peer).is_some_and(|key| self.0.remove(&key).is_some())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::exchange::{Caller, Credentials};
    use crate::identity::Identity;
    use crate::password::{ClusterId, PasswordFile};
    use crate::random::Generator;

    fn fill(table: &mut HalfOpen, host: u32, is_peer: bool) -> bool {
        let from = SocketAddr::new(Ipv4Addr::from_bits(0x0a00_0000 + host).into(), 8473);
        let has_room = table.make_room(from.ip(), is_peer);
        if has_room {
            let state = State::Done(Vec::new());
            let since = Moment::from_millis(host.into());
            table.insert((from, host.into()), Entry { since, is_peer, call: Vec::new(), state });
        }
        has_room
    }

    #[test]
    fn unknown_addresses_cannot_lock_out_peers() {
        let mut table = HalfOpen::default();
        assert_eq!((0..10_000).filter(|host| fill(&mut table, *host, false)).count(), MAX_HALF_OPEN);
        assert!(fill(&mut table, 20_000, true));
        assert_eq!(table.0.len(), MAX_HALF_OPEN);
        assert!(table.0.keys().all(|(_, id)| *id != 0), "the oldest handshake was evicted");
        table.expire(Moment::from_millis(20_000) + LIFETIME);
        assert_eq!(table.0.len(), 0);
    }

    #[test]
    fn pending_handshakes_are_limited_per_address() {
        let cluster: ClusterId = "example".parse().unwrap();
        let identity = Identity::new([7; 32]);
        let file = PasswordFile::parse(b"password").unwrap();
        let password = PasswordKey::derive(file.passwords().next().unwrap(), &cluster).unwrap();
        let with = Credentials { identity: &identity, cluster: &cluster, password: &password };
        let mut random = Generator::new([1; 32]);
        let (_, call) = Caller::new(&with, &mut random).unwrap();
        let mut answered = || {
            let (answerer, datagram) = Answerer::new(&with, &call, &mut random).unwrap();
            let (answerer, password) = (Box::new(answerer), password.clone());
            State::Answered { answerer, datagram, password, is_trial: false }
        };

        let mut table = HalfOpen::default();
        let from: SocketAddr = "192.0.2.1:8473".parse().unwrap();
        let entry = |state| Entry { since: Moment::ZERO, is_peer: true, call: Vec::new(), state };
        // Finished handshakes do not count toward the limit per address.
        let ended = COOKIE_THRESHOLD as u64 - 1 - MAX_PER_ADDRESS as u64;
        for id in 0..ended {
            assert!(table.make_room(from.ip(), true) && !table.is_busy(from.ip()));
            table.insert((from, id), entry(State::Done(Vec::new())));
        }
        let mut count = 0;
        while table.make_room(from.ip(), true) {
            assert_eq!(table.is_busy(from.ip()), count >= COOKIE_THRESHOLD_PER_ADDRESS);
            table.insert((from, ended + count as u64), entry(answered()));
            count += 1;
        }
        assert_eq!(count, MAX_PER_ADDRESS);
        assert!(!table.is_busy(IpAddr::from([192, 0, 2, 2])));
    }
}
