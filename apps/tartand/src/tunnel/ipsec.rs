//! Keeps the kernel's IPsec keys for a peer in step with the keys that the handshake has negotiated.

use std::collections::BTreeSet;
use std::mem;
use std::net::IpAddr;
use std::time::Duration;

use tartan_dataplane::{EspDirection, EspKey, EspPeer, Row, Rows};
use tartan_handshake::{Agreement, DirectionKeys, Protection};

#[derive(Debug)]
pub(super) struct PeerIpsec {
    esp: EspPeer,
    /// This node's address and the peer's.
    ends: (IpAddr, IpAddr),
    /// The negotiated keys that were last applied to `esp`.
    protection: Protection,
}

impl PeerIpsec {
    /// Creates the state, adopting any keys that the previous agent left in the kernel.
    pub(super) fn resume(ends: (IpAddr, IpAddr), observed: &Rows) -> PeerIpsec {
        let esp = EspPeer::resume(ends.0, ends.1, observed);
        PeerIpsec { esp, ends, protection: Protection::default() }
    }

    pub(super) fn ends(&self) -> (IpAddr, IpAddr) {
        self.ends
    }

    /// Applies newly negotiated keys. Before the first handshake (revision 0), the kernel keeps its existing keys.
    pub(super) fn follow(&mut self, protection: &Protection, now: Duration) {
        let before = mem::replace(&mut self.protection, protection.clone());
        let known: Vec<u32> =
            [&before.send, &before.accept].into_iter().flatten().map(|known| known.keys.send.spi).collect();
        let is_new = |agreement: &&Agreement| {
            agreement.esp_window.is_some() && !known.contains(&agreement.keys.send.spi)
        };
        if let Some(send) = &protection.send {
            if is_new(&send) {
                self.agree(send);
            }
            self.esp.peer_decrypts(send.keys.send.spi);
            if protection.accept.is_none() {
                self.esp.peer_encrypts(send.keys.receive.spi, now);
            }
        } else if before.send.is_some() && protection.revision > 0 {
            self.esp.stop(now);
        }
        if let Some(accept) = protection.accept.as_ref().filter(is_new) {
            self.agree(accept);
        }
    }

    /// Retires all keys, for example because the peer was removed or no longer needs encryption.
    pub(super) fn stop(&mut self, now: Duration) {
        self.protection = Protection::default();
        self.esp.stop(now);
    }

    /// Removes all keys at once. The negotiated keys stay recorded, so that they are never installed again.
    pub(super) fn revoke(&mut self) {
        self.esp.revoke();
    }

    fn agree(&mut self, Agreement { keys, .. }: &Agreement) {
        let direction = |keys: &DirectionKeys| EspDirection { spi: keys.spi, key: EspKey::new(keys.esp) };
        self.esp.agree(direction(&keys.receive), direction(&keys.send));
    }

    /// Records which keys the kernel has. Returns true if the kernel has lost a key.
    pub(super) fn observe(&mut self, observed: &Rows) -> bool {
        self.esp.observe(observed)
    }

    /// Removes retired keys whose grace period has ended.
    pub(super) fn forget_old(&mut self, now: Duration) {
        self.esp.forget_old(now);
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.esp.deadline()
    }

    /// Returns true if VXLAN traffic to the peer is encrypted.
    pub(super) fn encrypts(&self) -> bool {
        self.esp.outbound_spi().is_some()
    }

    /// Returns the desired IPsec states and policies: none once the last key is removed.
    pub(super) fn rows(&self, vxlan_ports: &BTreeSet<u16>) -> Vec<Row> {
        self.esp.rows(vxlan_ports)
    }
}
