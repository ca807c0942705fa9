//! Encryption (sealing) and decryption (opening) of tunnel frames.
//!
//! A nonce never repeats under one key: it contains the queue number and the queue's counter, and each direction has its own
//! keys. The frame header is authenticated, too.

use std::collections::BTreeMap;

use crypto_secretbox::{AeadInPlace, KeyInit, XSalsa20Poly1305};
use ring::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use tartan_handshake::DirectionKeys;
use tartan_model::Cipher;

use crate::frame::{HEADER, Header, Label, TAG, queue_of};
use crate::window::ReplayWindow;
use crate::{DropReason, Moment};

/// A key that is initialized for one cipher.
enum Key {
    Aead {
        key: Box<LessSafeKey>,
        salt: [u8; 4],
    },
    /// Secretbox has no associated data, so it authenticates the header by using it as the nonce.
    Secretbox(XSalsa20Poly1305),
}

impl Key {
    fn new(cipher: Cipher, secret: &[u8; 36]) -> Key {
        let [key @ .., s0, s1, s2, s3] = secret;
        let algorithm = match cipher {
            Cipher::Aes256Gcm => &AES_256_GCM,
            Cipher::ChaCha20Poly1305 => &CHACHA20_POLY1305,
            Cipher::Secretbox => return Key::Secretbox(XSalsa20Poly1305::new(key.into())),
        };
        #[allow(clippy::expect_used, reason = "both algorithms take 32 bytes")]
        let key = UnboundKey::new(algorithm, key).expect("a key of 32 bytes");
        Key::Aead { key: Box::new(LessSafeKey::new(key)), salt: [*s0, *s1, *s2, *s3] }
    }

    /// Encrypts in place and returns the authentication tag. Returns `None` only if the text is longer than any datagram.
    fn seal(&self, header: &[u8; HEADER], text: &mut [u8]) -> Option<[u8; TAG]> {
        match self {
            Key::Aead { key, salt } => {
                let tag = key.seal_in_place_separate_tag(nonce(salt, header), Aad::from(header), text);
                tag.ok()?.as_ref().try_into().ok()
            }
            Key::Secretbox(key) => {
                let tag = key.encrypt_in_place_detached(&long_nonce(header).into(), &[], text);
                Some(tag.ok()?.into())
            }
        }
    }

    /// Decrypts in place and returns the length of the plaintext, or `None` if the trailing authentication tag is wrong.
    fn open(&self, header: &[u8; HEADER], sealed: &mut [u8]) -> Option<usize> {
        match self {
            Key::Aead { key, salt } => {
                let text = key.open_in_place(nonce(salt, header), Aad::from(header), sealed);
                Some(text.ok()?.len())
            }
            Key::Secretbox(key) => {
                let (text, tag) = sealed.split_last_chunk_mut::<TAG>()?;
                let nonce = long_nonce(header).into();
                key.decrypt_in_place_detached(&nonce, &[], text, &(*tag).into()).ok()?;
                Some(text.len())
            }
        }
    }
}

/// Builds a nonce from the secret 4-byte salt, followed by the header's queue number and counter.
fn nonce(salt: &[u8; 4], header: &[u8; HEADER]) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..4].copy_from_slice(salt);
    nonce[4..].copy_from_slice(&header[14..]);
    Nonce::assume_unique_for_key(nonce)
}

fn long_nonce(header: &[u8; HEADER]) -> [u8; 24] {
    let mut nonce = [0; 24];
    nonce[..HEADER].copy_from_slice(header);
    nonce
}

/// Numbers the frames from one queue to a peer, and encrypts them if there are keys.
pub(crate) struct Sealer {
    keys: Option<DirectionKeys>,
    key: Option<(Cipher, Key)>,
    source: u32,
    destination: u32,
    counter: u64,
}

impl Sealer {
    /// `source` and `destination` are the node numbers of the sender and the receiver.
    pub(crate) fn new(
        keys: Option<DirectionKeys>,
        cipher: Cipher,
        [source, destination]: [u32; 2],
        counter: u64,
    ) -> Sealer {
        let key = keys.as_ref().map(|keys| (cipher, Key::new(cipher, &keys.sleeve)));
        let destination = keys.as_ref().map_or(destination, |keys| keys.spi);
        Sealer { keys, key, source, destination, counter }
    }

    /// Returns the keys, or `None` if frames are unencrypted.
    pub(crate) fn keys(&self) -> Option<&DirectionKeys> {
        self.keys.as_ref()
    }

    pub(crate) fn queue(&self) -> u8 {
        queue_of(self.counter)
    }

    /// Returns the bytes that a frame adds to its payload: the header, and the tag if it is encrypted.
    pub(crate) fn overhead(&self) -> usize {
        HEADER + if self.key.is_some() { TAG } else { 0 }
    }

    /// Writes a frame's header, and encrypts the frame if there are keys. The payload must already be in place, with room for
    /// the header before it and the tag after it.
    pub(crate) fn close(&mut self, frame: &mut [u8], label: Label) {
        self.counter += 1;
        let cipher = self.key.as_ref().map(|(cipher, _)| *cipher);
        let Sealer { source, destination, counter, .. } = *self;
        let header = Header { label, cipher, hops: 1, source, destination, counter }.encode();
        let Some((place, content)) = frame.split_first_chunk_mut::<HEADER>() else { return };
        *place = header;
        if let Some((_, key)) = &self.key
            && let Some((text, tag)) = content.split_last_chunk_mut::<TAG>()
        {
            match key.seal(&header, text) {
                Some(computed) => *tag = computed,
                // Never send the plaintext if encryption fails.
                None => text.fill(0),
            }
        }
    }
}

/// Returns the initial counter of a queue: the current time in units of 64 ns. That is higher than any counter that an earlier
/// sender can have reached.
pub(crate) fn first_counter(queue: u8, now: Moment) -> u64 {
    let steps = u64::try_from(now.as_nanos() / 64).unwrap_or(u64::MAX);
    (u64::from(queue) << 56) | (steps & (u64::MAX >> 8))
}

/// Decrypts the frames that a peer encrypts with one set of keys.
pub(crate) struct Opener {
    keys: DirectionKeys,
    ready: BTreeMap<Cipher, Key>,
    /// One replay window for each of the sender's queues.
    windows: BTreeMap<u8, ReplayWindow>,
}

impl Opener {
    pub(crate) fn new(keys: DirectionKeys) -> Opener {
        Opener { keys, ready: BTreeMap::new(), windows: BTreeMap::new() }
    }

    pub(crate) fn keys(&self) -> &DirectionKeys {
        &self.keys
    }

    /// Decrypts a frame in place and returns the length of its payload. Only authenticated frames advance the replay window.
    pub(crate) fn open(
        &mut self,
        cipher: Cipher,
        header: &Header,
        frame: &mut [u8],
    ) -> Result<usize, DropReason> {
        let (bytes, sealed) = frame.split_first_chunk_mut::<HEADER>().ok_or(DropReason::Malformed)?;
        let key = self.ready.entry(cipher).or_insert_with(|| Key::new(cipher, &self.keys.sleeve));
        let length = key.open(bytes, sealed).ok_or(DropReason::Forged)?;
        let window = self.windows.entry(header.source_queue()).or_default();
        if window.accept(header.counter) { Ok(length) } else { Err(DropReason::Replayed) }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]
mod tests {
    use super::*;
    use crate::frame::Kind;

    const TEXT: &[u8] = b"a packet";

    fn keys() -> DirectionKeys {
        DirectionKeys { spi: 0x1234, sleeve: std::array::from_fn(|at| at as u8), esp: [0; 36] }
    }

    fn sealed(sealer: &mut Sealer) -> Vec<u8> {
        let mut frame = [&[0; HEADER][..], TEXT, &[0; TAG]].concat();
        let label = Label { kind: Kind::Ip, queue: 0, has_partial_checksum: false, continues: false };
        sealer.close(&mut frame, label);
        frame
    }

    fn open(opener: &mut Opener, frame: &[u8]) -> Result<Vec<u8>, DropReason> {
        let (header, mut frame) = (Header::decode(frame).unwrap(), frame.to_vec());
        let length = opener.open(header.cipher.unwrap(), &header, &mut frame)?;
        Ok(frame[HEADER..][..length].to_vec())
    }

    #[test]
    fn a_frame_opens_once_and_only_unchanged() {
        for cipher in Cipher::ALL {
            let mut sealer = Sealer::new(Some(keys()), cipher, [1, 2], 7);
            let mut opener = Opener::new(keys());
            let frame = sealed(&mut sealer);
            assert_eq!(Header::decode(&frame).unwrap().destination, 0x1234);
            assert!(!frame.windows(TEXT.len()).any(|part| part == TEXT));
            for at in 0..frame.len() {
                let mut other = frame.clone();
                other[at] ^= 1;
                // Skip the bit flips that make the header invalid or mark the frame as unencrypted.
                if Header::decode(&other).is_some_and(|header| header.cipher.is_some()) {
                    assert_eq!(open(&mut opener, &other), Err(DropReason::Forged), "{cipher} {at}");
                }
            }
            assert_eq!(open(&mut opener, &frame).unwrap(), TEXT);
            assert_eq!(open(&mut opener, &frame), Err(DropReason::Replayed));
            assert_ne!(sealed(&mut sealer)[HEADER..], frame[HEADER..], "each frame must use a new nonce");
        }
    }

    #[test]
    fn a_restarted_sender_does_not_reuse_counters() {
        let start = Moment::from_secs(1000);
        let mut sealer = Sealer::new(Some(keys()), Cipher::Aes256Gcm, [1, 2], first_counter(3, start));
        let frames: Vec<_> = (0..1000).map(|_| sealed(&mut sealer)).collect();
        let last = Header::decode(frames.last().unwrap()).unwrap();
        assert_eq!(last.source_queue(), 3);
        assert!(last.counter < first_counter(3, start + Moment::from_micros(100)));
        assert_ne!(first_counter(4, start), first_counter(3, start));
    }
}
