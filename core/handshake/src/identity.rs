//! A node's static key pair, which identifies it to other nodes.

use std::fmt;

use curve25519_dalek::MontgomeryPoint;
use tartan_model::PublicKey;
use zeroize::Zeroizing;

/// A node's static key pair (X25519, RFC 7748). It is generated once from 32 random bytes and stored on disk. The private key
/// is zeroed on drop and never printed.
#[derive(Clone)]
pub struct Identity {
    private: Zeroizing<[u8; 32]>,
    public: PublicKey,
}

impl Identity {
    /// Creates the key pair from its private key.
    pub fn new(private: [u8; 32]) -> Identity {
        let public = MontgomeryPoint::mul_base_clamped(private).to_bytes();
        Identity { private: Zeroizing::new(private), public: PublicKey::from_bytes(public) }
    }

    /// Returns the public key, which the node publishes.
    pub fn public(&self) -> PublicKey {
        self.public
    }

    pub(crate) fn private(&self) -> &[u8; 32] {
        &self.private
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({})", self.public)
    }
}
