//! The IPsec keys for one peer, and the kernel's IPsec states and policies that are needed during key rotation.
//!
//! A node must be able to decrypt with a key before its peer encrypts with it. No packet is lost if both follow this
//! order:
//!
//! 1. After agreeing on new keys, each node adds the new inbound state ([`EspPeer::agree`]). Once the kernel has the
//!    state, the node notifies the peer.
//! 2. On that notification, a node starts to encrypt with the new key ([`EspPeer::peer_decrypts`]), and notifies the
//!    peer again.
//! 3. On the second notification, a node schedules the removal of the old keys after [`LINGER`]
//!    ([`EspPeer::peer_encrypts`]).
//!
//! The switch from plaintext to encryption follows the same order. If a message is lost, the old keys stay in use.
//!
//! A key is used for only one state, and is discarded once the kernel has it ([`EspPeer::observe`]). A second state
//! would restart the sequence numbers, and the peer would drop its packets as replays.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::{EspKey, Key, Row, Rows, XfrmKey, XfrmPolicy, XfrmRow, XfrmState};

/// How long an old inbound key is kept, so that packets in flight can still be decrypted.
pub const LINGER: Duration = Duration::from_secs(10);
/// Maximum number of inbound keys per peer, in case it negotiates keys without using them. The oldest are dropped
/// first.
const MAX_INBOUND_KEYS: usize = 64;

/// The key and SPI for one direction of traffic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EspDirection {
    /// The SPI, which the receiver has chosen: above 255, and never used before.
    pub spi: u32,
    pub key: EspKey,
}

/// IPsec between this node and one address of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EspPeer {
    local: IpAddr,
    remote: IpAddr,
    /// States that decrypt the peer's packets, oldest first, each with its expiry time if it has one.
    inbound: Vec<(XfrmState, Option<Duration>)>,
    /// States that encrypt this node's packets. There is more than one only if an agent was killed during a key
    /// rotation.
    outbound: Vec<XfrmState>,
    /// The state that will replace `outbound` once the peer can decrypt with its key.
    next: Option<XfrmState>,
}

impl EspPeer {
    /// Adopts the states that a previous agent left in the kernel, so that traffic stays encrypted while new keys are
    /// negotiated. If there are none, traffic is unencrypted until then.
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

    /// Stores newly negotiated keys for inbound (`receive`) and outbound (`send`) traffic.
    pub fn agree(&mut self, receive: EspDirection, send: EspDirection) {
        let state = |source, destination, EspDirection { spi, key }| XfrmState {
            source,
            destination,
            spi,
            key: Some(key),
        };
        self.inbound.push((state(self.remote, self.local, receive), None));
        self.inbound.drain(..self.inbound.len().saturating_sub(MAX_INBOUND_KEYS));
        self.next = Some(state(self.local, self.remote, send));
    }

    /// Records that the peer can decrypt with the key of this SPI. If it is the newest key, this node starts to encrypt
    /// with it.
    pub fn peer_decrypts(&mut self, spi: u32) {
        if let Some(next) = self.next.take_if(|next| next.spi == spi) {
            self.outbound = vec![next];
        }
    }

    /// Records that the peer encrypts with the key of this SPI. Older inbound keys then expire after [`LINGER`].
    pub fn peer_encrypts(&mut self, spi: u32, now: Duration) {
        let used = self.inbound.iter().position(|(state, _)| state.spi == spi).unwrap_or(0);
        self.inbound.iter_mut().take(used).for_each(|(_, end)| schedule_expiry(end, now));
    }

    /// Discards the keys of states that the kernel now has. Returns true if a state has vanished from the kernel and
    /// its key is no longer known, in which case the nodes should negotiate new keys.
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

    /// Turns encryption off. Outgoing packets are unencrypted from now on, and incoming packets in flight are still
    /// decrypted.
    pub fn stop(&mut self, now: Duration) {
        self.next = None;
        self.outbound.clear();
        self.inbound.iter_mut().for_each(|(_, end)| schedule_expiry(end, now));
    }

    /// Removes all keys at once, because the peer is no longer trusted.
    pub fn revoke(&mut self) {
        (self.inbound, self.outbound, self.next) = (Vec::new(), Vec::new(), None);
    }

    /// Returns the SPI of the current outbound key, or `None` if outgoing packets are unencrypted.
    pub fn outbound_spi(&self) -> Option<u32> {
        self.outbound.last().map(|state| state.spi)
    }

    /// Removes the expired inbound keys.
    pub fn forget_old(&mut self, now: Duration) {
        self.inbound.retain(|(_, end)| end.is_none_or(|end| now < end));
    }

    /// Returns the time at which the next key expires and [`EspPeer::forget_old`] must be called.
    pub fn deadline(&self) -> Option<Duration> {
        self.inbound.iter().filter_map(|(_, end)| *end).min()
    }

    /// Returns the desired IPsec states and policies. `ports` are the UDP ports of the tunnels to the peer.
    pub fn rows(&self, ports: &BTreeSet<u16>) -> Vec<Row> {
        let states = self.inbound.iter().map(|(state, _)| state).chain(&self.outbound);
        let states = states.cloned().map(XfrmRow::State);
        let policy = |port: &u16| {
            XfrmRow::Policy(XfrmPolicy { source: self.local, destination: self.remote, port: *port })
        };
        // Without an outbound state, the kernel would drop all packets that match a policy.
        let policies = ports.iter().filter(|_| !self.outbound.is_empty()).map(policy);
        states.chain(policies).map(Row::Xfrm).collect()
    }
}

fn schedule_expiry(end: &mut Option<Duration>, now: Duration) {
    end.get_or_insert(now + LINGER);
}
