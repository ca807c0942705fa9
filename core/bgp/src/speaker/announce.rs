//! Announcement of the speaker's own and learned routes to its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tartan_model::{Cidr, Family};

use super::{Export, NextHopMode, Peer, Speaker};
use crate::attribute::{Attributes, Community};
use crate::filter::{Action, PeerKind, Route, decide};
use crate::role::Role;
use crate::session::Negotiated;
use crate::update::{encode_updates, end_of_rib};

impl Speaker {
    /// Sends updates for changed prefixes. The speaker's own prefixes go to all peers. Learned prefixes go only to peers with
    /// [`Export::All`], which are few even in a large cluster.
    pub(super) fn announce(&mut self, prefixes: &BTreeSet<Cidr>, kind: Export) {
        let gets = |peer: &Peer| kind == Export::Own || peer.config.advertise == Export::All;
        let concerned = self.peers.iter().filter(|(_, peer)| gets(peer)).map(|(address, _)| *address);
        for address in concerned.collect::<Vec<_>>() {
            let Some(mut peer) = self.peers.remove(&address) else { continue };
            self.announce_to(&mut peer, prefixes.iter());
            self.peers.insert(address, peer);
        }
    }

    pub(super) fn announce_all(&mut self, peer: &mut Peer, family: Family) {
        // Include previously advertised prefixes, so that those that no longer exist are withdrawn.
        let all = self.own.keys().chain(self.table.prefixes()).chain(peer.advertised.keys());
        let all: BTreeSet<Cidr> = all.filter(|prefix| prefix.family() == family).copied().collect();
        self.announce_to(peer, all.iter());
    }

    /// Sends End-of-RIB to a peer, to signal that all routes have been announced.
    pub(super) fn announce_end(&mut self, peer: &mut Peer) {
        peer.is_end_of_rib_pending = false;
        let Some((negotiated, _)) = &peer.up else { return };
        let ends = negotiated.families.iter().flat_map(|family| end_of_rib(*family));
        peer.session.send(ends.collect());
        self.forward_session_io(peer);
    }

    /// Sends End-of-RIB to the peers that had to wait until this speaker knew all routes.
    pub(super) fn announce_ends(&mut self) {
        for address in self.peers.keys().copied().collect::<Vec<_>>() {
            let Some(mut peer) = self.peers.remove(&address) else { continue };
            if peer.is_end_of_rib_pending {
                self.announce_end(&mut peer);
            }
            self.peers.insert(address, peer);
        }
    }

    fn announce_to<'a>(&mut self, peer: &mut Peer, prefixes: impl Iterator<Item = &'a Cidr>) {
        let Some((negotiated, _)) = &peer.up else { return };
        let mut withdrawn = Vec::new();
        let mut announced: BTreeMap<Attributes, Vec<Cidr>> = BTreeMap::new();
        for prefix in prefixes.filter(|prefix| negotiated.families.contains(&prefix.family())) {
            match self.exported(peer, negotiated, prefix) {
                Some(attributes) if peer.advertised.get(prefix).is_some_and(|old| **old == attributes) => {}
                Some(attributes) => announced.entry(attributes).or_default().push(*prefix),
                None if peer.advertised.remove(prefix).is_some() => withdrawn.push(*prefix),
                None => {}
            }
        }
        let announced: Vec<(Arc<Attributes>, Vec<Cidr>)> =
            announced.into_iter().map(|(attributes, prefixes)| (Arc::new(attributes), prefixes)).collect();
        for (attributes, prefixes) in &announced {
            peer.advertised.extend(prefixes.iter().map(|prefix| (*prefix, attributes.clone())));
        }
        let bytes = encode_updates(&withdrawn, &announced, &negotiated.decoding);
        peer.session.send(bytes);
        self.forward_session_io(peer);
    }

    /// Returns the attributes to announce to a peer for a prefix, or `None` if the prefix is not exported to it. The caller has
    /// removed the peer from `self.peers`.
    fn exported(&self, peer: &Peer, negotiated: &Negotiated, prefix: &Cidr) -> Option<Attributes> {
        let is_internal = negotiated.decoding.is_internal;
        let own = self.own.get(prefix);
        let mut attributes = if let Some(communities) = own {
            let mut attributes = Attributes::own(self.next_hop(prefix.family(), negotiated)?);
            communities.iter().for_each(|community| attributes.add(*community));
            attributes
        } else {
            self.learned_route_for_peer(peer, negotiated, prefix)?
        };
        if negotiated.role.is_some_and(|role| !role.may_get(&attributes)) {
            return None;
        }
        let has = |community| attributes.communities.contains(&community);
        let is_kept_inside = has(Community::NO_EXPORT) || has(Community::NO_EXPORT_SUBCONFED);
        if has(Community::NO_ADVERTISE) || is_kept_inside && !is_internal {
            return None;
        }
        let (is_learned, kind) = (own.is_none(), PeerKind::of(is_internal));
        let route = Route { prefix, attributes: &attributes, is_learned, peer: kind };
        let (action, operations) = decide(&peer.config.export, &route);
        if action != Action::Accept {
            return None;
        }
        if !is_internal {
            attributes.as_path.retain(|segment| !segment.is_confederation());
        }
        for operation in operations {
            operation.apply(&mut attributes);
        }
        if is_internal {
            // Internal peers may honor only LOCAL_PREF and ignore the GRACEFUL_SHUTDOWN community (RFC 8326, section 4).
            let preference = if attributes.needs_shutdown_preference() { 0 } else { attributes.preference() };
            attributes.local_pref = Some(preference);
        } else {
            attributes.prepend(self.config.asn);
            (attributes.local_pref, attributes.med, attributes.originator) = (None, None, None);
            attributes.clusters.clear();
        }
        if negotiated.role.is_some_and(Role::limits_sent) {
            attributes.only_to_customer.get_or_insert(self.config.asn);
        }
        Some(attributes)
    }

    /// Returns the best learned route to a prefix, if BGP's rules and the peer's settings allow announcing it to the peer.
    fn learned_route_for_peer(
        &self,
        peer: &Peer,
        negotiated: &Negotiated,
        prefix: &Cidr,
    ) -> Option<Attributes> {
        if peer.config.advertise == Export::Own {
            return None;
        }
        let is_internal = negotiated.decoding.is_internal;
        let best = self.table.best(prefix)?.best;
        let source = self.table.facts(best.peer)?;
        // The receiving peer is not in `self.peers` at this point, so it does not get its own routes back.
        let from = self.peers.get(&source.address)?;
        let mut attributes = (*best.attributes).clone();
        if is_internal && source.is_internal {
            // Internal peers exchange routes directly (RFC 4271, section 9.2.1). Only routes from or to clients are reflected
            // (RFC 4456, section 6).
            if !from.config.is_client && !peer.config.is_client {
                return None;
            }
            // Do not send a route back to its originator, which would ignore it.
            if *attributes.originator.get_or_insert(source.router_id) == negotiated.router_id {
                return None;
            }
            attributes.clusters.insert(0, self.config.cluster_id);
        }
        let keeps_next_hop = match peer.config.next_hop {
            NextHopMode::Auto => is_internal,
            NextHopMode::Own => false,
            NextHopMode::Keep => true,
        };
        if !keeps_next_hop {
            attributes.next_hop = self.next_hop(prefix.family(), negotiated)?;
        } else if prefix.family() != Family::of(attributes.next_hop) && !negotiated.decoding.ipv4_by_ipv6 {
            return None;
        }
        // Remove the link-local next hop, because the peer may be on another link (RFC 2545, section 3).
        if !attributes.next_hop.is_unspecified() {
            attributes.next_hop_on_link = None;
        }
        Some(attributes)
    }

    /// Returns the local address to announce as the next hop for routes of an address family.
    fn next_hop(&self, family: Family, negotiated: &Negotiated) -> Option<IpAddr> {
        let addresses = &self.config.addresses;
        let of = |family| addresses.iter().copied().find(|address| Family::of(*address) == family);
        let is_by_ipv6 = family == Family::Ipv4 && negotiated.decoding.ipv4_by_ipv6;
        of(family).or_else(|| of(Family::Ipv6).filter(|_| is_by_ipv6))
    }
}
