//! The speaker's reactions to a peer's BFD session going down or coming up.

use std::net::IpAddr;

use super::Speaker;
use crate::Moment;
use crate::bfd::Failure;
use crate::notification::Cease;

impl Speaker {
    /// Connects to a peer that has become reachable again, unless a session exists. The peer detects this at the same moment,
    /// so the side with the higher address first waits for the other to connect.
    ///
    /// The attempt starts in [`Speaker::tick`], so an earlier attempt that completes before then prevents a second connection.
    pub fn connect(&mut self, address: IpAddr, now: Moment) {
        let at = now + self.connect_delay(address);
        if let Some(peer) = self.peers.get_mut(&address) {
            peer.session.connect(at);
        }
    }

    /// Ends the session with an unreachable peer, and removes its routes. The speaker keeps trying to reconnect.
    pub fn lose(&mut self, address: IpAddr, failure: Failure, now: Moment) {
        let Some(mut peer) = self.peers.remove(&address) else { return };
        if peer.up.is_some() {
            peer.session.reset(Cease::BfdDown, now);
            self.take_session_outputs(address, &mut peer, now);
        } else if failure == Failure::Kernel {
            // The peer was assumed to be restarting, but its whole machine is down.
            self.table.remove_peer(peer.id);
            peer.stale_until = None;
        }
        self.peers.insert(address, peer);
        self.settle(now);
    }
}
