//! What a node brings into its handshakes.

use tartan_model::{Encryption, NodeId, PublicKey};
use zeroize::Zeroizing;

use crate::exchange::{Channel, Credentials};
use crate::identity::Identity;
use crate::keys::{Agreement, Ciphers, DirectionKeys, PeerKeys};
use crate::password::{ClusterId, PasswordKeys};
use crate::payload::{Offer, PathOffer};
use crate::random::{self, Source};

/// What a node brings into its handshakes.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node.
    pub node: NodeId,
    /// Its static key.
    pub identity: Identity,
    /// Its cluster.
    pub cluster: ClusterId,
    /// The keys of its passwords.
    pub passwords: PasswordKeys,
    /// The ciphers that it accepts for the sleeve.
    pub ciphers: Ciphers,
    /// Whether its kernel has ESP with AES-GCM.
    pub has_esp: bool,
    /// Whether handshakes may come from other addresses than those of peers: nodes behind NAT have some.
    pub accepts_unknown_addresses: bool,
}

impl Config {
    /// What goes into a handshake by a line of the password file.
    pub(crate) fn credentials(&self, line: u8) -> Option<Credentials<'_>> {
        let password = self.passwords.get(line)?;
        Some(Credentials { identity: &self.identity, cluster: &self.cluster, password })
    }

    /// Returns true if a key may be a peer's. With a password, the key of the first contact also counts, and so does any key if
    /// none is known.
    pub(crate) fn trusts(
        &self,
        key: PublicKey,
        published: Option<PublicKey>,
        pinned: Option<PublicKey>,
    ) -> bool {
        let by_password = pinned == Some(key) || published.or(pinned).is_none();
        published == Some(key) || by_password && !self.passwords.are_public()
    }

    /// Offers a way to this node. No other session may have the SPI.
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

/// Makes the keys of both directions. None if the two sides have no cipher in common.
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
