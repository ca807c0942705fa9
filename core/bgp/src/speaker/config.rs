//! Configuration of a speaker and its peers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU8;

use tartan_model::Family;

use crate::Asn;
use crate::filter::Filter;
use crate::password::Password;
use crate::role::Role;

/// The settings of a speaker that apply to all its sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpeakerConfig {
    /// The local AS number.
    pub asn: Asn,
    /// The BGP identifier: an IPv4 address that is unique within the AS.
    pub router_id: Ipv4Addr,
    /// The route reflector cluster ID (RFC 4456): either `router_id`, or a value shared by several reflectors of the same
    /// clients.
    pub cluster_id: Ipv4Addr,
    /// The local addresses to announce as next hops. Routes of a family without such an address are not announced.
    pub addresses: BTreeSet<IpAddr>,
    /// The hold time: a session ends after this many seconds without a message.
    pub hold_time: u16,
    /// Number of seconds for which peers keep the speaker's routes while it restarts. 0 disables graceful restart.
    pub restart_time: u16,
}

/// The settings for one BGP peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerConfig {
    /// The peer's AS number.
    pub asn: Asn,
    /// The role of the local AS relative to an external peer (RFC 9234). If the peer announces a role that does not match, the
    /// session is refused.
    pub role: Option<Role>,
    /// If true, the speaker never connects, and waits for the peer to connect.
    pub is_passive: bool,
    /// The families of the routes to exchange.
    pub families: BTreeSet<Family>,
    /// Number of seconds for which this peer keeps the speaker's routes during a restart. `None` uses the speaker's setting.
    /// The value is sent in OPEN, so a change takes effect with the next session.
    pub restart_time: Option<u16>,
    /// Maximum number of prefixes that the peer may announce, with up to 16 paths each on average. Exceeding it ends the
    /// session.
    pub max_prefixes: usize,
    /// The password with which both sides sign their packets.
    pub password: Option<Password>,
    /// Maximum number of hops to the peer. Packets that have traveled further are dropped (RFC 5082).
    pub ttl_security: Option<NonZeroU8>,
    /// How many times the local AS may appear in the AS path of the peer's routes before they count as loops.
    pub allowed_own_as: usize,
    /// Selects the routes that are announced to the peer.
    pub advertise: Export,
    /// True if the peer is a route reflector client of this speaker (RFC 4456). Internal peers that are not clients also need
    /// [`Export::All`] to receive the clients' routes. External peers cannot be clients.
    pub is_client: bool,
    /// Selects the next hop of learned routes that are announced to the peer.
    pub next_hop: NextHopMode,
    /// Filters for routes received from the peer.
    pub import: Vec<Filter>,
    /// Filters for routes announced to the peer. The speaker honors NO_EXPORT and NO_ADVERTISE before it applies them, so if a
    /// filter adds one of these communities, it affects only the peer.
    pub export: Vec<Filter>,
}

/// Selects the routes that are announced to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Export {
    /// Only the speaker's own prefixes.
    Own,
    /// The speaker's own prefixes, and the learned routes that BGP's rules allow it to pass on.
    All,
}

/// Selects the next hop of learned routes that are passed on. The speaker's own prefixes always have the speaker as next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextHopMode {
    /// Keep the learned next hop for internal peers, and use the speaker's address for external peers (RFC 4271, section
    /// 5.1.3).
    Auto,
    /// Use the speaker's address for all peers.
    Own,
    /// Keep the learned next hop for all peers.
    Keep,
}

impl PeerConfig {
    /// Returns the default settings: both address families are exchanged, and the peer receives only the speaker's own
    /// prefixes.
    pub fn new(asn: Asn, max_prefixes: usize) -> PeerConfig {
        PeerConfig {
            asn,
            role: None,
            is_passive: false,
            families: Family::ALL.into(),
            restart_time: None,
            max_prefixes,
            password: None,
            ttl_security: None,
            allowed_own_as: 0,
            advertise: Export::Own,
            is_client: false,
            next_hop: NextHopMode::Auto,
            import: Vec::new(),
            export: Vec::new(),
        }
    }

    /// Returns true if changing from `other` to this configuration does not require a new session.
    pub(crate) fn keeps_session(&self, other: &PeerConfig) -> bool {
        // No `..` in this pattern, so that adding a field forces a decision on whether changing it restarts the session.
        let PeerConfig {
            asn,
            role,
            is_passive,
            families,
            restart_time: _,
            max_prefixes: _,
            password,
            ttl_security,
            allowed_own_as,
            advertise: _,
            is_client: _,
            next_hop: _,
            import: _,
            export: _,
        } = self;
        *asn == other.asn
            && *role == other.role
            && *is_passive == other.is_passive
            && *families == other.families
            && *password == other.password
            && *ttl_security == other.ttl_security
            && *allowed_own_as == other.allowed_own_as
    }
}
