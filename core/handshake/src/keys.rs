//! The keys of the data path between two nodes.

use std::fmt;

use tartan_model::{Cipher, NodeId};
use zeroize::Zeroize;

/// The anti-replay window of the sleeve (the userspace UDP tunnel), in packets.
pub const SLEEVE_WINDOW: u16 = 8192;
/// The anti-replay window of ESP, in packets. This is the kernel's maximum (`XFRMA_REPLAY_ESN_MAX`).
pub const ESP_WINDOW: u16 = 4096;

/// The keys between this node and a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerKeys {
    /// The keys for packets to the peer.
    pub send: DirectionKeys,
    /// The keys for packets from the peer.
    pub receive: DirectionKeys,
    pub peer: NodeId,
    /// The peer's static public key.
    pub fingerprint: [u8; 32],
    /// The line of this node's password file that the handshake used, counted from 1.
    pub password_line: u8,
}

/// The keys for one direction. They are zeroed on drop and never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct DirectionKeys {
    /// The Security Parameter Index, which the receiver chooses and uses to look up the keys. It is above 255 (RFC 4303,
    /// section 2.1).
    pub spi: u32,
    /// Key material for the sleeve tunnel: a 32-byte key and a 4-byte nonce prefix.
    pub sleeve: [u8; 36],
    /// Key material for ESP: a 32-byte key and a 4-byte salt (RFC 4106, section 8.1).
    pub esp: [u8; 36],
}

impl Drop for DirectionKeys {
    fn drop(&mut self) {
        self.sleeve.zeroize();
        self.esp.zeroize();
    }
}

impl fmt::Debug for DirectionKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DirectionKeys({:#010x})", self.spi)
    }
}

/// The keys and parameters that two nodes negotiated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Agreement {
    pub keys: PeerKeys,
    /// The cipher of the sleeve tunnel.
    pub cipher: Cipher,
    /// The anti-replay window of the peer's sleeve tunnel, in packets.
    pub sleeve_window: u16,
    /// The peer's ESP anti-replay window, in packets. `None` if either kernel lacks ESP.
    pub esp_window: Option<u16>,
}

/// The set of ciphers that a node accepts for the sleeve tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ciphers(u8);

impl Ciphers {
    /// Returns a set with only the given cipher, for a configuration that names one.
    pub fn only(cipher: Cipher) -> Ciphers {
        Ciphers(bit(cipher))
    }

    /// Returns the ciphers that are fast on this machine, plus secretbox for peers that are configured to use it. AES is left
    /// out if the CPU has no AES instructions.
    pub fn automatic(has_aes_instructions: bool) -> Ciphers {
        let is_slow = |cipher: &Cipher| *cipher == Cipher::Aes256Gcm && !has_aes_instructions;
        let ciphers = Cipher::ALL.into_iter().filter(|cipher| !is_slow(cipher));
        Ciphers(ciphers.map(bit).fold(0, |all, one| all | one))
    }

    /// Returns the best cipher that both sides accept.
    pub(crate) fn common(self, other: Ciphers) -> Option<Cipher> {
        Cipher::ALL.into_iter().find(|cipher| self.0 & other.0 & bit(*cipher) != 0)
    }

    pub(crate) fn from_bits(bits: u8) -> Ciphers {
        Ciphers(bits)
    }

    pub(crate) fn bits(self) -> u8 {
        self.0
    }
}

/// Returns the bit that represents a cipher on the wire.
fn bit(cipher: Cipher) -> u8 {
    match cipher {
        Cipher::Aes256Gcm => 1,
        Cipher::ChaCha20Poly1305 => 2,
        Cipher::Secretbox => 4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_choose_the_same_cipher() {
        let (fast, slow) = (Ciphers::automatic(true), Ciphers::automatic(false));
        let secretbox = Ciphers::only(Cipher::Secretbox);
        for (one, other, cipher) in [
            (fast, fast, Some(Cipher::Aes256Gcm)),
            (fast, slow, Some(Cipher::ChaCha20Poly1305)),
            (slow, slow, Some(Cipher::ChaCha20Poly1305)),
            (slow, secretbox, Some(Cipher::Secretbox)),
            (Ciphers::only(Cipher::Aes256Gcm), secretbox, None),
        ] {
            assert_eq!((one.common(other), other.common(one)), (cipher, cipher), "{one:?} {other:?}");
        }
    }

    #[test]
    fn keys_are_not_printed() {
        let keys = DirectionKeys { spi: 0x1234, sleeve: [0xab; 36], esp: [171; 36] };
        assert_eq!(format!("{keys:?}"), "DirectionKeys(0x00001234)");
    }
}
