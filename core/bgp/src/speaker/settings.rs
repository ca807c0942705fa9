//! Applies changes to the peer configuration, and restarts sessions where necessary.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tartan_model::{Cidr, Family};

use super::{LearnedRoute, Peer, PeerConfig, Speaker, learned};
use crate::Moment;
use crate::notification::Cease;
use crate::path::PeerId;

impl Speaker {
    /// Replaces the set of peers (at most 65,535). A session restarts if its AS number, role, families, password, loop
    /// detection, TTL security or passive mode changed, and its routes are kept during the restart. Other settings apply at
    /// once, except for the restart time, which applies from the next session.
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

    /// Returns the prefixes whose route would change under the given peer settings, each with its new route. Assumes that
    /// existing peers keep announcing the same routes, and that new peers announce none.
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
            restart_ends_at: None,
            awaited: config.families.clone(),
            is_end_of_rib_pending: false,
            is_renewed: false,
            discarded: super::Discarded::default(),
        };
        self.peers.insert(address, peer);
    }

    /// Returns the next unused peer ID, or `None` if all IDs are in use.
    fn free_id(&self) -> Option<PeerId> {
        let mut ids = (1..=u16::MAX).map(|step| PeerId(self.last_id.0.wrapping_add(step)));
        ids.find(|id| self.peers.values().all(|peer| peer.id != *id))
    }

    /// Restarts the session with a peer to apply new settings. The peer keeps forwarding, so its routes are kept for as long as
    /// it keeps this side's. This covers, for example, a peer that gets its new password later.
    fn renew_session(&mut self, address: IpAddr, peer: &mut Peer, config: &PeerConfig, now: Moment) {
        let restart_time = Duration::from_secs(peer.session.config().restart_time.into());
        // Send no NOTIFICATION: a router that receives one removes this side's routes, unless it implements RFC 8538. BIRD 2
        // does not.
        peer.session.stop(None);
        self.take_session_outputs(address, peer, now);
        if peer.up.is_some() {
            self.end_session(peer, Some(restart_time), now);
            peer.is_renewed = true;
        }
        peer.session = self.new_session(address, config, true, now);
    }
}
