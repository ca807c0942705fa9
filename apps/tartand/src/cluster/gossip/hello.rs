//! What nodes say before they share a key: who they are, and which mesh they are in.
//!
//! A hello is longer than its answer, so that nobody can have this node flood a third one.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tartan_gossip::{Charter, MeshId};
use tartan_model::{NodeId, PublicKey};

/// The first byte of each kind of message. Handshakes begin with [`tartan_handshake::FIRST_BYTE`].
pub(super) const SEALED: u8 = 1;
pub(super) const HELLO: u8 = 2;
pub(super) const WELCOME: u8 = 3;
/// The version of gossip.
const VERSION: u8 = 1;
/// The length of a hello: more than any answer has, whose founder may have a name of 253 bytes.
const LENGTH: usize = 384;

/// A node asks who is there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    node: [u8; 16],
    key: [u8; 32],
    /// The mesh that it is in, if it is in one.
    pub(super) mesh: Option<MeshId>,
}

/// A member's answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Welcome {
    node: [u8; 16],
    key: [u8; 32],
    pub(super) charter: Charter,
}

/// Why a message is not understood.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Strange {
    /// It is of another version of gossip.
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

    /// Reads a whole message.
    pub(super) fn decode(message: &[u8]) -> Result<Hello, Strange> {
        if message.len() == LENGTH { decode(message) } else { Err(Strange::Malformed) }
    }

    /// The node that asks, and its key.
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

    /// Reads a whole message.
    pub(super) fn decode(message: &[u8]) -> Result<Welcome, Strange> {
        decode(message)
    }

    /// The member, and its key.
    pub(super) fn sender(&self) -> (NodeId, PublicKey) {
        (NodeId::from_bytes(self.node), PublicKey::from_bytes(self.key))
    }
}

fn encode(kind: u8, message: &impl Serialize) -> Vec<u8> {
    // Numbers and texts become bytes without fail.
    let body = postcard::to_stdvec(message).unwrap_or_default();
    [[kind, VERSION].as_slice(), &body].concat()
}

fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T, Strange> {
    match message {
        [_, VERSION, body @ ..] => postcard::from_bytes(body).map_err(|_| Strange::Malformed),
        [_, version, ..] => Err(Strange::Version(*version)),
        _ => Err(Strange::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_bytes([1; 16]);
    const KEY: PublicKey = PublicKey::from_bytes([2; 32]);

    #[test]
    fn an_answer_is_read_as_it_was_written_and_shorter_than_the_question() {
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
    fn what_is_no_hello_is_refused() {
        let hello = Hello::new(NODE, KEY, None).encode();
        assert_eq!(Hello::decode(&hello[..LENGTH - 1]), Err(Strange::Malformed));
        let mut other = hello.clone();
        other[1] = 2;
        assert_eq!(Hello::decode(&other), Err(Strange::Version(2)));
        assert_eq!(Welcome::decode(&[WELCOME, VERSION, 0]), Err(Strange::Malformed));
        assert_eq!(Welcome::decode(&[]), Err(Strange::Malformed));
    }
}
