//! The keys of IPsec with one peer, and the rows that they need while they change.
//!
//! A node has to be able to decrypt by a key before the other one encrypts by it. No packet is lost if both follow this order:
//!
//! 1. The nodes have agreed on new keys: each decrypts by them as well ([`EspPeer::agree`]). Once the kernel has the state,
//!    the node tells the peer so.
//! 2. The peer has told it: encrypt by the new key ([`EspPeer::peer_decrypts`]), and tell the peer that.
//! 3. The peer has told that, too: the old keys go [`LINGER`] later ([`EspPeer::peer_encrypts`]).
//!
//! The same order leads from plain packets to encrypted ones. Where a message is lost, the old keys stay in use.
//!
//! A key is used for one state only, and forgotten once the kernel has it ([`EspPeer::observe`]): a second state would count
//! its packets from the beginning, and the peer would drop them as replayed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::{EspKey, Key, Row, Rows, XfrmKey, XfrmPolicy, XfrmRow, XfrmState};

/// For how long packets that were encrypted by an old key may be on their way.
pub const LINGER: Duration = Duration::from_secs(10);
/// The number of keys that a peer may agree on without using them. The oldest go first.
const MOST_UNUSED: usize = 64;

/// A key with the number by which its receiver finds it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EspDirection {
    /// The SPI, which the receiver has chosen: above 255, and never used before.
    pub spi: u32,
    /// The key.
    pub key: EspKey,
}

/// IPsec between this node and one address of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EspPeer {
    local: IpAddr,
    remote: IpAddr,
    /// States that decrypt what the peer sends, the newest last, each with the time when it goes.
    inbound: Vec<(XfrmState, Option<Duration>)>,
    /// States that encrypt what this node sends. There are several only if an agent was killed while it changed them.
    outbound: Vec<XfrmState>,
    /// The state that will replace them once the peer can decrypt by it.
    next: Option<XfrmState>,
}

impl EspPeer {
    /// Goes on by the states that the kernel has, whose keys a previous agent knew: packets stay encrypted while this one
    /// agrees on new keys. Without any, packets are plain until then.
    pub fn resume(local: IpAddr, remote: IpAddr, observed: &Rows) -> EspPeer {
        let between = |source, destination| {
            let states = observed.xfrm().filter_map(move |row| match row {
                XfrmRow::State(state) if row.ends() == (source, destination) => Some(state.clone()),
                _ => None,
            });
            states.collect::<Vec<_>>()
        };
        let inbound = between(remote, local).into_iter().map(|state| (state, None)).collect();
        EspPeer { local, remote, inbound, outbound: between(local, remote), next: None }
    }

    /// Takes new keys: the first is for what the peer sends, the second for what this node sends.
    pub fn agree(&mut self, receive: EspDirection, send: EspDirection) {
        let state = |source, destination, EspDirection { spi, key }| XfrmState {
            source,
            destination,
            spi,
            key: Some(key),
        };
        self.inbound.push((state(self.remote, self.local, receive), None));
        self.inbound.drain(..self.inbound.len().saturating_sub(MOST_UNUSED));
        self.next = Some(state(self.local, self.remote, send));
    }

    /// The peer's kernel decrypts by the key with this SPI. If it is the newest, this node encrypts by it from now on.
    pub fn peer_decrypts(&mut self, spi: u32) {
        if let Some(next) = self.next.take_if(|next| next.spi == spi) {
            self.outbound = vec![next];
        }
    }

    /// The peer encrypts by the key with this SPI, so that older ones are not needed for long.
    pub fn peer_encrypts(&mut self, spi: u32, now: Duration) {
        let used = self.inbound.iter().position(|(state, _)| state.spi == spi).unwrap_or(0);
        self.inbound.iter_mut().take(used).for_each(|(_, end)| end_by(end, now));
    }

    /// Takes note of the states that the kernel has. Returns whether one is gone that nobody knows the key of any more, so that
    /// the nodes should agree on new ones.
    pub fn observe(&mut self, observed: &Rows) -> bool {
        let before = self.inbound.len() + self.outbound.len();
        let remains = |state: &mut XfrmState| {
            let is_there = observed.get(&Key::Xfrm(XfrmKey::State(state.destination, state.spi))).is_some();
            let may_come = state.key.is_some();
            if is_there {
                state.key = None;
            }
            is_there || may_come
        };
        self.inbound.retain_mut(|(state, _)| remains(state));
        self.outbound.retain_mut(remains);
        self.inbound.len() + self.outbound.len() < before
    }

    /// Encryption is switched off: packets are plain from now on, and those on their way are still decrypted.
    pub fn stop(&mut self, now: Duration) {
        self.next = None;
        self.outbound.clear();
        self.inbound.iter_mut().for_each(|(_, end)| end_by(end, now));
    }

    /// The SPI of the key that this node encrypts by. None: its packets are plain.
    pub fn encrypts_by(&self) -> Option<u32> {
        self.outbound.last().map(|state| state.spi)
    }

    /// Forgets the keys whose time has come.
    pub fn forget_old(&mut self, now: Duration) {
        self.inbound.retain(|(_, end)| end.is_none_or(|end| now < end));
    }

    /// When [`EspPeer::forget_old`] has something to do.
    pub fn deadline(&self) -> Option<Duration> {
        self.inbound.iter().filter_map(|(_, end)| *end).min()
    }

    /// What the kernel has to have. `ports` are the UDP ports of the tunnels to the peer.
    pub fn rows(&self, ports: &BTreeSet<u16>) -> Vec<Row> {
        let states = self.inbound.iter().map(|(state, _)| state).chain(&self.outbound);
        let states = states.cloned().map(XfrmRow::State);
        let policy = |port: &u16| {
            XfrmRow::Policy(XfrmPolicy { source: self.local, destination: self.remote, port: *port })
        };
        // Without a state the kernel drops what a policy is for.
        let policies = ports.iter().filter(|_| !self.outbound.is_empty()).map(policy);
        states.chain(policies).map(Row::Xfrm).collect()
    }
}

fn end_by(end: &mut Option<Duration>, now: Duration) {
    end.get_or_insert(now + LINGER);
}
