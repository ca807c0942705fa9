//! This node's handshake configuration, and the derivation of session keys from two offers.

use tartan_model::{Encryption, NodeId, PublicKey};
use zeroize::Zeroizing;

use crate::exchange::{Channel, Credentials};
use crate::identity::Identity;
use crate::keys::{Agreement, Ciphers, DirectionKeys, PeerKeys};
use crate::password::{ClusterId, PasswordKeys};
use crate::payload::{Offer, PathOffer};
use crate::random::{self, Source};

/// This node's identity, passwords and capabilities for handshakes.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node's id.
    pub node: NodeId,
    /// This node's static key pair.
    pub identity: Identity,
    /// The id of this node's cluster.
    pub cluster: ClusterId,
    /// The keys derived from this node's passwords.
    pub passwords: PasswordKeys,
    /// The ciphers that this node accepts for the sleeve (the userspace UDP tunnel).
    pub ciphers: Ciphers,
    /// True if this node's kernel supports ESP with AES-GCM.
    pub has_esp: bool,
    /// Whether to accept handshakes from addresses that belong to no known peer, as nodes behind NAT need.
    pub accepts_unknown_addresses: bool,
}

impl Config {
    /// Returns the credentials for a handshake with the password on this line of the password file.
    pub(crate) fn credentials(&self, line: u8) -> Option<Credentials<'_>> {
        let password = self.passwords.get(line)?;
        Some(Credentials { identity: &self.identity, cluster: &self.cluster, password })
    }

    /// Returns true if `key` is acceptable as a peer's static key. The published key always is. With password authentication,
    /// so is the key pinned at first contact, or any key if none is published or pinned.
    pub(crate) fn trusts(
        &self,
        key: PublicKey,
        published: Option<PublicKey>,
        pinned: Option<PublicKey>,
    ) -> bool {
        let by_password = pinned == Some(key) || published.or(pinned).is_none();
        published == Some(key) || by_password && !self.passwords.are_public()
    }

    /// Builds the offer that tells a peer how to encrypt packets for this node. `spi` must not be used by another session.
    pub(crate) fn offer(
        &self,
        spi: u32,
        encryption: Encryption,
        is_trial: bool,
        random: &mut dyn Source,
    ) -> Offer {
        Offer {
            node: self.node,
            is_trial,
            encryption,
            spi,
            seed: Zeroizing::new(random::array(random)),
            sleeve: PathOffer::sleeve(self.ciphers),
            esp: self.has_esp.then(PathOffer::esp),
        }
    }
}

/// Derives the keys for both directions. Returns `None` if the two sides have no cipher in common.
pub(crate) fn agree(channel: &Channel, own: &Offer, peer: &Offer, password_line: u8) -> Option<Agreement> {
    let keys = |offer: &Offer| {
        Some(DirectionKeys {
            spi: offer.spi,
            sleeve: channel.key(&offer.seed, "tartan-sleeve-v1").ok()?,
            esp: channel.key(&offer.seed, "tartan-esp-v1").ok()?,
        })
    };
    let esp = own.esp.and_then(|own| peer.esp.filter(|peer| own.ciphers.common(peer.ciphers).is_some()));
    Some(Agreement {
        cipher: own.sleeve.ciphers.common(peer.sleeve.ciphers)?,
        sleeve_window: peer.sleeve.window,
        esp_window: esp.map(|esp| esp.window),
        keys: PeerKeys {
            send: keys(peer)?,
            receive: keys(own)?,
            peer: peer.node,
            fingerprint: *channel.peer().bytes(),
            password_line,
        },
    })
}
