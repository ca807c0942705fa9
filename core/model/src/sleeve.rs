//! Types for the sleeve, the userspace UDP tunnel between agents: endpoints, keys, ciphers and the overhead of each tunnel
//! type.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER_PERMISSIVE;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::name::shorten;
use crate::{Family, NotServed, Port};

/// Size in bytes of the sleeve's frame header, which precedes the encapsulated packet.
const FRAME_HEADER: u32 = 22;
/// Size in bytes of the authentication tag of an encrypted frame.
const TAG: u32 = 16;

/// The sleeve (userspace tunnel) endpoint that a node publishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SleeveEnd {
    /// The UDP port on which the node's agent receives frames.
    pub port: Port,
    /// The node's public key. `None` if the node cannot encrypt, for example because it has no password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<PublicKey>,
}

impl SleeveEnd {
    /// The default UDP port of the sleeve.
    pub const PORT: Port = Port::new(8473).unwrap();
    /// Size in bytes of the largest GSO packet whose frames can all be sent with one system call. Setting it as `gso_max_size`
    /// on pod interfaces reduces the CPU cost of a stream by a tenth.
    pub const GSO_MAX_SIZE: u32 = 60_000;
}

/// The public key that authenticates a node (X25519, RFC 7748), written as 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicKey([u8; 32]);

/// The error for text that is not a valid public key.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0:?} is not a public key: expected 64 hexadecimal digits")]
pub struct InvalidPublicKey(String);

impl PublicKey {
    pub const fn from_bytes(bytes: [u8; 32]) -> PublicKey {
        PublicKey(bytes)
    }

    pub const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl FromStr for PublicKey {
    type Err = InvalidPublicKey;
    fn from_str(text: &str) -> Result<PublicKey, InvalidPublicKey> {
        let refused = || InvalidPublicKey(shorten(text));
        let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).map_err(|_| refused())?;
        Ok(PublicKey(bytes.try_into().map_err(|_| refused())?))
    }
}

impl TryFrom<String> for PublicKey {
    type Error = InvalidPublicKey;
    fn try_from(text: String) -> Result<PublicKey, InvalidPublicKey> {
        text.parse()
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> String {
        key.to_string()
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HEXLOWER_PERMISSIVE.encode_write(&self.0, f)
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// How packets between two nodes are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Cipher {
    /// AES-256-GCM: the fastest cipher on processors with AES instructions.
    Aes256Gcm,
    /// ChaCha20-Poly1305 (RFC 8439): the fastest cipher on processors without AES instructions.
    ChaCha20Poly1305,
    /// XSalsa20-Poly1305 (NaCl's secretbox), which Weave uses. Much slower than the other ciphers.
    Secretbox,
}

impl Cipher {
    /// All ciphers, starting with the default.
    pub const ALL: [Cipher; 3] = [Cipher::Aes256Gcm, Cipher::ChaCha20Poly1305, Cipher::Secretbox];

    const fn as_str(self) -> &'static str {
        match self {
            Cipher::Aes256Gcm => "aes-256-gcm",
            Cipher::ChaCha20Poly1305 => "chacha20-poly1305",
            Cipher::Secretbox => "secretbox",
        }
    }
}

impl FromStr for Cipher {
    type Err = NotServed;
    fn from_str(word: &str) -> Result<Cipher, NotServed> {
        let served = "aes-256-gcm, chacha20-poly1305 and secretbox";
        let found = Cipher::ALL.into_iter().find(|cipher| cipher.as_str() == word);
        found.ok_or_else(|| NotServed::new("cipher", word, served))
    }
}

impl TryFrom<String> for Cipher {
    type Error = NotServed;
    fn try_from(word: String) -> Result<Cipher, NotServed> {
        word.parse()
    }
}

impl From<Cipher> for String {
    fn from(cipher: Cipher) -> String {
        cipher.to_string()
    }
}

impl fmt::Display for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl Family {
    /// Returns the bytes that the sleeve adds to a packet on an underlay of this family: the IP, UDP and frame headers, plus
    /// the authentication tag if the frame is encrypted (`is_sealed`).
    pub const fn sleeve_overhead(self, is_sealed: bool) -> u32 {
        let tag = if is_sealed { TAG } else { 0 };
        self.ip_header() + 8 + FRAME_HEADER + tag
    }

    /// Returns the bytes that WireGuard adds to a packet on an underlay of this family: IP, UDP, its own header and a tag.
    pub const fn wireguard_overhead(self) -> u32 {
        self.ip_header() + 8 + 16 + TAG
    }

    const fn ip_header(self) -> u32 {
        match self {
            Family::Ipv4 => 20,
            Family::Ipv6 => 40,
        }
    }

    /// Returns the bytes that VXLAN inside IPsec ESP with AES-GCM adds to a packet, on an underlay of this family and MTU. ESP
    /// pads the encrypted data to a multiple of four bytes (RFC 4303, section 2.4; RFC 4106, section 5).
    pub const fn sealed_vxlan_overhead(self, underlay: u32) -> u32 {
        // Unencrypted part: IP header, SPI and sequence number, initialization vector, and the trailing authentication tag.
        let outer = self.ip_header() + 8 + 8 + TAG;
        // Encrypted part: UDP, VXLAN and Ethernet headers, and the ESP trailer (pad length and next header).
        let inner = 8 + 8 + 14 + 2;
        outer + inner + underlay.saturating_sub(outer) % 4
    }
}
