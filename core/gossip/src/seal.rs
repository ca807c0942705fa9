//! Sealing messages, so that only members read them and write new ones.

use crypto_secretbox::{AeadInPlace, KeyInit, XSalsa20Poly1305};
use zeroize::Zeroizing;

use crate::env::Random;

/// The first two bytes of a sealed message: its kind, and the version of gossip.
const HEADER: [u8; 2] = [1, 1];
const NONCE: usize = 24;
const TAG: usize = 16;

/// Seals messages by one key, and opens those that were sealed by any of several: while keys are changed, some members have the
/// new ones already.
pub struct Sealer {
    keys: Vec<XSalsa20Poly1305>,
    nonces: Random,
}

impl Sealer {
    /// A sealer that uses the first key. The seed has to be random, and another one each time: a nonce must not repeat.
    pub fn new(keys: Vec<Zeroizing<[u8; 32]>>, seed: [u8; 32]) -> Sealer {
        let keys = keys.iter().map(|key| XSalsa20Poly1305::new((&**key).into())).collect();
        Sealer { keys, nonces: Random::new(seed) }
    }

    /// A message as it leaves the node: 1 and the version, a nonce of 24 bytes, and the secretbox. Without a key it is empty.
    pub fn seal(&mut self, plain: &[u8]) -> Vec<u8> {
        let Some(key) = self.keys.first() else { return Vec::new() };
        let (nonce, mut text) = (self.nonces.bytes::<NONCE>(), plain.to_vec());
        match key.encrypt_in_place_detached(&nonce.into(), &[], &mut text) {
            Ok(tag) => [HEADER.as_slice(), &nonce, &tag, &text].concat(),
            Err(_) => Vec::new(),
        }
    }

    /// The message behind a sealed one. None if no key opens it.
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
    fn only_who_has_the_key_opens_a_message_and_only_unchanged() {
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
        assert_ne!(sealer_of_one.seal(b"a message"), sealed, "another nonce");
    }
}
