//! Negotiation of session parameters from the OPEN messages, and connection collision detection (RFC 4271, section 6.8).

use std::collections::BTreeSet;
use std::time::Duration;

use tartan_model::Family;

use super::{Connection, ConnectionId, Negotiated, Session, SessionConfig, SessionOutput, State};
use crate::capability::GracefulRestart;
use crate::message::{Frame, Message};
use crate::notification::{Cease, Notification};
use crate::open::Open;
use crate::role::Role;
use crate::update::Decoding;
use crate::{Asn, Moment};

/// How long a connection that would lose a collision waits for the peer's OPEN to arrive on the winning connection.
const YIELD_TIME: Duration = Duration::from_secs(1);

/// The OPEN error "Unsupported Capability" (RFC 5492, section 5), which this side sends only for address families.
const NO_COMMON_FAMILY: u8 = 7;

impl SessionConfig {
    /// Returns the local BGP role. Roles do not apply to sessions within one AS.
    pub(super) fn role(&self) -> Option<Role> {
        self.role.filter(|_| self.remote_as != self.local_as)
    }
}

impl Session {
    /// Validates the peer's OPEN against the configuration, resolves a connection collision, and moves to OpenConfirm.
    pub(super) fn agree(&mut self, id: ConnectionId, peer: Open, now: Moment) -> Result<(), Notification> {
        let wrong = |subcode| Notification::new(Notification::OPEN, subcode);
        if peer.asn != self.config.remote_as {
            // Include the AS number in the NOTIFICATION, because BIRD shows it to its operator.
            let asn = peer.asn.to_be_bytes();
            return Err(Notification::with(Notification::OPEN, Notification::WRONG_AS, asn));
        }
        let is_internal = peer.asn == self.config.local_as;
        if peer.router_id == self.config.router_id && is_internal {
            return Err(wrong(3));
        }
        if peer.capabilities.spoken().is_disjoint(&self.config.families) {
            return Err(wrong(NO_COMMON_FAMILY));
        }
        // A peer is not required to announce its role.
        let role = self.config.role().map(|role| BTreeSet::from([role.counterpart() as u8]));
        if role.is_some_and(|role| !peer.capabilities.roles.is_empty() && peer.capabilities.roles != role) {
            return Err(wrong(Notification::WRONG_ROLE));
        }
        if !self.wins(id, &peer, now) {
            return Err(Notification::cease(Cease::Collision));
        }
        let Some(connection) = self.connections.get_mut(&id) else { return Ok(()) };
        connection.hold = Duration::from_secs(peer.hold_time.min(self.config.hold_time).into());
        let has_timer = !connection.hold.is_zero();
        connection.hold_at = has_timer.then(|| now + connection.hold);
        connection.keepalive_at = has_timer.then(|| now + connection.hold / 3);
        connection.peer = Some(peer);
        connection.state = State::OpenConfirm;
        self.outputs.push(SessionOutput::Send(id, Message::Keepalive.encode(&[])));
        Ok(())
    }

    /// Returns true if processing of a message must be delayed. This applies to an OPEN on a connection that will lose the
    /// collision as soon as the OPEN arrives on another connection. If this side answered it, the peer might establish the
    /// session on the losing connection and refuse the other one, and both connections would be closed.
    pub(super) fn yields(&mut self, id: ConnectionId, frame: &Frame<'_>, now: Moment) -> bool {
        let Some(&Connection { is_ours, state: State::OpenSent, yields_until, .. }) =
            self.connections.get(&id)
        else {
            return false;
        };
        let until = yields_until.unwrap_or(now + YIELD_TIME);
        let is_rival = |it: &Connection| it.state == State::OpenSent && it.is_ours != is_ours;
        let yields = now < until
            && frame.message == Message::Open
            && self.connections.values().any(is_rival)
            && Open::decode(frame.body).is_ok_and(|peer| self.keeps_ours(&peer) != is_ours);
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.yields_until = yields.then_some(until);
        }
        yields
    }

    /// Returns true if the locally initiated connection wins a collision. The winner is the connection opened by the side with
    /// the higher BGP identifier or, if the identifiers are equal, the higher AS number (RFC 6286).
    fn keeps_ours(&self, peer: &Open) -> bool {
        (self.config.router_id, self.config.local_as) > (peer.router_id, peer.asn)
    }

    /// Resolves collisions for a connection that has just received the peer's OPEN, and closes the connections that lose to it.
    /// Returns true if this connection is kept.
    fn wins(&mut self, id: ConnectionId, peer: &Open, now: Moment) -> bool {
        let Some(&Connection { is_ours, opened_while_established, .. }) = self.connections.get(&id) else {
            return false;
        };
        let rivals: Vec<(ConnectionId, State, bool)> = self
            .connections
            .iter()
            .filter(|(other, it)| **other != id && it.state >= State::OpenConfirm)
            .map(|(other, it)| (*other, it.state, it.is_ours))
            .collect();
        for (rival, state, rival_is_ours) in rivals {
            if state == State::Established {
                // If the peer supports graceful restart, a new connection means that it has restarted (RFC 4724, section 5). A
                // connection opened before the session was established has simply lost the race.
                if !opened_while_established || self.agreed(rival).is_none() {
                    return false;
                }
                self.outputs.push(SessionOutput::Close(rival));
                self.lose(rival, "the peer has restarted", true, now);
                continue;
            }
            if rival_is_ours != is_ours && is_ours != self.keeps_ours(peer) {
                return false;
            }
            self.refuse(rival, &Notification::cease(Cease::Collision), now);
        }
        true
    }

    /// Returns the peer's graceful restart capability, if both sides keep each other's routes during a restart.
    pub(super) fn agreed(&self, id: ConnectionId) -> Option<&GracefulRestart> {
        let connection = self.connections.get(&id)?;
        let restart = connection.peer.as_ref()?.capabilities.graceful_restart.as_ref()?;
        (connection.is_graceful && !restart.families.is_empty()).then_some(restart)
    }

    /// Returns true if the peer keeps this side's routes when a NOTIFICATION ends the session. This can also hold for a peer
    /// that lists no address family in its graceful restart capability because it loses its own routes on a restart, which is
    /// FRR's default.
    pub(super) fn survives_notifications(&self, id: ConnectionId) -> bool {
        let Some(connection) = self.connections.get(&id) else { return false };
        let peer = connection.peer.as_ref().and_then(|peer| peer.capabilities.graceful_restart.as_ref());
        connection.is_graceful && peer.is_some_and(|restart| restart.notification)
    }

    pub(super) fn decoding(&self, id: ConnectionId) -> Decoding {
        let capabilities = self.connections.get(&id).and_then(|it| Some(&it.peer.as_ref()?.capabilities));
        // This side accepts multiple paths (ADD-PATH) in all configured address families.
        let has_path_ids = |family| {
            self.config.families.contains(&family)
                && capabilities.is_some_and(|peer| peer.sends_paths.contains(&family))
        };
        Decoding {
            is_internal: self.config.remote_as == self.config.local_as,
            four_byte_as: capabilities.is_some_and(|peer| peer.asn.is_some()),
            ipv4_by_ipv6: capabilities.is_some_and(|peer| peer.ipv4_by_ipv6),
            ipv4_path_ids: has_path_ids(Family::Ipv4),
            ipv6_path_ids: has_path_ids(Family::Ipv6),
        }
    }

    /// Returns the error text for a connection that this side closes. It includes both AS numbers if they differ, or the role
    /// that the peer must have.
    pub(super) fn describe_local_error(&self, reason: &Notification) -> String {
        match (reason.code, reason.subcode, reason.data.as_slice()) {
            (Notification::OPEN, Notification::WRONG_AS, [a, b, c, d]) => {
                let (asn, expected) = (Asn::from_be_bytes([*a, *b, *c, *d]), self.config.remote_as);
                format!("the peer is AS {asn}, but AS {expected} is configured for it")
            }
            (Notification::OPEN, Notification::WRONG_ROLE, _) => format!("{reason}; {}", self.wanted_role()),
            (Notification::OPEN, NO_COMMON_FAMILY, _) => {
                format!("{reason}; enable IPv4 or IPv6 unicast for this session on the peer")
            }
            _ => reason.to_string(),
        }
    }

    /// Returns the error text for a connection that the peer closed. It includes the AS number or role that the peer rejects.
    pub(super) fn describe_peer_error(&self, reason: &Notification) -> String {
        let words = format!("the peer ended the session: {reason}");
        match (reason.code, reason.subcode) {
            (Notification::OPEN, Notification::WRONG_AS) => {
                format!("{words}; it is not configured to accept AS {}", self.config.local_as)
            }
            (Notification::OPEN, Notification::WRONG_ROLE) => format!("{words}; {}", self.wanted_role()),
            _ => words,
        }
    }

    /// Returns a text that names the role the peer must have. Without a local role, the text says that the peer requires one.
    fn wanted_role(&self) -> String {
        match self.config.role() {
            Some(role) => {
                format!("its role must be {:?}, because the local role is {role:?}", role.counterpart())
            }
            None => "it requires a BGP role to be set on this node".into(),
        }
    }

    pub(super) fn negotiated(&self, id: ConnectionId) -> Option<Negotiated> {
        let peer = self.connections.get(&id)?.peer.as_ref()?;
        Some(Negotiated {
            connection: id,
            router_id: peer.router_id,
            families: peer.capabilities.spoken().intersection(&self.config.families).copied().collect(),
            role: self.config.role().map(Role::counterpart),
            decoding: self.decoding(id),
            restart: self.agreed(id).cloned(),
            sends_end_of_rib: peer.capabilities.graceful_restart.is_some(),
            refresh_marks: peer.capabilities.enhanced_refresh,
        })
    }
}
