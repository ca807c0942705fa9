//! Route refresh: sending all routes to a peer again, or receiving them again.

use std::time::Duration;

use tartan_model::Family;

use super::{Peer, Speaker};
use crate::Moment;
use crate::refresh::Refresh;

/// How long a peer may take to announce all its routes again. After that, the routes that are still stale are removed.
pub(super) const REFRESH_TIME: Duration = Duration::from_secs(300);

impl Speaker {
    pub(super) fn refresh(&mut self, peer: &mut Peer, kind: Refresh, family: Family, now: Moment) {
        match kind {
            Refresh::Request => self.announce_again(peer, family),
            // Ignore refresh markers until End-of-RIB. Stale paths may date from before the peer's restart, and End-of-RIB
            // removes those (RFC 7313, section 4).
            _ if peer.awaited.contains(&family) => {}
            Refresh::Begin => {
                self.table.expect_again(peer.id, family);
                peer.stale_until = Some(now + REFRESH_TIME);
            }
            Refresh::End => self.table.sweep(peer.id, family),
        }
    }

    /// Sends all routes of a family to a peer again, including those that it already has.
    fn announce_again(&mut self, peer: &mut Peer, family: Family) {
        // This side also sends refresh markers only after its End-of-RIB.
        let has_marks =
            peer.up.as_ref().is_some_and(|(agreed, _)| agreed.refresh_marks) && !peer.is_end_of_rib_pending;
        if has_marks {
            peer.session.send(Refresh::Begin.encode(family));
        }
        peer.advertised.retain(|prefix, _| prefix.family() != family);
        self.announce_all(peer, family);
        if has_marks {
            peer.session.send(Refresh::End.encode(family));
            self.forward_session_io(peer);
        }
    }
}
