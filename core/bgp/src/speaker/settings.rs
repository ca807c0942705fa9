//! What new settings change: some sessions go on with them, others begin again.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tartan_model::{Cidr, Family};

use super::{LearnedRoute, Peer, PeerConfig, Speaker, learned};
use crate::Moment;
use crate::notification::Cease;
use crate::path::PeerId;

impl Speaker {
    /// Replaces the peers, of which there can be 65,535. A session begins again if its AS number, role, families, password, loop
    /// detection or TTL security changed, or who connects. Routes stay meanwhile. Other settings apply at once, but for the restart time,
    /// which counts from the next session on.
    pub fn set_peers(&mut self, peers: &BTreeMap<IpAddr, PeerConfig>, now: Moment) {
        let ended = |(address, peer): (&IpAddr, &Peer)| {
            let goes_on = peers.get(address).is_some_and(|config| config.keeps_session(&peer.config));
            (!goes_on).then_some(*address)
        };
        for address in self.peers.iter().filter_map(ended).collect::<Vec<_>>() {
            let Some(mut peer) = self.peers.remove(&address) else { continue };
            if let Some(config) = peers.get(&address) {
                self.renew_session(address, &mut peer, config, now);
                self.peers.insert(address, peer);
            } else {
                peer.session.stop(Some(Cease::PeerRemoved));
                self.table.remove_peer(peer.id);
                self.take_session_outputs(address, &mut peer, now);
            }
        }
        let mut changed = Vec::new();
        for (address, config) in peers {
            match self.peers.get_mut(address) {
                Some(peer) if peer.config == *config => {}
                Some(peer) => {
                    self.table.set_import(peer.id, &config.import);
                    if peer.config.is_client != config.is_client {
                        self.table.touch(peer.id);
                    }
                    peer.session.set_restart_time(config.restart_time.unwrap_or(self.config.restart_time));
                    peer.config = config.clone();
                    changed.push(*address);
                }
                None => self.add_peer(*address, config, now),
            }
        }
        for address in changed {
            let Some(mut peer) = self.peers.remove(&address) else { continue };
            self.enforce_limit(&mut peer, now);
            Family::ALL.into_iter().for_each(|family| self.announce_all(&mut peer, family));
            self.peers.insert(address, peer);
        }
        if !self.is_settled {
            self.settles_at.get_or_insert(now + Duration::from_secs(self.config.restart_time.into()));
        }
        self.tick(now);
    }

    /// Returns the prefixes that would have another route with these settings of the peers, each with that route. Peers are
    /// assumed to go on announcing the same, and new ones to announce nothing.
    pub fn plan(&self, peers: &BTreeMap<IpAddr, PeerConfig>) -> Vec<(Cidr, LearnedRoute)> {
        let is_changed = |(address, peer): &(&IpAddr, &Peer)| {
            peers.get(*address).is_none_or(|config| config.import != peer.config.import)
        };
        let mut changed = self.peers.iter().filter(is_changed).peekable();
        if changed.peek().is_none() {
            return Vec::new();
        }
        let mut table = self.table.clone();
        for (address, peer) in changed {
            match peers.get(address) {
                Some(config) => table.set_import(peer.id, &config.import),
                None => table.remove_peer(peer.id),
            }
        }
        let planned = table.take_touched().into_iter().map(|prefix| (prefix, learned(&table, &prefix)));
        planned.filter(|(prefix, planned)| *planned != learned(&self.table, prefix)).collect()
    }

    fn add_peer(&mut self, address: IpAddr, config: &PeerConfig, now: Moment) {
        let Some(id) = self.free_id() else { return };
        self.last_id = id;
        let peer = Peer {
            id,
            config: config.clone(),
            session: self.new_session(address, config, self.is_restarted, now),
            up: None,
            advertised: BTreeMap::new(),
            stale_until: None,
            awaited: config.families.clone(),
            lacks_end: false,
            is_renewed: false,
            discarded: super::Discarded::default(),
        };
        self.peers.insert(address, peer);
    }

    /// The next number that no peer has; None if there are as many peers as numbers.
    fn free_id(&self) -> Option<PeerId> {
        let mut ids = (1..=u16::MAX).map(|step| PeerId(self.last_id.0.wrapping_add(step)));
        ids.find(|id| self.peers.values().all(|peer| peer.id != *id))
    }

    /// Begins the session with a router again. The router goes on forwarding, so that its routes stay for as long as it keeps
    /// those of this side: it may get its new password later.
    fn renew_session(&mut self, address: IpAddr, peer: &mut Peer, config: &PeerConfig, now: Moment) {
        let restart_time = Duration::from_secs(peer.session.config().restart_time.into());
        // Without a reason: a router that gets one removes this side's routes, unless it knows RFC 8538. BIRD 2 does not.
        peer.session.stop(None);
        self.take_session_outputs(address, peer, now);
        if peer.up.is_some() {
            self.end_session(peer, Some(restart_time), now);
            peer.is_renewed = true;
        }
        peer.session = self.new_session(address, config, true, now);
    }
}
