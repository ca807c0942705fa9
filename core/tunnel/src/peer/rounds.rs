//! Probe rounds, which find out whether a peer is reachable directly, and otherwise through which relay.

use std::net::SocketAddr;
use std::time::Duration;

use tartan_model::NodeId;

use crate::next_hop::{RelayPath, Way};
use crate::path::{Path, SMALLEST};
use crate::peer::Peer;
use crate::probe::Probe;
use crate::{DropReason, Moment};

/// Maximum interval between direct probes while the peer is reached through a relay.
const DIRECT_PROBE_INTERVAL: Duration = Duration::from_secs(4);

/// The interval between searches for a relay while the direct path is lossy.
const RELAY_SEARCH: Duration = Duration::from_secs(1);
/// The pause in the search for a relay after one turned out to be no better than the direct path.
const RELAY_PAUSE: Duration = Duration::from_secs(60);
/// A relay is kept only if its loss is this many percentage points below that of the direct path.
const RELAY_GAIN: u8 = 15;

/// A datagram to send, with its destination address.
type Sent = (SocketAddr, Vec<u8>);

impl Peer {
    /// Ends and begins the probe rounds that are due. Returns the probes to send, and whether to search for a relay. `through`
    /// is the route via the current relay.
    pub(crate) fn probes(&mut self, through: Option<Way>, now: Moment) -> (Vec<Sent>, bool) {
        let (mut is_lost, sizes) = tick(&mut self.path, now);
        if is_lost && self.path.is_alive() == Some(false) {
            self.location.on_silence();
        }
        let mut probes = self.ask(&sizes, self.token, &self.straight(), now);
        if let Some((mut detour, way)) = self.detour.take().zip(through) {
            let (is_detour_lost, sizes) = tick(&mut detour.path, now);
            is_lost |= is_detour_lost;
            probes.extend(self.ask(&sizes, self.token ^ detour.token(), &way, now));
            let losses = detour.path.loss().zip(self.path.loss());
            if losses.is_some_and(|(relayed, straight)| relayed + RELAY_GAIN > straight) {
                self.relay_search_at = now + RELAY_PAUSE;
            } else if detour.path.is_alive() != Some(false) {
                self.path.begin_by(now + DIRECT_PROBE_INTERVAL);
                self.detour = Some(detour);
            }
        }
        let is_searching = self.wants_better_path() && now >= self.relay_search_at;
        if is_searching {
            self.relay_search_at = now + RELAY_SEARCH;
        }
        (probes, self.may_be_relayed() && (is_searching || is_lost && self.is_cut_off()))
    }

    /// Returns one probe to the peer through each candidate relay. Each entry of `relays` has the relay's ID, the route, and
    /// the largest datagram that the link to the relay accepts.
    pub(crate) fn probe_through(&mut self, relays: Vec<(NodeId, Way, u16)>, now: Moment) -> Vec<Sent> {
        self.asked.clear();
        let mut probes = Vec::new();
        for (relay, way, limit) in relays {
            let detour = RelayPath::new(relay, limit, now);
            probes.extend(self.ask(&[SMALLEST.min(limit)], self.token ^ detour.token(), &way, now));
            self.asked.push(detour);
        }
        probes
    }

    /// Builds the reply to a probe from the peer's queue `queue`. `way` is the route back, through the same relay as the probe,
    /// if any.
    pub(crate) fn answer(&mut self, probe: Probe, queue: u8, way: &Way) -> Option<Vec<u8>> {
        self.probe(Probe { is_answer: true, ..probe }, Some(queue), way, 0)
    }

    /// Processes a probe reply. A direct reply ends relaying, unless the direct path is lossy. If a relay is needed, the first
    /// candidate through which a reply arrives becomes the relay.
    pub(crate) fn on_answer(&mut self, probe: Probe, now: Moment) -> Result<(), DropReason> {
        let through = probe.token ^ self.token;
        if through == 0 {
            self.path.on_answer(probe.size, probe.sent, now);
            if self.is_direct_path_good() {
                self.detour = None;
            }
            return Ok(());
        }
        if let Some(detour) = self.detour.as_mut().filter(|detour| detour.token() == through) {
            detour.path.on_answer(probe.size, probe.sent, now);
            return Ok(());
        }
        let asked = self.asked.iter().position(|detour| detour.token() == through);
        let asked = asked.ok_or(DropReason::Forged)?;
        if self.is_cut_off() || self.wants_better_path() {
            let mut detour = self.asked.swap_remove(asked);
            if self.path.loss().is_some() {
                detour.path.measure_loss(now);
            }
            self.detour = Some(detour);
        }
        Ok(())
    }

    /// Returns true if the direct path answered its last round and is not lossy.
    pub(super) fn is_direct_path_good(&self) -> bool {
        self.path.lost() == 0 && self.path.loss().is_none()
    }

    fn wants_better_path(&self) -> bool {
        self.path.loss().is_some() && self.detour.is_none()
    }

    /// Returns true if the last round got no reply on the direct path, nor on the relayed path if there is one.
    fn is_cut_off(&self) -> bool {
        self.path.lost() > 0 && self.detour.as_ref().is_none_or(|detour| detour.path.lost() > 0)
    }

    fn ask(&mut self, sizes: &[u16], token: u64, way: &Way, now: Moment) -> Vec<Sent> {
        let probe = |size| Probe { is_answer: false, size, token, sent: now };
        let ask = |size: &u16| Some((way.to, self.probe(probe(*size), None, way, usize::from(*size))?));
        sizes.iter().filter_map(ask).collect()
    }
}

/// Runs a path's timers. Returns whether a round ended without a reply, and the sizes to probe.
fn tick(path: &mut Path, now: Moment) -> (bool, Vec<u16>) {
    let before = path.lost();
    let sizes = path.tick(now);
    (path.lost() > before, sizes)
}
