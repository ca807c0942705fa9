//! What a speaker and its peers are configured with.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU8;

use tartan_model::Family;

use crate::Asn;
use crate::filter::Filter;
use crate::password::Password;
use crate::role::Role;

/// What a speaker says of itself to everybody.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpeakerConfig {
    /// The number of its AS.
    pub asn: Asn,
    /// Its BGP identifier: an IPv4 address that nobody else in the AS has.
    pub router_id: Ipv4Addr,
    /// Names the cluster whose clients it reflects routes for (RFC 4456): `router_id`, or a number that several reflectors of
    /// the same clients share.
    pub cluster_id: Ipv4Addr,
    /// Where packets for it go, by family. Routes of a family that it has no address of are not announced.
    pub addresses: BTreeSet<IpAddr>,
    /// After how many seconds without a message a session ends.
    pub hold_time: u16,
    /// For how many seconds peers keep its routes while it restarts; 0 for not at all.
    pub restart_time: u16,
}

/// A router to exchange routes with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerConfig {
    /// The number of its AS.
    pub asn: Asn,
    /// What the speaker's AS is to the peer's, if that is another one (RFC 9234). The peer may name its own role; with one
    /// that does not fit there is no session.
    pub role: Option<Role>,
    /// It connects, and the speaker waits.
    pub is_passive: bool,
    /// The families of the routes to exchange.
    pub families: BTreeSet<Family>,
    /// For how many seconds it keeps the speaker's routes while that restarts; as long as other peers if None. OPEN tells it, so
    /// that a new time counts from the next session on.
    pub restart_time: Option<u16>,
    /// The most prefixes that it may announce, each with 16 paths on average. With one more its session ends.
    pub max_prefixes: usize,
    /// The password with which both sides sign their packets.
    pub password: Option<Password>,
    /// Its packets are dropped if they have crossed more links than this (RFC 5082).
    pub ttl_security: Option<NonZeroU8>,
    /// How often the speaker's own AS may be in the AS path of its routes before they count as loops.
    pub allowed_own_as: usize,
    /// Which routes it gets.
    pub advertise: Export,
    /// The speaker is its route reflector (RFC 4456). Internal peers that are no clients need [`Export::All`], too, to get the
    /// clients' routes. External peers cannot be clients.
    pub is_client: bool,
    /// Where it sends packets for routes that the speaker has learned.
    pub next_hop: NextHopMode,
    /// Filters the routes that it announces.
    pub import: Vec<Filter>,
    /// Filters the routes that it gets. The speaker heeds NO_EXPORT and NO_ADVERTISE before that: if a filter adds one, it is
    /// meant for the peer.
    pub export: Vec<Filter>,
}

/// Which routes a peer gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Export {
    /// Those that the speaker announces itself.
    Own,
    /// Those and the ones that it has learned, as far as BGP lets them pass.
    All,
}

/// Selects the next hop of learned routes that are passed on. That of the speaker's own prefixes is always the speaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextHopMode {
    /// Internal peers get the learned next hop, external ones the speaker (RFC 4271, section 5.1.3).
    Auto,
    /// All get the speaker.
    Own,
    /// All get the learned next hop.
    Keep,
}

impl PeerConfig {
    /// Configures a peer that exchanges routes of both families and gets the speaker's own ones.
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

    /// Whether a session can go on with this configuration instead of another one.
    pub(crate) fn keeps_session(&self, other: &PeerConfig) -> bool {
        // Without `..`, so that the compiler asks on which side a new setting belongs.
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
