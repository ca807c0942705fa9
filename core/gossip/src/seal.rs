//! Authenticated encryption of gossip, so that only members can read or create messages.

use crypto_secretbox::{AeadInPlace, KeyInit, XSalsa20Poly1305};
use zeroize::Zeroizing;

use crate::env::Random;

/// The first two bytes of an encrypted message: the message kind and the gossip protocol version.
const HEADER: [u8; 2] = [1, 1];
const NONCE: usize = 24;
const TAG: usize = 16;

/// Encrypts messages with one key, and decrypts them with any of several keys. During a key rotation, some members already use
/// the new key.
pub struct Sealer {
    keys: Vec<XSalsa20Poly1305>,
    nonces: Random,
}

impl Sealer {
    /// Creates a sealer that encrypts with the first key. The seed must be random and must never be reused, because nonces must
    /// not repeat.
    pub fn new(keys: Vec<Zeroizing<[u8; 32]>>, seed: [u8; 32]) -> Sealer {
        let keys = keys.iter().map(|key| XSalsa20Poly1305::new((&**key).into())).collect();
        Sealer { keys, nonces: Random::new(seed) }
    }

    /// Encrypts a message. The result is the 2-byte header, a 24-byte nonce and the secretbox. It is empty if there is no key.
    pub fn seal(&mut self, plain: &[u8]) -> Vec<u8> {
        let Some(key) = self.keys.first() else { return Vec::new() };
        let (nonce, mut text) = (self.nonces.bytes::<NONCE>(), plain.to_vec());
        match key.encrypt_in_place_detached(&nonce.into(), &[], &mut text) {
            Ok(tag) => [HEADER.as_slice(), &nonce, &tag, &text].concat(),
            Err(_) => Vec::new(),
        }
    }

    /// Decrypts a message. Returns `None` if no key authenticates it.
    pub fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = sealed.strip_prefix(&HEADER)?.split_first_chunk::<NONCE>()?;
        let (tag, sealed) = sealed.split_first_chunk::<TAG>()?;
        self.keys.iter().find_map(|key| {
            let mut text = sealed.to_vec();
            key.decrypt_in_place_detached(&(*nonce).into(), &[], &mut text, &(*tag).into()).ok()?;
            Some(text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealer(keys: &[u8]) -> Sealer {
        Sealer::new(keys.iter().map(|key| Zeroizing::new([*key; 32])).collect(), [keys[0]; 32])
    }

    #[test]
    fn decryption_needs_the_key_and_an_unmodified_message() {
        let mut sealer_of_one = sealer(&[1]);
        let sealed = sealer_of_one.seal(b"a message");
        assert_eq!(sealed.len(), HEADER.len() + NONCE + TAG + 9);
        assert_eq!(sealer(&[2, 1]).open(&sealed).unwrap(), b"a message");
        assert_eq!(sealer(&[2]).open(&sealed), None);
        for at in 0..sealed.len() {
            let mut other = sealed.clone();
            other[at] ^= 1;
            assert_eq!(sealer(&[1]).open(&other), None, "{at}");
        }
        assert_eq!(sealer(&[1]).open(&sealed[..20]), None);
        assert_ne!(sealer_of_one.seal(b"a message"), sealed, "each message has a new nonce");
    }
}
