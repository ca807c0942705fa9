//! Rounds of probes: whether a peer answers straight, and through which other node it does if not.

use std::net::SocketAddr;
use std::time::Duration;

use tartan_model::NodeId;

use crate::path::{Path, SMALLEST};
use crate::peer::Peer;
use crate::probe::Probe;
use crate::way::{Detour, Way};
use crate::{DropReason, Moment};

/// How often a peer is asked straight at least while other nodes pass datagrams on to it.
const STRAIGHT_AGAIN: Duration = Duration::from_secs(4);

/// The interval between searches for a relay while the straight path is lossy.
const RELAY_SEARCH: Duration = Duration::from_secs(1);
/// The pause in that search after a relay turned out to be no better.
const RELAY_PAUSE: Duration = Duration::from_secs(60);
/// A relay is kept only if its loss is this many percentage points below that of the straight path.
const RELAY_GAIN: u8 = 15;

/// A datagram and its address.
type Sent = (SocketAddr, Vec<u8>);

impl Peer {
    /// Ends and begins the rounds that are due. Returns their probes, and whether other nodes should be asked for help. `through`
    /// is the way by the node that passes datagrams on.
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
                self.path.begin_by(now + STRAIGHT_AGAIN);
                self.detour = Some(detour);
            }
        }
        let is_searching = self.wants_better_path() && now >= self.relay_search_at;
        if is_searching {
            self.relay_search_at = now + RELAY_SEARCH;
        }
        (probes, self.may_be_relayed() && (is_searching || is_lost && self.is_cut_off()))
    }

    /// Asks through other nodes, each with its way and the largest datagram that the link to it takes.
    pub(crate) fn ask_through(&mut self, relays: Vec<(NodeId, Way, u16)>, now: Moment) -> Vec<Sent> {
        self.asked.clear();
        let mut probes = Vec::new();
        for (relay, way, limit) in relays {
            let detour = Detour::new(relay, limit, now);
            probes.extend(self.ask(&[SMALLEST.min(limit)], self.token ^ detour.token(), &way, now));
            self.asked.push(detour);
        }
        probes
    }

    /// Answers a question of the peer's queue, by the way that it came.
    pub(crate) fn answer(&mut self, probe: Probe, queue: u8, way: &Way) -> Option<Vec<u8>> {
        self.probe(Probe { is_answer: true, ..probe }, Some(queue), way, 0)
    }

    /// Takes an answer. Packets go straight again with the first one that came so; else the first node through which there is one
    /// passes them on.
    pub(crate) fn on_answer(&mut self, probe: Probe, now: Moment) -> Result<(), DropReason> {
        let through = probe.token ^ self.token;
        if through == 0 {
            self.path.on_answer(probe.size, probe.sent, now);
            if self.is_straight_good() {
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

    /// Returns true if the straight path answered its last round and is not lossy.
    pub(super) fn is_straight_good(&self) -> bool {
        self.path.lost() == 0 && self.path.loss().is_none()
    }

    fn wants_better_path(&self) -> bool {
        self.path.loss().is_some() && self.detour.is_none()
    }

    /// Whether the last round had no answer by any way in use.
    fn is_cut_off(&self) -> bool {
        self.path.lost() > 0 && self.detour.as_ref().is_none_or(|detour| detour.path.lost() > 0)
    }

    fn ask(&mut self, sizes: &[u16], token: u64, way: &Way, now: Moment) -> Vec<Sent> {
        let probe = |size| Probe { is_answer: false, size, token, sent: now };
        let ask = |size: &u16| Some((way.to, self.probe(probe(*size), None, way, usize::from(*size))?));
        sizes.iter().filter_map(ask).collect()
    }
}

/// Does what is due on a way. Returns whether a round had no answer, and the sizes to probe.
fn tick(path: &mut Path, now: Moment) -> (bool, Vec<u16>) {
    let before = path.lost();
    let sizes = path.tick(now);
    (path.lost() > before, sizes)
}
