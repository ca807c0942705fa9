//! The unencrypted messages that nodes exchange before they share a key. They identify the sender and its mesh.
//!
//! A hello is padded to be longer than its answer, so that it cannot be used for an amplification attack.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tartan_gossip::{Charter, MeshId};
use tartan_model::{NodeId, PublicKey};

/// The first byte of each message type. Handshake messages begin with [`tartan_handshake::FIRST_BYTE`].
pub(super) const SEALED: u8 = 1;
pub(super) const HELLO: u8 = 2;
pub(super) const WELCOME: u8 = 3;
const VERSION: u8 = 1;
/// The padded length of a hello, in bytes. It exceeds that of any [`Welcome`], even one with a 253-byte founder name.
const LENGTH: usize = 384;

/// A request for the receiver's identity and mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    node: [u8; 16],
    key: [u8; 32],
    /// The sender's mesh, if it is in one.
    pub(super) mesh: Option<MeshId>,
}

/// A mesh member's answer to a [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Welcome {
    node: [u8; 16],
    key: [u8; 32],
    pub(super) charter: Charter,
}

/// The reason why a message cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DecodeError {
    /// The message uses this other version of the gossip protocol.
    Version(u8),
    Malformed,
}

impl Hello {
    pub(super) fn new(node: NodeId, key: PublicKey, mesh: Option<MeshId>) -> Hello {
        Hello { node: *node.bytes(), key: *key.bytes(), mesh }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = encode(HELLO, self);
        bytes.resize(LENGTH, 0);
        bytes
    }

    /// Decodes a hello, including its type and version bytes. Rejects a hello that is not padded to the full length.
    pub(super) fn decode(message: &[u8]) -> Result<Hello, DecodeError> {
        if message.len() == LENGTH { decode(message) } else { Err(DecodeError::Malformed) }
    }

    pub(super) fn sender(&self) -> (NodeId, PublicKey) {
        (NodeId::from_bytes(self.node), PublicKey::from_bytes(self.key))
    }
}

impl Welcome {
    pub(super) fn new(node: NodeId, key: PublicKey, charter: Charter) -> Welcome {
        Welcome { node: *node.bytes(), key: *key.bytes(), charter }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        encode(WELCOME, self)
    }

    /// Decodes a welcome, including its type and version bytes.
    pub(super) fn decode(message: &[u8]) -> Result<Welcome, DecodeError> {
        decode(message)
    }

    pub(super) fn sender(&self) -> (NodeId, PublicKey) {
        (NodeId::from_bytes(self.node), PublicKey::from_bytes(self.key))
    }
}

fn encode(kind: u8, message: &impl Serialize) -> Vec<u8> {
    // Serializing numbers and strings cannot fail.
    let body = postcard::to_vec(message).unwrap_or_default();
    [[kind, VERSION].as_slice(), &body].concat()
}

fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T, DecodeError> {
    match message {
        [_, VERSION, body @ ..] => postcard::from_bytes(body).map_err(|_| DecodeError::Malformed),
        [_, version, ..] => Err(DecodeError::Version(*version)),
        _ => Err(DecodeError::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_bytes([1; 16]);
    const KEY: PublicKey = PublicKey::from_bytes([2; 32]);

    #[test]
    fn messages_round_trip_and_a_welcome_is_shorter_than_a_hello() {
        let founder = vec!["a".repeat(63); 4].join(".").get(..253).unwrap().parse().unwrap();
        let charter = Charter { id: MeshId([3; 16]), founder, founded_ms: u64::MAX };
        let hello = Hello::new(NODE, KEY, Some(charter.id));
        let welcome = Welcome::new(NODE, KEY, charter);
        assert_eq!(Hello::decode(&hello.encode()), Ok(hello.clone()));
        assert_eq!(Welcome::decode(&welcome.encode()), Ok(welcome.clone()));
        assert_eq!((hello.sender(), welcome.sender()), ((NODE, KEY), (NODE, KEY)));
        assert!(welcome.encode().len() < hello.encode().len());
    }

    #[test]
    fn malformed_messages_and_other_versions_are_rejected() {
        let hello = Hello::new(NODE, KEY, None).encode();
        assert_eq!(Hello::decode(&hello[..LENGTH - 1]), Err(DecodeError::Malformed));
        let mut other = hello.clone();
        other[1] = 2;
        assert_eq!(Hello::decode(&other), Err(DecodeError::Version(2)));
        assert_eq!(Welcome::decode(&[WELCOME, VERSION, 0]), Err(DecodeError::Malformed));
        assert_eq!(Welcome::decode(&[]), Err(DecodeError::Malformed));
    }
}
