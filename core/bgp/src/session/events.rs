//! The inputs, outputs and states of a BGP session.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::time::Duration;

use tartan_model::Family;

use crate::capability::GracefulRestart;
use crate::refresh::Refresh;
use crate::role::Role;
use crate::update::{Decoding, Update};

/// Identifies a TCP connection. The code that owns the sockets assigns the numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// An event on one of a session's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionInput<'a> {
    /// The requested outgoing connection is open.
    Connected(ConnectionId),
    /// The requested outgoing connection failed for the given reason.
    NotConnected(&'a str),
    /// The peer has connected.
    Accepted(ConnectionId),
    /// Bytes received from the peer.
    Received(ConnectionId, &'a [u8]),
    /// The peer has closed the connection, or it broke.
    Closed(ConnectionId),
}

/// An action that a session requests, or an event that it reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionOutput {
    /// Connect to the peer.
    Connect,
    /// Send these bytes on the connection.
    Send(ConnectionId, Vec<u8>),
    /// Close the connection after all pending bytes are sent.
    Close(ConnectionId),
    /// The session is established.
    Up(Negotiated),
    /// The peer announced or withdrew routes.
    Update(Update),
    /// A ROUTE-REFRESH message: the peer requests all routes of a family, or marks the start or end of resending its own.
    Refresh(Refresh, Family),
    /// The session has ended.
    Down(Down),
}

/// The session parameters that both sides negotiated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Negotiated {
    /// The connection that the session uses.
    pub connection: ConnectionId,
    /// The peer's BGP identifier.
    pub router_id: Ipv4Addr,
    /// The address families that both sides exchange.
    pub families: BTreeSet<Family>,
    /// The peer's role relative to the local AS, if known (RFC 9234).
    pub role: Option<Role>,
    /// The options for decoding and encoding UPDATE messages.
    pub decoding: Decoding,
    /// The peer's graceful restart capability, if both sides keep each other's routes during a restart.
    pub restart: Option<GracefulRestart>,
    /// True if the peer sends End-of-RIB after announcing all its routes. Many routers do so even if they do not restart
    /// gracefully themselves (RFC 4724, section 3).
    pub sends_end_of_rib: bool,
    /// True if both sides mark the start and end of a route refresh (enhanced route refresh, RFC 7313).
    pub refresh_marks: bool,
}

impl Negotiated {
    /// Returns true if the peer kept forwarding, so that the routes of its previous session are kept until it has announced all
    /// its routes again. `is_renewed` means that this side ended that session to apply new settings.
    pub(crate) fn keeps_routes(&self, family: Family, is_renewed: bool) -> bool {
        let restart = self.restart.as_ref();
        if is_renewed && !restart.is_some_and(|restart| restart.is_restarted) {
            return self.sends_end_of_rib && self.families.contains(&family);
        }
        // Routes of a family that a restarted peer does not list as preserved are removed (RFC 4724, section 4.2).
        restart.is_some_and(|restart| restart.families.contains(&(family, true)))
    }
}

/// Details about the end of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Down {
    /// A human-readable explanation.
    pub reason: String,
    /// How long the peer's routes stay in use, because the peer may only be restarting. `None` removes them at once.
    pub keeps_routes: Option<Duration>,
}

/// The states of RFC 4271, section 8.2.2.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// Waiting before the next connection attempt.
    Idle,
    /// Connecting to the peer.
    Connect,
    /// Waiting for the peer to connect.
    Active,
    /// Waiting for the peer's OPEN.
    OpenSent,
    /// Waiting for the KEEPALIVE with which the peer accepts this side's OPEN.
    OpenConfirm,
    /// Routes are exchanged.
    Established,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
