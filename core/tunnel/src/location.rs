//! Tracks the UDP address of a peer, which NAT may change at any time.

use std::net::SocketAddr;

use tartan_model::NodeId;

use crate::TunnelPeer;

/// The address of a peer, as configured and as learned from its encrypted frames.
#[derive(Debug)]
pub(crate) struct Location {
    configured: SocketAddr,
    /// The source of the latest authenticated frame, if the peer is behind NAT.
    learned: Option<SocketAddr>,
    handshake_address: SocketAddr,
    is_behind_nat: bool,
    is_hidden: bool,
}

impl Location {
    pub(crate) fn new(id: &NodeId, config: &TunnelPeer) -> Location {
        Location {
            configured: config.address,
            learned: None,
            handshake_address: config.handshake_address(id),
            is_behind_nat: config.is_behind_nat,
            is_hidden: config.is_hidden,
        }
    }

    /// Applies a new configuration, and returns true if the configured address changed.
    pub(crate) fn configure(&mut self, id: &NodeId, config: &TunnelPeer) -> bool {
        let has_moved = self.configured != config.address;
        // Keep a learned address that matches the router's new IP address. Frames from it usually arrive before gossip reports
        // the change, and only frames reveal the port.
        let is_current =
            |learned: &SocketAddr| !has_moved || config.is_hidden && learned.ip() == config.address.ip();
        let learned = self.learned.filter(|_| config.is_behind_nat).filter(is_current);
        *self = Location { learned, ..Location::new(id, config) };
        has_moved
    }

    /// Returns the address that frames are sent to.
    pub(crate) fn current(&self) -> SocketAddr {
        self.learned.unwrap_or(self.configured)
    }

    pub(crate) fn configured(&self) -> SocketAddr {
        self.configured
    }

    pub(crate) fn learned(&self) -> Option<SocketAddr> {
        self.learned
    }

    /// See [`TunnelPeer::handshake_address`].
    pub(crate) fn handshake_address(&self) -> SocketAddr {
        self.handshake_address
    }

    /// Returns the address that handshakes are sent to. The configured address of a hidden peer is only a guess, and another node
    /// behind the same router would answer with the wrong key.
    pub(crate) fn for_handshakes(&self) -> Option<SocketAddr> {
        if self.is_hidden { self.learned } else { Some(self.configured) }
    }

    pub(crate) fn is_hidden(&self) -> bool {
        self.is_hidden
    }

    /// Records the source of an authenticated frame, and returns true if it is new.
    pub(crate) fn follow(&mut self, from: SocketAddr) -> bool {
        self.is_behind_nat && self.learned.replace(from) != Some(from)
    }

    /// Forgets the port of a hidden peer that has stopped answering, because its router may give that port to another node.
    pub(crate) fn on_silence(&mut self) {
        self.learned.take_if(|_| self.is_hidden);
    }
}
