//! The cryptography of a handshake: Noise `XXpsk3` (noiseprotocol.org, revision 34). The pre-shared key (psk) is the result of
//! a SPAKE2 exchange over the password.
//!
//! 1. The initiator ([`Caller`]) sends `e` and its SPAKE2 share.
//! 2. The responder ([`Answerer`]) sends `e, ee, s, es` and its own share. If the passwords match, both sides now have the same
//!    psk.
//! 3. The initiator sends `s, se, psk` and a payload. This authenticates the initiator.
//! 4. The responder sends a payload on the new [`Channel`]. This authenticates the responder.
//!
//! These messages do not allow offline password guessing: each guess needs a handshake.

use ring::hkdf;
use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, DefaultResolver};
use snow::{Builder, HandshakeState, StatelessTransportState, types};
use spake2::{Ed25519Group, Spake2};
use tartan_model::PublicKey;
use zeroize::Zeroizing;

use crate::identity::Identity;
use crate::password::{ClusterId, PasswordKey};
use crate::random::{self, ForSpake2, Source};

/// The length of message 1 in bytes.
pub(crate) const MESSAGE_1: usize = 81;
/// The length of message 2 in bytes.
pub(crate) const MESSAGE_2: usize = 129;
const PATTERN: &str = "Noise_XXpsk3_25519_ChaChaPoly_SHA256";
/// The message that mixes in the psk.
const PSK_MESSAGE: usize = 3;
/// Maximum size of a message without its payload, in bytes: two keys and two tags.
const OVERHEAD: usize = 96;

/// The error for a message that is corrupt, or whose sender has a different password.
#[derive(Debug)]
pub(crate) struct Invalid;

impl From<snow::Error> for Invalid {
    fn from(_: snow::Error) -> Invalid {
        Invalid
    }
}

impl From<spake2::Error> for Invalid {
    fn from(_: spake2::Error) -> Invalid {
        Invalid
    }
}

impl From<ring::error::Unspecified> for Invalid {
    fn from(_: ring::error::Unspecified) -> Invalid {
        Invalid
    }
}

/// The static key, cluster id and password with which a node authenticates.
pub(crate) struct Credentials<'a> {
    pub(crate) identity: &'a Identity,
    pub(crate) cluster: &'a ClusterId,
    pub(crate) password: &'a PasswordKey,
}

/// The initiator's side of a handshake.
pub(crate) struct Caller {
    noise: HandshakeState,
    /// `None` after message 2 was read.
    spake2: Option<Spake2<Ed25519Group>>,
}

/// The responder's side of a handshake, after it has created message 2.
pub(crate) struct Answerer {
    noise: HandshakeState,
}

impl Caller {
    /// Starts a handshake. Returns the initiator's state and message 1.
    pub(crate) fn new(with: &Credentials<'_>, random: &mut dyn Source) -> Result<(Caller, Vec<u8>), Invalid> {
        let mut noise = noise(with, Side::Caller, random)?;
        let (spake2, share) = spake2(with, Side::Caller, random);
        let message = write(&mut noise, &share)?;
        Ok((Caller { noise, spake2: Some(spake2) }, message))
    }

    /// Reads message 2 and returns the responder's public key. The responder has not yet proven that it knows the password.
    /// After an error, the handshake has failed if [`Caller::is_over`] is true; otherwise a valid message 2 may still arrive.
    pub(crate) fn read(&mut self, message: &[u8]) -> Result<PublicKey, Invalid> {
        let share = read(&mut self.noise, message)?;
        let key = Zeroizing::new(self.spake2.take().ok_or(Invalid)?.finish(&share)?);
        self.noise.set_psk(PSK_MESSAGE, &key)?;
        public_key(&self.noise)
    }

    /// Returns true if no further message 2 can be read.
    pub(crate) fn is_over(&self) -> bool {
        self.spake2.is_none()
    }

    /// Returns the established channel, and message 3 with the given payload.
    pub(crate) fn finish(mut self, payload: &[u8]) -> Result<(Channel, Vec<u8>), Invalid> {
        let message = write(&mut self.noise, payload)?;
        Ok((Channel::new(self.noise)?, message))
    }
}

impl Answerer {
    /// Reads message 1. Returns message 2.
    pub(crate) fn new(
        with: &Credentials<'_>,
        message: &[u8],
        random: &mut dyn Source,
    ) -> Result<(Answerer, Vec<u8>), Invalid> {
        let mut noise = noise(with, Side::Answerer, random)?;
        let (spake2, share) = spake2(with, Side::Answerer, random);
        let key = Zeroizing::new(spake2.finish(&read(&mut noise, message)?)?);
        noise.set_psk(PSK_MESSAGE, &key)?;
        let answer = write(&mut noise, &share)?;
        Ok((Answerer { noise }, answer))
    }

    /// Reads message 3, which proves that the initiator knows the password. Returns the established channel and the payload.
    pub(crate) fn finish(mut self, message: &[u8]) -> Result<(Channel, Zeroizing<Vec<u8>>), Invalid> {
        let payload = read(&mut self.noise, message)?;
        Ok((Channel::new(self.noise)?, payload))
    }
}

/// The result of a handshake: an encrypted channel for short messages, and a handshake hash that is unique to the session.
pub(crate) struct Channel {
    transport: StatelessTransportState,
    hash: [u8; 32],
    peer: PublicKey,
    /// The counter of the next message to the peer.
    next: u64,
    /// The lowest counter that is still accepted from the peer.
    expected: u64,
}

impl Channel {
    fn new(noise: HandshakeState) -> Result<Channel, Invalid> {
        let hash: [u8; 32] = noise.get_handshake_hash().try_into().map_err(|_| Invalid)?;
        let peer = public_key(&noise)?;
        Ok(Channel { transport: noise.into_stateless_transport_mode()?, hash, peer, next: 0, expected: 0 })
    }

    /// Returns the peer's public key.
    pub(crate) fn peer(&self) -> PublicKey {
        self.peer
    }

    /// Encrypts a message. Returns its counter and the ciphertext.
    pub(crate) fn seal(&mut self, payload: &[u8]) -> Result<(u64, Vec<u8>), Invalid> {
        let counter = self.next;
        let mut message = vec![0; payload.len() + OVERHEAD];
        let length = self.transport.write_message(counter, payload, &mut message)?;
        message.truncate(length);
        self.next = counter + 1;
        Ok((counter, message))
    }

    /// Decrypts a message. Rejects replays, and messages older than the last one accepted.
    pub(crate) fn open(&mut self, counter: u64, message: &[u8]) -> Result<Zeroizing<Vec<u8>>, Invalid> {
        if counter < self.expected {
            return Err(Invalid);
        }
        let mut payload = Zeroizing::new(vec![0u8; message.len()]);
        let length = self.transport.read_message(counter, message, &mut payload)?;
        payload.truncate(length);
        self.expected = counter + 1;
        Ok(payload)
    }

    /// Derives a 32-byte data path key and a 4-byte nonce prefix from the receiver's seed.
    pub(crate) fn key(&self, seed: &[u8; 32], purpose: &str) -> Result<[u8; 36], Invalid> {
        key(&self.hash, seed, purpose)
    }
}

/// HKDF (RFC 5869) with SHA-256.
fn key(salt: &[u8], secret: &[u8], purpose: &str) -> Result<[u8; 36], Invalid> {
    struct Length;
    impl hkdf::KeyType for Length {
        fn len(&self) -> usize {
            36
        }
    }
    let mut key = [0; 36];
    hkdf::Salt::new(hkdf::HKDF_SHA256, salt)
        .extract(secret)
        .expand(&[purpose.as_bytes()], Length)?
        .fill(&mut key)?;
    Ok(key)
}

enum Side {
    Caller,
    Answerer,
}

fn spake2(with: &Credentials<'_>, side: Side, random: &mut dyn Source) -> (Spake2<Ed25519Group>, Vec<u8>) {
    let [caller, answerer] = ["initiator", "responder"].map(|side| {
        let name = format!("tartan-{side}:{}", with.cluster.as_str());
        spake2::Identity::new(name.as_bytes())
    });
    let password = spake2::Password::new(with.password.bytes());
    match side {
        Side::Caller => Spake2::start_a_with_rng(&password, &caller, &answerer, ForSpake2(random)),
        Side::Answerer => Spake2::start_b_with_rng(&password, &caller, &answerer, ForSpake2(random)),
    }
}

fn noise(with: &Credentials<'_>, side: Side, random: &mut dyn Source) -> Result<HandshakeState, snow::Error> {
    let prologue = format!("tartan-mesh-v1:{}", with.cluster.as_str());
    let resolver = Resolver(Zeroizing::new(random::array(random)));
    let builder = Builder::with_resolver(PATTERN.parse()?, Box::new(resolver))
        .prologue(prologue.as_bytes())?
        .local_private_key(with.identity.private())?;
    match side {
        Side::Caller => builder.build_initiator(),
        Side::Answerer => builder.build_responder(),
    }
}

fn write(noise: &mut HandshakeState, payload: &[u8]) -> Result<Vec<u8>, snow::Error> {
    let mut message = vec![0; payload.len() + OVERHEAD];
    let length = noise.write_message(payload, &mut message)?;
    message.truncate(length);
    Ok(message)
}

fn read(noise: &mut HandshakeState, message: &[u8]) -> Result<Zeroizing<Vec<u8>>, snow::Error> {
    let mut payload = Zeroizing::new(vec![0u8; message.len()]);
    let length = noise.read_message(message, &mut payload)?;
    payload.truncate(length);
    Ok(payload)
}

fn public_key(noise: &HandshakeState) -> Result<PublicKey, Invalid> {
    let bytes = noise.get_remote_static().ok_or(Invalid)?;
    Ok(PublicKey::from_bytes(bytes.try_into().map_err(|_| Invalid)?))
}

/// Provides `snow`'s default algorithms, but takes the ephemeral key from the engine's random generator.
struct Resolver(Zeroizing<[u8; 32]>);

impl CryptoResolver for Resolver {
    fn resolve_rng(&self) -> Option<Box<dyn types::Random>> {
        Some(Box::new(Ephemeral(Some(self.0.clone()))))
    }

    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn types::Dh>> {
        DefaultResolver.resolve_dh(choice)
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn types::Hash>> {
        DefaultResolver.resolve_hash(choice)
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn types::Cipher>> {
        DefaultResolver.resolve_cipher(choice)
    }
}

/// A random source for `snow` that yields one ephemeral key. A second request fails, because it would repeat the key.
struct Ephemeral(Option<Zeroizing<[u8; 32]>>);

impl types::Random for Ephemeral {
    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), snow::Error> {
        let key = self.0.take().filter(|key| key.len() == bytes.len()).ok_or(snow::Error::Rng)?;
        bytes.copy_from_slice(key.as_slice());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::password::PasswordFile;

    /// A fake random source that repeats one byte: `scalar` for the 64-byte SPAKE2 scalar, and `ephemeral` for everything else.
    struct Fixed {
        ephemeral: u8,
        scalar: u8,
    }

    impl Source for Fixed {
        fn fill(&mut self, bytes: &mut [u8]) {
            bytes.fill(if bytes.len() == 64 { self.scalar } else { self.ephemeral });
        }
    }

    const OF_CALLER: Fixed = Fixed { ephemeral: 0x33, scalar: 0x55 };
    const OF_ANSWERER: Fixed = Fixed { ephemeral: 0x44, scalar: 0x66 };

    fn password(text: &str) -> PasswordKey {
        let file = PasswordFile::parse(text.as_bytes()).unwrap();
        PasswordKey::derive(file.passwords().next().unwrap(), &cluster()).unwrap()
    }

    fn cluster() -> ClusterId {
        "example".parse().unwrap()
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// The expected values come from Python's `cryptography`, `spake2` and `noiseprotocol` packages.
    #[test]
    fn every_step_matches_other_implementations() {
        let (cluster, password) = (cluster(), password("correct horse battery staple"));
        assert_eq!(hex(password.bytes()), "648666e2f492d97cfc9457120d000dcb523ee5bddc15c7d6fa0c1ced63cb9e36");
        let [caller, answerer] = [0x11, 0x22].map(|byte| Identity::new([byte; 32]));
        let credentials = |identity| Credentials { identity, cluster: &cluster, password: &password };
        let (of_caller, of_answerer) = (credentials(&caller), credentials(&answerer));

        let (pake, share) = spake2(&of_caller, Side::Caller, &mut { OF_CALLER });
        assert_eq!(hex(&share), "4191b0e696ccc8dbd46aaff1f21a0c557385cd87d208755cc29a9b1f556762c0fc");
        let (_, share) = spake2(&of_answerer, Side::Answerer, &mut { OF_ANSWERER });
        assert_eq!(hex(&share), "42e922490d58965adb20cd9a09e3e46038e2940d99179c1db64375ad437dca9224");
        let psk = pake.finish(&share).unwrap();
        assert_eq!(hex(&psk), "6b7165fa4722fb5c772d6506ee0e938984eb4a132048dcb96a0aa1fb5968e318");

        let (mut caller, message_1) = Caller::new(&of_caller, &mut { OF_CALLER }).unwrap();
        let (answerer, message_2) = Answerer::new(&of_answerer, &message_1, &mut { OF_ANSWERER }).unwrap();
        assert_eq!((message_1.len(), message_2.len()), (MESSAGE_1, MESSAGE_2));
        caller.read(&message_2).unwrap();
        let (caller, message_3) = caller.finish(&[]).unwrap();
        assert_eq!(
            hex(&message_3),
            "6978c61fdae9fad0b8f507d861127efade3990f6d7068522ef68c443e789ce5b\
             9af601497f4f0549906cd2f3c86005a2a7bff06d768292cbc7adda7c47e0a243"
        );
        let (answerer, payload) = answerer.finish(&message_3).unwrap();
        assert!(payload.is_empty());
        for channel in [caller, answerer] {
            assert_eq!(
                hex(&channel.hash),
                "5bb545b087061293952e5e11787034124de6da7e0e922b7638e3127a41a100c7"
            );
        }
    }

    #[test]
    fn derived_keys_match_hkdf_test_vectors() {
        let bytes: Vec<u8> = (0..64).collect();
        let (secret, salt) = bytes.split_at(32);
        let derived = |purpose: &str| hex(&key(salt, secret, purpose).unwrap());
        assert_eq!(
            derived("tartan-esp-v1"),
            "14e288d650feb3629f1b7594e3e8ed171f4d8153d4b6e089be38189716385e9fcf878eb8"
        );
        assert_eq!(
            derived("tartan-sleeve-v1"),
            "ce664d3cc5a33051c5f474f36fb5c8262df9fc2564aabcc918139e38666779ecb9e6c0ad"
        );
    }

    #[test]
    fn wrong_password_or_cluster_fails_at_message_3() {
        let (cluster, other) = (cluster(), "other".parse().unwrap());
        let ours = cluster.clone();
        let (right, wrong) = (password("correct"), password("wrong"));
        let identity = Identity::new([7; 32]);
        let shake = |cluster: &ClusterId, password: &PasswordKey| -> Result<Vec<u8>, Invalid> {
            let with = Credentials { identity: &identity, cluster, password };
            let (mut caller, message) = Caller::new(&with, &mut { OF_CALLER })?;
            let with = Credentials { identity: &identity, cluster: &ours, password: &right };
            let (answerer, message) = Answerer::new(&with, &message, &mut { OF_ANSWERER })?;
            caller.read(&message)?;
            let (_, message) = caller.finish(b"payload")?;
            answerer.finish(&message).map(|(_, payload)| payload.to_vec())
        };
        assert_eq!(shake(&cluster, &right).unwrap(), b"payload");
        assert!(shake(&cluster, &wrong).is_err());
        assert!(shake(&other, &right).is_err());
    }

    #[test]
    fn channel_rejects_replayed_and_old_messages() {
        let (cluster, password, identity) = (cluster(), password("x"), Identity::new([7; 32]));
        let with = Credentials { identity: &identity, cluster: &cluster, password: &password };
        let (mut caller, message) = Caller::new(&with, &mut { OF_CALLER }).unwrap();
        let (answerer, message) = Answerer::new(&with, &message, &mut { OF_ANSWERER }).unwrap();
        let mut damaged = message.clone();
        damaged[40] ^= 1;
        assert!(caller.read(&damaged).is_err() && !caller.is_over());
        caller.read(&message).unwrap();
        let (mut caller, message) = caller.finish(&[]).unwrap();
        let (mut answerer, _) = answerer.finish(&message).unwrap();
        let [(first, one), (second, two), (third, three)] = [1, 2, 3].map(|it| caller.seal(&[it]).unwrap());
        assert_eq!(*answerer.open(second, &two).unwrap(), [2]);
        assert!(answerer.open(second, &two).is_err(), "repeated");
        assert!(answerer.open(first, &one).is_err(), "old");
        assert!(answerer.open(third + 1, &three).is_err(), "wrong counter");
        assert_eq!(*answerer.open(third, &three).unwrap(), [3]);
    }
}
