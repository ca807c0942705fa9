//! The sleeve: the tunnel that agents carry packets in themselves, and what protects them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::name::shorten;
use crate::{Family, NotServed, Port};

/// Bytes of a frame's header before the packet that it carries.
const FRAME_HEADER: u32 = 22;
/// Bytes of the tag that proves a sealed frame's origin.
const TAG: u32 = 16;

/// A node's end of the sleeve, as it publishes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SleeveEnd {
    /// The UDP port that its agent receives frames at.
    pub port: Port,
    /// The public half of its key; `None` if the node cannot encrypt, for example for lack of a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<PublicKey>,
}

impl SleeveEnd {
    /// The port of the sleeve unless the configuration names another.
    pub const PORT: Port = Port::new(8473).unwrap();
    /// The largest super-packet whose frames all leave by one call, in bytes. Where pods' interfaces have it as `gso_max_size`, a
    /// stream costs a tenth less CPU.
    pub const GSO_MAX_SIZE: u32 = 60_000;
}

/// The public half of the key by which a node proves who it is (X25519, RFC 7748), written as 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicKey([u8; 32]);

/// A text that is no public key.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0:?} is not a public key: expected 64 hexadecimal digits")]
pub struct NoPublicKey(String);

impl PublicKey {
    /// The key of these bytes.
    pub const fn from_bytes(bytes: [u8; 32]) -> PublicKey {
        PublicKey(bytes)
    }

    /// The bytes of the key.
    pub const fn bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl FromStr for PublicKey {
    type Err = NoPublicKey;
    fn from_str(text: &str) -> Result<PublicKey, NoPublicKey> {
        let refused = || NoPublicKey(shorten(text));
        let is_hex = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let half = |text: Option<&str>| text.and_then(|text| u128::from_str_radix(text, 16).ok());
        let (high, low) = (half(text.get(..32)), half(text.get(32..)));
        let (high, low) = high.zip(low).filter(|_| is_hex).ok_or_else(refused)?;
        let mut bytes = [0; 32];
        let parts = high.to_be_bytes().into_iter().chain(low.to_be_bytes());
        bytes.iter_mut().zip(parts).for_each(|(to, from)| *to = from);
        Ok(PublicKey(bytes))
    }
}

impl TryFrom<String> for PublicKey {
    type Error = NoPublicKey;
    fn try_from(text: String) -> Result<PublicKey, NoPublicKey> {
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
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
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
    /// AES-256-GCM: the fastest where processors have instructions for AES.
    Aes256Gcm,
    /// ChaCha20-Poly1305 (RFC 8439): the fastest where they have none.
    ChaCha20Poly1305,
    /// XSalsa20-Poly1305, the secretbox of NaCl, as Weave has it: much slower than the others.
    Secretbox,
}

impl Cipher {
    /// All of them, the usual one first.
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
    /// Bytes that the sleeve adds to a packet on an underlay of this family: the headers of IP, UDP and its frame, and the tag
    /// of a sealed one.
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

    /// Bytes that VXLAN in IPsec ESP with AES-GCM adds to a packet on an underlay of this family and MTU. ESP pads what it
    /// encrypts to words of four bytes (RFC 4303, section 2.4; RFC 4106, section 5).
    pub const fn sealed_vxlan_overhead(self, underlay: u32) -> u32 {
        // Behind the IP header: SPI and sequence number, initialization vector, and the tag at the end.
        let outer = self.ip_header() + 8 + 8 + TAG;
        // UDP, VXLAN and Ethernet headers, and behind the packet the length of the padding and the next header.
        let inner = 8 + 8 + 14 + 2;
        outer + inner + underlay.saturating_sub(outer) % 4
    }
}
